//! Path MTU discovery to each peer by probing (DPLPMTUD, RFC 8899).
//!
//! Only acknowledged probes count, because ICMP errors may be filtered or forged. A probe is a packet of a chosen
//! size that must not be fragmented. The peer answers with a small packet. [`PmtuProber`] decides which probes to send,
//! and when. It has no socket and no clock.
//!
//! The prober tries one size at a time: the ceiling, then the base, then sizes between the confirmed and the refused
//! one. At rest, [`PmtuProber::check`] tries the confirmed size again, and [`PmtuProber::check_reachability`] only
//! the shortest probe.
//!
//! * **Time alone refuses no size.** A full queue or a peer without CPU time delays probes of all sizes. A probe that
//!   may be too large is therefore followed by the shortest possible one, and counts as lost only if that one is
//!   answered (as in RFC 9002, section 6.1). `MAX_PMTU_PROBES` such losses refuse the size.
//! * **A late answer counts.** Each transmission has its own nonce, so it also gives a round-trip time.
//! * **A refusal may be chance, and paths grow.** Each trial begins with one probe of the refused size.
//! * **A silent peer keeps its size.** It is silent after `MAX_PMTU_PROBES` timeouts without any answer, and is then
//!   probed with exponential backoff.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};

use super::Now;

/// After this many lost probes, a size counts as too large (RFC 8899, section 5.1.2).
pub(crate) const MAX_PMTU_PROBES: u32 = 3;
/// Unanswered probes that are remembered for each peer: those of at least 15 s.
const MAX_PENDING_PMTU_PROBES: usize = 32;

/// Common path MTUs, which are tried first: Ethernet, jumbo frames and FDDI, also minus the headers
/// of tunnels and PPPoE.
pub const COMMON_PATH_MTUS: &[u16] = &[
    1280, 1300, 1350, 1380, 1400, 1420, 1430, 1440, 1450, 1460, 1472, 1476, 1480, 1492, 1500, 4352, 8192, 8850, 8900,
    8950, 8970, 9000, 9100, 9180, 9216,
];

/// The timers and sizes of a prober.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PmtuSettings {
    /// The first size to try after a refusal, since it passes nearly every path (BASE_PLPMTU).
    pub base: u16,
    /// How long the prober waits for an answer at least (PROBE_TIMER).
    pub timeout: Duration,
    /// How often the prober looks for a larger size without a check (PMTU_RAISE_TIMER).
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
    /// How long the IP packet must be, in bytes; 0 for the shortest possible one.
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

#[derive(Debug, Default)]
struct PmtuPeer {
    /// The underlay's MTU. No probe is larger.
    ceiling: u16,
    /// The size that the caller was told. After its refusal, it stays until a smaller one is answered.
    confirmed: Option<u16>,
    /// The size that was confirmed before the ceiling fell below it.
    above_ceiling: Option<u16>,
    /// What of that size fits under the ceiling again. It comes back if the peer is silent, and an answer discards it.
    restorable: Option<u16>,
    /// The smallest size that is too large.
    refused: Option<u16>,
    /// `None` at rest.
    trial: Option<SizeTrial>,
    /// The nonce, size and time of each unanswered probe, the latest last.
    pending: VecDeque<(u64, u16, Now)>,
    /// Timeouts since the last answer.
    timeouts: u32,
    /// When the first unanswered probe was sent. `None` after an answer.
    waits: Option<Now>,
    /// The last round-trip time.
    round_trip: Option<Duration>,
    timeout: Duration,
    /// The next timer: for a missing answer, or to look for a larger size.
    due: Option<Now>,
    /// Since when only the shortest probes have been sent.
    size_unchecked_since: Option<Now>,
}

#[derive(Clone, Copy, Debug)]
struct SizeTrial {
    size: u16,
    began: Now,
    /// Whether a smaller probe has been answered since the last timeout.
    is_overtaken: bool,
    losses: u32,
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
        let peer = self.peers.entry(id).or_default();
        if peer.ceiling == ceiling {
            return;
        }
        let has_risen = ceiling > peer.ceiling;
        peer.ceiling = ceiling;
        peer.refused = None;
        peer.timeout = peer.timeout.max(self.settings.timeout);
        peer.pending.retain(|(_, size, _)| *size <= ceiling);

        let largest = peer.confirmed.max(peer.restorable).max(peer.above_ceiling);
        peer.above_ceiling = largest.filter(|size| *size > ceiling);
        peer.restorable = if has_risen { largest } else { peer.restorable }.map(|size| size.min(ceiling));
        if peer.confirmed > Some(ceiling) {
            peer.confirmed = Some(ceiling);
            self.changed.insert(id, ceiling);
        }
        self.restore_size_if_silent(id);
        self.try_size(now, id, ceiling);
    }

    /// Gives a silent peer its size from before the ceiling fell. It would otherwise keep the MTU of a VPN that was on
    /// for a moment. A peer that answers is measured anew, because the path may be another one by now.
    fn restore_size_if_silent(&mut self, id: K) {
        if let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.is_silent())
            && let Some(size) = peer.restorable.take().filter(|size| Some(*size) > peer.confirmed)
        {
            peer.confirmed = Some(size);
            self.changed.insert(id, size);
        }
    }

    /// Lets the probes to a peer wait for longer than [`PmtuSettings::timeout`].
    pub fn set_timeout(&mut self, id: K, timeout: Duration) {
        self.peers.entry(id).and_modify(|peer| peer.timeout = timeout.max(self.settings.timeout));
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
        let peer = self.peers.get(&id).filter(|peer| !peer.is_silent() && peer.refused.is_some());
        peer.is_some_and(|peer| peer.confirmed.is_some_and(|size| size < peer.ceiling))
    }

    /// Whether a probe has timed out since the peer's last answer.
    pub fn is_overdue(&self, id: K) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.timeouts > 0)
    }

    /// Probes whether a peer answers, and whether the confirmed size still passes.
    pub fn check(&mut self, now: Now, id: K) {
        let Some(peer) = self.peers.get(&id) else { return };
        let has_waited = peer.pending.back().is_some_and(|(.., sent)| now >= *sent + peer.timeout);
        if peer.trial.is_none() || (peer.is_silent() && has_waited) {
            self.wake(now, id);
        }
    }

    /// Probes only whether a peer answers, with the shortest possible probe. If that times out, or if the ceiling is
    /// not confirmed, this does what [`PmtuProber::check`] does, so that a narrow path is seen to grow.
    pub fn check_reachability(&mut self, now: Now, id: K) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if peer.trial.is_some() || peer.passing() < peer.ceiling {
            return self.check(now, id);
        }
        peer.size_unchecked_since.get_or_insert(now);
        self.try_size(now, id, 0);
    }

    /// Since when a peer has got only the probes of [`PmtuProber::check_reachability`].
    pub fn size_unchecked_since(&self, id: K) -> Option<Now> {
        self.peers.get(&id)?.size_unchecked_since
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

    /// Handles the answer of the peer `id` to a path MTU probe (RFC 8899): raises the confirmed MTU if the probe was
    /// larger, and advances the search. Returns the round-trip time, or `None` if no pending probe has this nonce.
    ///
    /// The search tests one size at a time, which is its `trial`.
    pub fn answered(&mut self, now: Now, id: K, nonce: u64) -> Option<Duration> {
        let peer = self.peers.get_mut(&id)?;
        let at = peer.pending.iter().position(|(pending_nonce, ..)| *pending_nonce == nonce)?;
        let (_, size, sent) = peer.pending.remove(at)?;

        let was_silent = peer.is_silent();
        let round_trip = now.saturating_sub(sent);
        peer.record_answer(round_trip);

        // Even a late answer proves that its size passes. The caller collects new MTUs from `changed`.
        let is_largest_so_far = size > peer.passing();
        if is_largest_so_far {
            let previous_mtu = peer.confirm(size);
            if previous_mtu != Some(size) {
                self.changed.insert(id, size);
            }
        }

        match peer.trial {
            // The size on trial is still unanswered, and may be too large.
            Some(trial) if size < trial.size => peer.on_smaller_probe_answered(now, sent),
            // The size on trial has passed: try the next size, or end the search.
            Some(_) => self.search(now, id),
            // The search had ended too low, so it resumes.
            None if is_largest_so_far => self.search(now, id),
            None => {}
        }

        if was_silent {
            // The outage that has just ended may have silenced other peers too, so probe those at once.
            for other in self.peers.values_mut().filter(|peer| peer.is_silent()) {
                other.due = Some(now);
            }
        }
        Some(round_trip)
    }

    /// Handles an expired timer: an answer is missing, or it is time to look for a larger size.
    fn wake(&mut self, now: Now, id: K) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let Some(trial) = &mut peer.trial else {
            let size = peer.confirmed.unwrap_or(peer.ceiling);
            return self.try_size(now, id, size);
        };

        match std::mem::take(&mut trial.is_overtaken) {
            true => trial.losses += 1,
            false => peer.timeouts = peer.timeouts.saturating_add(1),
        }

        // A check of reachability has timed out. The path is suspect now, so its size is checked too.
        if trial.size == 0 {
            trial.size = peer.ceiling;
            trial.began = now;
        }

        let size = trial.size;
        if trial.losses < MAX_PMTU_PROBES {
            self.restore_size_if_silent(id);
            return self.send(now, id, [size, 0]);
        }
        peer.refused = Some(size);
        self.search(now, id);
    }

    /// Tries the next size, or ends the search.
    fn search(&mut self, now: Now, id: K) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let next = match (peer.passing(), peer.refused) {
            (passing, None) if passing < peer.ceiling => Some(peer.ceiling),
            (_, None) => None,
            (0, Some(refused)) if self.settings.base < refused => Some(self.settings.base),
            (passing, Some(refused)) => between(passing, refused),
        };

        match next {
            Some(size) => self.try_size(now, id, size),
            None => {
                peer.trial = None;
                // A path with a refused size may grow.
                peer.due = peer.refused.map(|_| now + self.settings.raise);
            }
        }
    }

    fn try_size(&mut self, now: Now, id: K, size: u16) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        peer.trial = Some(SizeTrial { size, began: now, is_overtaken: false, losses: 0 });

        // The ceiling and the confirmed size nearly always pass, so their first probe goes alone.
        let refused = peer.refused;
        let is_searching = peer.refused.is_some() && size > peer.passing();
        let shortest = if is_searching { Some(0) } else { None };
        self.send(now, id, refused.into_iter().chain([size]).chain(shortest));
    }

    fn send(&mut self, now: Now, id: K, sizes: impl IntoIterator<Item = u16>) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        for size in sizes {
            let nonce = self.nonces.next_u64();
            peer.pending.push_back((nonce, size, now));
            self.output.push_back(PmtuProbe { to: id, size, nonce });
            if size > 0 {
                peer.size_unchecked_since = None;
            }
        }

        peer.pending.drain(..peer.pending.len().saturating_sub(MAX_PENDING_PMTU_PROBES));
        peer.waits.get_or_insert(now);
        let backoff = peer.timeout * (1 << peer.timeouts.saturating_sub(MAX_PMTU_PROBES).min(16));
        peer.due = Some(now + backoff.min(self.settings.patience.max(peer.timeout)));
    }
}

impl PmtuPeer {
    fn is_silent(&self) -> bool {
        self.timeouts >= MAX_PMTU_PROBES
    }

    /// An answer to a probe of any size shows that the peer is there.
    fn record_answer(&mut self, round_trip: Duration) {
        self.timeouts = 0;
        self.waits = None;
        self.restorable = None;
        self.round_trip = Some(round_trip);
    }

    /// Makes `size` the path MTU, and lifts a refusal that it disproves. Returns the previous path MTU.
    fn confirm(&mut self, size: u16) -> Option<u16> {
        self.refused.take_if(|refused| *refused <= size);
        self.confirmed.replace(size)
    }

    /// If the smaller probe was `sent` during the trial, it has overtaken the one on trial, which is probably lost.
    /// That one gets a whole timeout more, in case the two were only reordered.
    fn on_smaller_probe_answered(&mut self, now: Now, sent: Now) {
        if let Some(trial) = &mut self.trial
            && sent >= trial.began
        {
            trial.is_overtaken = true;
            self.due = Some(now + self.timeout);
        }
    }

    /// The largest size that is known to pass, or 0.
    fn passing(&self) -> u16 {
        self.confirmed.filter(|size| self.refused.is_none_or(|refused| *size < refused)).unwrap_or(0)
    }
}

/// Bisects between a size that passes and one that does not, over the common sizes first. `None` if no size is
/// left.
fn between(passes: u16, refused: u16) -> Option<u16> {
    let from = COMMON_PATH_MTUS.partition_point(|size| *size <= passes);
    let to = COMMON_PATH_MTUS.partition_point(|size| *size < refused);
    match COMMON_PATH_MTUS.get(from..to) {
        Some(plausible) if !plausible.is_empty() => Some(plausible[plausible.len() / 2]),
        _ if refused.saturating_sub(passes) > 1 => Some(passes + (refused - passes) / 2),
        _ => None,
    }
}
