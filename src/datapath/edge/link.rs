//! The connection to the daemon: orders in, reports out. One daemon at a time; a new
//! connection replaces the old one.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use nix::sys::stat::{Mode, umask};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    AddressFamily, SendFlags, SocketAddrUnix, SocketType, accept_with, bind, connect, listen, socket_with,
};

use super::socket::EDGE_SOCKET_FLAGS;
use crate::core::edge::message::{EdgeOrder, EdgeReport, MAX_EDGE_MESSAGE_LEN, decode, encode};
use crate::sys::fd_passing;

/// The most queued messages for a daemon that does not read. Above this, the connection is closed: the next one begins
/// with a full report.
const MAX_QUEUED_REPORT_MESSAGES: usize = 1024;

/// The listening socket, and the daemon that is connected.
#[derive(Debug)]
pub(super) struct DaemonLink {
    pub(super) listener: OwnedFd,
    pub(super) daemon: Option<OwnedFd>,
    pub(super) namespace: File,
    /// The message to which the next report is appended.
    message: Vec<u8>,
    /// Whether a report in it cannot wait for others.
    urgent: bool,
    unsent: VecDeque<Vec<u8>>,
    buffer: Vec<u8>,
}

impl DaemonLink {
    /// Listens at a path that only root may connect to. A socket that an earlier process has left
    /// is replaced.
    pub(super) fn open(path: &Path) -> io::Result<OwnedFd> {
        let listener = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, EDGE_SOCKET_FLAGS, None)?;
        let address = SocketAddrUnix::new(path)?;
        let probe = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, EDGE_SOCKET_FLAGS, None)?;
        // connect(2) also gives ECONNREFUSED for a file that is no socket.
        let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        if is_socket && connect(&probe, &address) == Err(Errno::CONNREFUSED) {
            fs::remove_file(path)?;
        }
        let before = umask(Mode::from_bits_truncate(0o177));
        let bound = bind(&listener, &address);
        umask(before);
        bound?;
        listen(&listener, 4)?;
        Ok(listener)
    }

    pub(super) fn new(listener: OwnedFd, namespace: File) -> DaemonLink {
        DaemonLink {
            listener,
            daemon: None,
            namespace,
            message: Vec::new(),
            urgent: false,
            unsent: VecDeque::new(),
            buffer: vec![0; MAX_EDGE_MESSAGE_LEN],
        }
    }

    /// Takes the newest daemon that has connected, and greets it. Returns whether there is one.
    pub(super) fn accept(&mut self) -> bool {
        let waiting = std::iter::from_fn(|| accept_with(&self.listener, EDGE_SOCKET_FLAGS).ok());
        let Some(daemon) = waiting.last() else { return false };
        self.hang_up();
        if let Err(e) = greet(&daemon, &self.namespace) {
            tracing::warn!("cannot send the greeting to the daemon: {e}");
            return false;
        }
        self.daemon = Some(daemon);
        true
    }

    /// Closes the daemon's connection, and discards the queued reports.
    pub(super) fn hang_up(&mut self) {
        self.daemon = None;
        self.message.clear();
        self.unsent.clear();
    }

    /// Adds a report to the next message. Without a daemon it is forgotten.
    pub(super) fn report(&mut self, report: &EdgeReport) {
        if self.daemon.is_none() {
            return;
        }
        // Nobody waits for the end of a flow. Deferring it saves the daemon one wake-up for each connection.
        self.urgent |= !matches!(report, EdgeReport::Ended { .. });
        let before = self.message.len();
        encode(report, &mut self.message);
        if self.message.len() > MAX_EDGE_MESSAGE_LEN {
            let last = self.message.split_off(before);
            self.unsent.push_back(std::mem::replace(&mut self.message, last));
        }
    }

    /// Makes the collected reports leave at the end of this turn.
    pub(super) fn mark_urgent(&mut self) {
        self.urgent = true;
    }

    /// Whether messages wait for room in the socket.
    pub(super) fn is_stuck(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Sends the collected reports if one is urgent, or if `all` must go. Reports that the socket
    /// does not take wait for the next call.
    pub(super) fn flush(&mut self, all: bool) {
        if !self.message.is_empty() && (self.urgent || all) {
            self.unsent.push_back(std::mem::take(&mut self.message));
            self.urgent = false;
        }
        while let (Some(daemon), Some(message)) = (&self.daemon, self.unsent.front()) {
            match retry_on_intr(|| rustix::net::send(daemon, message, SendFlags::NOSIGNAL)) {
                Ok(_) => drop(self.unsent.pop_front()),
                Err(Errno::AGAIN) if self.unsent.len() <= MAX_QUEUED_REPORT_MESSAGES => return,
                Err(Errno::PIPE | Errno::CONNRESET) => self.hang_up(),
                Err(e) => {
                    tracing::warn!("cannot send reports to the daemon: {e}");
                    self.hang_up();
                }
            }
        }
    }

    /// The orders of the next message, with the socket that came with them. `None` when there
    /// is no message; a daemon that has closed the connection is forgotten.
    pub(super) fn read(&mut self) -> Option<(Vec<EdgeOrder>, Option<OwnedFd>)> {
        match fd_passing::receive(self.daemon.as_ref()?, &mut self.buffer, 1) {
            Ok((length @ 1.., sockets)) => Some((decode(&self.buffer[..length]).collect(), sockets.into_iter().next())),
            Err(Errno::AGAIN) => None,
            Ok(_) | Err(_) => {
                tracing::info!("the daemon has closed its connection");
                self.hang_up();
                None
            }
        }
    }
}

/// Sends the first report with the edge's namespace.
fn greet(daemon: &OwnedFd, namespace: &File) -> io::Result<()> {
    let mut message = Vec::new();
    encode(&EdgeReport::Hello, &mut message);
    let version = env!("CARGO_PKG_VERSION").to_owned();
    encode(&EdgeReport::Program { version }, &mut message);
    fd_passing::send(daemon, &message, &[namespace.as_fd()])?;
    Ok(())
}
