//! Publishes the egress rules and the targets of published ports to the data plane.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::dns::forward;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{InterfaceAddress, Protocol, PublishedPortState};
use vxmesh_datapath::core::plan::{Egress, EgressDenyList, ForwardFilter, IngressTarget, PortId, UdpSourcePorts};
use vxmesh_datapath::core::policy::{Direction, LanSubnets};
use vxmesh_datapath::wire::mac::Mac;

use crate::daemon::shared::state::{DaemonShared, DaemonState};
use crate::host::net::netlink::{InterfaceSetup, usable};
use crate::host::sandbox::interface::gso_max_size;

/// The MAC of the interface in the edge's namespace.
pub(super) const EDGE_TAP_MAC: Mac = Mac([0x02, 0x76, 0x78, 0x6d, 0, 1]);

/// The port of other hosts' metrics if this host serves none, as in the documentation.
const DEFAULT_PEER_METRICS_PORT: u16 = 9105;

/// The MTUs for IPv4 and for IPv6 with which packets from outside reach containers on all hosts.
pub(super) fn outside_mtus(shared: &DaemonShared) -> [u16; 2] {
    let underlay = shared.lock().node.tables.underlay();
    [false, true].map(|ipv6| underlay.block_mtu(ipv6))
}

/// The settings of the edge's or the host's interface. Neither has a default route.
pub(super) fn setup(ifname: &str, mac: Mac, mtu: u16, addresses: [IpAddr; 2]) -> InterfaceSetup {
    let gso_max_size = Some(gso_max_size(mtu));
    let addresses = usable(addresses);
    InterfaceSetup { ifname: ifname.to_owned(), mac, mtu, gso_max_size, addresses, gateways: Vec::new() }
}

/// Where this host is on its own networks.
pub(super) struct HostLocation<'a> {
    pub(super) addresses: &'a [InterfaceAddress],
    /// The anycast addresses of its subnets, at which it answers too.
    pub(super) anycast: &'a BTreeSet<IpAddr>,
    pub(super) lan: &'a LanSubnets,
    /// What its firewall refuses to Docker's containers.
    pub(super) forward: &'a ForwardFilter,
}

/// Enables egress and ingress in the data plane, by publishing a plan with the deny list and the targets of the
/// published ports. `host` is the switch port of the host's TAP `vxmesh0`. `entrances` says, by the number of each
/// listening socket of the edge, where in the overlay its clients go.
pub(super) fn open(
    shared: &DaemonShared,
    host: Option<PortId>,
    entrances: BTreeMap<u32, IngressTarget>,
    udp_sources: UdpSourcePorts,
    port_states: &[PublishedPortState],
    location: HostLocation<'_>,
) {
    let mut state = shared.lock();
    // Build the table for hairpin NAT: where a container's connection to a host's published port leads.
    let bindings = state.node.tables.called(port_states, location.addresses);
    let rules = deny_list(shared, &state, &location);
    let (node_ids, hosts) = members(&state);

    let egress = Egress {
        port: PortId::EDGE,
        host,
        mac: EDGE_TAP_MAC,
        rules,
        entrances,
        bindings,
        hosts,
        node_ids,
        udp_sources: Arc::new(udp_sources),
        other_family: Arc::new(state.node.tables.other_family_limits()),
        lan: location.lan.clone(),
    };

    // Store the egress configuration in the tables. The workers need a new plan only if it has changed.
    if state.node.tables.set_exit(Some(Arc::new(egress))) {
        shared.publish(&mut state);
    }
}

/// As [`open`], while the published ports stay as they are: follows only the containers, the members and the settings.
pub(super) fn update_rules(shared: &DaemonShared, location: HostLocation<'_>) {
    let mut state = shared.lock();
    let rules = deny_list(shared, &state, &location);
    let (node_ids, hosts) = members(&state);

    let Some(before) = state.node.tables.egress() else { return };
    if (&rules, &node_ids, &hosts) != (&before.rules, &before.node_ids, &before.hosts) {
        let egress = Egress { rules, node_ids, hosts, ..before.clone() };
        state.node.tables.set_exit(Some(Arc::new(egress)));
        shared.publish(&mut state);
    }
}

/// The members' node ids, and their VTEPs in the same order.
fn members(state: &DaemonState) -> (Vec<[u8; 32]>, Vec<IpAddr>) {
    let replica = state.node.machine.replica();
    replica.members().filter_map(|id| Some((id.0, replica.node(&id)?.vtep))).unzip()
}

/// Disables egress and ingress.
pub(super) fn close(shared: &DaemonShared) {
    let mut state = shared.lock();
    if state.node.tables.set_exit(None) {
        shared.publish(&mut state);
    }
}

/// Builds the list of destinations that containers must not reach by egress, such as this host itself and vxmesh's own
/// sockets, with the exceptions to it.
fn deny_list(shared: &DaemonShared, state: &DaemonState, location: &HostLocation<'_>) -> EgressDenyList {
    let own: Vec<IpAddr> = location.addresses.iter().map(|(_, ip)| ip).chain(location.anycast).copied().collect();
    let metrics_port = shared.options.metrics.map_or(DEFAULT_PEER_METRICS_PORT, |at| at.port());
    let host_ports = host_ports_open_to_all(shared, state, &own);
    let guarded_ports = ports_closed_by_rules(&host_ports, &state.node);
    let ContainerExceptions { host_clients, undecided, container_resolvers } = container_exceptions(state, &own);

    EgressDenyList {
        // Always denied: the overlay's subnets, and the cluster's control and VXLAN ports.
        subnets: state.node.tables.subnets().to_vec(),
        underlay: underlay_sockets(state, shared.options.data_port),

        // Always denied too: the ways to containers on Docker's bridges that lead past their ingress rules.
        guarded_ports,
        guarded_addresses: state.guarded_bridge_addresses.clone(),

        // Denied unless `--allow-egress` has `allowed` them: this host, and the members' metrics.
        own,
        metrics: state.nodes().map(|node| SocketAddr::new(node.vtep, metrics_port)).collect(),
        allowed: state.allow_egress.clone(),

        // The ports of this host that all containers may reach.
        host_ports,
        // The containers that may reach this host because their users have named Docker's `host-gateway`, and those for
        // which dockerd has yet to tell.
        host_clients,
        undecided,
        // The DNS servers that users have named for single containers.
        container_resolvers,

        // The servers that may see a container's source port below 1024.
        privileged: state.allow_privileged_ports.clone(),
        forward: location.forward.clone(),
    }
}

/// The control and VXLAN sockets of all members, and the VXLAN sockets of VTEPs that are no members.
fn underlay_sockets(state: &DaemonState, vxlan_port: u16) -> Vec<SocketAddr> {
    let mut sockets = Vec::new();
    for node in state.nodes() {
        sockets.push(node.control);
        sockets.push(SocketAddr::new(node.vtep, vxlan_port));
    }
    for vtep in state.node.tables.all_foreign() {
        sockets.push(SocketAddr::new(vtep, vxlan_port));
    }
    sockets
}

/// What single containers may reach on this host. The fields are those of `EgressDenyList`.
#[derive(Default)]
struct ContainerExceptions {
    host_clients: BTreeSet<IpAddr>,
    undecided: BTreeSet<IpAddr>,
    container_resolvers: BTreeSet<(IpAddr, SocketAddr)>,
}

/// Finds the containers that may reach this host's addresses `own`. One that was started with Docker's `host-gateway`
/// may reach them all, and one whose configured DNS server is on this host may reach that server.
fn container_exceptions(state: &DaemonState, own: &[IpAddr]) -> ContainerExceptions {
    let mut exceptions = ContainerExceptions::default();
    for (id, attachment) in &state.node.attachments {
        if !attachment.engine && !attachment.host_gateway && attachment.resolvers.is_empty() {
            continue;
        }
        let Some(endpoint) = state.node.tables.get_endpoint(id) else { continue };
        let is_starting_in_docker = attachment.engine && endpoint.container.is_none();
        // With its IPv4 default route on Docker's bridge, a container reaches the host's IPv4 addresses by that.
        let has_ipv4_egress_by_vxmesh = !attachment.engine_bridge;
        if attachment.host_gateway {
            exceptions.host_clients.extend(endpoint.addresses.iter().copied());
        } else if is_starting_in_docker && has_ipv4_egress_by_vxmesh {
            // dockerd tells of `host-gateway` only after the start. Until then, packets to the host are dropped without
            // an ICMP error, so that TCP tries again.
            exceptions.undecided.extend(endpoint.addresses.iter().copied());
        }

        for resolver in attachment.resolvers.iter().filter(|ip| own.contains(ip)) {
            let dns_socket = forward::at(*resolver);
            exceptions.container_resolvers.extend(endpoint.addresses.iter().map(|ip| (*ip, dns_socket)));
        }
    }
    exceptions
}

/// The ports at this host's addresses `own` that every container may reach, each with its IP protocol: those that
/// Docker or Podman (the *engine*) publishes, and that of a DNS resolver on this host.
fn host_ports_open_to_all(shared: &DaemonShared, state: &DaemonState, own: &[IpAddr]) -> BTreeSet<(SocketAddr, u8)> {
    let mut host_ports = own.iter().flat_map(|ip| state.engine_ports.at(*ip)).into_set();
    for resolver in shared.dns.host_resolvers() {
        if own.contains(&resolver) {
            host_ports.insert((forward::at(resolver), Protocol::Tcp.number()));
            host_ports.insert((forward::at(resolver), Protocol::Udp.number()));
        }
    }
    host_ports
}

/// Those of `host_ports` at which Docker publishes a container whose ingress rules may refuse our containers.
fn ports_closed_by_rules(host_ports: &BTreeSet<(SocketAddr, u8)>, node: &NodeState) -> BTreeSet<(SocketAddr, u8)> {
    let mut closed = BTreeSet::new();
    for (id, attachment) in node.attachments.iter().filter(|(_, attachment)| !attachment.bridge_ports.is_empty()) {
        let Some(endpoint) = node.tables.get_endpoint(id) else { continue };
        // The rules of an internal network say nothing about a port of the host, unless the container has no other.
        let has_other_way_in = || node.container_endpoints(id).iter().any(|other| node.has_egress(other));
        if !node.tables.restricts(endpoint, Direction::Ingress) || (!node.has_egress(endpoint) && has_other_way_in()) {
            continue;
        }

        closed.extend(host_ports.iter().filter(|(at, protocol)| {
            let mut targets = attachment.bridge_ports.iter().filter_map(|ports| ports.target_behind(*at, *protocol));
            targets.any(|target| !node.tables.admits_unknown_container(endpoint, *protocol, target))
        }));
    }
    closed
}
