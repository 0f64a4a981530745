//! A plug-in with a mock of dockerd, for unit tests.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use serde_json::Value;
use vxmesh_controlplane::tables::NewNetwork;

use super::containers::inspect::ContainerInspect;
use super::containers::list::{ContainerSelection, ListedContainer};
use super::containers::tracker::{TrackerAction, TrackerInput};
use super::ids::DockerNetworkId;
use super::state::{DockerDriver, provide_network};

pub(super) fn driver_with_dockerd(dir: &Path, dockerd: Router) -> Arc<DockerDriver> {
    let socket = dir.join("docker.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    tokio::spawn(crate::host::http::unix::serve(listener, dockerd, 1024, std::future::pending()));
    let (control, _events) = crate::daemon::tests::control(dir);
    Arc::new(DockerDriver::new(control, &socket).unwrap())
}

/// A container as a list with this entry describes it.
pub(super) fn listed(entry: Value) -> ContainerInspect {
    serde_json::from_value::<ListedContainer>(entry).unwrap().into()
}

/// Acts as if the daemon had just connected to a dockerd that lists these containers.
pub(super) fn tell_containers(docker: &DockerDriver, entries: impl IntoIterator<Item = Value>) {
    docker.tell(TrackerInput::Restored);
    docker.tell(TrackerInput::ConnectionLost);
    docker.tell(TrackerInput::Subscribed);
    tell_list(docker, entries);
}

/// Acts as if dockerd had just listed all its containers.
pub(super) fn tell_list(docker: &DockerDriver, entries: impl IntoIterator<Item = Value>) {
    let request = docker.containers().list_request(ContainerSelection::All, Instant::now());
    docker.tell(TrackerInput::Listed(request, Ok(entries.into_iter().map(listed).collect())));
}

/// Performs the tracker's actions until it has no more. Its lists get no answer, so that the test decides on those.
pub(super) async fn perform_actions(docker: &Arc<DockerDriver>) {
    loop {
        let mut actions = docker.take_actions();
        actions.retain(|action| !matches!(action, TrackerAction::List(_)));
        if actions.is_empty() {
            return;
        }
        for action in actions {
            docker.clone().perform(action).await;
        }
    }
}

/// Creates a network of ours, whose id in Docker is its name.
pub(super) fn add_network(docker: &DockerDriver, name: &str) {
    let new = NewNetwork { name: name.to_owned(), ..NewNetwork::default() };
    let create = || provide_network(&docker.control, &DockerNetworkId::new(name), new).unwrap();
    // A command that blocks must not run on the runtime's thread.
    std::thread::scope(|scope| scope.spawn(create).join().unwrap());
}
