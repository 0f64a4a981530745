//! Inspects containers again whose inspection has failed, and makes a second error a problem.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::sleep;

use super::api::DockerApiError;
use super::container_records::InspectionState;
use super::ids::ContainerId;
use super::state::DockerDriver;
use crate::daemon::monitor::problem::codes;

const INSPECTION_RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl DockerDriver {
    /// Schedules another inspection of a container, unless the failure says that it was removed.
    pub(super) fn note_failed_inspection(&self, id: &ContainerId, failure: &DockerApiError) {
        tracing::debug!("cannot inspect container {id:.12}: {failure}");
        if matches!(failure, DockerApiError::Refused(404, _)) {
            return self.end_inspection_retries(id);
        }
        self.schedule_inspection(id);
    }

    /// Has a container inspected again, and then synced in the order of dockerd's events.
    pub(super) fn schedule_inspection(&self, id: &ContainerId) {
        self.update_record(id, |record| {
            if record.inspection == InspectionState::NoRetryNeeded {
                record.inspection = InspectionState::FailedOnce;
            }
        });
    }

    /// Also ends the container's problem in `status`.
    pub(super) fn end_inspection_retries(&self, id: &ContainerId) {
        self.update_record(id, |record| record.inspection = InspectionState::NoRetryNeeded);
    }

    /// Retries failed inspections at intervals, and sends the ids of those that succeed to `readable`, until that is
    /// closed. It runs beside the handling of events, so that an inspection that hangs delays no event.
    pub(super) async fn retry_inspections(&self, readable: mpsc::Sender<ContainerId>) {
        let retries = async {
            loop {
                sleep(INSPECTION_RETRY_INTERVAL).await;
                for id in self.inspect_again().await {
                    _ = readable.send(id).await;
                }
            }
        };
        tokio::select! {
            () = readable.closed() => {}
            () = retries => {}
        }
    }

    /// Inspects the containers whose inspection has failed before, and returns those for which it succeeds now. A
    /// second error from dockerd is a problem, unless the container has stopped, was removed, or is on none of our
    /// networks.
    async fn inspect_again(&self) -> Vec<ContainerId> {
        let failed = self.known().containers.ids_where(|record| record.inspection != InspectionState::NoRetryNeeded);
        if failed.is_empty() {
            return Vec::new();
        }

        // Without an inspection, only the list has their names and networks. If it fails too, another job reports that.
        let Ok(mut running) = self.running_containers().await else { return Vec::new() };
        running.retain(|container| container.networks().any(|network| self.find_network(network).is_some()));

        let mut readable = Vec::new();
        for id in failed {
            let Some(listed) = running.iter().find(|container| container.id == id) else {
                self.end_inspection_retries(&id);
                continue;
            };

            match self.container(&id).await {
                // Its retries end once the task of the events has synced it.
                Ok(_) => readable.push(id),
                Err(DockerApiError::Refused(404, _)) => self.end_inspection_retries(&id),
                // dockerd answers no inspection during a `docker cp` or a slow start, which may take any time.
                Err(DockerApiError::Away(..)) => {}
                Err(e) => {
                    let problem = codes::container_unreadable(listed.name(), e);
                    self.update_record(&id, |record| record.inspection = InspectionState::FailedAgain(problem));
                }
            }
        }
        readable
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::http::{StatusCode, Uri};
    use serde_json::json;

    use super::*;
    use crate::engine::docker::testing::{add_network, driver_with_dockerd, shorten_timeout};

    #[tokio::test]
    async fn only_a_container_with_an_endpoint_that_is_unreadable_twice_is_a_problem() {
        let running = [("broken", "ours"), ("bridged", "bridge"), ("removed", "ours"), ("fixed", "ours")];
        let dockerd = Router::new().fallback(async move |uri: Uri| {
            let listed = running.map(|(id, network)| {
                let networks = json!({ network: { "NetworkID": network, "EndpointID": id } });
                json!({ "Id": id, "Names": [format!("/{id}")], "NetworkSettings": { "Networks": networks } })
            });
            let fixed = json!({
                "Id": "fixed", "Name": "/fixed", "State": { "Running": true }, "Config": {}, "NetworkSettings": {},
            });
            match uri.path() {
                path if path.ends_with("/containers/json") => (StatusCode::OK, json!(listed).to_string()),
                path if path.ends_with("/fixed/json") => (StatusCode::OK, fixed.to_string()),
                path if path.ends_with("/removed/json") => (StatusCode::NOT_FOUND, String::new()),
                path if path.ends_with("/json") => (StatusCode::INTERNAL_SERVER_ERROR, "layer is missing".to_owned()),
                _ => (StatusCode::OK, String::new()),
            }
        });
        let dir = tempfile::tempdir().unwrap();
        let docker = driver_with_dockerd(dir.path(), dockerd);
        add_network(&docker, "ours");
        let problems =
            || Vec::from_iter(docker.known().containers.records().filter_map(|it| it.inspection.problem().cloned()));

        for id in ["broken", "bridged", "exited"].map(ContainerId::new) {
            assert!(docker.sync_container(&id).await.is_none());
        }
        for id in ["removed", "fixed"].map(ContainerId::new) {
            docker.known().containers.add(&id);
            docker.note_failed_inspection(&id, &DockerApiError::Refused(500, "busy".to_owned()));
        }
        assert_eq!(problems(), []);

        assert_eq!(docker.inspect_again().await, [ContainerId::new("fixed")]);
        assert_eq!(problems(), [codes::container_unreadable("broken", "Docker says: layer is missing")]);
    }

    #[tokio::test]
    async fn an_inspection_that_only_times_out_is_repeated_and_no_problem() {
        let dockerd = Router::new().fallback(async |uri: Uri| {
            let networks = json!({ "ours": { "NetworkID": "ours", "EndpointID": "e" } });
            if uri.path().ends_with("/locked/json") {
                std::future::pending::<()>().await;
            }
            json!([{ "Id": "locked", "NetworkSettings": { "Networks": networks } }]).to_string()
        });
        let dir = tempfile::tempdir().unwrap();
        let mut docker = driver_with_dockerd(dir.path(), dockerd);
        shorten_timeout(&mut docker);
        add_network(&docker, "ours");
        let id = ContainerId::new("locked");
        docker.known().containers.add(&id);
        docker.schedule_inspection(&id);

        assert_eq!(docker.inspect_again().await, []);

        assert_eq!(docker.known().containers.get(&id).unwrap().inspection, InspectionState::FailedOnce);
    }
}
