//! Applies `--uplink`, and names the senders that fill a full uplink.

use vxmesh_controlplane::tables::Tables;
use vxmesh_datapath::core::uplink::{UplinkMode, UplinkReport, UplinkShare, UplinkUser};
use vxmesh_datapath::workers::UplinkSettings;

use crate::api;
use crate::daemon::shared::state::DaemonShared;
use crate::host::net::netlink::Netlink;
use crate::host::net::underlay;

const MAX_NAMED_UPLINK_SENDERS: usize = 5;

impl DaemonShared {
    pub(in crate::daemon) fn uplink_mode(&self) -> UplinkMode {
        self.lock().uplink
    }

    /// Call this when the mode or the host's addresses have changed. Blocks.
    pub(in crate::daemon) fn apply_uplink(&self) {
        let mode = self.uplink_mode();
        let on_link = match mode {
            UplinkMode::Rate(_) => self.own.run(|| underlay::lan_subnets(&Netlink::open()?)).unwrap_or_else(|e| {
                tracing::warn!("the --uplink rate will also limit traffic to hosts on the LAN: {e}");
                Vec::new()
            }),
            UplinkMode::Off | UplinkMode::Auto => Vec::new(),
        };
        self.dataplane.set_uplink(UplinkSettings { mode, on_link });
    }

    /// Advice if this host's frames fill a queue beyond it.
    pub(in crate::daemon) fn queueing_note(&self) -> Option<String> {
        // The queue is this host's own then, and is shared fairly.
        if self.dataplane.full_uplink().is_some() && !matches!(self.uplink_mode(), UplinkMode::Rate(_)) {
            return None;
        }

        let state = self.lock();
        let (node, rtt) = state.node.machine.most_raised_rtt()?;
        let remedy = match state.uplink {
            UplinkMode::Rate(_) => "lower the `uplink` setting and reload the daemon",
            UplinkMode::Off | UplinkMode::Auto => {
                "set `uplink` slightly below the link's bandwidth and reload the daemon"
            }
        };
        Some(format!(
            "round-trip time to {} rises from {} to {} ms while this host is sending, so a router's queue is filling \
             up: {remedy}",
            state.node.machine.name_of(&node),
            rtt.base.as_millis(),
            rtt.loaded.as_millis()
        ))
    }

    pub(in crate::daemon) fn full_uplink(&self) -> Option<api::FullUplink> {
        let UplinkReport { bits, is_bypassed, shares, .. } = self.dataplane.full_uplink()?;
        let state = self.lock();

        // A sender with a hundredth of the largest one's rate does not fill the line.
        let large = shares.iter().filter(|share| 100 * share.bits >= shares[0].bits);
        let senders = large.take(MAX_NAMED_UPLINK_SENDERS).map(|share| sender(&state.node.tables, share)).collect();
        Some(api::FullUplink { bits_per_second: bits, senders, bypassed: is_bypassed })
    }
}

fn sender(tables: &Tables, share: &UplinkShare) -> api::UplinkSender {
    let name = match share.user {
        UplinkUser::Port(port) => match tables.port_owner(port).and_then(|id| tables.get_endpoint(id)) {
            Some(endpoint) => &endpoint.name,
            None => "(this host)",
        },
        UplinkUser::Ingress => "(published ports)",
        UplinkUser::Relay => "(relayed)",
    };
    api::UplinkSender { name: name.to_owned(), bits_per_second: share.bits, drops_per_second: share.dropped_packets }
}
