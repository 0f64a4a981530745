//! Replay protection: a sliding window of counters for each session of each sender, in bounded memory.
//!
//! Only authentic datagrams are counted here, so outsiders cannot exhaust the memory.

use std::collections::{BTreeMap, VecDeque};

use vxmesh_datapath::core::collections::replay_window::ReplayWindow;

use crate::cluster::entry::NodeId;

#[cfg(test)]
mod tests;

/// The tolerated reordering: how many later datagrams of a session may overtake an earlier one.
#[cfg(test)]
const GOSSIP_REPLAY_WINDOW: u64 = GossipReplayWindow::SIZE;

/// The most senders to remember: twice as many as a cluster can have. Beyond that, the sender that
/// was first heard longest ago is forgotten.
pub(crate) const MAX_REPLAY_SENDERS: usize = 8_192;

/// Sessions of one sender with a window: the current session, and the previous one, whose datagrams may still
/// be on their way.
pub(crate) const MAX_LIVE_REPLAY_SESSIONS: usize = 2;

/// Older sessions of a sender. Only their highest counters are remembered. Old datagrams stay refused, and an
/// attacker that has held back a few cannot lock the sender out.
pub(crate) const MAX_RETIRED_REPLAY_SESSIONS: usize = 32;

/// The last 1024 counters of a session.
type GossipReplayWindow = ReplayWindow<17>;

/// The random half of the nonce, which identifies one run of a sender.
pub type NoncePrefix = [u8; 16];

/// The counters that were received from all senders.
#[derive(Debug, Default)]
pub(crate) struct GossipReplayFilter {
    senders: BTreeMap<NodeId, SenderWindows>,
    order: VecDeque<NodeId>,
}

impl GossipReplayFilter {
    /// Forgets the senders whose datagrams are refused anyway.
    pub(crate) fn retain(&mut self, is_member: impl Fn(&NodeId) -> bool) {
        self.senders.retain(|id, _| is_member(id));
        self.order.retain(is_member);
    }

    /// Returns whether a datagram is new, and marks it as seen. A datagram that is too old to tell counts as
    /// seen.
    pub(crate) fn is_fresh(&mut self, sender: NodeId, start: NoncePrefix, counter: u64) -> bool {
        if !self.senders.contains_key(&sender) {
            if self.senders.len() == MAX_REPLAY_SENDERS
                && let Some(first) = self.order.pop_front()
            {
                self.senders.remove(&first);
            }
            self.order.push_back(sender);
        }
        self.senders.entry(sender).or_default().is_fresh(start, counter)
    }
}

/// The sessions of one sender, the last used first.
#[derive(Debug, Default)]
struct SenderWindows {
    live: VecDeque<(NoncePrefix, GossipReplayWindow)>,
    retired: VecDeque<(NoncePrefix, u64)>,
}

impl SenderWindows {
    /// The replay check for one sender: returns whether `counter` is new in the session `start`, and marks it as seen.
    ///
    /// A session is one run of the sender's daemon. The most recently heard ones are `live`, and have a replay window
    /// each. Older ones are `retired`: only their highest counter is kept, and all up to it count as seen.
    fn is_fresh(&mut self, start: NoncePrefix, counter: u64) -> bool {
        let live = self.live.iter().position(|(s, _)| *s == start);
        let retired = self.retired.iter().position(|(s, _)| *s == start);
        let mut window = match (live, retired) {
            // The usual case: the session is the most recent one already, so the order stays.
            (Some(0), _) => return self.live[0].1.mark(counter),
            (Some(at), _) => self.live[at].1.clone(),
            (None, Some(at)) => GossipReplayWindow::seen_below(self.retired[at].1),
            (None, None) => GossipReplayWindow::seen_below(0),
        };
        if !window.mark(counter) {
            return false;
        }

        // The session moves to the front, and the one that was silent for longest retires.
        if let Some(at) = live {
            self.live.remove(at);
        }
        if let Some(at) = retired {
            self.retired.remove(at);
        }
        self.live.push_front((start, window));
        if self.live.len() > MAX_LIVE_REPLAY_SESSIONS
            && let Some((start, window)) = self.live.pop_back()
        {
            self.retired.push_front((start, window.next()));
            self.retired.truncate(MAX_RETIRED_REPLAY_SESSIONS);
        }
        true
    }
}
