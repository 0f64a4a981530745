//! Lanes: the keys, nonce counters and replay windows of one direction of a session.
//!
//! Each pair of a sending and a receiving shard has its own lane, with its own key, counter and replay window.
//! Workers therefore share neither locks nor counters. The lane's key is derived from the direction's.

#[cfg(test)]
mod tests;

use zeroize::Zeroizing;

use super::cipher::{Aead, AeadConstructor, CipherBackend, CipherSuite};
use crate::core::collections::replay_window::ReplayWindow;
use crate::core::keys::derive;
use crate::core::stats::drops::DropReason;
use crate::wire::sealed::{self, HEADER, HEADROOM, Header, TAG};
use crate::wire::vxlan::Vni;

/// The lanes in a row: one from each sending shard. A row belongs to one receiving shard.
pub const LANES_PER_ROW: u8 = 16;

/// The replay window of a lane: as large as WireGuard's. At 4 million datagrams a second this is 2 ms.
type LaneReplayWindow = ReplayWindow<129>;
#[cfg(test)]
const LANE_REPLAY_WINDOW: u64 = LaneReplayWindow::SIZE;

/// Derives the key of a lane from its direction's.
fn lane_key(secret: &Zeroizing<[u8; 32]>, lane: u8) -> Zeroizing<[u8; 32]> {
    derive(secret, &format!("vxmesh data lane {lane}"))
}

/// The sending end of one lane.
pub struct LaneSender {
    key: Box<dyn Aead>,
    suite: CipherSuite,
    lane: u8,
    index: u32,
    counter: u64,
}

impl LaneSender {
    /// `secret` is the direction's key, `index` the receiver's session index. `None` if the library does not have
    /// that cipher.
    pub fn new(
        backend: CipherBackend,
        suite: CipherSuite,
        secret: &Zeroizing<[u8; 32]>,
        lane: u8,
        index: u32,
    ) -> Option<LaneSender> {
        let key = backend.aead_constructor(suite)?(&lane_key(secret, lane));
        Some(LaneSender { key, suite, lane, index, counter: 0 })
    }

    /// Seals a datagram with room for header and tag around the frame:
    /// [`HEADROOM`] and [`TAG`] bytes.
    ///
    /// # Errors
    /// [`DropReason::SealedExpired`] once the lane has sealed as much as it may, and
    /// [`DropReason::Malformed`] without a frame. Do not send the datagram then.
    pub fn seal(&mut self, vni: Vni, datagram: &mut [u8]) -> Result<(), DropReason> {
        if datagram.len() <= HEADROOM + TAG {
            return Err(DropReason::Malformed);
        }
        datagram[HEADER..HEADROOM].copy_from_slice(&sealed::word(vni));
        self.fill(datagram)
    }

    /// Returns a keepalive: a datagram without a frame.
    ///
    /// # Errors
    /// [`DropReason::SealedExpired`] once the lane has sealed as much as it may.
    pub fn keepalive(&mut self) -> Result<Vec<u8>, DropReason> {
        let mut datagram = vec![0; HEADER + TAG];
        self.fill(&mut datagram)?;
        Ok(datagram)
    }

    /// Encrypts the text between header and tag, and writes header and tag.
    fn fill(&mut self, datagram: &mut [u8]) -> Result<(), DropReason> {
        let (header, text, tag) = parts(datagram).ok_or(DropReason::Malformed)?;
        let counter = self.counter;
        if counter >= self.suite.reject_after() {
            return Err(DropReason::SealedExpired);
        }
        // The counter advances before the key is used, so that no nonce is ever used twice.
        self.counter += 1;
        *header = Header { lane: self.lane, index: self.index, counter }.bytes();
        *tag = self.key.seal(counter, header, text);
        Ok(())
    }

    /// Datagrams sealed.
    pub fn sealed(&self) -> u64 {
        self.counter
    }

    /// Whether a rekey is due ([`CipherSuite::rekey_after`]).
    pub(crate) fn needs_rekey(&self) -> bool {
        self.counter >= self.suite.rekey_after()
    }
}

/// The receiving end of a row of lanes.
pub struct LaneReceiver {
    /// The first lane.
    first: u8,
    secret: Zeroizing<[u8; 32]>,
    new_key: AeadConstructor,
    suite: CipherSuite,
    lanes: [Option<Box<ReceiveLane>>; LANES_PER_ROW as usize],
    opened: u64,
}

/// The receiving end of one lane.
struct ReceiveLane {
    key: Box<dyn Aead>,
    window: LaneReplayWindow,
}

impl LaneReceiver {
    /// `secret` is the direction's key. `None` if the library does not have that cipher.
    pub fn new(backend: CipherBackend, suite: CipherSuite, secret: &Zeroizing<[u8; 32]>) -> Option<LaneReceiver> {
        let new_key = backend.aead_constructor(suite)?;
        Some(LaneReceiver { first: 0, secret: secret.clone(), new_key, suite, lanes: Default::default(), opened: 0 })
    }

    /// The receiver of another row than the first. `row` is below 16.
    pub(super) fn of_row(self, row: u8) -> LaneReceiver {
        LaneReceiver { first: row * LANES_PER_ROW, ..self }
    }

    /// Opens a datagram in place. `header` must be the datagram's. `None` means a keepalive.
    ///
    /// # Errors
    /// After an error, the text must not be used. [`DropReason::SealedLane`] for a lane that does not
    /// exist, [`DropReason::SealedReplay`] for a datagram that was opened before or is older than
    /// the replay window, [`DropReason::SealedForged`] if the lane's key did not seal the datagram,
    /// [`DropReason::SealedExpired`] if the key was used too often ([`CipherSuite::reject_after`]).
    pub fn open(&mut self, header: &Header, datagram: &mut [u8]) -> Result<Option<Vni>, DropReason> {
        let sender = header.lane.wrapping_sub(self.first);
        let lane = self.lanes.get_mut(usize::from(sender)).ok_or(DropReason::SealedLane)?;
        let lane = lane.get_or_insert_with(|| ReceiveLane::new(self.new_key, &self.secret, header.lane));
        let (_, text, tag) = parts(datagram).ok_or(DropReason::SealedMalformed)?;

        if !lane.window.is_fresh(header.counter) {
            return Err(DropReason::SealedReplay);
        }
        if !lane.key.open(header.counter, &header.bytes(), text, tag) {
            return Err(DropReason::SealedForged);
        }
        if header.counter >= self.suite.reject_after() {
            return Err(DropReason::SealedExpired);
        }

        // Only after authentication: a forged counter must not advance the window.
        lane.window.mark(header.counter);
        self.opened += 1;
        Ok(text.first_chunk().map(|word| sealed::vni(*word)))
    }

    /// Datagrams opened.
    pub fn opened(&self) -> u64 {
        self.opened
    }
}

impl ReceiveLane {
    /// Created lazily with the lane's first datagram, because most sessions use a single lane.
    fn new(new_key: AeadConstructor, secret: &Zeroizing<[u8; 32]>, lane: u8) -> Box<ReceiveLane> {
        Box::new(ReceiveLane { key: new_key(&lane_key(secret, lane)), window: LaneReplayWindow::seen_below(0) })
    }
}

/// Header, text and tag of a datagram; `None` if the datagram is shorter than a keepalive.
fn parts(datagram: &mut [u8]) -> Option<(&mut [u8; HEADER], &mut [u8], &mut [u8; TAG])> {
    let (header, rest) = datagram.split_first_chunk_mut()?;
    let (text, tag) = rest.split_last_chunk_mut()?;
    Some((header, text, tag))
}
