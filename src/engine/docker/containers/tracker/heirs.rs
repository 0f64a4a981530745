//! Whose rules a container of Compose may get. A hook gets those of its service's container, which Compose has created
//! by then, but not started.

use std::collections::BTreeMap;
use std::sync::Arc;

use vxmesh_controlplane::node::{ComposeMember, ComposeRole};

use super::messages::ServiceContainer;
use super::record::{ComposeLabels, ContainerRecord};
use super::state::ContainerTracker;
use crate::engine::docker::containers::inspect::ContainerInspect;
use crate::engine::docker::ids::ContainerId;

/// Where a new container may get rules from, besides its own labels.
#[derive(Debug)]
pub(crate) enum RuleSource {
    /// The replicas that were in this place before.
    Predecessors(ComposeMember),
    /// The labels of a container for which a hook may run.
    ServiceContainer(Arc<ComposeLabels>),
}

/// The search for the container for which a hook runs.
pub(super) enum ServiceLookup {
    /// The hook must wait for more of this container, or for a list of all.
    Pending(Option<ContainerId>),
    Found(Box<ServiceContainer>),
}

impl ContainerTracker {
    /// Each container of Compose, with each source of rules that it would have if it were new. A list does not tell for
    /// which replica a hook runs, so all count.
    pub(crate) fn rule_sources(&self) -> Vec<(ContainerId, RuleSource)> {
        let mut sources = Vec::new();
        for (id, record) in &self.records {
            let Some(member) = record.compose.as_ref().map(|labels| &labels.member) else { continue };
            sources.push((id.clone(), RuleSource::Predecessors(member.clone())));
            if member.role != ComposeRole::Hook {
                continue;
            }

            for (_, _, replica) in self.replicas_for(member) {
                sources.push((id.clone(), RuleSource::Predecessors(replica.member.clone())));
                sources.push((id.clone(), RuleSource::ServiceContainer(replica.clone())));
            }
        }
        sources
    }

    /// Asks dockerd about the containers for which hooks wait.
    pub(super) fn prepare_service_containers(&mut self) {
        for lookup in self.look_up_service_containers().into_values() {
            if let ServiceLookup::Pending(Some(id)) = lookup
                && let Some(record) = self.records.get_mut(&id)
            {
                record.prepare_for_hook();
            }
        }
    }

    /// The lookup for each hook that is to be described. One whose service has no container is left out.
    pub(super) fn look_up_service_containers(&self) -> BTreeMap<ContainerId, ServiceLookup> {
        let mut lookups = BTreeMap::new();
        for (id, record) in &self.records {
            if let Some((member, hook)) = record.undescribed_hook()
                && let Some(lookup) = self.look_up_service_container(member, hook)
            {
                lookups.insert(id.clone(), lookup);
            }
        }
        lookups
    }

    /// Finds the replica whose volumes a `hook` has, or else the one that Compose would choose.
    fn look_up_service_container(&self, member: &ComposeMember, hook: &ContainerInspect) -> Option<ServiceLookup> {
        let shares_volumes = |id: &ContainerId| hook.host_config.volumes_from.iter().flatten().any(|it| *it == **id);
        let replicas = self.replicas_for(member);
        let found = replicas.min_by_key(|(id, record, it)| (!shares_volumes(id), record.runs(), it.member.number));

        // After a subscription, the stopped containers are listed last.
        if !found.is_some_and(|(id, ..)| shares_volumes(id)) && !self.has_all_containers() {
            return Some(ServiceLookup::Pending(None));
        }

        let (id, record, _) = found?;
        Some(match record.described_for_hook() {
            Some(described) => {
                ServiceLookup::Found(Box::new(ServiceContainer { described, shares_volumes: shares_volumes(id) }))
            }
            None => ServiceLookup::Pending(Some(id.clone())),
        })
    }

    fn replicas_for<'a>(
        &'a self,
        member: &'a ComposeMember,
    ) -> impl Iterator<Item = (&'a ContainerId, &'a ContainerRecord, &'a Arc<ComposeLabels>)> {
        let of_compose = self.records.iter().filter_map(|(id, record)| Some((id, record, record.compose.as_ref()?)));
        of_compose.filter(|(.., labels)| labels.member.is_replica_for(member))
    }
}
