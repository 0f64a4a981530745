//! What the hosts' claims mean for this node's endpoints, names and readers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use vxmesh_datapath::core::release::Release;

use super::NodeState;
use super::claim_table::{ClaimKey, ClaimStanding, NameClaim, claim_id, declares_replicas, holder_among, is_beaten};
use super::rule_entries::EndpointLabels;
use crate::cluster::entry::NodeId;
use crate::compact::CollectBTree;
use crate::tables::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL, EndpointRecord, Id, SERVICE_LABEL};

impl NodeState {
    /// A host that has gone back to an earlier release leaves its claims behind, and cannot end them.
    pub(super) fn claim_of(&self, node: NodeId, key: ClaimKey) -> Option<NameClaim> {
        let (owner, realm, id) = key.place(node);
        let claim = self.machine.addition(owner, realm, id)?;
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
                || endpoint.container.is_none() && self.attachments.get(&endpoint.id).is_some_and(|it| it.engine);
            !self.claims.own.is_empty() && is_undescribed() && self.may_have_standby_on(endpoint.network)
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
