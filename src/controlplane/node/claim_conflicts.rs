//! Finds the containers with state that lack their names, or share them with another host's, for `status`.

use std::collections::BTreeSet;

use super::NodeState;
use super::claim_table::{ClaimKey, ClaimStanding, holder_among};
use crate::cluster::entry::NodeId;
use crate::compact::CollectBTree;
use crate::tables::EndpointRecord;

#[derive(Debug)]
pub struct NameConflict<'a> {
    /// That of a running container.
    pub endpoint: &'a EndpointRecord,
    pub node: NodeId,
    pub kind: NameConflictKind,
}

#[derive(Debug, PartialEq, Eq)]
pub enum NameConflictKind {
    /// Its verdict is still to come.
    Undecided,
    /// With the host that has the names, if any has.
    StandsBy(Option<NodeId>),
    /// The names also lead to these hosts, whose containers are older than claims.
    SharedWith(BTreeSet<NodeId>),
}

impl NodeState {
    pub fn name_conflicts(&self) -> Vec<NameConflict<'_>> {
        let has_older_hosts = self.machine.replica().others().any(|node| !self.knows_claims(&node));
        // This runs each second, so the many claims that one other host has alone are left to that host.
        let disputed = self.claims.others.iter().filter(|(_, nodes)| nodes.len() > 1).map(|(key, _)| key);
        let keys = disputed.chain(&self.claims.own).copied().into_set();
        keys.into_iter().flat_map(|key| self.conflicts_over(key, has_older_hosts)).collect()
    }

    fn conflicts_over(&self, key: ClaimKey, has_older_hosts: bool) -> Vec<NameConflict<'_>> {
        let claims = self.claims_to(key);
        let holder = holder_among(&claims).map(|(node, _)| node);
        let mut older_hosts = if has_older_hosts { self.older_hosts_with_namesake(key) } else { BTreeSet::new() };
        older_hosts.retain(|node| self.machine.is_up(node));
        let is_undisputed = claims.len() == 1 && holder.is_some() && older_hosts.is_empty();
        if is_undisputed && (holder != Some(self.machine.me()) || self.claims.confirmed.contains(&key)) {
            return Vec::new();
        }

        let mut conflicts = Vec::new();
        let mut with_names = Vec::new();
        for (&node, claim) in &claims {
            let endpoints = self.endpoints_with_claim(node, key);
            let Some(endpoint) = endpoints.into_iter().find(|endpoint| !endpoint.silent) else { continue };
            if !endpoint.marks.stands_by {
                with_names.push((node, endpoint));
            } else if claim.standing == ClaimStanding::Standby {
                conflicts.push(NameConflict { endpoint, node, kind: NameConflictKind::StandsBy(holder) });
            } else if node == self.machine.me() {
                conflicts.push(NameConflict { endpoint, node, kind: NameConflictKind::Undecided });
            }
        }

        if let Some(&(node, endpoint)) = with_names.first() {
            let others = with_names[1..].iter().map(|(other, _)| *other).chain(older_hosts).into_set();
            if !others.is_empty() {
                conflicts.push(NameConflict { endpoint, node, kind: NameConflictKind::SharedWith(others) });
            }
        }
        conflicts
    }
}
