//! The underlay's UDP sockets, and their options.
//!
//! One socket receives at the VTEP's address and the VXLAN port. It is never connected, because peers vary their source
//! port. A pool of sockets sends. RFC 7348 section 5 recommends to hash the inner flow into the source port, so that
//! ECMP and RSS spread flows. UDP_SEGMENT only works with the socket's own source port, so each port has a socket.
//!
//! With several workers, each shard owns a receiving socket ([`steering`]). All shards share the
//! sending ones ([`source_ports`](super::source_ports)).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::net::sockopt;
use socket2::{Domain, Protocol, Socket, Type};

use super::fallback::KernelFeature;
use super::source_ports::SourcePorts;
use super::steering;
use crate::core::shard::ShardId;

/// How many source ports a host with one worker uses.
pub(super) const VXLAN_SOURCE_PORTS: usize = 16;
/// How many source ports a host with several workers uses for each receiving shard.
pub(super) const SOURCE_PORTS_PER_SHARD: usize = 4;
/// The index of the sending socket that has the VXLAN port itself: the receiving one.
pub(super) const VXLAN_PORT_SOCKET: usize = usize::MAX;
/// SO_RCVBUF and SO_SNDBUF: some hundred GRO messages of 64 KiB. This is as much as others can send at full speed while
/// the worker waits for its CPU.
pub const UNDERLAY_SOCKET_BUFFER: libc::c_int = 16 << 20;

/// Returns the timestamp of the last datagram read. The libc crate lacks this constant.
const SIOCGSTAMPNS: libc::Ioctl = 0x8907;

/// Accepts a zero UDP checksum over IPv6. The libc crate lacks this constant.
const UDP_NO_CHECK6_RX: libc::c_int = 102;

/// All sockets of one VTEP.
#[derive(Debug)]
pub(super) struct UnderlaySockets {
    /// Receive VXLAN, one for each shard.
    pub(super) receivers: Vec<Arc<Socket>>,
    /// Send VXLAN.
    pub(super) senders: Arc<SourcePorts>,
    /// Sends probes to the VXLAN ports of other hosts. It is one socket.
    pub(super) prober: Arc<SourcePorts>,
    /// Why UDP_GRO is off. `None` if it is on.
    pub(super) no_gro: Option<String>,
}

impl UnderlaySockets {
    /// Binds all sockets in the calling thread's network namespace. Fails if another socket has the
    /// VXLAN port. `grouped`: the host has several workers.
    pub(super) fn bind(vtep: IpAddr, port: u16, seed: u64, grouped: bool) -> io::Result<UnderlaySockets> {
        UnderlaySockets::reuse_or_bind(SocketAddr::new(vtep, port), seed, grouped, Vec::new())
    }

    /// Sets up the UDP sockets with which this host receives VXLAN at `at`, and sends it.
    ///
    /// `inherited` are the previous daemon's receiving sockets. They are reused, so that a restart loses no queued
    /// datagram, unless their address, port or number is wrong. `grouped` means that the host has several workers: each
    /// shard then has its own receiving socket in one SO_REUSEPORT group. `seed` is the randomness for choosing source
    /// ports.
    pub(super) fn reuse_or_bind(
        at: SocketAddr,
        seed: u64,
        grouped: bool,
        inherited: Vec<Socket>,
    ) -> io::Result<UnderlaySockets> {
        let receivers = reuse_or_bind_receivers(at, grouped, inherited)?;

        let vtep = at.ip();
        // One BPF program for the whole group delivers each datagram to the socket of its shard.
        if grouped && let Err(e) = steering::attach(&receivers[0], vtep) {
            tracing::info!("the kernel cannot steer datagrams, so workers pass them to each other: {e}");
            KernelFeature::ReuseportSteering.record_missing(&e);
        }
        for receiver in &receivers {
            set_receiving(receiver, vtep)?;
        }
        let no_gro = enable_gro(&receivers).err();

        // Flows are spread over many source ports, each with a socket. Path probes have one more socket.
        let senders = SourcePorts::bind(vtep, seed, flow_sockets(grouped), open_sender);
        let probe_seed = !seed;
        let prober = Arc::new(SourcePorts::bind(vtep, probe_seed, 1, open_prober));

        let receivers = receivers.into_iter().map(Arc::new).collect();
        Ok(UnderlaySockets { receivers, senders: senders.into(), prober, no_gro })
    }
}

/// Returns the `inherited` sockets if there is one for each shard and all are bound to `at`, and otherwise new ones.
fn reuse_or_bind_receivers(at: SocketAddr, grouped: bool, inherited: Vec<Socket>) -> io::Result<Vec<Socket>> {
    let shards = if grouped { ShardId::COUNT } else { 1 };
    let is_reusable = inherited.len() == shards
        && inherited.iter().all(|socket| socket.local_addr().is_ok_and(|bound| bound.as_socket() == Some(at)));
    if is_reusable {
        return Ok(inherited);
    }

    // Close the old sockets first, because they may occupy the port.
    drop(inherited);
    bind_receivers(at, grouped).map_err(|e| explain(at, &e))
}

/// Sets UDP_GRO. The error is a message for the user: the sockets work without it, only more slowly.
fn enable_gro(receivers: &[Socket]) -> Result<(), String> {
    for receiver in receivers {
        if let Err(e) = set(receiver, libc::SOL_UDP, libc::UDP_GRO, 1) {
            KernelFeature::UdpGro.record_missing(&e);
            return Err(format!("the kernel does not coalesce received datagrams (UDP_GRO): {e}"));
        }
    }
    Ok(())
}

/// How many sending sockets flows are spread over.
fn flow_sockets(grouped: bool) -> usize {
    if grouped { SOURCE_PORTS_PER_SHARD * ShardId::COUNT } else { VXLAN_SOURCE_PORTS }
}

fn bind_receivers(at: SocketAddr, grouped: bool) -> io::Result<Vec<Socket>> {
    // The first socket binds without SO_REUSEPORT, or a second daemon would share the port.
    let mut receivers = vec![socket(at)?];
    if grouped {
        receivers[0].set_reuse_port(true)?;
        let bound = receivers[0].local_addr()?;
        for _ in ShardId::of_containers() {
            let next = unbound(at)?;
            next.set_reuse_port(true)?;
            next.bind(&bound)?;
            receivers.push(next);
        }
    }
    Ok(receivers)
}

fn set_receiving(receiver: &Socket, vtep: IpAddr) -> io::Result<()> {
    set_buffer(receiver, libc::SO_RCVBUFFORCE, libc::SO_RCVBUF);
    set_sending(receiver, vtep)?;
    if vtep.is_ipv4() {
        return set(receiver, libc::IPPROTO_IP, libc::IP_RECVTOS, 1);
    }
    set(receiver, libc::IPPROTO_IPV6, libc::IPV6_RECVTCLASS, 1)?;
    // RFC 7348 section 5 tells senders to leave the checksum out. The inner packet has its own.
    set(receiver, libc::IPPROTO_UDP, UDP_NO_CHECK6_RX, 1)
}

/// Datagrams that the kernel dropped because the receive socket was full.
pub(super) fn overflow(receiver: &Socket) -> u64 {
    let mut info = [0u32; 16];
    let mut len = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes to `info`, which is that long.
    let result = unsafe {
        libc::getsockopt(
            receiver.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            info.as_mut_ptr().cast(),
            &raw mut len,
        )
    };
    if result < 0 {
        KernelFeature::SocketDrops.record_missing(&io::Error::last_os_error());
        return 0;
    }
    info[libc::SK_MEMINFO_DROPS as usize].into()
}

/// The bytes of a socket's datagrams that the interface has not sent yet, with the kernel's overhead (SIOCOUTQ).
pub(super) fn send_backlog(socket: &Socket) -> usize {
    let mut bytes: libc::c_int = 0;
    // SAFETY: this request writes one int, which outlives the call. After an error, it stays 0.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    usize::try_from(bytes).unwrap_or(0)
}

/// Why the kernel has no UDP GSO. `None` if it has.
///
/// Only the socket option tells. Before Linux 4.18, sendmsg ignores the control message UDP_SEGMENT without an error,
/// and a whole burst leaves as one datagram.
pub fn gso_unsupported() -> Option<String> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None);
    let error = socket.and_then(|socket| set(&socket, libc::SOL_UDP, libc::UDP_SEGMENT, 0)).err()?;
    KernelFeature::UdpGso.record_missing(&error);
    Some(format!("the kernel does not segment datagrams (UDP_SEGMENT): {error}"))
}

/// Probes each optional feature of the underlay's sockets, so that [`fallback`](super::fallback) knows the missing
/// ones. Call this in an empty network namespace.
pub fn try_underlay() {
    gso_unsupported();
    if let Ok(underlay) = UnderlaySockets::bind([0; 4].into(), 0, 0, true) {
        overflow(&underlay.receivers[0]);
    }
}

/// Why UDP_SEGMENT should not be used on a kernel of this release (as
/// `uname -r` prints it): 7.0 to 7.1.4 corrupt segmented datagrams.
pub fn gso_distrust(release: &str) -> Option<String> {
    let version = super::fallback::kernel_version(release);
    if !([7, 0, 0]..=[7, 1, 4]).contains(&version) {
        return None;
    }
    Some(format!("Linux {release} corrupts datagrams when it segments them; Linux 7.1.5 fixes this"))
}

/// The queueing delay of the last datagram read.
pub(super) fn queueing_delay(receiver: &Socket) -> Duration {
    // SAFETY: timespec is two integers for which 0 is a value.
    let mut stamp: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: SIOCGSTAMPNS writes one timespec, which outlives the call.
    let result = unsafe { libc::ioctl(receiver.as_raw_fd(), SIOCGSTAMPNS, &raw mut stamp) };
    if result < 0 {
        return Duration::ZERO;
    }
    let arrived = Duration::new(stamp.tv_sec as u64, stamp.tv_nsec as u32);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.saturating_sub(arrived)
}

/// The kernel's path MTU to a VTEP (IP_MTU), which it knows from the route and from ICMP errors.
pub(super) fn path_mtu(vtep: SocketAddr) -> io::Result<u16> {
    // The kernel reports the MTU of connected sockets only.
    let probe = Socket::new(Domain::for_address(vtep), Type::DGRAM, None)?;
    probe.connect(&vtep.into())?;
    let mtu = if vtep.is_ipv4() { sockopt::ip_mtu(&probe)? } else { sockopt::ipv6_mtu(&probe)? };
    Ok(u16::try_from(mtu).unwrap_or(u16::MAX))
}

fn socket(at: SocketAddr) -> io::Result<Socket> {
    let socket = unbound(at)?;
    socket.bind(&at.into())?;
    Ok(socket)
}

fn unbound(at: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(at), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_nonblocking(true)?;
    // The daemon may start before the host has its address. IP_FREEBIND holds for IPv6 too; IPV6_FREEBIND needs Linux
    // 4.15.
    socket.set_freebind_v4(true)?;
    if at.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    Ok(socket)
}

fn open_sender(at: SocketAddr) -> io::Result<Socket> {
    let socket = unbound(at)?;
    // Nothing is read from this socket, so the receive buffer is as small as the kernel allows.
    socket.set_recv_buffer_size(1)?;
    set_sending(&socket, at.ip())?;
    Ok(socket)
}

fn open_prober(at: SocketAddr) -> io::Result<Socket> {
    let socket = unbound(at)?;
    never_fragment(&socket, at.ip())?;
    Ok(socket)
}

/// Sets the options of a socket that sends VXLAN.
fn set_sending(socket: &Socket, vtep: IpAddr) -> io::Result<()> {
    set_buffer(socket, libc::SO_SNDBUFFORCE, libc::SO_SNDBUF);
    allow_fragmentation(socket, vtep, false)
}

/// Allows fragmentation of datagrams above the path MTU, or makes them fail with EMSGSIZE. Failing is the rule: the
/// container gets an ICMP error. That does not help below IPv6's minimum MTU. `ip` must be of the socket's family.
pub(super) fn allow_fragmentation(socket: &Socket, ip: IpAddr, may: bool) -> io::Result<()> {
    set_pmtu_discovery(socket, ip, if may { libc::IP_PMTUDISC_WANT } else { libc::IP_PMTUDISC_DO })
}

/// Makes a socket send packets unfragmented, even if the kernel believes that they are larger than
/// the path MTU. Probes that measure the path MTU need this. `ip` must be of the socket's family.
pub fn never_fragment(socket: &Socket, ip: IpAddr) -> io::Result<()> {
    set_pmtu_discovery(socket, ip, libc::IP_PMTUDISC_PROBE)
}

/// Sets IP_MTU_DISCOVER or IPV6_MTU_DISCOVER, whose modes have the same numbers.
fn set_pmtu_discovery(socket: &Socket, ip: IpAddr, mode: libc::c_int) -> io::Result<()> {
    if ip.is_ipv4() {
        return set(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, mode);
    }
    set(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, mode)?;
    set(socket, libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, (mode != libc::IP_PMTUDISC_WANT).into())
}

/// Sets a buffer's size: beyond `net.core.rmem_max` or `wmem_max` with CAP_NET_ADMIN, otherwise up to that limit. A
/// smaller buffer works too.
fn set_buffer(socket: &Socket, force: libc::c_int, plain: libc::c_int) {
    if set(socket, libc::SOL_SOCKET, force, UNDERLAY_SOCKET_BUFFER).is_err() {
        let _ = set(socket, libc::SOL_SOCKET, plain, UNDERLAY_SOCKET_BUFFER);
    }
}

/// setsockopt(2) with an int.
pub(super) fn set(socket: &Socket, level: libc::c_int, option: libc::c_int, value: libc::c_int) -> io::Result<()> {
    // SAFETY: the kernel reads one int from the pointer, which outlives the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            level,
            option,
            (&raw const value).cast(),
            size_of_val(&value) as libc::socklen_t,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn explain(at: SocketAddr, error: &io::Error) -> io::Error {
    let advice = match error.kind() {
        io::ErrorKind::AddrInUse => {
            ": the port is in use; stop the other daemon, remove the kernel's vxlan device, or choose another data port"
        }
        _ => "",
    };
    io::Error::new(error.kind(), format!("cannot listen for VXLAN on {at}: {error}{advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn source_ports_are_distinct_and_dynamic() {
        let underlay = UnderlaySockets::bind(HERE, 0, 1, false).unwrap();
        let port = |socket: &Socket| socket.local_addr().unwrap().as_socket().unwrap().port();
        let mut ports: Vec<u16> =
            (0..VXLAN_SOURCE_PORTS).map(|n| underlay.senders.with(n, &underlay.receivers[0], port)).collect();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), VXLAN_SOURCE_PORTS);
        assert!(ports.iter().all(|p| *p >= 49152));
    }

    #[test]
    fn datagrams_over_ipv6_need_no_checksum() {
        /// Sends without a checksum.
        const UDP_NO_CHECK6_TX: libc::c_int = 101;
        let here = IpAddr::V6(std::net::Ipv6Addr::LOCALHOST);
        let underlay = UnderlaySockets::bind(here, 0, 5, false).unwrap();
        let sender = socket(SocketAddr::new(here, 0)).unwrap();
        set(&sender, libc::IPPROTO_UDP, UDP_NO_CHECK6_TX, 1).unwrap();
        sender.send_to(b"frame", &underlay.receivers[0].local_addr().unwrap()).unwrap();
        // The loopback delivers before `send_to` returns.
        let mut buffer = [std::mem::MaybeUninit::uninit(); 9];
        assert_eq!(underlay.receivers[0].recv(&mut buffer).unwrap(), 5);
    }

    #[test]
    fn a_taken_port_is_refused_with_a_sentence() {
        for (ours, theirs) in [(false, false), (false, true), (true, false), (true, true)] {
            let first = UnderlaySockets::bind(HERE, 0, 2, ours).unwrap();
            let port = first.receivers[0].local_addr().unwrap().as_socket().unwrap().port();
            let error = UnderlaySockets::bind(HERE, port, 3, theirs).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
            assert!(error.to_string().contains("the port is in use"), "{error}");
        }
    }

    #[test]
    fn the_kernel_gives_each_datagram_to_its_group() {
        use crate::wire::sealed::{self, Header};
        for here in [HERE, std::net::Ipv6Addr::LOCALHOST.into()] {
            let UnderlaySockets { receivers, senders, .. } = UnderlaySockets::bind(here, 0, 8, true).unwrap();
            let arrives = |sender: &Socket, datagram: &[u8], at: ShardId| {
                let receiver = &receivers[at.index()];
                receiver.set_nonblocking(false).unwrap();
                receiver.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
                sender.send_to(datagram, &receiver.local_addr().unwrap()).unwrap();
                let got = receiver.recv(&mut [std::mem::MaybeUninit::uninit(); 64]);
                assert_eq!(got.ok(), Some(datagram.len()), "{datagram:?} at {at:?}");
            };
            for n in 0..SOURCE_PORTS_PER_SHARD * ShardId::COUNT {
                let sender = &senders.with(n, &receivers[0], Socket::try_clone).unwrap();
                arrives(sender, &[8, 0, 0, 0, 0, 0, 1, 0], ShardId::numbered(n));
                let header = Header { lane: (n * 37) as u8, index: 1_000_003 * n as u32, counter: 0 };
                arrives(sender, &header.bytes(), crate::core::seal::opener(&header));
                arrives(sender, &[sealed::INITIATION; 9], ShardId::COMMON);
                arrives(sender, &[sealed::PROBE; 10], ShardId::COMMON);
                arrives(sender, &[], ShardId::COMMON);
            }
        }
    }

    #[test]
    fn an_address_is_bound_before_the_host_has_it() {
        for vtep in ["192.0.2.1", "2001:db8::1"].map(|text| text.parse::<IpAddr>().unwrap()) {
            let underlay = UnderlaySockets::bind(vtep, 0, 4, false).unwrap();
            let bound = underlay.receivers[0].local_addr().unwrap().as_socket().unwrap();
            assert_eq!(bound.ip(), vtep);
        }
    }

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
