//! Messages with descriptors (SCM_RIGHTS), between a daemon and a process that holds descriptors for it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::io::retry_on_intr;
use rustix::net::accept;
use rustix::net::sockopt::socket_peercred;
use rustix::process::getuid;
use socket2::{Domain, SockAddr, Socket, Type};
use vxmesh_datapath::sys::fd_passing;

use super::key::FD_KEY_LEN;

/// How long a daemon waits for the holder of an earlier one.
const FD_STORE_IO_TIMEOUT: Duration = Duration::from_secs(2);
/// The kernel's limit, SCM_MAX_FD, is 253 (unix(7)).
pub(super) const MAX_FDS_PER_MESSAGE: usize = 200;

/// Accepts a connection, and checks by SO_PEERCRED that the peer is root or has our UID.
pub(in crate::host) fn accept_own(listener: impl AsFd) -> io::Result<OwnedFd> {
    let daemon = retry_on_intr(|| accept(&listener))?;
    match is_own_or_root(&daemon)? {
        true => Ok(daemon),
        false => Err(io::Error::other("another user's process requested this host's interfaces")),
    }
}

pub(in crate::host) fn is_own_or_root(peer: impl AsFd) -> io::Result<bool> {
    let uid = socket_peercred(peer)?.uid;
    Ok(uid == getuid() || uid.is_root())
}

pub(in crate::host) fn connect(path: &Path) -> io::Result<Socket> {
    let line = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    connect_socket(&line, path)?;
    Ok(line)
}

/// As [`connect`], for a socket that needs options before its first message.
pub(in crate::host) fn connect_socket(line: &Socket, path: &Path) -> io::Result<()> {
    line.set_read_timeout(Some(FD_STORE_IO_TIMEOUT))?;
    // connect(2) blocks while the backlog is full. SO_SNDTIMEO bounds that.
    line.set_write_timeout(Some(FD_STORE_IO_TIMEOUT))?;
    line.connect(&SockAddr::unix(path)?)
}

pub(in crate::host) fn send(line: impl AsFd, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    fd_passing::send(line, bytes, descriptors)?;
    Ok(())
}

/// The next message, or `None` after the last one.
pub(in crate::host) fn receive(line: impl AsFd) -> io::Result<Option<(Vec<u8>, Vec<OwnedFd>)>> {
    let mut bytes = vec![0; MAX_FDS_PER_MESSAGE * FD_KEY_LEN];
    let (length, descriptors) = fd_passing::receive(line, &mut bytes, MAX_FDS_PER_MESSAGE)?;
    if length == 0 {
        return Ok(None);
    }
    bytes.truncate(length);
    Ok(Some((bytes, descriptors)))
}

/// Waits for a message, a connection to accept, or the peer's end.
pub(in crate::host) fn is_readable(socket: impl AsFd, timeout: PollTimeout) -> bool {
    poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], timeout).is_ok_and(|ready| ready > 0)
}
