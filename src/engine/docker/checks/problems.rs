//! Problems between dockerd and this daemon, for `vxmesh status` and the log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use vxmesh_controlplane::tables::{AddressAllocator, listed};

use super::end_state::EndStateCheck;
use super::lost_endpoints::lost_endpoint_problems;
use super::user_chain;
use crate::daemon::monitor::problem::{ActiveProblem, ProblemSource, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::engine::confirmation::ProblemConfirmation;
use crate::engine::declared::LabelComparison;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::inspect::ContainerInspect;
use crate::engine::docker::containers::tracker::{NetworkMix, TrackerInput};
use crate::engine::docker::context::context_socket;
use crate::engine::docker::driver::macvlan::MacvlanCheck;
use crate::engine::docker::driver::sockets;
use crate::engine::docker::ids::SWARM_DRIVER;
use crate::engine::docker::state::DockerDriver;
use crate::engine::docker::swarm::old_overlays;
use crate::host::Error;
use crate::host::thread_pools::blocking;

/// At boot, its interval is also dockerd's grace period to start after the daemon.
const CHECK_JOB: Job = Job::of_docker("docker-check", Duration::from_secs(5), "problems with Docker go unnoticed");

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PluginInspect {
    enabled: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmNode {
    #[serde(rename = "ID")]
    id: String,
    #[serde(default)]
    description: SwarmNodeDescription,
    #[serde(default)]
    status: SwarmNodeStatus,
}

/// Docker leaves out a name that it does not know: the host has none, or joins right now.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmNodeDescription {
    hostname: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SwarmNodeStatus {
    state: String,
    addr: String,
}

impl SwarmNode {
    /// The hostname, or else the address, or else the id.
    fn name(self) -> String {
        let names = [self.description.hostname, self.status.addr];
        names.into_iter().find(|name| !name.is_empty()).unwrap_or(self.id)
    }
}

/// What `docker-check` keeps from one round to the next.
#[derive(Default)]
struct DockerCheck {
    undescribed: ProblemConfirmation,
    labels: LabelComparison,
    end_state: EndStateCheck,
    macvlan: MacvlanCheck,
}

/// Polls until the runtime shuts down.
pub(crate) async fn run(docker: Arc<DockerDriver>) {
    let mut job = docker.control.supervisor.runner(CHECK_JOB);
    let mut check = DockerCheck::default();
    loop {
        job.pause().await;
        job.run(check.round(&docker)).await;
    }
}

impl DockerCheck {
    /// Replaces all of Docker's problems in `status` with those that it finds now.
    async fn round(&mut self, docker: &Arc<DockerDriver>) -> Result<(), Error> {
        let asked = docker.problems().await;
        let is_away = matches!(asked, Err(DockerApiError::Away(..)));
        let mut problems = asked.unwrap_or_else(|e| Vec::from_iter(unanswered(&e)));
        let list_failure = docker.containers().list_failure().filter(|_| !is_away).cloned();
        problems.extend(list_failure.as_ref().and_then(unanswered));

        let running = docker.containers().running().filter(|_| !is_away);
        let differences = self.end_state.run(docker, running.as_deref(), docker.control.has_other_hosts()).await;
        problems.extend(differences.problems);
        docker.control.set_docker_notes(differences.notes);
        problems.extend(self.container_problems(docker, &running.unwrap_or_default()).await);

        problems.extend(docker.recorded_problems());
        let driver = docker.clone();
        let checked = blocking(move || driver.host_problems()).await.map(|found| problems.extend(found));
        // After `host_problems`, which forgets the stopped containers that had mounted the socket.
        problems.extend(sockets::problems(docker));
        docker.control.report_problems(ProblemSource::Docker, problems);

        match list_failure {
            // No other problem tells of this, and no lost event is noticed meanwhile.
            Some(unread @ DockerApiError::Unread(..)) => Err(Error::Failed(unread.to_string())),
            _ => checked,
        }
    }

    /// Finds the `running` containers that have lost an endpoint, are not described, or whose labels are not in force.
    /// The cause may be a lost event, so a finding also asks for a new list.
    async fn container_problems(
        &mut self,
        docker: &DockerDriver,
        running: &[Arc<ContainerInspect>],
    ) -> Vec<ActiveProblem> {
        // `status` shows a lost endpoint only after several rounds.
        let mut problems = lost_endpoint_problems(running, |network| docker.find_network(network).is_some());
        let has_lost_endpoints = !problems.is_empty();

        problems.extend(self.undescribed.confirm(docker.undescribed_containers()));
        problems.extend(self.macvlan.problems(docker, running).await);
        problems.extend(self.labels.compare(&docker.control, &docker.reported_containers(running).await));

        if has_lost_endpoints || self.undescribed.has_unconfirmed() || self.labels.has_unconfirmed() {
            docker.tell(TrackerInput::ListDoubted);
        }
        problems
    }
}

/// The problem to report for a failed request to dockerd.
fn unanswered(failure: &DockerApiError) -> Option<ActiveProblem> {
    match failure {
        DockerApiError::Away(..) => Some(codes::docker_away(failure)),
        DockerApiError::Refused(..) => Some(codes::docker_refuses(failure)),
        // dockerd runs, and no container suffers.
        DockerApiError::Unread(..) => {
            tracing::debug!("{failure}");
            None
        }
    }
}

impl DockerDriver {
    async fn problems(&self) -> Result<Vec<ActiveProblem>, DockerApiError> {
        let swarm = self.swarm().await?;
        let mut problems = self.known().name_conflicts.clone();
        if swarm.local_node_state != "active" {
            return Ok(problems);
        }

        let plugin: Option<PluginInspect> = self.api.find(&format!("/plugins/{SWARM_DRIVER}/json")).await?;
        if !plugin.is_some_and(|plugin| plugin.enabled) {
            problems.push(codes::plugin_missing(SWARM_DRIVER));
        }

        if swarm.control_available && self.has_swarm_networks() {
            let strangers = non_members(self.api.get("/nodes").await?, &self.control.member_names());
            if !strangers.is_empty() {
                problems.push(codes::swarm_strangers(listed(strangers)));
            }
        }
        if swarm.control_available {
            problems.extend(old_overlays::problems(&self.api, &swarm, &self.control.all_networks()).await?);
        }
        Ok(problems)
    }

    /// The problems of the containers on our networks whose inspection fails, and of the endpoints that are still
    /// paused because their container's labels have not come.
    fn undescribed_containers(&self) -> Vec<ActiveProblem> {
        let mut paused = self.control.paused_endpoints();
        // A container that is still starting misses no network, however long a volume takes to mount.
        paused.retain(|endpoint, _| !self.control.lacks_namespace(endpoint));

        let mut unreadable = Vec::new();
        for (_, record) in self.containers().records() {
            // These are paused for a reason that is reported already.
            paused.retain(|endpoint, _| !record.label_problems.contains_key(endpoint));
            if let Some(error) = record.inspection_error().filter(|_| record.runs()) {
                unreadable.extend(record.last_seen.clone().map(|container| (container, error.clone())));
            }
        }
        unreadable.retain(|(container, _)| self.network_mix(container) != NetworkMix::Foreign);

        let unreadable =
            unreadable.iter().map(|(container, error)| codes::container_unreadable(container.name(), error));
        paused.values().map(codes::labels_awaited).chain(unreadable).collect()
    }

    /// The problems that the other tasks have met.
    fn recorded_problems(&self) -> Vec<ActiveProblem> {
        let mut problems = self.known().swarm_problems.clone();
        for (_, record) in self.containers().records() {
            problems.extend(record.label_problems.values().chain(&record.restart_problem).cloned());
        }
        problems
    }

    /// Problems that dockerd's API does not show. Blocks.
    fn host_problems(&self) -> Result<Vec<ActiveProblem>, Error> {
        let mut problems = context_socket::dead_mounts(self);

        let published = self.control.published_sockets()?;
        if published.is_empty() {
            return Ok(problems);
        }
        problems.extend(user_chain::problems(&published));
        Ok(problems)
    }

    fn has_swarm_networks(&self) -> bool {
        self.control.all_networks().iter().any(|network| network.allocator == AddressAllocator::Engine)
    }
}

/// The Swarm nodes that are ready, but no members of the vxmesh cluster.
fn non_members(swarm: Vec<SwarmNode>, members: &BTreeSet<String>) -> Vec<String> {
    swarm
        .into_iter()
        .filter(|node| node.status.state == "ready")
        .filter(|node| !members.contains(&node.description.hostname))
        .filter(|node| !members.contains(&node.status.addr))
        .map(SwarmNode::name)
        .collect()
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::{StatusCode, Uri};
    use serde_json::json;
    use vxmesh_controlplane::tables::Id;

    use super::*;
    use crate::daemon::tests::add_engine_endpoint;
    use crate::engine::docker::containers::tracker::TrackerAction;
    use crate::engine::docker::testing::{add_network, driver_with_dockerd, tell_containers};

    #[tokio::test]
    async fn waiting_for_labels_is_no_problem_while_the_container_still_starts() {
        let dir = tempfile::tempdir().unwrap();
        let docker = driver_with_dockerd(dir.path(), Router::new().fallback(async || "[]"));
        add_network(&docker, "shop");
        let (control, starting, running) = (docker.control.clone(), Id([1; 32]), Id([2; 32]));
        let added = blocking(move || {
            for (id, is_moved) in [(starting, false), (running, true)] {
                add_engine_endpoint(&control, &control.all_networks()[0].id, id, is_moved);
                control.pause_for_labels(&id)?;
            }
            Ok(())
        });
        added.await.unwrap();

        let mut check = DockerCheck::default();
        assert_eq!(check.container_problems(&docker, &[]).await, []);
        assert_eq!(check.container_problems(&docker, &[]).await, [codes::labels_awaited(running.short())]);
    }

    #[tokio::test]
    async fn only_a_container_on_our_networks_that_stays_unreadable_is_a_problem() {
        let dockerd = Router::new().fallback(async |uri: Uri| {
            let fixed = json!({
                "Id": "fixed", "Name": "/fixed", "State": { "Running": true }, "Config": {}, "NetworkSettings": {},
            });
            match uri.path() {
                path if path.ends_with("/fixed/json") => (StatusCode::OK, fixed.to_string()),
                path if path.ends_with("/removed/json") => (StatusCode::NOT_FOUND, String::new()),
                path if path.ends_with("/locked/json") => std::future::pending().await,
                path if path.ends_with("/json") => (StatusCode::INTERNAL_SERVER_ERROR, "layer is missing".to_owned()),
                _ => (StatusCode::OK, String::new()),
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let docker = driver_with_dockerd(dir.path(), dockerd);
        add_network(&docker, "ours");

        let containers = [
            ("broken", "running", "ours"),
            ("bridged", "running", "bridge"),
            ("removed", "running", "ours"),
            ("fixed", "running", "ours"),
            ("locked", "running", "ours"),
            ("exited", "exited", "ours"),
        ];
        let listed = containers.map(|(id, state, network)| {
            let networks = json!({ "Networks": { network: { "NetworkID": network, "EndpointID": id } } });
            json!({ "Id": id, "Names": [format!("/{id}")], "State": state, "NetworkSettings": networks })
        });
        tell_containers(&docker, listed);
        for action in docker.take_actions() {
            match action {
                TrackerAction::Inspect(id, asked) if &*id == "locked" => {
                    let timeout = DockerApiError::Away("/run/docker.sock".into(), "no answer".into());
                    docker.tell(TrackerInput::Inspected(id, asked, Err(timeout)));
                }
                TrackerAction::Inspect(..) => docker.clone().perform(action).await,
                _ => {}
            }
        }

        let mut check = DockerCheck::default();
        assert_eq!(check.container_problems(&docker, &[]).await, []);
        let expected = codes::container_unreadable("broken", "Docker says: layer is missing");
        assert_eq!(check.container_problems(&docker, &[]).await, [expected]);
    }

    #[test]
    fn hosts_are_known_by_name_or_address() {
        let node = |name: &str, addr: &str, state: &str| SwarmNode {
            id: "n1".to_owned(),
            description: SwarmNodeDescription { hostname: name.to_owned() },
            status: SwarmNodeStatus { state: state.to_owned(), addr: addr.to_owned() },
        };
        let swarm = vec![
            node("", "192.0.2.1", "ready"),
            node("", "192.0.2.9", "ready"),
            node("a", "0.0.0.0", "ready"),
            node("other-name", "192.0.2.2", "ready"),
            node("stranger", "192.0.2.3", "ready"),
            node("gone", "192.0.2.4", "down"),
        ];
        let members = ["a", "192.0.2.1", "b", "192.0.2.2"].map(str::to_owned).into();
        assert_eq!(non_members(swarm, &members), ["192.0.2.9", "stranger"]);
    }

    #[test]
    fn a_host_without_a_name_is_no_problem() {
        let nodes = r#"[
            {"ID": "n1", "Description": {"Engine": {}}, "Status": {"State": "ready", "Addr": "192.0.2.1"}},
            {"ID": "n2", "Description": {}, "Status": {"State": "unknown"}},
            {"ID": "n3"}
        ]"#;
        let members = ["192.0.2.1".to_owned()].into();
        assert!(non_members(serde_json::from_str(nodes).unwrap(), &members).is_empty());
    }

    #[test]
    fn only_a_silent_dockerd_stops_containers() {
        let away = unanswered(&DockerApiError::Away("/run/docker.sock".into(), "refused".into()));
        assert!(away.unwrap().what.ends_with("start dockerd"));
        let refused = unanswered(&DockerApiError::Refused(503, "The swarm does not have a leader".into()));
        assert_eq!(refused.unwrap().what, "Docker says: The swarm does not have a leader");
        assert_eq!(unanswered(&DockerApiError::Unread("/nodes".into(), "no JSON".into())), None);
    }
}
