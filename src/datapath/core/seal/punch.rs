//! Hole punching between two hidden hosts: when to offer addresses, and when to try the peer's.
//!
//! A *round* begins at both hosts when they have exchanged their candidates through the relay. Each host first sends a
//! datagram that opens its own router, with a TTL that ends before the other one: a Linux router without a firewall
//! gives the port away to a datagram that comes too early. Echoes follow, and the first reply makes the path direct.

use std::net::SocketAddr;
use std::time::Duration;

use crate::core::Now;

/// The TTL of the opening datagram, in turn. It must pass all routers of this host, and nobody knows their number.
const OPENING_TTLS: [u8; 4] = [2, 3, 4, 5];
/// By then the peer has had the offer, and has opened its router too.
const FIRST_TRIAL_DELAY: Duration = Duration::from_millis(500);
const TRIAL_INTERVAL: Duration = Duration::from_millis(250);
const TRIALS_PER_ROUND: u8 = 4;
/// The wait after the first round, and after an offer without an answer.
const PUNCH_RETRY: Duration = Duration::from_secs(10);
/// The wait after later rounds. Linux forgets the entries of a failed round after 30 s.
const PUNCH_BACKOFF: Duration = Duration::from_secs(60);

/// Why two hidden hosts talk through a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayReason {
    Idle,
    Punching,
    NoAnswer,
    SymmetricHere,
    SymmetricThere,
    FellSilent,
    Lossy,
}

impl RelayReason {
    /// For JSON. The names are frozen.
    pub fn name(self) -> &'static str {
        match self {
            RelayReason::Idle => "idle",
            RelayReason::Punching => "punching",
            RelayReason::NoAnswer => "no-answer",
            RelayReason::SymmetricHere => "symmetric-here",
            RelayReason::SymmetricThere => "symmetric-there",
            RelayReason::FellSilent => "fell-silent",
            RelayReason::Lossy => "lossy",
        }
    }

    /// A clause for people.
    pub fn explain(self) -> &'static str {
        match self {
            RelayReason::Idle => "no traffic has needed a direct path yet",
            RelayReason::Punching => "trying to establish a direct path",
            RelayReason::NoAnswer => "hole punching got no answer: a symmetric NAT or a firewall is in the way",
            RelayReason::SymmetricHere => "this host's NAT uses a different port for each peer (symmetric NAT)",
            RelayReason::SymmetricThere => "the other host's NAT uses a different port for each peer (symmetric NAT)",
            RelayReason::FellSilent => "the direct path stopped responding",
            RelayReason::Lossy => "the direct path lost too many packets",
        }
    }
}

/// What is due.
pub(super) enum PunchStep {
    /// Send this host's candidates.
    Offer,
    /// Send an echo to each of the peer's candidates.
    Try(Vec<SocketAddr>),
}

struct PunchRound {
    candidates: Vec<SocketAddr>,
    trials_left: u8,
    next_at: Now,
}

/// The attempts since the link last had a direct path.
pub(super) struct HolePunch {
    /// Whether the relay has carried something since the last offer. Idle pairs do not punch.
    pub(super) has_traffic: bool,
    pub(super) is_peer_symmetric: bool,
    pub(super) reason: RelayReason,
    offer_at: Now,
    rounds: usize,
    round: Option<PunchRound>,
}

impl HolePunch {
    pub(super) fn new(offer_at: Now, reason: RelayReason) -> HolePunch {
        HolePunch { has_traffic: false, is_peer_symmetric: false, reason, offer_at, rounds: 0, round: None }
    }

    pub(super) fn due(&self) -> Option<Now> {
        match &self.round {
            Some(round) => Some(round.next_at),
            None if self.has_traffic => Some(self.offer_at),
            None => None,
        }
    }

    pub(super) fn is_in_round(&self) -> bool {
        self.round.is_some()
    }

    /// Call this when [`HolePunch::due`] says so.
    pub(super) fn step(&mut self, now: Now) -> Option<PunchStep> {
        let Some(round) = &mut self.round else {
            self.record_attempt(now + PUNCH_RETRY);
            return Some(PunchStep::Offer);
        };
        if round.trials_left == 0 {
            self.round = None;
            self.reason = RelayReason::NoAnswer;
            return None;
        }
        round.trials_left -= 1;
        round.next_at = now + TRIAL_INTERVAL;
        Some(PunchStep::Try(round.candidates.clone()))
    }

    /// Begins a round, and returns the TTL for its opening datagrams. `None` during a round: two offers can cross, and
    /// a member must not make this host send to addresses of its choice at any rate.
    pub(super) fn begin(&mut self, now: Now, candidates: Vec<SocketAddr>) -> Option<u8> {
        if self.round.is_some() {
            return None;
        }
        let ttl = OPENING_TTLS[self.rounds % OPENING_TTLS.len()];
        self.record_attempt(now + if self.rounds == 0 { PUNCH_RETRY } else { PUNCH_BACKOFF });
        self.rounds += 1;
        self.round = Some(PunchRound { candidates, trials_left: TRIALS_PER_ROUND, next_at: now + FIRST_TRIAL_DELAY });
        Some(ttl)
    }

    fn record_attempt(&mut self, next_offer: Now) {
        self.has_traffic = false;
        self.offer_at = next_offer;
        if self.reason == RelayReason::Idle {
            self.reason = RelayReason::Punching;
        }
    }
}
