//! Restarts containers that dockerd failed to restore at its start. dockerd tries once, and gives up if vxmesh is down
//! or the swarm is slow to come up.

use std::time::Duration;

use hyper::Method;
use hyper::body::Bytes;
use tokio::time::sleep;

use super::api::DockerApiError;
use super::inspect::ContainerListItem;
use super::state::DockerDriver;
use crate::daemon::problem::{ActiveProblem, codes};
use crate::daemon::supervisor::Backoff;

/// All stopped containers: `{"status":["exited"]}`.
const EXITED_CONTAINERS_PATH: &str = "/containers/json?all=true&filters=%7B%22status%22%3A%5B%22exited%22%5D%7D";
/// As that of Docker's own restart policies.
const REVIVAL_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

impl DockerDriver {
    /// Starts the containers on our networks that dockerd was to start, and could not. Goes on for as long as one lacks
    /// its network: after an attachment to a Swarm network has timed out, dockerd always fails the next one too.
    pub(super) async fn revive(&self) -> Result<(), DockerApiError> {
        let exited = self.api.get::<Vec<ContainerListItem>>(EXITED_CONTAINERS_PATH).await?;
        let mut stopped: Vec<String> = exited.into_iter().map(|container| container.id).collect();
        let mut backoff = REVIVAL_BACKOFF;
        loop {
            for id in std::mem::take(&mut stopped) {
                match self.start_given_up(&id).await {
                    Ok(()) => drop(self.known().stopped_containers.remove(&id)),
                    Err(problem) => {
                        self.known().stopped_containers.insert(id.clone(), problem);
                        stopped.push(id);
                    }
                }
            }
            if stopped.is_empty() {
                return Ok(());
            }
            sleep(backoff.fail()).await;
        }
    }

    /// Starts a container if dockerd has given it up. Fails, with the problem, if it cannot get its network.
    async fn start_given_up(&self, id: &str) -> Result<(), ActiveProblem> {
        // Others may remove or start a container meanwhile.
        let Ok(container) = self.container(id).await else { return Ok(()) };
        let ours = container.networks().any(|id| self.find_network(id).is_some());
        if !ours || !container.failed_to_restart() {
            return Ok(());
        }
        let name = container.name.trim_start_matches('/');
        match self.api.ask(Method::POST, &format!("/containers/{id}/start"), "", Bytes::new()).await {
            Ok(_) => tracing::info!("container {name} runs again; Docker could not start it before"),
            // Docker has no error codes. All its errors of attachments, endpoints and drivers have this word.
            Err(DockerApiError::Refused(_, why)) if !why.contains("network") => {
                tracing::warn!("container {name} stays stopped; start it by hand: Docker says: {why}");
            }
            Err(e) => return Err(codes::container_stopped(name, e)),
        }
        Ok(())
    }
}
