//! DNS in a Docker container, in front of Docker's own embedded resolver.
//!
//! Docker's resolver knows only the containers of one host. Docker DNATs 127.0.0.11:53 to the port where its resolver
//! listens. Our DNAT rules come before Docker's, and redirect to ports of ours: we answer what the cluster knows, and
//! forward everything else to Docker's resolver. Port 53 itself stays free for a DNS server in the container.
//!
//! Docker's resolver also gets the names that an earlier network of the container has: see [`super::engine_names`].
//!
//! Under rules about names, Docker's resolver is out of the path: we answer the names on its networks from what dockerd
//! has described, and ask upstream ourselves.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::runtime::Handle;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};
use vxmesh_controlplane::dns::{DnsTransport, DnsVerdict, MAX_DNS_QUERY_LEN, without_cookie};
use vxmesh_controlplane::node::{NamespaceId, Sandbox};

use super::address::{OtherPorts, RESOLVER_IP};
use super::client::DnsClient;
use super::engine_port::{self, EngineRedirect, ResolverPorts};
use super::framing::{NO_ERROR_RCODE, rcode, read_message, write_message};
use super::relayed_queries::{ENGINE_RESOLVER, FALLBACK_TIMEOUT, MAX_ENGINE_QUERIES, RelayedQueries, RelayedQuery};
use super::sandbox_sockets::SandboxSocketOpener;
use super::service::DnsResponder;
use super::sockets::{DNS_QUERY_BATCH, DNS_SOCKET_BACKOFF, LOOPBACK_UDP_TRANSPORT, connections};
use super::stored::StoredSockets;
use crate::host::error::{Error, failed};
use crate::host::net::netlink::Netlink;
use crate::host::process::fd_store::DnsFd;
use crate::host::thread_pools::blocking;

/// Docker gives each of up to three upstream resolvers four seconds.
const ENGINE_TCP_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest answer that the engine may give.
const MAX_ENGINE_RESPONSE_SIZE: usize = 4096;
/// Our RCODE for queries that the engine may know more about.
const ENGINE_FALLBACK_RCODE: u8 = 5;
/// How often a query looks whether the engine's port is open again. That takes about a millisecond.
const ENGINE_PORT_POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Debug)]
pub(crate) struct EngineDnsSockets {
    /// Receives queries from the sandbox's processes.
    clients: Arc<UdpSocket>,
    /// Sends queries to the engine's resolver.
    engine: UdpSocket,
    tcp: Arc<TcpListener>,
    ports: ResolverPorts,
    /// Whether the engine's port is closed.
    closed: bool,
}

impl EngineDnsSockets {
    /// Takes the previous daemon's sockets, or else opens new ones, and closes the engine's port if `closed`. Call this
    /// on a thread in the sandbox's namespace.
    pub(super) fn open(runtime: &Handle, stored: StoredSockets<'_>, closed: bool) -> Result<EngineDnsSockets, Error> {
        let inherited = stored.claim_pair(DnsFd::EngineUdp, DnsFd::EngineTcp);
        let are_inherited = inherited.is_some();
        let sockets = EngineDnsSockets::bind(runtime, inherited, closed)?;
        engine_port::install(sockets.ports, are_inherited, closed)?;
        Ok(sockets)
    }

    /// As [`EngineDnsSockets::open`] with a closed port, in a namespace that the engine is still setting up.
    pub(super) fn open_early(runtime: &Handle) -> Result<EngineDnsSockets, Error> {
        Netlink::open()?.set_up("lo")?;
        let sockets = EngineDnsSockets::bind(runtime, None, true)?;
        engine_port::install_by_nftables(sockets.ports, OtherPorts::Closed)?;
        Ok(sockets)
    }

    fn bind(
        runtime: &Handle,
        inherited: Option<(std::net::UdpSocket, std::net::TcpListener)>,
        closed: bool,
    ) -> Result<EngineDnsSockets, Error> {
        let _inside = runtime.enter();
        EngineDnsSockets::try_bind(inherited, closed).map_err(failed("cannot open DNS sockets in the container"))
    }

    fn try_bind(
        inherited: Option<(std::net::UdpSocket, std::net::TcpListener)>,
        closed: bool,
    ) -> io::Result<EngineDnsSockets> {
        let any_port = (RESOLVER_IP, 0);
        let (clients, tcp) = match inherited {
            Some(sockets) => sockets,
            None => (std::net::UdpSocket::bind(any_port)?, std::net::TcpListener::bind(any_port)?),
        };
        let engine = std::net::UdpSocket::bind(any_port)?;
        engine.connect(ENGINE_RESOLVER)?;

        clients.set_nonblocking(true)?;
        engine.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;

        let ports = [clients.local_addr()?.port(), tcp.local_addr()?.port()];
        let clients = Arc::new(UdpSocket::from_std(clients)?);
        let engine = UdpSocket::from_std(engine)?;
        let tcp = Arc::new(TcpListener::from_std(tcp)?);
        Ok(EngineDnsSockets { clients, engine, tcp, ports, closed })
    }

    /// Keeps the sockets at which queries arrive for the next daemon.
    pub(super) fn keep(&self, stored: StoredSockets<'_>) {
        stored.keep(&[(DnsFd::EngineUdp, self.clients.clone()), (DnsFd::EngineTcp, self.tcp.clone())]);
    }

    /// The firewall rules that lead to these sockets.
    pub(super) fn redirect(&self, sandbox: Sandbox, identity: NamespaceId) -> EngineRedirect {
        EngineRedirect::new(sandbox, identity, self.ports, self.closed)
    }

    /// Serves the sockets. Call this on the runtime.
    pub(super) async fn serve(self, service: Arc<DnsResponder>, redirect: Arc<EngineRedirect>) {
        let EngineDnsSockets { clients, engine, tcp, .. } = self;
        let client = DnsClient::Sandbox(redirect.identity);
        let opener = SandboxSocketOpener::new(redirect.sandbox.clone(), redirect.identity);
        let relay = EngineRelay { service, redirect, client, opener };
        tokio::join!(
            relay.serve_udp(&clients, &engine),
            connections(&relay.service, &tcp, |query| relay.answer_over_tcp(query)),
            relay.sync_engine_port()
        );
    }
}

/// Whether an answer of ours is final. After a refusal, the engine may know more.
fn is_final(answer: &[u8]) -> bool {
    rcode(answer).is_some_and(|rcode| rcode != ENGINE_FALLBACK_RCODE)
}

/// Sends our answer to a query over UDP, or the query to the engine.
fn answer_or_relay(clients: &UdpSocket, relayed: &mut RelayedQueries<'_>, route: EngineRoute, client: SocketAddr) {
    match route {
        EngineRoute::Answer(answer) => drop(clients.try_send_to(&answer, client)),
        EngineRoute::Engine { query, fallback } => relayed.relay(query, fallback, client),
        EngineRoute::Drop => {}
    }
}

/// Answers a sandbox's queries.
struct EngineRelay {
    service: Arc<DnsResponder>,
    redirect: Arc<EngineRedirect>,
    client: DnsClient,
    opener: SandboxSocketOpener,
}

/// Who answers a query.
enum EngineRoute {
    /// We do.
    Answer(Vec<u8>),
    /// The engine's resolver gets this query. If the cluster has the name too, its answer is the fallback.
    Engine {
        query: Vec<u8>,
        fallback: Option<Vec<u8>>,
    },
    Drop,
}

impl EngineRelay {
    /// Closes and opens the engine's port as the rules change.
    async fn sync_engine_port(&self) {
        loop {
            self.service.gates.await_change(&self.client, self.redirect.is_closed()).await;
            let service = self.service.clone();
            let redirect = self.redirect.clone();
            let client = self.client.clone();
            let changed = blocking(move || {
                redirect.set_closed(|| service.gates.confines(&client));
                Ok(())
            });
            if changed.await.is_err() {
                sleep(DNS_SOCKET_BACKOFF).await;
            }
        }
    }

    /// Whether the engine's resolver is in the path.
    fn is_engine_in_path(&self) -> bool {
        !self.redirect.is_closed() && !self.service.gates.confines(&self.client)
    }

    /// Decides about a query while [`EngineRelay::is_engine_in_path`].
    fn route(&self, transport: DnsTransport, query: &[u8]) -> EngineRoute {
        match self.service.propose(&self.client, transport, query) {
            DnsVerdict::Answer(answer) if is_final(&answer) && !self.is_engine_first(query) => {
                self.service.observe(&self.client, &answer, None);
                EngineRoute::Answer(answer)
            }
            _ if !self.service.gates.is_open(&self.client) => EngineRoute::Drop,
            _ if query.len() > MAX_DNS_QUERY_LEN => EngineRoute::Drop,
            DnsVerdict::Answer(answer) => EngineRoute::Engine {
                query: without_cookie(query),
                fallback: Some(answer).filter(|ours| is_final(ours)),
            },
            DnsVerdict::Forward(_) => EngineRoute::Engine { query: without_cookie(query), fallback: None },
            _ => EngineRoute::Drop,
        }
    }

    /// Whether the engine must answer a query, although we could.
    fn is_engine_first(&self, query: &[u8]) -> bool {
        let (names, sandbox) = (&self.service.engine_names, self.redirect.identity);
        // The engine knows links too, and keeps the names that it would get without them. We could not imitate it:
        // its order of networks varies by version.
        let is_ours_only_by_link = || {
            names.is_link_as_in_docker(sandbox, query)
                && !self.service.answer_without_links(&self.client, query).is_some_and(|answer| is_final(&answer))
        };
        names.comes_first(sandbox, query) || is_ours_only_by_link()
    }

    /// Whether [`EngineRelay::route`] can decide about a query without a wait.
    fn can_route_at_once(&self, query: &[u8]) -> bool {
        self.is_engine_in_path() && !self.service.engine_names.is_undecided(self.redirect.identity, query)
    }

    /// Decides about a query that may have to wait: under rules, while they come or go, or until dockerd has described
    /// the container.
    async fn await_route(&self, transport: DnsTransport, query: &[u8]) -> EngineRoute {
        self.service.gates.settle(&self.client).await;
        if self.service.gates.confines(&self.client) {
            self.service.engine_names.settle_engine_names(self.redirect.identity, query).await;
        } else {
            self.service.engine_names.settle(self.redirect.identity, query).await;
        }

        while !self.is_engine_in_path() {
            if self.service.gates.confines(&self.client) {
                let answer = self.service.resolve(&self.client, transport, query).await;
                return answer.map_or(EngineRoute::Drop, EngineRoute::Answer);
            }
            sleep(ENGINE_PORT_POLL_INTERVAL).await;
        }
        self.route(transport, query)
    }

    /// What the client gets of the engine's `answer`, which is `None` after a timeout. Rules of a dry run learn their
    /// addresses from it. Enforced ones have come meanwhile, and believe no other resolver: the client must ask again.
    /// So it must if the answer may lead to a standby.
    ///
    /// The `fallback` replaces a failure: dockerd may hang, or the name's container may just have exited.
    fn pass_on(&self, answer: Option<Vec<u8>>, fallback: Option<Vec<u8>>) -> Option<Vec<u8>> {
        let may_lead_to_standby = |answer| self.service.engine_names.may_lead_to_standby(answer);
        if !self.is_engine_in_path() || answer.as_deref().is_some_and(may_lead_to_standby) {
            return None;
        }

        let is_success = answer.as_deref().and_then(rcode) == Some(NO_ERROR_RCODE);
        if !is_success && let Some(fallback) = fallback {
            self.service.observe(&self.client, &fallback, None);
            return Some(fallback);
        }
        Some(self.service.review(&self.client, self.service.reconcile_with_alias(&self.client, answer?)))
    }

    /// Serves a Docker container's DNS over UDP. Queries arrive at `clients`. We answer the cluster's names ourselves,
    /// and relay other queries through `engine` to Docker's embedded resolver. While policy rules restrict the names
    /// that the container may resolve, Docker's resolver is out of the path, and we ask upstream ourselves.
    ///
    /// At a shutdown, it reads no more queries, and returns once those that it has read are answered.
    async fn serve_udp(&self, clients: &UdpSocket, engine: &UdpSocket) {
        let mut relayed = RelayedQueries::new(engine);
        // Queries that could not be routed at once. Each future yields the client, and our answer or the query for
        // Docker.
        let mut resolving = FuturesUnordered::new();
        let mut buffer = vec![0; MAX_ENGINE_RESPONSE_SIZE];
        let mut shutdown = self.service.watch_shutdown();

        loop {
            let is_ending = *shutdown.borrow_and_update();
            if is_ending && resolving.is_empty() && relayed.are_all_answered() {
                return;
            }

            let ready = tokio::select! {
                _ = shutdown.changed() => continue,
                Some((route, client)) = resolving.next() => {
                    answer_or_relay(clients, &mut relayed, route, client);
                    continue;
                }
                overdue = relayed.take_overdue() => {
                    for query in overdue {
                        self.finish_datagram(clients, query, None);
                    }
                    continue;
                }
                ready = clients.readable(), if !is_ending => ready,
                ready = engine.readable() => ready,
            };
            if ready.is_err() {
                sleep(DNS_SOCKET_BACKOFF).await;
            }

            // Whichever socket is ready, read a batch from both: first queries, then Docker's answers.
            if !is_ending {
                for _ in 0..DNS_QUERY_BATCH {
                    let Ok((length, client)) = clients.try_recv_from(&mut buffer) else { break };
                    let query = &buffer[..length];
                    if self.can_route_at_once(query) {
                        let route = self.route(LOOPBACK_UDP_TRANSPORT, query);
                        answer_or_relay(clients, &mut relayed, route, client);
                        continue;
                    }
                    // A query beyond the limit is dropped, and its client asks again.
                    if resolving.len() < MAX_ENGINE_QUERIES {
                        resolving.push(self.resolve_datagram(query.to_vec(), client));
                    }
                }
            }
            for _ in 0..DNS_QUERY_BATCH {
                let Ok(length) = engine.try_recv(&mut buffer) else { break };
                if let Some(query) = relayed.take_answered(&mut buffer[..length]) {
                    self.finish_datagram(clients, query, Some(buffer[..length].to_vec()));
                }
            }
            // A flooded socket is always ready, and must not starve other tasks.
            yield_now().await;
        }
    }

    /// Decides about a UDP query that cannot be routed at once. It waits for an upstream resolver, for the container's
    /// description, or for a change of the rules to take effect, after which the engine may get the query after all.
    async fn resolve_datagram(&self, query: Vec<u8>, client: SocketAddr) -> (EngineRoute, SocketAddr) {
        (self.await_route(LOOPBACK_UDP_TRANSPORT, &query).await, client)
    }

    /// Answers a relayed query. `answer` is the engine's, if it has given one in time.
    fn finish_datagram(&self, clients: &UdpSocket, query: RelayedQuery, answer: Option<Vec<u8>>) {
        if let Some(answer) = self.pass_on(answer, query.fallback) {
            let _ = clients.try_send_to(&answer, query.client);
        }
    }

    async fn answer_over_tcp(&self, query: Vec<u8>) -> Option<Vec<u8>> {
        match self.await_route(DnsTransport::Tcp, &query).await {
            EngineRoute::Answer(answer) => Some(answer),
            EngineRoute::Engine { query, fallback } => {
                let socket = self.opener.open(TcpSocket::new_v4).await.ok()?;
                let limit = if fallback.is_some() { FALLBACK_TIMEOUT } else { ENGINE_TCP_TIMEOUT };
                let answer = timeout(limit, ask_engine(socket, &query)).await.ok().and_then(Result::ok);
                self.pass_on(answer, fallback)
            }
            EngineRoute::Drop => None,
        }
    }
}

async fn ask_engine(socket: TcpSocket, query: &[u8]) -> io::Result<Vec<u8>> {
    socket.bind((RESOLVER_IP, 0).into())?;
    let mut stream = socket.connect(ENGINE_RESOLVER).await?;
    write_message(&mut stream, query).await?;
    read_message(&mut stream, usize::from(u16::MAX)).await
}
