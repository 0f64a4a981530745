//! Docker's running containers, for the comparison of their labels with what is in force.

use std::collections::BTreeMap;
use std::sync::Arc;

use vxmesh_controlplane::tables::SERVICE_LABEL;

use crate::engine::declared::{self, ReportedContainer};
use crate::engine::docker::containers::compose::is_auxiliary;
use crate::engine::docker::containers::inspect::{ContainerInspect, SERVICE_ID_LABEL};
use crate::engine::docker::containers::summary::ContainerSummary;
use crate::engine::docker::state::DockerDriver;
use crate::engine::settings;
use crate::host::thread_pools::blocking;

impl ContainerInspect {
    fn compared_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.config.labels.clone();
        labels.retain(|key, _| declared::is_compared(key));
        // The job that serves readers reports why it cannot serve one.
        labels.remove(settings::READER_LABEL);
        // Swarm's leader reports these once for the service.
        if self.config.labels.contains_key(SERVICE_ID_LABEL) {
            labels.retain(|key, _| !settings::is_balancing_label(key));
        }
        // The user cannot keep a service's labels from `compose run`, or from a hook.
        if is_auxiliary(&self.config.labels) {
            labels.remove(SERVICE_LABEL);
        }
        labels
    }
}

impl DockerDriver {
    /// Those of the `running` containers that have labels of vxmesh, with their network interfaces (endpoints). The
    /// caller compares what the labels ask for with what is in force, and reports differences.
    pub(crate) async fn reported_containers(&self, running: &[Arc<ContainerInspect>]) -> Vec<ReportedContainer> {
        let summaries = self.containers().summaries();
        let mut reported = Vec::new();

        for container in running {
            let labels = container.compared_labels();
            if labels.is_empty() {
                continue;
            }
            let mut described = self.report_of(container, labels, &summaries);

            // A container without an endpoint in Docker may still have one from vxmesh's `attach` command, which the
            // caller finds by the network namespace.
            if described.endpoints.is_empty() {
                // Only a list has described it, because it is locked.
                let pid = container.pid();
                if pid == 0 {
                    continue;
                }
                described.namespace = blocking(move || Ok(declared::namespace_of(pid))).await.ok().flatten();
            }
            reported.push(described);
        }
        reported
    }

    /// Describes `container` for the comparison of its `labels`, except for its namespace. `all` has this host's
    /// containers, among which it may share another's network.
    fn report_of(
        &self,
        container: &ContainerInspect,
        labels: BTreeMap<String, String>,
        all: &[Arc<ContainerSummary>],
    ) -> ReportedContainer {
        // With `--network container:NAME`, the networks are those of that other container.
        let summary = container.summary();
        let owner = summary.network_owner(all);
        let networks = &owner.networks;
        let ours = networks.values().filter(|joined| self.find_network(&joined.id).is_some());
        ReportedContainer {
            id: container.id.to_string(),
            name: container.name().to_owned(),
            labels,
            network_owner: owner.details.id.clone(),
            endpoints: ours.filter_map(|joined| joined.endpoint).collect(),
            // Started with `--network none`.
            is_isolated: networks.contains_key("none"),
            is_swarm_task: container.config.labels.contains_key(SERVICE_ID_LABEL),
            ..ReportedContainer::default()
        }
    }
}
