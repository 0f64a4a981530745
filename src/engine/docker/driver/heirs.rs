//! Foresees which containers are *heirs*: new containers of Compose that get rules which are not among their labels. A
//! replica inherits them from its predecessors, and a hook from its service's container. That happens when the
//! container is first described, so Join must pause it, and keep it off Docker's bridge.

use std::collections::BTreeSet;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_datapath::core::policy::Subject;

use crate::engine::docker::containers::tracker::RuleSource;
use crate::engine::docker::ids::ContainerId;
use crate::engine::docker::state::DockerDriver;

impl DockerDriver {
    /// The heirs among the containers that dockerd has listed or described.
    pub(crate) fn heirs(&self) -> BTreeSet<ContainerId> {
        let mut sources = self.containers().rule_sources();
        self.control.read_node(|node, _| {
            // On most hosts there is nothing to inherit, and the search below scans the tables under the lock.
            if !node.compose.has_rules() {
                sources.retain(|(_, source)| !matches!(source, RuleSource::Predecessors(_)));
            }

            let new = node.new_containers(sources.iter().map(|(id, _)| &**id).collect());
            let heirs = sources.iter().filter(|(id, source)| new.contains(&**id) && has_rules(node, source));
            heirs.map(|(id, _)| id.clone()).into_set()
        })
    }

    /// Tells the cluster of Compose's containers that were removed without an event, as while the daemon was down.
    /// Otherwise they would count as replicas for ever.
    pub(crate) fn note_unlisted_containers(&self) {
        // In this order: a container that is described in between has had its record before.
        let mut unlisted = self.control.read_node(|node, _| node.compose.containers());
        {
            let containers = self.containers();
            unlisted.retain(|id| containers.has_all_containers() && containers.record(&ContainerId::new(id)).is_none());
        }
        self.control.note_unlisted_containers(&unlisted);
    }
}

fn has_rules(node: &NodeState, source: &RuleSource) -> bool {
    match source {
        RuleSource::Predecessors(member) => node.would_inherit_rules(member),
        RuleSource::ServiceContainer(labels) => {
            let mut services = labels.joined_service.iter().flat_map(|name| node.tables.services_named(name));
            labels.has_settings || services.any(|it| node.tables.rule_set(&Subject::Service(it.id)).is_some())
        }
    }
}
