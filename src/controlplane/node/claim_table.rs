//! One name, one database: the hosts' claims to the names of a Compose service with state.
//!
//! Two such containers on different hosts are two databases, so only one host's may have the names on a network. Each
//! host with one writes a claim, which lasts while it has a container of that service, running or not. `claims` changes
//! this host's, `claim_rounds` reaches the verdicts, and `claim_effects` applies them.

use std::collections::{BTreeMap, BTreeSet};

use blake2::{Blake2s256, Digest};
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;

use crate::cluster::entry::{EntryKey, ExtensionKey, NodeId, Realm};
use crate::cluster::extensions::{self, ExtensionContent};
use crate::tables::{EndpointRecord, Id};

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
