//! The rules of the filters in a container and on its host.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::BridgePorts;
use vxmesh_controlplane::tables::Protocol;
use vxmesh_datapath::core::policy::{PortClass, RefusedClients};

use super::find::DockerBridge;
use crate::host::helper::filter_rules::{AddressRule, FilterHook};

/// Lets connections on a bridge begin only with the neighbours, and not even with the host.
///
/// For outbound ones, routing rules alone would not do: any program can bind a socket to the interface, or to its
/// address.
pub(super) fn neighbours_only(bridge: &DockerBridge, hook: FilterHook) -> Vec<AddressRule> {
    let mut rules = Vec::from_iter(bridge.neighbours().into_iter().map(|peers| on_bridge(bridge, hook, peers, true)));
    // Also by IPv6 if the container has only a link-local address, at which the host would answer.
    for all in bridge.families.iter().map(|family| family.all_addresses()) {
        rules.push(on_bridge(bridge, hook, vec![all.network()..=all.broadcast()], false));
    }
    rules
}

/// Refuses the `refused` clients on a bridge, except for the neighbours and the host. A program that connects to one of
/// `host_addresses` comes from that address.
pub(super) fn inbound(
    bridge: &DockerBridge,
    refused: &[RefusedClients],
    host_addresses: &[IpAddr],
) -> Vec<AddressRule> {
    let mut admitted = bridge.neighbours();
    let hosts = bridge.attached.host_addresses.iter().chain(host_addresses).filter(|ip| has_family(bridge, **ip));
    admitted.extend(hosts.into_set().into_iter().map(|host| vec![*host..=*host]));

    let mut rules = Vec::from_iter(admitted.into_iter().map(|peers| on_bridge(bridge, FilterHook::Input, peers, true)));
    for clients in refused.iter().filter(|it| it.addresses.first().is_some_and(|it| has_family(bridge, *it.start()))) {
        let ports = Some(clients.ports.clone());
        rules.push(AddressRule { ports, ..on_bridge(bridge, FilterHook::Input, clients.addresses.clone(), false) });
    }
    rules
}

/// Refuses the `refused` clients at the host's sockets for a container's `ports`. Only docker-proxy gets packets there:
/// those of a family that the bridge lacks, those from the bridge itself, and all with `iptables: false`.
pub(super) fn at_docker_proxy(ports: &[BridgePorts], refused: &[RefusedClients]) -> Vec<AddressRule> {
    let mut rules = Vec::new();
    for run in ports {
        for (clients, targets) in refusals_at(run, refused) {
            rules.push(AddressRule {
                hook: FilterHook::HostInput,
                ifindex: None,
                own_address: Some(run.address).filter(|address| !address.is_unspecified()),
                ports: Some(port_class(run.protocol, run.on_host(*targets.start())..=run.on_host(*targets.end()))),
                peers: clients.addresses.clone(),
                passes: false,
            });
        }
    }
    rules
}

/// Refuses the `refused` clients that the host forwards to a container's `ports` on a bridge. Docker masquerades those
/// from its other bridges, so the container would take them for the host.
pub(super) fn before_masquerading(
    bridge: &DockerBridge,
    ports: &[BridgePorts],
    refused: &[RefusedClients],
) -> Vec<AddressRule> {
    let mut rules = Vec::new();
    for own in bridge.attached.addresses.iter().map(IpNet::addr) {
        let is_of_family = |ip: IpAddr| ip.is_ipv4() == own.is_ipv4();
        let rule = |ports, peers, passes| AddressRule {
            hook: FilterHook::Forward,
            ifindex: None,
            own_address: Some(own),
            ports,
            peers,
            passes,
        };

        let mut refusals = Vec::new();
        for run in ports.iter().filter(|run| is_of_family(run.address)) {
            for (clients, targets) in refusals_at(run, refused) {
                refusals.push(rule(Some(port_class(run.protocol, targets)), clients.addresses.clone(), false));
            }
        }
        if refusals.is_empty() {
            continue;
        }

        // With br_netfilter, the frames between neighbours pass this hook too.
        let neighbours =
            bridge.neighbours().into_iter().filter(|it| it.first().is_some_and(|it| is_of_family(*it.start())));
        rules.extend(neighbours.map(|peers| rule(None, peers, true)).chain(refusals));
    }
    rules
}

fn port_class(protocol: Protocol, ports: RangeInclusive<u16>) -> PortClass {
    if protocol == Protocol::Tcp { PortClass::Tcp(ports) } else { PortClass::Udp(ports) }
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

fn on_bridge(bridge: &DockerBridge, hook: FilterHook, peers: Vec<RangeInclusive<IpAddr>>, passes: bool) -> AddressRule {
    AddressRule { hook, ifindex: Some(bridge.attached.link.index), own_address: None, ports: None, peers, passes }
}

fn has_family(bridge: &DockerBridge, of: IpAddr) -> bool {
    bridge.attached.addresses.iter().any(|own| own.addr().is_ipv4() == of.is_ipv4())
}
