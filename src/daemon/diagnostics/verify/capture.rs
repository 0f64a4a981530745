//! Captures the underlay's UDP traffic with one peer, on an AF_PACKET socket.

use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{io, sync::Arc};

use smoltcp::wire::{IpProtocol, Ipv4Packet, Ipv6Packet, UdpPacket};
use socket2::{Domain, Protocol, Socket, Type};

use crate::host::error::is_timeout_or_eintr;

/// The socket's read timeout, after which the thread checks whether to stop.
const UNDERLAY_READ_TIMEOUT: Duration = Duration::from_millis(20);
/// How long the thread keeps reading queued packets after it was told to stop.
const UNDERLAY_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// SO_RCVBUF, in bytes.
const UNDERLAY_CAPTURE_RCVBUF: usize = 16 << 20;

/// A captured UDP payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CapturedPayload {
    /// Whether the other host has sent it.
    pub(super) inbound: bool,
    /// May hold several datagrams, if captured before GSO or after GRO.
    pub(super) bytes: Vec<u8>,
}

/// A running capture. [`UnderlayCapture::finish`] ends it.
pub(super) struct UnderlayCapture {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<Vec<CapturedPayload>>>,
}

impl UnderlayCapture {
    /// Starts a capture in the calling thread's namespace. Keeps UDP payloads between the addresses
    /// of `here` and `there`, to one of their ports, if `keep` says so. Without `there`, all from and to the port of
    /// `here` count.
    pub(super) fn start(
        here: SocketAddr,
        there: Option<SocketAddr>,
        keep: impl Fn(&[u8]) -> bool + Send + 'static,
    ) -> io::Result<UnderlayCapture> {
        // SOCK_DGRAM strips the link-layer header, so packets start with the IP header on any link: see packet(7).
        let all_protocols = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
        let socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(all_protocols))?;
        socket.set_read_timeout(Some(UNDERLAY_READ_TIMEOUT))?;
        // Best effort: the kernel caps this at net.core.rmem_max.
        let _ = socket.set_recv_buffer_size(UNDERLAY_CAPTURE_RCVBUF);

        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = thread::Builder::new().name("vxmesh-capture".into()).spawn(move || {
            read_until_stopped(socket, &stopped, &|packet| {
                vxlan_payload(packet, here, there).filter(|payload| keep(&payload.bytes))
            })
        })?;
        Ok(UnderlayCapture { stop, thread })
    }

    /// Ends the capture, and returns what it has kept, in order.
    pub(super) fn finish(self) -> io::Result<Vec<CapturedPayload>> {
        self.stop.store(true, Relaxed);
        self.thread.join().unwrap_or_else(|_| Err(io::Error::other("the capture thread panicked")))
    }
}

/// Reads packets until `stop` is set, and returns the payloads that `select` finds in them.
fn read_until_stopped(
    mut socket: Socket,
    stop: &AtomicBool,
    select: &dyn Fn(&[u8]) -> Option<CapturedPayload>,
) -> io::Result<Vec<CapturedPayload>> {
    let mut payloads = Vec::new();
    let mut packet = vec![0; 1 << 17];

    // Packets from before the stop may still be queued. Drain with a deadline, since other traffic can keep the socket
    // from ever becoming empty.
    let mut drain_until = None;
    while drain_until.is_none_or(|deadline| Instant::now() < deadline) {
        if drain_until.is_none() && stop.load(Relaxed) {
            drain_until = Some(Instant::now() + UNDERLAY_DRAIN_TIMEOUT);
        }

        match socket.read(&mut packet) {
            Ok(len) => payloads.extend(select(&packet[..len])),
            Err(error) if !is_timeout_or_eintr(&error) => return Err(error),
            // A read timeout means that the queue is empty, which ends the capture only after the stop.
            Err(_) if drain_until.is_some() => break,
            Err(_) => {}
        }
    }
    Ok(payloads)
}

/// Extracts the UDP payload and the direction of a captured IP packet, if it travels between this host's VXLAN socket
/// `here` and the peer's, `there`. `there` is `None` if NAT hides the peer's address.
fn vxlan_payload(packet: &[u8], here: SocketAddr, there: Option<SocketAddr>) -> Option<CapturedPayload> {
    let (from, to, payload) = parse_udp(packet)?;

    let inbound = match there {
        Some(there) => {
            // VXLAN source ports vary, so the sender is matched by its IP address only.
            let is_to_peer = from.ip() == here.ip() && to == there;
            let is_from_peer = from.ip() == there.ip() && to == here;
            if !is_to_peer && !is_from_peer {
                return None;
            }
            !is_to_peer
        }
        None => {
            // The peer may be at any address, so all traffic of the local VXLAN port counts.
            if from.port() != here.port() && to.port() != here.port() {
                return None;
            }
            to == here
        }
    };
    Some(CapturedPayload { inbound, bytes: payload.to_vec() })
}

/// The source, destination and payload of an IPv4 or IPv6 packet, if it is a UDP datagram.
fn parse_udp(packet: &[u8]) -> Option<(SocketAddr, SocketAddr, &[u8])> {
    let ip_version = packet.first()? >> 4;
    let (source, destination, protocol, payload): (IpAddr, IpAddr, _, _) = match ip_version {
        4 => {
            let ip = Ipv4Packet::new_checked(packet).ok()?;
            (ip.src_addr().into(), ip.dst_addr().into(), ip.next_header(), ip.payload())
        }
        6 => {
            let ip = Ipv6Packet::new_checked(packet).ok()?;
            (ip.src_addr().into(), ip.dst_addr().into(), ip.next_header(), ip.payload())
        }
        _ => return None,
    };
    if protocol != IpProtocol::Udp {
        return None;
    }

    let udp = UdpPacket::new_checked(payload).ok()?;
    Some((SocketAddr::new(source, udp.src_port()), SocketAddr::new(destination, udp.dst_port()), udp.payload()))
}
