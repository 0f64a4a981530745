//! Restarts containers that dockerd failed to restore at its start. dockerd tries once, and gives up if vxmesh is down
//! or the swarm is slow to come up.

use hyper::Method;
use hyper::body::Bytes;

use super::api::Failure;
use super::inspect::Listed;
use super::state::Docker;

/// All stopped containers: `{"status":["exited"]}`.
const STOPPED: &str = "/containers/json?all=true&filters=%7B%22status%22%3A%5B%22exited%22%5D%7D";

impl Docker {
    /// Starts the containers on our networks that dockerd was to start, and could not.
    pub(super) async fn revive(&self) -> Result<(), Failure> {
        for Listed { id } in self.api.get::<Vec<Listed>>(STOPPED).await? {
            // Others may remove a container meanwhile.
            let Ok(container) = self.container(&id).await else { continue };
            let ours = container.networks().any(|id| self.find_network(id).is_some());
            if !ours || !container.is_given_up() {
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
