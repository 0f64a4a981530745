//! Lets our containers reach the ports that Docker itself publishes on this host, as every machine outside can.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::Protocol;

use super::api::DockerApiError;
use super::state::DockerDriver;
use crate::daemon::monitor::supervisor::Job;
use crate::engine::containers::nullable;
use crate::host::error::Error;
use crate::host::storage::engine_ports::EnginePorts;
use crate::host::thread_pools::blocking;

const HOST_PORTS_JOB: Job = Job::of_docker(
    "docker-ports",
    Duration::from_secs(5),
    "containers may be unable to reach ports published on Docker's bridges",
);
/// The events of many containers that start at once share one list.
const MAX_HOST_PORTS_DELAY: Duration = Duration::from_millis(300);
/// The delay, as a multiple of the time that the last list took. A short list comes before a script's next command.
const HOST_PORTS_DELAY_FACTOR: u32 = 4;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RunningContainer {
    #[serde(default, deserialize_with = "nullable")]
    ports: Vec<ListedPort>,
}

/// A port that is only exposed has no address, and no public port.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedPort {
    #[serde(rename = "IP", default)]
    ip: String,
    public_port: Option<u16>,
    #[serde(rename = "Type")]
    protocol: String,
}

impl ListedPort {
    fn on_host(&self) -> Option<(SocketAddr, Protocol)> {
        Some((SocketAddr::new(self.ip.parse::<IpAddr>().ok()?, self.public_port?), Protocol::named(&self.protocol)?))
    }
}

/// Follows dockerd until the runtime shuts down.
pub(super) async fn run(docker: Arc<DockerDriver>) {
    let mut job = docker.control.supervisor.runner(HOST_PORTS_JOB);
    loop {
        let began = Instant::now();
        job.run(sync_ports(&docker)).await;
        let delay = (began.elapsed() * HOST_PORTS_DELAY_FACTOR).min(MAX_HOST_PORTS_DELAY);

        loop {
            tokio::select! {
                () = docker.host_ports_changed.notified() => job.run_within(delay),
                () = job.pause() => break,
            }
        }
    }
}

async fn sync_ports(docker: &DockerDriver) -> Result<(), Error> {
    let listed: Vec<RunningContainer> = match docker.api.get("/containers/json").await {
        // With `live-restore`, the ports stay open.
        Err(DockerApiError::Away(..)) => return Ok(()),
        listed => listed.map_err(|e| Error::Failed(e.to_string()))?,
    };
    let ports = listed.iter().flat_map(|container| &container.ports).filter_map(ListedPort::on_host).into_set();
    let control = docker.control.clone();
    blocking(move || control.open_engine_ports(EnginePorts(ports))).await
}
