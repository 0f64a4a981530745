//! The Docker network plug-in: libnetwork's remote network driver and IPAM driver, for Swarm and for standalone
//! dockerd.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`api`] | a client of the Docker Engine API |
//! | [`proxy`] | the Docker API proxy, on which `overlay` means vxmesh |
//! | `state` | what the handlers and tasks share |
//! | `paths`, `sockets` | where dockerd finds the plug-in, and the listeners there |
//! | `context` | the process in front of the proxy, which outlives the daemon |
//! | `context_socket` | starts and supervises that process |
//! | `helper` | what runs in the root helper of a daemon with `--user` |
//! | `call_filter`, `allowed_calls` | passes that daemon's calls on to dockerd; the list of those |
//! | `plugin` | the network driver: handles dockerd's calls |
//! | `messages` | their request bodies |
//! | `replies` | the form of replies, and those that never change |
//! | [`relay`] | the managed plug-in's process, which relays calls to the daemon |
//! | [`install`] | `vxmesh install docker` |
//! | `ids` | Docker's ids, and ours for its objects |
//! | `options` | the options of networks |
//! | `ipam`, `pending_pools` | the IPAM driver, for standalone Docker; the subnets that it has promised |
//! | `standalone` | reconciles networks with a standalone dockerd |
//! | `network_list` | what dockerd lists of those networks |
//! | `adoption` | binds a network that dockerd creates again to the one that the cluster has kept |
//! | `network_settings` | whether an older network of the same name can stand in for a new one |
//! | `containers` | this host's containers: their records, names, services and labels |
//! | `summary` | what readers may learn of a container |
//! | `readers` | the read-only part of Docker's API, with the containers of all hosts |
//! | `bridge` | decides who gets Docker's bridge |
//! | `join_candidates` | foresees whether a container with rules may be the one that joins |
//! | `plain_containers` | recognizes containers without rules at Join, so that they keep Docker's bridge |
//! | `label_report` | the containers whose labels are compared with what is in force |
//! | `inspect` | what dockerd reports about one container |
//! | `revive` | restarts containers that dockerd has given up |
//! | `swarm_role` | whether this host is a Swarm manager, or the leader |
//! | `swarm` | mirrors Swarm's networks and services into the cluster |
//! | `host_ports` | opens the ports that Docker's bridges publish to our containers |
//! | `problems` | what is wrong between dockerd and the daemon |
//! | `end_state` | compares containers and networks with what they should be, and repairs them |
//! | `lost_endpoints` | containers that dockerd has taken off their networks |
//! | `user_chain` | firewall rules in DOCKER-USER that miss our ports |
//! | `old_overlays` | networks of services that stay on Docker's own driver |
//!
//! dockerd holds locks during many plug-in calls, and answers no API request about the container meanwhile. A handler
//! therefore asks dockerd only for lists, which need none of these locks. Background tasks fetch the missing details
//! afterwards.

mod adoption;
mod allowed_calls;
pub mod api;
mod bridge;
mod call_filter;
mod containers;
pub(crate) mod context;
mod context_socket;
mod end_state;
pub(crate) mod helper;
mod host_ports;
mod ids;
mod inspect;
pub mod install;
mod ipam;
mod join_candidates;
mod label_report;
mod lost_endpoints;
mod messages;
mod network_list;
mod network_settings;
mod old_overlays;
mod options;
mod paths;
mod pending_pools;
mod plain_containers;
mod plugin;
mod problems;
pub mod proxy;
mod readers;
pub mod relay;
mod replies;
mod revive;
mod sockets;
mod standalone;
mod state;
mod summary;
mod swarm;
mod swarm_role;
#[cfg(test)]
mod testing;
pub(crate) mod user_chain;

use std::path::Path;
use std::sync::Arc;

use self::containers::tracker::TrackerInput;
use self::state::DockerDriver;
#[cfg(test)]
pub(super) use self::swarm::tests::cluster as swarm_testing;
use crate::daemon::Control;
use crate::host::Error;

/// The plug-in, which starts in two steps. Call its methods inside the tokio runtime.
pub(super) struct DockerPlugin {
    driver: Arc<DockerDriver>,
}

impl DockerPlugin {
    /// Begins to read the containers' names from the dockerd at `socket`, and changes nothing yet.
    pub(super) fn prepare(control: Arc<Control>, socket: &Path) -> Result<DockerPlugin, Error> {
        let driver = Arc::new(DockerDriver::new(control, socket)?);
        tokio::spawn(containers::follow::run(driver.clone()));
        Ok(DockerPlugin { driver })
    }

    /// Binds the plug-in's sockets, and spawns the other background tasks. Call this after the restore.
    pub(super) fn start(&self) {
        sockets::serve(&self.driver);
        _ = self.driver.control.docker_namesake_lookup.set(network_list::look_up_namesake);
        self.driver.tell(TrackerInput::Restored);
        start_jobs(self.driver.clone());
    }
}

fn start_jobs(docker: Arc<DockerDriver>) {
    tokio::spawn(join_candidates::follow_parked_rules(docker.clone()));
    tokio::spawn(standalone::run(docker.clone()));
    tokio::spawn(problems::run(docker.clone()));
    tokio::spawn(host_ports::run(docker.clone()));
    tokio::spawn(revive::run(docker.clone()));
    tokio::spawn(readers::run(docker.clone()));
    tokio::spawn(swarm::run(docker));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::monitor::supervisor::testing::JobFault;

    /// There is no dockerd, which explains the jobs' problems, so `status` would hide them.
    #[tokio::test]
    #[ignore = "takes seconds"]
    async fn each_job_that_fails_or_hangs_is_a_problem() {
        let dir = tempfile::tempdir().unwrap();
        let (control, _events) = crate::daemon::tests::control(dir.path());
        let plugin = DockerPlugin::prepare(control.clone(), &dir.path().join("docker.sock")).unwrap();
        start_jobs(plugin.driver.clone());
        tokio::task::yield_now().await;
        for (fault, count) in [(JobFault::Fails, 8), (JobFault::Hangs, 6)] {
            let jobs = control.supervisor.watched_for(fault);
            assert_eq!(jobs.len(), count, "{jobs:?}");
            control.supervisor.check_named(fault, &jobs, || control.supervisor.troubled()).await;
        }
    }
}
