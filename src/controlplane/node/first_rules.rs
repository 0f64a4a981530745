//! Tells other hosts which own rules an endpoint had when it could first get their clients.
//!
//! The host at which a client of another address family enters must obey the endpoint's ingress rules. Those are
//! entries of their own, which may be lost or come later, and the endpoint's frozen entry cannot say that they exist.
//! So each such endpoint has a mark beside its labels, even without any rules. Until a host has the mark and the rules
//! that it names, it sends the endpoint no client of the other family.

use std::collections::BTreeSet;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::balance::BackendHealth;
use vxmesh_datapath::core::policy::Subject;
use vxmesh_datapath::core::release::Release;

use super::rule_entries::{EndpointLabels, FirstRules, RulesKey};
use super::{EndpointOwner, NodeState};
use crate::cluster::entry::{EndpointBody, EntryKey};
use crate::tables::{Id, PublishMode};

impl NodeState {
    /// Whether one of this node's endpoints needs another mark than it has.
    pub(super) fn is_first_rules_mark_due(&self, network: Id, id: Id) -> bool {
        let stored = EndpointLabels::first_rules(&self.machine, self.machine.me(), network, id);
        self.wanted_mark(network, id, stored) != stored
    }

    /// Writes the mark of one of this node's endpoints, if that is due. Call this at the end of a change, when the
    /// endpoint has all the rules that come with it.
    pub(super) fn mark_first_rules(&mut self, now: Now, network: Id, id: Id) {
        let stored = EndpointLabels::first_rules(&self.machine, self.machine.me(), network, id);
        let wanted = self.wanted_mark(network, id, stored);
        EndpointLabels::write_first_rules(&mut self.machine, now, network, id, wanted);
    }

    /// The mark that one of this node's endpoints should have in place of the `stored` one. Later changes of its rules
    /// leave it alone, or each would keep clients away for a moment.
    fn wanted_mark(&self, network: Id, id: Id, stored: Option<FirstRules>) -> Option<FirstRules> {
        let owner = EndpointOwner { node: self.machine.me(), network };
        let exists = |key: EntryKey| self.machine.replica().get(&key).is_some();
        // A mark is written after its change, so a rollback of the attach leaves it behind.
        if !exists(owner.key(id)) || !exists(EntryKey::Network(network)) {
            return None;
        }
        if !self.takes_remote_clients(owner, id) {
            return stored;
        }

        match RulesKey::of(&Subject::Endpoint(id)).first_page_version(&self.machine) {
            Some(version) => stored.or(Some(FirstRules::Page(version))),
            // A host without peers deletes a page that has become empty. Members that join later must not wait for it.
            None => Some(FirstRules::Absent),
        }
    }

    /// Whether this host still lacks the mark of another node's endpoint, or the rules that the mark names.
    pub(super) fn lacks_first_rules(&self, owner: EndpointOwner, id: Id) -> bool {
        if owner.node == self.machine.me() || !self.takes_remote_clients(owner, id) {
            return false;
        }
        match EndpointLabels::first_rules(&self.machine, owner.node, owner.network, id) {
            Some(FirstRules::Absent) => false,
            Some(FirstRules::Page(version)) => {
                RulesKey::of(&Subject::Endpoint(id)).first_page_version(&self.machine) < Some(version)
            }
            None => self.is_written_with_mark(owner, id),
        }
    }

    /// Lets the endpoints have clients whose first rules are among the `changed` entries.
    pub(super) fn apply_first_rules(&mut self, changed: &BTreeSet<EntryKey>) {
        if !self.tables.lacks_any_first_rules() {
            return;
        }
        for key in changed.iter().filter_map(RulesKey::of_entry) {
            if let Some(Subject::Endpoint(id)) = key.subject(&self.machine)
                && let Some(&owner) = self.endpoint_owners.of(&id).first()
                && !self.lacks_first_rules(owner, id)
            {
                self.stale |= self.tables.set_lacks_first_rules(id, false);
            }
        }
    }

    /// Whether clients that enter at other hosts may be sent to an endpoint, by its entry.
    fn takes_remote_clients(&self, owner: EndpointOwner, id: Id) -> bool {
        let Some(body) = self.machine.replica().content::<EndpointBody>(&owner.key(id)) else { return false };
        let is_backend = body.service.as_ref().is_some_and(|service| service.standing != BackendHealth::Starting);
        is_backend || body.published.iter().any(|port| port.mode == PublishMode::Ingress)
    }

    /// Whether an endpoint's entry is known to come with a mark. One from before its node's upgrade gets the mark only
    /// afterwards, and must keep its clients meanwhile. Such an entry is older than the node's own.
    fn is_written_with_mark(&self, owner: EndpointOwner, id: Id) -> bool {
        let version_of = |key: EntryKey| self.machine.replica().entry(&key).map(|entry| entry.version);
        self.machine.release_of(&owner.node) >= Release::WITH_FIRST_RULES
            && version_of(owner.key(id)) > version_of(EntryKey::Node(owner.node))
    }
}
