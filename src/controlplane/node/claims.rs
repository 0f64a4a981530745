//! Makes, changes and ends this node's claims to names, and keeps its endpoints in step with them.

use std::collections::BTreeSet;

use vxmesh_datapath::core::Now;

use super::NodeState;
use super::claim_table::{ClaimKey, ClaimStanding, NameClaim, holder_among, is_beaten};
use crate::cluster::entry::{EntryKey, NodeId, Realm};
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
    /// Makes the claims that a running container lacks.
    pub(super) fn write_claims(&mut self, now: Now, request: &ClaimRequest) {
        for &network in &request.networks {
            let key = ClaimKey { network, id: request.id };
            let standing = match self.claim_of(self.machine.me(), key).map(|claim| claim.standing) {
                Some(ClaimStanding::Standby) => continue,
                None | Some(ClaimStanding::Shared) if request.predates_upgrade => ClaimStanding::Shared,
                None | Some(ClaimStanding::Shared) => ClaimStanding::Pending,
                Some(standing) => standing,
            };
            self.write_claim(now, key, Some(NameClaim { standing, routes: request.routes }));
        }
    }

    /// Ends this node's claims for the Compose services with these ids, of which it has no container any more.
    pub fn release_claims(&mut self, now: Now, ids: &BTreeSet<Id>) {
        let ended: Vec<ClaimKey> = self.claims.own.iter().copied().filter(|key| ids.contains(&key.id)).collect();
        for key in ended {
            self.write_claim(now, key, None);
        }
    }

    /// This node's claims, for [`NodeState::adopt_claims`].
    pub fn own_claims(&self) -> Vec<(ClaimKey, NameClaim)> {
        self.claims.own.iter().filter_map(|&key| Some((key, self.claim_of(self.machine.me(), key)?))).collect()
    }

    /// Takes along the claims of the node that this host was before it was removed. That node's grants have gone with
    /// it, so a replacement need not have a higher number, and they must be asked for anew.
    pub fn adopt_claims(&mut self, now: Now, claims: Vec<(ClaimKey, NameClaim)>) {
        for (key, claim) in claims {
            let standing = if claim.standing.grant().is_some() { ClaimStanding::Pending } else { claim.standing };
            if self.machine.replica().get(&EntryKey::Network(key.network)).is_some() {
                self.write_claim(now, key, Some(NameClaim { standing, ..claim }));
            }
        }
    }

    pub(super) fn write_claim(&mut self, now: Now, key: ClaimKey, claim: Option<NameClaim>) {
        self.machine.write_addition(now, (Some(self.machine.me()), Realm::Network(key.network), key.id), claim);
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
        let of_node = |node| self.endpoints_with_claim(node, key).into_iter().map(move |it| (node, it.id));
        nodes.into_iter().flat_map(of_node).map(|(node, id)| EntryKey::Endpoint(node, key.network, id)).collect()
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
