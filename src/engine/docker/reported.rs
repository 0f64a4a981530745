//! Docker's running containers, for the comparison of their labels with what is in force.

use std::collections::BTreeMap;

use vxmesh_controlplane::tables::SERVICE_LABEL;

use super::ids;
use super::inspect::{SERVICE_ID_LABEL, is_one_off};
use super::running_list::RunningContainer;
use super::state::DockerDriver;
use crate::engine::declared::{self, ReportedContainer};
use crate::engine::settings;
use crate::host::thread_pools::blocking;

impl RunningContainer {
    /// The container of `--network container:NAME`, or else this one.
    fn network_owner<'a>(&'a self, all: &'a [RunningContainer]) -> &'a RunningContainer {
        let Some(named) = self.host_config.network_mode.strip_prefix("container:") else { return self };
        let by_name = all.iter().find(|other| other.name() == named);
        by_name.or_else(|| all.iter().find(|other| other.id.starts_with(named))).unwrap_or(self)
    }

    fn compared_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.labels.clone();
        labels.retain(|key, _| declared::is_compared(key));
        // The job that serves readers reports why it cannot serve one.
        labels.remove(settings::READER_LABEL);
        // Swarm's leader reports these once for the service.
        if self.labels.contains_key(SERVICE_ID_LABEL) {
            labels.retain(|key, _| !settings::is_balancing_label(key));
        }
        // The user cannot keep a service's labels from `compose run`.
        if is_one_off(&self.labels) {
            labels.remove(SERVICE_LABEL);
        }
        labels
    }
}

impl DockerDriver {
    /// Those of the `listed` containers that have labels of vxmesh, with their network interfaces (endpoints). The
    /// caller compares what the labels ask for with what is in force, and reports differences.
    pub(super) async fn reported_containers(&self, listed: &[RunningContainer]) -> Vec<ReportedContainer> {
        let mut reported = Vec::new();

        for container in listed {
            let labels = container.compared_labels();
            // Docker also lists a container that is between two restarts, although it does not run.
            if labels.is_empty() || container.is_restarting() {
                continue;
            }
            let mut described = self.describe_listed(container, labels, listed);

            // A container without an endpoint in Docker's list may still have one from vxmesh's `attach` command, which
            // the caller finds by the network namespace. Inspect no others: that blocks while one starts or stops.
            if described.endpoints.is_empty() {
                // Skip a container that cannot be inspected, such as one that was removed meanwhile.
                let Ok(inspected) = self.inspect_unless_locked(&container.id).await else { continue };
                let namespace = blocking(move || Ok(declared::namespace_of(inspected.pid()))).await;
                described.namespace = namespace.ok().flatten();
            }
            reported.push(described);
        }
        reported
    }

    /// What Docker's list of `all` running containers says about `container`, which is everything but its namespace.
    fn describe_listed(
        &self,
        container: &RunningContainer,
        labels: BTreeMap<String, String>,
        all: &[RunningContainer],
    ) -> ReportedContainer {
        // With `--network container:NAME`, the networks are those of that other container.
        let owner = container.network_owner(all);
        let networks = &owner.network_settings.networks;
        let ours = networks.values().filter(|joined| self.find_network(&joined.network).is_some());
        ReportedContainer {
            id: container.id.to_string(),
            name: container.name().to_owned(),
            labels,
            network_owner: owner.id.to_string(),
            endpoints: ours.map(|joined| ids::endpoint(&joined.endpoint)).collect(),
            // Started with `--network none`.
            is_isolated: networks.contains_key("none"),
            is_swarm_task: container.labels.contains_key(SERVICE_ID_LABEL),
            ..ReportedContainer::default()
        }
    }
}
