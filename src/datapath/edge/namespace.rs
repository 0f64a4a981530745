//! The edge's own network namespace, and the sockets in it.
//!
//! A socket belongs to the network namespace of the thread that created it. Threads in the namespace therefore create
//! sockets in advance, and the relaying thread takes them without a system call.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;
use std::time::Duration;

use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{Ipv4RecvTtl, Ipv6RecvHopLimit, UdpGroSegment};
use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_recv_buffer_size_force};
use rustix::net::{SocketType, bind, listen, sockopt};

use super::process::{EdgeUser, drop_privileges};
use super::socket;
use super::udp_drops::DropMeter;
use super::udp_options::receive_marks;
use crate::core::edge::{EDGE_FLOW_PORT, EDGE_INGRESS_SOURCE_PORT, EDGE_V4, EDGE_V6, UDP_BURST_BUFFER};

/// Sockets that are passed between threads at once: the supplying thread wakes up once for each batch.
const SPARE_SOCKET_BATCH: usize = 32;
/// The most spare sockets, of both families: for each, a batch in stock, one in the channel, and one being made.
pub(super) const MAX_SPARE_SOCKETS: usize = 2 * 3 * SPARE_SOCKET_BATCH;

/// One address family's sockets in the edge's namespace.
#[derive(Debug)]
pub(super) struct InnerSockets {
    /// Accepts the containers' egress connections.
    pub(super) listener: OwnedFd,
    /// Receives and sends all UDP of containers.
    pub(super) datagrams: OwnedFd,
    pub(super) drops: DropMeter,
    socket_batches: Receiver<Vec<OwnedFd>>,
    spare_sockets: Vec<OwnedFd>,
}

impl InnerSockets {
    /// Starts the thread that supplies sockets. It inherits the caller's namespace.
    fn new(address: IpAddr, sockets: InnerSocketPair, user: EdgeUser) -> io::Result<InnerSockets> {
        let [listener, datagrams] = sockets;
        // The sockets may come from a handover, with other options.
        socket::prepare_tcp(&listener)?;
        receive_marks(&datagrams, address.is_ipv6())?;
        let drops = DropMeter::new(&datagrams);
        let (batches, socket_batches) = mpsc::sync_channel(1);
        let builder = thread::Builder::new().name("edge-sockets".into());
        builder.spawn(move || {
            drop_privileges(user);
            supply(address, &batches);
        })?;
        Ok(InnerSockets { listener, datagrams, drops, socket_batches, spare_sockets: Vec::new() })
    }

    /// A socket that is ready to connect to a flow's address. `None` where the process has no
    /// descriptors left.
    pub(super) fn take_socket(&mut self) -> Option<OwnedFd> {
        if self.spare_sockets.is_empty() {
            self.spare_sockets = self.socket_batches.recv_timeout(Duration::from_secs(1)).ok()?;
        }
        self.spare_sockets.pop()
    }
}

/// The listener and the datagram socket of one address family.
type InnerSocketPair = [OwnedFd; 2];

/// Creates the namespace. Returns a descriptor of it, and the sockets for IPv4 and IPv6.
pub(super) fn open(user: EdgeUser) -> io::Result<(File, Vec<InnerSockets>)> {
    open_by(create, user)
}

/// Moves the calling thread into a new namespace, and opens the sockets there.
fn create() -> io::Result<(File, Vec<InnerSocketPair>)> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    let namespace = File::open("/proc/thread-self/ns/net")?;
    let [v4, v6] = [EDGE_V4.into(), EDGE_V6.into()].map(sockets);
    // A host without IPv6 has one family.
    Ok((namespace, [Some(v4?), v6.ok()].into_iter().flatten().collect()))
}

/// Enters the namespace of the old edge process, and takes over its sockets.
pub(super) fn enter(
    namespace: File,
    sockets: Vec<InnerSocketPair>,
    user: EdgeUser,
) -> io::Result<(File, Vec<InnerSockets>)> {
    let enter = || {
        setns(&namespace, CloneFlags::CLONE_NEWNET)?;
        Ok((namespace, sockets))
    };
    open_by(enter, user)
}

/// Enters a namespace with a new thread, which stays there.
fn open_by(
    enter: impl FnOnce() -> io::Result<(File, Vec<InnerSocketPair>)> + Send + 'static,
    user: EdgeUser,
) -> io::Result<(File, Vec<InnerSockets>)> {
    let (ready, opened) = mpsc::sync_channel(1);
    let builder = thread::Builder::new().name("edge-inside".into());
    builder.spawn(move || {
        // Threads that are started here live in the namespace too.
        let result = enter().and_then(|(namespace, sockets)| {
            disable_timestamp_offsets();
            let addresses = [EDGE_V4.into(), EDGE_V6.into()].into_iter();
            let inside = addresses.zip(sockets).map(|(at, sockets)| InnerSockets::new(at, sockets, user));
            Ok((namespace, inside.collect::<io::Result<_>>()?))
        });

        drop_privileges(user);
        // The receiver waits for exactly this.
        let _ = ready.send(result);
    })?;
    opened.recv().map_err(io::Error::other)?
}

/// Turns off the random offset of TCP timestamps (`tcp_timestamps=2`). A container may still have a connection in
/// TIME_WAIT when the client reuses its port. It accepts the new SYN at once if the timestamps go on; with random ones,
/// the client often waits for a second.
fn disable_timestamp_offsets() {
    if let Err(e) = fs::write("/proc/sys/net/ipv4/tcp_timestamps", "2") {
        tracing::info!("cannot set net.ipv4.tcp_timestamps, so clients that reuse a port may be delayed: {e}");
    }
}

fn sockets(address: IpAddr) -> io::Result<InnerSocketPair> {
    let listener = bound(address, EDGE_FLOW_PORT, SocketType::STREAM)?;
    listen(&listener, 4096)?;
    let datagrams = bound(address, EDGE_FLOW_PORT, SocketType::DGRAM)?;
    match address {
        IpAddr::V4(_) => setsockopt(&datagrams, Ipv4RecvTtl, &true)?,
        IpAddr::V6(_) => setsockopt(&datagrams, Ipv6RecvHopLimit, &true)?,
    }
    // UDP_GRO came with Linux 5.0.
    let _ = setsockopt(&datagrams, UdpGroSegment, &true);
    // All containers share this socket, so it needs room for bursts. SO_RCVBUFFORCE exceeds net.core.rmem_max.
    if set_socket_recv_buffer_size_force(&datagrams, UDP_BURST_BUFFER).is_err() {
        set_socket_recv_buffer_size(&datagrams, UDP_BURST_BUFFER)?;
    }
    Ok([listener, datagrams])
}

/// Makes sockets until the receiver of the channel is gone.
fn supply(address: IpAddr, batches: &SyncSender<Vec<OwnedFd>>) {
    loop {
        let sockets = (0..SPARE_SOCKET_BATCH).map(|_| bound(address, EDGE_INGRESS_SOURCE_PORT, SocketType::STREAM));
        let Ok(batch) = sockets.collect() else {
            // There are no descriptors for the moment.
            thread::sleep(Duration::from_millis(100));
            continue;
        };
        if batches.send(batch).is_err() {
            return;
        }
    }
}

/// A socket bound to the edge's address. That needs IP_FREEBIND, because the daemon configures the interface later.
fn bound(address: IpAddr, port: u16, kind: SocketType) -> io::Result<OwnedFd> {
    let socket = socket::open(address.is_ipv6(), kind)?;
    // Applies to IPv6 too. IPV6_FREEBIND came with Linux 4.15.
    sockopt::set_ip_freebind(&socket, true)?;
    if kind == SocketType::STREAM {
        sockopt::set_socket_reuseaddr(&socket, true)?;
        // Without SO_REUSEPORT, Linux 6.18 compares a new socket with every socket of the port.
        sockopt::set_socket_reuseport(&socket, true)?;
        socket::prepare_tcp(&socket)?;
    }
    bind(&socket, &SocketAddr::new(address, port))?;
    Ok(socket)
}
