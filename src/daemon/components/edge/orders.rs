//! Sends orders to the edge process.

use std::io::{self, ErrorKind, Read};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};

use vxmesh_datapath::core::edge::message::{self, EdgeBacklog, EdgeOrder};
use vxmesh_datapath::sys::fd_passing;

use crate::host::process::edge_process::EDGE_RESPONSE_TIMEOUT;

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

/// Sends [`EdgeOrder::Flush`]. The answer comes on a socket of its own, since a worker reads the edge's reports.
pub(super) fn flush(control: &Socket, vni: u32, addresses: Vec<IpAddr>) -> io::Result<Vec<EdgeBacklog>> {
    let (mut answers, reply) = Socket::pair(Domain::UNIX, Type::SEQPACKET, None)?;
    if !order(control, &EdgeOrder::Flush { vni, addresses }, Some(&reply)) {
        return Err(ErrorKind::BrokenPipe.into());
    }
    // With this copy closed, an edge process that exits causes an end of file.
    drop(reply);

    let mut answer = vec![0; message::MAX_EDGE_MESSAGE_LEN];
    answers.set_read_timeout(Some(EDGE_RESPONSE_TIMEOUT))?;
    let len = answers.read(&mut answer)?;
    message::decode(&answer[..len]).next().ok_or_else(|| io::Error::other("it has exited"))
}

/// Waits until the edge has read some orders. `false` if that takes too long.
fn becomes_writable(control: &Socket) -> bool {
    let mut fds = [PollFd::new(control.as_fd(), PollFlags::POLLOUT)];
    poll(&mut fds, PollTimeout::from(1000u16)).is_ok_and(|ready| ready > 0)
}
