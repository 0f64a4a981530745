//! DNS in a Docker container, in front of Docker's own embedded resolver.
//!
//! Docker's resolver knows only the containers of one host. Docker DNATs 127.0.0.11:53 to the port where its resolver
//! listens. Our DNAT rule comes before that one, and redirects UDP to a port of ours: we answer what the cluster knows,
//! and forward everything else to Docker's resolver. Port 53 itself stays free for a DNS server in the container.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::UdpSocket;
use tokio::task::yield_now;
use tokio::time::sleep;

use super::address::{RESOLVER_IP, RESOLVER_PORT};
use super::iptables;
use super::nftables::Nftables;
use super::service::{DnsClient, DnsResponder};
use super::sockets::{DNS_QUERY_BATCH, DNS_SOCKET_BACKOFF, LOOPBACK_UDP_TRANSPORT};
use crate::core::dns::{DnsVerdict, MAX_DNS_QUERY_LEN};
use crate::host::error::{Error, failed};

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
        let engine = match nftables {
            Some(_) => (RESOLVER_IP, RESOLVER_PORT).into(),
            None => iptables::resolver_of_engine()?,
        };
        let bound = || {
            let clients = std::net::UdpSocket::bind((RESOLVER_IP, 0))?;
            let to_engine = std::net::UdpSocket::bind((RESOLVER_IP, 0))?;
            to_engine.connect(engine)?;
            clients.set_nonblocking(true)?;
            to_engine.set_nonblocking(true)?;
            io::Result::Ok(EngineDnsSockets { clients, engine: to_engine })
        };
        let sockets = bound().map_err(failed("cannot open DNS sockets in the container"))?;
        let port = sockets.clients.local_addr().map_err(failed("cannot read the DNS socket's port"))?.port();
        match nftables {
            Some(nftables) => nftables.dnat_to(port)?,
            None => iptables::dnat_to(port)?,
        }
        Ok(sockets)
    }

    /// Serves the sockets. Call this on the runtime.
    pub(crate) async fn serve(self, service: Arc<DnsResponder>, dns_client: DnsClient) {
        let sockets =
            UdpSocket::from_std(self.clients).and_then(|clients| Ok((clients, UdpSocket::from_std(self.engine)?)));
        let Ok((clients, engine)) = sockets else { return };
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
                match service.decide(&dns_client, LOOPBACK_UDP_TRANSPORT, query) {
                    DnsVerdict::Answer(answer)
                        if answer.get(DNS_RCODE_OFFSET).is_some_and(|b| b & 0xf != ENGINE_FALLBACK_RCODE) =>
                    {
                        let _ = clients.try_send_to(&answer, client);
                    }
                    DnsVerdict::Drop => {}
                    _ if length > MAX_DNS_QUERY_LEN => {}
                    _ => {
                        let id = [query[0], query[1]];
                        waiting[next] = Some(EngineQuery { client, id });
                        query[DNS_ID_BYTES].copy_from_slice(&(next as u16).to_be_bytes());
                        let _ = engine.try_send(query);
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
                let _ = clients.try_send_to(answer, asked.client);
            }
            yield_now().await;
        }
    }
}

/// Leaves all queries to the engine's resolver again. Call this on a thread in the sandbox's namespace.
pub(super) fn withdraw() -> Result<(), Error> {
    match Nftables::of_engine() {
        Some(nftables) => nftables.withdraw(),
        None => iptables::withdraw(),
    }
}
