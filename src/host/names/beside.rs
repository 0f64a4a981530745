//! Names in the sandboxes of a container engine, beside the engine's own resolver.
//!
//! The engine's resolver knows the containers of one host. The engine's firewall rules lead questions
//! for 127.0.0.11, port 53, to another port, where its resolver listens. A rule before those leads
//! datagrams to a port of ours: we answer what the cluster knows, and ask the engine's resolver
//! everything else. Port 53 itself stays free for a DNS server in the container.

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
use crate::core::names::{LARGEST_QUESTION, Verdict};
use crate::host::error::{Error, failed};

/// How many questions of a sandbox may wait for the engine. A new question replaces the oldest.
const WAITING: usize = 512;
/// The longest answer that the engine may give.
const LARGEST_ANSWER: usize = 4096;
/// Where a message has its id, and the code of an answer.
const ID: std::ops::Range<usize> = 0..2;
const CODE: usize = 3;
/// The code of our answer to questions that the engine may know more about.
const REFUSED: u8 = 5;

/// The open sockets.
#[derive(Debug)]
pub(crate) struct Sockets {
    /// Receives questions from the sandbox's programs.
    clients: std::net::UdpSocket,
    /// Sends questions to the engine's resolver.
    engine: std::net::UdpSocket,
}

/// A question that the engine has been asked.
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
        let sockets = bound().map_err(failed("names of other hosts are not served"))?;
        let port = sockets.clients.local_addr().map_err(failed("names have no port"))?.port();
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
                    Verdict::Answer(answer) if answer.get(CODE).is_some_and(|b| b & 0xf != REFUSED) => {
                        let _ = clients.try_send_to(&answer, client);
                    }
                    Verdict::Drop => {}
                    _ if length > LARGEST_QUESTION => {}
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

/// Leaves all questions to the engine's resolver again. Call this on a thread in the sandbox's namespace.
pub(super) fn withdraw() -> Result<(), Error> {
    match Nftables::of_engine() {
        Some(nftables) => nftables.withdraw(),
        None => iptables::withdraw(),
    }
}
