//! Restarts containers that dockerd has given up. At its own start, and after a container has ended, dockerd tries only
//! once. That fails if vxmesh is down, or Swarm's managers are out of reach.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use hyper::Method;
use hyper::body::Bytes;
use vxmesh_controlplane::compact::OrderBy;

use super::tracker::{ContainerRecord, TrackerInput};
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::monitor::supervisor::{Backoff, Job};
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::ids::ContainerId;
use crate::engine::docker::state::DockerDriver;

const REVIVAL_JOB: Job =
    Job::of_docker("docker-revive", Duration::from_secs(5), "containers that dockerd failed to restart remain stopped");
/// As that of Docker's own restart policies.
const REVIVAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// How often a container is inspected that is meant to be stopped. A host can have thousands.
const STOPPED_RECHECK_INTERVAL: Duration = Duration::from_secs(600);
/// For a container that has exited only for a moment.
const RESTARTING_RECHECK_INTERVAL: Duration = Duration::from_secs(5);
/// They run at once, because an attachment to a Swarm network takes 20 seconds to fail.
const MAX_REVIVALS_PER_ROUND: usize = 32;

/// When an exited container is looked at next.
#[derive(Clone, Copy)]
struct NextCheck {
    due_at: Instant,
    backoff: Backoff,
}

#[derive(Default)]
struct RevivalSchedule {
    containers: BTreeMap<ContainerId, NextCheck>,
}

/// Runs until the runtime shuts down.
pub(crate) async fn run(docker: Arc<DockerDriver>) {
    let mut job = docker.control.supervisor.runner(REVIVAL_JOB);
    let mut schedule = RevivalSchedule::default();
    loop {
        tokio::select! {
            () = docker.reconnected.notified() => schedule = RevivalSchedule::default(),
            () = job.pause() => {}
        }
        job.run(async { schedule.revive_due(&docker, Instant::now()).await.or_else(DockerApiError::unless_away) })
            .await;
        if let Some(due) = schedule.next() {
            job.run_within(due.saturating_duration_since(Instant::now()).max(Duration::from_secs(1)));
        }
    }
}

impl RevivalSchedule {
    fn next(&self) -> Option<Instant> {
        self.containers.values().map(|check| check.due_at).min()
    }

    /// Looks at the exited containers that are due, the longest waiting first, and starts those that dockerd has
    /// failed to restart.
    async fn revive_due(&mut self, docker: &DockerDriver, now: Instant) -> Result<(), DockerApiError> {
        let exited = {
            let containers = docker.containers();
            if containers.has_all_containers() { containers.ids_where(may_need_revival) } else { Vec::new() }
        };
        self.set_containers(exited, now);

        let mut due: Vec<_> = self.containers.iter_mut().filter(|(_, check)| check.due_at <= now).collect();
        due.order_by_key(|(_, check)| check.due_at);

        let attempts = due.into_iter().take(MAX_REVIVALS_PER_ROUND).map(async |(id, check)| {
            // A failed inspection leaves the container due and fails the round. `status` reports repeated failures.
            let delay = match docker.start_if_given_up(id).await? {
                Revival::Tried => check.backoff.fail(),
                Revival::Restarting => RESTARTING_RECHECK_INTERVAL,
                Revival::NotNeeded => STOPPED_RECHECK_INTERVAL,
            };
            check.due_at = now + delay;
            Ok(())
        });
        join_all(attempts.collect::<Vec<_>>()).await.into_iter().collect()
    }

    /// Replaces the list of containers. Known ones keep their times, and new ones are due at once.
    fn set_containers(&mut self, exited: Vec<ContainerId>, now: Instant) {
        let before = std::mem::take(&mut self.containers);
        for id in exited {
            let check = before.get(&id).copied().unwrap_or(NextCheck { due_at: now, backoff: REVIVAL_BACKOFF });
            self.containers.insert(id, check);
        }
    }
}

/// Whether a container has exited and is no task of Swarm, which replaces its tasks itself.
fn may_need_revival(record: &ContainerRecord) -> bool {
    record.last_seen.as_ref().is_some_and(|it| it.state.status == "exited" && it.service().is_none())
}

enum Revival {
    NotNeeded,
    /// dockerd is restarting it, or has done so.
    Restarting,
    /// Whether or not the start has succeeded.
    Tried,
}

impl DockerDriver {
    /// Tries to start a container on one of our networks that dockerd has failed to restart. Until a start succeeds,
    /// `status` shows the last error. Each error is worth another try, since Docker has no codes to tell them apart.
    async fn start_if_given_up(&self, id: &ContainerId) -> Result<Revival, DockerApiError> {
        let container = match self.inspect(id).await {
            Err(DockerApiError::Refused(404, _)) => return Ok(Revival::NotNeeded),
            inspected => inspected?,
        };
        let is_ours = container.networks().any(|id| self.find_network(id).is_some());
        let failure = if is_ours { container.restart_failure() } else { None };
        let Some(why) = failure else {
            self.set_restart_problem(id, None);
            return Ok(if container.state.running { Revival::Restarting } else { Revival::NotNeeded });
        };

        let name = container.name();
        self.set_restart_problem(id, Some(codes::container_stopped(name, why)));
        match self.api.ask(Method::POST, &format!("/containers/{id}/start"), "", Bytes::new()).await {
            Ok(_) => {
                tracing::info!("restarted container {name}, which Docker had failed to start");
                self.set_restart_problem(id, None);
            }
            Err(e) => self.set_restart_problem(id, Some(codes::container_stopped(name, e))),
        }
        Ok(Revival::Tried)
    }

    fn set_restart_problem(&self, id: &ContainerId, problem: Option<ActiveProblem>) {
        self.tell(TrackerInput::RestartFailed(id.clone(), problem));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use axum::Router;
    use axum::http::{StatusCode, Uri};
    use serde_json::json;

    use super::*;
    use crate::engine::docker::ids::DockerNetworkId;
    use crate::engine::docker::state::provide_network;
    use crate::engine::docker::testing::tell_containers;
    use vxmesh_controlplane::tables::NewNetwork;

    /// Has the containers `proxy`, which it has given up, and `job`. It fails the first request of each kind.
    fn flaky_dockerd(asked: Arc<Mutex<Vec<String>>>) -> Router {
        Router::new().fallback(async move |uri: Uri| {
            let path = uri.path().rsplit("/containers/").next().unwrap().to_owned();
            let mut asked = asked.lock().unwrap();
            let is_first = !asked.contains(&path);
            asked.push(path.clone());
            let inspected = |error: &str| {
                json!({
                    "Id": "", "Name": "/proxy", "State": {"Running": false, "Error": error}, "Config": {},
                    "HostConfig": {"RestartPolicy": {"Name": "always"}},
                    "NetworkSettings": {"Networks": {"blue": {"NetworkID": "n1", "EndpointID": ""}}},
                })
            };
            let answer = match path.as_str() {
                "job/json" => inspected(""),
                "proxy/json" | "proxy/start" if is_first => return (StatusCode::INTERNAL_SERVER_ERROR, "busy".into()),
                _ => inspected("context deadline exceeded"),
            };
            (StatusCode::OK, answer.to_string())
        })
    }

    #[tokio::test]
    async fn a_container_is_tried_until_it_runs_whatever_dockerd_says() {
        let (dir, asked) = (tempfile::tempdir().unwrap(), Arc::default());
        let (control, _events) = crate::daemon::tests::control(dir.path());
        let blue =
            NewNetwork { name: "blue".into(), subnets: vec!["10.77.0.0/24".parse().unwrap()], ..Default::default() };
        let creator = control.clone();
        crate::host::thread_pools::blocking(move || provide_network(&creator, &DockerNetworkId::new("n1"), blue))
            .await
            .unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let dockerd = flaky_dockerd(Arc::clone(&asked));
        tokio::spawn(crate::host::http::unix::serve(listener, dockerd, 1024, std::future::pending()));
        let (docker, mut schedule) = (DockerDriver::new(control, &socket).unwrap(), RevivalSchedule::default());
        tell_containers(&docker, ["proxy", "job"].map(|id| json!({ "Id": id, "State": "exited" })));
        let mut now = Instant::now();
        for (is_ok, problems) in [(false, 0), (true, 1), (true, 0)] {
            assert_eq!(schedule.revive_due(&docker, now).await.is_ok(), is_ok);
            assert_eq!(docker.containers().ids_where(|record| record.restart_problem.is_some()).len(), problems);
            now = schedule.next().unwrap();
        }
        let count = |path: &str| asked.lock().unwrap().iter().filter(|asked| *asked == path).count();
        assert_eq!(["proxy/start", "job/json", "job/start"].map(count), [2, 1, 0]);
    }
}
