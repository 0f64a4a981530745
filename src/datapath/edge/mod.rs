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
//! | `seccomp` | the seccomp filter |
//! | `namespace` | the edge's namespace, and sockets made there in advance |
//! | `link` | the daemon's connection |
//! | `privileged` | what is opened before the privileges are dropped |
//! | `state` | the state of the process |
//! | `run` | the epoll loop |
//! | `orders` | the daemon's orders |
//! | `handover`, `handover_socket` | the change from one edge process to the next |
//! | `shared` | state that TCP, UDP and ping use together |
//! | `socket` | socket helpers |
//! | `flow_ids` | ids of ingress flows |
//! | `descriptors` | file descriptors for published ports and for connections |
//! | `quotas` | flow quotas |
//! | `shortages` | what the kernel has refused, for `status` |
//! | `tcp` | TCP connections: setup and teardown |
//! | `listeners` | published TCP ports |
//! | `connection` | one TCP connection |
//! | `name_gate` | holds bytes back until their server name is judged |
//! | `keepalive` | TCP keepalives, and whether a peer answers |
//! | `source_ports` | source ports of egress TCP connections |
//! | `host_addresses` | which addresses the host has lost |
//! | `relay` | bytes from one socket to another |
//! | `pipes` | pipes for `splice` |
//! | `udp` | UDP flows |
//! | `udp_sockets` | their outer sockets |
//! | `udp_flows`, `udp_activity` | their table; when they expire or are evicted |
//! | `udp_options`, `udp_buffers`, `udp_drops` | options, buffers for bursts, and drop counters of sockets |
//! | `udp_recv`, `udp_send` | batches with UDP GRO and GSO |
//! | `error_queue` | ICMP errors from a socket's error queue |
//! | `ping` | echo requests, and "port unreachable" to the outside |
//! | `icmp_socket` | their raw or datagram sockets |
//! | `ping_sequences` | tells flows apart on a datagram socket |
//! | `echo` | ICMP messages |
//! | `failure` | errno values and ICMP errors as `EgressFailure` |

mod connection;
mod descriptors;
mod echo;
mod error_queue;
mod failure;
mod flow_ids;
mod handover;
mod handover_socket;
mod host_addresses;
mod icmp_socket;
mod keepalive;
mod link;
mod listeners;
mod name_gate;
mod namespace;
mod orders;
mod ping;
mod ping_sequences;
mod pipes;
mod privileged;
mod process;
mod quotas;
mod relay;
mod run;
mod seccomp;
mod shared;
mod shortages;
mod socket;
mod source_ports;
mod state;
mod tcp;
mod udp;
mod udp_activity;
mod udp_buffers;
mod udp_drops;
mod udp_flows;
mod udp_options;
mod udp_recv;
mod udp_send;
mod udp_sockets;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Instant;

use descriptors::DescriptorBudget;
use flow_ids::FlowIdAllocator;
use handover_socket::HandoverSocket;
use link::DaemonLink;
use listeners::PublishedListeners;
use mio::Poll;
use ping::PingProxy;
use pipes::PipePool;
use privileged::PrivilegedResources;
use process::EdgeUser;
use quotas::FlowQuotas;
use relay::RelayBuffers;
use shared::EdgeContext;
use shortages::ShortageTracker;
use source_ports::SourcePortAllocator;
use state::EdgeState;
use tcp::TcpProxy;
use udp::UdpProxy;
use udp_recv::UdpRecvBuffers;

use crate::sys::priority;

/// File descriptors that no flow may take: the process's own, the first listeners, the daemon's connection.
const EDGE_RESERVED_FDS: usize = 256;
/// Bytes of the host's memory that are budgeted for each TCP connection. An idle one takes a quarter.
const MEMORY_PER_TCP_CONNECTION: usize = 64 << 10;
/// Bytes of the host's memory that are budgeted for each UDP flow, which takes less than a kilobyte.
const MEMORY_PER_UDP_FLOW: usize = 16 << 10;
/// Half of the ingress flow ids: an id rests for a while after its flow.
const MAX_UDP_PROXY_FLOWS: usize = 1 << 20;

/// The options of `vxmesh edge`.
#[derive(Debug)]
pub struct EdgeSettings<'a> {
    /// The path of the unix socket to which a daemon connects.
    pub socket: &'a Path,
    /// The user that the process becomes. `None`: one that no other process has.
    pub user: Option<&'a str>,
    /// Whether to send with UDP GSO (UDP_SEGMENT).
    pub udp_gso: bool,
    /// A connection to the old edge process, which hands over.
    pub old: Option<OwnedFd>,
}

/// The main function of the edge process. Opens what needs privileges, drops them, sizes the quotas and runs the event
/// loop. In an upgrade, `settings.old` is a socket to the previous edge process, whose sockets and flows this one
/// inherits.
///
/// Returns when the daemon stops the process, when a successor has taken over, or after a while without a daemon and
/// without flows.
pub fn run(settings: EdgeSettings<'_>) -> io::Result<()> {
    // The daemon executes /proc/self/exe, so the process would be named "exe".
    rustix::thread::set_name(c"vxmesh-edge")?;
    let user = EdgeUser::of(settings.user).map_err(io::Error::other)?;
    let memory_bytes = process::memory();
    let seed = getrandom::u64().map_err(io::Error::other)?;

    // Everything that needs privileges is opened first, or comes from the old edge process.
    let fd_limit = process::raise_descriptors();
    let icmp_sockets = ping::open();
    let poll = Poll::new()?;
    let source_ports = SourcePortAllocator::open();
    let mut old_process = settings.old.map(HandoverSocket::new).transpose()?;
    // `daemons` is the socket to which the daemon connects. `inside` has the sockets that face the containers, in the
    // process's own network `namespace`.
    let PrivilegedResources { daemons, namespace, inside, next: next_flow_id } = match &mut old_process {
        Some(handover) => PrivilegedResources::take_over(handover, user)?,
        None => PrivilegedResources::open(settings.socket, user)?,
    };
    priority::raise_for_forwarding();
    process::drop_privileges(user);

    // The quotas follow from the descriptor limit and the host's memory. TCP connections share their descriptors with
    // published ports, of which there are none yet.
    let max_pipes = max_splice_pipes(fd_limit);
    let descriptors = descriptor_budget(fd_limit, max_pipes, memory_bytes);
    let published_port_sockets = 0;
    let max_connections = descriptors.connections(published_port_sockets);
    let max_udp_flows = (memory_bytes / MEMORY_PER_UDP_FLOW).min(MAX_UDP_PROXY_FLOWS);
    tracing::info!("the edge process is ready for {max_connections} connections");

    let shared = EdgeContext {
        registry: poll.registry().try_clone()?,
        link: DaemonLink::new(daemons, namespace),
        flow_ids: FlowIdAllocator::new(seed, next_flow_id),
        quotas: FlowQuotas::new(max_connections, seed),
        shortages: ShortageTracker::default(),
        unwatched: Vec::new(),
        now: Instant::now(),
    };
    let tcp = TcpProxy::new(RelayBuffers::new(PipePool::new(max_pipes)), source_ports, seed);
    let mut edge = EdgeState {
        poll,
        inside,
        tcp,
        listeners: PublishedListeners::new(seed),
        datagrams: UdpProxy::new(max_udp_flows, memory_bytes, settings.udp_gso, seed),
        inbox: UdpRecvBuffers::new(),
        pings: PingProxy::new(icmp_sockets, seed),
        shared,
        descriptors,
        host_addresses: Default::default(),
        stopped: false,
        next: None,
        full: Vec::new(),
    };

    if let Some(handover) = &mut old_process {
        edge.take_over(handover)?;
        // The inherited published ports take descriptors away from connections.
        edge.fit_connection_quota();
        tracing::info!("the new edge process took over from the old one");
    }
    edge.fit_udp_ports();
    edge.run()
}

/// How many pipes the TCP relay may keep for splice(2). With two descriptors each, they take a sixteenth at most.
fn max_splice_pipes(fd_limit: usize) -> usize {
    (fd_limit / 32).min(512)
}

/// The descriptors for connections and published ports. Set aside are those of the process itself, of sockets that are
/// created in advance, and of the pipes.
fn descriptor_budget(fd_limit: usize, max_pipes: usize, memory_bytes: usize) -> DescriptorBudget {
    let free_fds = fd_limit.saturating_sub(EDGE_RESERVED_FDS + namespace::MAX_SPARE_SOCKETS + 2 * max_pipes);
    DescriptorBudget::new(fd_limit, free_fds, memory_bytes / MEMORY_PER_TCP_CONNECTION)
}
