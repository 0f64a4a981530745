//! DNS forwarding: chooses the upstream resolver for each query, with retries, failover and a limit on pending
//! queries. Resolvers are tried in order.
//!
//! ```text
//! begin -> next -> (send, wait until the deadline) -> heard   -> the answer
//!           ^                                      -> failed
//!           +------------------------------------------+
//! ```
//!
//! The caller sends the messages, waits, and must [`end`] every query.
//!
//! [`end`]: DnsForwarder::end

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use vxmesh_datapath::core::Now;

use super::message::{DnsRequest, DnsTransport};

/// The most queries that wait for upstream resolvers.
pub const MAX_PENDING_QUERIES: usize = 1024;
/// The most pending queries of one client, so that others still get answers while it floods.
pub const MAX_PENDING_QUERIES_PER_CLIENT: usize = 128;
/// Once so many clients have failures at a resolver, those whose backoff has expired are forgotten.
pub(crate) const MAX_CLIENT_BACKOFFS: usize = 4096;
/// The timeout of one attempt.
pub const UPSTREAM_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The timeout of all attempts together. Most clients retry after five seconds, and should get an error before that.
pub const UPSTREAM_TOTAL_TIMEOUT: Duration = Duration::from_secs(4);
/// After this many consecutive failures, a resolver is in backoff for [`UPSTREAM_BACKOFF`]. Then a single query probes
/// it. Failures are counted per client, and for all together. A client that has put a resolver into backoff has waited
/// long enough: it skips the resolver, and gets errors at once. Other clients only try that resolver last, since the
/// first one may have asked for names that no resolver can answer.
const FAILURES_BEFORE_BACKOFF: u32 = 3;
/// The backoff of a failing resolver.
pub(crate) const UPSTREAM_BACKOFF: Duration = Duration::from_secs(2);
const UPSTREAM_DNS_PORT: u16 = 53;

/// Attempts per resolver and query, since datagrams get lost.
const ATTEMPTS_PER_UPSTREAM: usize = 2;

/// The length and some fields of a DNS header (RFC 1035, section 4.1.1).
const DNS_HEADER_LEN: usize = 12;
const DNS_QR_BIT: u8 = 0x80;
const DNS_OPCODE_MASK: u8 = 0x78;
const DNS_RCODE_MASK: u8 = 0x0f;
const RCODE_SERVFAIL: u8 = 2;
const RCODE_REFUSED: u8 = 5;

/// The upstream resolvers with their failures, and the waiting queries. `C` identifies clients.
#[derive(Debug)]
pub struct DnsForwarder<C> {
    upstreams: Vec<UpstreamResolver<C>>,
    waiting: BTreeMap<C, usize>,
    in_flight: usize,
}

#[derive(Debug)]
struct UpstreamResolver<C> {
    address: SocketAddr,
    for_all: ResolverBackoff,
    /// Failures by client. Any answer of the resolver clears them all.
    for_one: BTreeMap<C, ResolverBackoff>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ResolverBackoff {
    /// Consecutive failures.
    failures: u32,
    backoff_until: Now,
}

impl ResolverBackoff {
    fn in_backoff(&self, now: Now) -> bool {
        self.failures >= FAILURES_BEFORE_BACKOFF && now < self.backoff_until
    }

    fn fail(&mut self, now: Now) {
        self.failures = self.failures.saturating_add(1);
        self.backoff_until = now + UPSTREAM_BACKOFF;
    }

    /// A query probes the resolver after its backoff. Others skip it meanwhile.
    fn tried(&mut self, now: Now) {
        if self.failures >= FAILURES_BEFORE_BACKOFF {
            self.backoff_until = now + UPSTREAM_BACKOFF;
        }
    }
}

/// A query that waits for an upstream resolver.
#[derive(Debug)]
pub struct PendingDnsQuery<C> {
    client: C,
    /// The query with the client's id.
    message: Vec<u8>,
    /// Length of the header and the question section.
    head: usize,
    end: Now,
    /// The resolvers that were tried, once for each attempt. After an error response, a resolver is listed twice,
    /// and is not tried again.
    tried: Vec<SocketAddr>,
    /// The client's own resolvers. If there are any, no others are asked.
    own: Vec<SocketAddr>,
    id: u16,
    /// The first error from a resolver. The client gets it if there is no better answer.
    first_error: Option<Vec<u8>>,
}

/// A message to send, and the deadline for its answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamAttempt {
    /// The resolver. Answers from other addresses must be ignored.
    pub upstream: SocketAddr,
    pub message: Vec<u8>,
    /// After this time, call [`DnsForwarder::failed`].
    pub deadline: Now,
}

/// What a message that arrived after an [`UpstreamAttempt`] means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpstreamOutcome {
    /// The answer, for the client.
    Answer(Vec<u8>),
    /// The resolver has returned an error: go on with [`DnsForwarder::next`].
    Next,
    /// The message does not match this query: keep waiting.
    Noise,
}

impl<C: Clone + Ord> DnsForwarder<C> {
    pub fn new() -> DnsForwarder<C> {
        DnsForwarder { upstreams: Vec::new(), waiting: BTreeMap::new(), in_flight: 0 }
    }

    /// Sets the resolvers in the order of preference. Resolvers that were set before keep their
    /// failures. A scoped address (RFC 4007) keeps its scope.
    pub fn set_upstreams(&mut self, addresses: impl IntoIterator<Item = SocketAddr>) {
        let mut upstreams: Vec<UpstreamResolver<C>> = Vec::new();
        for address in addresses {
            if upstreams.iter().any(|u| u.address == address) {
                continue;
            }
            let known = self.upstreams.iter().position(|u| u.address == address);
            upstreams.push(match known {
                Some(known) => self.upstreams.swap_remove(known),
                None => UpstreamResolver { address, for_all: ResolverBackoff::default(), for_one: BTreeMap::new() },
            });
        }
        self.upstreams = upstreams;
    }

    /// The number of waiting queries.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// The number of records of single clients' failures.
    #[cfg(test)]
    pub(super) fn remembered(&self) -> usize {
        self.upstreams.iter().map(|upstream| upstream.for_one.len()).sum()
    }

    /// Begins a query from [`super::DnsVerdict::Forward`]. If the client or all clients have too
    /// many, the error is the answer for the client: SERVFAIL.
    pub fn begin(&mut self, now: Now, client: C, message: Vec<u8>) -> Result<PendingDnsQuery<C>, Vec<u8>> {
        let Some(head) = head_of(&message) else { return Err(Vec::new()) };
        let of_client = self.waiting.get(&client).copied().unwrap_or(0);
        if self.in_flight >= MAX_PENDING_QUERIES || of_client >= MAX_PENDING_QUERIES_PER_CLIENT {
            return Err(refuse(&message, ResponseCode::ServFail));
        }
        self.in_flight += 1;
        self.waiting.insert(client.clone(), of_client + 1);
        let tried = Vec::new();
        let end = now + UPSTREAM_TOTAL_TIMEOUT;
        Ok(PendingDnsQuery { client, message, head, end, tried, own: Vec::new(), id: 0, first_error: None })
    }

    /// Ends a query, and frees its slot.
    pub fn end(&mut self, query: &PendingDnsQuery<C>) {
        self.in_flight = self.in_flight.saturating_sub(1);
        if let Some(count) = self.waiting.get_mut(&query.client) {
            *count -= 1;
            if *count == 0 {
                self.waiting.remove(&query.client);
            }
        }
    }

    /// Chooses the next resolver. `id` must be random, against forged responses (RFC 5452). `None` if no resolver
    /// or no time is left: then the client gets [`PendingDnsQuery::give_up`].
    pub fn next(&mut self, now: Now, query: &mut PendingDnsQuery<C>, id: u16) -> Option<UpstreamAttempt> {
        let left = query.end.checked_sub(now).filter(|left| !left.is_zero())?;
        let upstream = match query.own.iter().min_by_key(|own| query.attempts_at(**own)) {
            Some(own) => Some(*own).filter(|own| query.attempts_at(*own) < ATTEMPTS_PER_UPSTREAM)?,
            None => self.choose(now, query)?,
        };
        query.tried.push(upstream);
        query.id = id;
        let mut message = query.message.clone();
        message[..2].copy_from_slice(&id.to_be_bytes());
        Some(UpstreamAttempt { upstream, message, deadline: now + UPSTREAM_ATTEMPT_TIMEOUT.min(left) })
    }

    fn choose(&mut self, now: Now, query: &PendingDnsQuery<C>) -> Option<SocketAddr> {
        let candidates = self.upstreams.iter_mut().filter(|upstream| {
            let is_skipped = upstream.for_one.get(&query.client).is_some_and(|backoff| backoff.in_backoff(now));
            query.attempts_at(upstream.address) < ATTEMPTS_PER_UPSTREAM && !is_skipped
        });
        // Of the resolvers that were tried least, the first that is not in backoff.
        let upstream = candidates
            .min_by_key(|upstream| (query.attempts_at(upstream.address), upstream.for_all.in_backoff(now)))?;

        upstream.for_all.tried(now);
        if let Some(record) = upstream.for_one.get_mut(&query.client) {
            record.tried(now);
        }
        Some(upstream.address)
    }

    /// Handles a message from the upstream resolver that `query` was last sent to. Returns the answer for the client,
    /// `Next` if the resolver reports an error and another should be tried, or `Noise` if the message does not match
    /// the query and the caller should keep waiting.
    pub fn heard(&mut self, query: &mut PendingDnsQuery<C>, mut answer: Vec<u8>) -> UpstreamOutcome {
        if !query.is_response_with_upstream_id(&answer) {
            return UpstreamOutcome::Noise;
        }

        let rcode = answer[3] & DNS_RCODE_MASK;
        let question_count = u16::from_be_bytes([answer[4], answer[5]]);
        let repeats_question = question_count == 1 && query.has_same_question(&answer);
        // A resolver that cannot parse the query may send an error without a question section.
        let is_bare_error = question_count == 0 && rcode != 0;
        if !repeats_question && !is_bare_error {
            return UpstreamOutcome::Noise;
        }
        // Even an error shows that the resolver is alive.
        self.clear_backoff(query);

        if repeats_question {
            query.restore_id_and_case(&mut answer);
            if rcode != RCODE_SERVFAIL && rcode != RCODE_REFUSED {
                return UpstreamOutcome::Answer(answer);
            }
            // The client gets this error if no other resolver does better.
            query.first_error.get_or_insert(answer);
        }

        query.rule_out_last_resolver();
        UpstreamOutcome::Next
    }

    /// Forgets all failures of the resolver that was asked last.
    fn clear_backoff(&mut self, query: &PendingDnsQuery<C>) {
        if let Some(upstream) = self.asked_last(query) {
            upstream.for_all = ResolverBackoff::default();
            upstream.for_one.clear();
        }
    }

    /// Records that the last resolver was unreachable, or timed out.
    pub fn failed(&mut self, now: Now, query: &PendingDnsQuery<C>) {
        if let Some(upstream) = self.asked_last(query) {
            upstream.for_all.fail(now);
            if upstream.for_one.len() >= MAX_CLIENT_BACKOFFS {
                upstream.for_one.retain(|_, record| now < record.backoff_until);
            }
            upstream.for_one.entry(query.client.clone()).or_default().fail(now);
        }
    }

    fn asked_last(&mut self, query: &PendingDnsQuery<C>) -> Option<&mut UpstreamResolver<C>> {
        let last = query.tried.last()?;
        self.upstreams.iter_mut().find(|upstream| upstream.address == *last)
    }
}

impl<C: Clone + Ord> Default for DnsForwarder<C> {
    fn default() -> DnsForwarder<C> {
        DnsForwarder::new()
    }
}

impl<C> PendingDnsQuery<C> {
    pub fn client(&self) -> &C {
        &self.client
    }

    /// Lets the query go to these resolvers only, unless there are none.
    pub fn with_resolvers(self, own: Vec<SocketAddr>) -> PendingDnsQuery<C> {
        PendingDnsQuery { own, ..self }
    }

    /// Whether `answer` has a whole header, which marks it as a response with the id of the last attempt.
    fn is_response_with_upstream_id(&self, answer: &[u8]) -> bool {
        answer.len() >= DNS_HEADER_LEN
            && answer[..2] == self.id.to_be_bytes()
            && answer[2] & (DNS_QR_BIT | DNS_OPCODE_MASK) == DNS_QR_BIT
    }

    fn has_same_question(&self, answer: &[u8]) -> bool {
        let question = &self.message[DNS_HEADER_LEN..self.head];
        answer.get(DNS_HEADER_LEN..self.head).is_some_and(|theirs| theirs.eq_ignore_ascii_case(question))
    }

    /// Gives an answer with the same question the client's id, and its case in the name, which some clients check
    /// (0x20 encoding).
    fn restore_id_and_case(&self, answer: &mut [u8]) {
        answer[..2].copy_from_slice(&self.message[..2]);
        answer[DNS_HEADER_LEN..self.head].copy_from_slice(&self.message[DNS_HEADER_LEN..self.head]);
    }

    /// Keeps this query from going to its last resolver again: a second listing brings that to the limit of attempts.
    fn rule_out_last_resolver(&mut self) {
        if let Some(&resolver) = self.tried.last() {
            self.tried.push(resolver);
        }
    }

    fn attempts_at(&self, resolver: SocketAddr) -> usize {
        self.tried.iter().filter(|tried| **tried == resolver).count()
    }

    /// The query, with the client's id.
    pub fn message(&self) -> &[u8] {
        &self.message
    }

    /// Truncates an answer to the size that the client accepts.
    pub fn fit(&self, transport: DnsTransport, answer: Vec<u8>) -> Vec<u8> {
        DnsRequest::read(&self.message).map(|r| r.truncate_to_limit(transport, answer)).unwrap_or_default()
    }

    /// Whether to ask the resolver again over TCP, because it has truncated `answer`, and the client cannot do that.
    pub fn needs_tcp_retry(&self, transport: DnsTransport, answer: &[u8]) -> bool {
        DnsRequest::read(&self.message).is_some_and(|request| request.needs_whole_answer(transport, answer))
    }

    /// Whether the name has no dot.
    pub fn is_single_label(&self) -> bool {
        let label = usize::from(self.message[DNS_HEADER_LEN]);
        label > 0 && self.message.get(DNS_HEADER_LEN + 1 + label) == Some(&0)
    }

    /// The answer for the client if no resolver is left: the first error from a resolver, or SERVFAIL. A
    /// single-label name gets NXDOMAIN. Many resolvers, such as systemd-resolved, never look one up and answer with
    /// an error, after which clients would wait or retry.
    ///
    /// A refused AAAA query gets an empty answer, as in DNS64 (RFC 6147, section 5.1.2). dnsmasq without an upstream
    /// refuses AAAA for names that have only an A record. glibc then uses the A record, but musl fails the whole
    /// lookup after five seconds.
    pub fn give_up(&mut self) -> Vec<u8> {
        if self.is_single_label() {
            return refuse(&self.message, ResponseCode::NXDomain);
        }
        let kind = &self.message[self.head - 4..self.head - 2];
        let is_refused = self.first_error.as_ref().is_some_and(|answer| answer[3] & DNS_RCODE_MASK == RCODE_REFUSED);
        if is_refused && kind == u16::from(RecordType::AAAA).to_be_bytes() {
            return refuse(&self.message, ResponseCode::NoError);
        }
        self.first_error.take().unwrap_or_else(|| refuse(&self.message, ResponseCode::ServFail))
    }
}

/// The socket address of a resolver.
pub fn at(ip: IpAddr) -> SocketAddr {
    SocketAddr::new(ip, UPSTREAM_DNS_PORT)
}

/// Length of the header and the question section, whose name is not compressed.
fn head_of(message: &[u8]) -> Option<usize> {
    let mut at = DNS_HEADER_LEN;
    loop {
        match *message.get(at)? {
            0 => break,
            length @ 1..=63 => at += 1 + usize::from(length),
            _ => return None,
        }
    }
    // The root label, QTYPE and QCLASS.
    let end = at + 1 + 4;
    if end <= message.len() { Some(end) } else { None }
}

/// A response with only this RCODE. Empty if the message is not a query.
fn refuse(message: &[u8], code: ResponseCode) -> Vec<u8> {
    DnsRequest::read(message).map(|r| r.refuse(code)).unwrap_or_default()
}
