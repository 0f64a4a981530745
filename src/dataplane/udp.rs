//! The underlay's sockets.
//!
//! One socket receives at the VTEP's address and the VXLAN port. The socket is never connected,
//! because peers vary their source port. A pool of sockets sends, each from its own port of the
//! dynamic range. RFC 7348 section 5 recommends to derive the source port from the inner flow, so
//! that routers and NICs spread flows. UDP_SEGMENT only works with the socket's own source port, so
//! each port has a socket.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use socket2::{Domain, Protocol, Socket, Type};

/// How many source ports one host uses.
pub(super) const SENDERS: usize = 16;
/// The sending socket that has the VXLAN port itself.
pub(super) const VXLAN_PORT: usize = SENDERS;
/// RFC 7348 section 5 recommends the dynamic range of RFC 6335.
const SOURCE_PORTS: std::ops::RangeInclusive<u16> = 49152..=65535;
/// Room for some hundred joined datagrams of 64 KiB. This is as much as others can send at full
/// speed while the worker waits for its core.
const BUFFER: libc::c_int = 16 << 20;

/// Returns when the last read datagram arrived. The libc crate lacks this constant.
const SIOCGSTAMPNS: libc::Ioctl = 0x8907;

/// Accepts datagrams over IPv6 without a checksum. The libc crate lacks this constant.
const UDP_NO_CHECK6_RX: libc::c_int = 102;

/// All sockets of one VTEP.
#[derive(Debug)]
pub(super) struct Underlay {
    /// Receives VXLAN.
    pub(super) receiver: Socket,
    /// Send VXLAN, each from its own source port.
    pub(super) senders: Vec<Socket>,
    /// Why the kernel does not join received datagrams. `None` if it does.
    pub(super) no_gro: Option<String>,
}

impl Underlay {
    /// Binds all sockets in the calling thread's network namespace. Fails if another socket has the
    /// VXLAN port.
    pub(super) fn bind(vtep: IpAddr, port: u16, seed: u64) -> io::Result<Underlay> {
        let at = SocketAddr::new(vtep, port);
        let receiver = socket(at).map_err(|e| explain(at, &e))?;
        set_buffer(&receiver, libc::SO_RCVBUFFORCE, libc::SO_RCVBUF);
        set_sending(&receiver, vtep)?;
        let (level, option) = match vtep {
            IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_RECVTOS),
            IpAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_RECVTCLASS),
        };
        set(&receiver, level, option, 1)?;
        if vtep.is_ipv6() {
            // RFC 7348 section 5 tells senders to leave the checksum out. The inner packet has its own.
            set(&receiver, libc::IPPROTO_UDP, UDP_NO_CHECK6_RX, 1)?;
        }
        let no_gro = set(&receiver, libc::SOL_UDP, libc::UDP_GRO, 1)
            .err()
            .map(|e| format!("the kernel does not join received datagrams (UDP_GRO): {e}"));
        let senders = bind_senders(vtep, seed)?;
        Ok(Underlay { receiver, senders, no_gro })
    }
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
    if result < 0 { 0 } else { info[libc::SK_MEMINFO_DROPS as usize].into() }
}

/// How long the last read datagram had waited in the receive socket.
pub(super) fn waited(receiver: &Socket) -> Duration {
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

/// The largest IP packet that reaches a VTEP. The kernel knows it from the route and from ICMP
/// errors of routers.
pub(super) fn path_mtu(vtep: SocketAddr) -> io::Result<u16> {
    // The kernel reports the MTU of connected sockets only.
    let probe = Socket::new(Domain::for_address(vtep), Type::DGRAM, None)?;
    probe.connect(&vtep.into())?;
    let (level, option) = match vtep {
        SocketAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_MTU),
        SocketAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_MTU),
    };
    let mut mtu: libc::c_int = 0;
    let mut len = size_of_val(&mtu) as libc::socklen_t;
    // SAFETY: the kernel writes at most `len` bytes to `mtu`, which is that long.
    let result = unsafe {
        libc::getsockopt(probe.as_raw_fd(), level, option, (&raw mut mtu).cast(), &raw mut len)
    };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(u16::try_from(mtu).unwrap_or(u16::MAX))
}

fn socket(at: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(at), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_nonblocking(true)?;
    if at.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&at.into())?;
    Ok(socket)
}

fn bind_senders(vtep: IpAddr, seed: u64) -> io::Result<Vec<Socket>> {
    let mut senders = Vec::with_capacity(SENDERS);
    let mut random = seed;
    for _ in 0..64 * SENDERS {
        if senders.len() == SENDERS {
            break;
        }
        let span = u64::from(SOURCE_PORTS.end() - SOURCE_PORTS.start()) + 1;
        let port = SOURCE_PORTS.start() + (split_mix(&mut random) % span) as u16;
        match socket(SocketAddr::new(vtep, port)) {
            Ok(socket) => senders.push(sender(socket, vtep)?),
            Err(e) if e.kind() == io::ErrorKind::AddrInUse => {}
            Err(e) => return Err(explain(SocketAddr::new(vtep, port), &e)),
        }
    }
    if senders.len() < SENDERS {
        return Err(io::Error::new(
            io::ErrorKind::AddrInUse,
            format!(
                "cannot send VXLAN from {}: nearly all UDP ports from {} to {} are taken",
                vtep,
                SOURCE_PORTS.start(),
                SOURCE_PORTS.end()
            ),
        ));
    }
    Ok(senders)
}

fn sender(socket: Socket, vtep: IpAddr) -> io::Result<Socket> {
    // Nothing is read from this socket, so the receive buffer is as small as the kernel allows.
    socket.set_recv_buffer_size(1)?;
    set_sending(&socket, vtep)?;
    Ok(socket)
}

/// Sets the options of a socket that sends VXLAN.
fn set_sending(socket: &Socket, vtep: IpAddr) -> io::Result<()> {
    set_buffer(socket, libc::SO_SNDBUFFORCE, libc::SO_SNDBUF);
    fragment(socket, vtep, false)
}

/// Lets the kernel cut datagrams that are too big for the path into fragments, or refuse them. Refused
/// ones are the rule: the container gets an ICMP error. IPv6 has a smallest packet size, below which no
/// error helps. `ip` must be of the socket's family.
pub(super) fn fragment(socket: &Socket, ip: IpAddr, may: bool) -> io::Result<()> {
    let choose = |yes, no| if may { yes } else { no };
    match ip {
        IpAddr::V4(_) => {
            let discover = choose(libc::IP_PMTUDISC_WANT, libc::IP_PMTUDISC_DO);
            set(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, discover)
        }
        IpAddr::V6(_) => {
            let discover = choose(libc::IPV6_PMTUDISC_WANT, libc::IPV6_PMTUDISC_DO);
            set(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, discover)?;
            set(socket, libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, choose(0, 1))
        }
    }
}

/// Makes a socket send packets unfragmented, even if the kernel believes that they are larger than
/// the path MTU. Probes that measure the path MTU need this. `ip` must be of the socket's family.
pub fn never_fragment(socket: &Socket, ip: IpAddr) -> io::Result<()> {
    match ip {
        IpAddr::V4(_) => {
            set(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE)
        }
        IpAddr::V6(_) => {
            let discover = libc::IPV6_PMTUDISC_PROBE;
            set(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, discover)?;
            set(socket, libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, 1)
        }
    }
}

/// Sets a buffer's size: beyond the host's limit if the process has the right, otherwise up to the
/// limit. A smaller buffer works too.
fn set_buffer(socket: &Socket, force: libc::c_int, plain: libc::c_int) {
    if set(socket, libc::SOL_SOCKET, force, BUFFER).is_err() {
        let _ = set(socket, libc::SOL_SOCKET, plain, BUFFER);
    }
}

/// Sets an option that is one int.
pub(super) fn set(
    socket: &Socket,
    level: libc::c_int,
    option: libc::c_int,
    value: libc::c_int,
) -> io::Result<()> {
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

/// SplitMix64. Good enough to make ports differ between daemons.
fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn explain(at: SocketAddr, error: &io::Error) -> io::Error {
    let advice = match error.kind() {
        io::ErrorKind::AddrInUse => {
            ": the port is taken; end the other daemon, remove the kernel's vxlan device, or choose another data port"
        }
        io::ErrorKind::AddrNotAvailable => ": no interface of this host has that address",
        _ => "",
    };
    io::Error::new(error.kind(), format!("cannot carry VXLAN at {at}: {error}{advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn source_ports_are_distinct_and_dynamic() {
        let underlay = Underlay::bind(HERE, 0, 1).unwrap();
        let mut ports: Vec<u16> = underlay
            .senders
            .iter()
            .map(|s| s.local_addr().unwrap().as_socket().unwrap().port())
            .collect();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), SENDERS);
        assert!(ports.iter().all(|p| SOURCE_PORTS.contains(p)));
    }

    #[test]
    fn datagrams_over_ipv6_need_no_checksum() {
        /// Sends without a checksum.
        const UDP_NO_CHECK6_TX: libc::c_int = 101;
        let here = IpAddr::V6(std::net::Ipv6Addr::LOCALHOST);
        let underlay = Underlay::bind(here, 0, 5).unwrap();
        let sender = socket(SocketAddr::new(here, 0)).unwrap();
        set(&sender, libc::IPPROTO_UDP, UDP_NO_CHECK6_TX, 1).unwrap();
        sender.send_to(b"frame", &underlay.receiver.local_addr().unwrap()).unwrap();
        // The loopback delivers before `send_to` returns.
        let mut buffer = [std::mem::MaybeUninit::uninit(); 9];
        assert_eq!(underlay.receiver.recv(&mut buffer).unwrap(), 5);
    }

    #[test]
    fn a_taken_port_is_refused_with_a_sentence() {
        let first = Underlay::bind(HERE, 0, 2).unwrap();
        let port = first.receiver.local_addr().unwrap().as_socket().unwrap().port();
        let error = Underlay::bind(HERE, port, 3).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        assert!(error.to_string().contains("the port is taken"), "{error}");
    }

    #[test]
    fn an_address_of_another_host_is_refused_with_a_sentence() {
        let error = Underlay::bind([192, 0, 2, 1].into(), 0, 4).unwrap_err();
        assert!(error.to_string().contains("no interface of this host"), "{error}");
    }
}
