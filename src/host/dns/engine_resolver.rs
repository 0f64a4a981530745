//! DNS in a Docker container, in front of Docker's own embedded resolver.
//!
//! Docker's resolver knows only the containers of one host. Docker DNATs 127.0.0.11:53 to the port where its resolver
//! listens. Our DNAT rules come before Docker's, and redirect to ports of ours: we answer what the cluster knows, and
//! forward everything else to Docker's resolver. Port 53 itself stays free for a DNS server in the container.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::sync::Mutex;
use tokio::task::yield_now;
use tokio::time::{sleep, timeout};

use super::address::{RESOLVER_IP, RESOLVER_PORT};
use super::framing::{read_message, write_message};
use super::iptables;
use super::nftables::Nftables;
use super::service::{DnsClient, DnsResponder};
use super::sockets::{DNS_QUERY_BATCH, DNS_SOCKET_BACKOFF, LOOPBACK_UDP_TRANSPORT, connections};
use crate::core::dns::{DnsTransport, DnsVerdict, MAX_DNS_QUERY_LEN};
use crate::core::node::{NamespaceId, Sandbox};
use crate::host::error::{Error, blocking, failed};
use crate::host::netns;

/// From [`RESOLVER_IP`], queries to this address reach the engine's resolver, whichever port it has.
const ENGINE_RESOLVER: SocketAddr = SocketAddr::new(IpAddr::V4(RESOLVER_IP), RESOLVER_PORT);
/// Docker gives each of up to three upstream resolvers four seconds.
const ENGINE_TCP_TIMEOUT: Duration = Duration::from_secs(15);
/// How many queries of a sandbox may wait for the engine. A new query replaces the oldest.
const MAX_ENGINE_QUERIES: usize = 512;
/// The longest answer that the engine may give.
const MAX_ENGINE_RESPONSE_SIZE: usize = 4096;
/// The offsets of the ID and of RCODE's byte in the DNS header (RFC 1035, section 4.1.1).
const DNS_ID_BYTES: std::ops::Range<usize> = 0..2;
const DNS_RCODE_OFFSET: usize = 3;
/// Our RCODE for queries that the engine may know more about.
const ENGINE_FALLBACK_RCODE: u8 = 5;

#[derive(Debug)]
pub(crate) struct EngineDnsSockets {
    /// Receives queries from the sandbox's processes.
    clients: std::net::UdpSocket,
    /// Sends queries to the engine's resolver.
    engine: std::net::UdpSocket,
    tcp: std::net::TcpListener,
}

/// A query that was forwarded to the engine. Its index in the table replaces `id` on the wire.
#[derive(Clone, Copy)]
struct EngineQuery {
    client: SocketAddr,
    id: [u8; 2],
}

impl EngineDnsSockets {
    /// Opens the sockets. Call this on a thread in the sandbox's namespace.
    pub(crate) fn open() -> Result<EngineDnsSockets, Error> {
        let nftables = Nftables::of_engine();
        if nftables.is_none() {
            iptables::check_engine()?;
        }
        let bound = || {
            let clients = std::net::UdpSocket::bind((RESOLVER_IP, 0))?;
            let engine = std::net::UdpSocket::bind((RESOLVER_IP, 0))?;
            let tcp = std::net::TcpListener::bind((RESOLVER_IP, 0))?;
            engine.connect(ENGINE_RESOLVER)?;
            clients.set_nonblocking(true)?;
            engine.set_nonblocking(true)?;
            tcp.set_nonblocking(true)?;
            io::Result::Ok((
                clients.local_addr()?.port(),
                tcp.local_addr()?.port(),
                EngineDnsSockets { clients, engine, tcp },
            ))
        };
        let (udp, tcp, sockets) = bound().map_err(failed("cannot open DNS sockets in the container"))?;
        match nftables {
            Some(nftables) => nftables.dnat_to(udp, tcp)?,
            None => iptables::dnat_to(udp, tcp)?,
        }
        Ok(sockets)
    }

    /// Serves the sockets. Call this on the runtime.
    pub(crate) async fn serve(self, service: Arc<DnsResponder>, sandbox: Sandbox, identity: NamespaceId) {
        let sockets =
            (UdpSocket::from_std(self.clients), UdpSocket::from_std(self.engine), TcpListener::from_std(self.tcp));
        let (Ok(clients), Ok(engine), Ok(tcp)) = sockets else {
            return tracing::warn!("cannot register a container's DNS sockets with epoll");
        };
        let relay = EngineTcpRelay { service: &service, sandbox, identity, opening: Mutex::new(()) };
        let dns_client = DnsClient::Sandbox(identity);
        tokio::join!(
            datagrams(&service, &dns_client, &clients, &engine),
            connections(&tcp, |query| relay.answer(query))
        );
    }
}

/// Whether an answer of ours is final. After a refusal, the engine may know more.
fn is_final(answer: &[u8]) -> bool {
    answer.get(DNS_RCODE_OFFSET).is_some_and(|byte| byte & 0xf != ENGINE_FALLBACK_RCODE)
}

async fn datagrams(service: &DnsResponder, dns_client: &DnsClient, clients: &UdpSocket, engine: &UdpSocket) {
    let mut waiting: Vec<Option<EngineQuery>> = vec![None; MAX_ENGINE_QUERIES];
    let mut next = 0;
    let mut buffer = vec![0; MAX_ENGINE_RESPONSE_SIZE];
    loop {
        let ready = tokio::select! {
            ready = clients.readable() => ready,
            ready = engine.readable() => ready,
        };
        if ready.is_err() {
            sleep(DNS_SOCKET_BACKOFF).await;
        }
        for _ in 0..DNS_QUERY_BATCH {
            let Ok((length, client)) = clients.try_recv_from(&mut buffer) else { break };
            let query = &mut buffer[..length];
            match service.decide(dns_client, LOOPBACK_UDP_TRANSPORT, query) {
                DnsVerdict::Answer(answer) if is_final(&answer) => {
                    service.observe(dns_client, &answer);
                    let _ = clients.try_send_to(&answer, client);
                }
                DnsVerdict::Drop => {}
                _ if length > MAX_DNS_QUERY_LEN => {}
                _ => {
                    let id = [query[0], query[1]];
                    waiting[next] = Some(EngineQuery { client, id });
                    query[DNS_ID_BYTES].copy_from_slice(&(next as u16).to_be_bytes());
                    send_to_engine(engine, query);
                    next = (next + 1) % MAX_ENGINE_QUERIES;
                }
            }
        }
        for _ in 0..DNS_QUERY_BATCH {
            let Ok(length) = engine.try_recv(&mut buffer) else { break };
            let answer = &mut buffer[..length];
            let Some(id) = answer.get(DNS_ID_BYTES) else { continue };
            let index = usize::from(u16::from_be_bytes([id[0], id[1]]));
            let Some(asked) = waiting.get_mut(index).and_then(Option::take) else { continue };
            answer[DNS_ID_BYTES].copy_from_slice(&asked.id);
            service.observe(dns_client, answer);
            let _ = clients.try_send_to(answer, asked.client);
        }
        yield_now().await;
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

/// Answers a sandbox's queries over TCP.
struct EngineTcpRelay<'a> {
    service: &'a DnsResponder,
    sandbox: Sandbox,
    identity: NamespaceId,
    /// A socket in the sandbox takes a thread, and one container must not occupy many.
    opening: Mutex<()>,
}

impl EngineTcpRelay<'_> {
    async fn answer(&self, query: Vec<u8>) -> Option<Vec<u8>> {
        let client = DnsClient::Sandbox(self.identity);
        let answer = match self.service.decide(&client, DnsTransport::Tcp, &query) {
            DnsVerdict::Answer(answer) if is_final(&answer) => Some(answer),
            DnsVerdict::Drop => None,
            _ => {
                let socket = self.open_socket().await.ok()?;
                timeout(ENGINE_TCP_TIMEOUT, ask_engine(socket, &query)).await.ok()?.ok()
            }
        };
        answer.inspect(|answer| self.service.observe(&client, answer))
    }

    async fn open_socket(&self) -> Result<TcpSocket, Error> {
        let _turn = self.opening.lock().await;
        let (sandbox, identity) = (self.sandbox.clone(), self.identity);
        blocking(move || {
            let gone = || Error::Failed("the container's network namespace is gone".to_owned());
            let namespace = netns::find(&sandbox, identity)?.ok_or_else(gone)?;
            namespace.run(|| TcpSocket::new_v4().map_err(failed("cannot open a socket in the container")))
        })
        .await
    }
}

async fn ask_engine(socket: TcpSocket, query: &[u8]) -> io::Result<Vec<u8>> {
    socket.bind((RESOLVER_IP, 0).into())?;
    let mut stream = socket.connect(ENGINE_RESOLVER).await?;
    write_message(&mut stream, query).await?;
    read_message(&mut stream, usize::from(u16::MAX)).await
}

/// Leaves all queries to the engine's resolver again. Call this on a thread in the sandbox's namespace.
pub(super) fn withdraw() -> Result<(), Error> {
    match Nftables::of_engine() {
        Some(nftables) => nftables.withdraw(),
        None => iptables::withdraw(),
    }
}
