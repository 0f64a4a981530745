//! Sends orders to the edge process.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::io::Errno;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use socket2::Socket;

use crate::core::edge::message::{self, Order};

/// Sends an order, with a socket if it is about one. `false` if the edge does not take it now; a
/// change of ports is tried again every second.
pub(super) fn order(line: &Socket, order: &Order, socket: Option<&Socket>) -> bool {
    let mut message = Vec::new();
    message::encode(order, &mut message);
    let fds: Vec<_> = socket.iter().map(AsFd::as_fd).collect();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() {
        ancillary.push(SendAncillaryMessage::ScmRights(&fds));
    }
    loop {
        let sent = sendmsg(line, &[IoSlice::new(&message)], &mut ancillary, SendFlags::NOSIGNAL);
        match sent {
            // The edge takes hundreds of orders at once, and thousands in some moments.
            Err(Errno::AGAIN) if socket.is_some() && becomes_writable(line) => {}
            sent => return sent.is_ok(),
        }
    }
}

/// Waits until the edge has read some orders. `false` if that takes too long.
fn becomes_writable(line: &Socket) -> bool {
    let mut fds = [PollFd::new(line.as_fd(), PollFlags::POLLOUT)];
    poll(&mut fds, PollTimeout::from(1000u16)).is_ok_and(|ready| ready > 0)
}
