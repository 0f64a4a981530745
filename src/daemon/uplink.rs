//! Applies `--uplink`, and names the senders that fill a full uplink.

use super::state::DaemonShared;
use crate::api;
use crate::core::uplink::{UplinkShare, UplinkUser};
use crate::dataplane::UplinkLimit;
use crate::host::netlink::Netlink;
use crate::host::underlay;

const MAX_NAMED_UPLINK_SENDERS: usize = 5;

impl DaemonShared {
    /// Call this when the limit or the host's addresses have changed. Blocks.
    pub(super) fn apply_uplink_limit(&self) {
        let rate = self.lock().uplink;
        // If the subnets cannot be read, the limit applies to all hosts.
        let on_link = || self.own.run(|| underlay::lan_subnets(&Netlink::open()?)).unwrap_or_default();
        self.dataplane.set_uplink_limit(rate.map(|rate| UplinkLimit { rate, on_link: on_link() }));
    }

    pub(super) fn full_uplink(&self) -> Option<api::FullUplink> {
        let (shares, state) = (self.dataplane.full_uplink()?.shares, self.lock());
        let tables = &state.host.tables;
        let sender = |&UplinkShare { user, bits, dropped_packets }: &UplinkShare| {
            let name = match user {
                UplinkUser::Port(port) => match tables.port_owner(port).and_then(|id| tables.get_endpoint(id)) {
                    Some(endpoint) => &endpoint.name,
                    None => "(this host)",
                },
                UplinkUser::Ingress => "(published ports)",
                UplinkUser::Relay => "(relayed)",
            };
            api::UplinkSender { name: name.to_owned(), bits_per_second: bits, drops_per_second: dropped_packets }
        };
        let bits_per_second = shares.iter().map(|share| share.bits).sum();
        // A sender with a hundredth of the largest one's rate does not fill the line.
        let large = shares.iter().filter(|share| 100 * share.bits >= shares[0].bits);
        Some(api::FullUplink { bits_per_second, senders: large.take(MAX_NAMED_UPLINK_SENDERS).map(sender).collect() })
    }
}
