//! Binds and closes this host's published ports as the tables say, and passes their sockets to the edge process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{
    Id, InterfaceAddress, ListenSocket, PortClosedReason, PortRange, Protocol, Published, PublishedPortState,
};
use vxmesh_datapath::core::edge::message::EdgeOrder;
use vxmesh_datapath::core::plan::{ForwardFilter, IngressTarget, PortId, UdpSourcePorts};
use vxmesh_datapath::core::policy::{LanSubnets, is_public};
use vxmesh_datapath::workers::edge::{EdgeLink, ReportedPortRoom};

use super::host_addresses::{HostAddress, HostAddressAnnouncer, is_link_local};
use super::orders::order;
use super::process::EdgeBinary;
use super::settled::SettledPorts;
use super::{egress, host_tap, port_room, udp_ports};
use crate::api::ClosedPort;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::DaemonShared;
use crate::host::error::Error;
use crate::host::net::netlink::{InterfaceChanges, KernelLink, Netlink, has_ipv6};
use crate::host::net::underlay::HOST_TAP_NAME;
use crate::host::process::bindings;
use crate::host::process::liveness::ProcessLiveness;
use crate::host::sandbox::netns::Namespace;

/// The most sockets that the daemon holds until the edge has them.
const PUBLISHED_SOCKET_BATCH: usize = 256;
/// For so many ports that cannot be bound, the process that holds the port is named. The search takes time.
const MAX_PORT_HOLDER_LOOKUPS: usize = 8;

/// How long a UDP port stays open while its containers are out of reach. The balancer keeps their flows for as long.
const UDP_LINGER: Duration = Duration::from_secs(30);

/// A new socket, which the edge does not have yet.
struct BoundPublishedPort {
    binding: ListenSocket,
    listener: u32,
    socket: socket2::Socket,
}

/// This host's addresses.
#[derive(Debug)]
pub(super) struct OwnAddresses {
    /// Each with its interface. The public address of a host behind 1:1 NAT counts as its own, without an interface.
    pub(super) all: Vec<InterfaceAddress>,
    /// Those of interfaces that are up.
    pub(super) up: Vec<HostAddress>,
    /// The names of the bridges that lead to no other machine.
    local_bridges: BTreeSet<String>,
    /// The anycast addresses of its subnets, at which a host that forwards IPv6 answers too. No port is bound to them.
    pub(super) anycast: BTreeSet<IpAddr>,
    pub(super) lan: LanSubnets,
    /// Whether `vxmesh0` is as it was made.
    pub(super) is_host_tap_intact: bool,
    /// Those since the addresses were read.
    pub(super) changes: InterfaceChanges,
}

impl OwnAddresses {
    /// Whether two readings agree. Each start of a container in Docker causes a new one, by its interface.
    pub(super) fn is_same(&self, other: &OwnAddresses) -> bool {
        let OwnAddresses { all, up, local_bridges, anycast, lan, is_host_tap_intact, changes: _ } = self;
        (all, up, local_bridges) == (&other.all, &other.up, &other.local_bridges)
            && (anycast, lan, is_host_tap_intact) == (&other.anycast, &other.lan, &other.is_host_tap_intact)
    }

    pub(super) fn location<'a>(&'a self, forward: &'a ForwardFilter) -> egress::HostLocation<'a> {
        egress::HostLocation { addresses: &self.all, anycast: &self.anycast, lan: &self.lan, forward }
    }

    /// Those at which other machines can call this host. A private address on a local bridge is none, unless that is
    /// the `underlay` interface: in LXC, a veth leads to the LAN.
    pub(super) fn reachable(&self, underlay: &str) -> Vec<IpAddr> {
        let mut reachable = Vec::new();
        for (interface, ip) in &self.all {
            let is_local = ip.is_loopback() || is_link_local(*ip) || interface == HOST_TAP_NAME;
            let is_for_guests = self.local_bridges.contains(interface) && interface != underlay && !is_public(*ip);
            if !is_local && !is_for_guests {
                reachable.push(*ip);
            }
        }
        reachable
    }
}

/// The names of the bridges that have only containers and VMs on their ports. Names do not tell: `br-lan` carries a
/// LAN, and `br-mailcow` is Docker's.
fn local_bridges(links: &[KernelLink]) -> BTreeSet<String> {
    let uplinks = links.iter().filter(|link| !link.veth_or_tap && !link.dead_end);
    let with_uplink = uplinks.filter_map(|link| link.master).into_set();
    let local = links.iter().filter(|link| link.bridge && !with_uplink.contains(&link.index));
    local.map(|link| link.name.clone()).into_set()
}

/// Published ports that are closed on this host, by service or endpoint.
pub(super) type ClosedPorts = BTreeMap<Id, Vec<ClosedPort>>;

/// An edge process that runs, and its ports.
#[derive(Debug)]
pub(super) struct RunningEdge {
    /// The connection to the edge. The worker has another descriptor of the same socket.
    pub(super) socket: socket2::Socket,
    pub(super) connected_at: Instant,
    /// The worker's end of the connection, until the data plane knows where published ports lead.
    pub(super) link: Option<EdgeLink>,
    pub(super) port_room: ReportedPortRoom,
    pub(super) program: EdgeBinary,
    pub(super) namespace: Arc<Namespace>,
    pub(super) liveness: ProcessLiveness,
    pub(super) addresses: HostAddressAnnouncer,
    /// Open ports, each with the number of its listener.
    pub(super) bindings: BTreeMap<ListenSocket, u32>,
    /// The number of the next listener.
    pub(super) next: u32,
    /// Since when the containers of each open UDP port are out of reach.
    pub(super) lingering: BTreeMap<ListenSocket, Instant>,
    /// Behind 1:1 NAT: the address to which the sockets of the public one are bound.
    pub(super) local_address: Option<IpAddr>,
    /// The sockets that must not open, because the rules of DOCKER-USER are not in force for them, with the reason.
    pub(super) uncovered: BTreeMap<ListenSocket, String>,
    /// Those rules, for egress.
    pub(super) forward: ForwardFilter,
    /// `None` if the ports need a reconciliation in any case.
    pub(super) settled: Option<SettledPorts>,
}

impl RunningEdge {
    /// Opens and closes this host's published ports to match `port_states`, and tells the data plane where they lead.
    /// The daemon binds each socket, and hands it over to the edge process.
    ///
    /// `tap_port` is the switch port of the host's TAP `vxmesh0`. `suspended` are the UDP ports whose containers are
    /// unreachable; they stay open for a while. `failed` is updated with the ports that could not be opened, and why.
    pub(super) fn reconcile_ports(
        &mut self,
        shared: &DaemonShared,
        tap_port: Option<PortId>,
        port_states: &[PublishedPortState],
        own_addresses: &OwnAddresses,
        suspended: Vec<(ListenSocket, IngressTarget)>,
        failed: &mut BTreeMap<ListenSocket, String>,
    ) {
        let before: Vec<ListenSocket> = self.bindings.keys().copied().collect();
        let wanted = self.choose_ports(shared, port_states, suspended, failed);
        let closing =
            before.iter().filter(|socket| !wanted.contains_key(socket) || !self.bindings.contains_key(socket));
        let closing = closing.map(|socket| socket.at.port()).into_set();

        // Containers' egress may be using a new UDP port as its source port. Ask the edge to free such ports.
        // `self.open` below waits for that until the deadline.
        let new: Vec<ListenSocket> = wanted.keys().filter(|at| !self.bindings.contains_key(at)).copied().collect();
        udp_ports::vacate(&self.socket, new.iter().filter(|binding| binding.udp).map(|binding| binding.at.port()));
        let vacate_deadline = Instant::now() + udp_ports::VACATE_TIMEOUT;

        // Bind in batches, so that the daemon holds few sockets at a time. A round without a batch only closes ports
        // and updates the data plane.
        let mut batches = new.chunks(PUBLISHED_SOCKET_BATCH);
        loop {
            // Close first: a socket for all addresses and one for a single address cannot have the same port.
            self.close_all_but(&wanted);

            let first_new_listener = self.next;
            let batch = batches.next().unwrap_or_default();
            let opened = self.open(shared, batch, &closing, vacate_deadline, failed);
            let has_new_udp = opened.iter().any(|port| port.binding.udp);

            // The data plane must know where each port leads before the edge accepts clients on it.
            self.update_dataplane(shared, tap_port, port_states, own_addresses, &wanted, first_new_listener);
            self.hand_over(opened, &wanted);

            // Containers may send from a published UDP port only once the edge has its socket. So after new UDP
            // sockets, the data plane needs one more update.
            if batches.len() == 0 && !has_new_udp {
                break;
            }
        }
    }

    /// The sockets that should be open now, each with its target: those of `port_states`, and `suspended` ones for a
    /// while. Forgets the failures of sockets that the tables no longer want open.
    fn choose_ports(
        &mut self,
        shared: &DaemonShared,
        port_states: &[PublishedPortState],
        suspended: Vec<(ListenSocket, IngressTarget)>,
        failed: &mut BTreeMap<ListenSocket, String>,
    ) -> BTreeMap<ListenSocket, IngressTarget> {
        let mut wanted = wanted_ports(shared, port_states);
        self.close_if_local_address_changed(shared);
        failed.retain(|binding, _| wanted.contains_key(binding));
        self.close_if_family_changed(shared, &wanted);
        self.keep_udp_ports_of_missing_addresses(shared, &mut wanted);
        self.linger(suspended, &mut wanted);
        // A port that is open already stays so: it may still have its rules, and a site must outlast a failed reading.
        for (socket, reason) in self.uncovered.iter().filter(|(socket, _)| !self.bindings.contains_key(socket)) {
            if wanted.remove(socket).is_some() {
                failed.insert(*socket, reason.clone());
            }
        }
        // The ports that exceed the edge's limit on open files move from `wanted` to `failed`.
        if let Some(room) = self.port_room.get() {
            port_room::fit(room, &self.bindings, &mut wanted, failed);
        }
        wanted
    }

    /// Gives the data plane the egress rules, the target of each listener, and the published UDP ports that containers
    /// may send from. Listeners are numbered as they are bound, and the edge lacks those from `first_new_listener` on.
    fn update_dataplane(
        &mut self,
        shared: &DaemonShared,
        tap_port: Option<PortId>,
        port_states: &[PublishedPortState],
        own_addresses: &OwnAddresses,
        wanted: &BTreeMap<ListenSocket, IngressTarget>,
        first_new_listener: u32,
    ) {
        let targets = self.bindings.iter().filter_map(|(at, listener)| Some((*listener, *wanted.get(at)?)));
        let udp_sources = self.udp_sources(shared, port_states, wanted, first_new_listener);
        let location = own_addresses.location(&self.forward);
        egress::open(shared, tap_port, targets.into_map(), udp_sources, port_states, location);

        // The data plane is connected to a new edge process only now that it knows the ports.
        if let Some(link) = self.link.take() {
            shared.dataplane.set_edge(Some(link));
        }
    }

    /// Behind 1:1 NAT, closes the sockets of the public address when the local one has changed, so that they are bound
    /// anew.
    fn close_if_local_address_changed(&mut self, shared: &DaemonShared) {
        let Some(public) = shared.options.public_address() else { return };
        let local = shared.lock().underlay.vtep;
        let before = self.local_address.replace(local);

        if before.is_some_and(|before| before != local) {
            let mut kept = self.bindings.clone();
            kept.retain(|binding, _| binding.at.ip() != public);
            self.close_all_but(&kept);
        }
    }

    /// Closes the sockets whose target now has another address family, as when a port passes to a replica without IPv6.
    /// They are then bound again, because the edge process takes the family only together with a socket.
    fn close_if_family_changed(&mut self, shared: &DaemonShared, wanted: &BTreeMap<ListenSocket, IngressTarget>) {
        let plan = shared.plan.load();
        let control = &self.socket;
        self.bindings.retain(|binding, &mut listener| {
            let targets = plan.ingress_target(listener).zip(wanted.get(binding));
            let has_changed = targets.is_some_and(|(old, new)| old.to.is_ipv6() != new.to.is_ipv6());
            !has_changed || !order(control, &EdgeOrder::Unlisten { listener }, None)
        });
    }

    /// The ports from which containers' UDP may leave. Listeners from `first_new` on are left out: an order to send
    /// from a port must not overtake the port's socket.
    fn udp_sources(
        &self,
        shared: &DaemonShared,
        port_states: &[PublishedPortState],
        wanted: &BTreeMap<ListenSocket, IngressTarget>,
        first_new: u32,
    ) -> UdpSourcePorts {
        let handed_over = self.bindings.iter().filter(|(_, listener)| **listener < first_new);
        let handed_over = handed_over.filter_map(|(at, listener)| Some((*at, *wanted.get(at)?, *listener)));
        udp_ports::source_ports(&shared.options, port_states, handed_over)
    }

    /// Keeps UDP ports open for a while, unless another service or container wants them. TCP connections outlive their
    /// listener, but the edge forgets UDP clients with their socket, and a server could then not answer them.
    fn linger(
        &mut self,
        suspended: Vec<(ListenSocket, IngressTarget)>,
        wanted: &mut BTreeMap<ListenSocket, IngressTarget>,
    ) {
        let before = std::mem::take(&mut self.lingering);
        let taken: BTreeSet<u16> = wanted.keys().filter(|socket| socket.udp).map(|socket| socket.at.port()).into_set();
        let now = Instant::now();

        for (binding, ingress) in suspended {
            let since = before.get(&binding).copied().unwrap_or(now);
            let is_open = self.bindings.contains_key(&binding);
            if is_open && now - since < UDP_LINGER && !taken.contains(&binding.at.port()) {
                self.lingering.insert(binding, since);
                wanted.insert(binding, ingress);
            }
        }
    }

    /// Keeps the UDP ports that are bound to an address open while that may still come back. Otherwise a short loss of
    /// the carrier would end their sessions.
    fn keep_udp_ports_of_missing_addresses(
        &self,
        shared: &DaemonShared,
        wanted: &mut BTreeMap<ListenSocket, IngressTarget>,
    ) {
        let missing = self.addresses.missing();
        let is_affected = |binding: &ListenSocket| binding.udp && missing.iter().any(|(_, ip)| *ip == binding.at.ip());
        if !self.bindings.keys().any(is_affected) {
            return;
        }

        // Ask the tables, so that a port that is no longer published still closes at once.
        let port_states = shared.lock().node.tables.published_port_states(&missing);
        for (binding, target) in wanted_ports(shared, &port_states) {
            if is_affected(&binding) && self.bindings.contains_key(&binding) {
                wanted.entry(binding).or_insert(target);
            }
        }
    }

    /// Binds the sockets of newly published ports, and returns them for the caller to hand to the edge. A port that
    /// cannot be bound goes into `failed`, with the reason. Until `vacated`, the edge may still have a UDP port for
    /// containers' egress, and the sockets of the ports that it is `closing`.
    fn open(
        &mut self,
        shared: &DaemonShared,
        new: &[ListenSocket],
        closing: &BTreeSet<u16>,
        vacated: Instant,
        failed: &mut BTreeMap<ListenSocket, String>,
    ) -> Vec<BoundPublishedPort> {
        debug_assert!(new.iter().all(|binding| !self.bindings.contains_key(binding)), "an open port is not new");

        let mut opened = Vec::new();
        for binding in new {
            // Only for the first few failed ports does the error name the process that has the port.
            let names_holder = failed.range(..*binding).nth(MAX_PORT_HOLDER_LOOKUPS - 1).is_none();
            let local = local_socket(shared, *binding);

            // Only the first try waits for the edge.
            let may_be_at_edge = binding.udp || closing.contains(&binding.at.port());
            let bound = match may_be_at_edge && !failed.contains_key(binding) {
                true => udp_ports::open_vacated(local, names_holder, vacated),
                false => bindings::open(local, names_holder),
            };

            match bound {
                Ok(socket) => {
                    failed.remove(binding);
                    opened.push(BoundPublishedPort { binding: *binding, listener: self.next, socket });
                    self.next += 1;
                }
                Err(reason) => {
                    failed.insert(*binding, reason);
                }
            }
        }

        self.bindings.extend(opened.iter().map(|port| (port.binding, port.listener)));
        opened
    }

    /// Passes the sockets of new ports to the edge.
    fn hand_over(&mut self, opened: Vec<BoundPublishedPort>, wanted: &BTreeMap<ListenSocket, IngressTarget>) {
        udp_ports::expect_bursts(opened.iter().map(|port| (&port.binding, &port.socket)), wanted);
        for BoundPublishedPort { binding, listener, socket } in opened {
            let v6 = wanted.get(&binding).is_some_and(|target| target.to.is_ipv6());
            let listen = EdgeOrder::Listen { listener, udp: binding.udp, v6 };
            if !order(&self.socket, &listen, Some(&socket)) {
                self.bindings.remove(&binding);
            }
        }
    }

    /// Closes all ports but the `wanted` ones. A port stays in the list until the edge has taken the order.
    fn close_all_but<T>(&mut self, wanted: &BTreeMap<ListenSocket, T>) {
        let control = &self.socket;
        self.bindings.retain(|binding, listener| {
            wanted.contains_key(binding) || !order(control, &EdgeOrder::Unlisten { listener: *listener }, None)
        });
    }
}

/// The sockets that the edge should have, each with its target. The engine opens the ports that it publishes itself.
fn wanted_ports(shared: &DaemonShared, port_states: &[PublishedPortState]) -> BTreeMap<ListenSocket, IngressTarget> {
    let by_engine = shared.published_by_engine();
    let ours = port_states.iter().filter(|port_state| !by_engine.contains(&port_state.owner));
    let mut wanted = ours.flat_map(|port_state| port_state.bindings.iter().flatten()).copied().into_map();

    if !has_ipv6() {
        wanted.retain(|binding, _| binding.at.is_ipv4());
    }
    wanted
}

/// Keeps the source ports of VXLAN away from all published UDP ports, also from those that open only later.
pub(super) fn vacate_source_ports(shared: &DaemonShared, port_states: &[PublishedPortState]) {
    let udp = port_states.iter().filter(|port_state| port_state.port.protocol == Protocol::Udp);
    let published: BTreeSet<u16> = udp.filter_map(|port_state| port_state.port.published).into_set();
    shared.dataplane.vacate_ports(&|port| published.contains(&port));
}

/// Where a port that is published at `binding` listens: behind 1:1 NAT, the public address's clients come to the local
/// one.
fn local_socket(shared: &DaemonShared, binding: ListenSocket) -> ListenSocket {
    match shared.options.public_address() == Some(binding.at.ip()) {
        true => ListenSocket { at: (shared.lock().underlay.vtep, binding.at.port()).into(), ..binding },
        false => binding,
    }
}

pub(super) fn own_addresses(shared: &DaemonShared) -> Result<OwnAddresses, Error> {
    shared.own.run(|| {
        // Subscribe first, or a change during the dumps could be missed.
        let changes = InterfaceChanges::subscribe();
        let netlink = Netlink::open()?;
        let links = netlink.links()?;
        let addresses = netlink.addresses()?;

        let is_host_tap_intact = host_tap::is_intact(&links, &addresses);
        let local_bridges = local_bridges(&links);
        let links = links.into_iter().map(|link| (link.index, link)).into_map();
        let anycast = BTreeSet::new();
        let lan = netlink.lan_subnets(&addresses);
        let mut own =
            OwnAddresses { all: Vec::new(), up: Vec::new(), local_bridges, anycast, lan, is_host_tap_intact, changes };
        for address in addresses {
            let ip = address.net.addr();
            let link = links.get(&address.index);
            own.all.push((link.map(|link| link.name.clone()).unwrap_or_default(), ip));
            if let Some(link) = link.filter(|link| link.up) {
                own.up.push(HostAddress { ip, interface: link.name.clone(), is_temporary: address.is_temporary() });
            }

            // Link-local addresses are blocked anyway, and each of a host's many veths has one.
            if let Some(anycast) = address.subnet_anycast().filter(|_| address.global)
                && link.is_none_or(KernelLink::may_forward_ipv6)
            {
                own.anycast.insert(anycast);
            }
        }

        if let Some(public) = shared.options.public_address()
            && own.all.iter().all(|(_, ip)| *ip != public)
        {
            own.all.push((String::new(), public));
        }
        Ok(own)
    })
}

/// Consecutive ports that cannot be opened, for the same reason.
struct FailedPortRange<'a> {
    udp: bool,
    reason: &'a String,
    first: u16,
    last: u16,
}

impl FailedPortRange<'_> {
    fn problem(&self) -> ActiveProblem {
        let FailedPortRange { udp, reason, first, last } = *self;
        let protocol = if udp { "udp" } else { "tcp" };
        if first == last {
            codes::port_closed(format!("{first}/{protocol}"), reason)
        } else {
            codes::ports_closed(format!("{first}-{last}/{protocol}"), reason)
        }
    }
}

/// The ports that this host cannot open. Consecutive ports are one problem.
pub(super) fn problems<'a>(failed: impl Iterator<Item = (&'a ListenSocket, &'a String)>) -> Vec<ActiveProblem> {
    // A set, because a port can fail at several addresses.
    let ports = failed.map(|(binding, reason)| (binding.udp, reason, binding.at.port())).into_set();

    let mut ranges: Vec<FailedPortRange> = Vec::new();
    for (udp, reason, port) in ports {
        match ranges.last_mut() {
            Some(range) if range.udp == udp && range.reason == reason && port - range.last == 1 => range.last = port,
            _ => ranges.push(FailedPortRange { udp, reason, first: port, last: port }),
        }
    }
    ranges.iter().map(FailedPortRange::problem).collect()
}

/// The ports that both sides of a network partition have published.
pub(super) fn conflicts(port_states: &[PublishedPortState]) -> Vec<ActiveProblem> {
    let mut taken: BTreeMap<String, Vec<Published>> = BTreeMap::new();
    for port_state in port_states {
        if let Err(reason @ PortClosedReason::Taken(_)) = &port_state.bindings {
            taken.entry(reason.to_string()).or_default().push(port_state.port.clone());
        }
    }

    let mut problems = Vec::new();
    for (reason, ports) in taken {
        for range in PortRange::join(ports) {
            problems.push(codes::port_published_twice(range, reason.clone()));
        }
    }
    problems
}

/// Lists the published ports that are closed on this host, by owner and with the reason. `failed` has the sockets that
/// could not be bound, and `lingering` the UDP ports that stay open without a ready container. If there is no edge
/// process, `why_no_process` is the reason for all that would be open.
pub(super) fn closed(
    port_states: &[PublishedPortState],
    failed: &BTreeMap<ListenSocket, String>,
    lingering: &BTreeSet<u16>,
    why_no_process: Option<&str>,
) -> ClosedPorts {
    let mut closed = ClosedPorts::new();
    for port_state in port_states {
        let Published { protocol, published, .. } = port_state.port;
        let lingers = protocol == Protocol::Udp && published.is_some_and(|port| lingering.contains(&port));
        let reason = match &port_state.bindings {
            Err(PortClosedReason::Idle) if lingers => None,
            Err(reason) => Some(reason.to_string()),
            Ok(bindings) => {
                let failed = bindings.iter().find_map(|(binding, _)| failed.get(binding).cloned());
                failed.or(why_no_process.map(str::to_owned))
            }
        };

        let of_owner = closed.entry(port_state.owner).or_default();
        if let Some(reason) = reason {
            of_owner.push(ClosedPort { port: port_state.port.clone().into(), reason });
        }
    }
    closed
}

#[cfg(test)]
mod tests {
    use super::*;
    use vxmesh_controlplane::tables::PublishMode;

    #[test]
    fn a_udp_port_that_lingers_is_not_listed_as_closed() {
        let owner = Id([1; 32]);
        let port_states = [(Protocol::Udp, 53), (Protocol::Udp, 54), (Protocol::Tcp, 53)].map(|(protocol, number)| {
            let (published, mode) = (Some(number), PublishMode::Ingress);
            let port = Published { protocol, published, target: 53, mode, bind: None };
            PublishedPortState { owner, port, bindings: Err(PortClosedReason::Idle), closed_by_rules: Vec::new() }
        });
        let all = closed(&port_states, &BTreeMap::new(), &BTreeSet::new(), None);
        assert_eq!(all[&owner].len(), 3);
        assert_eq!(closed(&port_states, &BTreeMap::new(), &[53].into(), None)[&owner], all[&owner][1..]);
    }
}
