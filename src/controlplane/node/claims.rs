//! Makes, changes and ends this node's claims to names, and keeps its endpoints in step with them.

use std::collections::BTreeSet;

use vxmesh_datapath::core::Now;

use super::NodeState;
use super::claim_table::{ClaimKey, ClaimStanding, NameClaim, holder_among, is_beaten};
use super::records::EndpointRotation;
use crate::cluster::entry::{EntryKey, ExtensionKey, NodeId};
use crate::cluster::extensions::ExtensionContent;
use crate::compact::CollectBTree;
use crate::tables::{EndpointRecord, Id};

/// What a container of Compose with state asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimRequest {
    /// From [`claim_id`](super::claim_id).
    pub id: Id,
    /// All of the container's networks. Their claims begin together, so two hosts that start at once cannot win one
    /// network each.
    pub networks: BTreeSet<Id>,
    pub routes: u64,
    /// Whether the container was created under a release without claims.
    pub predates_upgrade: bool,
}

impl NodeState {
    /// Makes the claims that a running container lacks, and gives up the names on the networks that it has left.
    pub(super) fn write_claims(&mut self, now: Now, request: &ClaimRequest) {
        let me = self.machine.me();
        let mut before = self.own_claims();
        before.retain(|(key, _)| key.claim_id() == request.id);
        // A standby lacks the data on a new network too.
        let verdict = before.iter().map(|(_, claim)| *claim).find(|claim| claim.standing == ClaimStanding::Standby);

        let keys = request.networks.iter().map(|network| ClaimKey::new(*network, request.id)).into_set();
        for &key in &keys {
            let with = |standing| NameClaim { standing, routes: request.routes };
            let claim = match self.claim_of(me, key).map(|claim| claim.standing) {
                Some(ClaimStanding::Standby) => continue,
                Some(ClaimStanding::Shared) if !request.predates_upgrade => with(self.standing_after_sharing(key)),
                Some(standing) => with(standing),
                None if request.predates_upgrade => verdict.unwrap_or(with(ClaimStanding::Shared)),
                None => verdict.unwrap_or(with(ClaimStanding::Pending)),
            };
            self.write_claim(now, key, Some(claim));
        }

        for (key, claim) in before {
            if !keys.contains(&key)
                && claim.standing != ClaimStanding::Standby
                && self.endpoints_with_claim(me, key).is_empty()
            {
                self.write_claim(now, key, None);
            }
        }
    }

    /// What a shared claim becomes when its container is recreated. A user who has ended the split by stopping the
    /// wrong database must not lose the right one's names to it.
    fn standing_after_sharing(&self, key: ClaimKey) -> ClaimStanding {
        let is_serious = |(node, rival): (&NodeId, &NameClaim)| match rival.standing {
            ClaimStanding::Shared => !self.endpoints_with_claim(*node, key).is_empty(),
            standing => standing != ClaimStanding::Standby,
        };
        let has_rival = self.rivals_of(self.machine.me(), key).iter().any(is_serious);
        if has_rival { ClaimStanding::Pending } else { ClaimStanding::Granted(1) }
    }

    /// Ends this node's claims for the Compose services with these ids, of which it has no container any more.
    pub fn release_claims(&mut self, now: Now, ids: &BTreeSet<Id>) {
        let ended: Vec<ClaimKey> =
            self.claims.own.iter().copied().filter(|key| ids.contains(&key.claim_id())).collect();
        for key in ended {
            self.write_claim(now, key, None);
        }
    }

    /// This node's claims, for [`NodeState::adopt_claims`].
    pub fn own_claims(&self) -> Vec<(ClaimKey, NameClaim)> {
        self.claims.own.iter().filter_map(|&key| Some((key, self.claim_of(self.machine.me(), key)?))).collect()
    }

    /// Takes along the claims of the node that this host was before it was removed. That node's grants have gone with
    /// it, so a replacement need not have a higher number, and the names must be asked for anew.
    pub fn adopt_claims(&mut self, now: Now, claims: Vec<(ClaimKey, NameClaim)>) {
        for (key, claim) in claims {
            let standing = if claim.standing.has_names() { ClaimStanding::Pending } else { claim.standing };
            self.write_claim(now, key, Some(NameClaim { standing, ..claim }));
        }
    }

    /// Deletes this node's claims and drains of endpoints from before a downgrade. The earlier release has not kept
    /// them up to date: the standby of that time may be the only database now.
    pub fn forget_rotation(&mut self, now: Now) {
        let me = Some(self.machine.me());
        let is_of_rotation = |key: &EntryKey| match key {
            EntryKey::Extension(ExtensionKey { kind: NameClaim::KIND | EndpointRotation::KIND, owner, .. }) => {
                *owner == me
            }
            _ => false,
        };
        let keys: Vec<EntryKey> =
            self.machine.replica().entries().map(|entry| entry.key).filter(is_of_rotation).collect();
        for key in keys {
            self.machine.write(now, key, None);
        }
    }

    pub(super) fn write_claim(&mut self, now: Now, key: ClaimKey, claim: Option<NameClaim>) {
        self.machine.write_addition(now, key.place(self.machine.me()), claim);
        if claim.is_some() {
            self.claims.own.insert(key);
        }
    }

    /// Notes that the claim of `node` was written or deleted. Returns the entries of the endpoints that it concerns.
    pub(super) fn index_claim(&mut self, key: ClaimKey, node: NodeId) -> Vec<EntryKey> {
        let me = self.machine.me();
        let exists = self.machine.replica().get(&key.entry_of(node)).is_some();
        let claims = &mut self.claims;
        match (node == me, exists) {
            (true, true) => _ = claims.own.insert(key),
            (true, false) => {
                claims.own.remove(&key);
                claims.confirmed.remove(&key);
                claims.open_since.remove(&key);
            }
            (false, true) => _ = claims.others.entry(key).or_default().insert(node),
            (false, false) => {
                let others = claims.others.entry(key).or_default();
                others.remove(&node);
                if others.is_empty() {
                    claims.others.remove(&key);
                }
            }
        }
        if self.claims.own.contains(&key) {
            self.unsettled.insert(key.entry_of(me));
        }

        // A claim without a rival, as nearly all are, changes nothing for its endpoints here.
        let mut nodes: Vec<NodeId> = self.claims_to(key).into_keys().collect();
        if nodes == [node] {
            nodes.clear();
        }
        let of_node = |node| {
            self.endpoints_with_claim(node, key).into_iter().map(move |it| EntryKey::Endpoint(node, it.network, it.id))
        };
        nodes.into_iter().flat_map(of_node).collect()
    }

    /// Follows the other hosts' claims: stands by if one has a higher grant. Then gives this host's endpoints their
    /// names, or withholds them.
    pub(super) fn settle_claim(&mut self, now: Now, key: ClaimKey) {
        let me = self.machine.me();
        let rivals = self.rivals_of(me, key);
        if let Some(own) = self.claim_of(me, key)
            && (own.standing == ClaimStanding::Standby || is_beaten(me, own, &rivals))
            && let Some((_, holder)) = holder_among(&rivals)
        {
            self.write_claim(now, key, Some(NameClaim { standing: ClaimStanding::Standby, routes: holder.routes }));
        }

        let endpoints: Vec<EndpointRecord> = self.endpoints_with_claim(me, key).into_iter().cloned().collect();
        for endpoint in &endpoints {
            self.publish_endpoint(now, endpoint);
        }
    }
}
