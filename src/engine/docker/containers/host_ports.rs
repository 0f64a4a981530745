//! Lets our containers reach the ports that Docker itself publishes on this host, as every machine outside can. Also
//! finds the containers from which those ports hide the addresses of IPv6 clients.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::policy::is_public;

use super::inspect::ContainerInspect;
use crate::daemon::endpoints::engine::bridge_subnet::GATEWAY_BRIDGE;
use crate::daemon::monitor::supervisor::Job;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::ids::{self, DockerNetworkId};
use crate::engine::docker::state::DockerDriver;
use crate::host::error::Error;
use crate::host::storage::engine_ports::EnginePorts;
use crate::host::thread_pools::blocking;

const HOST_PORTS_JOB: Job = Job::of_docker(
    "docker-ports",
    Duration::from_secs(5),
    "containers may be unable to reach ports published on Docker's bridges",
);
/// Containers that start at once share one round. It is short, so that the round comes before a script's next command.
const HOST_PORTS_DELAY: Duration = Duration::from_millis(10);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedNetwork {
    id: DockerNetworkId,
    name: String,
    internal: bool,
    #[serde(rename = "EnableIPv6")]
    has_ipv6: bool,
}

/// Whether a container has a port at a public IPv6 address, or at all IPv6 addresses.
fn publishes_for_ipv6(container: &ContainerInspect) -> bool {
    let mut addresses = container.published_ports().into_iter().map(|(at, _)| at.ip());
    addresses.any(|ip| ip.is_ipv6() && (ip.is_unspecified() || is_public(ip)))
}

/// Follows the containers until the runtime shuts down.
pub(crate) async fn run(docker: Arc<DockerDriver>) {
    let mut job = docker.control.supervisor.runner(HOST_PORTS_JOB);
    loop {
        job.run(sync_ports(&docker)).await;
        loop {
            tokio::select! {
                () = docker.host_ports_changed.notified() => job.run_within(HOST_PORTS_DELAY),
                () = job.pause() => break,
            }
        }
    }
}

async fn sync_ports(docker: &DockerDriver) -> Result<(), Error> {
    // With `live-restore`, the ports stay open while dockerd is away.
    let Some(running) = docker.containers().running() else { return Ok(()) };
    let ports = running.iter().flat_map(|container| container.published_ports()).into_set();
    let control = docker.control.clone();
    blocking(move || control.open_engine_ports(EnginePorts(ports))).await?;

    for container in &running {
        docker.record_addresses_on_other_drivers(container).await?;
    }

    let containers = containers_with_hidden_clients(docker, &running).await?;
    docker.control.set_containers_with_hidden_clients(containers);
    Ok(())
}

impl DockerDriver {
    /// Gives each of a container's endpoints the addresses that it has on other drivers' networks with a gateway.
    pub(super) async fn record_addresses_on_other_drivers(&self, container: &ContainerInspect) -> Result<(), Error> {
        if self.lacks_network_kinds(container) {
            self.list_internal_networks().await;
        }

        let joined = container.network_settings.networks.values();
        let (ours, mut others): (Vec<_>, Vec<_>) = joined.partition(|it| self.find_network(&it.network).is_some());
        others.retain(|joined| self.known().is_internal.get(&joined.network) != Some(&true));
        let addresses = others.iter().flat_map(|joined| [&joined.ipv4, &joined.ipv6]);
        let addresses: Vec<IpAddr> = addresses.filter_map(|address| address.parse().ok()).collect();

        for endpoint in ours.iter().map(|joined| ids::endpoint(&joined.endpoint)) {
            if self.control.has_outdated_addresses_on_other_drivers(&endpoint, &addresses) {
                let (control, addresses) = (self.control.clone(), addresses.clone());
                blocking(move || {
                    control.set_addresses_on_other_drivers(&endpoint, addresses);
                    Ok(())
                })
                .await?;
            }
        }
        Ok(())
    }
}

/// The names of the plain containers on dual-stack networks that see IPv6 clients as the bridge's gateway, by their
/// endpoints there. docker-proxy forwards those clients by IPv4, because the bridge has no IPv6.
async fn containers_with_hidden_clients(
    docker: &DockerDriver,
    running: &[Arc<ContainerInspect>],
) -> Result<BTreeMap<Id, String>, Error> {
    let mut candidates = Vec::new();
    for container in running.iter().filter(|container| publishes_for_ipv6(container)) {
        let mut endpoints = container.network_settings.networks.values().map(|joined| ids::endpoint(&joined.endpoint));
        if let Some(endpoint) = endpoints.find(|id| docker.control.has_ipv6_beside_bridge(id)) {
            candidates.push((endpoint, container));
        }
    }

    let control = docker.control.clone();
    if candidates.is_empty() || !blocking(move || control.has_public_ipv6()).await? {
        return Ok(BTreeMap::new());
    }

    let networks: Vec<ListedNetwork> = match docker.api.get("/networks").await {
        Err(DockerApiError::Away(..)) => Vec::new(),
        networks => networks.map_err(|e| Error::Failed(e.to_string()))?,
    };
    // The user may have created the bridge with IPv6.
    if !networks.iter().any(|network| network.name == GATEWAY_BRIDGE && !network.has_ipv6) {
        return Ok(BTreeMap::new());
    }

    // A container with a gateway on another driver's network has its ports there, and a label would not move them.
    let foreign = networks.iter().filter(|network| !network.internal && docker.find_network(&network.id).is_none());
    let with_gateway = foreign.map(|network| &network.id).into_set();
    candidates.retain(|(_, container)| {
        container.network_settings.networks.values().all(|joined| !with_gateway.contains(&joined.network))
    });

    Ok(candidates.into_iter().map(|(endpoint, container)| (endpoint, container.name().to_owned())).into_map())
}
