//! Calls that several kinds of sockets need.

use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::io::{Result, retry_on_intr};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType, getsockname, recvmsg, sendmsg, socket_with, sockopt,
};

use crate::core::edge::handover::DESCRIPTORS;

/// The flags of new and of accepted sockets.
pub(super) const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);

/// A new socket for IPv4 or IPv6.
pub(super) fn open(v6: bool, kind: SocketType) -> Result<OwnedFd> {
    let family = if v6 { AddressFamily::INET6 } else { AddressFamily::INET };
    socket_with(family, kind, FLAGS, None)
}

/// A socket's own address. `None` if that is no IP address.
pub(super) fn address(socket: &OwnedFd) -> Option<SocketAddr> {
    getsockname(socket).ok()?.try_into().ok()
}

/// Sends a message with descriptors to another process.
pub(super) fn send(socket: &OwnedFd, message: &[u8], descriptors: &[BorrowedFd<'_>]) -> Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(descriptors));
    }
    let pieces = [IoSlice::new(message)];
    retry_on_intr(|| sendmsg(socket, &pieces, &mut control, SendFlags::NOSIGNAL)).map(drop)
}

/// Receives a message of another process. Returns the message's length, and its descriptors.
pub(super) fn receive(socket: &OwnedFd, buffer: &mut [u8]) -> Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut pieces = [IoSliceMut::new(buffer)];
    let flags = RecvFlags::CMSG_CLOEXEC;
    let length = retry_on_intr(|| recvmsg(socket, &mut pieces, &mut control, flags))?.bytes;
    let descriptors = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    Ok((length, descriptors.flatten().collect()))
}

/// Options of all sockets. Accepted ones have them from their listener.
pub(super) fn prepare_tcp(socket: &OwnedFd) -> Result<()> {
    sockopt::set_tcp_nodelay(socket, true)?;
    // Urgent bytes keep their place among the others.
    sockopt::set_socket_oobinline(socket, true)?;
    // If the process dies, both peers get a reset. An ordinary end could pass for the end of a file.
    reset_at_close(socket, true)
}

/// Chooses whether the peer gets a reset or an ordinary end when a socket is closed.
pub(super) fn reset_at_close(socket: &OwnedFd, reset: bool) -> Result<()> {
    // Closing a socket that lingers for no time resets its connection.
    sockopt::set_socket_linger(socket, reset.then_some(Duration::ZERO))
}
