//! Puts the rules into the plan. A subject's rules are indexed once, and its endpoints only point to them, so an attach
//! costs the same with any number of rules.

use std::sync::{Arc, Weak};

use vxmesh_datapath::core::collections::map;
use vxmesh_datapath::core::collections::ranked_map::RankedMap;
use vxmesh_datapath::core::plan::{NetworkPlan, NetworkTags, PlannedPolicy};
use vxmesh_datapath::core::policy::PeerTag;

use super::lookups::LookupChange;
use super::policy_state::NetworkTagCache;
use super::{Id, ServiceRecord, Tables};

impl Tables {
    /// The policy for a plan of these networks, which are in the cache and sorted by VNI.
    pub(super) fn planned_policy(&mut self, live: &[Id]) -> Arc<PlannedPolicy> {
        let has_changed = self.compile_stale();
        let mut networks: Vec<(Id, Arc<NetworkPlan>)> = Vec::new();
        if !self.policy.compiled.is_empty() {
            networks.extend(live.iter().filter_map(|id| Some((*id, self.cache.networks.get(id)?.clone()))));
        }

        // A network that has changed has a new plan, so equal pointers mean that the last policy still holds.
        let old_plans = self.policy.planned_for.iter().map(Weak::as_ptr);
        let new_plans = networks.iter().map(|(_, plan)| Arc::as_ptr(plan));
        if !has_changed && old_plans.eq(new_plans) {
            return self.policy.planned.clone();
        }

        self.policy.planned = Arc::new(self.build_policy(live, &networks));
        self.policy.planned_for = networks.iter().map(|(_, plan)| Arc::downgrade(plan)).collect();
        self.policy.planned.clone()
    }

    /// The next version of the policy: the rules of each local endpoint by its TAP's number, and what they need to
    /// identify peers.
    fn build_policy(&mut self, live: &[Id], networks: &[(Id, Arc<NetworkPlan>)]) -> PlannedPolicy {
        let mut planned = PlannedPolicy { version: self.policy.planned.version + 1, ..PlannedPolicy::default() };
        for (id, policy) in &self.policy.compiled {
            let Some(slot) = self.ports.get(id).map(|port| port.0 as usize) else { continue };
            planned.ports.resize(planned.ports.len().max(slot + 1), None);
            planned.ports[slot] = Some(policy.clone());
        }
        if !planned.ports.is_empty() {
            planned.remote_host_ports = self.remote_host_ports();
        }

        // Tags are kept only while a rule needs them.
        let needs_tags = self.policy.compiled.values().any(|policy| policy.has_tag_rules());
        self.policy.tags.retain(|id, _| needs_tags && live.contains(id));
        if needs_tags {
            for (id, plan) in networks {
                planned.networks.extend(self.network_tags(id, plan).map(|tags| (plan.vni, tags)));
            }
        }
        planned
    }

    /// Returns whether the rules of an endpoint have changed.
    fn compile_stale(&mut self) -> bool {
        let mut has_changed = false;
        for id in std::mem::take(&mut self.policy.stale) {
            let is_planned = self.ports.contains_key(&id) && !self.policy.deferred.contains(&id);
            let endpoint = self.endpoints.get(&id).filter(|_| is_planned);
            match endpoint.and_then(|endpoint| self.policy.compile(endpoint)) {
                Some(new) if self.policy.compiled.get(&id).is_some_and(|old| old.is_same(&new)) => {}
                Some(new) => {
                    self.policy.compiled.insert(id, Arc::new(new));
                    has_changed = true;
                }
                None => has_changed |= self.policy.compiled.remove(&id).is_some(),
            }
        }
        has_changed
    }

    /// The tags by which rules name a network, its endpoints and its services. They are built once for each `plan`.
    fn network_tags(&mut self, id: &Id, plan: &Arc<NetworkPlan>) -> Option<Arc<NetworkTags>> {
        // Only the first call visits all endpoints. From then on, each change of an endpoint updates its tags.
        if !self.policy.tags.contains_key(id) {
            self.policy.tags.insert(*id, NetworkTagCache { endpoints: RankedMap::new(self.seed), planned: None });
            for endpoint in self.endpoints.of_network(*id) {
                self.policy.change_tags(self.seed, LookupChange::Add, endpoint);
            }
        }

        let cache = self.policy.tags.get(id)?;
        if let Some((built_for, tags)) = &cache.planned
            && built_for.as_ptr() == Arc::as_ptr(plan)
        {
            return Some(tags.clone());
        }

        let tags = Arc::new(self.build_network_tags(id, cache)?);
        self.policy.tags.get_mut(id)?.planned = Some((Arc::downgrade(plan), tags.clone()));
        Some(tags)
    }

    fn build_network_tags(&self, id: &Id, cache: &NetworkTagCache) -> Option<NetworkTags> {
        let seed = self.seed;
        let mut services = map::map(seed);
        for service in self.services().filter(|service| service.is_on(id)) {
            services.insert(service.id.0, service_tags(seed, service, id).collect::<Arc<[PeerTag]>>());
        }

        let mut vips = map::map(seed);
        for (ip, service) in self.vip_holders(id) {
            if let Some(tags) = services.get(&service.id.0) {
                vips.insert(ip, tags.clone());
            }
        }

        let network = self.networks.get(id)?.names_in_rules().map(|name| PeerTag::network(seed, name));
        Some(NetworkTags { network, endpoints: cache.endpoints.clone(), services, vips })
    }
}

pub(super) fn service_tags<'a>(
    seed: u64,
    service: &'a ServiceRecord,
    network: &Id,
) -> impl Iterator<Item = PeerTag> + use<'a> {
    [&service.name].into_iter().chain(service.aliases_on(network)).map(move |name| PeerTag::name(seed, name))
}
