//! Socket helpers: creation, and TCP options.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::io::{Errno, Result};
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, getsockname, socket_with, sockopt};

/// The flags of new and of accepted sockets.
pub(super) const EDGE_SOCKET_FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);

pub(super) fn open(v6: bool, kind: SocketType) -> Result<OwnedFd> {
    let family = if v6 { AddressFamily::INET6 } else { AddressFamily::INET };
    socket_with(family, kind, EDGE_SOCKET_FLAGS, None)
}

/// getsockname(2). `None` if that is no IP address.
pub(super) fn address(socket: &OwnedFd) -> Option<SocketAddr> {
    getsockname(socket).ok()?.try_into().ok()
}

/// Sets the options of all TCP sockets. Accepted ones inherit them from their listener.
pub(super) fn prepare_tcp(socket: &OwnedFd) -> Result<()> {
    sockopt::set_tcp_nodelay(socket, true)?;
    // Urgent data stays in the stream, where the relay finds it by SIOCATMARK.
    sockopt::set_socket_oobinline(socket, true)?;
    // If the process dies, both peers get an RST. A FIN could pass for the end of a file.
    reset_at_close(socket, true)
}

/// Sets the options of a non-blocking TCP socket, and starts its connect.
pub(super) fn connect_tcp(socket: &OwnedFd, to: SocketAddr) -> Result<()> {
    prepare_tcp(socket)?;
    match connect(socket, &to) {
        Err(Errno::INPROGRESS) => Ok(()),
        connected => connected,
    }
}

/// Chooses whether close(2) sends an RST or a FIN.
pub(super) fn reset_at_close(socket: &OwnedFd, reset: bool) -> Result<()> {
    // SO_LINGER with a timeout of 0 makes close(2) send an RST.
    sockopt::set_socket_linger(socket, if reset { Some(Duration::ZERO) } else { None })
}
