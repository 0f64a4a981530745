//! Binds and closes this host's published ports as the tables say, and passes their sockets to the edge process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::host_addresses::HostAddressAnnouncer;
use super::liveness::EdgeLiveness;
use super::orders::order;
use super::process::EdgeBinary;
use super::{egress, port_room, udp_ports};
use crate::api::ClosedPort;
use crate::core::compact::CollectBTree;
use crate::core::edge::message::EdgeOrder;
use crate::core::plan::{IngressTarget, PortId, UdpSourcePorts};
use crate::core::tables::{
    Id, InterfaceAddress, ListenSocket, PortClosedReason, PortRange, Protocol, Published, PublishedPortState,
};
use crate::daemon::problem::{ActiveProblem, codes};
use crate::daemon::state::DaemonShared;
use crate::dataplane::edge::{EdgeLink, ReportedPortRoom};
use crate::host::bindings;
use crate::host::error::Error;
use crate::host::netlink::{Netlink, has_ipv6};
use crate::host::netns::Namespace;

/// The most sockets that the daemon holds until the edge has them.
const PUBLISHED_SOCKET_BATCH: usize = 256;
/// For so many ports that cannot be bound, the process that holds the port is named. The search takes time.
const MAX_PORT_HOLDER_LOOKUPS: usize = 8;

/// How long a UDP port stays open while its containers are out of reach. The balancer keeps their flows for as long.
const UDP_LINGER: Duration = Duration::from_secs(30);

/// A new socket, with the number of its listener.
type BoundPublishedPort = (ListenSocket, u32, socket2::Socket);

/// Published ports that are closed on this host, by service or endpoint.
pub(super) type ClosedPorts = BTreeMap<Id, Vec<ClosedPort>>;

/// An edge process that runs, and its ports.
#[derive(Debug)]
pub(super) struct RunningEdge {
    /// The connection to the edge. The worker has another descriptor of the same socket.
    pub(super) socket: socket2::Socket,
    /// The worker's end of the connection, until the data plane knows where published ports lead.
    pub(super) link: Option<EdgeLink>,
    pub(super) port_room: ReportedPortRoom,
    pub(super) program: EdgeBinary,
    pub(super) namespace: Arc<Namespace>,
    pub(super) liveness: EdgeLiveness,
    pub(super) addresses: HostAddressAnnouncer,
    /// Open ports, each with the number of its listener.
    pub(super) bindings: BTreeMap<ListenSocket, u32>,
    /// The number of the next listener.
    pub(super) next: u32,
    /// Since when the containers of each open UDP port are out of reach.
    pub(super) lingering: BTreeMap<ListenSocket, Instant>,
    /// Behind 1:1 NAT: the address to which the sockets of the public one are bound.
    pub(super) local_address: Option<IpAddr>,
}

impl RunningEdge {
    /// Opens and closes ports, and tells the data plane where they lead. `host` is the port of the
    /// host's interface. `suspended` are the UDP ports whose containers are out of reach. `failed` has the
    /// ports that could not be opened, and why.
    pub(super) fn reconcile_ports(
        &mut self,
        shared: &DaemonShared,
        host: Option<PortId>,
        (port_states, own): (&[PublishedPortState], &[InterfaceAddress]),
        suspended: Vec<(ListenSocket, IngressTarget)>,
        failed: &mut BTreeMap<ListenSocket, String>,
    ) {
        let by_engine = shared.published_by_engine();
        let ours = port_states.iter().filter(|port_state| !by_engine.contains(&port_state.owner));
        let mut wanted: BTreeMap<ListenSocket, IngressTarget> =
            ours.flat_map(|port_state| port_state.bindings.iter().flatten()).copied().into_map();
        if !has_ipv6() {
            wanted.retain(|binding, _| binding.at.is_ipv4());
        }
        if let Some(public) = shared.options.public_address() {
            // The sockets of the public address are bound anew when the local one has changed.
            let local = shared.lock().underlay.vtep;
            if self.local_address.replace(local).is_some_and(|before| before != local) {
                let mut kept = self.bindings.clone();
                kept.retain(|binding, _| binding.at.ip() != public);
                self.close(&kept);
            }
        }
        failed.retain(|binding, _| wanted.contains_key(binding));
        self.linger(suspended, &mut wanted);
        if let Some(room) = self.port_room.get() {
            port_room::fit(room, &self.bindings, &mut wanted, failed);
        }
        let new = wanted.keys().filter(|binding| !self.bindings.contains_key(binding));
        let new: Vec<ListenSocket> = new.copied().collect();
        self.vacate(new.iter().filter(|binding| binding.udp).map(|binding| binding.at.port()));
        let vacated = Instant::now() + udp_ports::VACATE_TIMEOUT;
        let mut batches = new.chunks(PUBLISHED_SOCKET_BATCH);
        loop {
            let first_new = self.next;
            let opened = self.open(shared, batches.next().unwrap_or_default(), vacated, failed);
            self.close(&wanted);
            // The data plane must know where open ports lead before clients come.
            let entrances = self.bindings.iter().filter_map(|(at, n)| Some((*n, *wanted.get(at)?)));
            // An order to send from a port must not overtake the port's socket, so these come one round later.
            let sent = self.bindings.iter().filter(|(_, listener)| **listener < first_new);
            let sent = sent.filter_map(|(at, listener)| Some((*at, *wanted.get(at)?, *listener)));
            let udp_sources = match self.program.knows_udp_sources() {
                true => udp_ports::source_ports(&shared.options, port_states, sent),
                false => UdpSourcePorts::default(),
            };
            egress::open(shared, host, entrances.into_map(), udp_sources, (port_states, own));
            if let Some(link) = self.link.take() {
                shared.dataplane.set_edge(Some(link));
            }
            let has_new_udp = opened.iter().any(|(binding, ..)| binding.udp);
            self.hand_over(opened, &wanted);
            if batches.len() == 0 && !has_new_udp {
                break;
            }
        }
    }

    /// As [`udp_ports::vacate`], if the process can do that.
    pub(super) fn vacate(&self, ports: impl Iterator<Item = u16>) {
        if self.program.knows_udp_sources() {
            udp_ports::vacate(&self.socket, ports);
        }
    }

    /// Keeps UDP ports open for a while, unless another service or container wants them. TCP connections outlive their
    /// listener, but the edge forgets UDP clients with their socket, and a server could then not answer them.
    fn linger(
        &mut self,
        suspended: Vec<(ListenSocket, IngressTarget)>,
        wanted: &mut BTreeMap<ListenSocket, IngressTarget>,
    ) {
        let before = std::mem::take(&mut self.lingering);
        let taken: BTreeSet<u16> = wanted.keys().filter(|b| b.udp).map(|b| b.at.port()).into_set();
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

    /// Binds new ports. The edge does not have them yet. Until `vacated`, containers' egress may still have a UDP port.
    fn open(
        &mut self,
        shared: &DaemonShared,
        new: &[ListenSocket],
        vacated: Instant,
        failed: &mut BTreeMap<ListenSocket, String>,
    ) -> Vec<BoundPublishedPort> {
        let mut opened = Vec::new();
        for binding in new {
            let names_holder = failed.range(..*binding).nth(MAX_PORT_HOLDER_LOOKUPS - 1).is_none();
            let local = local_socket(shared, *binding);
            let bound = match binding.udp && !failed.contains_key(binding) {
                true => udp_ports::open_vacated(local, names_holder, vacated),
                false => bindings::open(local, names_holder),
            };
            match bound {
                Ok(socket) => {
                    failed.remove(binding);
                    opened.push((*binding, self.next, socket));
                    self.next += 1;
                }
                Err(reason) => drop(failed.insert(*binding, reason)),
            }
        }
        self.bindings.extend(opened.iter().map(|(binding, listener, _)| (*binding, *listener)));
        opened
    }

    /// Passes the sockets of new ports to the edge.
    fn hand_over(&mut self, opened: Vec<BoundPublishedPort>, wanted: &BTreeMap<ListenSocket, IngressTarget>) {
        udp_ports::expect_bursts(opened.iter().map(|(binding, _, socket)| (binding, socket)), wanted);
        for (binding, listener, socket) in opened {
            let v6 = wanted.get(&binding).is_some_and(|to| to.to.is_ipv6());
            let listen = EdgeOrder::Listen { listener, udp: binding.udp, v6 };
            if !order(&self.socket, &listen, Some(&socket)) {
                self.bindings.remove(&binding);
            }
        }
    }

    fn close<T>(&mut self, wanted: &BTreeMap<ListenSocket, T>) {
        let control = &self.socket;
        self.bindings.retain(|binding, listener| {
            wanted.contains_key(binding) || !order(control, &EdgeOrder::Unlisten { listener: *listener }, None)
        });
    }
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

/// Lists the addresses of this host with their interfaces, and apart from that those of interfaces that are up. The
/// public address of a host behind 1:1 NAT counts as its own, without an interface.
pub(super) fn own_addresses(shared: &DaemonShared) -> Result<(Vec<InterfaceAddress>, BTreeSet<IpAddr>), Error> {
    shared.own.run(|| {
        let netlink = Netlink::open()?;
        let links = netlink.links()?;
        let up: BTreeSet<u32> = links.iter().filter(|link| link.up).map(|link| link.index).into_set();
        let names: BTreeMap<u32, String> = links.into_iter().map(|link| (link.index, link.name)).into_map();
        let named = |index| names.get(&index).cloned().unwrap_or_default();
        let addresses = netlink.addresses()?;
        let up = addresses.iter().filter(|a| up.contains(&a.index)).map(|a| a.net.addr()).into_set();
        let public = shared.options.public_address().filter(|ip| addresses.iter().all(|a| a.net.addr() != *ip));
        let all = addresses.iter().map(|a| (named(a.index), a.net.addr()));
        Ok((all.chain(public.map(|ip| (String::new(), ip))).collect(), up))
    })
}

/// The ports that this host cannot open. Consecutive ports are one problem.
pub(super) fn problems(failed: &BTreeMap<ListenSocket, String>) -> Vec<ActiveProblem> {
    let ports = failed.iter().map(|(binding, reason)| (binding.udp, reason, binding.at.port()));
    // A port can fail at several addresses.
    let ports: BTreeSet<(bool, &String, u16)> = ports.into_set();
    let mut ranges: Vec<(bool, &String, u16, u16)> = Vec::new();
    for (udp, reason, port) in ports {
        match ranges.last_mut() {
            Some((same, why, _, last)) if (*same, *why) == (udp, reason) && port - *last == 1 => {
                *last = port;
            }
            _ => ranges.push((udp, reason, port, port)),
        }
    }
    let problem = |(udp, reason, first, last): (bool, &String, u16, u16)| {
        let protocol = if udp { "udp" } else { "tcp" };
        match first == last {
            true => codes::port_closed(format!("{first}/{protocol}"), reason),
            false => codes::ports_closed(format!("{first}-{last}/{protocol}"), reason),
        }
    };
    ranges.into_iter().map(problem).collect()
}

/// The ports that both sides of a network partition have published.
pub(super) fn conflicts(port_states: &[PublishedPortState]) -> Vec<ActiveProblem> {
    let mut taken: BTreeMap<String, Vec<Published>> = BTreeMap::new();
    for port_state in port_states {
        if let Err(reason @ PortClosedReason::Taken(_)) = &port_state.bindings {
            taken.entry(reason.to_string()).or_default().push(port_state.port.clone());
        }
    }
    let ranges = taken
        .into_iter()
        .flat_map(|(reason, ports)| PortRange::join(ports).into_iter().map(move |range| (reason.clone(), range)));
    ranges.map(|(reason, range)| codes::port_published_twice(range, reason)).collect()
}

/// The ports that are closed here, and why. `failed`: those that could not be opened. `lingering`: the UDP ports that
/// are still open without a ready container.
pub(super) fn closed(
    port_states: &[PublishedPortState],
    failed: &BTreeMap<ListenSocket, String>,
    lingering: &BTreeSet<u16>,
    edge: Option<&str>,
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
                failed.or(edge.map(str::to_owned))
            }
        };
        closed
            .entry(port_state.owner)
            .or_default()
            .extend(reason.map(|reason| ClosedPort { port: port_state.port.clone().into(), reason }));
    }
    closed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::tables::PublishMode;

    #[test]
    fn a_udp_port_that_lingers_is_not_listed_as_closed() {
        let owner = Id([1; 32]);
        let port_states = [(Protocol::Udp, 53), (Protocol::Udp, 54), (Protocol::Tcp, 53)].map(|(protocol, number)| {
            let (published, mode) = (Some(number), PublishMode::Ingress);
            let port = Published { protocol, published, target: 53, mode, bind: None };
            PublishedPortState { owner, port, bindings: Err(PortClosedReason::Idle) }
        });
        let all = closed(&port_states, &BTreeMap::new(), &BTreeSet::new(), None);
        assert_eq!(all[&owner].len(), 3);
        assert_eq!(closed(&port_states, &BTreeMap::new(), &[53].into(), None)[&owner], all[&owner][1..]);
    }
}
