//! Reconciles the tables with the cluster's replicated entries.

use std::collections::BTreeSet;
use std::iter;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::hidden_hosts;

use super::availability::DrainedNode;
use super::claim_table::{ClaimKey, ClaimTable};
use super::network_edits::{self, LabelEdit};
use super::rule_entries::EndpointLabels;
use super::service_edits::ServiceEdit;
use super::{DirtyRecords, EndpointOwner, NodePresence, NodeState, UndoLog, edits, records};
use crate::cluster::entry::{EndpointBody, EntryKey, ExtensionKey, IpamResource, NodeId};
use crate::cluster::extensions::ExtensionContent;
use crate::cluster::extensions::UnderlayProfile;
use crate::compact::CollectBTree;
use crate::tables::{EndpointLocation, EndpointRecord, Id};

const KEYS_PER_PIECE: usize = 1024;

impl NodeState {
    /// Applies the entries that have changed. Returns all records that have changed since the last call.
    pub fn update_tables(&mut self, now: Now) -> DirtyRecords {
        self.rules.doubt_postponed(&self.machine);

        let mut entries = BTreeSet::new();
        loop {
            let changed = self.machine.take_changes();
            self.update_endpoint_owners(&changed);
            self.apply(now, &changed);
            entries.extend(changed);
            // A copy of this node may be running, and must not write as it.
            let is_settled = self.unsettled.is_empty() && self.rules.is_settled();
            if is_settled || self.machine.check_not_cloned().is_err() || self.machine.removed_by().is_some() {
                break;
            }
            self.settle(now);
        }

        self.stale |= self.has_remote_endpoint_changes && self.tables.has_changes_in_use();
        self.before = UndoLog::default();
        DirtyRecords { entries, ..std::mem::take(&mut self.changes) }
    }

    /// Writes what this node has to after concurrent updates, a change of a service, or a new backend.
    fn settle(&mut self, now: Now) {
        self.spread_own_rules(now);
        self.rules.sweep(&mut self.machine, &self.tables, now, &self.departed, |id| {
            self.attachments.contains_key(id) || !self.endpoint_owners.of(id).is_empty()
        });
        for key in std::mem::take(&mut self.unsettled) {
            let machine = &mut self.machine;
            match key {
                EntryKey::Network(id) => {
                    edits::delete_void::<LabelEdit>(machine, now, id, key);
                    network_edits::settle_ranges(machine, now, id, true);
                }
                EntryKey::Service(id) => {
                    edits::delete_void::<ServiceEdit>(machine, now, id, key);
                    self.update_labelled_backends(now, id);
                }
                EntryKey::Endpoint(_, network, id) => self.mark_first_rules(now, network, id),
                // A range may arrive before the subnet that it belongs to.
                EntryKey::OwnedRanges(_, IpamResource::Pool(id, _)) => {
                    network_edits::settle_ranges(machine, now, id, false)
                }
                _ => {
                    if let Some((claim, _)) = ClaimKey::of_entry(&key) {
                        self.settle_claim(now, claim);
                    }
                }
            }
        }
        self.pass_on_late_rules(now);
    }

    /// Whether this host itself has made one of these changes.
    pub fn has_made(&self, changes: &DirtyRecords) -> bool {
        let replica = self.machine.replica();
        let local_records = [&changes.attachments, &changes.vteps, &changes.parked, &changes.compose];
        let has_local_records = local_records.iter().any(|ids| !ids.is_empty());
        let mut entries = changes.entries.iter().filter_map(|key| replica.entry(key));
        has_local_records || entries.any(|entry| entry.author == replica.me())
    }

    fn update_endpoint_owners(&mut self, changed: &BTreeSet<EntryKey>) {
        let outdated = self.endpoint_owners.update(self.machine.replica(), changed);
        self.changes.endpoint_owners.extend(outdated);
    }

    /// Updates all that the tables derive from the `changed` entries.
    fn apply(&mut self, now: Now, changed: &BTreeSet<EntryKey>) {
        // An edit or an extension stands for the record that it belongs to, so each record is read once.
        let mut record_keys = BTreeSet::new();
        for &key in changed {
            record_keys.insert(records::edited(&self.machine, key).unwrap_or_else(|| records::subject(key)));
        }
        for (claim, node) in changed.iter().filter_map(ClaimKey::of_entry) {
            record_keys.extend(self.index_claim(claim, node));
            // This wakes the readers of Docker's API, which follow the holder's routes, and this host's verdicts.
            self.stale = true;
        }
        for key in record_keys {
            self.apply_record(now, key);
        }

        let describes_member = |key: &EntryKey| {
            matches!(key, EntryKey::Node(_) | EntryKey::Member(_) | EntryKey::Decision(_))
                || UnderlayProfile::is_key(key)
        };
        if changed.iter().any(describes_member) {
            self.apply_member_vteps();
            self.apply_peer_guards(now);
            self.apply_remote_lans();
            self.apply_peer_states(now);
        }
        self.stale |= self.rules.apply(&self.machine, &mut self.tables, changed);
        self.apply_first_rules(changed);
        self.apply_parked(changed);
        if changed.iter().any(may_change_drains) {
            self.apply_drains();
        }
    }

    fn apply_record(&mut self, now: Now, key: EntryKey) {
        // Concurrent updates of these may call for further writes, which `settle` makes.
        let is_own_range =
            matches!(key, EntryKey::OwnedRanges(node, IpamResource::Pool(_, 1..)) if node == self.machine.me());
        if is_own_range || matches!(key, EntryKey::Network(_) | EntryKey::Service(_)) {
            self.unsettled.insert(key);
        }
        if let EntryKey::Endpoint(node, network, id) = key
            && node == self.machine.me()
            && self.is_first_rules_mark_due(network, id)
        {
            self.unsettled.insert(key);
        }

        match key {
            EntryKey::Network(id) => self.apply_network(now, id),
            EntryKey::Endpoint(node, network, id) => {
                let has_changed = self.apply_endpoint(now, node, network, id);
                if node == self.machine.me() {
                    self.stale |= has_changed;
                } else {
                    self.has_remote_endpoint_changes |= has_changed;
                }
            }
            EntryKey::Service(id) => self.apply_service(id),
            EntryKey::Vips(_, network, service) => self.apply_vips(network, service),
            EntryKey::Node(node) => self.apply_node(now, node),
            _ => {}
        }
    }

    /// Tells the tables which VTEPs accept partial checksums, as foreign ones do not, and which are hidden.
    fn apply_member_vteps(&mut self) {
        let replica = self.machine.replica();
        let peers = replica.others().filter_map(|id| replica.node(&id));
        self.stale |= self.tables.set_partial_checksums(peers.map(|node| node.vtep).into_set());

        let vteps: Vec<_> = replica.members().filter_map(|id| Some((id, replica.node(&id)?.vtep))).collect();
        self.stale |= self.tables.set_hidden(hidden_hosts(replica.me(), &vteps));
    }

    /// Rebuilds the tables from the cluster's entries, after a start or a change of the cluster.
    pub fn rebuild_tables(&mut self, now: Now) {
        self.clear_tables();

        let keys = self.machine.replica().entries().map(|entry| entry.key);
        // Not `into_set`: inserting keys in their order leaves the B-tree's nodes half empty, 9 MB for 100,000 keys.
        let keys = keys.chain(self.endpoint_owners.keys()).collect();
        self.update_endpoint_owners(&keys);

        // In pieces, so that the records take the memory that the keys give up. The allocator would keep it otherwise.
        let mut keys = keys.into_iter().peekable();
        while keys.peek().is_some() {
            let piece = keys.by_ref().take(KEYS_PER_PIECE).into_set();
            self.apply(now, &piece);
        }

        // A host that has left its cluster has lost the networks without a change of their entries.
        self.review_parked();

        // Stored rules are no news.
        self.rules.changes.clear();
    }

    /// Removes all that the tables have derived from entries.
    fn clear_tables(&mut self) {
        let networks: Vec<Id> = self.tables.networks().map(|network| network.id).collect();
        for id in &networks {
            self.tables.remove_network(id);
        }

        // The tables do not list endpoints of silent hosts, but `remote_nodes` does.
        let endpoints: Vec<Id> = self.tables.endpoints().map(|endpoint| endpoint.id).collect();
        for id in endpoints.iter().chain(self.remote_nodes.keys()) {
            self.tables.remove_endpoint(id);
        }
        self.tables.release_absent_endpoints(|_| true);

        let services: Vec<Id> = self.tables.services().map(|service| service.id).collect();
        for id in &services {
            self.tables.remove_service(id);
        }

        self.tables.forget_vips();
        self.rules.clear(&mut self.tables);
        self.claims = ClaimTable::default();
        self.remote_nodes.clear();
        self.shown.clear();
        self.tables.forget_paths();
    }

    fn apply_network(&mut self, now: Now, id: Id) {
        let Some(network) = records::network(&self.machine, id) else {
            if self.tables.get_network(&id).is_some() {
                self.tables.remove_network(&id);
                self.stale = true;
            }
            return;
        };
        let is_known = self.tables.get_network(&id).is_some();
        self.tables.put_network(network);
        self.stale = true;
        if is_known {
            return;
        }
        // The entries of the network's endpoints may have come first.
        let of_network = self.machine.endpoints_on(id);
        let keys = of_network.map(|(node, _, endpoint, _)| EntryKey::Endpoint(node, id, endpoint)).into_set();
        self.apply(now, &keys);
    }

    fn apply_service(&mut self, id: Id) {
        let Some(service) = records::service(&self.machine, id) else {
            self.stale |= self.tables.remove_service(&id);
            return;
        };
        for network in &service.networks {
            self.tables.note_names(network, iter::once(&service.name).chain(&service.aliases));
        }
        self.tables.put_service(service);
        self.stale = true;
    }

    /// Several nodes may have given virtual IPs to one service.
    fn apply_vips(&mut self, network: Id, service: Id) {
        let vips = self.machine.replica().vips_on(network, [service; 2]).into_set();
        self.stale |= self.tables.put_vips(&service, &network, vips);
    }

    /// Brings this host's record of endpoint `id` up to date, after the replicated entry in which `node` announces it
    /// was written or deleted. Returns whether the tables have changed.
    ///
    /// Several nodes may announce the same id, and the record follows one of them, the winner: this node if it has the
    /// endpoint attached, and otherwise the node whose entry arrived first.
    fn apply_endpoint(&mut self, now: Now, node: NodeId, network: Id, id: Id) -> bool {
        let body: Option<&EndpointBody> = self.machine.replica().content(&EntryKey::Endpoint(node, network, id));
        // Remember the endpoint's DNS names even if its node does not respond: queries for them must not be forwarded
        // upstream.
        let mut has_changed = false;
        if let Some(body) = body {
            let names = iter::once(&body.name).chain(&body.aliases);
            has_changed = self.tables.note_names(&network, names);
        }

        // Only a change of this node's own entry may replace the record of an endpoint on this host. That holds even
        // while the endpoint is still being attached and has no entry yet.
        let is_own_entry = node == self.machine.me();
        let was_local = self.tables.get_endpoint(&id).is_some_and(|known| known.holder == EndpointLocation::Here);
        if was_local && !is_own_entry {
            return has_changed;
        }

        let is_attached_here = is_own_entry && body.is_some() && self.attachments.contains_key(&id);
        let winner = if is_attached_here {
            Some(EndpointOwner { node, network })
        } else {
            self.endpoint_owners.of(&id).first().copied()
        };
        has_changed |= match winner {
            Some(owner) => self.put_endpoint_record(now, owner, id, was_local),
            None => self.drop_endpoint_record(&id),
        };
        has_changed
    }

    /// Makes the record and the labels of endpoint `id` follow the entry of `owner`, or drops the record if that entry
    /// is of no use here. `was_local` says whether the present record is of an endpoint on this host. Returns
    /// whether the tables have changed.
    fn put_endpoint_record(&mut self, now: Now, owner: EndpointOwner, id: Id, was_local: bool) -> bool {
        // The new record reflects whether its node is reachable right now. If that node's other records reflect an
        // older state, the next `show_nodes` must rebuild them.
        self.invalidate_shown_presence(now, owner.node);
        let Some(holder) = self.holder(now, owner.node, id) else { return self.put_absent_record(owner, id) };
        let Some(endpoint) = self.record(owner, id, holder) else { return self.drop_endpoint_record(&id) };

        if endpoint.holder == EndpointLocation::Here {
            self.remote_nodes.remove(&id);
        } else {
            self.remote_nodes.insert(id, owner.node);
            // This host has given up the endpoint, and another announces the same id. Remove the local record first, so
            // that the remote one does not inherit its TAP device.
            if was_local {
                self.stale |= self.tables.remove_endpoint(&id);
            }
        }

        let has_new_record = self.tables.put_endpoint(endpoint);
        let labels = EndpointLabels::read(&self.machine, owner.node, owner.network, id);
        let has_new_labels = self.tables.put_labels(id, labels);
        let has_new_wait = self.tables.set_lacks_first_rules(id, self.lacks_first_rules(owner, id));
        has_new_record || has_new_labels || has_new_wait
    }

    /// Takes an endpoint out of the data plane. One of another member keeps its names and ports.
    fn put_absent_record(&mut self, owner: EndpointOwner, id: Id) -> bool {
        let replica = self.machine.replica();
        let is_other_member = owner.node != replica.me() && replica.is_member(&owner.node);
        let node = replica.node(&owner.node).filter(|_| is_other_member);
        let Some(endpoint) = node.and_then(|node| self.record(owner, id, EndpointLocation::Vtep(node.vtep))) else {
            return self.drop_endpoint_record(&id);
        };

        self.remote_nodes.remove(&id);
        self.tables.put_absent_endpoint(endpoint)
    }

    fn drop_endpoint_record(&mut self, id: &Id) -> bool {
        self.remote_nodes.remove(id);
        self.tables.remove_endpoint(id)
    }

    /// Makes `show_nodes` look at a node again, if one of its records is about to differ from the others.
    /// `show_nodes` may not see this state of the node itself, if it changes back before.
    fn invalidate_shown_presence(&mut self, now: Now, node: NodeId) {
        let presence = self.presence(now, node);
        if let Some(shown) = self.shown.get_mut(&node)
            && *shown != Some(presence)
        {
            *shown = None;
        }
    }

    /// The record of an owner's entry. `None` if the entry is gone.
    fn record(&self, owner: EndpointOwner, id: Id, holder: EndpointLocation) -> Option<EndpointRecord> {
        let machine = &self.machine;
        let EndpointOwner { node, network } = owner;
        let body: &EndpointBody = machine.replica().content(&owner.key(id))?;
        let mut endpoint = records::endpoint(machine, (node, network, id), body, holder);
        if let Some((membership, health)) = endpoint.service.as_mut().zip(machine.reported_health(&owner.key(id))) {
            membership.standing = health;
        }
        endpoint.marks.stands_by |= self.has_lost_grant(node, &endpoint);
        Some(endpoint)
    }

    /// Where a node's endpoint is. `None` if this host has no recorded interface for its own endpoint, or carries
    /// no frames to the other node.
    fn holder(&self, now: Now, node: NodeId, endpoint: Id) -> Option<EndpointLocation> {
        let machine = &self.machine;
        if node == machine.me() {
            return if self.attachments.contains_key(&endpoint) { Some(EndpointLocation::Here) } else { None };
        }
        self.presence(now, node).vtep.map(EndpointLocation::Vtep)
    }

    fn presence(&self, now: Now, node: NodeId) -> NodePresence {
        let machine = &self.machine;
        let is_carried =
            (machine.is_silent(now, &node) || machine.is_visible(now, &node)) && machine.holds_its_vtep(&node);
        let vtep = machine.replica().node(&node).filter(|_| is_carried).map(|node| node.vtep);
        NodePresence { vtep, disk_report: machine.disk_report_revision(&node) }
    }

    /// Updates the endpoints of a node that has changed, joined, left or was removed.
    fn apply_node(&mut self, now: Now, node: NodeId) {
        let keys = self.machine.endpoints_at(node).map(|(_, network, id, _)| EntryKey::Endpoint(node, network, id));
        let keys = keys.into_set();
        self.apply(now, &keys);
    }

    /// Shows the endpoints of live nodes, and marks or hides those of unresponsive ones.
    pub fn show_nodes(&mut self, now: Now) {
        let members: Vec<NodeId> = self.machine.replica().members().collect();
        for node in members {
            let presence = Some(self.presence(now, node));
            if self.shown.insert(node, presence) != Some(presence) || node == self.machine.me() {
                self.apply_node(now, node);
            }
        }
        // A member may be away now, or hold a contested address.
        self.apply_peer_guards(now);
        self.apply_drains();
        self.apply_peer_states(now);

        // The endpoints of removed members go.
        let replica = self.machine.replica();
        if self.shown.extract_if(.., |node, _| !replica.is_member(node)).count() == 0 {
            return;
        }
        for (id, _) in self.remote_nodes.extract_if(.., |_, node| !replica.is_member(node)) {
            self.stale |= self.tables.remove_endpoint(&id);
        }
        let is_orphaned = |id: &Id| !self.endpoint_owners.of(id).iter().any(|owner| replica.is_member(&owner.node));
        self.stale |= self.tables.release_absent_endpoints(is_orphaned);
    }

    /// The endpoints of unresponsive nodes, each with its node's name. The tables do not list them.
    pub fn endpoints_of_silent_nodes(&self, now: Now) -> impl Iterator<Item = (String, EndpointRecord)> {
        let machine = &self.machine;
        machine.endpoints_away(now).filter_map(|(node, network, id, body)| {
            let holder = EndpointLocation::Vtep(machine.replica().node(&node)?.vtep);
            let endpoint = records::endpoint(machine, (node, network, id), body, holder);
            Some((machine.name_of(&node), endpoint))
        })
    }
}

fn may_change_drains(key: &EntryKey) -> bool {
    matches!(key, EntryKey::Node(_) | EntryKey::Extension(ExtensionKey { kind: DrainedNode::KIND, .. }))
}
