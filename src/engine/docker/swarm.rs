//! Mirrors Swarm's services, virtual IPs and published ports into the cluster. Only the Swarm leader writes, so that no
//! host restores what another has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::Deserialize;
use tokio::time::timeout;

use super::api::DockerApiError;
use super::ids;
use super::proxy::{self, PUBLISH_LABEL};
use super::state::DockerDriver;
use crate::core::tables::{Id, Mode, Protocol, PublishMode, Published, ServiceCreate, ServiceRecord};
use crate::host::Error;
use crate::host::error::blocking;

/// The polling interval, for changes without an event.
const SWARM_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The polling interval during a rolling update. A task gets its signal two seconds after Swarm decides to stop it, and
/// no event announces that decision.
const SWARM_FAST_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long fast polling lasts after a change.
const SWARM_FAST_POLL_PERIOD: Duration = Duration::from_secs(20);
/// Tasks that are to stop: `{"desired-state":["shutdown","remove"]}`.
const STOPPING_TASKS_PATH: &str = "/tasks?filters=%7B%22desired-state%22%3A%5B%22shutdown%22%2C%22remove%22%5D%7D";
/// The most weights that a service's record can have.
const MAX_DRAINING_TASKS: usize = 64;
/// If the kernel has IPVS, dockerd's own routing mesh opens the ports of services.
const IP_VS: &str = "/proc/net/ip_vs";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmService {
    #[serde(rename = "ID")]
    id: String,
    created_at: String,
    spec: SwarmServiceSpec,
    #[serde(default)]
    endpoint: SwarmEndpoint,
    update_status: Option<SwarmUpdateStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmUpdateStatus {
    #[serde(default)]
    state: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmServiceSpec {
    name: String,
    labels: Option<BTreeMap<String, String>>,
    task_template: SwarmTaskTemplate,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmTaskTemplate {
    networks: Option<Vec<SwarmNetworkAttachment>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmNetworkAttachment {
    target: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmEndpoint {
    ports: Option<Vec<SwarmPortConfig>>,
    #[serde(rename = "VirtualIPs")]
    vips: Option<Vec<SwarmVirtualIp>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmPortConfig {
    #[serde(default)]
    protocol: Protocol,
    target_port: u16,
    #[serde(default)]
    published_port: u16,
    #[serde(default)]
    publish_mode: PublishMode,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmVirtualIp {
    #[serde(rename = "NetworkID")]
    network: String,
    #[serde(default)]
    addr: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmTask {
    #[serde(rename = "ServiceID", default)]
    service: String,
    status: SwarmTaskStatus,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmTaskStatus {
    state: String,
    container_status: Option<SwarmContainerStatus>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SwarmContainerStatus {
    #[serde(rename = "ContainerID", default)]
    container: String,
}

/// Follows Swarm until the runtime shuts down.
pub(super) async fn run(docker: Arc<DockerDriver>) {
    let mut busy_until = Instant::now();
    loop {
        let interval = if Instant::now() < busy_until { SWARM_FAST_POLL_INTERVAL } else { SWARM_POLL_INTERVAL };
        // Also without a change: an event may have been lost with a connection.
        if timeout(interval, docker.changed.notified()).await.is_ok() {
            busy_until = Instant::now() + SWARM_FAST_POLL_PERIOD;
        }
        match docker.follow_swarm().await {
            Ok(SwarmActivity::Changing) => busy_until = Instant::now() + SWARM_FAST_POLL_PERIOD,
            Ok(SwarmActivity::Quiet) => {}
            Err(e) => tracing::debug!("{e}"),
        }
    }
}

/// Whether an update is in progress.
enum SwarmActivity {
    Changing,
    Quiet,
}

impl DockerDriver {
    async fn follow_swarm(&self) -> Result<SwarmActivity, DockerApiError> {
        if !self.is_leader().await? {
            self.known().network_problems.clear();
            self.known().service_problems.clear();
            return Ok(SwarmActivity::Quiet);
        }
        self.follow_networks().await?;
        let tasks: Vec<SwarmTask> = self.api.get(STOPPING_TASKS_PATH).await?;
        let stopping: Vec<&SwarmTask> = tasks.iter().filter(|t| t.status.state == "running").collect();
        let mut progress = SwarmActivity::Quiet;
        let mut listed = BTreeSet::new();
        let mut unbalanced = Vec::new();
        for record in self.api.get::<Vec<SwarmService>>("/services").await? {
            if record.is_changing() || stopping.iter().any(|task| task.service == record.id) {
                progress = SwarmActivity::Changing;
            }
            if let Err(e) = self.sync_service(&record, &stopping).await {
                let problem = format!("service {} of Docker is not balanced: {e}", record.spec.name);
                if !self.known().service_problems.contains(&problem) {
                    tracing::warn!("{problem}");
                }
                unbalanced.push(problem);
            }
            listed.insert(ids::service(&record.id));
        }
        self.known().service_problems = unbalanced;
        let control = self.control.clone();
        let removed = blocking(move || -> Result<(), Error> {
            let names = control.service_names().into_iter();
            let mut gone = names.filter(|(id, _)| ids::is_service(id) && !listed.contains(id));
            gone.try_for_each(|(id, _)| control.remove_service(&id.to_string()))
        });
        if let Err(e) = removed.await {
            tracing::warn!("cannot delete a service that Docker has removed: {e}");
        }
        Ok(progress)
    }

    /// Writes a service into the cluster. Endpoints of tasks that are about to stop get weight 0, and so no new
    /// connections.
    async fn sync_service(&self, record: &SwarmService, stopping: &[&SwarmTask]) -> Result<(), Error> {
        let (mut service, vips) = self.service(record);
        if service.networks.is_empty() {
            if !self.control.service_names().iter().any(|(id, _)| *id == service.id) {
                return Ok(());
            }
            // The service may join a network again, and a removed record never comes back.
            service.published.clear();
        }
        let stopping = stopping.iter().filter(|task| task.service == record.id);
        let containers = stopping.filter_map(|task| task.status.container_status.as_ref());
        let endpoints = containers.flat_map(|status| self.control.endpoints_of_container(&status.container));
        service.weights = endpoints.take(MAX_DRAINING_TASKS).map(|endpoint| (endpoint, 0)).collect();
        let control = self.control.clone();
        blocking(move || control.provide_service(&service, &vips)).await
    }

    /// The service, and its virtual IPs by network.
    fn service(&self, record: &SwarmService) -> (ServiceRecord, BTreeMap<Id, BTreeSet<IpAddr>>) {
        let targets = record.spec.task_template.networks.iter().flatten();
        let mut networks: Vec<Id> = targets.filter_map(|to| self.find_network(&to.target)).collect();
        let mut vips: BTreeMap<Id, BTreeSet<IpAddr>> = BTreeMap::new();
        for vip in record.endpoint.vips.iter().flatten() {
            let network = self.find_network(&vip.network).filter(|id| networks.contains(id));
            if let (Some(id), Ok(net)) = (network, vip.addr.parse::<IpNet>()) {
                vips.entry(id).or_default().insert(net.addr());
            }
        }
        let (id, published) = (ids::service(&record.id), record.published());
        if !published.is_empty() {
            // Swarm moves a service to another network at once, and its containers one by one.
            for (network, old) in self.control.vips_with_backends(&id) {
                if !networks.contains(&network) {
                    networks.push(network);
                    vips.insert(network, old);
                }
            }
        }
        let request = ServiceCreate {
            name: record.spec.name.clone(),
            mode: if vips.is_empty() { Mode::Dnsrr } else { Mode::Vip },
            published,
            ..Default::default()
        };
        (request.record(id, record.created_at.clone(), networks), vips)
    }
}

impl SwarmService {
    fn is_changing(&self) -> bool {
        self.update_status
            .as_ref()
            .is_some_and(|status| matches!(status.state.as_str(), "updating" | "rollback_started"))
    }

    /// The routing mesh's ports, which all hosts open. Ports of mode `host` belong to endpoints.
    fn published(&self) -> Vec<Published> {
        let ports = self.endpoint.ports.iter().flatten().filter(|_| !Path::new(IP_VS).exists());
        let everywhere = ports.filter(|port| port.publish_mode == PublishMode::Ingress);
        let of_spec = everywhere.map(|port| {
            let published = Some(port.published_port).filter(|number| *number != 0);
            Published::new(published, port.target_port, port.protocol)
        });
        let label = self.spec.labels.as_ref().and_then(|labels| labels.get(PUBLISH_LABEL));
        let of_label = label.and_then(|label| proxy::published(label)).unwrap_or_default();
        of_spec.chain(of_label).collect()
    }
}
