//! The keys of a session, which all shards share, and the lanes that belong to one shard.
//!
//! The low four bits of a lane are the sending shard. The high four bits are the *row*. The receiving shard is the
//! row, XOR the low four bits of the receiver's session index. Hosts of 0.1 and hosts with one worker only use row
//! 0, so the receiver spreads such peers over its shards by the indexes that it gives them.

use std::net::SocketAddr;
use std::sync::Arc;

use super::cipher::{Backend, Suite};
use super::lane::{LANES, Receiver, Sender};
use super::noise::Split;
use crate::core::Now;
use crate::core::drops::Reason;
use crate::core::group::{ByGroup, Group};
use crate::wire::sealed::Header;
use crate::wire::vxlan::Vni;

/// The route of a sealed datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    pub to: SocketAddr,
    /// The peer is behind NAT, and `to` is not its VTEP. The NAT only lets in datagrams from the
    /// port that the peer has sent to, so the datagram must leave from the VXLAN port itself.
    pub translated: bool,
}

/// The shard that opens a datagram, on a host with several workers.
pub fn opener(header: &Header) -> Group {
    Group::numbered(usize::from(header.lane / LANES) ^ header.index as usize)
}

/// The row that leads to a shard, in the session with this receiver index.
fn row(group: Group, index: u32) -> u8 {
    (group.index() as u8 ^ index as u8) % LANES
}

/// The result of a handshake.
pub(super) struct Keys {
    pub(super) backend: Backend,
    pub(super) suite: Suite,
    pub(super) split: Split,
    /// The local session index, and the peer's.
    pub(super) indices: (u32, u32),
    /// Whether this host has several workers, and whether the peer has.
    pub(super) grouped: (bool, bool),
    /// Nothing is sealed or opened from then on.
    pub(super) end: Now,
}

/// A shard's lanes of a session. A shard must create them only once, or it would reuse nonces, and accept replays.
pub(super) struct Lanes {
    pub(super) keys: Arc<Keys>,
    group: Group,
    /// By row.
    senders: ByGroup<Option<Sender>>,
    receiver: Receiver,
}

impl Lanes {
    /// `None` if the library does not have the cipher.
    pub(super) fn new(keys: Arc<Keys>, group: Group) -> Option<Lanes> {
        let own = if keys.grouped.0 { row(group, keys.indices.0) } else { 0 };
        let receiver = Receiver::new(keys.backend, keys.suite, &keys.split.receiving)?.of_row(own);
        Some(Lanes { keys, group, senders: Default::default(), receiver })
    }

    /// The lane to a shard of the peer.
    pub(super) fn sender(&mut self, to: Group, route: Route) -> Option<&mut Sender> {
        let Keys { backend, suite, ref split, indices: (_, theirs), grouped, .. } = *self.keys;
        // UDP GRO at the receiver coalesces datagrams with the same source port, so rows need separate ports.
        let row = if grouped == (true, true) && !route.translated { row(to, theirs) } else { 0 };
        let sender = &mut self.senders[usize::from(row)];
        if sender.is_none() {
            let lane = row * LANES + self.group.index() as u8;
            *sender = Sender::new(backend, suite, &split.sending, lane, theirs);
        }
        sender.as_mut()
    }

    /// Seals a datagram for a shard of the peer. Returns whether a rekey is due.
    pub(super) fn seal(
        &mut self,
        now: Now,
        (to, route): (Group, Route),
        vni: Vni,
        datagram: &mut [u8],
    ) -> Result<bool, Reason> {
        let is_valid = now < self.keys.end;
        let sender = self.sender(to, route).filter(|_| is_valid).ok_or(Reason::NoSession)?;
        match sender.seal(vni, datagram) {
            Ok(()) => Ok(sender.is_worn()),
            Err(Reason::SealedExpired) => Err(Reason::NoSession),
            Err(reason) => Err(reason),
        }
    }

    /// As [`Receiver::open`].
    pub(super) fn open(&mut self, now: Now, header: &Header, datagram: &mut [u8]) -> Result<Option<Vni>, Reason> {
        if now >= self.keys.end {
            return Err(Reason::SealedExpired);
        }
        self.receiver.open(header, datagram)
    }
}

/// Datagrams that a shard has sealed in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Spoken {
    pub(super) datagrams: u64,
    pub(super) last: Now,
    /// Whether a rekey is due.
    pub(super) worn: bool,
}

/// Datagrams that a shard has opened in a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Heard {
    pub(super) datagrams: u64,
    /// The datagrams that were not keepalives.
    pub(super) frames: u64,
    pub(super) last: Now,
    /// The source of the last one.
    pub(super) source: SocketAddr,
}
