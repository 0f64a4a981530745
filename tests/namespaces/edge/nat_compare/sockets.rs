//! What the ends of a situation do with their sockets, and the words for what they see.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Instant;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, setsockopt, sockopt};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use support::netns::Netns;
use support::{CONVERGENCE_WAIT, resumed};

/// DSCP 46 (expedited forwarding) and ECT(1).
pub(super) const MARKS: u8 = 46 << 2 | 1;

pub(super) fn open((ns, at): (&Netns, SocketAddr), kind: Type, protocol: Option<Protocol>) -> Socket {
    let socket = ns.enter(|| Socket::new(Domain::for_address(at), kind, protocol).unwrap());
    if kind == Type::STREAM {
        socket.set_reuse_address(true).unwrap();
        socket.set_reuse_port(true).unwrap();
        socket.set_tcp_nodelay(true).unwrap();
    }
    socket.set_write_timeout(Some(CONVERGENCE_WAIT)).unwrap();
    socket.bind(&at.into()).unwrap();
    socket
}

pub(super) fn tcp(at: (&Netns, SocketAddr)) -> Socket {
    open(at, Type::STREAM, None)
}

pub(super) fn listen(at: (&Netns, SocketAddr)) -> Socket {
    let socket = tcp(at);
    socket.listen(8).unwrap();
    socket
}

pub(super) fn udp(at: (&Netns, SocketAddr)) -> Socket {
    open(at, Type::DGRAM, None)
}

/// The name of an error, such as ECONNRESET.
pub(super) fn errno(error: &io::Error) -> String {
    format!("{:?}", Errno::from_raw(error.raw_os_error().unwrap()))
}

pub(super) fn kept(is_kept: bool) -> String {
    if is_kept { "kept" } else { "changed" }.to_owned()
}

/// Waits until one of the sockets has one of its events, an error or a hangup. Returns the first that has.
pub(super) fn first_ready(sockets: &[(&Socket, PollFlags)]) -> usize {
    let end = Instant::now() + CONVERGENCE_WAIT;
    let mut polled: Vec<_> = sockets.iter().map(|(socket, events)| PollFd::new(socket.as_fd(), *events)).collect();
    while !poll(&mut polled, 1000_u16).is_ok_and(|ready| ready > 0) {
        assert!(Instant::now() < end, "nothing happens");
    }
    // `None` stands for a flag that nix does not know, such as POLLRDHUP.
    polled.iter().position(|socket| socket.any() != Some(false)).unwrap()
}

/// A datagram, or an ICMP error with its quote.
pub(super) struct Received {
    pub(super) bytes: Vec<u8>,
    /// For an error: where the packet was sent.
    pub(super) from: SocketAddr,
    pub(super) ttl: i32,
    pub(super) marks: u8,
    /// The error, and its sender.
    pub(super) error: Option<(libc::sock_extended_err, IpAddr)>,
}

/// One end of a situation.
pub(super) trait End: Sized {
    fn socket(&self) -> &Socket;

    fn address(&self) -> SocketAddr {
        self.socket().local_addr().unwrap().as_socket().unwrap()
    }

    fn wait(&self, events: PollFlags) {
        first_ready(&[(self.socket(), events)]);
    }

    fn set_hops(&self, ttl: u32) {
        let socket = self.socket();
        if self.address().is_ipv6() { socket.set_unicast_hops_v6(ttl) } else { socket.set_ttl_v4(ttl) }.unwrap();
    }

    fn set_marks(&self, marks: u8) {
        let (socket, marks) = (self.socket(), marks.into());
        if self.address().is_ipv6() { socket.set_tclass_v6(marks) } else { socket.set_tos_v4(marks) }.unwrap();
    }

    /// Sets or clears DF, whatever the kernel knows about the path.
    fn set_dont_fragment(&self, is_set: bool) {
        match (self.address().is_ipv6(), is_set) {
            (false, true) => set_ip_mtu_discover(self.socket(), Ipv4PathMtuDiscovery::PROBE),
            (false, false) => set_ip_mtu_discover(self.socket(), Ipv4PathMtuDiscovery::DONT),
            (true, true) => set_ipv6_mtu_discover(self.socket(), Ipv6PathMtuDiscovery::PROBE),
            (true, false) => set_ipv6_mtu_discover(self.socket(), Ipv6PathMtuDiscovery::DONT),
        }
        .unwrap();
    }

    fn hearing_errors(self) -> Self {
        match self.address().is_ipv6() {
            false => setsockopt(self.socket(), sockopt::Ipv4RecvErr, &true).unwrap(),
            true => setsockopt(self.socket(), sockopt::Ipv6RecvErr, &true).unwrap(),
        }
        self
    }

    /// Asks for the TTL and the marks of datagrams.
    fn hearing_headers(self) -> Self {
        let socket = self.socket();
        if self.address().is_ipv6() {
            socket.set_recv_hoplimit_v6(true).and(socket.set_recv_tclass_v6(true)).unwrap();
        } else {
            setsockopt(socket, sockopt::Ipv4RecvTtl, &true).unwrap();
            socket.set_recv_tos_v4(true).unwrap();
        }
        self
    }

    /// Drops all that arrives, as a host that has died.
    fn fall_silent(&self) {
        // ret #0
        self.socket().attach_filter(&[SockFilter::new(0x06, 0, 0, 0)]).unwrap();
    }

    /// Sends the SYN.
    fn dial(&self, to: SocketAddr) {
        self.socket().set_nonblocking(true).unwrap();
        let result = self.socket().connect(&to.into());
        assert!(result.as_ref().err().is_none_or(|e| e.raw_os_error() == Some(libc::EINPROGRESS)), "{result:?}");
        self.socket().set_nonblocking(false).unwrap();
    }

    /// What becomes of [`End::dial`].
    fn dialled(&self) -> String {
        self.wait(PollFlags::POLLOUT);
        self.socket().take_error().unwrap().map_or_else(|| "connects".to_owned(), |error| errno(&error))
    }

    /// Connects to a listener that is called at `to`. Returns the server's end.
    fn call(&self, to: SocketAddr, listener: &Socket) -> Socket {
        self.dial(to);
        assert_eq!(self.dialled(), "connects");
        listener.wait(PollFlags::POLLIN);
        listener.accept().unwrap().0
    }

    /// Sends a few bytes over a connection, and reads them at its other end.
    fn tell(&self, other: &Socket) {
        self.socket().send(b"hello").unwrap();
        assert_eq!(other.read_some().unwrap(), b"hello");
    }

    fn read_some(&self) -> io::Result<Vec<u8>> {
        self.wait(PollFlags::POLLIN);
        let mut bytes = vec![0; 1 << 16];
        let length = resumed(|| io::Read::read(&mut self.socket(), &mut bytes))?;
        bytes.truncate(length);
        Ok(bytes)
    }

    /// Reads a connection to its end.
    fn ending(&self) -> String {
        let mut length = 0;
        let end = loop {
            match self.read_some() {
                Ok(bytes) if bytes.is_empty() => break "end of file".to_owned(),
                Ok(bytes) => length += bytes.len(),
                Err(error) => break errno(&error),
            }
        };
        if length == 0 { end } else { format!("{length} bytes, then {end}") }
    }

    /// Sends a datagram. The error of an earlier one fails the first attempt, and stays in the error queue.
    fn post(&self, bytes: &[u8], to: SocketAddr) {
        (0..8).find_map(|_| self.socket().send_to(bytes, &to.into()).ok()).expect("the datagram is sent");
    }

    /// Waits for the next ICMP error or datagram.
    fn next(&self) -> Received {
        loop {
            self.wait(PollFlags::POLLIN);
            if let Some(received) = self.try_next() {
                return received;
            }
        }
    }

    fn try_next(&self) -> Option<Received> {
        [MsgFlags::MSG_ERRQUEUE, MsgFlags::empty()].into_iter().find_map(|queue| receive(self.socket(), queue))
    }
}

impl End for Socket {
    fn socket(&self) -> &Socket {
        self
    }
}

fn receive(socket: &Socket, flags: MsgFlags) -> Option<Received> {
    let (mut bytes, mut space) = (vec![0; 1 << 16], [0; 512]);
    let mut iov = [IoSliceMut::new(&mut bytes)];
    let flags = flags | MsgFlags::MSG_DONTWAIT;
    let message = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut iov, Some(&mut space), flags).ok()?;
    let from = message.address.unwrap();
    let v4 = from.as_sockaddr_in().map(|from| SocketAddr::V4((*from).into()));
    let from = v4.unwrap_or_else(|| SocketAddr::V6((*from.as_sockaddr_in6().unwrap()).into()));
    let (mut ttl, mut marks, mut error, length) = (0, 0, None, message.bytes);
    for control in message.cmsgs().unwrap() {
        match control {
            ControlMessageOwned::Ipv4Ttl(hops) | ControlMessageOwned::Ipv6HopLimit(hops) => ttl = hops,
            ControlMessageOwned::Ipv4Tos(class) => marks = class,
            ControlMessageOwned::Ipv6TClass(class) => marks = class as u8,
            ControlMessageOwned::Ipv4RecvErr(queued, sender) => {
                error = Some((queued, sender.unwrap().sin_addr.s_addr.to_ne_bytes().into()));
            }
            ControlMessageOwned::Ipv6RecvErr(queued, sender) => {
                error = Some((queued, sender.unwrap().sin6_addr.s6_addr.into()));
            }
            _ => {}
        }
    }
    bytes.truncate(length);
    Some(Received { bytes, from, ttl, marks, error })
}
