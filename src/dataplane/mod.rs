//! Hot I/O: one worker thread carries batches of frames between TAPs and UDP sockets.
//! [`crate::core::switch`] decides where each frame goes.
//!
//! The daemon starts the worker ([`Dataplane::start`]), publishes plans in the shared
//! [`ArcSwap`], sends commands and receives events.
//!
//! | file | what is in it |
//! | --- | --- |
//! | [`tap`] | TAP devices, fast and plain |
//! | packet | the interface of a virtual machine's TAP |
//! | [`monitor`] | a virtual machine's TAP, served at a unix socket |
//! | budget | how many bytes a container can have waiting in its TAP |
//! | udp | the underlay's sockets and their options |
//! | mmsg | recvmmsg with UDP_GRO, sendmmsg with UDP_SEGMENT |
//! | answer | what the worker answers, and who may wait for that |
//! | worker, busy_poll | the thread: epoll, turns, commands and events |
//! | forwarder | reads a batch, asks the switch, writes the frames |
//! | layout | how many datagrams the kernel has joined |
//! | flows | the age of flows that the next daemon takes over |
//! | outbox | frames for other hosts: memory, queue, messages |
//! | datagrams | the frames encapsulated, plain or sealed |
//! | sender, gso_paths | sends messages, and remembers which ones the kernel refused |
//! | ports, gro | frames for TAPs: coalescing, checksums, fallbacks |
//! | stalls | which containers take long to receive |
//! | [`edge`] | the socket to the edge process |
//! | peers, [`counters`] | traffic by VTEP, traffic in total, dropped frames |

mod answer;
pub(crate) mod bpf;
mod budget;
mod busy_poll;
pub mod counters;
mod datagrams;
pub mod edge;
mod flows;
mod forwarder;
mod gro;
mod gso_paths;
mod layout;
mod mmsg;
pub mod monitor;
mod outbox;
mod packet;
mod peers;
mod ports;
mod sender;
mod stalls;
pub mod tap;
mod udp;
mod worker;

pub use answer::{Answer, NoWaiting};
pub use udp::never_fragment;
pub use worker::Event;

use std::io;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::SystemTime;

use arc_swap::ArcSwap;
use crossbeam::channel;
use crossbeam::utils::CachePadded;
use socket2::Socket;
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use crate::core::Now;
use crate::core::plan::{Plan, PortId};
use crate::core::seal::{self, Seal};
use crate::core::traffic::Traffic;
use counters::{Counters, Snapshot};
use datagrams::Datagrams;
use forwarder::Forwarder;
use gso_paths::{GsoPaths, GsoTrouble};
use outbox::Outbox;
use sender::Sender;
use tap::Tap;
use udp::Underlay;
use worker::{Command, Worker};

use crate::wire::vxlan::Vni;

/// How to run the data plane.
#[derive(Clone, Debug)]
pub struct Config {
    /// This host's VTEP: VXLAN is sent from and received at this address.
    pub vtep: IpAddr,
    /// The VXLAN port, here and at every peer.
    pub port: u16,
    /// Why UDP_SEGMENT must not be used. `None`: use it where it works.
    pub no_udp_gso: Option<String>,
    /// The seed of all hash tables, from the operating system's randomness.
    pub seed: u64,
    /// The ciphers that this host offers for encrypted networks.
    pub offer: seal::Offer,
    /// Higher at each start of the daemon on this host.
    pub generation: u64,
    /// The session keys are derived from this secret, which comes from the operating system's
    /// randomness and is never used again.
    pub secret: Zeroizing<[u8; 32]>,
    /// The flows that the previous daemon saved with [`Dataplane::save_flows`]; empty if there was
    /// none.
    pub flows: Vec<u8>,
}

/// An offload of the underlay, and whether it is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffloadState {
    /// `udp-gso` or `udp-gro`.
    pub name: &'static str,
    /// Whether it is in use.
    pub active: bool,
    /// Why not; empty if the offload works.
    pub reason: String,
}

/// The lane of the only worker: each worker encrypts with keys of its own lane.
const LANE: u8 = 0;
/// Commands in the queue. If the queue is full, the daemon waits.
const COMMANDS: usize = 64;
/// Probes of other hosts in the queue to the daemon. More are lost.
const PROBES: usize = 256;
/// DNS questions in the queue to the daemon. More are lost.
const QUESTIONS: usize = 1024;
/// Events in the queue to the daemon. More are lost.
const EVENTS: usize = 4096;

/// The running data plane. Dropping it stops the worker.
#[derive(Debug)]
pub struct Dataplane {
    commands: channel::Sender<Command>,
    waker: mio::Waker,
    thread: Option<JoinHandle<()>>,
    counters: Arc<CachePadded<Counters>>,
    /// The VXLAN port. With `seed`, [`Dataplane::rebind`] needs it again.
    port: u16,
    seed: u64,
    receiver: ArcSwap<Socket>,
    no_gso: Option<String>,
    gso_refused: GsoTrouble,
    no_gro: Option<String>,
    restored: (usize, bool),
}

impl Dataplane {
    /// Binds the underlay sockets and starts the worker. The returned channel delivers events. The
    /// worker never waits for it: when the channel is full, events are lost.
    ///
    /// # Errors
    /// A sentence, if the port is taken, the address is not this host's, or the
    /// system is out of descriptors or threads.
    pub fn start(
        config: Config,
        plan: Arc<ArcSwap<Plan>>,
    ) -> io::Result<(Dataplane, mpsc::Receiver<Event>)> {
        let Underlay { receiver, senders, no_gro } =
            Underlay::bind(config.vtep, config.port, config.seed)?;
        let receiver = Arc::new(receiver);
        let counters = Arc::new(CachePadded::new(Counters::default()));
        let gso_refused = GsoTrouble::default();
        let poll = mio::Poll::new()?;
        let waker = mio::Waker::new(poll.registry(), worker::COMMANDS)?;
        let (commands, orders) = channel::bounded(COMMANDS);
        let (events, heard) = mpsc::channel(EVENTS);

        let paths = GsoPaths::new(config.no_udp_gso.is_some(), gso_refused.clone());
        let sender = Sender::new(senders, receiver.clone(), config.port, paths, counters.clone());
        let seal = Seal::new(Now::ZERO, LANE, config.offer, config.generation, *config.secret);
        let outbox = Outbox::new(sender, Datagrams::new(seal), config.seed);
        let mut forwarder = Forwarder::new(outbox, counters.clone(), config.seed);
        let restored = match flows::undated(&config.flows, SystemTime::now()) {
            Some((flows, elapsed)) => forwarder.switch.restore_flows(flows, elapsed, Now::ZERO),
            None => (0, config.flows.is_empty()),
        };
        let worker = Worker::new(forwarder, receiver.clone(), plan, poll, orders, events)?;
        let thread =
            thread::Builder::new().name("vxmesh-worker".into()).spawn(move || worker.run())?;
        let dataplane = Dataplane {
            commands,
            waker,
            thread: Some(thread),
            counters,
            port: config.port,
            seed: config.seed,
            receiver: ArcSwap::new(receiver),
            no_gso: config.no_udp_gso,
            gso_refused,
            no_gro,
            restored,
        };
        Ok((dataplane, heard))
    }

    /// Sends and receives at another address of this host from now on.
    ///
    /// # Errors
    /// As with [`Dataplane::start`]. After an error, the old address stays in use.
    pub fn rebind(&self, vtep: IpAddr) -> io::Result<()> {
        let Underlay { receiver, senders, .. } = Underlay::bind(vtep, self.port, self.seed)?;
        let receiver = Arc::new(receiver);
        self.receiver.store(receiver.clone());
        self.command(Command::Rebind(receiver, senders));
        Ok(())
    }

    /// Hands a TAP to the worker. [`Event::PortGone`] follows if the worker cannot poll the TAP.
    pub fn add_port(&self, id: PortId, tap: Tap) {
        self.command(Command::Add(id, tap));
    }

    /// Takes a TAP back from the worker. Closing the TAP of a slow container may take seconds,
    /// because the kernel first delivers the frames in progress. Hold no lock then.
    #[must_use = "closing the TAP may take seconds: decide where"]
    pub fn remove_port(&self, id: PortId) -> Option<Tap> {
        self.begin_removal(id).wait()
    }

    /// As [`Dataplane::remove_port`], without waiting for the TAP. From now on, another TAP can have the number.
    pub fn begin_removal(&self, id: PortId) -> Answer<Option<Tap>> {
        self.ask(|done| Command::Remove(id, done))
    }

    /// Sets the other hosts. The worker keeps encrypted sessions with those that are wanted.
    pub fn set_peers(&self, config: seal::Config) {
        self.command(Command::SetPeers(Box::new(config)));
    }

    /// Ends all sessions, and derives the keys of new ones from another secret. Call
    /// [`Dataplane::set_peers`] afterwards.
    pub fn renew_keys(&self, generation: u64, secret: Zeroizing<[u8; 32]>) {
        self.command(Command::RenewKeys(generation, secret));
    }

    /// Sends a complete frame of a network to another host's VTEP, as if a container had sent it.
    /// [`Dataplane::hear`] receives the answer to a [`verify`](crate::wire::verify) frame.
    pub fn send(&self, to: IpAddr, vni: Vni, frame: Vec<u8>) {
        self.command(Command::Send(to, vni, frame));
    }

    /// Returns a new channel for returned frames of `network verify`, which replaces the one
    /// before. Frames that do not fit are lost.
    pub fn hear(&self) -> channel::Receiver<Vec<u8>> {
        let (tell, told) = channel::bounded(EVENTS);
        self.command(Command::Hear(tell));
        told
    }

    /// Returns a new channel for DNS questions to a gateway, each with its port. The new channel
    /// replaces the one before. Questions that do not fit are lost.
    pub fn questions(&self) -> mpsc::Receiver<(PortId, Vec<u8>)> {
        let (tell, told) = mpsc::channel(QUESTIONS);
        self.command(Command::Questions(tell));
        told
    }

    /// Returns a new channel for the bytes that other hosts send behind
    /// [`PROBE`](crate::wire::sealed::PROBE). Probes that do not fit are lost.
    pub fn probes(&self) -> mpsc::Receiver<Vec<u8>> {
        let (tell, told) = mpsc::channel(PROBES);
        self.command(Command::Probes(tell));
        told
    }

    /// Writes a complete frame to a TAP.
    pub fn answer(&self, id: PortId, frame: Vec<u8>) {
        self.command(Command::Answer(id, frame));
    }

    /// The state of all sessions with other hosts. Waits for the worker.
    pub fn sessions(&self) -> Vec<seal::SessionReport> {
        self.ask(Command::Sessions).wait()
    }

    /// The datagrams exchanged with each VTEP. Waits for the worker.
    pub fn peer_traffic(&self) -> Vec<(IpAddr, Traffic)> {
        self.ask(Command::PeerTraffic).wait()
    }

    /// The number of open flows through virtual IPs to these backends. Waits for the worker.
    pub fn flows(&self, vni: Vni, backends: &[IpAddr]) -> u64 {
        self.ask(|tell| Command::Flows(vni, backends.to_vec(), tell)).wait()
    }

    /// Ends all flows to these backends. Both ends of each TCP connection get a reset. Does not
    /// wait: the worker needs about a second for a million flows, beside its other work.
    pub fn reset_flows(&self, vni: Vni, backends: &[IpAddr]) {
        self.command(Command::ResetFlows(vni, backends.to_vec()));
    }

    /// Serializes all flows through virtual IPs, for [`Config::flows`] of the next daemon. Waits
    /// for the worker. The flows go on here too.
    pub fn save_flows(&self) -> Vec<u8> {
        flows::dated(&self.ask(Command::SaveFlows).wait(), SystemTime::now())
    }

    /// Ends the worker. Returns its flows as [`Dataplane::save_flows`] does, and all TAPs. If the worker went on,
    /// the next daemon would not know the connections that begin meanwhile.
    pub fn end(&self) -> worker::Left {
        let (flows, taps) = self.ask(Command::End).wait();
        (flows::dated(&flows, SystemTime::now()), taps)
    }

    /// How many flows of [`Config::flows`] were taken over, and whether all could be read.
    pub fn restored_flows(&self) -> (usize, bool) {
        self.restored
    }

    /// Sets the socket to the edge process; `None` if there is none. The worker forgets the flows
    /// of the edge process before.
    pub fn set_edge(&self, link: Option<edge::Link>) {
        self.command(Command::SetEdge(link));
    }

    /// Wakes the worker after a new plan. Without this call, the worker would see the plan only
    /// with the next frame, and flows whose backends are gone would wait for one.
    pub fn replan(&self) {
        // Fails only if the worker has ended.
        let _ = self.waker.wake();
    }

    /// All counters as they are now.
    pub fn counters(&self) -> Snapshot {
        self.counters.snapshot(udp::overflow(&self.receiver.load()))
    }

    /// The offloads of the underlay.
    pub fn offload(&self) -> Vec<OffloadState> {
        let refused = self.gso_refused.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let state = |name, never: Option<&String>, reason: Option<String>| OffloadState {
            name,
            active: never.is_none(),
            reason: reason.or(never.cloned()).unwrap_or_default(),
        };
        vec![
            state("udp-gso", self.no_gso.as_ref(), refused),
            state("udp-gro", self.no_gro.as_ref(), None),
        ]
    }

    fn ask<T>(&self, question: impl FnOnce(channel::Sender<T>) -> Command) -> Answer<T> {
        let (tell, told) = channel::bounded(1);
        self.command(question(tell));
        Answer(told)
    }

    fn command(&self, command: Command) {
        // Both fail only if the worker has ended. Then the command has no purpose.
        let _ = self.commands.send(command);
        let _ = self.waker.wake();
    }
}

impl Drop for Dataplane {
    fn drop(&mut self) {
        self.command(Command::Stop);
        if let Some(thread) = self.thread.take() {
            // A panic of the worker has already been reported.
            let _ = thread.join();
        }
    }
}

/// Why UDP_SEGMENT should not be used on a kernel of this release (as
/// `uname -r` prints it): 7.0 to 7.1.4 corrupt segmented datagrams.
pub fn gso_distrust(release: &str) -> Option<String> {
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(|number| number.parse::<u32>().unwrap_or(0));
    let mut next = || numbers.next().unwrap_or(0);
    let version = (next(), next(), next());
    ((7, 0, 0)..=(7, 1, 4)).contains(&version).then(|| {
        format!("Linux {release} corrupts datagrams that it segments; 7.1.5 has the correction")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_bad_kernels_are_distrusted() {
        for bad in ["7.0", "7.0.0-rc1", "7.0.12-1-amd64", "7.1.4"] {
            assert!(gso_distrust(bad).is_some(), "{bad}");
        }
        for good in ["6.18.44-fc-v657", "7.1.5", "7.10.2", "5.10.0", "unknown", ""] {
            assert_eq!(gso_distrust(good), None, "{good}");
        }
    }
}
