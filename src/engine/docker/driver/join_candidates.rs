//! Foresees whether the container that joins a network may be *restricted*: it has rules, a rate or a service among its
//! labels, or rules from an earlier run, or it is an [heir](super::heirs) of Compose.
//!
//! Join names no container, and dockerd describes one only when its process runs. On the networks of such containers,
//! Join therefore pauses each new endpoint until it is described, and gives it no bridge, unless
//! [`super::plain_containers`] recognizes it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use vxmesh_controlplane::compact::CollectBTree;

use crate::daemon::monitor::supervisor::Job;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::inspect::{ContainerInspect, has_settings, lists_network};
use crate::engine::docker::containers::list::{ContainerSelection, list_containers};
use crate::engine::docker::containers::tracker::TrackerInput;
use crate::engine::docker::ids::{ContainerId, DockerNetworkId};
use crate::engine::docker::state::DockerDriver;

const PARKED_RULES_JOB: Job =
    Job::of_docker("docker-labels", Duration::from_secs(2), "containers may start without their rules after a reboot")
        .may_hang("it waits for nothing");
/// How long Join waits for a list.
pub(super) const JOIN_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Tells the tracker which stopped containers have rules, until the runtime shuts down. It stores their networks,
/// because a dockerd that restarts starts them before it can be asked.
pub(crate) async fn follow_parked_rules(docker: Arc<DockerDriver>) {
    let mut job = docker.control.supervisor.runner(PARKED_RULES_JOB);
    loop {
        job.run(async {
            docker.note_unlisted_containers();
            docker.describe_stopped_replicas(&docker.update_stopped_with_rules().unwrap_or_default());
            Ok::<(), DockerApiError>(())
        })
        .await;
        job.pause().await;
    }
}

/// Whether a stopped container with rules, as dockerd has `listed` it, may be the one that joins a network. If it runs
/// after all, it lists a network only after it has joined.
fn may_join(listed: &ContainerInspect, id: &DockerNetworkId, name: &str) -> bool {
    listed.runs() || lists_network(&listed.next_networks(), id, name)
}

impl DockerDriver {
    /// Whether a restricted container may be the next to join a network, whose `id` and `name` are Docker's. True if
    /// dockerd fails to say. While it is starting and cannot be asked, the stored networks decide. Blocks.
    pub(crate) fn expects_restricted_container(&self, id: &DockerNetworkId, name: &str, has_bridge: bool) -> bool {
        let has_compose_rules = self.control.read_node(|node, _| node.compose.has_rules());
        if self.list_unknown_containers().is_err() && has_compose_rules {
            return true;
        }
        let needs_full_list = self.containers().needs_full_list_for_join(has_compose_rules);
        if needs_full_list && self.list_for_join(ContainerSelection::All).is_err() {
            return true;
        }

        let has_all_containers = self.containers().has_all_containers();
        if !has_all_containers {
            return self.containers().expects_restricted_container(id, name);
        }
        let Some(stopped) = self.update_stopped_with_rules() else { return true };
        self.expects_labels(id, name) || self.expects_parked_rules(stopped, id, name, has_bridge)
    }

    /// Gives the tracker the containers whose creation it may not have heard of: the event can be late or lost.
    /// Blocks.
    fn list_unknown_containers(&self) -> Result<(), DockerApiError> {
        let unlisted = {
            let containers = self.containers();
            containers.is_connected().then(|| containers.unlisted_containers())
        };
        match unlisted.map(|selection| self.list_for_join(selection)) {
            Some(Err(DockerApiError::Refused(..))) => self.list_for_join(ContainerSelection::NeverStarted).map(drop),
            listed => listed.transpose().map(drop),
        }
    }

    /// Whether a container with settings among its labels may be the next to join a network. Blocks.
    fn expects_labels(&self, id: &DockerNetworkId, name: &str) -> bool {
        let labelled = self.containers().labelled_ids();
        let Ok(listed) = self.list_for_join(ContainerSelection::Ids(labelled)) else { return true };
        // A running container counts only for its own networks: if it joins another, its endpoints show its rules.
        listed.iter().any(|container| lists_network(&container.next_networks(), id, name))
    }

    /// Whether the next container on a network is one of the `stopped` ones with rules. Rules that are left of removed
    /// containers or of Podman's must not cost new containers Docker's bridge. Blocks.
    fn expects_parked_rules(
        &self,
        stopped: Vec<ContainerId>,
        id: &DockerNetworkId,
        name: &str,
        has_bridge: bool,
    ) -> bool {
        if stopped.is_empty() {
            return false;
        }
        // A needless pause is brief. But a container without the bridge also loses DOCKER-USER's protection.
        if !has_bridge {
            return true;
        }
        let Ok(listed) = self.list_for_join(ContainerSelection::Ids(stopped)) else { return true };
        listed.iter().any(|container| may_join(container, id, name))
    }

    /// The name of some container on a network that has settings among its labels, or is stopped and has stored rules.
    /// `id` and `name` are the network's, in Docker.
    pub(crate) async fn neighbour_with_settings(
        &self,
        id: &DockerNetworkId,
        name: &str,
    ) -> Result<Option<String>, DockerApiError> {
        let candidates = match self.stopped_with_rules() {
            Some(stopped) => ContainerSelection::Ids([self.containers().labelled_ids(), stopped].concat()),
            // Just after dockerd's start, the candidates are not known yet.
            None => ContainerSelection::All,
        };
        let listed = list_containers(&self.api, &candidates).await?;

        let has_parked_rules = |id: &str| self.control.read_node(|node, _| node.has_parked_rules(id));
        let neighbour = listed.iter().find(|container| {
            lists_network(&container.next_networks(), id, name)
                && (has_settings(&container.config.labels) || has_parked_rules(&container.id))
        });
        Ok(neighbour.map(|container| container.name().to_owned()))
    }

    /// Lists the selected containers, and gives the tracker the answer too. Join cannot rely on the records, because no
    /// event tells when a stopped container is connected to another network. Blocks.
    pub(crate) fn list_for_join(&self, selection: ContainerSelection) -> Result<Vec<ContainerInspect>, DockerApiError> {
        let request = self.containers().list_request(selection, Instant::now());
        let api = self.api.with_timeout(JOIN_QUERY_TIMEOUT);
        let listed = Handle::current().block_on(list_containers(&api, &request.selection))?;

        self.tell(TrackerInput::Listed(request, Ok(listed.clone())));
        Ok(listed)
    }

    /// Tells the tracker the result of [`DockerDriver::stopped_with_rules`], and returns it. Join does so too, because
    /// the host may crash before an heir is described.
    fn update_stopped_with_rules(&self) -> Option<Vec<ContainerId>> {
        let stopped = self.stopped_with_rules()?;
        self.tell(TrackerInput::StoppedWithRules(stopped.iter().cloned().into_set()));
        Some(stopped)
    }

    /// The ids of dockerd's containers that have rules and no endpoint, and of the heirs. `None` until dockerd has
    /// listed its containers.
    fn stopped_with_rules(&self) -> Option<Vec<ContainerId>> {
        let all = {
            let containers = self.containers();
            containers.has_all_containers().then(|| containers.records().map(|(id, _)| id.to_string()).into_set())?
        };
        let stopped = self.control.read_node(|node, _| node.stopped_with_rules(&all));
        Some(stopped.into_iter().map(ContainerId::new).chain(self.heirs()).collect())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::docker::testing::listed;

    #[test]
    fn a_stopped_container_may_join_only_its_own_networks() {
        for (state, networks, expected) in [
            ("exited", json!({ "jobs": {}, "shop": {} }), true),
            ("exited", json!({ "0a1b": {} }), true),
            ("exited", json!({}), true),
            ("exited", json!({ "jobs": {} }), false),
            ("restarting", json!({ "jobs": {} }), false),
            ("running", json!({ "jobs": {} }), true),
        ] {
            let container = listed(json!({ "Id": "1", "State": state, "NetworkSettings": { "Networks": networks } }));
            assert_eq!(
                may_join(&container, &DockerNetworkId::new("0a1b2c"), "shop"),
                expected,
                "{state} on {networks}"
            );
        }
    }

    #[test]
    fn a_stopped_container_without_networks_may_join_only_its_first_one() {
        let container = listed(json!({ "Id": "1", "State": "exited", "HostConfig": { "NetworkMode": "jobs" } }));
        assert!(may_join(&container, &DockerNetworkId::new("3d4e5f"), "jobs"));
        assert!(!may_join(&container, &DockerNetworkId::new("0a1b2c"), "shop"));
    }
}
