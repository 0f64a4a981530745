//! Path MTU discovery to each peer by probing (DPLPMTUD, RFC 8899).
//!
//! Only acknowledged probes count, because ICMP errors may be filtered or forged. A probe is a packet of a chosen
//! size that must not be fragmented. The peer answers with a small packet. [`PmtuProber`] decides which probes to send,
//! and when. It has no socket and no clock.
//!
//! * *Search* probes the ceiling, then sizes between the confirmed and the refused one. An answer confirms that
//!   size. After [`MAX_PMTU_PROBES`] losses, a smaller size follows, or the search ends in *rest*.
//! * *Raise* follows [`PmtuProber::check`] in *rest* if the confirmed size is below the ceiling. It probes the ceiling
//!   once. An answer confirms the ceiling, and a loss leads to *confirm*.
//! * *Confirm* otherwise follows [`PmtuProber::check`] in *rest*. It probes the confirmed size once. An answer leads to
//!   *rest*, and a loss to *base*.
//! * *Base* probes a size that fits every path, to tell a black hole from a dead peer. An answer leads to *doubt*,
//!   or after an earlier doubt to *search*, since the path MTU has shrunk. Lost probes are repeated with
//!   exponential backoff. After [`MAX_PMTU_PROBES`], the peer is silent.
//! * *Doubt* probes the confirmed size. An answer leads to *rest*. [`MAX_PMTU_PROBES`] losses, including the one before
//!   the doubt, lead to *base*.
//!
//! A silent peer keeps its confirmed size, because silence does not show whether the path MTU has
//! changed. When the peer answers again, the prober confirms the size again, then searches for a
//! larger one.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

use super::Now;

released_names!(core_pmtu);

/// After this many lost probes, a size counts as too large (RFC 8899, section 5.1.2).
pub const MAX_PMTU_PROBES: u32 = 3;

/// Common path MTUs, which are tried first: Ethernet, jumbo frames and FDDI, also minus the headers
/// of tunnels and PPPoE.
pub const COMMON_PATH_MTUS: &[u16] = &[
    1280, 1300, 1350, 1380, 1400, 1420, 1430, 1440, 1450, 1460, 1472, 1476, 1480, 1492, 1500, 4352, 8192, 8850, 8900,
    8950, 8970, 9000, 9100, 9180, 9216,
];

/// The timers and sizes of a prober.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PmtuSettings {
    /// An IP packet of this many bytes should pass every path (BASE_PLPMTU; RFC 8899 recommends
    /// 1200).
    pub base: u16,
    /// How long the prober waits for an answer (PROBE_TIMER).
    pub timeout: Duration,
    /// How often the prober looks for a larger size, if the confirmed one is below the ceiling
    /// (PMTU_RAISE_TIMER).
    pub raise: Duration,
    /// The longest backoff between two probes to an unresponsive peer.
    pub patience: Duration,
}

impl Default for PmtuSettings {
    fn default() -> PmtuSettings {
        PmtuSettings {
            base: 1200,
            timeout: Duration::from_secs(1),
            raise: Duration::from_secs(600),
            patience: Duration::from_secs(60),
        }
    }
}

/// A probe to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PmtuProbe<K> {
    pub to: K,
    /// How long the IP packet must be, in bytes.
    pub size: u16,
    /// The answer must echo it.
    pub nonce: u64,
}

/// The path MTUs of all peers.
#[derive(Debug)]
pub struct PmtuProber<K> {
    settings: PmtuSettings,
    peers: BTreeMap<K, PmtuPeer>,
    output: VecDeque<PmtuProbe<K>>,
    changed: BTreeMap<K, u16>,
    /// Makes nonces that an off-path attacker cannot guess.
    nonces: ChaCha8Rng,
}

#[derive(Debug)]
struct PmtuPeer {
    /// The underlay's MTU. No probe is larger.
    ceiling: u16,
    /// The largest size that was answered.
    confirmed: Option<u16>,
    state: PmtuState,
    /// The current probe's size and nonce.
    size: u16,
    nonce: u64,
    /// How often the probe was sent, and when last.
    sent: u32,
    sent_at: Now,
    /// When the first unanswered probe was sent. `None` after an answer.
    waits: Option<Now>,
    /// The last round-trip time.
    round_trip: Option<Duration>,
    /// The next timer: for a probe, or for a missing answer. `None` without a timer.
    due: Option<Now>,
    /// When to look for a larger size.
    raise: Now,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PmtuState {
    /// Looks for the largest size that passes. `refused` is too large.
    Search {
        refused: u16,
    },
    Rest,
    Raise,
    Confirm,
    /// `doubted`: before this, the confirmed size was lost [`MAX_PMTU_PROBES`] times.
    Base {
        doubted: bool,
    },
    Doubt,
}

/// Whether a peer answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathStatus {
    /// The peer has not been probed for long enough to tell.
    Unknown,
    /// The peer answers, with this round-trip time.
    Answers(Duration),
    /// The peer has not answered since then.
    Silent(Now),
}

impl PathStatus {
    /// The round-trip time, if the peer answers.
    pub fn round_trip(self) -> Option<Duration> {
        if let PathStatus::Answers(time) = self { Some(time) } else { None }
    }
}

impl<K: Copy + Ord> PmtuProber<K> {
    /// Makes a prober without peers. The nonces follow from `seed`, which must be random and secret.
    pub fn new(settings: PmtuSettings, seed: u64) -> PmtuProber<K> {
        PmtuProber {
            settings,
            peers: BTreeMap::new(),
            output: VecDeque::new(),
            changed: BTreeMap::new(),
            nonces: ChaCha8Rng::seed_from_u64(seed),
        }
    }

    /// Adds a peer, or changes its ceiling: the underlay's MTU, in bytes of IP packet. An unchanged
    /// ceiling has no effect.
    pub fn peer(&mut self, now: Now, id: K, ceiling: u16) {
        let before = self.peers.get(&id);
        if before.is_some_and(|peer| peer.ceiling == ceiling) {
            return;
        }
        let known = before.and_then(|peer| peer.confirmed);
        let confirmed = known.map(|size| size.min(ceiling));
        if let Some(size) = confirmed
            && confirmed != known
        {
            self.changed.insert(id, size);
        }
        let state = PmtuState::Search { refused: ceiling.saturating_add(1) };
        let (size, raise) = (ceiling, now);
        let peer = PmtuPeer {
            ceiling,
            confirmed,
            state,
            size,
            nonce: 0,
            sent: 0,
            sent_at: now,
            waits: before.and_then(|peer| peer.waits),
            round_trip: before.and_then(|peer| peer.round_trip),
            due: None,
            raise,
        };
        self.peers.insert(id, peer);
        self.probe(now, id, state, size);
    }

    /// Forgets a peer, with its queued probes and changes.
    pub fn forget(&mut self, id: K) {
        self.peers.remove(&id);
        self.changed.remove(&id);
        self.output.retain(|probe| probe.to != id);
    }

    /// The largest IP packet that is known to reach a peer, in bytes. `None` before the first
    /// answer.
    pub fn confirmed(&self, id: K) -> Option<u16> {
        self.peers.get(&id)?.confirmed
    }

    /// Whether a peer answers.
    pub fn standing(&self, id: K) -> PathStatus {
        let Some(peer) = self.peers.get(&id) else { return PathStatus::Unknown };
        match (peer.waits, peer.round_trip) {
            (Some(since), _) if peer.is_silent() => PathStatus::Silent(since),
            (_, Some(time)) => PathStatus::Answers(time),
            _ => PathStatus::Unknown,
        }
    }

    /// Whether the path MTU to a peer is below the underlay's MTU.
    pub fn is_narrow(&self, id: K) -> bool {
        let peer = self.peers.get(&id).filter(|peer| !peer.is_silent());
        peer.is_some_and(|peer| peer.confirmed.is_some_and(|size| size < peer.ceiling))
    }

    /// Probes whether a peer answers, and whether the confirmed size still passes.
    pub fn check(&mut self, now: Now, id: K) {
        let timeout = self.settings.timeout;
        let Some(peer) = self.peers.get(&id) else { return };
        match (peer.state, peer.confirmed) {
            (PmtuState::Rest, Some(known)) if known < peer.ceiling => {
                self.probe(now, id, PmtuState::Raise, peer.ceiling);
            }
            (PmtuState::Rest, Some(known)) => self.probe(now, id, PmtuState::Confirm, known),
            (PmtuState::Base { .. }, _) if now >= peer.sent_at + timeout => self.send(now, id),
            _ => {}
        }
    }

    /// Takes the next peer whose confirmed size has changed, with the new size.
    pub fn changed(&mut self) -> Option<(K, u16)> {
        self.changed.pop_first()
    }

    /// The next packet to send.
    pub fn output(&mut self) -> Option<PmtuProbe<K>> {
        self.output.pop_front()
    }

    /// When to call [`PmtuProber::tick`] next.
    pub fn due(&self) -> Option<Now> {
        self.peers.values().filter_map(|peer| peer.due).min()
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now: Now) {
        let due = self.peers.iter().filter(|(_, peer)| peer.due.is_some_and(|due| due <= now));
        let due: Vec<K> = due.map(|(id, _)| *id).collect();
        for id in due {
            self.wake(now, id);
        }
    }

    /// Handles a peer's answer. Answers to earlier probes have no effect.
    pub fn answered(&mut self, now: Now, id: K, nonce: u64) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if peer.state == PmtuState::Rest || peer.nonce != nonce {
            return;
        }
        let was_silent = peer.is_silent();
        let all = PmtuState::Search { refused: peer.ceiling.saturating_add(1) };
        let size = peer.size;
        peer.waits = None;
        // After a resend, the answer may be to an earlier probe (Karn's algorithm).
        if peer.sent == 1 {
            peer.round_trip = Some(now.saturating_sub(peer.sent_at));
        }
        match (peer.state, peer.confirmed) {
            (PmtuState::Search { .. }, _) => {
                self.confirm(id, size);
                self.search(now, id);
            }
            (PmtuState::Raise, _) => {
                self.confirm(id, size);
                self.rest(now, id);
            }
            (PmtuState::Base { doubted: true }, Some(known)) if known > size && !was_silent => {
                // The losses may have been chance. The search therefore starts with the size that
                // was confirmed before.
                self.confirm(id, size);
                self.probe(now, id, all, known);
            }
            (PmtuState::Base { .. }, Some(known)) => {
                if was_silent {
                    peer.raise = now;
                }
                self.probe(now, id, PmtuState::Doubt, known);
            }
            (PmtuState::Base { .. }, None) => {
                let ceiling = peer.ceiling;
                peer.state = PmtuState::Search { refused: ceiling };
                self.confirm(id, size);
                if was_silent { self.probe(now, id, all, ceiling) } else { self.search(now, id) }
            }
            _ => self.rest(now, id),
        }
        if was_silent {
            self.ask_silent(now);
        }
    }

    /// Probes all silent peers now: the fault that has just ended may have silenced them all.
    fn ask_silent(&mut self, now: Now) {
        self.peers.values_mut().filter(|peer| peer.is_silent()).for_each(|p| p.due = Some(now));
    }

    /// Handles an expired timer: an answer is missing, or it is time to look for a larger size.
    fn wake(&mut self, now: Now, id: K) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        match (peer.state, peer.confirmed) {
            // The confirmed size is below the ceiling: larger packets may pass by now.
            (PmtuState::Rest, _) => {
                let (all, ceiling) = (peer.ceiling.saturating_add(1), peer.ceiling);
                self.probe(now, id, PmtuState::Search { refused: all }, ceiling);
            }
            (PmtuState::Raise, Some(known)) => self.probe(now, id, PmtuState::Confirm, known),
            (PmtuState::Base { .. }, _) => self.send(now, id),
            (PmtuState::Search { .. }, _) if peer.sent < MAX_PMTU_PROBES => self.send(now, id),
            // The same size was lost before the doubt.
            (PmtuState::Doubt, _) if peer.sent + 1 < MAX_PMTU_PROBES => self.send(now, id),
            (PmtuState::Search { .. }, Some(_)) => {
                peer.state = PmtuState::Search { refused: peer.size };
                self.search(now, id);
            }
            (state, _) => {
                let (doubted, base) = (state == PmtuState::Doubt, self.settings.base.min(peer.ceiling));
                self.probe(now, id, PmtuState::Base { doubted }, base);
            }
        }
    }

    /// Probes the next size of the search, or ends the search.
    fn search(&mut self, now: Now, id: K) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let PmtuState::Search { refused } = peer.state else { return };
        match between(peer.confirmed.unwrap_or(0), refused) {
            Some(size) => self.probe(now, id, PmtuState::Search { refused }, size),
            None => {
                peer.raise = now + self.settings.raise;
                self.rest(now, id);
            }
        }
    }

    fn confirm(&mut self, id: K, size: u16) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if peer.confirmed.replace(size) != Some(size) {
            self.changed.insert(id, size);
        }
    }

    fn rest(&mut self, now: Now, id: K) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.state = PmtuState::Rest;
        let raises = peer.confirmed.is_some_and(|known| known < peer.ceiling);
        peer.due = raises.then_some(peer.raise.max(now));
    }

    /// Starts to probe a size.
    fn probe(&mut self, now: Now, id: K, state: PmtuState, size: u16) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        (peer.state, peer.size, peer.sent, peer.nonce) = (state, size, 0, self.nonces.next_u64());
        self.send(now, id);
    }

    /// Sends the probe, for the first time or again. The nonce stays the same, so that late answers
    /// count too.
    fn send(&mut self, now: Now, id: K) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.sent = peer.sent.saturating_add(1);
        peer.sent_at = now;
        peer.waits.get_or_insert(now);
        // Exponential backoff, once the peer counts as silent.
        let doublings = peer.sent.saturating_sub(MAX_PMTU_PROBES).min(16);
        let wait = self.settings.timeout * (1 << doublings);
        peer.due = Some(now + wait.min(self.settings.patience.max(self.settings.timeout)));
        self.output.push_back(PmtuProbe { to: id, size: peer.size, nonce: peer.nonce });
    }
}

impl PmtuPeer {
    fn is_silent(&self) -> bool {
        // Before this state, another size was lost.
        matches!(self.state, PmtuState::Base { .. }) && self.sent >= MAX_PMTU_PROBES
    }
}

/// Bisects between a size that passes and one that does not, over the common sizes first. `None` if no size is
/// left.
fn between(passes: u16, refused: u16) -> Option<u16> {
    let from = COMMON_PATH_MTUS.partition_point(|size| *size <= passes);
    let to = COMMON_PATH_MTUS.partition_point(|size| *size < refused);
    match COMMON_PATH_MTUS.get(from..to) {
        Some(plausible) if !plausible.is_empty() => Some(plausible[plausible.len() / 2]),
        _ => (refused.saturating_sub(passes) > 1).then(|| passes + (refused - passes) / 2),
    }
}
