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

use super::address::{ADDRESS, PORT};
use super::iptables;
use super::nftables::Nftables;
use super::service::{Asker, Service};
use super::sockets::{BATCH, DATAGRAM, PAUSE};
use crate::core::dns::{DnsVerdict, MAX_DNS_QUERY_LEN};
use crate::host::error::{Error, failed};

/// How many queries of a sandbox may wait for the engine. A new query replaces the oldest.
const WAITING: usize = 512;
/// The longest answer that the engine may give.
const LARGEST_ANSWER: usize = 4096;
/// The offsets of the ID and of RCODE's byte in the DNS header (RFC 1035, section 4.1.1).
const ID: std::ops::Range<usize> = 0..2;
const CODE: usize = 3;
/// Our RCODE for queries that the engine may know more about.
const REFUSED: u8 = 5;

#[derive(Debug)]
pub(crate) struct Sockets {
    /// Receives queries from the sandbox's processes.
    clients: std::net::UdpSocket,
    /// Sends queries to the engine's resolver.
    engine: std::net::UdpSocket,
}

/// A query that was forwarded to the engine. Its index in the table replaces `id` on the wire.
#[derive(Clone, Copy)]
struct Asked {
    client: SocketAddr,
    id: [u8; 2],
}

impl Sockets {
    /// Opens the sockets. Call this on a thread in the sandbox's namespace.
    pub(crate) fn open() -> Result<Sockets, Error> {
        let nftables = Nftables::of_engine();
        let engine = match nftables {
            Some(_) => (ADDRESS, PORT).into(),
            None => iptables::resolver_of_engine()?,
        };
        let bound = || {
            let clients = std::net::UdpSocket::bind((ADDRESS, 0))?;
            let to_engine = std::net::UdpSocket::bind((ADDRESS, 0))?;
            to_engine.connect(engine)?;
            clients.set_nonblocking(true)?;
            to_engine.set_nonblocking(true)?;
            io::Result::Ok(Sockets { clients, engine: to_engine })
        };
        let sockets = bound().map_err(failed("cannot open DNS sockets in the container"))?;
        let port = sockets.clients.local_addr().map_err(failed("cannot read the DNS socket's port"))?.port();
        match nftables {
            Some(nftables) => nftables.lead_to(port)?,
            None => iptables::lead_to(port)?,
        }
        Ok(sockets)
    }

    /// Serves the sockets. Call this on the runtime.
    pub(crate) async fn serve(self, service: Arc<Service>, asker: Asker) {
        let sockets =
            UdpSocket::from_std(self.clients).and_then(|clients| Ok((clients, UdpSocket::from_std(self.engine)?)));
        let Ok((clients, engine)) = sockets else { return };
        let mut waiting: Vec<Option<Asked>> = vec![None; WAITING];
        let mut next = 0;
        let mut buffer = vec![0; LARGEST_ANSWER];
        loop {
            let ready = tokio::select! {
                ready = clients.readable() => ready,
                ready = engine.readable() => ready,
            };
            if ready.is_err() {
                sleep(PAUSE).await;
            }
            for _ in 0..BATCH {
                let Ok((length, client)) = clients.try_recv_from(&mut buffer) else { break };
                let question = &mut buffer[..length];
                match service.decide(&asker, DATAGRAM, question) {
                    DnsVerdict::Answer(answer) if answer.get(CODE).is_some_and(|b| b & 0xf != REFUSED) => {
                        let _ = clients.try_send_to(&answer, client);
                    }
                    DnsVerdict::Drop => {}
                    _ if length > MAX_DNS_QUERY_LEN => {}
                    _ => {
                        let id = [question[0], question[1]];
                        waiting[next] = Some(Asked { client, id });
                        question[ID].copy_from_slice(&(next as u16).to_be_bytes());
                        let _ = engine.try_send(question);
                        next = (next + 1) % WAITING;
                    }
                }
            }
            for _ in 0..BATCH {
                let Ok(length) = engine.try_recv(&mut buffer) else { break };
                let answer = &mut buffer[..length];
                let Some(id) = answer.get(ID) else { continue };
                let index = usize::from(u16::from_be_bytes([id[0], id[1]]));
                let Some(asked) = waiting.get_mut(index).and_then(Option::take) else { continue };
                answer[ID].copy_from_slice(&asked.id);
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
