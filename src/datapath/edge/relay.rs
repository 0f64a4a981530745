//! Relays bytes from one TCP socket to another, with backpressure.
//!
//! Small amounts are copied by recv(2) and send(2). Bulk data goes through a pipe by splice(2), without a copy. Nothing
//! is read until the other socket has taken what was read before, so the sender's window closes.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use mio::event::Event;
use rustix::io::{Errno, Result, retry_on_intr};
use rustix::net::{RecvFlags, SendFlags, recv, send};
use rustix::pipe::{SpliceFlags, splice};

use super::pipes::{PipePool, SPLICE_PIPE_SIZE, SplicePipe};
use crate::core::edge::handover;

/// Bytes that one read takes. A full read means that more bytes wait.
const RELAY_COPY_LEN: usize = 16 << 10;
/// Reads after which other connections have their turn.
const RELAY_READS_PER_TURN: usize = 16;
/// The ioctl behind sockatmark(3): whether a socket's next byte is urgent.
pub(super) const SIOCATMARK: libc::c_int = 0x8905;

/// One end of a connection. The flags follow edge-triggered events: one is cleared only when
/// the kernel has said that there is nothing to do.
#[derive(Debug)]
pub(super) struct RelaySocket {
    pub(super) socket: OwnedFd,
    pub(super) readable: bool,
    pub(super) writable: bool,
    /// The peer has sent its FIN (EPOLLRDHUP).
    pub(super) finished: bool,
    /// The peer has sent an RST (EPOLLERR). Only reading to the end shows whether a FIN came before it.
    is_reset: bool,
    /// An urgent byte may wait (EPOLLPRI). A read stops before such a byte, although there is more.
    pub(super) urgent: bool,
    /// The socket may have been read after the kernel made its next event. That event can miss an urgent byte.
    pub(super) is_ahead: bool,
}

impl RelaySocket {
    /// Takes a socket. A connected one is writable.
    pub(super) fn new(socket: OwnedFd, connected: bool) -> RelaySocket {
        RelaySocket {
            socket,
            readable: false,
            writable: connected,
            finished: false,
            is_reset: false,
            urgent: false,
            is_ahead: false,
        }
    }

    pub(super) fn on_event(&mut self, event: &Event) {
        self.readable |= event.is_readable() || event.is_read_closed();
        self.writable |= event.is_writable();
        // An RST sets EPOLLRDHUP too, together with EPOLLERR.
        self.finished |= event.is_read_closed() && !event.is_error();
        self.is_reset |= event.is_error();
        self.urgent |= std::mem::take(&mut self.is_ahead) || event.is_priority();
    }
}

/// One direction of a connection.
#[derive(Debug, Default)]
pub(super) struct RelayDirection {
    /// Read, and not written yet.
    rest: RelayBacklog,
    /// Whether the last read filled the buffer, so that the next one uses `splice`.
    is_bulk: bool,
    /// Whether EOF has been read.
    eof: bool,
    /// How many more bytes may be read, if a gate limits that.
    pub(super) allowance: Option<u64>,
}

#[derive(Debug, Default)]
enum RelayBacklog {
    #[default]
    None,
    /// Bytes, and how many of them have been written.
    Bytes(Vec<u8>, usize),
    /// A pipe, and how many bytes are in it.
    Pipe(SplicePipe, usize),
}

/// Pipes and memory for all connections.
#[derive(Debug)]
pub(super) struct RelayBuffers {
    pub(super) pipes: PipePool,
    buffer: Vec<u8>,
}

impl RelayBuffers {
    pub(super) fn new(pipes: PipePool) -> RelayBuffers {
        RelayBuffers { pipes, buffer: vec![0; RELAY_COPY_LEN] }
    }
}

impl RelayDirection {
    /// Whether everything has been read and written.
    pub(super) fn is_over(&self) -> bool {
        self.eof && matches!(self.rest, RelayBacklog::None)
    }

    /// The bytes that have been read, and not written yet.
    pub(super) fn backlog_len(&self) -> usize {
        match &self.rest {
            RelayBacklog::None => 0,
            RelayBacklog::Bytes(bytes, done) => bytes.len() - done,
            RelayBacklog::Pipe(_, length) => *length,
        }
    }

    /// Moves bytes until there are no more, or the reader takes no more. Returns `false` if it
    /// stopped earlier and has to be called again. An error means that one end has been reset.
    pub(super) fn run(
        &mut self,
        from: &mut RelaySocket,
        to: &mut RelaySocket,
        tools: &mut RelayBuffers,
    ) -> Result<bool> {
        for _ in 0..RELAY_READS_PER_TURN {
            self.write(to, tools)?;
            let is_stopped = self.eof || self.allowance == Some(0);
            if !matches!(self.rest, RelayBacklog::None) || is_stopped || !from.readable || !to.writable {
                return Ok(true);
            }
            self.read(from, to, tools)?;
        }
        Ok(false)
    }

    /// Passes on what `from` has received before its reset, although its event may not have been seen yet. A server
    /// that refuses an upload says why, and closes.
    pub(super) fn drain_before_reset(
        &mut self,
        from: &mut RelaySocket,
        to: &mut RelaySocket,
        tools: &mut RelayBuffers,
    ) {
        from.readable = true;
        // The connection is reset in any case.
        let _ = self.run(from, to, tools);
    }

    /// Gives back the pipe of a connection that ends.
    pub(super) fn close(&mut self, pipes: &mut PipePool) {
        if let RelayBacklog::Pipe(pipe, _) = std::mem::take(&mut self.rest) {
            pipes.put(pipe, false);
        }
    }

    /// Describes this direction for the new process, and adds its descriptors.
    pub(super) fn give<'a>(&'a self, descriptors: &mut Vec<BorrowedFd<'a>>) -> handover::HandoverDirection {
        let rest = match &self.rest {
            RelayBacklog::None => handover::UnsentBytes::Bytes(Vec::new()),
            RelayBacklog::Bytes(bytes, done) => handover::UnsentBytes::Bytes(bytes[*done..].to_vec()),
            RelayBacklog::Pipe(pipe, length) => {
                descriptors.extend([pipe.read.as_fd(), pipe.write.as_fd()]);
                handover::UnsentBytes::Pipe(*length as u32)
            }
        };
        handover::HandoverDirection { over: self.eof, rest }
    }

    /// Takes a direction from the old process. `None` if a descriptor is missing.
    pub(super) fn take(
        handover::HandoverDirection { over, rest }: handover::HandoverDirection,
        descriptors: &mut impl Iterator<Item = OwnedFd>,
        pipes: &mut PipePool,
    ) -> Option<RelayDirection> {
        let rest = match rest {
            handover::UnsentBytes::Bytes(bytes) if bytes.is_empty() => RelayBacklog::None,
            handover::UnsentBytes::Bytes(bytes) => RelayBacklog::Bytes(bytes, 0),
            handover::UnsentBytes::Pipe(length) => {
                let read = descriptors.next()?;
                let write = descriptors.next()?;
                RelayBacklog::Pipe(pipes.adopt(SplicePipe { read, write }), length as usize)
            }
        };
        Some(RelayDirection { eof: over, is_bulk: false, rest, allowance: None })
    }

    /// Reads once from `from`, and passes the bytes on to `to`. A bulk transfer goes through a pipe (splice(2)) if
    /// one is free, and everything else is copied.
    fn read(&mut self, from: &mut RelaySocket, to: &mut RelaySocket, tools: &mut RelayBuffers) -> Result<()> {
        // While the connection is inspected for a server name, only the bytes that have passed may be read.
        if let Some(allowance) = self.allowance {
            return self.read_allowed(allowance, from, to, &mut tools.buffer);
        }
        let pipe = if self.is_bulk { tools.pipes.take() } else { None };
        if let Some(pipe) = pipe {
            return self.splice(from, pipe, &mut tools.pipes);
        }

        // TCP urgent data (MSG_OOB) is passed on separately. During a long read, it can arrive before epoll reports it,
        // so a bulk transfer always looks for it.
        from.urgent |= self.is_bulk;
        if from.urgent && !pass_urgent(from, to)? {
            return Ok(());
        }

        let buffer = &mut tools.buffer[..];
        let read = retry_on_intr(|| recv(&from.socket, &mut *buffer, RecvFlags::empty()));
        let length = match read {
            Err(Errno::AGAIN) => {
                from.readable = false;
                return Ok(());
            }
            read => read?.0,
        };

        // A short read has emptied the socket, which saves the read that would return EAGAIN. But a read also
        // stops before an urgent byte, and a reset is only seen by another read.
        self.is_bulk = length == RELAY_COPY_LEN;
        if !self.is_bulk && !from.urgent && !from.is_reset {
            from.readable = false;
        }
        self.eof = length == 0 || (!from.readable && from.finished);
        self.pass_on(&tools.buffer[..length], to)
    }

    /// Relays bytes that a gate has counted. An urgent one goes on as an ordinary one: the server would take it out of
    /// the stream, and find the next request elsewhere than the gate does.
    fn read_allowed(
        &mut self,
        max: u64,
        from: &mut RelaySocket,
        to: &mut RelaySocket,
        buffer: &mut [u8],
    ) -> Result<()> {
        let buffer = &mut buffer[..max.min(RELAY_COPY_LEN as u64) as usize];
        match retry_on_intr(|| recv(&from.socket, &mut *buffer, RecvFlags::empty())) {
            Err(Errno::AGAIN) => from.readable = false,
            read => {
                let length = read?.0;
                self.eof = length == 0;
                self.allowance = Some(max - length as u64);
                self.pass_on(&buffer[..length], to)?;
            }
        }
        Ok(())
    }

    /// Sends bytes, and keeps those that the socket does not take.
    fn pass_on(&mut self, bytes: &[u8], to: &mut RelaySocket) -> Result<()> {
        let written = if bytes.is_empty() { 0 } else { send_to(to, bytes, SendFlags::empty())? };
        if written < bytes.len() {
            self.rest = RelayBacklog::Bytes(bytes[written..].to_vec(), 0);
        }
        Ok(())
    }

    fn splice(&mut self, from: &mut RelaySocket, pipe: SplicePipe, pipes: &mut PipePool) -> Result<()> {
        let read = move_bytes(&from.socket, &pipe.write, SPLICE_PIPE_SIZE);
        if let Ok(length @ 1..) = read {
            self.rest = RelayBacklog::Pipe(pipe, length);
            return Ok(());
        }
        pipes.put(pipe, true);
        self.is_bulk = false;
        // Before an urgent byte, `splice` answers as if nothing were left. The next read tells.
        match read {
            Ok(_) => from.urgent = true,
            Err(Errno::AGAIN) => from.readable = from.urgent,
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Writes the backlog of this direction, from a buffer or by splice(2) from a pipe, until it is empty or `to` would
    /// block. What is left stays in `self.rest`.
    fn write(&mut self, to: &mut RelaySocket, tools: &mut RelayBuffers) -> Result<()> {
        while to.writable {
            match std::mem::take(&mut self.rest) {
                RelayBacklog::None => return Ok(()),
                RelayBacklog::Bytes(bytes, done) => {
                    let done = done + send_to(to, &bytes[done..], SendFlags::empty())?;
                    if done < bytes.len() {
                        self.rest = RelayBacklog::Bytes(bytes, done);
                    }
                }

                RelayBacklog::Pipe(pipe, length) => {
                    let written = move_bytes(&pipe.read, &to.socket, length);
                    let left = length - written.unwrap_or(0);
                    if left == 0 {
                        tools.pipes.put(pipe, true);
                        continue;
                    }
                    self.rest = RelayBacklog::Pipe(pipe, left);
                    match written {
                        Err(Errno::AGAIN) => to.writable = false,
                        written => drop(written?),
                    }
                }
            }
        }
        Ok(())
    }
}

/// Passes the next byte on if it is urgent (RFC 6093). Oracle's clients, telnet and FTP interrupt a server with such a
/// byte. Returns whether an ordinary read is next.
fn pass_urgent(from: &mut RelaySocket, to: &mut RelaySocket) -> Result<bool> {
    let mut byte = [0];
    // The byte stays in its socket until the other socket has taken it.
    match retry_on_intr(|| recv(&from.socket, &mut byte, RecvFlags::PEEK)) {
        Err(Errno::AGAIN) => (from.readable, from.urgent) = (false, false),
        Err(e) => return Err(e),
        Ok((length, _)) if length == 0 || !is_at_mark(&from.socket) => return Ok(true),
        Ok(_) => {
            if send_to(to, &byte, SendFlags::OOB)? == 1 {
                retry_on_intr(|| recv(&from.socket, &mut byte, RecvFlags::empty()))?;
            }
        }
    }
    Ok(false)
}

fn is_at_mark(socket: &OwnedFd) -> bool {
    let mut at_mark: libc::c_int = 0;
    // SAFETY: the kernel writes one integer to `at_mark`.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), SIOCATMARK as _, &raw mut at_mark) };
    result == 0 && at_mark != 0
}

/// Moves bytes from or to a pipe. Returns how many.
fn move_bytes(from: &OwnedFd, to: &OwnedFd, length: usize) -> Result<usize> {
    let flags = SpliceFlags::NONBLOCK | SpliceFlags::MOVE;
    retry_on_intr(|| splice(from, None, to, None, length, flags))
}

/// Sends what the socket takes, and notes when it takes no more.
fn send_to(to: &mut RelaySocket, bytes: &[u8], flags: SendFlags) -> Result<usize> {
    let sent = match retry_on_intr(|| send(&to.socket, bytes, flags | SendFlags::NOSIGNAL)) {
        Err(Errno::AGAIN) => 0,
        sent => sent?,
    };
    to.writable = sent == bytes.len();
    Ok(sent)
}
