//! Sealing and opening in a container shard.
//!
//! The common shard runs the handshakes and the timers, and publishes a [`SessionKeyring`]. Each other shard owns its
//! counters and replay windows, and reports its [`SealUsage`], because the timers depend on the traffic.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::keys::{OpenedStats, SealedRoute, SealedStats, SessionKeys, ShardLanes};
use super::path::LinkPath;
use crate::core::Now;
use crate::core::collections::map::{SeededMap, map};
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::wire::sealed::Header;
use crate::wire::vxlan::Vni;

/// How long a report may wait, unless a handshake waits for it.
const USAGE_REPORT_DELAY: Duration = Duration::from_millis(100);
/// Bytes of messages in one report, beyond which further ones are lost.
const MAX_REPORTED_MESSAGE_BYTES: usize = 64 << 10;

/// The sender and the network of an opened frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenedFrame {
    /// The VTEP of the peer whose key opened the datagram. The outer source address may differ.
    pub vtep: IpAddr,
    pub vni: Vni,
}

/// A snapshot of all sessions.
#[derive(Default)]
pub struct SessionKeyring {
    /// By the peer's VTEP: the local index of the session to seal with, and its route.
    pub(super) peers: SeededMap<IpAddr, Option<(u32, SealedRoute)>>,
    /// By local index: the peer's VTEP, and the keys.
    pub(super) sessions: SeededMap<u32, (IpAddr, Arc<SessionKeys>)>,
    /// The paths to the hidden peers that have a session.
    pub(super) hidden: SeededMap<IpAddr, LinkPath>,
    /// Whether this host is hidden.
    pub(super) is_hidden: bool,
}

impl SessionKeyring {
    /// Whether frames for this VTEP are sealed, and go to another address.
    pub(crate) fn is_translated(&self, vtep: IpAddr) -> bool {
        self.peers.get(&vtep).copied().flatten().is_some_and(|(_, route)| route.translated)
    }
}

/// A shard's sealed, opened and dropped datagrams since the last report.
#[derive(Debug, Default)]
pub struct SealUsage {
    pub(super) sessions: Vec<SessionUsage>,
    pub(super) drops: Vec<((IpAddr, DropReason), u64)>,
    /// Messages for the common shard, each with its sender's VTEP and its path.
    pub(super) messages: Vec<(IpAddr, LinkPath, Vec<u8>)>,
}

/// The use of one session.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionUsage {
    pub(super) vtep: IpAddr,
    pub(super) index: u32,
    pub(super) sealed_stats: Option<SealedStats>,
    pub(super) heard: Option<OpenedStats>,
}

impl SessionUsage {
    /// Takes what is not reported yet.
    fn take(&mut self) -> Option<SessionUsage> {
        let sealed_stats = self.sealed_stats.take();
        let heard = self.heard.take();
        if sealed_stats.is_none() && heard.is_none() {
            return None;
        }
        Some(SessionUsage { sealed_stats, heard, ..*self })
    }
}

/// A session that the shard has used.
struct ShardSession {
    lanes: ShardLanes,
    unreported: SessionUsage,
    /// Whether the shard has opened a datagram. The first one may confirm the session.
    confirmed: bool,
}

/// A shard's part of all sessions.
pub struct ShardSeal {
    shard: ShardId,
    keyring: Arc<SessionKeyring>,
    held: SeededMap<u32, ShardSession>,
    /// The unreported use of sessions that have ended.
    ended: Vec<SessionUsage>,
    drops: SeededMap<(IpAddr, DropReason), u64>,
    messages: Vec<(IpAddr, LinkPath, Vec<u8>)>,
    message_bytes: usize,
    due: Option<Now>,
}

impl ShardSeal {
    /// Starts without sessions. Create only one for each container shard: a second would reuse nonces.
    pub fn new(shard: ShardId, seed: u64) -> ShardSeal {
        assert_ne!(shard, ShardId::COMMON, "the common group has its lanes already");
        let held = map(seed);
        let drops = map(seed);
        let (keyring, ended, messages) = Default::default();
        ShardSeal { shard, keyring, held, ended, drops, messages, message_bytes: 0, due: None }
    }

    /// Switches to the latest keyring, and zeroizes the keys that it lacks. Never go back to an earlier one: its
    /// lanes would restart their counters.
    pub fn follow(&mut self, keyring: &Arc<SessionKeyring>) {
        if Arc::ptr_eq(keyring, &self.keyring) {
            return;
        }
        self.keyring = keyring.clone();
        self.held.retain(|index, held| match keyring.sessions.get(index) {
            Some((vtep, keys)) if Arc::ptr_eq(keys, &held.lanes.keys) => {
                held.unreported.vtep = *vtep;
                true
            }
            _ => {
                self.ended.extend(held.unreported.take());
                false
            }
        });
    }

    /// As [`Seal::seal`](super::Seal::seal).
    pub fn seal(
        &mut self,
        now: Now,
        (vtep, to): (IpAddr, ShardId),
        vni: Vni,
        datagram: &mut [u8],
    ) -> Result<SealedRoute, DropReason> {
        let current = self.keyring.peers.get(&vtep).copied().flatten();
        let (index, route) = current.ok_or(DropReason::NoSession)?;
        let ShardSession { lanes, unreported, .. } = self.session(index).ok_or(DropReason::NoSession)?;
        let needs_rekey = lanes.seal(now, (to, route), vni, datagram)?;
        let so_far = unreported.sealed_stats.get_or_insert(SealedStats { datagrams: 0, last: now, needs_rekey });
        *so_far =
            SealedStats { datagrams: so_far.datagrams + 1, last: now, needs_rekey: so_far.needs_rekey || needs_rekey };
        self.due.get_or_insert(now + USAGE_REPORT_DELAY);
        Ok(route)
    }

    /// Opens a datagram in place with this shard's lanes, and notes it for the next usage report to the common shard.
    /// The result is that of [`Seal::open`](super::Seal::open). `header` must be the datagram's.
    pub fn open(
        &mut self,
        now: Now,
        source: SocketAddr,
        header: &Header,
        datagram: &mut [u8],
    ) -> Result<Option<OpenedFrame>, DropReason> {
        self.due.get_or_insert(now + USAGE_REPORT_DELAY);
        let Some(ShardSession { lanes, unreported, confirmed }) = self.session(header.index) else {
            return Err(self.refuse(source.ip(), DropReason::SealedUnknownKey));
        };

        let vtep = unreported.vtep;
        let vni = match lanes.open(now, header, datagram) {
            Ok(vni) => vni,
            Err(reason) => return Err(self.refuse(vtep, reason)),
        };

        let (datagrams, frames) = unreported.heard.map_or((0, 0), |h| (h.datagrams, h.frames));
        let datagrams = datagrams + 1;
        let frames = frames + u64::from(vni.is_some());
        unreported.heard = Some(OpenedStats { datagrams, frames, last: now, source });

        // Report the session's first datagram at once: the common shard may be waiting for this proof that the peer has
        // the new keys.
        if !std::mem::replace(confirmed, true) {
            self.due = Some(now);
        }
        Ok(vni.map(|vni| OpenedFrame { vtep, vni }))
    }

    /// Keeps a message for the next report, which is due at once.
    pub(super) fn pass_message(&mut self, now: Now, from: IpAddr, source: LinkPath, message: &[u8]) {
        if self.message_bytes < MAX_REPORTED_MESSAGE_BYTES {
            self.message_bytes += message.len() + size_of::<(IpAddr, LinkPath, Vec<u8>)>();
            self.messages.push((from, source, message.to_vec()));
        }
        self.due = Some(now);
    }

    pub(super) fn keyring(&self) -> &SessionKeyring {
        &self.keyring
    }

    /// When to call [`ShardSeal::take_usage`] next.
    pub fn due(&self) -> Option<Now> {
        self.due
    }

    /// Takes the report for [`Seal::note`](super::Seal::note).
    pub fn take_usage(&mut self) -> SealUsage {
        self.due = None;
        self.message_bytes = 0;
        let mut sessions = std::mem::take(&mut self.ended);
        sessions.extend(self.held.values_mut().filter_map(|held| held.unreported.take()));
        SealUsage { sessions, drops: self.drops.drain().collect(), messages: std::mem::take(&mut self.messages) }
    }

    fn session(&mut self, index: u32) -> Option<&mut ShardSession> {
        if !self.held.contains_key(&index) {
            let (vtep, keys) = self.keyring.sessions.get(&index)?.clone();
            let unreported = SessionUsage { vtep, index, sealed_stats: None, heard: None };
            let lanes = ShardLanes::new(keys, self.shard)?;
            self.held.insert(index, ShardSession { lanes, unreported, confirmed: false });
        }
        self.held.get_mut(&index)
    }

    /// Counts a dropped datagram, if it is a peer's.
    fn refuse(&mut self, vtep: IpAddr, reason: DropReason) -> DropReason {
        if self.keyring.peers.contains_key(&vtep) {
            *self.drops.entry((vtep, reason)).or_default() += 1;
        }
        reason
    }
}
