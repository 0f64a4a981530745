//! Restarts containers that dockerd failed to restore at its start. dockerd tries once, and gives up if vxmesh is down
//! or the swarm is slow to come up.

use hyper::Method;
use hyper::body::Bytes;

use super::api::DockerApiError;
use super::inspect::ContainerListItem;
use super::state::DockerDriver;

/// All stopped containers: `{"status":["exited"]}`.
const EXITED_CONTAINERS_PATH: &str = "/containers/json?all=true&filters=%7B%22status%22%3A%5B%22exited%22%5D%7D";

impl DockerDriver {
    /// Starts the containers on our networks that dockerd was to start, and could not.
    pub(super) async fn revive(&self) -> Result<(), DockerApiError> {
        for ContainerListItem { id } in self.api.get::<Vec<ContainerListItem>>(EXITED_CONTAINERS_PATH).await? {
            // Others may remove a container meanwhile.
            let Ok(container) = self.container(&id).await else { continue };
            let ours = container.networks().any(|id| self.find_network(id).is_some());
            if !ours || !container.failed_to_restart() {
                continue;
            }
            let name = container.name.trim_start_matches('/');
            let start = format!("/containers/{id}/start");
            match self.api.ask(Method::POST, &start, "", Bytes::new()).await {
                Ok(_) => {
                    tracing::info!("container {name} runs again; Docker could not start it before")
                }
                Err(e) => tracing::warn!("container {name} stays stopped; start it by hand: {e}"),
            }
        }
        Ok(())
    }
}
