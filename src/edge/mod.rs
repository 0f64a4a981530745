//! The edge process: an unprivileged TCP, UDP and ICMP echo proxy for egress and published ports. It terminates
//! connections between containers and the outside in ordinary sockets, and relays their bytes. [`crate::core::edge`]
//! has the protocol between it and the daemon.
//!
//! The process has threads in two network namespaces. One thread in the host's does all the work. The others live in
//! the edge's own namespace, and only create sockets there.
//!
//! ```text
//!   outside <-> socket in the host's namespace <-> relay <-> socket in the edge's <-> TAP
//! ```
//!
//! | file | what is in it |
//! | --- | --- |
//! | `process` | privileges and limits |
//! | `filter` | the seccomp filter |
//! | `inside` | the edge's namespace, and sockets made there in advance |
//! | `link` | the daemon's connection |
//! | `privileged` | what is opened before the privileges are dropped |
//! | `state` | the state of the process |
//! | `run` | the epoll loop |
//! | `orders` | the daemon's orders |
//! | `handover`, `handover_socket` | the change from one edge process to the next |
//! | `shared` | state that TCP, UDP and ping use together |
//! | `socket` | socket helpers |
//! | `numbers` | ids of ingress flows |
//! | `shares` | flow quotas |
//! | `shortages` | what the kernel has refused, for `status` |
//! | `tcp` | TCP connections: setup and teardown |
//! | `listeners` | published TCP ports |
//! | `connection` | one TCP connection |
//! | `keepalive` | TCP keepalives |
//! | `relay` | bytes from one socket to another |
//! | `pipes` | pipes for `splice` |
//! | `datagrams` | UDP flows |
//! | `ports` | their outer sockets |
//! | `inbox`, `outbox` | batches with UDP GRO and GSO |
//! | `returned` | ICMP errors from a socket's error queue |
//! | `ping` | echo requests |
//! | `echo` | ICMP messages |
//! | `failure` | errno values and ICMP errors as `Failure` |

mod connection;
mod datagrams;
mod echo;
mod failure;
mod filter;
mod handover;
mod handover_socket;
mod inbox;
mod inside;
mod keepalive;
mod link;
mod listeners;
mod numbers;
mod orders;
mod outbox;
mod ping;
mod pipes;
mod ports;
mod privileged;
mod process;
mod relay;
mod returned;
mod run;
mod shared;
mod shares;
mod shortages;
mod socket;
mod state;
mod tcp;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Instant;

use datagrams::Datagrams;
use handover_socket::Line;
use inbox::Inbox;
use link::Link;
use listeners::Listeners;
use mio::Poll;
use numbers::Numbers;
use ping::Pings;
use pipes::Pipes;
use privileged::Place;
use process::Identity;
use relay::Tools;
use shared::Shared;
use shares::Shares;
use shortages::Shortages;
use state::Edge;
use tcp::Tcp;

/// File descriptors that no flow may take: the process's own, listeners, the daemon's connection.
const RESERVED: usize = 256;
/// Bytes of the host's memory that are budgeted for each TCP connection. An idle one takes a quarter.
const CONNECTION: usize = 64 << 10;
/// The same for a UDP flow, which takes less than a kilobyte.
const DATAGRAMS: usize = 16 << 10;
/// Half of the ingress flow ids: an id is quarantined for a while after its flow.
const MOST_DATAGRAMS: usize = 1 << 20;

/// The options of `vxmesh edge`.
#[derive(Debug)]
pub struct Settings<'a> {
    /// The path of the unix socket to which a daemon connects.
    pub socket: &'a Path,
    /// The user that the process becomes. `None`: one that no other process has.
    pub user: Option<&'a str>,
    /// Whether to send with UDP GSO (UDP_SEGMENT).
    pub udp_gso: bool,
    /// A connection to the old edge process, which hands over.
    pub old: Option<OwnedFd>,
}

/// Runs the edge process until the daemon stops it, or until it has been without a daemon and flows for a while.
pub fn run(settings: Settings<'_>) -> io::Result<()> {
    // The daemon executes /proc/self/exe, so the process would be named "exe".
    rustix::thread::set_name(c"vxmesh-edge")?;
    let user = Identity::of(settings.user).map_err(io::Error::other)?;
    let memory = process::memory();
    let seed = getrandom::u64().map_err(io::Error::other)?;
    let descriptors = process::raise_descriptors();
    let sockets = ping::open();
    let poll = Poll::new()?;
    let mut old = settings.old.map(Line::new).transpose()?;
    let place = match &mut old {
        Some(line) => Place::take_over(line, user)?,
        None => Place::open(settings.socket, user)?,
    };
    let Place { daemons, namespace, inside, next } = place;
    process::drop_privileges(user);

    let pipes = (descriptors / 32).min(512);
    let flows = descriptors.saturating_sub(RESERVED + inside::SPARE + 2 * pipes) / 2;
    let flows = flows.min(memory / CONNECTION);
    let datagrams = (memory / DATAGRAMS).min(MOST_DATAGRAMS);
    tracing::info!("the edge process is ready for {flows} connections");
    let shared = Shared {
        registry: poll.registry().try_clone()?,
        link: Link::new(daemons, namespace),
        numbers: Numbers::new(seed, next),
        shares: Shares::new(flows, seed),
        shortages: Shortages::default(),
        unwatched: Vec::new(),
        now: Instant::now(),
    };
    let tcp = Tcp::new(Tools::new(Pipes::new(pipes)), seed);
    let mut edge = Edge {
        poll,
        inside,
        tcp,
        listeners: Listeners::new(seed),
        datagrams: Datagrams::new(datagrams, settings.udp_gso, seed),
        inbox: Inbox::new(),
        pings: Pings::new(sockets, seed),
        shared,
        stopped: false,
        next: None,
        full: Vec::new(),
    };
    if let Some(line) = &mut old {
        edge.take_over(line)?;
        tracing::info!("this edge process has taken over from the old one");
    }
    edge.run()
}
