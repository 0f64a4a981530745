//! Answers the DNS queries of all sandboxes from the published zones, and forwards the rest to upstream resolvers.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use tokio::sync::watch;
use tokio::time::{timeout, timeout_at};
use vxmesh_controlplane::dns::forward::{self, DnsForwarder, PendingDnsQuery, UpstreamAttempt, UpstreamOutcome};
use vxmesh_controlplane::dns::gate::NameRefusal;
use vxmesh_controlplane::dns::{self, DnsTransport, DnsVerdict, DnsView, KnownNameSets};
use vxmesh_datapath::core::Now;

use super::address::RESOLVER_IP;
use super::bridge::{BridgeResolvers, is_podman_query};
use super::client::DnsClient;
use super::clients::DnsClients;
use super::engine_names::EngineNames;
use super::framing::{NO_ERROR_RCODE, rcode};
use super::gates::NameGates;
use super::query_log::DnsQueryLog;
use super::sandbox_sockets::SandboxSocketOpener;
use super::upstream;

/// How long a query waits for [`DnsResponder::needs_description`]. By then, glibc has asked again.
const UNDESCRIBED_QUERY_TIMEOUT: Duration = Duration::from_secs(6);

/// Answers queries. Lives as long as the daemon.
#[derive(Debug)]
pub(crate) struct DnsResponder {
    pub(super) clients: ArcSwap<DnsClients>,
    /// The names of all networks, which are never forwarded upstream, where somebody else may own them. They are apart
    /// from the clients, because each new container in the cluster adds one.
    known_names: ArcSwap<KnownNameSets>,
    /// Docker's containers in which its resolver gets no query. Locked only briefly.
    replaced: Mutex<BTreeMap<DnsClient, Arc<ReplacedResolver>>>,
    pub(crate) gates: NameGates,
    pub(crate) engine_names: EngineNames,
    /// Locked only briefly.
    forwarder: Mutex<DnsForwarder<DnsClient>>,
    /// The resolvers of containers' other networks. Locked only briefly.
    bridges: Mutex<BTreeMap<DnsClient, Arc<BridgeResolvers>>>,
    pub(crate) log: DnsQueryLog<DnsClient>,
    /// Whether the daemon ends.
    shutdown: watch::Sender<bool>,
    started: Instant,
    answered: AtomicU64,
    forwarded: AtomicU64,
    unanswered: AtomicU64,
    dropped: AtomicU64,
    over_limit: AtomicU64,
    upstream_replies: AtomicU64,
    upstream_silent: AtomicU64,
}

/// A container in which we do the work of Docker's resolver: see `without_nat`.
#[derive(Debug)]
pub(super) struct ReplacedResolver {
    pub(super) opener: SandboxSocketOpener,
    /// Whether the container is kept from the port at which that resolver listens.
    pub(super) is_port_closed: bool,
}

/// Where a client's queries for outside names go.
#[derive(Default)]
struct UpstreamChoice {
    /// The host's resolvers if empty.
    resolvers: Vec<SocketAddr>,
    /// The container from which they are asked.
    within: Option<Arc<ReplacedResolver>>,
}

impl UpstreamChoice {
    fn of(addresses: &[IpAddr], within: Option<Arc<ReplacedResolver>>) -> UpstreamChoice {
        // We would ask ourselves.
        let others = addresses.iter().copied().filter(|ip| *ip != RESOLVER_IP);
        let resolvers: Vec<SocketAddr> = others.map(forward::at).collect();
        UpstreamChoice { within: within.filter(|_| !resolvers.is_empty()), resolvers }
    }
}

impl Default for DnsResponder {
    fn default() -> DnsResponder {
        DnsResponder {
            clients: ArcSwap::default(),
            known_names: ArcSwap::default(),
            replaced: Mutex::default(),
            gates: NameGates::default(),
            engine_names: EngineNames::default(),
            forwarder: Mutex::default(),
            bridges: Mutex::default(),
            log: DnsQueryLog::new(),
            shutdown: watch::Sender::default(),
            started: Instant::now(),
            answered: AtomicU64::new(0),
            forwarded: AtomicU64::new(0),
            unanswered: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
            over_limit: AtomicU64::new(0),
            upstream_replies: AtomicU64::new(0),
            upstream_silent: AtomicU64::new(0),
        }
    }
}

impl DnsResponder {
    pub(super) fn set_known_names(&self, names: KnownNameSets) {
        self.known_names.store(Arc::new(names));
    }

    /// A client's view, with the known names unless the client is a program of the host.
    fn view(&self, client: &DnsClient) -> Option<DnsView> {
        let view = self.clients.load().view(client)?;
        if matches!(client, DnsClient::Programs(_)) {
            return Some(view);
        }
        Some(view.with_known_names(KnownNameSets::clone(&self.known_names.load())))
    }

    /// Replaces the upstream resolvers.
    pub(crate) fn set_upstreams(&self, upstreams: Vec<SocketAddr>) {
        self.forwarder().set_upstreams(upstreams);
    }

    fn choose_upstream(&self, client: &DnsClient) -> UpstreamChoice {
        let DnsClient::Sandbox(sandbox) = client else { return UpstreamChoice::default() };
        let stored = self.clients.load().own_resolvers(*sandbox);
        if let Some(own) = stored.as_ref().filter(|own| !own.is_of_engine) {
            return UpstreamChoice::of(&own.addresses, None);
        }

        // Rules believe no resolver that a container of Docker has chosen.
        let Some(replaced) = self.replaced_resolver(client).filter(|_| !self.gates.confines(client)) else {
            return UpstreamChoice::default();
        };
        let addresses = self.engine_names.own_resolvers(*sandbox).or(stored.map(|own| own.addresses));
        UpstreamChoice::of(&addresses.unwrap_or_default(), Some(replaced))
    }

    /// Whether a query must wait until dockerd has described the container whose resolver we replace. That container
    /// may have links, and resolvers of its own, whose names the host's must not see. Names of the cluster do not wait.
    pub(super) fn needs_description(&self, client: &DnsClient, message: &[u8]) -> bool {
        let DnsClient::Sandbox(sandbox) = client else { return false };
        let is_undescribed = self.replaced().contains_key(client)
            && self.clients.load().own_resolvers(*sandbox).is_none()
            && self.engine_names.own_resolvers(*sandbox).is_none();
        is_undescribed && self.answer_without_links(client, message).as_deref().and_then(rcode) != Some(NO_ERROR_RCODE)
    }

    pub(super) fn replaced(&self) -> MutexGuard<'_, BTreeMap<DnsClient, Arc<ReplacedResolver>>> {
        self.replaced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn replaced_resolver(&self, client: &DnsClient) -> Option<Arc<ReplacedResolver>> {
        self.replaced().get(client).cloned()
    }

    /// Whether a container's engine answers none of its queries, because of its rules or the kernel.
    fn is_engine_out_of_path(&self, client: &DnsClient) -> bool {
        self.gates.confines(client) || self.replaced().contains_key(client)
    }

    /// Leaves new queries in their sockets for the next daemon, and returns when all that were read have their answers.
    pub(crate) async fn drain(&self) {
        self.shutdown.send_replace(true);
        self.shutdown.closed().await;
    }

    /// Becomes `true` with [`DnsResponder::drain`], which then waits until the receiver is dropped.
    pub(super) fn watch_shutdown(&self) -> watch::Receiver<bool> {
        self.shutdown.subscribe()
    }

    /// The counters, with their names in `status`.
    pub(crate) fn counters(&self) -> [(&'static str, u64); 7] {
        [
            ("names_answered", &self.answered),
            ("names_forwarded", &self.forwarded),
            ("names_unanswered_upstream", &self.unanswered),
            ("names_dropped", &self.dropped),
            ("names_over_limit", &self.over_limit),
            ("names_upstream_replies", &self.upstream_replies),
            ("names_upstream_silent", &self.upstream_silent),
        ]
        .map(|(name, counter)| (name, counter.load(Ordering::Relaxed)))
    }

    /// Decides what to do with a message from a sandbox.
    pub(crate) fn decide(&self, client: &DnsClient, transport: DnsTransport, message: &[u8]) -> DnsVerdict {
        let verdict = self.propose(client, transport, message);
        if let DnsVerdict::Answer(answer) = &verdict {
            self.observe(client, answer, None);
        }
        verdict
    }

    /// As [`DnsResponder::decide`], if another resolver may have the last word. The answer is not logged.
    pub(super) fn propose(&self, client: &DnsClient, transport: DnsTransport, message: &[u8]) -> DnsVerdict {
        let Some(view) = self.view(client) else { return DnsVerdict::Drop };
        // Without random bytes, only the order of addresses is no longer random.
        let verdict = self.answer(client, &self.adapt(client, view), transport, message, random().unwrap_or(0));
        let counter = match &verdict {
            DnsVerdict::Answer(_) => &self.answered,
            DnsVerdict::Forward(query) if self.gates.block(client, query, self.now()).is_some() => &self.answered,
            DnsVerdict::Forward(_) => &self.forwarded,
            DnsVerdict::Drop => &self.dropped,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        verdict
    }

    /// Answers with [`DnsResponder::engine_addresses`] first, and then from the client's `view`. The former open
    /// nothing in the firewall, even if a rule by domain name allows the name.
    fn answer(
        &self,
        client: &DnsClient,
        view: &DnsView,
        transport: DnsTransport,
        message: &[u8],
        seed: u64,
    ) -> DnsVerdict {
        if let Some(addresses) = self.engine_addresses(client, message)
            && let Some(answer) = dns::answer_with(&addresses, transport, message, seed)
        {
            return DnsVerdict::Answer(answer);
        }
        dns::answer(view, transport, message, seed)
    }

    /// The addresses for a container's link. Where Docker's resolver is out of the path, also those for a name on one
    /// of Docker's own networks.
    fn engine_addresses(&self, client: &DnsClient, message: &[u8]) -> Option<Vec<IpAddr>> {
        let DnsClient::Sandbox(sandbox) = client else { return None };
        let linked = self.engine_names.resolve_link(*sandbox, message);
        if linked.is_none() && self.is_engine_out_of_path(client) {
            return self.engine_names.resolve_on_bridge(*sandbox, message);
        }
        linked
    }

    /// What a client would get if it had no links. `None` if we would forward or drop the message.
    pub(super) fn answer_without_links(&self, client: &DnsClient, message: &[u8]) -> Option<Vec<u8>> {
        match dns::answer(&self.adapt(client, self.view(client)?), DnsTransport::Tcp, message, 0) {
            DnsVerdict::Answer(answer) => Some(answer),
            DnsVerdict::Forward(_) | DnsVerdict::Drop => None,
        }
    }

    /// Keeps a client's final answer for `flows`. Call this before it is sent, so that the connection that follows
    /// finds its name.
    pub(super) fn observe(&self, client: &DnsClient, answer: &[u8], refusal: Option<NameRefusal>) {
        if !matches!(client, DnsClient::Programs(_)) {
            self.log.add(client, answer, refusal.map(|refusal| (refusal.cause, refusal.dry_run)));
        }
    }

    /// Applies the client's rules to an answer about an outside name, and logs what the client gets.
    pub(super) fn review(&self, client: &DnsClient, answer: Vec<u8>) -> Vec<u8> {
        let (answer, refusal) = self.gates.review(client, answer, self.now());
        self.observe(client, &answer, refusal);
        answer
    }

    /// See [`dns::reconcile_with_alias`]. Call this before [`DnsResponder::review`].
    pub(super) fn reconcile_with_alias(&self, client: &DnsClient, answer: Vec<u8>) -> Vec<u8> {
        let Some(view) = self.view(client) else { return answer };
        dns::reconcile_with_alias(&view, answer)
    }

    /// A client's view, as its other resolvers change it.
    fn adapt(&self, client: &DnsClient, view: DnsView) -> DnsView {
        match self.bridges_of(client) {
            Some(_) => view.beside_bridge(),
            // Its own resolvers are asked from within, so even on an internal network they may get any name.
            None if self.choose_upstream(client).within.is_some() => view.without_engine().beside_bridge(),
            None if self.is_engine_out_of_path(client) => view.without_engine(),
            None => view,
        }
    }

    /// Answers a message, if need be from upstream. `None` if it gets no answer.
    pub(super) async fn resolve(&self, client: &DnsClient, transport: DnsTransport, message: &[u8]) -> Option<Vec<u8>> {
        if let DnsClient::Sandbox(sandbox) = client
            && self.needs_description(client, message)
        {
            timeout(UNDESCRIBED_QUERY_TIMEOUT, self.engine_names.await_own_resolvers(*sandbox)).await.ok()?;
        }

        match self.decide(client, transport, message) {
            DnsVerdict::Answer(answer) => Some(answer),
            DnsVerdict::Forward(query) => Some(match self.begin(client.clone(), query) {
                Ok(pending) => pending.forward(transport).await,
                Err(refusal) => refusal,
            }),
            DnsVerdict::Drop => None,
        }
    }

    /// The answer that a client gets in the end, as far as the cluster knows it: also where Docker's resolver gives it.
    pub(super) fn predict(&self, client: &DnsClient, message: &[u8]) -> DnsVerdict {
        let Some(view) = self.view(client) else { return DnsVerdict::Drop };
        let view = if self.bridges_of(client).is_some() { view.beside_bridge() } else { view.with_swarm_names() };
        self.answer(client, &view, DnsTransport::Tcp, message, 0)
    }

    pub(super) fn bridges(&self) -> MutexGuard<'_, BTreeMap<DnsClient, Arc<BridgeResolvers>>> {
        self.bridges.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The resolvers of a client's bridges, if it has any.
    fn bridges_of(&self, client: &DnsClient) -> Option<Arc<BridgeResolvers>> {
        self.bridges().get(client).filter(|bridges| !bridges.is_empty()).cloned()
    }

    /// The answer to a query of a container on a bridge, unless the host's resolvers are to be asked. If the bridge
    /// does not have the name, the cluster's rules apply: some names must not go upstream.
    async fn ask_bridges(&self, client: &DnsClient, transport: DnsTransport, query: &[u8]) -> Option<Vec<u8>> {
        // A bridge's resolver asks upstream for all names but its own.
        if let Some(bridges) = self.bridges_of(client)
            && (is_podman_query(query) || self.gates.is_open(client))
            && let Some(answer) = bridges.ask(transport, query).await
        {
            return Some(answer);
        }

        match dns::answer(&self.view(client)?, transport, query, 0) {
            DnsVerdict::Answer(answer) => Some(answer),
            DnsVerdict::Forward(_) | DnsVerdict::Drop => None,
        }
    }

    /// Admits a query for forwarding. If this client, or all clients together, have too many in flight, the error is
    /// the response to send.
    pub(crate) fn begin(&self, client: DnsClient, query: Vec<u8>) -> Result<PendingUpstreamQuery<'_>, Vec<u8>> {
        // Also if the last bridge has gone since `decide`.
        let may_have_bridges = self.bridges().contains_key(&client);
        let for_bridges = if may_have_bridges { Some((client.clone(), query.clone())) } else { None };

        let begun = self.forwarder().begin(self.now(), client.clone(), query);
        if let Err(refusal) = &begun {
            self.observe(&client, refusal, None);
            // A query that cannot be read gets no answer at all.
            self.over_limit.fetch_add(u64::from(!refusal.is_empty()), Ordering::Relaxed);
            self.unanswered.fetch_add(1, Ordering::Relaxed);
        }

        let UpstreamChoice { resolvers, within } = self.choose_upstream(&client);
        let asks_hosts_resolvers = resolvers.is_empty();
        let query = begun?.with_resolvers(resolvers);
        Ok(PendingUpstreamQuery { service: self, query, for_bridges, within, asks_hosts_resolvers })
    }

    fn forwarder(&self) -> MutexGuard<'_, DnsForwarder<DnsClient>> {
        // The lock is never poisoned, because a panic ends the daemon.
        self.forwarder.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Now {
        self.started.elapsed()
    }
}

/// What comes of asking one upstream resolver.
enum ResolverReply {
    Answer(Vec<u8>),
    /// It has replied with an error, so the next one is asked.
    Error,
    /// No valid reply, a socket error, or the attempt's timeout.
    Silence,
}

/// A query in flight to upstream resolvers. Dropping it frees its slot, also when its sandbox goes away.
pub(crate) struct PendingUpstreamQuery<'a> {
    service: &'a DnsResponder,
    query: PendingDnsQuery<DnsClient>,
    /// The client and its message, if it may be on a bridge.
    for_bridges: Option<(DnsClient, Vec<u8>)>,
    /// The container from which its own resolvers are asked.
    within: Option<Arc<ReplacedResolver>>,
    asks_hosts_resolvers: bool,
}

impl PendingUpstreamQuery<'_> {
    /// Returns the answer for the client. The data plane has been told the addresses that it opens.
    pub(crate) async fn forward(mut self, transport: DnsTransport) -> Vec<u8> {
        let gates = &self.service.gates;
        let client = self.query.client().clone();
        gates.settle(&client).await;
        let answer = self.service.reconcile_with_alias(&client, self.ask(transport).await);
        // Rules for names concern the outside, and a bridge's own names never get there.
        if gates.of(&client).is_none() || self.is_for_bridges() {
            self.service.observe(&client, &answer, None);
            return answer;
        }
        self.query.fit(transport, self.service.review(&client, answer))
    }

    /// Whether the name is one of a Podman bridge that the client is on.
    fn is_for_bridges(&self) -> bool {
        self.service.bridges_of(self.query.client()).is_some() && is_podman_query(self.query.message())
    }

    /// The response if the client's rules refuse the name.
    pub(super) fn blocked(&self) -> Option<Vec<u8>> {
        self.service.gates.block(self.query.client(), self.query.message(), self.service.now())
    }

    /// Asks one upstream resolver after the other until one answers, and returns the response for the client, truncated
    /// to the size that it accepts. If the client's policy rules forbid the name, the response is a refusal.
    ///
    /// It only resolves: unlike `forward`, it does not let the answer's addresses through the client's policy.
    pub(super) async fn ask(&mut self, transport: DnsTransport) -> Vec<u8> {
        let service = self.service;
        // A container may also be on a bridge network with a resolver of its own, such as Podman's. That comes first.
        if let Some((client, query)) = self.for_bridges.take()
            && let Some(answer) = service.ask_bridges(&client, transport, &query).await
        {
            return self.query.fit(transport, answer);
        }

        let mut no_resolver_replied = true;
        // Without randomness, give up: a predictable query ID invites spoofed responses (RFC 5452).
        while let Some(id) = random() {
            // The rules may change between two attempts.
            if let Some(blocked) = self.blocked() {
                return blocked;
            }
            // There is no next attempt once the resolvers or the query's time are used up.
            let attempt = service.forwarder().next(service.now(), &mut self.query, id as u16);
            let Some(attempt) = attempt else { break };

            match self.ask_one_resolver(transport, &attempt).await {
                ResolverReply::Answer(truncated) if self.query.needs_tcp_retry(transport, &truncated) => {
                    let whole = self.retry_over_tcp(&attempt).await;
                    return self.query.fit(transport, whole.unwrap_or(truncated));
                }
                ResolverReply::Answer(answer) => return self.query.fit(transport, answer),
                ResolverReply::Error => no_resolver_replied = false,
                ResolverReply::Silence => {}
            }
        }

        self.give_up(no_resolver_replied)
    }

    /// Sends the query to one upstream resolver, and waits until the attempt's deadline. Counts a reply, and reports a
    /// silent resolver to the forwarder, which chooses the next one.
    async fn ask_one_resolver(&mut self, transport: DnsTransport, attempt: &UpstreamAttempt) -> ResolverReply {
        let service = self.service;
        // The forwarder counts time from the service's start.
        let deadline = service.started + attempt.deadline;
        match timeout_at(deadline.into(), self.exchange(transport, attempt)).await {
            Ok(Ok(UpstreamOutcome::Answer(answer))) => {
                service.upstream_replies.fetch_add(1, Ordering::Relaxed);
                ResolverReply::Answer(answer)
            }
            Ok(Ok(UpstreamOutcome::Next)) => {
                service.upstream_replies.fetch_add(1, Ordering::Relaxed);
                ResolverReply::Error
            }
            Ok(Ok(UpstreamOutcome::Noise) | Err(_)) | Err(_) => {
                service.forwarder().failed(service.now(), &self.query);
                ResolverReply::Silence
            }
        }
    }

    /// Repeats an attempt whose answer was truncated, within its deadline. A failure does not count against the
    /// resolver, which has answered over UDP.
    async fn retry_over_tcp(&mut self, attempt: &UpstreamAttempt) -> Option<Vec<u8>> {
        let deadline = self.service.started + attempt.deadline;
        match timeout_at(deadline.into(), self.exchange(DnsTransport::Tcp, attempt)).await {
            Ok(Ok(UpstreamOutcome::Answer(answer))) => Some(answer),
            _ => None,
        }
    }

    /// Sends the query once. The forwarder checks each reply against it.
    async fn exchange(&mut self, transport: DnsTransport, attempt: &UpstreamAttempt) -> io::Result<UpstreamOutcome> {
        let sandbox = self.within.as_ref().map(|replaced| &replaced.opener);
        let judge = |answer| self.service.forwarder().heard(&mut self.query, answer);
        upstream::exchange(transport, attempt, sandbox, judge).await
    }

    /// Counts the query as unanswered, and returns the client's response. `is_silent` if no resolver has replied.
    fn give_up(&mut self, is_silent: bool) -> Vec<u8> {
        let service = self.service;
        service.unanswered.fetch_add(1, Ordering::Relaxed);

        // A name without a dot is one of the cluster that does not exist, whatever the resolvers do.
        let is_lost = is_silent && !self.query.is_single_label();
        // `status` would blame the host's resolvers.
        let is_lost = is_lost && self.asks_hosts_resolvers;
        service.upstream_silent.fetch_add(u64::from(is_lost), Ordering::Relaxed);

        self.query.give_up()
    }
}

impl Drop for PendingUpstreamQuery<'_> {
    fn drop(&mut self) {
        self.service.forwarder().end(&self.query);
    }
}

fn random() -> Option<u64> {
    getrandom::u64().ok()
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use hickory_proto::op::{Message, MessageType, ResponseCode};
    use hickory_proto::rr::RecordType;

    use super::*;
    use vxmesh_controlplane::tables::Id;

    #[test]
    fn a_query_whose_client_has_been_detached_is_not_asked_upstream() {
        let (service, upstream) = (DnsResponder::default(), UdpSocket::bind("127.0.0.1:0").unwrap());
        upstream.set_nonblocking(true).unwrap();
        service.set_upstreams(vec![upstream.local_addr().unwrap()]);
        let (client, query) = (DnsClient::Endpoint(Id([1; 32])), dns::stub::query(7, "a.test", RecordType::A).unwrap());
        let pending = service.begin(client.clone(), query).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let answer = Message::from_vec(&runtime.block_on(pending.forward(DnsTransport::Datagram(512)))).unwrap();
        assert!(upstream.recv(&mut [0; 512]).is_err(), "the query has left");
        let head = answer.metadata;
        assert_eq!(
            (head.id, head.message_type, head.response_code),
            (7, MessageType::Response, ResponseCode::ServFail)
        );
        assert!(!service.gates.is_open(&client), "no other resolver gets it either");
    }
}
