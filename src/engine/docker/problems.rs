//! Problems between dockerd and this daemon, for `vxmesh status` and the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{AddressAllocator, Id, listed};

use super::api::DockerApiError;
use super::end_state::EndStateCheck;
use super::ids::{ContainerId, SWARM_DRIVER};
use super::running_list::{RunningContainer, RunningList};
use super::state::DockerDriver;
use super::unplugged::lost_endpoint_problems;
use super::{context_socket, old_overlays, sockets, user_chain};
use crate::daemon::monitor::problem::{ActiveProblem, ProblemSource, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::engine::declared::LabelComparison;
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

/// Polls until the runtime shuts down.
pub(super) async fn run(docker: Arc<DockerDriver>, running: RunningList) {
    let mut job = docker.control.supervisor.runner(CHECK_JOB);
    let mut paused = BTreeMap::new();
    let mut comparison = LabelComparison::default();
    let mut end_state = EndStateCheck::default();
    loop {
        job.pause().await;
        job.run(check(&docker, &running, &mut paused, &mut comparison, &mut end_state)).await;
    }
}

/// One round of `docker-check`: replaces all of Docker's problems in `status` with those that it finds now.
async fn check(
    docker: &Arc<DockerDriver>,
    running: &RunningList,
    paused: &mut BTreeMap<Id, String>,
    comparison: &mut LabelComparison,
    end_state: &mut EndStateCheck,
) -> Result<(), Error> {
    let asked = docker.problems().await;
    let is_away = matches!(asked, Err(DockerApiError::Away(..)));
    let mut problems = asked.unwrap_or_else(|e| Vec::from_iter(unanswered(&e)));
    problems.extend(docker.retry_labels(paused).await);

    // A second request to a silent dockerd would only delay the problem that names it.
    let listed = if is_away { Ok(Arc::default()) } else { running.get(docker).await };
    let current = listed.as_deref().ok().filter(|_| !is_away);
    let differences = end_state.run(docker, current, docker.control.has_other_hosts()).await;
    problems.extend(differences.problems);
    docker.control.set_docker_notes(differences.notes);
    match listed {
        Ok(listed) => problems.extend(docker.container_problems(&listed, comparison).await),
        Err(e) => problems.extend(unanswered(&e)),
    }

    problems.extend(docker.recorded_problems());
    let driver = docker.clone();
    let checked = blocking(move || driver.host_problems()).await.map(|found| problems.extend(found));
    // After `host_problems`, which forgets the stopped containers that had mounted the socket.
    problems.extend(sockets::problems(docker));
    docker.control.report_problems(ProblemSource::Docker, problems);
    checked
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

    /// Finds the `listed` running containers that have lost an endpoint, or whose labels are not in force. The list may
    /// be a minute old, so each finding makes the next round fetch a new one, and only that confirms it.
    async fn container_problems(
        &self,
        listed: &[RunningContainer],
        comparison: &mut LabelComparison,
    ) -> Vec<ActiveProblem> {
        // `status` shows a lost endpoint only after several rounds, so polling is enough to confirm it.
        let mut problems = lost_endpoint_problems(listed, |network| self.find_network(network).is_some());
        if !problems.is_empty() {
            self.known().list_schedule.keep_polling(Instant::now());
        }

        // The next comparison confirms a difference however soon it comes, so it must not get this list again.
        problems.extend(comparison.compare(&self.control, &self.reported_containers(listed).await));
        if comparison.has_unconfirmed() {
            self.known().list_schedule.outdate_lists(Instant::now());
        }
        problems
    }

    /// Applies labels again that have failed, or have not come since the last call, which has left `paused`. Returns
    /// the problems that remain.
    async fn retry_labels(self: &Arc<DockerDriver>, paused: &mut BTreeMap<Id, String>) -> Vec<ActiveProblem> {
        let mut containers = self.containers_with_label_problems().into_iter().into_set();
        // The inspection after a task's only event of health may have failed.
        containers.extend(self.control.unready_tasks().into_iter().map(ContainerId::new));
        self.sync_unless_locked(containers.into_iter().collect()).await;

        if self.undescribed_endpoints().keys().any(|id| paused.contains_key(id)) {
            match self.running_containers().await {
                Ok(running) => _ = self.sync_unless_locked(running.into_iter().map(|it| it.id).collect()).await,
                Err(e) => tracing::debug!("{e}"),
            }
        }

        let before = std::mem::replace(paused, self.undescribed_endpoints());
        // A container that is still starting misses no network, however long a volume takes to mount.
        let late = paused.iter().filter(|(id, _)| before.contains_key(id) && !self.control.lacks_namespace(id));
        late.map(|(_, name)| codes::labels_awaited(name)).collect()
    }

    /// The names of the endpoints that are paused, although no problem with their labels is known.
    fn undescribed_endpoints(&self) -> BTreeMap<Id, String> {
        let mut paused = self.control.paused_endpoints();
        for endpoint in self.known().containers.records().flat_map(|record| record.label_problems.keys()) {
            paused.remove(endpoint);
        }
        paused
    }

    /// The problems that the other tasks have met.
    fn recorded_problems(&self) -> Vec<ActiveProblem> {
        let known = self.known();
        let of_swarm = known.swarm_problems.iter();
        let of_labels = known.containers.records().flat_map(|record| record.label_problems.values());
        let of_restarts = known.containers.records().filter_map(|record| record.restart_problem.as_ref());
        let of_inspections = known.containers.records().filter_map(|record| record.inspection.problem());
        of_swarm.chain(of_labels).chain(of_restarts).chain(of_inspections).cloned().collect()
    }

    /// Problems that dockerd's API does not show. Blocks.
    fn host_problems(&self) -> Result<Vec<ActiveProblem>, Error> {
        let mut problems = context_socket::dead_mounts(self);

        let published = self.control.published_sockets()?;
        if published.is_empty() {
            return Ok(problems);
        }
        match user_chain::tables() {
            Ok(tables) => problems.extend(user_chain::problems(&tables, &published)),
            Err(e) => problems.push(codes::docker_user_unchecked(e)),
        }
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

    use super::*;
    use crate::daemon::tests::add_engine_endpoint;
    use crate::engine::docker::testing::{add_network, driver_with_dockerd};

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

        let mut paused = BTreeMap::new();
        assert_eq!(docker.retry_labels(&mut paused).await, []);
        assert_eq!(docker.retry_labels(&mut paused).await, [codes::labels_awaited(running.short())]);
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
