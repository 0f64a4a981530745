//! Finds containers whose traffic can go around their rules or their rate, by another interface.

use vxmesh_controlplane::node::Attachment;
use vxmesh_controlplane::tables::EndpointRecord;
use vxmesh_datapath::wire::mac::Mac;

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::DaemonState;
use crate::host::error::Error;
use crate::host::net::netlink::Netlink;

/// What is known of a container with rules or a rate.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SandboxLimits {
    pub(super) name: String,
    /// Whether its rules close anything.
    is_restricted: bool,
    pub(super) has_rate: bool,
    /// As under gVisor, which takes the addresses from the kernel's interfaces.
    has_userspace_stack: bool,
    /// A network whose rules close something outside, and one that leads around them.
    open_way_out: Option<(String, String)>,
}

impl SandboxLimits {
    /// `all` are the endpoints of one container. `None` if none of them has rules or a rate.
    pub(super) fn of(state: &DaemonState, all: &[(&EndpointRecord, &Attachment)]) -> Option<SandboxLimits> {
        let node = &state.node;
        let with_rules = all.iter().find(|(endpoint, _)| node.tables.has_rules(endpoint));
        let limited = with_rules.or_else(|| all.iter().find(|(_, attachment)| !attachment.rate.is_unlimited()));
        let (endpoint, _) = limited?;

        let endpoints: Vec<&EndpointRecord> = all.iter().map(|(endpoint, _)| *endpoint).collect();
        let open_way_out = node.open_way_out(&endpoints).and_then(|(closed, open)| {
            Some((node.tables.network_of(closed)?.name.clone(), node.tables.network_of(open)?.name.clone()))
        });
        Some(SandboxLimits {
            name: endpoint.name.clone(),
            is_restricted: endpoints.iter().any(|endpoint| node.tables.restricts_any(endpoint)),
            has_rate: all.iter().any(|(_, attachment)| !attachment.rate.is_unlimited()),
            has_userspace_stack: all.iter().any(|(_, attachment)| state.has_userspace_stack(attachment)),
            open_way_out,
        })
    }

    /// The problem if the interface `ifname`, of which vxmesh knows nothing, leads around the container's rules.
    pub(super) fn rules_bypass(&self, ifname: &str) -> Option<ActiveProblem> {
        self.is_restricted.then(|| self.bypass_by_interface(ifname, "rules"))
    }

    /// The same for its rate.
    pub(super) fn rate_bypass(&self, ifname: &str) -> Option<ActiveProblem> {
        self.has_rate.then(|| self.bypass_by_interface(ifname, "rate"))
    }

    fn bypass_by_interface(&self, ifname: &str, limit: &str) -> ActiveProblem {
        let remedy = "disconnect the container from that network, or remove the interface";
        codes::bypass_by_interface(&self.name, format!("{ifname:?}"), limit, remedy)
    }

    /// The problem if one of the container's networks leads around the rules of another.
    pub(super) fn network_bypass(&self) -> Option<ActiveProblem> {
        self.open_way_out.as_ref().map(|(closed, open)| codes::bypass_by_network(&self.name, closed, open))
    }

    /// An interface that can lead out of the container, has none of its endpoints' `macs`, and none of the indexes of
    /// those `on_docker_bridges`. A bridge in the container, as of Docker in Docker, leads inwards, and its ports have
    /// no addresses.
    pub(super) fn find_foreign(
        &self,
        netlink: &Netlink,
        macs: &[Mac],
        on_docker_bridges: &[u32],
    ) -> Result<Option<String>, Error> {
        let addresses = netlink.addresses()?;
        for link in netlink.links()? {
            let has_address = addresses.iter().any(|address| address.index == link.index && address.global);
            let is_in_use = has_address || (self.has_userspace_stack && link.veth_or_tap && link.peer.is_some());
            let is_known = link.mac.is_some_and(|mac| macs.contains(&mac)) || on_docker_bridges.contains(&link.index);
            if link.up && is_in_use && !link.dead_end && !link.bridge && !is_known {
                return Ok(Some(link.name));
            }
        }
        Ok(None)
    }
}
