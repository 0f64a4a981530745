//! The queries over UDP that wait for Docker's resolver in one sandbox.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::SockRef;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until};

use super::address::{RESOLVER_IP, RESOLVER_PORT};

/// From [`RESOLVER_IP`], queries to this address reach the engine's resolver, whichever port it has.
pub(super) const ENGINE_RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(RESOLVER_IP), RESOLVER_PORT);
/// How many queries of a sandbox may wait for the engine. A new query replaces the oldest.
pub(super) const MAX_ENGINE_QUERIES: usize = 512;
/// How long the engine may take for a name that the cluster has too. A dockerd that is only slow must not lose the name
/// to a rival, but musl gives up a query after 2.5 s.
pub(super) const FALLBACK_TIMEOUT: Duration = Duration::from_secs(2);
/// The place of the ID in the DNS header (RFC 1035, section 4.1.1).
const DNS_ID_BYTES: std::ops::Range<usize> = 0..2;

#[derive(Clone)]
pub(super) struct RelayedQuery {
    pub(super) client: SocketAddr,
    /// The cluster's answer, if it has the name too.
    pub(super) fallback: Option<Vec<u8>>,
    /// The client's ID. The engine gets the query's place in the list instead.
    id: [u8; 2],
    sent_at: Instant,
}

pub(super) struct RelayedQueries<'a> {
    engine: &'a UdpSocket,
    waiting: Vec<Option<RelayedQuery>>,
    next: usize,
    /// No fallback is due before this. `None` if no query has one.
    first_deadline: Option<Instant>,
}

impl RelayedQuery {
    fn deadline(&self) -> Option<Instant> {
        self.fallback.as_ref().map(|_| self.sent_at + FALLBACK_TIMEOUT)
    }
}

impl<'a> RelayedQueries<'a> {
    pub(super) fn new(engine: &'a UdpSocket) -> RelayedQueries<'a> {
        RelayedQueries { engine, waiting: vec![None; MAX_ENGINE_QUERIES], next: 0, first_deadline: None }
    }

    pub(super) fn are_all_answered(&self) -> bool {
        self.waiting.iter().all(Option::is_none)
    }

    pub(super) fn relay(&mut self, mut query: Vec<u8>, fallback: Option<Vec<u8>>, client: SocketAddr) {
        let relayed = RelayedQuery { client, fallback, id: [query[0], query[1]], sent_at: Instant::now() };
        self.first_deadline = self.first_deadline.or(relayed.deadline());
        self.waiting[self.next] = Some(relayed);

        query[DNS_ID_BYTES].copy_from_slice(&(self.next as u16).to_be_bytes());
        send_to_engine(self.engine, &query);
        self.next = (self.next + 1) % MAX_ENGINE_QUERIES;
    }

    /// Removes the query that the engine has answered, and restores its ID in the answer.
    pub(super) fn take_answered(&mut self, answer: &mut [u8]) -> Option<RelayedQuery> {
        let id = answer.get_mut(DNS_ID_BYTES)?;
        let query = self.waiting.get_mut(usize::from(u16::from_be_bytes([id[0], id[1]])))?.take()?;
        id.copy_from_slice(&query.id);
        Some(query)
    }

    /// Waits until fallbacks may be due, and removes their queries. Safe to cancel.
    pub(super) async fn take_overdue(&mut self) -> Vec<RelayedQuery> {
        let Some(first_deadline) = self.first_deadline else { return std::future::pending().await };
        sleep_until(first_deadline).await;

        let now = Instant::now();
        let is_overdue = |query: &mut RelayedQuery| query.deadline().is_some_and(|deadline| deadline <= now);
        let overdue = self.waiting.iter_mut().filter_map(|place| place.take_if(is_overdue)).collect();
        self.first_deadline = self.waiting.iter().flatten().filter_map(RelayedQuery::deadline).min();
        overdue
    }
}

/// Sends a query to the engine's resolver.
///
/// With `live-restore`, a restarted dockerd listens at another port, but conntrack keeps our flow on the old one for as
/// long as queries come. On loopback, the ICMP error is there when send(2) returns, and a new source port starts a new
/// flow.
fn send_to_engine(engine: &UdpSocket, query: &[u8]) {
    let socket = SockRef::from(engine);
    let error = socket.send(query).err().or_else(|| socket.take_error().ok().flatten());
    if error.is_some_and(|e| e.kind() != io::ErrorKind::WouldBlock) {
        // Disconnecting releases a port that the kernel has chosen, and keeps the bound address.
        let _ = rustix::net::connect_unspec(engine);
        let _ = socket.connect(&ENGINE_RESOLVER.into()).and_then(|()| socket.send(query));
    }
}
