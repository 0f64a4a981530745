//! Proxies containers' pings (ICMP echo) through raw sockets, which also send their "port unreachable". Without
//! CAP_NET_RAW, datagram sockets carry the pings, and no "port unreachable" is sent.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rustix::io::Errno;

use super::echo::{self, EchoResponse};
use super::error_queue::next_error;
use super::failure;
use super::icmp_socket::{IcmpHeader, IcmpSocket, ReceivedIcmp};
use super::ping_sequences::{PingSequences, SentEcho};
use super::shared::{EdgeContext, EdgeEventSource};
use super::udp_options::{mtu_for, source_for};
use crate::core::collections::map::{SeededMap, map};
use crate::core::edge::EdgeFlowId;
use crate::core::edge::message::{EchoMessage, EdgeReport, EdgeShortage};
use crate::core::frames::envelope::DEFAULT_HOP_LIMIT;

/// The idle timeout of a flow (RFC 5508, REQ-2).
const PING_PROXY_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_PING_FLOWS: usize = 1024;

/// ICMP sockets, and the mapping between flows and ICMP identifiers.
#[derive(Debug)]
pub(super) struct PingProxy {
    /// For IPv4 and IPv6. The second is missing on hosts without IPv6, and both are without the permission.
    pub(super) sockets: Vec<IcmpSocket>,
    flows: SeededMap<EdgeFlowId, PingFlow>,
    identifiers: SeededMap<u16, EdgeFlowId>,
    /// The next ICMP identifier to try.
    next: u16,
    sequences: PingSequences,
}

#[derive(Debug)]
struct PingFlow {
    identifier: u16,
    to: IpAddr,
    last: Instant,
}

/// Opens the sockets. Call this before the process gives up its capabilities.
pub(super) fn open() -> Vec<IcmpSocket> {
    let mut sockets = Vec::new();
    for v6 in [false, true] {
        match IcmpSocket::open(v6) {
            Ok(socket) => sockets.push(socket),
            Err(e) => {
                tracing::warn!("cannot open an ICMP socket, so ping will not work: {e}");
                break;
            }
        }
    }
    sockets
}

impl PingProxy {
    pub(super) fn new(sockets: Vec<IcmpSocket>, seed: u64) -> PingProxy {
        let sequences = PingSequences::default();
        PingProxy { sockets, flows: map(seed), identifiers: map(seed), next: seed as u16, sequences }
    }

    /// The process outlives the daemon, so it must notice by itself that `net.ipv4.ping_group_range` was widened.
    fn open_again(&mut self, shared: &mut EdgeContext) {
        debug_assert!(self.sockets.is_empty());
        for v6 in [false, true] {
            let Ok(socket) = IcmpSocket::open(v6) else { return };
            if shared.watch(&socket, EdgeEventSource::Icmp(usize::from(v6))).is_err() {
                return;
            }
            self.sockets.push(socket);
        }
    }

    /// Sends a container's echo request to a host outside. Tells the daemon if it cannot be sent.
    pub(super) fn send_request(
        &mut self,
        flow: EdgeFlowId,
        to: IpAddr,
        dont_fragment: bool,
        request: &EchoMessage,
        shared: &mut EdgeContext,
    ) {
        // ICMP sockets need a permission (`net.ipv4.ping_group_range`), which may have been granted since the last try.
        if self.sockets.is_empty() {
            self.open_again(shared);
        }

        // The first socket is for IPv4, and the second for IPv6. Without a socket or an ICMP identifier, the flow ends.
        let identifier = self.identifier(flow, to, shared);
        let socket = self.sockets.get(usize::from(to.is_ipv6()));
        let Some((identifier, socket)) = identifier.zip(socket) else {
            if self.sockets.is_empty() {
                // Let the operator know that the permission is missing.
                shared.shortages.record(EdgeShortage::RawSocket);
            }
            return shared.link.report(&EdgeReport::Ended { flow });
        };

        // On an unprivileged ping socket (SOCK_DGRAM), the kernel sets one identifier for all flows. Each request then
        // gets a new sequence number, by which its reply finds the flow.
        let EchoMessage { ttl, traffic_class, sequence, ref payload } = *request;
        let sequence = if socket.is_raw { sequence } else { self.sequences.assign(SentEcho { flow, to, sequence }) };
        let message = echo::request(to.is_ipv6(), identifier, sequence, payload);
        let header = IcmpHeader { to: SocketAddr::new(to, 0), source: None, ttl, traffic_class, dont_fragment };

        let failure = match socket.send(header, &message) {
            // With a full buffer, the request is lost like any packet.
            Ok(()) | Err(Errno::AGAIN) => None,
            Err(Errno::MSGSIZE) => mtu_for(header.to).map(failure::too_big),
            Err(errno) => Some(failure::of_errno(errno)),
        };
        if let Some(failure) = failure {
            shared.link.report(&EdgeReport::Error { flow, from: to, failure });
        }
    }

    /// Tells `peer` that its datagram to `own` has met a closed port. Both may be IPv4-mapped.
    pub(super) fn send_port_unreachable(&self, own: SocketAddr, mut peer: SocketAddr, quote: &[u8]) {
        peer.set_ip(peer.ip().to_canonical());
        let source = Some(own.ip().to_canonical()).filter(|ip| !ip.is_unspecified()).or_else(|| source_for(peer));
        let socket = self.sockets.get(usize::from(peer.is_ipv6())).filter(|socket| socket.is_raw);
        let Some((ip, socket)) = source.zip(socket) else { return };
        let header = IcmpHeader { to: peer, source, ttl: DEFAULT_HOP_LIMIT, traffic_class: 0, dont_fragment: false };
        if let Some(message) = echo::port_unreachable(peer, SocketAddr::new(ip, own.port()), quote) {
            // No error is reported about an error (RFC 1122 section 3.2.2).
            let _ = socket.send(header, &message);
        }
    }

    /// Returns the ICMP identifier with which the edge sends a container's pings to `to`, and by which it matches the
    /// replies. A new flow gets the next unused one.
    fn identifier(&mut self, flow: EdgeFlowId, to: IpAddr, shared: &mut EdgeContext) -> Option<u16> {
        let now = shared.now;
        if let Some(pinger) = self.flows.get_mut(&flow) {
            pinger.to = to;
            pinger.last = now;
            return Some(pinger.identifier);
        }

        if self.flows.len() >= MAX_PING_FLOWS {
            // One container may ping many hosts. The longest idle flow is evicted. Without a report, it would stay
            // in the daemon's table, and count against its container's quota.
            let oldest = self.flows.iter().min_by_key(|(_, pinger)| pinger.last);
            let oldest = oldest.map(|(flow, _)| *flow)?;
            self.end(oldest, shared);
        }

        while self.identifiers.contains_key(&self.next) {
            self.next = self.next.wrapping_add(1);
        }
        let identifier = self.next;
        self.next = self.next.wrapping_add(1);

        self.identifiers.insert(identifier, flow);
        self.flows.insert(flow, PingFlow { identifier, to, last: now });
        Some(identifier)
    }

    /// Reads the replies and ICMP errors for proxied pings, and reports them to the daemon. `family` chooses the
    /// socket: 0 for IPv4, 1 for IPv6.
    pub(super) fn receive(&self, family: usize, shared: &mut EdgeContext) {
        let Some(socket) = self.sockets.get(family) else { return };

        // An unprivileged ping socket (SOCK_DGRAM) has its errors in the error queue. All flows share its identifier,
        // so `sequences` finds the request by its sequence number. `is_current` checks that its flow has not ended
        // since.
        while !socket.is_raw
            && let Ok(queued) = next_error(socket)
        {
            let error = queued.and_then(|queued| self.sequences.error(queued.to.ip(), queued.into_icmp()?));
            if let Some((sent, report)) = error
                && self.is_current(&sent)
            {
                shared.link.report(&report);
            }
        }
        // With IP_RECVERR, a pending error would fail the next call on the socket.
        socket.clear_error();

        // Then read the replies. A raw socket receives its errors this way too.
        let mut buffer = vec![0; 1 << 16];
        while let Some(received) = socket.receive(&mut buffer) {
            let ReceivedIcmp { from, ttl, traffic_class, bytes } = received;
            if socket.is_raw {
                if let Some(report) = self.report(&received) {
                    shared.link.report(&report);
                }
            } else if let Some((sent, report)) = self.sequences.reply(from, ttl, traffic_class, bytes)
                && self.is_current(&sent)
            {
                shared.link.report(&report);
            }
        }
    }

    /// Whether a request's flow still goes to the same host. It may have ended since.
    fn is_current(&self, sent: &SentEcho) -> bool {
        self.flows.get(&sent.flow).is_some_and(|flow| flow.to == sent.to)
    }

    /// Makes a report. Returns `None` if another program of this host sent the request.
    fn report(&self, received: &ReceivedIcmp<'_>) -> Option<EdgeReport> {
        let ReceivedIcmp { from, ttl, traffic_class, bytes } = *received;
        Some(match echo::parse(from, bytes)? {
            EchoResponse::Answer { identifier, sequence, payload } => EdgeReport::EchoReply {
                flow: self.flow_of(identifier, from)?,
                reply: EchoMessage { ttl, traffic_class, sequence, payload: payload.to_vec() },
            },
            EchoResponse::Error { identifier, to, error } => {
                EdgeReport::IcmpError { flow: self.flow_of(identifier, to)?, error }
            }
        })
    }

    /// The flow that pings `to` with this ICMP identifier.
    fn flow_of(&self, identifier: u16, to: IpAddr) -> Option<EdgeFlowId> {
        let flow = *self.identifiers.get(&identifier)?;
        if self.flows.get(&flow)?.to == to { Some(flow) } else { None }
    }

    /// Ends a flow if it exists.
    pub(super) fn end(&mut self, flow: EdgeFlowId, shared: &mut EdgeContext) {
        if self.remove(flow) {
            shared.link.report(&EdgeReport::Ended { flow });
        }
    }

    /// Forgets a flow without a report. Returns whether there was one.
    pub(super) fn remove(&mut self, flow: EdgeFlowId) -> bool {
        let pinger = self.flows.remove(&flow);
        pinger.is_some_and(|pinger| self.identifiers.remove(&pinger.identifier).is_some())
    }

    /// Ends the flows that have been idle for too long.
    pub(super) fn sweep(&mut self, shared: &mut EdgeContext) {
        let mut idle = Vec::new();
        for (flow, pinger) in &self.flows {
            if shared.now.saturating_duration_since(pinger.last) > PING_PROXY_IDLE_TIMEOUT {
                idle.push(*flow);
            }
        }
        for flow in idle {
            self.end(flow, shared);
        }
    }
}
