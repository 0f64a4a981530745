//! Mirrors Swarm's services, virtual IPs and published ports into the cluster. Only the Swarm leader writes, so that no
//! host restores what another has changed.

mod objects;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;

use self::objects::{SwarmService, SwarmTask};
use super::api::DockerApiError;
use super::ids;
use super::proxy::PUBLISH_LABEL;
use super::state::DockerDriver;
use crate::core::compact::CollectBTree;
use crate::core::limits::abridge::abridge;
use crate::core::tables::{EngineServiceState, Id, MAX_NETWORK_ALIASES, Mode, ServiceCreate, ServiceRecord};
use crate::daemon::problem::{ActiveProblem, codes};
use crate::daemon::supervisor::Job;
use crate::engine::settings;
use crate::host::Error;
use crate::host::error::blocking;

/// The polling interval, for changes without an event.
const SWARM_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The polling interval during a rolling update. A task gets its signal two seconds after Swarm decides to stop it, and
/// no event announces that decision.
const SWARM_FAST_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long fast polling lasts after a change.
const SWARM_FAST_POLL_PERIOD: Duration = Duration::from_secs(20);
const SWARM_JOB: Job =
    Job::of_docker("docker-swarm", SWARM_POLL_INTERVAL, "changes of Swarm's networks and services do not reach vxmesh");
/// Tasks that are to stop, or have stopped: `{"desired-state":["shutdown","remove"]}`.
const STOPPING_TASKS_PATH: &str = "/tasks?filters=%7B%22desired-state%22%3A%5B%22shutdown%22%2C%22remove%22%5D%7D";
/// The most weights in a service's own entry, the only ones that hosts before version 0.3 know.
const MAX_DRAINING_IN_ENTRY: usize = 64;
/// The most further endpoints that drain. They take three quarters of their extension, and aliases the rest.
const MAX_DRAINING_IN_EXTENSION: usize = 1500;

/// Virtual IPs by network.
type ServiceVips = BTreeMap<Id, BTreeSet<IpAddr>>;

/// Follows Swarm until the runtime shuts down.
pub(super) async fn run(docker: Arc<DockerDriver>) {
    let mut job = docker.control.supervisor.runner(SWARM_JOB);
    let mut busy_until = Instant::now();
    loop {
        tokio::select! {
            () = docker.changed.notified() => busy_until = Instant::now() + SWARM_FAST_POLL_PERIOD,
            // Also without a change: an event may have been lost with a connection.
            () = job.pause() => {}
        }
        job.run(async {
            if let SwarmActivity::Changing = docker.follow_swarm().await? {
                busy_until = Instant::now() + SWARM_FAST_POLL_PERIOD;
            }
            Ok::<(), DockerApiError>(())
        })
        .await;
        if Instant::now() < busy_until {
            job.run_within(SWARM_FAST_POLL_INTERVAL);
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
        let is_leader = match self.is_leader().await {
            // `problems` reports a dockerd that is away.
            Err(DockerApiError::Away(..)) => false,
            asked => asked?,
        };
        if !is_leader {
            self.known().network_problems.clear();
            self.known().service_problems.clear();
            return Ok(SwarmActivity::Quiet);
        }
        self.follow_networks().await?;
        let tasks: Vec<SwarmTask> = self.api.get(STOPPING_TASKS_PATH).await?;
        let mut stopping: BTreeMap<&str, Vec<&SwarmTask>> = BTreeMap::new();
        tasks.iter().for_each(|task| stopping.entry(task.service.as_str()).or_default().push(task));
        let mut progress = SwarmActivity::Quiet;
        let mut listed = BTreeSet::new();
        let mut problems = Vec::new();
        // One by one, so that a service that cannot be read does not stop the others.
        for json in self.api.get::<Vec<Value>>("/services").await? {
            listed.insert(ids::service(json["ID"].as_str().unwrap_or_default()));
            let faults = match SwarmService::deserialize(&json) {
                Ok(record) => {
                    let stopping = stopping.get(record.id.as_str()).map_or(&[][..], Vec::as_slice);
                    if record.is_changing() || stopping.iter().any(|task| task.running_container().is_some()) {
                        progress = SwarmActivity::Changing;
                    }
                    self.sync_service(&record, stopping).await
                }
                Err(e) => vec![format!("is not balanced: Docker's description of it cannot be read: {e}")],
            };
            let labels = json["Spec"]["Labels"].as_object().into_iter().flat_map(|labels| labels.keys());
            let faults: Vec<String> = faults.into_iter().chain(settings::check_service_labels(labels).err()).collect();
            let name = json["Spec"]["Name"].as_str().unwrap_or_default();
            problems.extend(faults.iter().map(|fault| codes::swarm_service_fault(name, fault)));
        }
        problems.extend(self.remove_services_except(listed).await);
        self.known().service_problems = problems;
        Ok(progress)
    }

    /// Removes the services that Swarm no longer has. Returns the problems.
    async fn remove_services_except(&self, listed: BTreeSet<Id>) -> Vec<ActiveProblem> {
        let mut problems = Vec::new();
        for (id, name) in self.control.service_names() {
            let control = self.control.clone();
            if ids::is_service(&id)
                && !listed.contains(&id)
                && let Err(e) = blocking(move || control.remove_service(&id.to_string())).await
            {
                problems.push(codes::swarm_service_stays(name, e));
            }
        }
        problems
    }

    /// Writes a service into the cluster. `stopping` are its tasks that are to stop, or have stopped. Returns what is
    /// wrong with the service, as the ends of sentences.
    async fn sync_service(&self, record: &SwarmService, stopping: &[&SwarmTask]) -> Vec<String> {
        let (mut service, vips) = self.service(record);
        if service.networks.is_empty() {
            if !self.control.service_names().iter().any(|(id, _)| *id == service.id) {
                return Vec::new();
            }
            // The service may join a network again, and a removed record never comes back.
            service.published.clear();
        }
        let mut faults = Vec::from_iter(record.malformed_label().map(|label| {
            let label = abridge(label);
            format!("has no ports in its label {PUBLISH_LABEL}={label}: write it as in {PUBLISH_LABEL}=8080:80/tcp")
        }));
        service.engine.is_dormant =
            record.needs_no_tasks() || record.has_completed(stopping) && !self.control.has_backends(&service.id);
        let containers = stopping.iter().filter_map(|task| task.running_container()).into_set();
        let endpoints = self.control.backends_in(&service.id, &containers);
        faults.extend(drain(&mut service, &endpoints));
        if service.engine.aliases.values().any(|aliases| aliases.len() > MAX_NETWORK_ALIASES) {
            faults.push(format!("has all.ALIAS for {MAX_NETWORK_ALIASES} aliases on a network only: give it fewer"));
        }
        // Otherwise each poll would find that the tables differ.
        service.engine = if self.control.has_extensions() { service.engine.bounded() } else { Default::default() };
        let Err(why) = self.provide(service.clone(), vips.clone()).await else { return faults };
        // A port that is refused must not cost the service its virtual IP, nor the ports that it has.
        let (wanted, open) = (service.published.len(), self.control.ports_of_service(&service.id));
        service.published.retain(|port| open.contains(port));
        let is_balanced = service.published.len() < wanted && self.provide(service, vips).await.is_ok();
        faults.push(format!("{}: {why}", if is_balanced { "has ports that stay closed" } else { "is not balanced" }));
        faults
    }

    async fn provide(&self, service: ServiceRecord, vips: ServiceVips) -> Result<(), Error> {
        let control = self.control.clone();
        blocking(move || control.provide_service(&service, &vips)).await
    }

    fn service(&self, record: &SwarmService) -> (ServiceRecord, ServiceVips) {
        let (mut networks, mut engine) = (Vec::new(), EngineServiceState::default());
        for attachment in record.networks() {
            let Some(network) = self.find_network(&attachment.target) else {
                engine.has_foreign_networks = true;
                continue;
            };
            networks.push(network);
            let aliases = attachment.aliases.clone().filter(|aliases| !aliases.is_empty());
            engine.aliases.extend(aliases.map(|aliases| (network, aliases)));
        }
        let mut vips = ServiceVips::new();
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
        (ServiceRecord { engine, ..request.record(id, record.created_at.clone(), networks) }, vips)
    }
}

/// Gives the endpoints of tasks that are about to stop weight 0, and so no new connections. Returns the fault if they
/// are too many.
fn drain(service: &mut ServiceRecord, endpoints: &[Id]) -> Option<String> {
    let mut endpoints = endpoints.iter();
    service.weights = endpoints.by_ref().take(MAX_DRAINING_IN_ENTRY).map(|endpoint| (*endpoint, 0)).into_map();
    service.engine.stopping =
        endpoints.by_ref().take(MAX_DRAINING_IN_EXTENSION).map(EngineServiceState::key).into_set();
    let most = MAX_DRAINING_IN_ENTRY + MAX_DRAINING_IN_EXTENSION;
    endpoints.next().map(|_| {
        format!("stops over {most} endpoints at once, and the others get connections until their signal: stop fewer")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::balance::BackendHealth;
    use crate::core::cluster::entry::EntryBody;
    use crate::core::cluster::extensions::body;
    use crate::core::cluster::replica::MAX_ENTRY_LEN;
    use crate::core::tables::ServiceMembership;

    #[test]
    fn hundreds_of_tasks_drain_at_once_and_more_are_a_problem() {
        let endpoints: Vec<Id> = (0..2000).map(|n| ids::endpoint(&n.to_string())).collect();
        let request = ServiceCreate { name: "web".to_owned(), ..Default::default() };
        let mut service = request.record(ids::service("web"), String::new(), Vec::new());
        let ready = ServiceMembership { service: service.id, weight: 1, standing: BackendHealth::Ready };
        assert_eq!(drain(&mut service, &endpoints[..1500]), None);
        assert_eq!(service.entry().check(), Ok(()));
        assert!(endpoints.iter().enumerate().all(|(n, id)| service.can_use(id, &ready) == (n >= 1500)));
        assert!(drain(&mut service, &endpoints).unwrap().contains("over 1564 endpoints"));
        let EntryBody::Extension(bytes) = body(&service.engine) else { panic!("an extension has bytes") };
        assert!(bytes.len() < MAX_ENTRY_LEN * 3 / 4, "{}", bytes.len());
    }
}
