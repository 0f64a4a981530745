//! The ports from which containers answer through vxmesh, whatever other route they have to the clients.

use std::collections::{BTreeMap, BTreeSet};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, Id, Protocol, Published};

use crate::host::net::netlink::ReplyPorts;

/// The most rules for one protocol of a service or endpoint. The kernel tries them one by one, for each route lookup.
const MAX_REPLY_RANGES: usize = 16;

/// The published ports of an endpoint and its service. `of_services` is a cache: a service may have thousands.
pub(super) fn wanted(
    node: &NodeState,
    endpoint: &EndpointRecord,
    of_services: &mut BTreeMap<Id, Vec<ReplyPorts>>,
) -> Vec<ReplyPorts> {
    if !node.has_egress(endpoint) || !node.tables.is_made(endpoint) {
        return Vec::new();
    }

    let mut ports = target_ranges(&endpoint.published);
    if let Some(membership) = &endpoint.service
        && let Some(service) = node.tables.get_service(&membership.service)
    {
        ports.extend_from_slice(of_services.entry(service.id).or_insert_with(|| target_ranges(&service.published)));
    }
    ports
}

/// The containers' side of published ports.
fn target_ranges(published: &[Published]) -> Vec<ReplyPorts> {
    ranges(&Vec::from_iter(published.iter().map(|port| (port.protocol, port.target))))
}

/// Joins ports to ranges. Too many ranges become one, with the ports between them.
pub(super) fn ranges(ports: &[(Protocol, u16)]) -> Vec<ReplyPorts> {
    let mut all = Vec::new();
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let of_protocol = ports.iter().filter(|(own, _)| *own == protocol);
        let ports: BTreeSet<u16> = of_protocol.map(|(_, port)| *port).into_set();
        let ports = Vec::from_iter(ports);
        let mut runs: Vec<&[u16]> = ports.chunk_by(|a, b| b - a == 1).collect();
        if runs.len() > MAX_REPLY_RANGES {
            runs = vec![&ports];
        }
        all.extend(runs.into_iter().filter_map(|run| Some((protocol, *run.first()?..=*run.last()?))));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scattered_ports_share_a_rule() {
        let udp = (0..100).map(|n| Published::new(None, 5000 + 2 * n, Protocol::Udp));
        let tcp = [81, 443, 80, 80].map(|n| Published::new(None, n, Protocol::Tcp));
        let ports: Vec<Published> = tcp.into_iter().chain(udp).collect();
        assert_eq!(
            target_ranges(&ports),
            [(Protocol::Tcp, 80..=81), (Protocol::Tcp, 443..=443), (Protocol::Udp, 5000..=5198)]
        );
    }
}
