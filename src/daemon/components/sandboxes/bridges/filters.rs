//! The rules of the filters in a container and on its host.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use vxmesh_controlplane::node::BridgePorts;
use vxmesh_controlplane::tables::Protocol;
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::policy::{PortClass, RefusedClients};

use super::find::DockerBridge;
use crate::host::net::nftables::filter::AddressRule;

/// Lets connections on a bridge begin only with the neighbours, and not even with the host.
///
/// For outbound ones, routing rules alone would not do: any program can bind a socket to the interface, or to its address.
pub(super) fn neighbours_only(bridge: &DockerBridge) -> Vec<AddressRule> {
    let neighbours = bridge.neighbours().into_iter().map(|peers| on_bridge(bridge, peers, true));
    neighbours.chain(refusing_all(bridge)).collect()
}

/// Refuses the `refused` clients on a bridge, except for the host and the neighbours.
pub(super) fn inbound(bridge: &DockerBridge, refused: &[RefusedClients]) -> Vec<AddressRule> {
    let mut admitted = bridge.neighbours();
    admitted.extend(bridge.attached.host_addresses.iter().map(|host| vec![*host..=*host]));

    let mut rules: Vec<AddressRule> = admitted.into_iter().map(|peers| on_bridge(bridge, peers, true)).collect();
    for clients in refused.iter().filter(|it| it.addresses.first().is_some_and(|it| has_family(bridge, *it.start()))) {
        let ports = Some(clients.ports.clone());
        rules.push(AddressRule { ports, ..on_bridge(bridge, clients.addresses.clone(), false) });
    }
    rules
}

/// Refuses the `refused` clients at the host's sockets for a container's `ports`. Only docker-proxy gets packets there:
/// those of a family that the bridge lacks, those from the bridge itself, and all with `iptables: false`.
pub(super) fn at_docker_proxy(ports: &[BridgePorts], refused: &[RefusedClients]) -> Vec<AddressRule> {
    let mut rules = Vec::new();
    for run in ports {
        for (clients, targets) in refusals_at(run, refused) {
            let published = run.on_host(*targets.start())..=run.on_host(*targets.end());
            let ports =
                if run.protocol == Protocol::Tcp { PortClass::Tcp(published) } else { PortClass::Udp(published) };
            rules.push(AddressRule {
                ifindex: None,
                own_address: Some(run.address).filter(|address| !address.is_unspecified()),
                ports: Some(ports),
                peers: clients.addresses.clone(),
                passes: false,
            });
        }
    }
    rules
}

/// Those of `refused` that could connect to some of the ports of `run`, each with these ports in the container.
pub(super) fn refusals_at<'a>(
    run: &BridgePorts,
    refused: &'a [RefusedClients],
) -> impl Iterator<Item = (&'a RefusedClients, RangeInclusive<u16>)> {
    refused.iter().filter_map(move |clients| {
        let ((PortClass::Tcp(ports), Protocol::Tcp) | (PortClass::Udp(ports), Protocol::Udp)) =
            (&clients.ports, run.protocol)
        else {
            return None;
        };
        let targets = run.target.max(*ports.start())..=run.last_target.min(*ports.end());
        let has_family = clients.addresses.first()?.start().is_ipv4() == run.address.is_ipv4();
        (has_family && !targets.is_empty() && !run.address.is_loopback()).then_some((clients, targets))
    })
}

/// Also in a family of which the container has only a link-local address, at which the host would answer.
fn refusing_all(bridge: &DockerBridge) -> [AddressRule; 2] {
    IpFamily::BOTH
        .map(IpFamily::all_addresses)
        .map(|all| on_bridge(bridge, vec![all.network()..=all.broadcast()], false))
}

fn on_bridge(bridge: &DockerBridge, peers: Vec<RangeInclusive<IpAddr>>, passes: bool) -> AddressRule {
    AddressRule { ifindex: Some(bridge.attached.link.index), own_address: None, ports: None, peers, passes }
}

fn has_family(bridge: &DockerBridge, of: IpAddr) -> bool {
    bridge.attached.addresses.iter().any(|own| own.addr().is_ipv4() == of.is_ipv4())
}
