//! The UDP proxy: flows between containers and the outside.
//!
//! A container's port has one outer socket for all its peers, so all of them see the same source port
//! (endpoint-independent mapping, RFC 4787). A published port has one socket for all clients, and for
//! what its containers begin from that port.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Instant;

use rustix::io::Errno;

use super::error_queue::next_error;
use super::failure::of_errno;
use super::handover_socket::{HandoverSocket, ago};
use super::quotas::FlowInitiator;
use super::shared::EdgeContext;
use super::socket::address;
use super::udp_activity::UdpActivity;
use super::udp_flows::{UdpFlowTable, UdpProxyFlow};
use super::udp_options::source_for;
use super::udp_recv::{ReceivedDatagrams, groups};
use super::udp_send::{UdpSendOptions, UdpSendResult, send};
use super::udp_sockets::{OuterUdpSockets, SocketVictim};
use crate::core::edge::fragmentation::Fragmentation;
use crate::core::edge::handover::{self, HandoverItem, UdpSocketOwner};
use crate::core::edge::message::{ContainerSocket, EdgeFlowOrigin, EdgeReport, EdgeShortage, IngressMapping};
use crate::core::edge::{EDGE_FLOW_PORT, EdgeFlowId};

/// Flows in one message of a handover.
const HANDOVER_FLOWS_PER_MESSAGE: usize = 256;
const TFTP_SERVER_PORT: u16 = 69;

#[derive(Debug)]
pub(super) struct UdpProxy {
    pub(super) flows: UdpFlowTable,
    pub(super) ports: OuterUdpSockets,
    /// Whether to send with UDP GSO (UDP_SEGMENT).
    pub(super) udp_gso: bool,
    swept: Instant,
}

impl UdpProxy {
    /// For `max` flows in all, on a host with so many bytes of memory.
    pub(super) fn new(max: usize, memory: usize, joined: bool, seed: u64) -> UdpProxy {
        let flows = UdpFlowTable::new(max, seed);
        let ports = OuterUdpSockets::new(memory, seed);
        UdpProxy { flows, ports, udp_gso: joined, swept: Instant::now() }
    }

    /// Starts an egress flow from the container's own socket.
    pub(super) fn relay(
        &mut self,
        flow: EdgeFlowId,
        from: ContainerSocket,
        to: SocketAddr,
        keep_port: bool,
        shared: &mut EdgeContext,
    ) {
        let port = self.ports.of_container(from).or_else(|| self.open_socket(from, to, keep_port, shared));
        let Some(port) = port else { return shared.link.report(&EdgeReport::Ended { flow }) };
        let origin = EdgeFlowOrigin::Container { from, to, udp: true };
        self.add(flow, origin, port, UdpSendOptions { to, source: None, hop_limit: None }, shared);
    }

    /// Opens the host's socket for a container's socket, if need be in the place of another.
    fn open_socket(
        &mut self,
        from: ContainerSocket,
        to: SocketAddr,
        keep_port: bool,
        shared: &mut EdgeContext,
    ) -> Option<u32> {
        // Several must go if the host's range has shrunk, or a handover has brought too many.
        while !self.ports.has_free_port() {
            let Some(victim) = self.ports.victim_for_port(from.at.ip(), shared.now) else {
                shared.shortages.record(EdgeShortage::Ports);
                return None;
            };
            self.evict_socket(&victim, self.ports.max_container_sockets, shared);
        }

        // The socket counts against the container's quota as an open connection does.
        let user = FlowInitiator::Container(from.at.ip());
        if !self.reserve_connection(user, shared) {
            return None;
        }
        shared.quotas.opened(user);

        let number = self.ports.open_for_container(from, to, keep_port, shared);
        if number.is_none() {
            shared.quotas.remove(user, false);
        }
        number
    }

    /// Counts a half-open connection against its user's quota. If that is used up, the connection takes the place of a
    /// container's UDP socket. Returns `false` if none gives way.
    pub(super) fn reserve_connection(&mut self, user: FlowInitiator, shared: &mut EdgeContext) -> bool {
        let victim = shared.quotas.exhausted(user).and_then(|who| self.ports.victim_for_connection(who, shared));
        let Some(victim) = victim else { return shared.quotas.add(user).is_ok() };

        self.evict_socket(&victim, shared.quotas.most(), shared);
        shared.quotas.keep(user, true);
        true
    }

    fn evict_socket(&mut self, victim: &SocketVictim, limit: usize, shared: &mut EdgeContext) {
        self.ports.record_eviction(victim, limit, shared.now);
        // The last release closes the socket, even one that a handover has left without flows.
        self.ports.hold(victim.key);
        self.end_flows_of(victim.key, shared);
        self.ports.release(victim.key, shared);
    }

    fn end_flows_of(&mut self, socket: u32, shared: &mut EdgeContext) {
        while let Some(flow) = self.flows.any_of_socket(socket) {
            self.end_early(flow, shared);
        }
    }

    /// Ends a flow that its container may still use. Its datagrams are lost until the daemon has the report.
    fn end_early(&mut self, flow: EdgeFlowId, shared: &mut EdgeContext) {
        self.end(flow, shared);
        shared.link.mark_urgent();
    }

    /// Starts an egress flow from one of these published ports. `false` if none can carry it.
    pub(super) fn relay_from_published(
        &mut self,
        flow: EdgeFlowId,
        from: ContainerSocket,
        to: SocketAddr,
        listeners: &[u32],
        shared: &mut EdgeContext,
    ) -> bool {
        if listeners.is_empty() {
            return false;
        }
        let Some(source) = source_for(to) else { return false };
        let mut ports = listeners.iter().filter_map(|listener| self.ports.listener(*listener));
        let Some(port) = ports.find(|port| self.can_carry(*port, from, source, to)) else { return false };

        if let Some(&rival) = self.flows.of_peer(port, to, Some(source)) {
            self.end(rival, shared);
        }
        let origin = EdgeFlowOrigin::Container { from, to, udp: true };
        self.add(flow, origin, port, UdpSendOptions { to, source: Some(source), hop_limit: None }, shared);
        true
    }

    /// Whether a published port can send from `source` to `to` for a container: it must be bound to that address,
    /// and a flow that has the same 5-tuple must give way.
    fn can_carry(&self, port: u32, from: ContainerSocket, source: IpAddr, to: SocketAddr) -> bool {
        let rival = self.flows.of_peer(port, to, Some(source)).and_then(|rival| self.flows.get(rival));
        self.ports.get(port).is_some_and(|port| port.is_at(source)) && rival.is_none_or(|rival| rival.yields_to(from))
    }

    /// Begins to proxy a UDP flow through the socket `port`. If a quota is full, it tries to evict another flow. If
    /// that makes no room, the daemon is told that the new flow has ended.
    fn add(
        &mut self,
        flow: EdgeFlowId,
        origin: EdgeFlowOrigin,
        port: u32,
        way: UdpSendOptions,
        shared: &mut EdgeContext,
    ) {
        // Hold the socket first. Otherwise, evicting its only other flow would close it.
        self.ports.hold(port);
        if let Some(who) = self.flows.quotas.exhausted(FlowInitiator::of(&origin)) {
            let Some(victim) = self.flows.choose_victim(who, shared.now) else {
                self.ports.release(port, shared);
                shared.flow_ids.ended(flow);
                return shared.link.report(&EdgeReport::Ended { flow });
            };
            self.end_early(victim, shared);
        }

        self.flows.insert(flow, UdpProxyFlow { origin, port, way, activity: UdpActivity::new(shared.now) });
    }

    /// Whether the flow of a container's datagram is known.
    pub(super) fn knows(&self, arrival: &ReceivedDatagrams<'_>) -> bool {
        EdgeFlowId::at(arrival.from.ip()).is_some_and(|flow| self.flows.get(&flow).is_some())
    }

    /// Sends containers' UDP datagrams on to their peers outside, each from the host's socket of its flow. Datagrams of
    /// one sender and size form a group, which can leave in one UDP_SEGMENT send.
    pub(super) fn send_out(&mut self, arrivals: &[ReceivedDatagrams<'_>], shared: &mut EdgeContext) {
        for group in groups(arrivals) {
            // The daemon's NAT has encoded the flow's id in the source address, and in the source port whether the
            // datagram may be fragmented.
            let first = &group[0];
            let Some(flow) = EdgeFlowId::at(first.from.ip()) else { continue };
            let Some(state) = self.flows.get_mut(&flow) else { continue };
            let Some(port) = self.ports.get_mut(state.port) else { continue };
            state.activity.record_outbound(group, shared.now);
            port.activity.record_outbound(group, shared.now);
            port.set_fragmentation(Fragmentation::of_source_port(first.from.port()));

            let options = UdpSendOptions { hop_limit: first.hop_limit, ..state.way };
            let UdpSendResult { sent, lost, error } = send(&port.socket, group, options, self.udp_gso);
            shared.shortages.record_sent(sent);
            if let Some(error) = error {
                self.on_send_error(flow, Errno::from_raw_os_error(error as i32), lost, shared);
            }
        }
    }

    /// Handles the `error` of a send that has `lost` so many datagrams of `flow`. It is either recorded as a shortage
    /// of a resource, which `status` shows to the operator, or reported to the daemon, which sends the container an
    /// ICMP error.
    #[cold]
    fn on_send_error(&self, flow: EdgeFlowId, error: Errno, lost: usize, shared: &mut EdgeContext) {
        let Some(state) = self.flows.get(&flow) else { return };
        let Some(port) = self.ports.get(state.port) else { return };

        match error {
            // An egress socket is bound by its first send, which fails with EAGAIN if the host has no free port.
            Errno::AGAIN if address(&port.socket).is_some_and(|at| at.port() == 0) => {
                shared.shortages.record(EdgeShortage::Ports);
            }
            Errno::AGAIN | Errno::NOBUFS | Errno::NOMEM => shared.shortages.record_unsent(lost),
            // Netfilter has dropped the datagram.
            Errno::PERM => shared.shortages.record(EdgeShortage::Firewall),
            // The host has no route. That is normal for IPv6, and the container gets the ICMP error of a router.
            Errno::NETUNREACH | Errno::HOSTUNREACH | Errno::ACCESS => {
                let peer = state.way.to.ip().to_canonical();
                shared.link.report(&EdgeReport::Error { flow, from: peer, failure: of_errno(error) });
            }
            // The datagram exceeds the path MTU. The socket's error queue has that MTU, for the ICMP error.
            Errno::MSGSIZE => self.report_errors(state.port, Some(flow), shared),
            _ => {}
        }
    }

    /// Sends to the containers what has arrived outside, at the socket of this number. `inside`:
    /// the sockets in the edge's namespace.
    pub(super) fn send_in(
        &mut self,
        port: u32,
        arrivals: &[ReceivedDatagrams<'_>],
        inside: &[&OwnedFd],
        shared: &mut EdgeContext,
    ) {
        for group in groups(arrivals) {
            let flow = self.flow_from(port, &group[0], shared);
            let remote = flow.and_then(|flow| self.flows.get_mut(&flow));
            let Some((flow, remote)) = flow.zip(remote) else { continue };
            let Some(outer) = self.ports.get_mut(port) else { continue };
            remote.activity.record_inbound(group, shared.now);
            outer.activity.record_inbound(group, shared.now);

            let v6 = outer.v6;
            let to = SocketAddr::new(flow.address(v6), EDGE_FLOW_PORT);
            if let Some(socket) = inside.get(usize::from(v6)) {
                // The host counts as a hop. It has taken a datagram with TTL 1 already, so that one goes on too.
                let hop_limit = group[0].hop_limit.map(|hops| hops.saturating_sub(1).max(1));
                let way = UdpSendOptions { to, source: None, hop_limit };
                shared.shortages.record_undelivered(send(socket, group, way, self.udp_gso).lost);
            }
        }
    }

    /// Finds the flow of a datagram from outside. A new client of a published port gets a flow, which is reported to
    /// the daemon. `None` if the datagram has no flow and gets none. A new flow may be gone again, if a quota has
    /// refused it.
    fn flow_from(
        &mut self,
        port: u32,
        arrival: &ReceivedDatagrams<'_>,
        shared: &mut EdgeContext,
    ) -> Option<EdgeFlowId> {
        let known = self.flows.of_peer(port, arrival.from, arrival.local_ip);
        if let Some(flow) = known {
            return Some(*flow);
        }

        // On a container's egress socket, the only unknown sender that is let in is a TFTP server, which replies from a
        // new port (RFC 1350).
        let UdpSocketOwner::Listener(listener) = self.ports.get(port)?.owner else {
            return self.tftp_transfer(port, arrival, shared);
        };

        // The socket is a published port, and `called` is the host's address to which the new client has sent.
        let called = arrival.local_ip?.to_canonical();
        let flow = shared.flow_ids.allocate()?;
        let client = SocketAddr::new(arrival.from.ip().to_canonical(), arrival.from.port());
        shared.link.report(&EdgeReport::Incoming { flow, listener, client, called });
        // The daemon must have the report before the datagram arrives, or it would find no flow for it.
        shared.link.flush(true);

        let way = UdpSendOptions { to: arrival.from, source: arrival.local_ip, hop_limit: None };
        let origin = EdgeFlowOrigin::Client { client, listener, placed: None, udp: true };
        self.add(flow, origin, port, way, shared);
        Some(flow)
    }

    /// Starts a flow for a TFTP server to which a container has sent a request. Such a server replies from a new port
    /// (RFC 1350).
    fn tftp_transfer(
        &mut self,
        port: u32,
        arrival: &ReceivedDatagrams<'_>,
        shared: &mut EdgeContext,
    ) -> Option<EdgeFlowId> {
        let to = arrival.from;
        let request = self.flows.of_peer(port, SocketAddr::new(to.ip(), TFTP_SERVER_PORT), None)?;
        let EdgeFlowOrigin::Container { from, .. } = self.flows.get(request)?.origin else { return None };
        let flow = shared.flow_ids.allocate()?;
        let origin = EdgeFlowOrigin::Container { from, to, udp: true };
        shared.link.report(&EdgeReport::Known { flow, origin });
        // The daemon must have the report before the datagram arrives.
        shared.link.flush(true);
        self.add(flow, origin, port, UdpSendOptions { to, source: None, hop_limit: None }, shared);
        Some(flow)
    }

    /// Reports the errors in a socket's error queue to the daemon. An ICMP error identifies its flow. A local MTU error
    /// lacks the peer's port and the source address, so it goes to `too_big`, the flow that has just got EMSGSIZE.
    pub(super) fn report_errors(&self, port: u32, too_big: Option<EdgeFlowId>, shared: &mut EdgeContext) {
        let Some(socket) = self.ports.get(port).map(|port| &port.socket) else { return };
        let mut local_mtu_report = None;
        while let Ok(returned) = next_error(socket) {
            let Some(returned) = returned else { continue };
            if let Some(flow) = too_big.filter(|_| returned.is_local()) {
                local_mtu_report = Some(returned.report(flow));
            } else if let Some(flow) = self.flows.of_peer(port, returned.to, returned.source) {
                shared.link.report(&returned.report(*flow));
            }
        }
        // A send of several datagrams may queue a local error for each. One report is enough.
        if let Some(report) = local_mtu_report {
            shared.link.report(&report);
        }
    }

    /// The host's and the peer's end of a flow. The host's address is unspecified if the route chooses it.
    pub(super) fn outer_ends(&self, flow: EdgeFlowId) -> Option<(SocketAddr, SocketAddr)> {
        let remote = self.flows.get(&flow)?;
        let bound = address(&self.ports.get(remote.port)?.socket)?;
        Some((SocketAddr::new(remote.way.source.unwrap_or(bound.ip()), bound.port()), remote.way.to))
    }

    /// Closes a published port, with its flows: they have no other socket.
    pub(super) fn unlisten(&mut self, listener: u32, shared: &mut EdgeContext) {
        let Some(port) = self.ports.listener(listener) else { return };
        self.end_flows_of(port, shared);
        self.ports.close(port, shared);
    }

    /// Closes the containers' sockets at these ports of the host. The next datagram of each flow gets another port.
    pub(super) fn vacate(&mut self, wanted: &[u16], shared: &mut EdgeContext) {
        for socket in self.ports.sockets_on_ports(wanted) {
            self.end_flows_of(socket, shared);
        }
    }

    fn end_where(&mut self, mut is_over: impl FnMut(&UdpProxyFlow) -> bool, shared: &mut EdgeContext) {
        let flows = self.flows.iter().filter(|(_, remote)| is_over(remote));
        let flows: Vec<EdgeFlowId> = flows.map(|(flow, _)| *flow).collect();
        for flow in flows {
            self.end(flow, shared);
        }
    }

    /// Ends a flow if it exists.
    pub(super) fn end(&mut self, flow: EdgeFlowId, shared: &mut EdgeContext) {
        if self.remove(flow, shared) {
            shared.link.report(&EdgeReport::Ended { flow });
        }
    }

    /// Forgets a flow without a report. Returns whether there was one.
    pub(super) fn remove(&mut self, flow: EdgeFlowId, shared: &mut EdgeContext) -> bool {
        let Some(UdpProxyFlow { port, .. }) = self.flows.remove(flow) else { return false };
        self.ports.release(port, shared);
        shared.flow_ids.ended(flow);
        true
    }

    /// Ends the flows that have been idle for too long. As masquerading does, it also ends those that a container has
    /// begun from a published port, if the host now has another address on their route.
    pub(super) fn sweep(&mut self, shared: &mut EdgeContext) {
        let now = shared.now;
        let last_sweep = std::mem::replace(&mut self.swept, now);
        let mut route_sources = BTreeMap::new();
        self.end_where(
            |remote| {
                remote.activity.has_expired(now)
                    || remote.activity.last > last_sweep && remote.has_stale_source(&mut route_sources)
            },
            shared,
        );
    }

    /// Ends the flows that are tied to an address which the host has lost. Others send from the kernel's next choice.
    pub(super) fn end_from(&mut self, gone: &BTreeSet<IpAddr>, shared: &mut EdgeContext) {
        self.end_where(|remote| remote.way.source.is_some_and(|ip| gone.contains(&ip.to_canonical())), shared);
    }

    /// Stores the backend that the daemon has chosen for an ingress flow, for the next daemon.
    pub(super) fn place(&mut self, flow: EdgeFlowId, at: IngressMapping) {
        let remote = self.flows.get_mut(&flow);
        if let Some(EdgeFlowOrigin::Client { placed, .. }) = remote.map(|remote| &mut remote.origin) {
            *placed = Some(at);
        }
    }

    pub(super) fn report_known(&self, shared: &mut EdgeContext) {
        self.ports.report_known(shared);
        for (flow, remote) in self.flows.iter() {
            shared.link.report(&EdgeReport::Known { flow: *flow, origin: remote.origin });
        }
    }

    /// Gives all sockets and flows to the new process.
    pub(super) fn give(&self, handover: &HandoverSocket, now: Instant) -> io::Result<()> {
        self.ports.give(handover)?;
        let flows = self.flows.iter().map(|(flow, remote)| remote.give(*flow, now));
        let flows: Vec<_> = flows.collect();
        flows
            .chunks(HANDOVER_FLOWS_PER_MESSAGE)
            .try_for_each(|some| handover.send_item(&HandoverItem::Datagrams(some.to_vec()), &[]))
    }

    /// Takes a flow from the old process.
    pub(super) fn take(&mut self, given: handover::HandoverUdpFlow, shared: &mut EdgeContext) {
        let handover::HandoverUdpFlow { flow, origin, port, to, source, idle, answered } = given;
        self.ports.hold(port);
        shared.flow_ids.take(flow);

        let activity = UdpActivity::inherited(ago(shared.now, idle), answered);
        if let Some(socket) = self.ports.get_mut(port).filter(|socket| socket.activity.last < activity.last) {
            socket.activity = activity;
        }
        let way = UdpSendOptions { to, source, hop_limit: None };
        self.flows.insert(flow, UdpProxyFlow { origin, port, way, activity });
    }
}
