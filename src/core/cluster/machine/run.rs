//! The state machine's entry points: construction, datagrams, RPC responses and timers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand_core::Rng;

use super::sync::SYNC_INTERVAL;
use super::{
    Call, CallId, Claim, Counters, Local, Machine, Origin, Output, Packet, Probes, Progress, Start, Succession, Voting,
    vote,
};
use crate::core::Now;
use crate::core::cluster::membership::GOSSIP_INTERVAL;
use crate::core::cluster::rpc::Response;
use crate::core::cluster::secret::envelope::Opener;

impl Machine {
    /// Without stored entries, the node founds a cluster of its own and owns all resources. `seed` feeds all random
    /// choices. `session` must never have been used before.
    pub fn new(now: Now, start: Start, seed: [u8; 32], session: [u8; 16]) -> Machine {
        let (fresh, origin) = (start.entries.is_empty(), start.origin);
        let mut local = Local::new(now, start, seed, session);
        let alone = local.replica.members().count() < 2;
        let mut machine = Machine {
            probes: Probes::new(now, local.rng.next_u64()),
            local,
            claim: Claim::default(),
            voting: Voting::default(),
            succession: Succession::default(),
            opener: Opener::default(),
            last_gossip: now,
            next_gossip: now,
            next_sync: now + SYNC_INTERVAL,
            next_seek: now,
            next_stir: now,
            sync_soon: VecDeque::new(),
            differing: BTreeMap::new(),
            next_silence: None,
            changes: BTreeSet::new(),
            reserved: BTreeMap::new(),
            counters: Counters::default(),
            disowners: BTreeSet::new(),
            tcp_fallbacks: BTreeSet::new(),
            waiting: false,
            held_back: BTreeMap::new(),
        };
        machine.voting.setup_end = match origin {
            _ if alone => Now::MAX,
            Origin::Made => now + vote::SETUP,
            _ => now,
        };
        if fresh {
            machine.found();
        }
        machine.local.keys.learn(&machine.local.replica, now);
        match origin {
            Origin::Disk { same_machine } if !alone => {
                machine.after_changes(now);
                machine.claim.ask_for_starts(&mut machine.local, now, same_machine);
                machine.decide_claim(now);
            }
            _ => machine.take_part(now),
        }
        machine
    }

    /// Takes part as the node if that is safe.
    fn decide_claim(&mut self, now: Now) {
        if self.claim.decide(&mut self.local, now) {
            self.take_part(now);
        }
    }

    /// Takes part in the cluster, once it is clear that no other host runs as this node.
    fn take_part(&mut self, now: Now) {
        self.local.started = now;
        self.describe(self.local.own.clone());
        self.after_changes(now);
        self.look_for_all(now);
        // Two random members may be up.
        let others = self.local.replica.others().collect();
        self.sync_soon = self.local.choose(others, 2).into();
        self.next_sync = if self.sync_soon.is_empty() { self.next_sync } else { now };
        self.drain_membership(now);
        self.expect_silence(now);
    }

    /// Handles a datagram from the control port, or a probe from the data port.
    pub fn datagram(&mut self, now: Now, bytes: &mut [u8]) {
        if !self.local.takes_part {
            return;
        }
        let (sender, key, packet) = match self.opener.open(&self.local.keys.ring, bytes) {
            Ok((sender, key, plain)) => (sender, key, Packet::decode(plain)),
            Err(refusal) => return self.refuse_datagram(refusal.name()),
        };
        if !self.local.replica.is_member(&sender) {
            return self.refuse_datagram("not-a-member");
        }
        self.counters.datagrams += 1;
        self.local.keys.follow(key);
        match packet {
            Some(Packet::Swim(bytes)) => self.local.membership.datagram(now, &bytes),
            Some(Packet::News(entries)) => self.learn(now, sender, entries),
            Some(Packet::Probe { nonce, back, .. }) => self.probes.answer(&mut self.local, sender, nonce, back),
            Some(Packet::ProbeSeen { nonce, unanswered }) => {
                self.probes.seen(&mut self.local, now, sender, nonce, unanswered);
            }
            None => self.refuse_datagram("undecodable"),
        }
        self.drain_membership(now);
    }

    fn refuse_datagram(&mut self, reason: &'static str) {
        *self.counters.refused.entry(reason).or_default() += 1;
    }

    /// Handles the response to a call. `None` if there was no answer.
    pub fn answered(&mut self, now: Now, id: CallId, response: Option<Response>) {
        let local = &mut self.local;
        let Some((to, call)) = local.calls.remove(&id) else { return };
        if response.as_ref().is_some_and(|response| !matches!(response, Response::Removed(_))) {
            self.disowners.remove(&to);
        }
        match (call, response) {
            (Call::Digests(_) | Call::Exchange(_) | Call::Probe, Some(Response::Removed(entries))) => {
                local.replica.accept(to, entries);
                self.disowners.insert(to);
            }
            (Call::Digests(at), Some(Response::Summaries(part))) => self.compare(now, to, at, &part),
            (Call::Exchange(at), Some(Response::Entries(entries))) => {
                local.replica.accept(to, entries);
                local.sync(to, at);
            }
            // Members hang up on nodes that they do not know.
            (Call::Digests(Progress { behind: None, .. }), None) => {
                let request = self.join_request();
                self.local.call(to, Call::Join, request);
            }
            (Call::Join, Some(Response::Entries(entries))) => {
                local.replica.accept(to, entries);
                self.sync_soon(now, to);
            }
            (Call::Digests(_) | Call::Exchange(_) | Call::Join, _) => self.sync_failed(now, to),
            (Call::Probe, response) => {
                self.tcp_fallbacks.extend(response.is_some().then_some(to));
                local.membership.reached(now, to, response.is_some());
            }
            (Call::Voter { .. }, response) => self.voter_answered(now, to, call, response),
            (Call::Ranges, response) => self.succession.answered(local, to, response),
            (Call::Starts | Call::Other { .. } | Call::Admission, response) => {
                self.claim.answered(local, now, call, response);
                self.decide_claim(now);
            }
            (Call::Push, _) => {}
        }
        self.after_changes(now);
        self.drain_membership(now);
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, now: Now) {
        self.reserved.retain(|_, until| now < *until);
        if self.claim.due(&self.local).is_some_and(|due| now >= due) {
            self.claim.pursue(&mut self.local, now);
            self.decide_claim(now);
        }
        if !self.local.takes_part {
            return self.after_changes(now);
        }
        self.local.membership.tick(now);
        self.drain_membership(now);
        if now >= self.next_gossip {
            self.gossip();
            self.last_gossip = now;
            self.next_gossip = now + GOSSIP_INTERVAL;
        }
        if now >= self.next_sync {
            self.sync_with_someone();
            // Sync with new members in quick succession, because some may not answer.
            let soon = !self.sync_soon.is_empty();
            self.next_sync = now + self.local.jittered(if soon { GOSSIP_INTERVAL } else { SYNC_INTERVAL });
        }
        self.turn_ring(now);
        self.probes.tick(&mut self.local, now);
        self.review_addresses(now);
        self.review_silence(now);
        if self.voting.due().is_some_and(|due| now >= due) {
            self.begin_attempt(now);
        }
        self.review_voters(now);
        self.settle_removal(now);
        self.after_changes(now);
    }

    /// When to call [`Machine::tick`] next.
    pub fn due(&self) -> Now {
        if !self.local.takes_part {
            return self.claim.due(&self.local).unwrap_or(Now::MAX);
        }
        let heard = self.local.membership.up().next().is_some() && self.local.replica.has_rumours();
        let gossip = heard.then_some(self.next_gossip);
        let others = gossip.into_iter().chain([self.local.membership.due()]).chain(self.probes.due());
        let others = others.chain(self.next_silence).chain(self.claim.due(&self.local));
        let others = others.chain(self.voting.due()).chain(self.succession.due());
        others.fold(self.next_sync, Now::min)
    }

    /// Returns the next output. Drain the outputs after every other call.
    pub fn output(&mut self) -> Option<Output> {
        self.local.outputs.pop_front()
    }
}
