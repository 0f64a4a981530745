//! A sandbox's UDP and TCP sockets for DNS: opened in its namespace, served until they are dropped.

use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, yield_now};
use tokio::time::{sleep, timeout};
use vxmesh_controlplane::dns::{DnsTransport, DnsVerdict, MAX_DNS_QUERY_LEN, MAX_DNS_UDP_LEN};
use vxmesh_datapath::sys::fd_passing::SharedFd;
use vxmesh_datapath::workers::fallback::KernelFeature;

use super::address::{OtherPorts, RESOLVER_IP, RESOLVER_PORT};
use super::client::DnsClient;
use super::framing::{read_message, write_message};
use super::service::{DnsResponder, PendingUpstreamQuery};
use super::sk_lookup::SkLookupRedirect;
use super::stored::StoredSockets;
use crate::host::error::{Error, failed};
use crate::host::net::netlink::Netlink;
use crate::host::process::fd_store::DnsFd;

/// A container's loopback interface carries datagrams of this size without fragmentation.
pub(crate) const LOOPBACK_UDP_TRANSPORT: DnsTransport = DnsTransport::Datagram(MAX_DNS_UDP_LEN);
/// Queries that are handled before the task yields to other sandboxes.
pub(crate) const DNS_QUERY_BATCH: usize = 16;
/// TCP connections per sandbox. Others wait in the listen backlog.
const MAX_DNS_TCP_CONNECTIONS: usize = 16;
/// Queries per sandbox that wait for its container's description. Further ones are dropped, and asked again.
const MAX_HELD_QUERIES: usize = 64;
/// How long a connection may take to bring a query, or to take an answer.
const DNS_TCP_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff after a socket error, such as EMFILE from accept(2).
pub(crate) const DNS_SOCKET_BACKOFF: Duration = Duration::from_millis(100);
/// How long [`DnsServerTask::close`] waits for the task. The task ends at once, unless the caller blocks the runtime's
/// own thread.
const DNS_TASK_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The kernel completes a connection over the loopback interface at once.
const SELF_TEST_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct DnsSockets {
    udp: std::net::UdpSocket,
    tcp: std::net::TcpListener,
    /// `None` if the sockets have port 53 themselves.
    redirect: Option<SkLookupRedirect>,
}

impl DnsSockets {
    /// Takes the previous daemon's sockets, or else opens new ones, and keeps them for the next daemon. Call this on a
    /// thread in the sandbox's namespace.
    pub(super) fn open(runtime: &Handle, stored: StoredSockets<'_>) -> Result<RegisteredDnsSockets, Error> {
        let inherited = DnsSockets::inherit(stored, OtherPorts::Open)?;
        let sockets = inherited.map_or_else(|| DnsSockets::open_new(None, OtherPorts::Open), Ok)?;

        let sockets = sockets.register(runtime)?;
        sockets.keep(stored);
        Ok(sockets)
    }

    /// Takes the previous daemon's sockets, if it has left any. Call this on a thread in the sandbox's namespace.
    pub(super) fn inherit(stored: StoredSockets<'_>, others: OtherPorts) -> Result<Option<DnsSockets>, Error> {
        let (pair, link) = (stored.claim_pair(DnsFd::Udp, DnsFd::Tcp), stored.claim(DnsFd::SkLookupLink));
        let Some((udp, tcp)) = pair else { return Ok(None) };
        let sockets = DnsSockets { udp, tcp, redirect: None };

        let Some(link) = link else {
            return DnsSockets::open_new(Some(sockets).filter(DnsSockets::has_resolver_port), others).map(Some);
        };
        let redirect = SkLookupRedirect::resume(link).map_err(failed("cannot open a raw socket for DNS"))?;
        Ok(Some(DnsSockets { redirect: Some(redirect), ..sockets }))
    }

    /// Opens sockets that leave port 53 free. Without BPF, it takes `at_resolver_port`, or else binds that port, and
    /// the `others` stay open. Call this on a thread in the sandbox's namespace.
    pub(super) fn open_new(at_resolver_port: Option<DnsSockets>, others: OtherPorts) -> Result<DnsSockets, Error> {
        Netlink::open()?.set_up("lo")?;
        let redirected = DnsSockets::bind(0).and_then(|sockets| {
            let redirect = SkLookupRedirect::to(&sockets.udp, &sockets.tcp, others != OtherPorts::Open)?;
            Ok(DnsSockets { redirect: Some(redirect), ..sockets })
        });
        redirected.or_else(|why| {
            tracing::debug!("no DNS server in this container can listen on 0.0.0.0:{RESOLVER_PORT}: {why}");
            KernelFeature::BpfSkLookup.record_missing(&why);
            at_resolver_port.map_or_else(|| DnsSockets::bind(RESOLVER_PORT), Ok).map_err(failed(format!(
                "cannot serve DNS on {RESOLVER_IP}:{RESOLVER_PORT}; stop any other program that is listening there"
            )))
        })
    }

    pub(super) fn is_redirected(&self) -> bool {
        self.redirect.is_some()
    }

    /// Whether a connection to the resolver's address arrives at these sockets, and no NAT rule leads it elsewhere.
    /// Call this on a thread in the sandbox's namespace, before they are served.
    pub(super) fn get_queries(&self) -> Result<bool, Error> {
        let _connection =
            match std::net::TcpStream::connect_timeout(&(RESOLVER_IP, RESOLVER_PORT).into(), SELF_TEST_TIMEOUT) {
                Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => return Ok(false),
                // A full backlog also shows that clients arrive.
                Err(e) if e.kind() == io::ErrorKind::TimedOut => None,
                connected => Some(connected.map_err(failed("cannot connect to the container's DNS"))?),
            };

        let timeout = PollTimeout::try_from(SELF_TEST_TIMEOUT).unwrap_or(PollTimeout::MAX);
        let ready = poll(&mut [PollFd::new(self.tcp.as_fd(), PollFlags::POLLIN)], timeout);
        Ok(ready.map_err(io::Error::from).map_err(failed("cannot wait for the DNS listener"))? > 0)
    }

    fn has_resolver_port(&self) -> bool {
        self.udp.local_addr().is_ok_and(|at| at.port() == RESOLVER_PORT)
    }

    /// Opens sockets at ::1, and returns their ports for UDP and TCP. Call this on a thread in the sandbox's namespace.
    pub(super) fn open_ipv6(runtime: &Handle) -> Result<(RegisteredDnsSockets, [u16; 2]), Error> {
        let (sockets, ports) = DnsSockets::bind_ipv6().map_err(failed("cannot serve DNS on ::1"))?;
        Ok((sockets.register(runtime)?, ports))
    }

    fn bind_ipv6() -> io::Result<(DnsSockets, [u16; 2])> {
        let sockets = DnsSockets::bind_at((Ipv6Addr::LOCALHOST, 0).into())?;
        let ports = [sockets.udp.local_addr()?.port(), sockets.tcp.local_addr()?.port()];
        Ok((sockets, ports))
    }

    pub(super) fn register(self, runtime: &Handle) -> Result<RegisteredDnsSockets, Error> {
        let _inside = runtime.enter();
        let udp = UdpSocket::from_std(self.udp).map_err(failed("cannot register the DNS socket with epoll"))?;
        let tcp = TcpListener::from_std(self.tcp).map_err(failed("cannot register the DNS listener with epoll"))?;
        let udp = DnsUdpSocket { socket: Arc::new(udp), redirect: self.redirect };
        Ok(RegisteredDnsSockets { udp, tcp: Arc::new(tcp) })
    }

    fn bind(port: u16) -> io::Result<DnsSockets> {
        DnsSockets::bind_at((RESOLVER_IP, port).into())
    }

    fn bind_at(at: SocketAddr) -> io::Result<DnsSockets> {
        let udp = std::net::UdpSocket::bind(at)?;
        udp.set_nonblocking(true)?;
        let tcp = std::net::TcpListener::bind(at)?;
        tcp.set_nonblocking(true)?;
        Ok(DnsSockets { udp, tcp, redirect: None })
    }
}

/// [`DnsSockets`] that are registered with the runtime. Their task and the fd store share them.
pub(super) struct RegisteredDnsSockets {
    udp: DnsUdpSocket,
    tcp: Arc<TcpListener>,
}

impl RegisteredDnsSockets {
    pub(super) fn keep(&self, stored: StoredSockets<'_>) {
        let mut descriptors: Vec<(DnsFd, SharedFd)> =
            vec![(DnsFd::Udp, self.udp.socket.clone()), (DnsFd::Tcp, self.tcp.clone())];
        if let Some(redirect) = &self.udp.redirect {
            descriptors.push((DnsFd::SkLookupLink, redirect.link.clone()));
        }
        stored.keep(&descriptors);
    }

    pub(super) async fn serve(self, service: Arc<DnsResponder>, client: DnsClient) {
        let service = &*service;
        let client = &client;
        let answer = |query: Vec<u8>| async move { service.resolve(client, DnsTransport::Tcp, &query).await };
        tokio::join!(serve_udp(service, client, &self.udp), connections(service, &self.tcp, answer));
    }
}

/// Clients that ask over UDP.
struct DnsUdpSocket {
    socket: Arc<UdpSocket>,
    redirect: Option<SkLookupRedirect>,
}

impl DnsUdpSocket {
    /// Sends an answer. If the client's buffer is full, the answer is lost, and the client asks
    /// again.
    fn send(&self, answer: &[u8], client: SocketAddr) {
        let _ = match &self.redirect {
            Some(redirect) => redirect.send(answer, client),
            None => self.socket.try_send_to(answer, client),
        };
    }
}

/// A sandbox's sockets being served. Dropping it closes them a little later.
#[derive(Debug)]
pub(crate) struct DnsServerTask {
    task: AbortHandle,
    /// Closes when the task has ended, and with it the sockets.
    ended: mpsc::Receiver<()>,
}

impl DnsServerTask {
    /// Spawns the task that owns and serves all sockets of a sandbox. The sockets close when the
    /// task ends.
    pub(crate) fn start(runtime: &Handle, serving: impl Future<Output = ()> + Send + 'static) -> DnsServerTask {
        let (end, ended) = mpsc::channel();
        let task = runtime.spawn(async move {
            // Dropped after the sockets.
            let _end: mpsc::Sender<()> = end;
            serving.await;
        });
        DnsServerTask { task: task.abort_handle(), ended }
    }

    /// Closes the sockets at once, so that the address is free for the next server. The runtime must
    /// run meanwhile.
    pub(crate) fn close(self) {
        self.task.abort();
        let _ = self.ended.recv_timeout(DNS_TASK_CLOSE_TIMEOUT);
    }
}

impl Drop for DnsServerTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Answers the DNS queries that a container's processes send to the socket `udp`, from the cluster's zones or through
/// an upstream resolver. `container` says whose zones and rules apply.
///
/// At a shutdown, it reads no more queries, and returns once those that wait for an upstream resolver are answered.
async fn serve_udp(service: &DnsResponder, container: &DnsClient, udp: &DnsUdpSocket) {
    // The extra byte shows that a query is too long.
    let mut buffer = vec![0; MAX_DNS_QUERY_LEN + 1];
    let mut awaiting_upstream = FuturesUnordered::new();
    let mut awaiting_description = FuturesUnordered::new();
    let mut shutdown = service.watch_shutdown();
    loop {
        let is_ending = *shutdown.borrow_and_update();
        if is_ending && awaiting_upstream.is_empty() {
            return;
        }

        tokio::select! {
            _ = shutdown.changed() => {}
            Some(answered) = awaiting_upstream.next() => {
                let (answer, source): (Vec<u8>, SocketAddr) = answered;
                udp.send(&answer, source);
            }
            Some(()) = awaiting_description.next() => {}
            ready = udp.socket.readable(), if !is_ending => {
                // A lasting error must not make this loop spin.
                if ready.is_err() {
                    sleep(DNS_SOCKET_BACKOFF).await;
                }
                for _ in 0..DNS_QUERY_BATCH {
                    let Ok((len, source)) = udp.socket.try_recv_from(&mut buffer) else { break };
                    let query = &buffer[..len];
                    if service.needs_description(container, query) {
                        if awaiting_description.len() < MAX_HELD_QUERIES {
                            awaiting_description.push(answer_later(service, container, udp, query.to_vec(), source));
                        }
                    } else if let Some(query) = answer_unless_for_upstream(service, container, udp, query, source) {
                        awaiting_upstream.push(async move { (query.forward(LOOPBACK_UDP_TRANSPORT).await, source) });
                    }
                }
                // A container that floods its socket must not starve the others.
                yield_now().await;
            }
        }
    }
}

/// Answers a query that [needs its container's description](DnsResponder::needs_description).
async fn answer_later(
    service: &DnsResponder,
    container: &DnsClient,
    udp: &DnsUdpSocket,
    query: Vec<u8>,
    source: SocketAddr,
) {
    if let Some(answer) = service.resolve(container, LOOPBACK_UDP_TRANSPORT, &query).await {
        udp.send(&answer, source);
    }
}

/// Answers, refuses or drops a query from `source` at once, or returns it if an upstream resolver must be asked.
fn answer_unless_for_upstream<'a>(
    service: &'a DnsResponder,
    container: &DnsClient,
    udp: &DnsUdpSocket,
    query: &[u8],
    source: SocketAddr,
) -> Option<PendingUpstreamQuery<'a>> {
    match service.decide(container, LOOPBACK_UDP_TRANSPORT, query) {
        DnsVerdict::Answer(answer) => udp.send(&answer, source),
        // `begin` limits the number of queries in flight, and returns a refusal beyond that.
        DnsVerdict::Forward(query) => match service.begin(container.clone(), query) {
            Ok(pending) => return Some(pending),
            Err(refusal) => udp.send(&refusal, source),
        },
        DnsVerdict::Drop => {}
    }
    None
}

/// Serves DNS over TCP. `answer` returns `None` to close the connection.
pub(super) async fn connections<F: Future<Output = Option<Vec<u8>>>>(
    service: &DnsResponder,
    listener: &TcpListener,
    answer: impl Fn(Vec<u8>) -> F,
) {
    let mut open = FuturesUnordered::new();
    let mut shutdown = service.watch_shutdown();
    loop {
        let is_ending = *shutdown.borrow_and_update();
        if is_ending && open.is_empty() {
            return;
        }

        tokio::select! {
            _ = shutdown.changed() => {}
            Some(()) = open.next() => {}
            accepted = listener.accept(), if !is_ending && open.len() < MAX_DNS_TCP_CONNECTIONS => match accepted {
                Ok((stream, _)) => open.push(serve_connection(stream, &answer)),
                Err(_) => sleep(DNS_SOCKET_BACKOFF).await,
            }
        }
    }
}

/// Serves one query after the other (RFC 7766), until the client closes, times out, or sends something else.
async fn serve_connection<F: Future<Output = Option<Vec<u8>>>>(mut stream: TcpStream, answer: &impl Fn(Vec<u8>) -> F) {
    loop {
        let query = timeout(DNS_TCP_TIMEOUT, read_message(&mut stream, MAX_DNS_QUERY_LEN)).await;
        let Ok(Ok(query)) = query else { return };
        let Some(answer) = answer(query).await else { return };
        let Ok(Ok(())) = timeout(DNS_TCP_TIMEOUT, write_message(&mut stream, &answer)).await else {
            return;
        };
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Instant;

    use super::*;

    /// The daemon drops its servers while their runtime ends, so no task can say that it has ended.
    #[test]
    fn servers_of_a_runtime_that_ends_are_not_waited_for() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let start = |_| DnsServerTask::start(runtime.handle(), pending());
        let servers: Vec<DnsServerTask> = (0..60).map(start).collect();
        let begin = Instant::now();
        drop(servers);
        assert!(begin.elapsed() < 30 * DNS_TASK_CLOSE_TIMEOUT);
    }
}
