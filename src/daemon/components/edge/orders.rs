//! Sends orders to the edge process.

use std::os::fd::{AsFd, BorrowedFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::io::Errno;
use socket2::Socket;

use vxmesh_datapath::core::edge::message::{self, EdgeOrder};
use vxmesh_datapath::sys::fd_passing;

/// Sends an order, with a socket if it is about one. `false` if the edge does not take it now; a change of ports is
/// retried every second.
pub(super) fn order(control: &Socket, order: &EdgeOrder, socket: Option<&Socket>) -> bool {
    loop {
        match try_order(control, order, socket.map(AsFd::as_fd)) {
            // The socket buffer holds hundreds of orders, and a range of ports can bring thousands.
            Err(Errno::AGAIN) if socket.is_some() && becomes_writable(control) => {}
            sent => return sent.is_ok(),
        }
    }
}

/// One `sendmsg`, with the descriptor as SCM_RIGHTS.
pub(super) fn try_order(control: &Socket, order: &EdgeOrder, descriptor: Option<BorrowedFd<'_>>) -> Result<(), Errno> {
    let mut message = Vec::new();
    message::encode(order, &mut message);
    fd_passing::send(control, &message, descriptor.as_slice()).map(drop)
}

/// Waits until the edge has read some orders. `false` if that takes too long.
fn becomes_writable(control: &Socket) -> bool {
    let mut fds = [PollFd::new(control.as_fd(), PollFlags::POLLOUT)];
    poll(&mut fds, PollTimeout::from(1000u16)).is_ok_and(|ready| ready > 0)
}
