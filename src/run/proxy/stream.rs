//! A socket with the bytes that have been read from it, and not passed on yet.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;

use crate::run::relay;

const READ_LEN: usize = 16 << 10;

/// The parsers bound `held`: each decides within 32 KiB.
pub(super) struct HeldStream<'a> {
    pub(super) socket: &'a TcpStream,
    held: Vec<u8>,
}

impl<'a> HeldStream<'a> {
    pub(super) fn new(socket: &'a TcpStream) -> HeldStream<'a> {
        HeldStream { socket, held: Vec::new() }
    }

    pub(super) fn held(&self) -> &[u8] {
        &self.held
    }

    /// Waits for more bytes. `false` at the end of the stream.
    pub(super) fn fill(&mut self) -> io::Result<bool> {
        let mut bytes = [0; READ_LEN];
        let len = loop {
            match self.socket.read(&mut bytes) {
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                read => break read?,
            }
        };
        self.held.extend_from_slice(&bytes[..len]);
        Ok(len > 0)
    }

    pub(super) fn discard(&mut self, len: usize) {
        self.held.drain(..len);
    }

    /// Passes `len` bytes on, also those that have yet to arrive.
    pub(super) fn pass(&mut self, len: u64, mut to: &TcpStream) -> io::Result<()> {
        let held_len = len.min(self.held.len() as u64);
        to.write_all(&self.held[..held_len as usize])?;
        self.discard(held_len as usize);

        let missing = len - held_len;
        if missing > 0 && io::copy(&mut self.socket.take(missing), &mut to)? < missing {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }

    pub(super) fn pass_rest(&mut self, to: &TcpStream) -> io::Result<()> {
        self.pass(self.held.len() as u64, to)?;
        relay::copy(self.socket, to)
    }
}
