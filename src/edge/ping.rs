//! Proxies containers' pings (ICMP echo) through raw sockets.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rustix::net::{RecvFlags, recvfrom};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::echo::{self, EchoResponse};
use super::shared::EdgeContext;
use crate::core::collections::map::{SeededMap, map};
use crate::core::edge::EdgeFlowId;
use crate::core::edge::message::{EdgeReport, EdgeShortage};

/// The idle timeout of a flow.
const PING_PROXY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_PING_FLOWS: usize = 1024;

/// Raw ICMP sockets, and the mapping between flows and ICMP identifiers.
#[derive(Debug)]
pub(super) struct PingProxy {
    /// For IPv4 and IPv6. The second is missing on hosts without IPv6, and both are without CAP_NET_RAW.
    pub(super) sockets: Vec<Socket>,
    flows: SeededMap<EdgeFlowId, PingFlow>,
    identifiers: SeededMap<u16, EdgeFlowId>,
    /// The next ICMP identifier to try.
    next: u16,
}

#[derive(Debug)]
struct PingFlow {
    identifier: u16,
    to: IpAddr,
    last: Instant,
}

#[derive(Debug)]
pub(super) struct ProxiedEchoRequest {
    pub(super) to: IpAddr,
    pub(super) ttl: u8,
    pub(super) sequence: u16,
    pub(super) payload: Vec<u8>,
}

/// Opens the raw sockets, which needs CAP_NET_RAW.
pub(super) fn open() -> Vec<Socket> {
    let open = |v6| {
        let warn = |e: &io::Error| tracing::warn!("no raw ICMP socket, so no ping: {e}");
        socket(v6).inspect_err(warn).ok()
    };
    [false, true].into_iter().map_while(open).collect()
}

fn socket(v6: bool) -> io::Result<Socket> {
    let (domain, protocol) = match v6 {
        false => (Domain::IPV4, Protocol::ICMPV4),
        true => (Domain::IPV6, Protocol::ICMPV6),
    };
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
    socket.attach_filter(&filter(v6))?;
    Ok(socket)
}

/// A classic BPF socket filter that accepts only echo replies and ICMP errors.
fn filter(v6: bool) -> Vec<SockFilter> {
    let kinds: &[u32] = if v6 { &[129, 1, 2, 3] } else { &[0, 3, 11] };
    let mut program = match v6 {
        // ldb [0]: an ICMPv6 socket gets no IP header, so the first byte is the type.
        true => vec![SockFilter::new(0x30, 0, 0, 0)],
        // ldxb 4*([0]&0xf); ldb [x]: the type follows the IPv4 header.
        false => vec![SockFilter::new(0xb1, 0, 0, 0), SockFilter::new(0x50, 0, 0, 0)],
    };
    for (i, kind) in kinds.iter().enumerate() {
        // jeq: if equal, jump over the other comparisons and the `ret 0`.
        program.push(SockFilter::new(0x15, (kinds.len() - i) as u8, 0, *kind));
    }
    program.extend([0, u32::MAX].map(|length| SockFilter::new(0x06, 0, 0, length)));
    program
}

impl PingProxy {
    pub(super) fn new(sockets: Vec<Socket>, seed: u64) -> PingProxy {
        PingProxy { sockets, flows: map(seed), identifiers: map(seed), next: seed as u16 }
    }

    pub(super) fn send_request(&mut self, flow: EdgeFlowId, request: &ProxiedEchoRequest, shared: &mut EdgeContext) {
        let v6 = request.to.is_ipv6();
        let identifier = self.identifier(flow, request.to, shared.now);
        let socket = self.sockets.get(usize::from(v6));
        let Some((identifier, socket)) = identifier.zip(socket) else {
            if self.sockets.is_empty() {
                shared.shortages.note(EdgeShortage::RawSocket);
            }
            return shared.link.report(&EdgeReport::Ended { flow });
        };
        let ttl = u32::from(request.ttl);
        let ready = if v6 { socket.set_unicast_hops_v6(ttl) } else { socket.set_ttl_v4(ttl) };
        let message = echo::request(v6, identifier, request.sequence, &request.payload);
        let to = SocketAddr::new(request.to, 0);
        let sent = ready.and_then(|()| socket.send_to(&message, &to.into()));
        let errno = sent.err().as_ref().and_then(rustix::io::Errno::from_io_error);
        if let Some(errno) = errno.filter(|e| *e != rustix::io::Errno::AGAIN) {
            let failure = super::failure::of_errno(errno);
            shared.link.report(&EdgeReport::Error { flow, from: request.to, failure });
        }
    }

    /// The ICMP identifier of a flow.
    fn identifier(&mut self, flow: EdgeFlowId, to: IpAddr, now: Instant) -> Option<u16> {
        if let Some(pinger) = self.flows.get_mut(&flow) {
            (pinger.to, pinger.last) = (to, now);
            return Some(pinger.identifier);
        }
        if self.flows.len() >= MAX_PING_FLOWS {
            // One container may ping many hosts. The longest idle flow is evicted.
            let oldest = self.flows.iter().min_by_key(|(_, pinger)| pinger.last);
            let oldest = oldest.map(|(flow, _)| *flow)?;
            self.remove(oldest);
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

    /// Reports what has arrived over IPv4 (0) or IPv6 (1).
    pub(super) fn receive(&self, family: usize, shared: &mut EdgeContext) {
        let Some(socket) = self.sockets.get(family) else { return };
        let mut buffer = vec![0; 1 << 16];
        while let Ok((length, _, from)) = recvfrom(socket, &mut buffer[..], RecvFlags::empty()) {
            let from = from.and_then(|from| SocketAddr::try_from(from).ok());
            let heard = echo::parse(family == 1, &buffer[..length]);
            if let Some((heard, from)) = heard.zip(from)
                && let Some(report) = self.report(&heard, from.ip())
            {
                shared.link.report(&report);
            }
        }
    }

    /// Makes a report. Returns `None` if another program of this host sent the request.
    fn report(&self, heard: &EchoResponse<'_>, from: IpAddr) -> Option<EdgeReport> {
        let (identifier, to) = match heard {
            EchoResponse::Answer { identifier, .. } => (identifier, from),
            EchoResponse::Error { identifier, to, .. } => (identifier, *to),
        };
        let flow = *self.identifiers.get(identifier)?;
        self.flows.get(&flow).filter(|pinger| pinger.to == to)?;
        Some(match heard {
            EchoResponse::Answer { sequence, payload, .. } => {
                EdgeReport::Echoed { flow, sequence: *sequence, payload: payload.to_vec() }
            }
            EchoResponse::Error { failure, .. } => EdgeReport::Error { flow, from, failure: *failure },
        })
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
        let idle = |pinger: &PingFlow| shared.now.saturating_duration_since(pinger.last) > PING_PROXY_IDLE_TIMEOUT;
        let idle = self.flows.iter().filter(|(_, pinger)| idle(pinger));
        let idle: Vec<EdgeFlowId> = idle.map(|(flow, _)| *flow).collect();
        idle.into_iter().for_each(|flow| self.end(flow, shared));
    }
}
