//! The SWIM timers that foca requests, scaled by local health and by round trips.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::Timer;
use vxmesh_datapath::core::Now;

use super::SwimPeer;
use super::health::LocalHealth;
use super::settings::MAX_SWIM_PROBE_TIMEOUT;
use crate::cluster::entry::NodeId;

/// foca's timers. Suspicions are kept apart, because their end depends on this node's health at that time,
/// not at their beginning.
#[derive(Debug, Default)]
pub(super) struct SwimTimers {
    /// One timer of each kind. A newer one supersedes the older.
    timers: BTreeMap<SwimTimerKind, (Now, Timer<SwimPeer>)>,
    suspicions: BTreeMap<NodeId, Suspicion>,
    /// How long each member's answer may take on its path.
    pub(super) rtos: BTreeMap<NodeId, Duration>,
    /// The probe in flight waits at least until then for a direct ack.
    direct_ack_deadline: Now,
    /// And until then for any ack.
    any_ack_deadline: Now,
    /// Whether the relay and gossip timers would do nothing. They then wake nobody, and run with the next probe.
    is_quiet: bool,
}

/// Kinds of timers. If several are due at the same time, they run in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SwimTimerKind {
    Relay,
    Probe,
    Gossip,
    Announce,
}

impl SwimTimerKind {
    fn is_skipped_while_quiet(self) -> bool {
        matches!(self, SwimTimerKind::Relay | SwimTimerKind::Gossip)
    }
}

#[derive(Debug)]
struct Suspicion {
    since: Now,
    timeout: Duration,
    timer: Timer<SwimPeer>,
}

impl Suspicion {
    fn due(&self, health: LocalHealth) -> Now {
        self.since.saturating_add(health.scale_timeout(self.timeout))
    }
}

impl SwimTimers {
    /// Schedules a timer that foca has asked for, in place of the last one of its kind; suspicions have one for each
    /// member. Poor local health stretches the timers of probes, so that a slow node does not blame its peers.
    pub(super) fn add(&mut self, now: Now, health: LocalHealth, timer: Timer<SwimPeer>, after: Duration) {
        let (kind, after) = match &timer {
            Timer::SendIndirectProbe { probed_id, .. } => {
                // The probe waits at least one retransmission timeout (RTO) of this peer for a direct ack, and two for
                // one that another member relays.
                let timeout = self.rto(&probed_id.id).min(MAX_SWIM_PROBE_TIMEOUT);
                self.direct_ack_deadline = now + timeout;
                self.any_ack_deadline = now + 2 * timeout;
                (SwimTimerKind::Relay, health.scale_timeout(after))
            }
            Timer::ProbeRandomMember(_) => (SwimTimerKind::Probe, health.scale_timeout(after)),
            Timer::PeriodicGossip(_) => (SwimTimerKind::Gossip, after),
            Timer::PeriodicAnnounce(_) => (SwimTimerKind::Announce, after),
            Timer::ChangeSuspectToDown { member_id, .. } => {
                // A further failed probe does not give a suspect more time.
                let id = member_id.id;
                if self.suspicions.get(&id).is_none_or(|old| old.timer != timer) {
                    // No refutation can come before a round trip has passed.
                    let since = now + self.rto(&id);
                    self.suspicions.insert(id, Suspicion { since, timeout: after, timer });
                }
                return;
            }
            // Switched off in `settings::config`.
            Timer::PeriodicAnnounceDown(_) | Timer::RemoveDown(_) => return,
        };
        // At least 1 ms, or a tick with periods of zero would never end.
        let due = now.saturating_add(after.max(Duration::from_millis(1)));
        self.timers.insert(kind, (due, timer));
    }

    pub(super) fn rto(&self, id: &NodeId) -> Duration {
        self.rtos.get(id).copied().unwrap_or_default()
    }

    /// Ends the wait for a far member, which would delay the probes of the near ones.
    pub(super) fn on_probe_answered(&mut self, now: Now) {
        self.direct_ack_deadline = self.direct_ack_deadline.min(now);
        self.any_ack_deadline = self.any_ack_deadline.min(now);
    }

    /// Says whether the last probe is answered, and there is nothing to gossip.
    pub(super) fn set_quiet(&mut self, now: Now, is_quiet: bool) {
        let next_probe = self.timers.get(&SwimTimerKind::Probe).map(|(at, _)| *at);
        let was_quiet = self.is_quiet;
        self.is_quiet = is_quiet && next_probe.is_some() && self.suspicions.is_empty();
        if !was_quiet || self.is_quiet {
            return;
        }

        // A timer that was skipped is due now, and not late: that would count as a stall of this node. It stays ahead
        // of the next probe, because foca drops a probe cycle that lacks its relay timer.
        let resumed = next_probe.map_or(now, |next_probe| next_probe.min(now));
        for (_, (at, _)) in self.timers.iter_mut().filter(|(kind, _)| kind.is_skipped_while_quiet()) {
            *at = resumed.max(*at);
        }
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.is_quiet
    }

    /// Each timer with its time, suspicions aside.
    fn deadlines(&self) -> impl Iterator<Item = (Now, SwimTimerKind)> {
        self.timers.iter().map(|(&kind, &(at, _))| match kind {
            SwimTimerKind::Relay => (at.max(self.direct_ack_deadline), kind),
            SwimTimerKind::Probe => (at.max(self.any_ack_deadline), kind),
            SwimTimerKind::Gossip | SwimTimerKind::Announce => (at, kind),
        })
    }

    /// Whether this node itself suspects another.
    pub(super) fn suspects(&self, id: &NodeId) -> bool {
        self.suspicions.contains_key(id)
    }

    /// Ends the suspicion of a node that has answered, is down, or is no member any more.
    pub(super) fn clear_suspicion(&mut self, id: &NodeId) {
        self.suspicions.remove(id);
    }

    pub(super) fn due(&self, health: LocalHealth) -> Option<Now> {
        let needed = self.deadlines().filter(|(_, kind)| !(self.is_quiet && kind.is_skipped_while_quiet()));
        let timer = needed.map(|(at, _)| at).min();
        let suspicion = self.suspicions.values().map(|s| s.due(health)).min();
        timer.into_iter().chain(suspicion).min()
    }

    /// Takes the next timer that is due. Probes come before suspicions, because an answer may end a
    /// suspicion.
    pub(super) fn pop(&mut self, now: Now, health: LocalHealth) -> Option<Timer<SwimPeer>> {
        if let Some((_, kind)) = self.deadlines().min().filter(|(at, _)| *at <= now) {
            return self.timers.remove(&kind).map(|(_, timer)| timer);
        }
        let id = *self.suspicions.iter().find(|(_, s)| s.due(health) <= now)?.0;
        self.suspicions.remove(&id).map(|s| s.timer)
    }

    /// Extends all suspicion timeouts by the time that this process was stalled, when it could receive no refutation.
    pub(super) fn extend_suspicions(&mut self, time: Duration) {
        for suspicion in self.suspicions.values_mut() {
            suspicion.since = suspicion.since.saturating_add(time);
        }
    }
}
