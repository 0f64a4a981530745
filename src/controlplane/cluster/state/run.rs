//! The state machine's entry points: construction, datagrams, RPC responses and timers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand_core::Rng;
use vxmesh_datapath::core::Now;

use super::absent::FIRST_ANSWER_TIMEOUT;
use super::sync::{ANTI_ENTROPY_INTERVAL, BUSY_GOSSIP_INTERVAL};
use super::{
    CallId, CallPurpose, CloneDetector, ClusterContext, ClusterCounters, ClusterOutput, ClusterStart, ClusterState,
    DiskReports, GossipPacket, IdentityOrigin, PathProbes, PaxosProposer, RangeReclaim, SyncProgress, SyncWatch,
    TombstoneCollector, VoterSeats, seats,
};
use crate::cluster::entry::{NodeId, SignedEntry};
use crate::cluster::membership::GOSSIP_INTERVAL;
use crate::cluster::rpc::RpcResponse;
use crate::cluster::secret::envelope::EnvelopeOpener;

impl ClusterState {
    /// Starts a node from its stored entries. Without any, it founds a cluster of its own and owns all resources.
    /// `seed` feeds all random choices. `session` must never have been used before.
    pub fn new(now: Now, start: ClusterStart, seed: [u8; 32], session: [u8; 16]) -> ClusterState {
        let is_founder = start.entries.is_empty();
        let origin = start.origin;
        let local = ClusterContext::new(now, start, seed, session);
        let is_alone = local.replica.members().count() < 2;
        let mut machine = ClusterState::with_context(now, local);

        if !is_alone {
            machine.first_answer_deadline = Some(now + FIRST_ANSWER_TIMEOUT);
        }

        // While a cluster is being set up, new members can become voters without a probation. A node with a new
        // identity (`Made`) begins that period now, and one that has restarted counts it as over.
        machine.seats.setup_end = match origin {
            // The setup period begins with the second member.
            _ if is_alone => Now::MAX,
            IdentityOrigin::Made => now + seats::CLUSTER_SETUP_PERIOD,
            _ => now,
        };

        if is_founder {
            machine.found();
        }
        machine.local.keys.learn(&machine.local.replica, now);

        match origin {
            // The data directory may be a copy, so the members are asked first whether another host runs as this node.
            IdentityOrigin::Disk { same_machine } if !is_alone => {
                // Stay out of the cluster before anything is sent. If this host is a copy, the original could otherwise
                // take it for an active clone, and stop allocating addresses.
                machine.local.takes_part = false;
                machine.after_changes(now);
                machine.clone_detector.ask_for_starts(&mut machine.local, now, same_machine);
                machine.take_part_if_safe(now);
            }
            _ => machine.take_part(now),
        }
        machine
    }

    /// Builds the initial state around `local`: all other parts are empty, and most timers are due at once.
    fn with_context(now: Now, mut local: ClusterContext) -> ClusterState {
        ClusterState {
            probes: PathProbes::new(now, local.rng.next_u64()),
            local,
            clone_detector: CloneDetector::default(),
            sync_watch: SyncWatch::default(),
            disk_reports: DiskReports::default(),
            proposer: PaxosProposer::default(),
            seats: VoterSeats::default(),
            reclaim: RangeReclaim::default(),
            tombstones: TombstoneCollector::default(),
            may_be_unbalanced: true,
            next_history_review: now,
            allowed_floor: None,
            opener: EnvelopeOpener::default(),
            last_gossip: now,
            next_gossip: now,
            next_sync: now + ANTI_ENTROPY_INTERVAL,
            next_seek: now,
            unanswered_seeks: BTreeMap::new(),
            last_sync: now,
            next_entropy_mix: now,
            sync_soon: VecDeque::new(),
            last_heard: None,
            needs_live_peer: true,
            catching_up: None,
            differing: BTreeMap::new(),
            next_silence: None,
            first_answer_deadline: None,
            early_responders: BTreeSet::new(),
            changes: BTreeSet::new(),
            reserved: BTreeMap::new(),
            counters: ClusterCounters::default(),
            disowners: BTreeSet::new(),
            tcp_fallbacks: BTreeSet::new(),
            waiting: false,
            sightings: Default::default(),
        }
    }

    /// Begins to take part in the cluster if clone detection now allows that.
    fn take_part_if_safe(&mut self, now: Now) {
        if self.clone_detector.decide(&mut self.local, now) {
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
        if !self.sync_soon.is_empty() {
            self.next_sync = now;
        }

        self.apply_failure_detector_outputs(now);
        self.expect_silence(now);
    }

    /// Authenticates and decrypts a datagram from the control port, or a probe from the data port, and acts on its
    /// packet. Refuses one that is not from a member.
    pub fn datagram(&mut self, now: Now, bytes: &mut [u8]) {
        if !self.local.takes_part {
            return;
        }

        let (sender, key_number, packet) = match self.opener.open(&self.local.keys.ring, bytes) {
            Ok((sender, key_number, plaintext)) => (sender, key_number, GossipPacket::decode(plaintext)),
            Err(refusal) => return self.refuse_datagram(refusal.name()),
        };
        if !self.local.replica.is_member(&sender) {
            return self.refuse_datagram("not-a-member");
        }

        // Even a packet that this version cannot decode shows that its sender is alive.
        self.counters.datagrams += 1;
        self.last_heard = Some(sender);
        self.sync_watch.on_datagram(now, &sender);
        self.local.idle.on_datagram(now, &sender);
        self.local.keys.on_key_used(key_number);

        match packet {
            Some(packet) => self.on_packet(now, sender, packet),
            None => self.refuse_datagram("undecodable"),
        }
        self.apply_failure_detector_outputs(now);
    }

    fn on_packet(&mut self, now: Now, sender: NodeId, packet: GossipPacket) {
        match packet {
            GossipPacket::Swim(bytes) => self.local.membership.datagram(now, &bytes),
            GossipPacket::News(entries) => self.learn(now, sender, entries),
            GossipPacket::Probe { nonce, back, .. } => self.probes.answer(&mut self.local, now, sender, nonce, back),
            GossipPacket::ProbeSeen { nonce, unanswered } => {
                self.probes.seen(&mut self.local, now, sender, nonce, unanswered);
            }
            GossipPacket::SyncWanted => self.sync_watch.watch(now, sender),
            GossipPacket::DiskReport(report) => self.disk_reports.on_report(&mut self.local, now, sender, report),
            GossipPacket::LossReport { percent } => self.probes.on_loss_report(now, sender, percent),
        }
    }

    fn refuse_datagram(&mut self, reason: &'static str) {
        *self.counters.refused.entry(reason).or_default() += 1;
    }

    /// Handles the response to a call. `None` if there was no answer.
    pub fn answered(&mut self, now: Now, id: CallId, response: Option<RpcResponse>) {
        let Some((peer, call)) = self.local.calls.remove(&id) else { return };
        // Only the member itself can answer a sync. Any host with the token can answer a request to join.
        if matches!(call, CallPurpose::Digests(_)) {
            self.record_rival_response(peer, response.is_some());
        }
        if let Some(response) = &response {
            self.record_early_response(now, peer);
            self.unanswered_seeks.remove(&peer);
            if !matches!(response, RpcResponse::Removed(_)) {
                self.disowners.remove(&peer);
            }
        }

        self.dispatch_response(now, peer, call, response);
        self.after_changes(now);
        self.apply_failure_detector_outputs(now);
    }

    /// Passes the outcome of an RPC to `peer` on to the component that made the call, which `call` identifies.
    /// `response` is `None` if the peer did not answer.
    fn dispatch_response(&mut self, now: Now, peer: NodeId, call: CallPurpose, response: Option<RpcResponse>) {
        match (call, response) {
            // Instead of an answer, the peer says that this node was removed. The entries are its proof.
            (
                CallPurpose::Digests(_) | CallPurpose::Exchange(_) | CallPurpose::Probe | CallPurpose::Join,
                Some(RpcResponse::Removed(entries)),
            ) => self.on_removal_notice(peer, entries),

            // Anti-entropy: the two nodes compare digests, and then exchange the entries that differ.
            (CallPurpose::Digests(progress), response) => self.on_digests_response(now, peer, progress, response),
            (CallPurpose::Exchange(progress), response) => self.on_exchange_response(now, peer, progress, response),

            // This node has introduced itself again to a member that may not know it.
            (CallPurpose::Join, response) => self.on_rejoin_response(now, peer, response),
            // A push delivers entries that are too long for a gossip datagram, and needs no answer.
            (CallPurpose::Push, _) => {}

            // The failure detector's probe over TCP, for a peer that has not answered over UDP.
            (CallPurpose::Probe, response) => self.on_tcp_probe_result(now, peer, response.is_some()),

            // The Paxos round in which the voters decide on a change of membership.
            (CallPurpose::Voter { .. }, response) => self.voter_answered(now, peer, call, response),
            // This node takes over the IPAM ranges of a removed one, and the answer may let it take the next step.
            (CallPurpose::Ranges, response) => {
                self.reclaim.answered(&mut self.local, peer, response);
                self.settle_removal(now);
            }

            // Clone detection: does another host run as this node, from a copy of its data directory?
            (CallPurpose::Starts | CallPurpose::Other { .. } | CallPurpose::Admission, response) => {
                self.clone_detector.answered(&mut self.local, now, peer, call, response);
                self.take_part_if_safe(now);
            }
        }
    }

    /// Handles the claim of `peer` that this node was removed from the cluster. `proof` has the entries that show it.
    fn on_removal_notice(&mut self, peer: NodeId, proof: Vec<SignedEntry>) {
        self.local.replica.accept(peer, proof);
        self.disowners.insert(peer);
    }

    fn on_digests_response(&mut self, now: Now, peer: NodeId, progress: SyncProgress, response: Option<RpcResponse>) {
        let is_start_of_pass = progress.resume_after.is_none();
        match response {
            Some(response) => self.compare(now, peer, progress, &response),
            // Members hang up on nodes that they do not know, so introduce this node again.
            None if is_start_of_pass => self.ask_to_rejoin(now, peer),
            None => self.sync_failed(now, peer, None),
        }
    }

    fn on_exchange_response(&mut self, now: Now, peer: NodeId, progress: SyncProgress, response: Option<RpcResponse>) {
        match response {
            Some(RpcResponse::Entries(entries)) => self.exchanged(now, peer, progress, entries),
            response => self.sync_failed(now, peer, response.as_ref()),
        }
    }

    fn on_tcp_probe_result(&mut self, now: Now, peer: NodeId, has_answered: bool) {
        if has_answered {
            self.tcp_fallbacks.insert(peer);
        }
        self.local.membership.reached(now, peer, has_answered);
    }

    /// Handles a sync that got no answer at its beginning. Members hang up on nodes that they do not know.
    fn ask_to_rejoin(&mut self, now: Now, peer: NodeId) {
        self.sync_watch.on_failure(&self.local, now, peer, None);
        let request = self.join_request();
        self.local.call(peer, CallPurpose::Join, request);
    }

    fn on_rejoin_response(&mut self, now: Now, peer: NodeId, response: Option<RpcResponse>) {
        match response {
            Some(RpcResponse::Entries(entries)) => {
                self.local.replica.accept(peer, entries);
                // If another member has the peer's address, that one has answered, and the sync would fail again.
                if self.holds_its_vtep(&peer) {
                    self.sync_soon(now, peer);
                }
            }
            Some(refusal) => {
                // The peer may belong to another cluster by now.
                if let Some(address) = self.local.control_of(&peer) {
                    self.surveyed(now, address, &refusal);
                }
                self.sync_failed(now, peer, Some(&refusal));
            }
            None => self.sync_failed(now, peer, None),
        }
    }

    /// Does the periodic work of the cluster's state machine that is due at `now`: failure detection, replication, path
    /// probes and quorum decisions.
    pub fn tick(&mut self, now: Now) {
        self.expire_address_reservations(now);
        // Report members that are late with their first answer since this node's start.
        self.review_first_answers(now);

        // Clone detection asks whether another host runs as this node, from a copy of its data directory. Until that
        // allows this host to take part in the cluster, it only reacts to changes of its entries, the
        // cluster's signed records.
        if self.clone_detector.due(&self.local).is_some_and(|due| now >= due) {
            self.clone_detector.retry(&mut self.local, now);
            self.take_part_if_safe(now);
        }
        if !self.local.takes_part {
            return self.after_changes(now);
        }

        self.tick_failure_detector(now);
        self.tick_replication(now);
        self.tick_paths(now);
        self.tick_quorum_decisions(now);

        // React to the entries that these steps have written.
        self.after_changes(now);
    }

    fn expire_address_reservations(&mut self, now: Now) {
        self.reserved.retain(|_, until| now < *until);
    }

    fn tick_failure_detector(&mut self, now: Now) {
        self.local.membership.tick(now);
        self.apply_failure_detector_outputs(now);
    }

    /// Spreads the entries, and does their upkeep.
    fn tick_replication(&mut self, now: Now) {
        self.gossip_if_due(now);
        self.sync_if_due(now);
        self.sync_watch.tick(&mut self.local, &mut self.probes, now);
        self.disk_reports.tick(&mut self.local, now);
        self.advance_key_rotation(now);

        // Collecting tombstones writes a list of all this node's live keys, which needs a node with only one writer.
        if self.clone_detector.check_not_cloned(&self.local).is_ok() {
            let has_synced = self.counters.syncs > 0;
            self.tombstones.tick(&mut self.local, now, has_synced);
        }
    }

    /// Probes the paths to other members, re-ranks those that claim the same address, and reports silent ones.
    fn tick_paths(&mut self, now: Now) {
        self.probes.tick(&mut self.local, now);
        self.review_addresses(now);
        self.review_silence(now);
    }

    /// Retries this node's proposal, reviews who votes, finishes the latest removal of a member, and forgets old
    /// decisions.
    fn tick_quorum_decisions(&mut self, now: Now) {
        if self.proposer.due().is_some_and(|due| now >= due) {
            self.begin_attempt(now);
        }
        self.review_voters(now);
        self.settle_removal(now);
        self.review_history(now);
    }

    fn gossip_if_due(&mut self, now: Now) {
        if now < self.next_gossip {
            return;
        }
        let is_busy = self.gossip();
        self.last_gossip = now;
        self.next_gossip = now + if is_busy { BUSY_GOSSIP_INTERVAL } else { GOSSIP_INTERVAL };
    }

    fn sync_if_due(&mut self, now: Now) {
        if now < self.next_sync {
            return;
        }
        self.sync_with_someone(now);
        self.local.sync_with_moved_member();

        // Sync with new members in quick succession, because some may not answer.
        let interval = if self.sync_soon.is_empty() { ANTI_ENTROPY_INTERVAL } else { GOSSIP_INTERVAL };
        self.next_sync = now + self.local.jittered(interval);
    }

    /// When to call [`ClusterState::tick`] next.
    pub fn due(&self) -> Now {
        if !self.local.takes_part {
            let deadlines = [self.clone_detector.due(&self.local), self.first_answer_deadline];
            return deadlines.into_iter().flatten().min().unwrap_or(Now::MAX);
        }

        let can_gossip = self.local.membership.up().next().is_some() && self.local.replica.has_gossip();
        let deadlines = [
            if can_gossip { Some(self.next_gossip) } else { None },
            Some(self.local.membership.due()),
            self.probes.due(),
            self.next_silence,
            self.clone_detector.due(&self.local),
            self.proposer.due(),
            self.reclaim.due(),
            self.sync_watch.due(),
            self.first_answer_deadline,
            self.disk_reports.due(&self.local),
        ];
        deadlines.into_iter().flatten().fold(self.next_sync, Now::min)
    }

    /// Returns the next output. Drain the outputs after every other call.
    pub fn output(&mut self) -> Option<ClusterOutput> {
        self.local.outputs.pop_front()
    }

    /// Whether [`ClusterState::output`] would return something.
    pub fn has_output(&self) -> bool {
        !self.local.outputs.is_empty()
    }
}
