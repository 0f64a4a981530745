//! dockerd's list of the running containers, which the periodic jobs share.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use serde::Deserialize;
use tokio::sync::OnceCell;
use vxmesh_controlplane::tables::Protocol;

use super::api::DockerApiError;
use super::ids::{ContainerId, DockerNetworkId};
use super::inspect::ContainerNetworkSettings;
use super::state::DockerDriver;
use crate::engine::containers::nullable;

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct RunningContainer {
    pub(super) id: ContainerId,
    #[serde(deserialize_with = "nullable")]
    names: Vec<String>,
    /// The list also has containers that are paused, or between two restarts.
    pub(super) state: String,
    #[serde(deserialize_with = "nullable")]
    pub(super) labels: BTreeMap<String, String>,
    pub(super) host_config: ListedHostConfig,
    #[serde(deserialize_with = "nullable")]
    pub(super) network_settings: ContainerNetworkSettings,
    #[serde(deserialize_with = "nullable")]
    ports: Vec<ListedPort>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ListedHostConfig {
    /// The network that the container was created on, or `container:NAME`.
    pub(super) network_mode: String,
}

/// A port that is only exposed has no address, and no public port.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ListedPort {
    #[serde(default)]
    private_port: u16,
    #[serde(rename = "IP", default)]
    ip: String,
    public_port: Option<u16>,
    #[serde(rename = "Type")]
    protocol: String,
}

impl ListedPort {
    /// The port in the container.
    pub(super) fn target(&self) -> Option<(u16, Protocol)> {
        Some((self.private_port, Protocol::named(&self.protocol)?))
    }

    /// The host's socket at which Docker publishes it.
    pub(super) fn host_socket(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.ip.parse::<IpAddr>().ok()?, self.public_port?))
    }
}

/// A listed container also has a name below each container that links to it, such as `/web/db`.
pub(super) fn own_name(names: &[String]) -> Option<&str> {
    names.iter().map(|name| name.trim_start_matches('/')).find(|name| !name.contains('/'))
}

impl RunningContainer {
    pub(super) fn name(&self) -> &str {
        own_name(&self.names).unwrap_or(&self.id)
    }

    pub(super) fn networks(&self) -> impl Iterator<Item = &DockerNetworkId> {
        self.network_settings.networks.values().map(|joined| &joined.network)
    }

    pub(super) fn is_restarting(&self) -> bool {
        self.state == "restarting"
    }

    /// The host's sockets at which Docker publishes its ports.
    pub(super) fn published_ports(&self) -> impl Iterator<Item = (SocketAddr, Protocol)> {
        self.ports.iter().filter_map(|port| Some((port.host_socket()?, Protocol::named(&port.protocol)?)))
    }
}

impl DockerDriver {
    /// Asks dockerd for a new list. A periodic job uses [`RunningList`] instead.
    pub(super) async fn running_containers(&self) -> Result<Vec<RunningContainer>, DockerApiError> {
        self.api.get("/containers/json").await
    }
}

/// One request for the list.
struct ListRequest {
    asked_at: Instant,
    answer: OnceCell<Arc<[RunningContainer]>>,
}

impl ListRequest {
    fn has_restarting(&self) -> bool {
        self.answer.get().is_some_and(|listed| listed.iter().any(RunningContainer::is_restarting))
    }
}

/// The last request. Jobs that want the list while it is under way wait for the same answer.
#[derive(Clone, Default)]
pub(super) struct RunningList(Arc<Mutex<Option<Arc<ListRequest>>>>);

impl RunningList {
    /// The running containers. Asks dockerd only if the last list is no longer current. Keeps the lists polled while a
    /// container restarts, because dockerd sends no event when that fails and it gives the container up.
    pub(super) async fn get(&self, docker: &DockerDriver) -> Result<Arc<[RunningContainer]>, DockerApiError> {
        let was_restarting = self.last().as_ref().is_some_and(|previous| previous.has_restarting());
        let request = self.current_or_new_request(docker);
        let fetch = async || docker.running_containers().await.map(Arc::from);
        let listed = request.answer.get_or_try_init(fetch).await?.clone();

        // A container that has just stopped restarting may now be among the exited ones, so poll for that one too.
        if request.has_restarting() || was_restarting {
            docker.known().list_schedule.keep_polling(Instant::now());
        }
        Ok(listed)
    }

    fn current_or_new_request(&self, docker: &DockerDriver) -> Arc<ListRequest> {
        let mut last = self.last();
        last.take_if(|request| !docker.is_list_current(request.asked_at));
        last.get_or_insert_with(|| Arc::new(ListRequest { asked_at: Instant::now(), answer: OnceCell::new() })).clone()
    }

    fn last(&self) -> MutexGuard<'_, Option<Arc<ListRequest>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use axum::Router;

    use super::*;
    use crate::engine::docker::testing::driver_with_dockerd;

    #[tokio::test]
    async fn jobs_share_a_list_until_an_event_but_only_while_events_can_come() {
        static REQUESTS: AtomicUsize = AtomicUsize::new(0);
        let dockerd = Router::new().fallback(async |uri: axum::http::Uri| {
            REQUESTS.fetch_add(usize::from(uri.path().ends_with("/containers/json")), Relaxed);
            "[]"
        });
        let dir = tempfile::tempdir().unwrap();
        let (docker, list) = (driver_with_dockerd(dir.path(), dockerd), RunningList::default());
        let requests_of_two_jobs = async || {
            let (first, second) = tokio::join!(list.get(&docker), list.get(&docker));
            assert!(first.is_ok() && second.is_ok());
            REQUESTS.swap(0, Relaxed)
        };

        assert_eq!(requests_of_two_jobs().await, 2);

        docker.known().containers.match_list([]);
        assert_eq!(requests_of_two_jobs().await, 0);

        docker.known().list_schedule.outdate_lists(Instant::now());
        assert_eq!(requests_of_two_jobs().await, 1);
    }
}
