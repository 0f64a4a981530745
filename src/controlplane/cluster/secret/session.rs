//! The Noise transport phase: message framing on a connection whose handshake is finished.
//!
//! A Noise message carries less than 64 KiB, so a message of up to 4 MiB is cut into frames:
//!
//! ```text
//! 0              2
//! | length (u16) | ciphertext of: data, end (u8) | tag (16) |
//! ```
//!
//! `length`, big-endian, counts the bytes after it. `end` is 1 in the message's last frame and 0 in the others, which
//! must be full. A message therefore has only one encoding, and nobody can truncate it. Noise numbers its messages, so
//! no frame can be left out, repeated or reordered.

use std::fmt;

use snow::TransportState;

use crate::cluster::rpc::MAX_RPC_MESSAGE_LEN;

#[cfg(test)]
mod tests;

const NOISE_LENGTH_PREFIX_LEN: usize = 2;
const NOISE_TAG_LEN: usize = 16;
const NOISE_END_FLAG_LEN: usize = 1;

/// The longest Noise message, in bytes.
const MAX_NOISE_FRAME_LEN: usize = 65_535;

/// The data in a full frame, in bytes.
const MAX_NOISE_FRAME_DATA: usize = MAX_NOISE_FRAME_LEN - NOISE_TAG_LEN - NOISE_END_FLAG_LEN;

/// Why a handshake or a session ends. The connection is then closed without an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoiseError {
    /// A message is not authentic: another key, another token, another cluster, or changed bytes.
    #[error(
        "the peer has the wrong key, or the data was modified in transit: check that both hosts are in the same cluster"
    )]
    Forged,
    /// A message was read or written out of turn, or has the wrong length.
    #[error("the peer violated the protocol: check that both hosts run the same version")]
    Protocol,
    /// A message is longer than [`MAX_RPC_MESSAGE_LEN`].
    #[error("a message is longer than 4 MiB: send it in parts")]
    TooLong,
}

/// One end of an authenticated connection. The first error is final, and the connection must then be closed.
pub struct RpcSession {
    state: TransportState,
    peer: [u8; 32],
    frames: NoiseFrameReader,
    /// The received part of an unfinished message.
    message: Vec<u8>,
    failed: Option<NoiseError>,
}

impl RpcSession {
    pub(super) fn new(state: TransportState, peer: [u8; 32]) -> Self {
        RpcSession { state, peer, frames: NoiseFrameReader::default(), message: Vec::new(), failed: None }
    }

    /// Returns the other end's X25519 public key.
    pub fn peer_static(&self) -> [u8; 32] {
        self.peer
    }

    /// Encrypts an RPC message as a series of Noise frames, and returns the bytes to send. Each frame has a length
    /// prefix, and its last byte of plaintext says whether the message ends there.
    pub fn seal(&mut self, message: &[u8]) -> Result<Vec<u8>, NoiseError> {
        if message.len() > MAX_RPC_MESSAGE_LEN {
            return Err(NoiseError::TooLong);
        }

        // An empty message has one frame too.
        let frame_count = message.len().div_ceil(MAX_NOISE_FRAME_DATA).max(1);
        let frame_overhead = NOISE_LENGTH_PREFIX_LEN + NOISE_END_FLAG_LEN + NOISE_TAG_LEN;
        let mut sealed = Vec::with_capacity(message.len() + frame_count * frame_overhead);
        let mut plaintext = Vec::with_capacity(message.len().min(MAX_NOISE_FRAME_DATA) + NOISE_END_FLAG_LEN);

        for index in 0..frame_count {
            let start = index * MAX_NOISE_FRAME_DATA;
            let end = message.len().min(start + MAX_NOISE_FRAME_DATA);
            let is_last = index + 1 == frame_count;
            plaintext.clear();
            plaintext.extend(&message[start..end]);
            plaintext.push(u8::from(is_last));

            let frame_len = plaintext.len() + NOISE_TAG_LEN;
            sealed.extend((frame_len as u16).to_be_bytes());
            let frame_start = sealed.len();
            sealed.resize(frame_start + frame_len, 0);
            self.state.write_message(&plaintext, &mut sealed[frame_start..]).map_err(|_| NoiseError::Protocol)?;
        }
        Ok(sealed)
    }

    /// Takes received bytes from the front of `input`, up to the end of a message, and returns that message.
    /// Call this until it returns `None`: then `input` is used up. The session holds at most twice the
    /// received bytes in memory.
    pub fn open(&mut self, input: &mut &[u8]) -> Result<Option<Vec<u8>>, NoiseError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        let opened = self.open_frames(input);
        self.failed = opened.as_ref().err().copied();
        opened
    }

    fn open_frames(&mut self, input: &mut &[u8]) -> Result<Option<Vec<u8>>, NoiseError> {
        while let Some(frame) = self.frames.push(input)? {
            let at = self.message.len();
            let carried = frame.len() - NOISE_TAG_LEN - NOISE_END_FLAG_LEN;
            if at + carried > MAX_RPC_MESSAGE_LEN {
                return Err(NoiseError::TooLong);
            }
            self.message.resize(at + carried + NOISE_END_FLAG_LEN, 0);
            self.state.read_message(&frame, &mut self.message[at..]).map_err(|_| NoiseError::Forged)?;

            // A frame's last byte says whether it ends the message. All frames before the last one are full.
            match self.message.pop() {
                Some(1) => return Ok(Some(std::mem::take(&mut self.message))),
                Some(0) if carried == MAX_NOISE_FRAME_DATA => {}
                _ => return Err(NoiseError::Protocol),
            }
        }
        Ok(None)
    }
}

/// Prints only the error.
impl fmt::Debug for RpcSession {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RpcSession").field("failed", &self.failed).finish_non_exhaustive()
    }
}

/// Splits a byte stream into frames. Memory is allocated only for bytes that have arrived, not for the length that a
/// frame claims.
#[derive(Debug, Default)]
pub struct NoiseFrameReader {
    /// The received part of a frame, with its length.
    partial: Vec<u8>,
}

impl NoiseFrameReader {
    /// Takes bytes from the front of `input`, up to the end of a frame, and returns the frame without its
    /// length. `None` if the end has not arrived.
    pub fn push(&mut self, input: &mut &[u8]) -> Result<Option<Vec<u8>>, NoiseError> {
        self.take(input, NOISE_LENGTH_PREFIX_LEN);
        let Some(length) = self.partial.first_chunk::<NOISE_LENGTH_PREFIX_LEN>() else { return Ok(None) };
        let length = usize::from(u16::from_be_bytes(*length));
        if length < NOISE_END_FLAG_LEN + NOISE_TAG_LEN {
            return Err(NoiseError::Protocol);
        }
        self.take(input, NOISE_LENGTH_PREFIX_LEN + length);
        if self.partial.len() < NOISE_LENGTH_PREFIX_LEN + length {
            return Ok(None);
        }
        let frame = self.partial.split_off(NOISE_LENGTH_PREFIX_LEN);
        self.partial.clear();
        Ok(Some(frame))
    }

    /// Fills `partial` up to `length` bytes, as far as `input` has them.
    fn take(&mut self, input: &mut &[u8], length: usize) {
        let missing = length.saturating_sub(self.partial.len()).min(input.len());
        let (taken, rest) = input.split_at(missing);
        self.partial.extend(taken);
        *input = rest;
    }
}
