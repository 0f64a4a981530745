//! The SOCK_SEQPACKET socket over which an old edge process passes its state and descriptors to a new one.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, SendFlags, Shutdown, recv, send, shutdown};

use crate::core::edge::handover::{HANDOVER_TAKEN, HandoverItem, MAX_HANDOVER_FDS};
use crate::core::edge::message::{decode, encode};
use crate::sys::fd_passing;

/// SO_RCVTIMEO and SO_SNDTIMEO. The connections stand still while one process waits for the other.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Bytes of the longest item.
const MAX_HANDOVER_ITEM_LEN: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct HandoverSocket {
    socket: OwnedFd,
    buffer: Vec<u8>,
}

impl HandoverSocket {
    pub(super) fn new(socket: OwnedFd) -> io::Result<HandoverSocket> {
        for direction in [Timeout::Recv, Timeout::Send] {
            set_socket_timeout(&socket, direction, Some(HANDOVER_TIMEOUT))?;
        }
        Ok(HandoverSocket { socket, buffer: vec![0; MAX_HANDOVER_ITEM_LEN] })
    }

    pub(super) fn send_item(&self, item: &HandoverItem, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut message = Vec::new();
        encode(item, &mut message);
        fd_passing::send(&self.socket, &message, descriptors)?;
        Ok(())
    }

    pub(super) fn recv_item(&mut self) -> io::Result<(HandoverItem, Vec<OwnedFd>)> {
        let (length, descriptors) = fd_passing::receive(&self.socket, &mut self.buffer, MAX_HANDOVER_FDS)?;
        let item = decode(&self.buffer[..length]).next();
        Ok((item.ok_or_else(invalid_handover)?, descriptors))
    }

    /// Sends [`HANDOVER_READY`](crate::core::edge::handover::HANDOVER_READY) or [`HANDOVER_TAKEN`].
    pub(super) fn send_word(&self, word: &[u8]) -> io::Result<()> {
        send(&self.socket, word, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    pub(super) fn expect_word(&mut self, word: &[u8]) -> io::Result<()> {
        let (heard, _) = recv(&self.socket, &mut self.buffer[..], RecvFlags::empty())?;
        match &self.buffer[..heard] == word {
            true => Ok(()),
            false => Err(io::Error::other("the new edge process has exited")),
        }
    }

    /// Waits for [`HANDOVER_TAKEN`].
    pub(super) fn wait_taken(&mut self) -> io::Result<()> {
        self.expect_word(HANDOVER_TAKEN).or_else(|_| {
            // After this call, the new process cannot send. Its answer may have arrived just before.
            shutdown(&self.socket, Shutdown::Both)?;
            self.expect_word(HANDOVER_TAKEN)
        })
    }
}

pub(super) fn invalid_handover() -> io::Error {
    io::Error::other("cannot decode the handover from the old edge process")
}

/// The time `age` ago.
pub(super) fn ago(now: Instant, age: Duration) -> Instant {
    now.checked_sub(age).unwrap_or(now)
}
