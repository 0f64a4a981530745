//! One name, one database: the hosts' claims to the names of a Compose service with state, and what follows from them.
//!
//! Two such containers on different hosts are two databases, so only one host's may have the names on a network. Each
//! host with one writes a claim, which lasts while it has a container of that service, running or not. `claims` changes
//! this host's, and `claim_rounds` reaches the verdicts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::release::Release;

use super::NodeState;
use super::rule_entries::EndpointLabels;
use crate::cluster::entry::{EntryKey, ExtensionKey, NodeId, Realm};
use crate::cluster::extensions::{self, ExtensionContent};
use crate::compact::CollectBTree;
use crate::tables::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL, EndpointRecord, Id, SERVICE_LABEL};

/// Declares that the containers of a Compose service are replicas, although they have state.
pub const REPLICAS_LABEL: &str = "vxmesh.replicas";

/// How many bytes of a [`ClaimKey`] stand for the network.
const NETWORK_PART_LEN: usize = 16;

/// The names of one Compose service on one network: the start of the network's id, and the end of the [`claim_id`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClaimKey(Id);

/// The extension has the claiming node as its owner, and the [`ClaimKey`] as its id. It outlives its network, so that a
/// standby is still one when the network has been created again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameClaim {
    pub standing: ClaimStanding,
    /// A hash of the `traefik.*` labels of the holder's containers. A standby keeps the last that it has seen, so that
    /// it gets no route while the holder is down and up again.
    pub routes: u64,
}

impl ExtensionContent for NameClaim {
    const KIND: u16 = 38;
}

/// The order of the variants, and their names in JSON, are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClaimStanding {
    /// The verdict is still to come.
    Pending,
    /// The host has the names, unless another has a grant with a higher number.
    Granted(u64),
    /// The host's containers are older than its upgrade to claims, and keep their names whoever else has them.
    Shared,
    /// This is final: a standby never takes over by itself, since it lacks the holder's data.
    Standby,
}

/// Who has a claim, and what this daemon knows of its own beyond their entries.
#[derive(Debug, Default)]
pub(super) struct ClaimTable {
    /// The other nodes with a claim. The entries decide, so one that has gone does no harm here.
    pub(super) others: BTreeMap<ClaimKey, BTreeSet<NodeId>>,
    pub(super) own: BTreeSet<ClaimKey>,
    /// The grants that have been compared with those of the other hosts since this daemon's start. Until then, the
    /// database may have been replaced while this host was off.
    pub(super) confirmed: BTreeSet<ClaimKey>,
    /// Since when each of this node's claims has waited for answers.
    pub(super) open_since: BTreeMap<ClaimKey, Now>,
}

/// Stands for a Compose service in the keys of entries, so the hashed text is frozen.
pub fn claim_id(project: &str, service: &str) -> Id {
    ClaimKey(Id(Blake2s256::digest(format!("{project} {service}")).into())).claim_id()
}

/// Whether a container's labels say that it is one of several replicas. Compose 1 writes YAML's `true` as `True`.
pub fn declares_replicas(labels: &BTreeMap<String, String>) -> bool {
    labels.get(REPLICAS_LABEL).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

impl ClaimKey {
    pub(super) fn new(network: Id, mut claim_id: Id) -> ClaimKey {
        claim_id.0[..NETWORK_PART_LEN].copy_from_slice(&network.0[..NETWORK_PART_LEN]);
        ClaimKey(claim_id)
    }

    pub(super) fn of(endpoint: &EndpointRecord) -> Option<ClaimKey> {
        Some(ClaimKey::new(endpoint.network, endpoint.marks.claim?))
    }

    /// The claim and the claiming node, if `key` is that of a claim.
    pub(super) fn of_entry(key: &EntryKey) -> Option<(ClaimKey, NodeId)> {
        match *key {
            EntryKey::Extension(ExtensionKey {
                kind: NameClaim::KIND,
                owner: Some(node),
                realm: Realm::Cluster,
                id,
            }) => Some((ClaimKey(id), node)),
            _ => None,
        }
    }

    pub(super) fn claim_id(self) -> Id {
        ClaimKey::new(Id::FIRST, self.0).0
    }

    pub(super) fn is_on(self, network: Id) -> bool {
        ClaimKey::new(network, self.0) == self
    }

    /// Where the extension with the claim of `node` is.
    pub(super) fn place(self, node: NodeId) -> (Option<NodeId>, Realm, Id) {
        (Some(node), Realm::Cluster, self.0)
    }

    pub(super) fn entry_of(self, node: NodeId) -> EntryKey {
        extensions::key::<NameClaim>(Some(node), Realm::Cluster, self.0)
    }
}

impl ClaimStanding {
    pub(super) fn has_names(self) -> bool {
        matches!(self, ClaimStanding::Granted(_) | ClaimStanding::Shared)
    }

    pub(super) fn grant(self) -> Option<u64> {
        if let ClaimStanding::Granted(number) = self { Some(number) } else { None }
    }
}

/// Whether one of `rivals` has a higher grant than the `claim` of `node`. Both sides of a partition can choose the same
/// number, and the nodes' ids then decide.
pub(super) fn is_beaten(node: NodeId, claim: NameClaim, rivals: &BTreeMap<NodeId, NameClaim>) -> bool {
    let highest = rivals.iter().filter_map(|(rival, claim)| Some((claim.standing.grant()?, *rival))).max();
    claim.standing.grant().is_some_and(|number| highest > Some((number, node)))
}

/// The one of `claims` that has the names.
pub(super) fn holder_among(claims: &BTreeMap<NodeId, NameClaim>) -> Option<(NodeId, NameClaim)> {
    let with_names = claims.iter().filter(|(_, claim)| claim.standing.has_names());
    with_names.max_by_key(|(node, claim)| (claim.standing.grant(), **node)).map(|(node, claim)| (*node, *claim))
}

impl NodeState {
    /// A host that has gone back to an earlier release leaves its claims behind, and cannot end them.
    pub(super) fn claim_of(&self, node: NodeId, key: ClaimKey) -> Option<NameClaim> {
        let claim = self.machine.addition(Some(node), Realm::Cluster, key.0)?;
        let is_member = node == self.machine.me() || self.machine.replica().is_member(&node);
        (is_member && self.knows_claims(&node)).then_some(claim)
    }

    pub(super) fn knows_claims(&self, node: &NodeId) -> bool {
        self.machine.release_of(node) >= Release::WITH_ROTATION
    }

    /// The claims of all nodes.
    pub(super) fn claims_to(&self, key: ClaimKey) -> BTreeMap<NodeId, NameClaim> {
        let nodes = self.claims.others.get(&key).into_iter().flatten().copied().chain([self.machine.me()]);
        nodes.filter_map(|node| Some((node, self.claim_of(node, key)?))).into_map()
    }

    /// The claims of all nodes but `node`.
    pub(super) fn rivals_of(&self, node: NodeId, key: ClaimKey) -> BTreeMap<NodeId, NameClaim> {
        let mut rivals = self.claims_to(key);
        rivals.remove(&node);
        rivals
    }

    /// The ids of this node's claims.
    pub fn own_claim_ids(&self) -> BTreeSet<Id> {
        self.claims.own.iter().map(|key| key.claim_id()).into_set()
    }

    /// Whether a higher grant has replaced that on which the names of `node`'s endpoint depend. Each host decides that
    /// itself, so a stale database that returns gets no clients before its own host has heard of its replacement.
    pub(super) fn has_lost_grant(&self, node: NodeId, endpoint: &EndpointRecord) -> bool {
        let Some(key) = ClaimKey::of(endpoint) else { return false };
        self.claim_of(node, key).is_some_and(|claim| is_beaten(node, claim, &self.rivals_of(node, key)))
    }

    /// A local endpoint as this node's claim lets it be published.
    pub(super) fn with_verdict(&self, endpoint: &EndpointRecord) -> EndpointRecord {
        let mut endpoint = endpoint.clone();
        let Some(key) = ClaimKey::of(&endpoint) else {
            endpoint.marks.stands_by = false;
            return endpoint;
        };

        let standing = self.claim_of(self.machine.me(), key).map(|claim| claim.standing);
        let has_names = match standing {
            Some(ClaimStanding::Shared) => true,
            // A restart of the daemon must not take the names from a database that runs.
            Some(ClaimStanding::Granted(_)) => {
                let published = self.tables.get_endpoint(&endpoint.id).map(|it| it.marks);
                self.claims.confirmed.contains(&key) || published.is_some_and(|it| it.claim.is_some() && !it.stands_by)
            }
            Some(ClaimStanding::Pending | ClaimStanding::Standby) | None => false,
        };
        endpoint.marks.stands_by = !has_names;

        // In commands, the container's name must mean the holder, also after that has been stopped for a while.
        if standing == Some(ClaimStanding::Standby) && endpoint.name != endpoint.id.short() {
            let name = std::mem::replace(&mut endpoint.name, endpoint.id.short());
            endpoint.aliases.insert(0, name);
        }
        endpoint
    }

    /// Whether a local endpoint lacks its names only because the verdict is still to come.
    pub fn awaits_verdict(&self, endpoint: &EndpointRecord) -> bool {
        let claim = ClaimKey::of(endpoint).and_then(|key| self.claim_of(self.machine.me(), key));
        endpoint.marks.stands_by && claim.is_some_and(|claim| claim.standing != ClaimStanding::Standby)
    }

    /// Whether this host has a standby on a network, running or not, or a grant that may have been replaced.
    fn may_have_standby_on(&self, network: Id) -> bool {
        let mut on_network = self.claims.own.iter().filter(|key| key.is_on(network));
        on_network.any(|key| match self.claim_of(self.machine.me(), *key).map(|claim| claim.standing) {
            Some(ClaimStanding::Standby) => true,
            Some(ClaimStanding::Granted(_)) => !self.claims.confirmed.contains(key),
            _ => false,
        })
    }

    /// Whether a local endpoint's network has a container here whose names Docker's resolver must not give out.
    pub fn is_beside_standby(&self, endpoint: &Id) -> bool {
        let Some(network) = self.tables.get_endpoint(endpoint).map(|it| it.network) else { return false };
        self.may_have_standby_on(network)
            || self.tables.endpoints_here().any(|it| it.network == network && it.marks.stands_by)
    }

    /// The addresses on this host that no name may lead to: those of standbys, and those of containers that their
    /// engine has yet to describe, on the networks where they may turn out to be standbys.
    pub fn withheld_addresses(&self) -> BTreeSet<IpAddr> {
        let may_stand_by = |endpoint: &EndpointRecord| {
            let is_undescribed =
                endpoint.container.is_none() && self.attachments.get(&endpoint.id).is_some_and(|it| it.engine);
            is_undescribed && self.may_have_standby_on(endpoint.network)
        };
        let withheld =
            self.tables.endpoints_here().filter(|endpoint| endpoint.marks.stands_by || may_stand_by(endpoint));
        withheld.flat_map(|endpoint| &endpoint.addresses).copied().into_set()
    }

    /// Whether the `routes` of an endpoint's container, which belongs to the Compose service `id`, are those of a
    /// holder on another host.
    pub fn has_routes_of_holder(&self, endpoint: &EndpointRecord, id: Id, routes: u64) -> bool {
        let node = self.other_node_of(endpoint).unwrap_or(self.machine.me());
        let claims = self.claims_to(ClaimKey::new(endpoint.network, id));
        match holder_among(&claims) {
            Some((holder, claim)) => holder != node && claim.routes == routes,
            None => claims.get(&node).is_some_and(|own| own.standing == ClaimStanding::Standby && own.routes == routes),
        }
    }

    /// A node's endpoints whose names depend on a claim.
    pub(super) fn endpoints_with_claim(&self, node: NodeId, key: ClaimKey) -> Vec<&EndpointRecord> {
        let endpoints = self.machine.endpoints_at(node).filter_map(|(_, _, id, _)| self.tables.get_endpoint(&id));
        endpoints.filter(|endpoint| ClaimKey::of(endpoint) == Some(key)).collect()
    }

    /// The hosts that know no claims, and have a container of the Compose service on the network.
    pub(super) fn older_hosts_with_namesake(&self, key: ClaimKey) -> BTreeSet<NodeId> {
        let is_namesake = |node: NodeId, network: Id, id: Id| {
            let labels = EndpointLabels::read(&self.machine, node, network, id);
            let service = labels.get(COMPOSE_PROJECT_LABEL).zip(labels.get(COMPOSE_SERVICE_LABEL));
            let is_replica = declares_replicas(&labels) || labels.contains_key(SERVICE_LABEL);
            !is_replica && service.is_some_and(|(project, service)| claim_id(project, service) == key.claim_id())
        };

        let older = self.machine.replica().others().filter(|node| !self.knows_claims(node));
        let endpoints = older.flat_map(|node| self.machine.endpoints_at(node));
        let namesakes =
            endpoints.filter(|&(node, network, id, _)| key.is_on(network) && is_namesake(node, network, id));
        namesakes.map(|(node, ..)| node).into_set()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::entry::EntryBody;
    use crate::cluster::extensions::body;

    #[test]
    fn the_stored_bytes_and_the_hash_stay() {
        use ClaimStanding::{Granted, Pending, Shared, Standby};
        for (standing, bytes) in
            [(Pending, &[0, 9][..]), (Granted(7), &[1, 7, 9]), (Shared, &[2, 9]), (Standby, &[3, 9])]
        {
            assert_eq!(body(&NameClaim { standing, routes: 9 }), EntryBody::Extension(bytes.to_vec()));
        }
        let key = ClaimKey::new(Id([0x11; 32]), claim_id("shop", "db"));
        assert_eq!(key.0.to_string(), "1111111111111111111111111111111153ccedf020cbdbb2384a466e57a68fb6");
    }
}
