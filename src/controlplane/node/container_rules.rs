//! A container's own rules outlive its endpoints, and hold on all of them.
//!
//! Each endpoint's entries have a copy of them, and so have the parked rules. Only the container's host knows which
//! copies belong together. One function reads them all, and one changes them all. Only this file writes the entry of an
//! endpoint, so none can begin without its container's rules, or end without parking them.

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{
    ANY_PUBLIC_ADDRESS, Action, Attempt, Direction, Labels, Peer, Rule, Subject, check_labels,
};
use vxmesh_datapath::wire::frame::protocol::TCP;

use super::records::{self, EndpointRate};
use super::rule_entries::{EndpointLabels, RulesKey};
use super::rule_follower::{self, DepartedEndpoint, OwnRuleChange};
use super::{ComposeContainer, ContainerIdentity, NodeState};
use crate::cluster::entry::{EntryBody, EntryKey, Realm};
use crate::tables::{EndpointBody, EndpointRecord, Id, Refusal};

/// The oldest give way.
const MAX_DEPARTED_ENDPOINTS: usize = 4096;

/// The labels and the own rules of one endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointPolicy {
    pub labels: Labels,
    pub rules: Vec<Rule>,
}

impl NodeState {
    /// Publishes a local endpoint with all rules of its container, and with `given`. Call it again whenever more is
    /// known of the container: Docker tells its id, its namespace and its labels only after the attach.
    pub fn derive_endpoint(
        &mut self,
        now: Now,
        endpoint: &EndpointRecord,
        given: EndpointPolicy,
    ) -> Result<(), Refusal> {
        let EndpointRecord { network, id, .. } = *endpoint;
        check_labels(&given.labels).map_err(Refusal::Invalid)?;

        // The endpoint inherits the rules of the container's other endpoints, and those that were parked (kept for it)
        // when it left a network.
        let rules = [self.container_rules(endpoint)?, given.rules].concat();
        if !rules.is_empty() {
            self.change_rules(now, &Subject::Endpoint(id), &rules, &[])?;
        }

        if let Some(engine_id) = &endpoint.container {
            self.unpark_rules(now, network, engine_id);
        }

        // Write the labels and the rate limit first, so that they are sent before the endpoint's own entry. Peers keep
        // the rate only to give it back if this host is restored from a backup.
        if !given.labels.is_empty() {
            EndpointLabels::write(&mut self.machine, now, network, id, given.labels);
        }
        if let Some(attachment) = self.attachments.get(&id).filter(|_| !self.is_published(endpoint)) {
            let place = (Some(self.machine.me()), Realm::Network(network), id);
            self.machine.write_addition(now, place, EndpointRate::of(attachment.rate));
        }

        self.write_endpoint(now, endpoint);

        // Other hosts may have changed the rules of an endpoint that was gone already. Apply that to its container.
        self.pass_on_late_rules(now);
        Ok(())
    }

    /// Records that a local endpoint's container is one of Compose. Returns the rules that it inherits, with which the
    /// caller must publish the endpoint in the same change.
    pub fn inherit_compose_rules(
        &mut self,
        endpoint: &EndpointRecord,
        told: &ComposeContainer<'_>,
    ) -> Result<Vec<Rule>, Refusal> {
        // The row would lose the rules that are still on their way. The endpoint stays closed until they are here.
        if self.tables.awaits_rules(&Subject::Endpoint(endpoint.id)) && self.has_compose_row(told.id) {
            return Ok(Vec::new());
        }

        let own = [self.container_rules(endpoint)?, self.policy_of(&endpoint.id).rules].concat();
        self.record_compose_container(told, own)
    }

    /// Writes the cluster's entry for a changed local endpoint. A new one is published only if it can have its rules.
    pub fn publish_endpoint(&mut self, now: Now, endpoint: &EndpointRecord) {
        match self.is_published(endpoint) {
            true => self.write_endpoint(now, endpoint),
            false => _ = self.derive_endpoint(now, endpoint, EndpointPolicy::default()),
        }
    }

    fn write_endpoint(&mut self, now: Now, endpoint: &EndpointRecord) {
        let key = EntryKey::Endpoint(self.machine.me(), endpoint.network, endpoint.id);
        let endpoint = &self.with_verdict(endpoint);

        // The extensions are sent first, or a proxy could take a new standby for an ordinary container.
        records::write_endpoint_extensions(&mut self.machine, now, endpoint.network, endpoint.id, Some(endpoint));
        self.machine.write(now, key, Some(EntryBody::Endpoint(endpoint.entry())));
        self.release_addresses(endpoint);
    }

    pub(super) fn release_addresses(&mut self, endpoint: &EndpointRecord) {
        let network = self.tables.network_of(endpoint);
        let shared = network.map(|n| endpoint.shared_addresses(n)).unwrap_or_default();
        for ip in endpoint.addresses.iter().chain(&shared) {
            self.machine.release(endpoint.network, *ip);
        }
    }

    /// Deletes the entries of one of this node's endpoints, and parks the rules of an engine's container.
    pub(super) fn delete_endpoint(&mut self, now: Now, network: Id, id: Id) {
        let key = EntryKey::Endpoint(self.machine.me(), network, id);
        let engine_id = self.machine.replica().content::<EndpointBody>(&key).and_then(|body| body.container.clone());
        let rules = self.policy_of(&id).rules;
        if let Some(engine_id) = engine_id.filter(|_| !rules.is_empty()) {
            self.park_rules(now, &engine_id, Some(network), &rules);
        }

        self.machine.write(now, key, None);
        records::write_endpoint_extensions(&mut self.machine, now, network, id, None);
    }

    pub fn policy_of(&self, id: &Id) -> EndpointPolicy {
        let labels = self.tables.labels_of(id).cloned().unwrap_or_default();
        EndpointPolicy { labels, rules: self.tables.rules_of(&Subject::Endpoint(*id)).to_vec() }
    }

    /// The ids and names of a container's published endpoints on this node, with the orphans.
    fn entries_of<'a>(&'a self, container: ContainerIdentity<'a>) -> impl Iterator<Item = (Id, &'a str)> {
        self.machine.endpoints_at(self.machine.me()).filter_map(move |(_, network, id, body)| {
            let owner =
                ContainerIdentity::new(network, &body.name, body.container.as_deref(), self.attachments.get(&id));
            owner.is(container).then_some((id, body.name.as_str()))
        })
    }

    /// The rules that an endpoint's container has anywhere else.
    fn container_rules(&self, endpoint: &EndpointRecord) -> Result<Vec<Rule>, Refusal> {
        let mut rules = endpoint.container.as_ref().map_or(Ok(Vec::new()), |id| self.parked_rules(id))?;
        for (id, name) in self.entries_of(self.container_of(endpoint)).filter(|(id, _)| *id != endpoint.id) {
            rules.extend_from_slice(self.complete_rules(id, name)?);
        }
        Ok(rules)
    }

    /// The own rules of the endpoint `name`. Fails if some are missing, since the rest could leave a successor open.
    pub(super) fn complete_rules(&self, id: Id, name: &str) -> Result<&[Rule], Refusal> {
        if self.tables.awaits_rules(&Subject::Endpoint(id)) {
            return Err(Refusal::Conflict(format!(
                "the rules for {name} have not reached this host yet: try again, or drop them with `vxmesh detach \
                 {name}`"
            )));
        }
        Ok(self.tables.rules_of(&Subject::Endpoint(id)))
    }

    /// Repeats a change of one endpoint's rules on all other copies of its container's rules. Each of its endpoints has
    /// a copy, and so has each network that it has left (the parked rules). A refusal for one endpoint does not stop
    /// the others, and the first one is returned.
    fn change_container_rules(&mut self, now: Now, change: &OwnRuleChange) -> Result<(), Refusal> {
        // Find the container. The endpoint may be gone, if another host's change has arrived late.
        let source = self.tables.get_endpoint(&change.endpoint).filter(|source| self.is_published(source));
        let (network, container) = match (source, self.departed.get(&change.endpoint)) {
            (Some(source), _) => (source.network, self.container_of(source)),
            (None, Some(departed)) if self.rules.late.contains(&change.endpoint) => {
                (departed.network, departed.identity())
            }
            // An endpoint that goes, or whose attach is undone, loses its rules too. No user has asked for that, so the
            // container keeps them.
            (None, _) => return Ok(()),
        };
        let endpoints: Vec<Id> = self.entries_of(container).map(|(id, _)| id).collect();

        // A container without any endpoint gets a parked copy on the network that it has left.
        if let Some(engine_id) = container.engine_id().map(str::to_owned) {
            if let Ok(parked) = self.parked_rules(&engine_id) {
                self.park_rules(now, &engine_id, endpoints.is_empty().then_some(network), &change.applied_to(parked));
            }
            self.change_compose_rules(&engine_id, change);
        }

        // Repeat the change on its source too, unless that is the only endpoint. Otherwise two endpoints with opposite
        // changes would swap their rules for ever.
        let mut result = Ok(());
        for id in endpoints.iter().filter(|_| endpoints != [change.endpoint]) {
            result = result.and(self.change_rules(now, &Subject::Endpoint(*id), &change.add, &change.remove));
        }
        result
    }

    pub(super) fn spread_own_rules(&mut self, now: Now) {
        for change in std::mem::take(&mut self.rules.own_changes) {
            // An endpoint whose rules are incomplete refuses the change. It stays closed, which `status` reports.
            let _ = self.change_container_rules(now, &change);
        }
    }

    /// Call this before an endpoint is detached whose container keeps its rules over a restart. Another host may
    /// change them while this one is off or cut off, and that change then arrives *late*, for an endpoint that is gone.
    pub fn record_departure(&mut self, id: &Id) {
        // Without other members no rule is late.
        let endpoint = self.tables.get_endpoint(id).filter(|_| self.machine.replica().others().next().is_some());
        let Some(EndpointRecord { network, name, container, .. }) = endpoint.cloned() else { return };
        let number = self.departed.values().map(|departed| departed.number + 1).max().unwrap_or_default();
        self.departed.insert(*id, DepartedEndpoint { network, name, container, number });
        self.changes.departed.insert(*id);

        if self.departed.len() <= MAX_DEPARTED_ENDPOINTS {
            return;
        }
        if let Some((&oldest, _)) = self.departed.iter().min_by_key(|(_, departed)| departed.number) {
            self.departed.remove(&oldest);
            self.changes.departed.insert(oldest);
            self.rules.doubt(&Subject::Endpoint(oldest));
        }
    }

    /// Whether this node has peers, and has not compared its entries with any since its start.
    pub fn awaits_first_sync(&self) -> bool {
        rule_follower::awaits_first_sync(&self.machine)
    }

    /// The changes that other hosts have made to the rules of departed endpoints.
    pub fn late_rules(&self) -> Vec<(DepartedEndpoint, OwnRuleChange)> {
        let mut changes = Vec::new();
        for &endpoint in &self.rules.late {
            let (add, remove) = RulesKey::of(&Subject::Endpoint(endpoint)).read_edits(&self.machine);
            if let Some(departed) = self.departed.get(&endpoint) {
                changes.push((departed.clone(), OwnRuleChange { endpoint, add, remove }));
            }
        }
        changes
    }

    /// Gives a late change to its container, and deletes its entries.
    pub fn pass_on_rules(&mut self, now: Now, late: &OwnRuleChange) -> Result<(), Refusal> {
        self.change_container_rules(now, late)?;

        // A further edit may have arrived while the daemon stored this change. It stays for the next round.
        let key = RulesKey::of(&Subject::Endpoint(late.endpoint));
        let (add, remove) = key.read_edits(&self.machine);
        if add == late.add && remove == late.remove {
            key.delete(&mut self.machine, now);
        }
        Ok(())
    }

    /// Passes on at once all but the rules of stopped containers that the daemon follows. Other changes that have
    /// come with them may rely on them. What fails here stays among [`NodeState::late_rules`].
    pub(super) fn pass_on_late_rules(&mut self, now: Now) {
        for (departed, late) in self.late_rules() {
            if departed.container.is_some() || self.entries_of(departed.identity()).next().is_some() {
                let _ = self.pass_on_rules(now, &late);
            }
        }
    }

    /// Of a container's endpoints, one whose rules close something outside, and another that is a way around them.
    /// `None` once the container has an allowlist of its own: that is its owner's word on all interfaces.
    pub fn open_way_out<'a>(&self, all: &[&'a EndpointRecord]) -> Option<(&'a EndpointRecord, &'a EndpointRecord)> {
        let ways: Vec<&EndpointRecord> = all.iter().copied().filter(|endpoint| self.has_egress(endpoint)).collect();
        for &closed in &ways {
            for &open in &ways {
                if closed.id == open.id || self.has_own_allowlist(open) || !self.reaches_internet(open) {
                    continue;
                }
                if !self.reaches_internet(closed) || self.denies_more(closed, open) {
                    return Some((closed, open));
                }
            }
        }
        None
    }

    fn has_own_allowlist(&self, endpoint: &EndpointRecord) -> bool {
        let rules = self.tables.rules_of(&Subject::Endpoint(endpoint.id));
        rules.iter().any(|rule| is_for_egress(rule, Action::Allow))
    }

    fn reaches_internet(&self, endpoint: &EndpointRecord) -> bool {
        let direction = Direction::Egress;
        let peer = ANY_PUBLIC_ADDRESS;
        // Beside a denied name, a server must have some other name.
        let attempt = Attempt { direction, peer, mac: None, protocol: TCP, port: 443, names: &["".into()] };
        self.tables.judge(endpoint, &attempt).passes()
    }

    /// Whether a rule denies `closed` something outside its network that no rule denies `open`.
    fn denies_more(&self, closed: &EndpointRecord, open: &EndpointRecord) -> bool {
        let mut rules = self.tables.rule_sets_of(closed).flat_map(|(_, set)| set.rules());
        rules.any(|rule| {
            is_for_egress(rule, Action::Deny) && self.targets_outside(rule, closed) && !self.obeys_rule(open, rule)
        })
    }

    /// Whether a rule's target reaches beyond the network of `endpoint`.
    fn targets_outside(&self, rule: &Rule, endpoint: &EndpointRecord) -> bool {
        match rule.target.peer {
            Peer::Any | Peer::Internet | Peer::Private | Peer::Host => true,
            Peer::Prefix(net) => {
                let Some(network) = self.tables.network_of(endpoint) else { return true };
                network.pool_of(net.network()).is_none() || network.pool_of(net.broadcast()).is_none()
            }
            _ => rule.denies_name(),
        }
    }

    fn obeys_rule(&self, endpoint: &EndpointRecord, rule: &Rule) -> bool {
        self.tables.rule_sets_of(endpoint).any(|(_, set)| set.rules().binary_search(rule).is_ok())
    }
}

fn is_for_egress(rule: &Rule, action: Action) -> bool {
    (rule.action, rule.direction, rule.dry_run) == (action, Direction::Egress, false)
}
