//! Tells the cluster a container's names, service, health and labels.

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{ClaimRequest, ComposeMember};
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::limits::abridge::abridge;

use super::compose::compose_member;
use super::inspect::{ContainerInspect, DockerEndpointSettings};
use super::labels::{ServiceLabel, service_label};
use super::tracker::{DescribedContainer, DescriptionOutcome, ServiceContainer, TrackerInput};
use crate::daemon::endpoints::engine::description::{
    ComposeDescription, ContainerDescription, ContainerService, DescribeError,
};
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::engine::docker::ids::{self, ContainerId};
use crate::engine::docker::paths;
use crate::engine::docker::state::DockerDriver;
use crate::engine::settings::{EngineSettings, SettingSource, pairs};
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

impl DockerDriver {
    /// Describes each endpoint that a running container has on our networks.
    pub(super) async fn describe_container(&self, described: &DescribedContainer) -> DescriptionOutcome {
        let container = &described.container;
        if let Some(pid) = container.process_with_mount(&paths::proxy(self.control.api_socket(), self.api.socket())) {
            self.known().socket_mounters.insert(pid, container.name().to_owned());
        }

        // First, since a description lets egress flow, which DOCKER-USER judges by these. `docker-ports` tries again.
        _ = self.record_addresses_on_other_drivers(container).await;

        let networks = container.network_settings.networks.values();
        let ours: Vec<_> = networks.filter_map(|joined| Some((self.find_network(&joined.network)?, joined))).collect();
        let claim = self.claim_request(described, ours.iter().map(|(network, _)| *network).into_set()).await;
        let mut outcome = DescriptionOutcome::default();
        for (network, joined) in &ours {
            let endpoint = ids::endpoint(&joined.endpoint);
            // The container's process may already be looking up names. `docker-check` reports a failure.
            _ = self.complete_late_interface(endpoint).await;

            if let Some(problem) = self.describe_endpoint(described, network, joined, claim.clone()).await {
                outcome.problems.insert(endpoint, problem);
            }
            outcome.is_backend |= self.is_backend(&endpoint);
        }

        // This needs all of the container's endpoints described.
        for (_, joined) in ours {
            self.record_bridge_loss(container, &joined.network, ids::endpoint(&joined.endpoint)).await;
        }
        outcome
    }

    /// Gives a running container our DNS and routes, if the daemon has not seen its interface arrive.
    pub(crate) async fn complete_late_interface(&self, endpoint: Id) -> Result<(), Error> {
        if !self.control.lacks_namespace(&endpoint) {
            return Ok(());
        }
        let control = self.control.clone();
        blocking(move || control.note_late_interface(&endpoint)).await
    }

    /// Describes the endpoint that a container has on `network`, where `joined` has its settings. That lets its traffic
    /// flow, unless its labels are refused. Returns the problem for `status`, if any.
    async fn describe_endpoint(
        &self,
        described: &DescribedContainer,
        network: &Id,
        joined: &DockerEndpointSettings,
        claim: Option<ClaimRequest>,
    ) -> Option<ActiveProblem> {
        let container = described.container.clone();
        let (name, endpoint) = (described.container.name(), ids::endpoint(&joined.endpoint));
        let label = match service_label(described) {
            Ok(label) => label,
            Err(why) => return Some(undescribed(name, &why)),
        };

        let service = match &label {
            ServiceLabel::Joins(service) => Some(ContainerService::Labelled(service.clone())),
            _ => container.service().map(ContainerService::Swarm),
        };
        let (labels, label_problem) = self.judge_labels(described, &label, network, &endpoint);
        let description = ContainerDescription {
            container: container.id.to_string(),
            name: name.to_owned(),
            aliases: joined.aliases.iter().chain(&joined.names).flatten().cloned().collect(),
            service: service.map(|service| (service, self.backend_health(described, &endpoint))),
            is_stopping: described.is_stopping,
            labels,
            bridge_ports: container.bridge_ports(),
            compose: compose_description(&container, described.service_container.as_deref()),
            claim,
        };

        let control = self.control.clone();
        let written = blocking(move || {
            // `--add-host NAME:host-gateway` and a `--dns` server there open the host. Grant that first: once a
            // container is described, its packets to the host are rejected without it.
            control.open_host_to(&endpoint, container.has_host_gateway_entry(), &container.resolvers())?;
            Ok(control.describe(&endpoint, &description))
        });
        match written.await {
            Ok(Ok(())) => label_problem,
            Ok(Err(DescribeError::LabelsRefused(e))) => Some(codes::labels_refused(name, abridge(&e.to_string()))),
            Ok(Err(DescribeError::Undescribed(e))) | Err(e) => Some(undescribed(name, &e.to_string())),
        }
    }

    /// Describes those of the `stopped` containers with rules that are Compose's, and have last run under an earlier
    /// version. Otherwise their rules would go with them at the next `compose up`.
    pub(crate) fn describe_stopped_replicas(&self, stopped: &[ContainerId]) {
        let is_unrecorded = |id: &&ContainerId| {
            self.control.read_node(|node, _| node.has_parked_rules(id) && !node.has_compose_row(id))
        };
        for id in stopped.iter().filter(is_unrecorded) {
            let known = self.containers().record(id).and_then(|it| Some((it.last_seen.clone()?, it.is_inspected)));
            let Some((container, is_inspected)) = known else { continue };
            let Some(told) = compose_description(&container, None) else { continue };

            // A list lacks the options, whose rules would count as given by command.
            if !is_inspected {
                self.tell(TrackerInput::Incomplete(id.clone()));
            } else if let Err(e) = self.control.describe_stopped(id, container.name(), &told) {
                tracing::debug!("cannot keep the rules of container {} for its successor: {e}", container.name());
            }
        }
    }

    /// Keeps new connections from a container that has got a stop signal.
    pub(super) async fn drain_container(&self, id: &ContainerId) {
        let control = self.control.clone();
        let endpoints = control.endpoints_of_container(id);
        let drained = blocking(move || endpoints.iter().try_for_each(|endpoint| control.begin_to_stop(endpoint)));
        if let Err(e) = drained.await {
            tracing::warn!(
                "cannot drain container {id:.12}, so it will keep receiving connections until it exits: {e}"
            );
        }
    }
}

/// A container's place in its Compose project, if it has one, and the rules that it must not pass on.
fn compose_description(
    container: &ContainerInspect,
    service_container: Option<&ServiceContainer>,
) -> Option<ComposeDescription> {
    let mut member = compose_member(&container.config.labels)?;

    // A hook inherits as its service's container does. Without that one's volumes it may be a stranger, so it does not
    // get the directory, on which `host` rules depend.
    if let Some(found) = service_container
        && let Some(replica) = compose_member(&found.described.container.config.labels)
    {
        let working_dir = if found.shares_volumes { replica.working_dir } else { String::new() };
        member = ComposeMember { number: replica.number, working_dir, ..member };
    }

    let rules_among = |source, map| EngineSettings::parse(source, pairs(map)).unwrap_or_default().rules;
    let mut declared = rules_among(SettingSource::Label, &container.config.labels);
    for joined in container.network_settings.networks.values() {
        declared.extend(rules_among(SettingSource::Option, &joined.driver_opts));
    }
    Some(ComposeDescription { member, declared })
}

/// Logs why the container `name` cannot be described, and returns that as a problem.
fn undescribed(name: &str, why: &str) -> ActiveProblem {
    tracing::warn!("cannot update the DNS names and rules of container {name}: {why}");
    codes::container_undescribed(name, why)
}
