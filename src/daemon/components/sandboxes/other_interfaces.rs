//! Finds containers whose traffic can go around their rules or their rate, by another interface.

use vxmesh_controlplane::node::{Attachment, NodeState};
use vxmesh_controlplane::tables::EndpointRecord;
use vxmesh_datapath::wire::mac::Mac;

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::host::error::Error;
use crate::host::net::netlink::Netlink;

/// What is known of a container with rules or a rate.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SandboxLimits {
    name: String,
    has_rules: bool,
    has_engine_bridge: bool,
    /// A network whose rules close something outside, and one that leads around them.
    open_way_out: Option<(String, String)>,
}

impl SandboxLimits {
    /// `all` are the endpoints of one container. `None` if none of them has rules or a rate.
    pub(super) fn of(node: &NodeState, all: &[(&EndpointRecord, &Attachment)]) -> Option<SandboxLimits> {
        let with_rules = all.iter().find(|(endpoint, _)| node.tables.has_rules(endpoint));
        let limited = with_rules.or_else(|| all.iter().find(|(_, attachment)| !attachment.rate.is_unlimited()));
        let (endpoint, _) = limited?;

        let endpoints: Vec<&EndpointRecord> = all.iter().map(|(endpoint, _)| *endpoint).collect();
        let open_way_out = node.open_way_out(&endpoints).and_then(|(closed, open)| {
            Some((node.tables.network_of(closed)?.name.clone(), node.tables.network_of(open)?.name.clone()))
        });
        Some(SandboxLimits {
            name: endpoint.name.clone(),
            has_rules: with_rules.is_some(),
            has_engine_bridge: all.iter().any(|(_, attachment)| attachment.engine_bridge),
            open_way_out,
        })
    }

    pub(super) fn bypass(&self, foreign_interface: Option<&String>) -> Option<ActiveProblem> {
        let Some(ifname) = foreign_interface else {
            return self.open_way_out.as_ref().map(|(closed, open)| codes::bypass_by_network(&self.name, closed, open));
        };
        let limit = if self.has_rules { "rules" } else { "rate" };
        let remedy = match self.has_engine_bridge {
            true => "restart the container, so that it no longer has an interface on Docker's bridge",
            false => "disconnect the container from that network, or remove the interface",
        };
        Some(codes::bypass_by_interface(&self.name, format!("{ifname:?}"), limit, remedy))
    }
}

/// An interface that can lead out of a container, and has none of its endpoints' `macs`. A bridge in the container, as
/// of Docker in Docker, leads inwards, and its ports have no addresses.
pub(super) fn find_foreign(netlink: &Netlink, macs: &[Mac]) -> Result<Option<String>, Error> {
    let addresses = netlink.addresses()?;
    for link in netlink.links()? {
        let has_address = addresses.iter().any(|address| address.index == link.index && address.global);
        let is_endpoint = link.mac.is_some_and(|mac| macs.contains(&mac));
        if link.up && has_address && !link.dead_end && !link.bridge && !is_endpoint {
            return Ok(Some(link.name));
        }
    }
    Ok(None)
}
