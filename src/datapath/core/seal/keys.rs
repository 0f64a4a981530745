//! The keys of a session, which all shards share, and the lanes that belong to one shard.
//!
//! The low four bits of a lane are the sending shard. The high four bits are the *row*. The receiving shard is the
//! row, XOR the low four bits of the receiver's session index. Hosts with one worker only use row 0,
//! so the receiver spreads such peers over its shards by the indexes that it gives them.

use std::net::SocketAddr;
use std::sync::Arc;

use super::cipher::{CipherBackend, CipherSuite};
use super::lane::{LANES_PER_ROW, LaneReceiver, LaneSender};
use super::noise::TransportKeys;
use crate::core::Now;
use crate::core::shard::{PerShard, ShardId};
use crate::core::stats::drops::DropReason;
use crate::wire::sealed::Header;
use crate::wire::vxlan::Vni;

/// The route of a sealed datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SealedRoute {
    pub to: SocketAddr,
    /// The peer is behind NAT, and `to` is not its VTEP. The NAT only lets in datagrams from the
    /// port that the peer has sent to, so the datagram must leave from the VXLAN port itself.
    pub translated: bool,
}

/// The shard that opens a datagram, on a host with several workers.
pub fn opener(header: &Header) -> ShardId {
    ShardId::numbered(usize::from(header.lane / LANES_PER_ROW) ^ header.index as usize)
}

/// The row that leads to a shard, in the session with this receiver index.
fn row(shard: ShardId, index: u32) -> u8 {
    (shard.index() as u8 ^ index as u8) % LANES_PER_ROW
}

/// The result of a handshake.
pub(super) struct SessionKeys {
    pub(super) backend: CipherBackend,
    pub(super) suite: CipherSuite,
    pub(super) split: TransportKeys,
    /// The local session index, and the peer's.
    pub(super) indices: (u32, u32),
    /// Whether this host has several workers, and whether the peer has.
    pub(super) grouped: (bool, bool),
    /// Nothing is sealed or opened from then on.
    pub(super) end: Now,
}

/// A shard's lanes of a session. A shard must create them only once, or it would reuse nonces, and accept replays.
pub(super) struct ShardLanes {
    pub(super) keys: Arc<SessionKeys>,
    shard: ShardId,
    /// By row.
    senders: PerShard<Option<LaneSender>>,
    receiver: LaneReceiver,
}

impl ShardLanes {
    /// `None` if the library does not have the cipher.
    pub(super) fn new(keys: Arc<SessionKeys>, shard: ShardId) -> Option<ShardLanes> {
        let own = if keys.grouped.0 { row(shard, keys.indices.0) } else { 0 };
        let receiver = LaneReceiver::new(keys.backend, keys.suite, &keys.split.receiving)?.of_row(own);
        Some(ShardLanes { keys, shard, senders: Default::default(), receiver })
    }

    /// The lane to a shard of the peer.
    pub(super) fn sender(&mut self, to: ShardId, route: SealedRoute) -> Option<&mut LaneSender> {
        let SessionKeys { backend, suite, ref split, indices: (_, theirs), grouped, .. } = *self.keys;
        // UDP GRO at the receiver coalesces datagrams with the same source port, so rows need separate ports.
        let row = if grouped == (true, true) && !route.translated { row(to, theirs) } else { 0 };
        let sender = &mut self.senders[usize::from(row)];
        if sender.is_none() {
            let lane = row * LANES_PER_ROW + self.shard.index() as u8;
            *sender = LaneSender::new(backend, suite, &split.sending, lane, theirs);
        }
        sender.as_mut()
    }

    /// Seals a datagram for a shard of the peer. Returns whether a rekey is due.
    pub(super) fn seal(
        &mut self,
        now: Now,
        (to, route): (ShardId, SealedRoute),
        vni: Vni,
        datagram: &mut [u8],
    ) -> Result<bool, DropReason> {
        let is_valid = now < self.keys.end;
        let sender = self.sender(to, route).filter(|_| is_valid).ok_or(DropReason::NoSession)?;
        match sender.seal(vni, datagram) {
            Ok(()) => Ok(sender.needs_rekey()),
            Err(DropReason::SealedExpired) => Err(DropReason::NoSession),
            Err(reason) => Err(reason),
        }
    }

    /// As [`LaneReceiver::open`].
    pub(super) fn open(&mut self, now: Now, header: &Header, datagram: &mut [u8]) -> Result<Option<Vni>, DropReason> {
        if now >= self.keys.end {
            return Err(DropReason::SealedExpired);
        }
        self.receiver.open(header, datagram)
    }
}

/// Datagrams that a shard has sealed in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SealedStats {
    pub(super) datagrams: u64,
    pub(super) last: Now,
    /// Whether a rekey is due.
    pub(super) needs_rekey: bool,
}

/// Datagrams that a shard has opened in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OpenedStats {
    pub(super) datagrams: u64,
    /// The datagrams that were not keepalives.
    pub(super) frames: u64,
    pub(super) last: Now,
    /// The source of the last one.
    pub(super) source: SocketAddr,
}
