//! Mirrors Swarm's networks, services, virtual IPs and published ports into the cluster. Only the Swarm leader writes,
//! so that no host restores what another has changed.
//!
//! This file asks dockerd and carries out commands. `reconcile` decides, with `services`, `balancing` and
//! `target_ports`. `swarm_role` asks whether this host is the leader, and `old_overlays` finds the networks that stay
//! on Docker's own driver.

mod balancing;
mod objects;
pub(super) mod old_overlays;
mod reconcile;
mod services;
pub(super) mod swarm_role;
mod target_ports;
#[cfg(test)]
pub(super) mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use vxmesh_controlplane::tables::AddressAllocator;

use self::objects::{SwarmNetwork, SwarmTask};
use self::reconcile::{ListedService, SwarmCommand, SwarmLists, SwarmPlan, SwarmReconciler, SwarmReport};
use self::services::WantedService;
use super::api::DockerApiError;
use super::state::{DockerDriver, provide_network};
use super::swarm::old_overlays::IP_VS;
use super::swarm::swarm_role::SwarmIdentity;
use crate::client::encode;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::host::Error;
use crate::host::thread_pools::blocking;

/// The polling interval, for changes without an event.
const SWARM_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The polling interval during a rolling update. A task gets its signal two seconds after Swarm decides to stop it, and
/// no event announces that decision.
const SWARM_FAST_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long fast polling lasts after a change.
const SWARM_FAST_POLL_PERIOD: Duration = Duration::from_secs(20);
const SWARM_JOB: Job =
    Job::of_docker("docker-swarm", SWARM_POLL_INTERVAL, "changes to Swarm networks and services do not reach vxmesh");
/// Tasks that are to stop, or have stopped: `{"desired-state":["shutdown","remove"]}`.
const STOPPING_TASKS_PATH: &str = "/tasks?filters=%7B%22desired-state%22%3A%5B%22shutdown%22%2C%22remove%22%5D%7D";

/// Follows Swarm until the runtime shuts down.
pub(super) async fn run(docker: Arc<DockerDriver>) {
    let mut job = docker.control.supervisor.runner(SWARM_JOB);
    let mut reconciler = SwarmReconciler::default();
    let mut busy_until = Instant::now();
    loop {
        tokio::select! {
            () = docker.swarm_changed.notified() => busy_until = Instant::now() + SWARM_FAST_POLL_PERIOD,
            // Also without a change: an event may have been lost with a connection.
            () = job.pause() => {}
        }
        job.run(async {
            if docker.sync_swarm(&mut reconciler).await? {
                busy_until = Instant::now() + SWARM_FAST_POLL_PERIOD;
            }
            Ok::<(), Error>(())
        })
        .await;
        // dockerd runs two programs for each `/info`, which a host without Swarm must not pay for after each change.
        if Instant::now() < busy_until && !docker.known().is_outside_swarm {
            job.run_within(SWARM_FAST_POLL_INTERVAL);
        }
    }
}

impl DockerDriver {
    /// Asks dockerd, and carries out what the reconciler plans. Returns whether a change is in progress.
    async fn sync_swarm(self: &Arc<Self>, reconciler: &mut SwarmReconciler) -> Result<bool, Error> {
        let asked = self.swarm_report().await;
        let report = asked.as_ref().unwrap_or(&SwarmReport::Unknown);
        self.known().is_outside_swarm = matches!(report, SwarmReport::NoSwarm);
        let plan = self.control.read_node(|node, now| reconciler.plan(now, report, node));
        if let SwarmReport::Leader(_, lists) = report {
            // A list that was read after FreeNetwork does not have the network any more.
            self.known().freed.retain(|id| lists.networks.iter().any(|network| network.id == *id));
        }
        // `problems` reports a dockerd that is away.
        asked.map(drop).or_else(DockerApiError::unless_away).map_err(|e| Error::Failed(e.to_string()))?;

        let SwarmPlan { commands, mut problems, is_changing } = plan;
        for command in commands {
            let docker = self.clone();
            problems.extend(blocking(move || docker.carry_out(command)).await?);
        }
        self.known().swarm_problems = problems;
        Ok(is_changing)
    }

    /// Asks dockerd for this host's role in Swarm. On the leader, the report also has Swarm's networks, services and
    /// tasks, because only the leader mirrors them into the vxmesh cluster.
    async fn swarm_report(&self) -> Result<SwarmReport, DockerApiError> {
        let info = self.swarm().await?;
        self.control.set_docker_balances_with_nftables(info.balances_with_nftables);
        self.control.set_docker_resolves_without_nat(self.api.is_before_docker_24());

        let reported_id = info.cluster.as_ref().map(|swarm| swarm.id.clone()).filter(|id| !id.is_empty());
        let is_manager = info.control_available;
        let swarm_id = match (info.local_node_state.as_str(), is_manager, reported_id) {
            ("inactive", ..) => return Ok(SwarmReport::NoSwarm),
            ("active", false, _) => return Ok(SwarmReport::Worker),
            (_, true, Some(id)) => id,
            // For example, dockerd is starting, or has lost its quorum.
            _ => return Ok(SwarmReport::Unknown),
        };
        if !self.is_leader(&info).await? {
            return Ok(SwarmReport::Follower(swarm_id));
        }
        Ok(SwarmReport::Leader(swarm_id, self.read_swarm_lists().await?))
    }

    /// Reads Swarm's networks and services from dockerd, and those tasks that mirroring them needs.
    async fn read_swarm_lists(&self) -> Result<SwarmLists, DockerApiError> {
        // If the kernel's IPVS is loaded, dockerd opens published ports itself. With nftables, it also tries that
        // without IPVS. vxmesh does not yield there, since the clients would then bypass the service's ingress rules.
        let has_ip_vs = Path::new(IP_VS).exists();
        let networks = self.api.get("/networks").await?;
        let stopping = self.api.get(STOPPING_TASKS_PATH).await?;
        let services: Vec<ListedService> =
            self.api.get::<Vec<Value>>("/services").await?.iter().map(ListedService::read).collect();
        // A swarm can have thousands of tasks, so read all only for services whose target ports have changed.
        let of_retargeted = self.tasks_of_retargeted(&services, has_ip_vs).await?;
        // Read the swarm's id last. If the host has moved to another swarm meanwhile, the reconciler ignores the lists.
        let swarm_after = self.api.get::<SwarmIdentity>("/swarm").await?.id;

        Ok(SwarmLists { networks, services, stopping, of_retargeted, swarm_after, has_ip_vs })
    }

    async fn tasks_of_retargeted(
        &self,
        services: &[ListedService],
        has_ip_vs: bool,
    ) -> Result<Vec<SwarmTask>, DockerApiError> {
        let ids: Vec<&str> = self.control.read_node(|node, _| {
            services.iter().filter_map(|service| service.id_if_retargeted(&node.tables, has_ip_vs)).collect()
        });
        if ids.is_empty() {
            return Ok(Vec::new());
        }

        let filters = encode(&json!({ "service": ids }).to_string());
        self.api.get(&format!("/tasks?filters={filters}")).await
    }

    /// A failure that concerns one network or service is its problem, and stops no other command. Blocks.
    fn carry_out(&self, command: SwarmCommand) -> Result<Option<ActiveProblem>, Error> {
        let control = &self.control;
        Ok(match command {
            SwarmCommand::Announce(swarm) => control.set_managed_swarm(swarm).map(|()| None)?,
            SwarmCommand::RemoveService(id, name) => {
                control.drop_service(&id, &name).err().map(|e| codes::swarm_service_stays(name, e))
            }
            SwarmCommand::DropNetwork(id, name) => {
                control.drop_network(&id).err().map(|e| codes::swarm_network_stays(name, e))
            }
            SwarmCommand::ProvideNetwork(network, swarm) => {
                let failure = self.provide_listed_network(&network, &swarm).err();
                failure.map(|why| match self.find_network(&network.id) {
                    Some(_) => codes::swarm_network_misnamed(&network.name, why),
                    None => self.refusal_problem(&network, &why),
                })
            }
            SwarmCommand::ProvideService(wanted) => {
                self.provide_service(&wanted).map(|fault| codes::swarm_service_fault(&wanted.record.name, fault))
            }
        })
    }

    /// Mirrors a network that Swarm has listed into the cluster: creates its record if it is missing, notes that it
    /// belongs to `swarm`, and updates it. A network that Swarm has freed meanwhile is dropped instead.
    fn provide_listed_network(&self, network: &SwarmNetwork, swarm: &str) -> Result<(), Error> {
        let id = match self.find_network(&network.id) {
            Some(id) => id,
            None if self.is_freed(network) => return Ok(()),
            None => {
                let id = provide_network(&self.control, &network.id, network.as_new())?.id;
                if self.find_network(&network.id).is_some() {
                    // Reconcile with Swarm once more, since this round has planned the services without the network.
                    self.swarm_changed.notify_one();
                }
                id
            }
        };

        // Swarm may have removed the network since its list was read. The subnet must be free at once: Swarm gives it
        // to the next network, and retries a refused one only much later.
        if self.is_freed(network) {
            return self.control.drop_network(&id);
        }

        // Record the swarm first, since the update below fails if another swarm's network has the same name.
        self.control.set_swarm_of_network(&id, swarm)?;
        self.control.revise_network(&id, |record| network.revise(record))
    }

    /// The problem of a network that the cluster has refused. The error's own advice, to choose another subnet, does
    /// not help a user who has chosen none.
    fn refusal_problem(&self, network: &SwarmNetwork, why: &Error) -> ActiveProblem {
        let mut others = self.control.all_networks();
        others.retain(|other| other.allocator == AddressAllocator::Vxmesh);
        for subnet in network.as_new().subnets {
            for other in &others {
                if other.pools.iter().any(|pool| pool.net.contains(&subnet) || subnet.contains(&pool.net)) {
                    return codes::swarm_subnet_taken(&network.name, subnet, &other.name);
                }
            }
        }
        codes::swarm_network_refused(&network.name, why)
    }

    fn is_freed(&self, network: &SwarmNetwork) -> bool {
        self.known().freed.contains(&network.id)
    }

    /// Returns what is wrong with the service, as the end of a sentence.
    fn provide_service(&self, wanted: &WantedService) -> Option<String> {
        let why = self.control.provide_service(&wanted.record, &wanted.vips).err()?;

        // A port that is refused must not cost the service its virtual IP, nor the ports that it has.
        let fewer = self.control.read_node(|node, _| wanted.without_new_ports(&node.tables));
        let is_balanced = fewer.is_some_and(|fewer| self.control.provide_service(&fewer.record, &fewer.vips).is_ok());
        Some(format!("{}: {why}", if is_balanced { "has ports that cannot be opened" } else { "is not load-balanced" }))
    }
}
