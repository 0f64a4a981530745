//! Passes commands, datagrams and time to foca, and looks for lost members.

use std::time::Duration;

use foca::{Header, Member, Message, State, Timer};
use rand_core::Rng;
use vxmesh_datapath::core::Now;

use super::{GOSSIP_FAN_OUT, Membership, SwimOutput, SwimPacket, SwimPeer, settings};
use crate::cluster::entry::NodeId;

impl Membership {
    /// Removes a node from the cluster. The node is down at once and stays so, unless it is admitted again.
    pub fn forget(&mut self, now: Now, id: NodeId) {
        self.admitted.remove(&id);
        self.seeds.remove(&id);
        self.asked.remove(&id);
        self.timers.rtos.remove(&id);
        self.timers.clear_suspicion(&id);
        if let Some(peer) = self.record(&id).map(|member| *member.id()) {
            let down = std::iter::once(Member::down(peer));
            // Only the codec could fail, and it has nothing to refuse here.
            let _ = self.foca.apply_many(down, false, &mut self.effects);
            let _ = self.foca.handle_timer(Timer::RemoveDown(peer), &mut self.effects);
            self.apply_effects(now);
        }
    }

    /// Contacts a member, after joining and after a restart, and keeps trying until the member answers. The
    /// generation in `to` need not be right. Does nothing if the member is not [admitted](Membership::admit).
    pub fn announce(&mut self, now: Now, to: SwimPeer) {
        let to = to.portable();
        if to.id == self.me().id || !self.admitted.contains(&to.id) {
            return;
        }
        if self.record(&to.id).is_none() {
            self.seeds.insert(to.id, to);
        }
        self.seek(now, to);
    }

    /// Admits members as if each had answered long ago, without outputs or gossip about them.
    pub(in crate::cluster) fn assume_up(&mut self, now: Now, peers: &[SwimPeer]) {
        self.admitted.extend(peers.iter().map(|peer| peer.id));
        let _ = self.foca.apply_many(peers.iter().copied().map(Member::alive), false, &mut self.effects);
        self.apply_effects(now);
        self.outputs.clear();
    }

    /// Handles a datagram from a member, after decryption. A datagram that breaks the protocol changes nothing.
    ///
    /// A node's generation counts its starts, and its returns after it was declared dead. Updates about a lower
    /// generation are stale.
    pub fn datagram(&mut self, now: Now, bytes: &[u8]) {
        let Some(mut packet) = self.validate(bytes) else { return };
        let me = *self.me();
        let Header { src: sender, dst, .. } = packet.header;

        // If the sender has lost count and uses too low a generation, tell it its last one.
        self.send_last_generation(sender);

        if let Message::Ack(number) = packet.header.message
            && let Some(time) = self.probe.as_mut().and_then(|probe| probe.time_ack(now, &sender, number))
        {
            self.outputs.push_back(SwimOutput::RoundTrip { to: sender.id, time });
        }

        // `overtaken` is set if the updates show that this node has lost count itself. `overtake` then moves it to a
        // generation above that one.
        let overtaken = self.filter_updates(&mut packet.news);

        // foca refuses what breaks the protocol, and then has no effects.
        let _ = self.foca.handle_data(&packet.encode(), &mut self.effects);
        self.apply_effects(now);

        if packet.news.iter().any(|member| *member.id() == me && member.state() == State::Suspect) {
            // Answers the suspicion directly. Any datagram in this node's current incarnation refutes it.
            self.send_message(sender, Message::Gossip, Vec::new());
        }
        if let Some(generation) = overtaken {
            self.overtake(now, generation);
        }
        // foca drops datagrams for another generation of this node, except announcements. So announce the current
        // generation to the sender.
        if dst != me && packet.header.message != Message::Announce {
            self.seek(now, sender);
        }
    }

    /// Runs the due timers of the SWIM failure detector, and contacts lost members now and then. A tick that is more
    /// than `SWIM_PROBE_TIMEOUT` late shows that this node has stalled itself. That worsens its local health, and
    /// suspects get the delay as extra time.
    pub fn tick(&mut self, now: Now) {
        let late = self.timers.due(self.health).map_or(Now::ZERO, |due| now.saturating_sub(due));
        if late > settings::SWIM_PROBE_TIMEOUT {
            self.health.worse(1);
            self.timers.extend_suspicions(late);
        }

        while let Some(timer) = self.timers.pop(now, self.health) {
            // When a direct probe has timed out, try TCP beside foca's indirect probes.
            let unanswered = match &timer {
                Timer::SendIndirectProbe { probed_id, .. } => Some(*probed_id),
                _ => None,
            };
            // foca's only error here is a probe cycle that lost its middle, and foca then resumes by itself.
            let _ = self.foca.handle_timer(timer, &mut self.effects);
            self.apply_effects(now);
            if let Some(peer) = unanswered {
                self.probe_by_tcp(peer);
            }
        }

        if self.reconnect <= now {
            self.reconnect = now + settings::SWIM_RECONNECT_INTERVAL;
            self.contact_lost_members(now);
        }
    }

    /// Returns when to call [`tick`](Membership::tick) next. While all is well, that is only for the next probe, so
    /// that an idle host can sleep.
    pub fn due(&self) -> Now {
        let Some(timer) = self.timers.due(self.health) else { return self.reconnect };
        let has_nobody_to_seek = self.timers.is_quiet() && self.up.len() == self.other_member_count();
        if has_nobody_to_seek { timer } else { timer.min(self.reconnect) }
    }

    fn other_member_count(&self) -> usize {
        self.admitted.len() - usize::from(self.admitted.contains(&self.me().id))
    }

    /// Reports how an [`SwimOutput::Stream`] has ended. An answer ends this node's
    /// suspicion of the peer.
    pub fn reached(&mut self, now: Now, peer: NodeId, answered: bool) {
        if !self.asked.remove(&peer) || !answered {
            return;
        }
        self.timers.clear_suspicion(&peer);
        if let Some(probe) = self.probe.clone().filter(|p| p.peer.id == peer && !p.answered) {
            let ack = self.ack_of(&probe);
            let _ = self.foca.handle_data(&ack, &mut self.effects);
            self.apply_effects(now);
        }
    }

    /// Takes a datagram of [`Membership::output`] as answered if it is only a probe. Returns whether it was one, and
    /// need not be sent.
    pub(in crate::cluster) fn waive_probe(&mut self, now: Now, bytes: &[u8]) -> bool {
        let Some((packet, probe)) = SwimPacket::decode(bytes).zip(self.probe.clone()) else { return false };
        let is_probe = packet.header.message == Message::Ping(probe.number) && packet.header.dst == probe.peer;
        if !is_probe || !packet.news.is_empty() || self.timers.suspects(&probe.peer.id) {
            return false;
        }

        let ack = self.ack_of(&probe);
        let _ = self.foca.handle_data(&ack, &mut self.effects);
        self.apply_effects(now);
        true
    }

    /// Sets how long a member's answer may take on its path (RFC 6298).
    pub(in crate::cluster) fn set_rto(&mut self, id: NodeId, rto: Duration) {
        self.timers.rtos.insert(id, rto);
    }

    fn seek(&mut self, now: Now, to: SwimPeer) {
        // The codec fails only if a packet is too small for a header.
        let _ = self.foca.announce(to, &mut self.effects);
        self.apply_effects(now);
    }

    /// Heals partitions, since SWIM does not probe a member that is down: now and then contacts a random lost member.
    /// If this node has never heard of some members, it also asks live members for them.
    fn contact_lost_members(&mut self, now: Now) {
        // Lost are the members that are down, and the seeds: those with a known address, but no record in foca.
        let mut lost = self.seeds.clone();
        for member in self.foca.iter_membership_state() {
            if member.state() == State::Down {
                lost.insert(member.id().id, *member.id());
            }
        }

        // Send a SWIM announcement (`seek`) with a probability of lost / live, so that all nodes together contact each
        // lost member about once a period. After a node has come back, `eager` periods do so in any case.
        let is_eager = self.eager > 0 && !lost.is_empty();
        self.eager = self.eager.saturating_sub(1);
        if is_eager || self.random_below(self.up.len() + 1) < lost.len() {
            let index = self.random_below(lost.len());
            if let Some(&peer) = lost.values().nth(index) {
                self.seek(now, peer);
            }
        }

        let has_unheard_members = self.up.len() + lost.len() < self.other_member_count();
        if has_unheard_members && !self.up.is_empty() {
            for _ in 0..GOSSIP_FAN_OUT {
                let index = self.random_below(self.up.len());
                if let Some(&peer) = self.up.values().nth(index) {
                    self.seek(now, peer);
                }
            }
        }
    }

    /// A random number in `0..n`, by multiply and shift. `n` is positive and far below 2^32, so the bias is negligible.
    fn random_below(&mut self, n: usize) -> usize {
        ((u64::from(self.random.next_u32()) * n as u64) >> 32) as usize
    }
}
