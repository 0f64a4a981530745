//! The control socket to the edge process, the socket proxy for egress and published ports. It belongs to the common
//! shard.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use socket2::Socket;

use super::privileged_ports::PrivilegedPortBinder;
use crate::core::edge::message::{self, EdgeOrder, EdgePortRoom, EdgeReport};
use crate::sys::fd_passing;

/// Bytes of orders that may wait while the edge process is busy. More orders are lost.
const MAX_EDGE_BACKLOG_BYTES: usize = 1 << 20;

/// The latest [`EdgeReport::PortRoom`], which the daemon reads.
#[derive(Clone, Debug, Default)]
pub struct ReportedPortRoom(Arc<ArcSwapOption<EdgePortRoom>>);

impl ReportedPortRoom {
    pub fn get(&self) -> Option<EdgePortRoom> {
        self.0.load().as_deref().copied()
    }

    fn update(&self, reports: &[EdgeReport]) {
        for report in reports {
            if let EdgeReport::PortRoom(room) = report {
                self.0.store(Some(Arc::new(*room)));
            }
        }
    }
}

/// A connected SOCK_SEQPACKET socket.
#[derive(Debug)]
pub struct EdgeLink {
    socket: Socket,
    /// Messages that the socket has not taken yet.
    waiting: VecDeque<Vec<u8>>,
    waiting_bytes: usize,
    buffer: Vec<u8>,
    /// Reports that were already read from the socket.
    early: Vec<EdgeReport>,
    pub port_room: ReportedPortRoom,
    privileged_ports: PrivilegedPortBinder,
}

impl EdgeLink {
    /// Takes a socket, and the reports that were already read from it.
    ///
    /// # Errors
    /// If the socket cannot be made non-blocking.
    pub fn new(socket: Socket, early: Vec<EdgeReport>) -> io::Result<EdgeLink> {
        socket.set_nonblocking(true)?;
        let waiting = VecDeque::new();
        let buffer = vec![0; message::MAX_EDGE_MESSAGE_LEN];
        let port_room = ReportedPortRoom::default();
        port_room.update(&early);
        let privileged_ports = PrivilegedPortBinder::default();
        Ok(EdgeLink { socket, waiting, waiting_bytes: 0, buffer, early, port_room, privileged_ports })
    }

    pub(super) fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// Sends orders in sequence, in as few messages as possible. Returns the number of lost messages.
    pub(super) fn send(&mut self, orders: &[EdgeOrder]) -> usize {
        let mut message = Vec::new();
        let mut lost = 0;
        for order in orders {
            if let EdgeOrder::ConnectPrivileged { from, to, .. } = order {
                // The socket belongs to a whole message, so this order goes alone, behind the earlier ones.
                lost += usize::from(!self.put(std::mem::take(&mut message)));
                let socket = self.privileged_ports.bind(from.at.port(), *to);
                lost += usize::from(!self.put_with(order, socket));
                continue;
            }

            // An order that does not fit any more begins the next message.
            let before = message.len();
            message::encode(order, &mut message);
            if message.len() > message::MAX_EDGE_MESSAGE_LEN {
                let rest = message.split_off(before);
                lost += usize::from(!self.put(std::mem::replace(&mut message, rest)));
            }
        }
        lost + usize::from(!self.put(message))
    }

    /// Sends an order with a socket. If the edge is busy, the order is queued without the socket, and fails there.
    fn put_with(&mut self, order: &EdgeOrder, socket: Option<Socket>) -> bool {
        let mut message = Vec::new();
        message::encode(order, &mut message);
        let is_sent = socket.is_some_and(|socket| fd_passing::send(&self.socket, &message, &[socket.as_fd()]).is_ok());
        is_sent || self.put(message)
    }

    /// Sends or queues a message. Returns `false` if the backlog is full.
    fn put(&mut self, message: Vec<u8>) -> bool {
        if message.is_empty() || message.len() > message::MAX_EDGE_MESSAGE_LEN {
            return true;
        }
        if self.waiting.is_empty() && self.socket.send(&message).is_ok() {
            return true;
        }
        let has_room = self.waiting_bytes + message.len() <= MAX_EDGE_BACKLOG_BYTES;
        if has_room {
            self.waiting_bytes += message.len();
            self.waiting.push_back(message);
        }
        has_room
    }

    /// Sends waiting messages until the socket is full.
    pub(super) fn send_waiting(&mut self) {
        while let Some(message) = self.waiting.front()
            && self.socket.send(message).is_ok()
        {
            self.waiting_bytes -= message.len();
            self.waiting.pop_front();
        }
    }

    /// The next reports; `None` if there are no more for now.
    ///
    /// # Errors
    /// If the edge process is gone.
    pub(super) fn receive(&mut self) -> io::Result<Option<Vec<EdgeReport>>> {
        if !self.early.is_empty() {
            return Ok(Some(std::mem::take(&mut self.early)));
        }
        match io::Read::read(&mut (&self.socket), &mut self.buffer) {
            Ok(0) => Err(ErrorKind::UnexpectedEof.into()),
            Ok(len) => {
                let reports: Vec<EdgeReport> = message::decode(&self.buffer[..len]).collect();
                self.port_room.update(&reports);
                Ok(Some(reports))
            }
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(None),
            Err(e) => Err(e),
        }
    }
}
