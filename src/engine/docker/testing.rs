//! A plug-in with a mock of dockerd, for unit tests.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use vxmesh_controlplane::tables::NewNetwork;

use super::ids::DockerNetworkId;
use super::state::{DockerDriver, provide_network};

pub(super) fn driver_with_dockerd(dir: &Path, dockerd: Router) -> Arc<DockerDriver> {
    let socket = dir.join("docker.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    tokio::spawn(crate::host::http::unix::serve(listener, dockerd, 1024, std::future::pending()));
    let (control, _events) = crate::daemon::tests::control(dir);
    Arc::new(DockerDriver::new(control, &socket).unwrap())
}

/// For a test whose dockerd leaves a request unanswered. Its result must not depend on the other requests' speed.
pub(super) fn shorten_timeout(docker: &mut Arc<DockerDriver>) {
    let api = &mut Arc::get_mut(docker).unwrap().api;
    *api = api.with_timeout(Duration::from_millis(200));
}

/// Creates a network of ours, whose id in Docker is its name.
pub(super) fn add_network(docker: &DockerDriver, name: &str) {
    let new = NewNetwork { name: name.to_owned(), ..NewNetwork::default() };
    let create = || provide_network(&docker.control, &DockerNetworkId::new(name), new).unwrap();
    // A command that blocks must not run on the runtime's thread.
    std::thread::scope(|scope| scope.spawn(create).join().unwrap());
}
