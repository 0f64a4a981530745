//! The records of policy, and what was built from them for the last plan.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use vxmesh_datapath::core::collections::ranked_map::RankedMap;
use vxmesh_datapath::core::plan::{EndpointTags, NetworkPlan, NetworkTags, PlannedPolicy};
use vxmesh_datapath::core::policy::{EndpointPolicy, Labels, PeerTag, RuleSet, Subject};
use vxmesh_datapath::wire::mac::Mac;

use super::index::rank;
use super::labels::EndpointLabels;
use super::lookups::LookupChange;
use super::{EndpointRecord, Id};

#[derive(Debug, Default)]
pub(super) struct PolicyState {
    /// Only subjects that have rules. The subject itself may be unknown.
    pub(super) sets: BTreeMap<Subject, Arc<RuleSet>>,
    /// Whether the rules of any endpoint, also of another host's, may have changed since the last plan.
    pub(super) has_changed: bool,
    /// Only endpoints that have labels.
    pub(super) labels: EndpointLabels,
    /// Other hosts' endpoints of which this host cannot tell yet which own rules and labels they have come with.
    pub(super) without_first_rules: BTreeSet<Id>,
    /// The local endpoints that have a TAP and rules.
    pub(super) compiled: BTreeMap<Id, Arc<EndpointPolicy>>,
    /// Local endpoints whose rules may differ from `compiled`.
    pub(super) stale: BTreeSet<Id>,
    /// Local endpoints that stay out of `compiled` for now. See `Tables::defer_first_rules`.
    pub(super) deferred: BTreeSet<Id>,
    /// The networks in the plan, while a local endpoint has a rule that names containers.
    pub(super) tags: BTreeMap<Id, NetworkTagCache>,
    pub(super) planned: Arc<PlannedPolicy>,
    /// The networks that `planned` was made for.
    pub(super) planned_for: Vec<Weak<NetworkPlan>>,
}

#[derive(Debug)]
pub(super) struct NetworkTagCache {
    /// Follows each change of an endpoint.
    pub(super) endpoints: RankedMap<Mac, Arc<EndpointTags>>,
    /// The last snapshot, and the network's plan that it belongs to.
    pub(super) planned: Option<(Weak<NetworkPlan>, Arc<NetworkTags>)>,
}

impl PolicyState {
    pub(super) fn change_tags(&mut self, seed: u64, change: LookupChange, endpoint: &EndpointRecord) {
        let Some(cache) = self.tags.get_mut(&endpoint.network) else { return };
        let tags = Arc::new(endpoint_tags(seed, endpoint, self.labels.get(&endpoint.id)));
        match change {
            LookupChange::Add => cache.endpoints.claim(endpoint.mac, rank(endpoint), tags),
            LookupChange::Remove => cache.endpoints.withdraw(endpoint.mac, rank(endpoint), tags),
        }
    }

    /// The sets that an endpoint obeys, the most specific first.
    pub(super) fn sets_of(
        &self,
        endpoint: &EndpointRecord,
    ) -> impl Iterator<Item = (&Subject, &Arc<RuleSet>)> + use<'_> {
        self.subjects_of(endpoint).filter_map(|subject| self.sets.get_key_value(&subject))
    }

    /// The subjects whose rules an endpoint would obey. Its labels count only while some label has rules.
    pub(super) fn subjects_of(&self, endpoint: &EndpointRecord) -> impl Iterator<Item = Subject> + use<'_> {
        let service = endpoint.service.as_ref().map(|membership| Subject::Service(membership.service));
        let labels = self.labels.get(&endpoint.id).filter(|_| self.has_label_rules()).into_iter().flatten();
        let labels = labels.map(|(key, value)| Subject::Label(key.clone(), value.clone()));
        let subjects = [Subject::Endpoint(endpoint.id)].into_iter().chain(service).chain(labels);
        subjects.chain([Subject::Network(endpoint.network)])
    }

    pub(super) fn has_label_rules(&self) -> bool {
        self.sets.range(Subject::Label(String::new(), String::new())..).next().is_some()
    }

    pub(super) fn compile(&self, endpoint: &EndpointRecord) -> Option<EndpointPolicy> {
        let sets = self.sets_of(endpoint).map(|(_, set)| set.clone()).collect();
        EndpointPolicy::new(sets)
    }
}

pub(super) fn endpoint_tags(seed: u64, endpoint: &EndpointRecord, labels: Option<&Labels>) -> EndpointTags {
    let names = [&endpoint.name].into_iter().chain(&endpoint.aliases).map(|name| PeerTag::name(seed, name));
    let labels = labels.into_iter().flatten().map(|(key, value)| PeerTag::label(seed, key, value));
    let service = endpoint.service.as_ref().map(|membership| membership.service.0);
    EndpointTags { own: names.chain(labels).collect(), service }
}
