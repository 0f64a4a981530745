//! The verdicts on this node's claims to names.
//!
//! Gossip is too slow for them: two hosts that start a database at the same moment would both find no rival. So a node
//! first writes its claim, and then asks all others for theirs. Of two that do so, at least one hears of the other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;

use super::NodeState;
use super::claim_table::{ClaimKey, ClaimStanding, NameClaim, holder_among, is_beaten};
use super::claims::ClaimRequest;
use crate::cluster::entry::{EntryVersion, NodeId};
use crate::compact::CollectBTree;

/// How long a verdict waits for a host that is up, but does not answer. One that has just died counts as down by then.
const LIVE_HOST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long it waits for a first answer if no host is known to be up, as after a boot.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// One query to each of some hosts, about the claims that need a verdict.
#[derive(Debug)]
pub struct ClaimRound {
    pub hosts: BTreeSet<NodeId>,
    /// Each with the version of its entry. The answers count only for a claim that was written before they were given.
    claims: BTreeMap<ClaimKey, EntryVersion>,
}

/// A part of a host's answer: a claim that it knows of.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KnownClaim {
    key: ClaimKey,
    node: NodeId,
    claim: NameClaim,
}

/// By the hosts that have answered.
pub type ClaimAnswers = BTreeMap<NodeId, Vec<KnownClaim>>;

/// What a round has found out about the other hosts' claims to one key.
struct RivalClaims {
    /// As their own hosts have answered, or else as this node's entries have them.
    claims: BTreeMap<NodeId, NameClaim>,
    /// What third hosts say of those that have not answered. It may be long outdated, so it decides nothing: a verdict
    /// that it contradicts waits until gossip has corrected one side.
    hearsay: Vec<(NodeId, NameClaim)>,
    /// Above every grant that any host has told of, also one that has ended: some host may still believe in that.
    next_number: u64,
}

impl ClaimRound {
    pub fn keys(&self) -> Vec<ClaimKey> {
        self.claims.keys().copied().collect()
    }
}

impl NodeState {
    /// Claims the names of a running container of Compose with state. Without a host to ask, the verdict comes at once.
    pub fn claim_names(&mut self, now: Now, request: &ClaimRequest) {
        self.write_claims(now, request);
        if let Some(round) = self.begin_claim_round(now).filter(|round| round.hosts.is_empty()) {
            self.end_claim_round(now, &round, &ClaimAnswers::new());
        }
    }

    pub fn has_open_claims(&self) -> bool {
        self.claims.own.iter().any(|key| self.is_claim_open(*key))
    }

    /// `None` if no claim needs a verdict.
    pub fn begin_claim_round(&mut self, now: Now) -> Option<ClaimRound> {
        let open = self.claims.own.iter().copied().filter(|key| self.is_claim_open(*key));
        let claims = open.filter_map(|key| Some((key, self.version_of_claim(key)?))).into_map();
        let since = |key: &ClaimKey| self.claims.open_since.get(key).copied().unwrap_or(now);
        self.claims.open_since = claims.keys().map(|key| (*key, since(key))).into_map();
        if claims.is_empty() {
            return None;
        }

        let machine = &self.machine;
        let may_answer = |node: &NodeId| machine.is_visible(now, node) && !machine.is_excused(node);
        let hosts = machine.replica().others().filter(|node| self.knows_claims(node) && may_answer(node)).into_set();
        Some(ClaimRound { hosts, claims })
    }

    /// Answers another host's round. It has the claims of third hosts too, since those may be down.
    pub fn known_claims(&self, keys: &[ClaimKey]) -> Vec<KnownClaim> {
        let of_key = |&key| self.claims_to(key).into_iter().map(move |(node, claim)| KnownClaim { key, node, claim });
        keys.iter().flat_map(of_key).collect()
    }

    /// Writes the verdicts that the `answers` allow. The other claims stay open for the next round.
    pub fn end_claim_round(&mut self, now: Now, round: &ClaimRound, answers: &ClaimAnswers) {
        for (&key, &version) in &round.claims {
            if self.version_of_claim(key) == Some(version)
                && let Some(verdict) = self.judge_claim(now, key, round, answers)
            {
                if verdict.standing.grant().is_some() {
                    self.claims.confirmed.insert(key);
                    // Also if no entry changes: see `withheld_addresses`.
                    self.stale = true;
                }
                self.claims.open_since.remove(&key);
                self.write_claim(now, key, Some(verdict));
                self.unsettled.insert(key.entry_of(self.machine.me()));
            }
        }
    }

    fn version_of_claim(&self, key: ClaimKey) -> Option<EntryVersion> {
        self.machine.replica().entry(&key.entry_of(self.machine.me())).map(|entry| entry.version)
    }

    /// Whether a claim of this node needs a round.
    fn is_claim_open(&self, key: ClaimKey) -> bool {
        let me = self.machine.me();
        match self.claim_of(me, key).map(|claim| claim.standing) {
            Some(ClaimStanding::Pending) => true,
            Some(ClaimStanding::Granted(_)) => !self.claims.confirmed.contains(&key),
            // Once nobody shares its names, it becomes a grant, which a replacement can beat.
            Some(ClaimStanding::Shared) => self.is_unshared(key, &self.rivals_of(me, key)),
            Some(ClaimStanding::Standby) | None => false,
        }
    }

    fn is_unshared(&self, key: ClaimKey, rivals: &BTreeMap<NodeId, NameClaim>) -> bool {
        rivals.values().all(|rival| rival.standing == ClaimStanding::Standby)
            && self.older_hosts_with_namesake(key).is_empty()
    }

    /// What an open claim becomes. `None` if that cannot be told yet.
    fn judge_claim(&self, now: Now, key: ClaimKey, round: &ClaimRound, answers: &ClaimAnswers) -> Option<NameClaim> {
        let me = self.machine.me();
        let own = self.claim_of(me, key)?;
        let RivalClaims { claims: rivals, hearsay, next_number } = self.rivals_by(answers, key);
        let standby = |holder: NameClaim| Some(NameClaim { standing: ClaimStanding::Standby, routes: holder.routes });
        let granted = NameClaim { standing: ClaimStanding::Granted(next_number), ..own };

        if is_beaten(me, own, &rivals) {
            return standby(holder_among(&rivals)?.1);
        }
        let may_be_beaten = hearsay.iter().any(|rival| is_beaten(me, own, &[*rival].into()));
        if may_be_beaten || !self.has_enough_answers(now, key, round, answers) {
            return None;
        }
        match own.standing {
            ClaimStanding::Granted(_) | ClaimStanding::Standby => return Some(own),
            ClaimStanding::Shared => return self.is_unshared(key, &rivals).then_some(granted),
            ClaimStanding::Pending => {}
        }

        let is_live = |node: &NodeId| answers.contains_key(node) || self.machine.is_up(node);
        let live = rivals.iter().filter(|(node, _)| is_live(node)).map(|(node, claim)| (*node, *claim)).into_map();
        if let Some((_, holder)) = holder_among(&live) {
            return standby(holder);
        }
        // The holder may only have stalled, or its daemon may be restarting.
        let mut known = rivals.clone().into_iter().chain(hearsay);
        if known.any(|(node, rival)| rival.standing.has_names() && !self.peer_state(now, &node).has_failed()) {
            return None;
        }

        // Of hosts that start together, the higher id wins. It waits for the others to give way: one may have asked
        // before this claim was written, and so be about to get the grant.
        let mut pending =
            live.iter().filter(|(node, it)| it.standing == ClaimStanding::Pending && answers.contains_key(node));
        match pending.next_back() {
            Some((node, winner)) if *node > me => standby(*winner),
            Some(_) => None,
            None => Some(granted),
        }
    }

    /// Whether all hosts that are up have answered, and at least one. Past the timeouts, the others count as cut off.
    fn has_enough_answers(&self, now: Now, key: ClaimKey, round: &ClaimRound, answers: &ClaimAnswers) -> bool {
        let waited = self.claims.open_since.get(&key).map_or(Duration::ZERO, |since| now.saturating_sub(*since));
        let lacks_live_host =
            self.machine.up().iter().any(|node| self.knows_claims(node) && !answers.contains_key(node));
        if lacks_live_host {
            waited >= LIVE_HOST_TIMEOUT
        } else {
            !answers.is_empty() || round.hosts.is_empty() || waited >= FIRST_ANSWER_TIMEOUT
        }
    }

    fn rivals_by(&self, answers: &ClaimAnswers, key: ClaimKey) -> RivalClaims {
        let me = self.machine.me();
        let mut claims = self.rivals_of(me, key);
        let mut highest = claims.values().filter_map(|claim| claim.standing.grant()).max();
        claims.retain(|node, _| !answers.contains_key(node));

        let mut hearsay = Vec::new();
        for (source, known) in answers {
            for &KnownClaim { node, claim, .. } in known.iter().filter(|it| it.key == key) {
                highest = highest.max(claim.standing.grant());
                if node == *source {
                    claims.insert(node, claim);
                } else if node != me && !answers.contains_key(&node) && self.machine.replica().is_member(&node) {
                    hearsay.push((node, claim));
                }
            }
        }
        RivalClaims { claims, hearsay, next_number: highest.unwrap_or(0).saturating_add(1) }
    }
}
