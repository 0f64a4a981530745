//! The Docker network plug-in: libnetwork's remote network driver and IPAM driver, for Swarm and for standalone
//! dockerd.
//!
//! | module | what it does |
//! | --- | --- |
//! | [`driver`] | answers dockerd's calls |
//! | `containers` | follows this host's containers, and tells the cluster their names, services and labels |
//! | `networks` | keeps the networks without Swarm the same in dockerd and in the cluster |
//! | `swarm` | mirrors Swarm's networks and services into the cluster |
//! | `checks` | finds what is wrong, for `status` |
//! | `readers` | the read-only part of Docker's API, with the containers of all hosts |
//! | [`proxy`] | the Docker API proxy, on which `overlay` means vxmesh |
//! | `context` | the process in front of the proxy, which outlives the daemon |
//! | `privileged` | what runs in the root helper of a daemon with `--user` |
//! | [`install`] | `vxmesh install docker` |
//! | [`api`] | a client of the Docker Engine API |
//! | `state` | what the handlers and tasks share |
//! | `ids`, `paths` | Docker's ids, and ours for its objects; where dockerd finds the plug-in |

pub mod api;
pub(crate) mod checks;
mod containers;
pub(crate) mod context;
pub mod driver;
mod ids;
pub mod install;
mod networks;
mod paths;
pub(crate) mod privileged;
pub mod proxy;
mod readers;
mod state;
mod swarm;
#[cfg(test)]
mod testing;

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
        driver::sockets::serve(&self.driver);
        _ = self.driver.control.docker_namesake_lookup.set(networks::network_list::look_up_namesake);
        self.driver.tell(TrackerInput::Restored);
        start_jobs(self.driver.clone());
    }
}

fn start_jobs(docker: Arc<DockerDriver>) {
    tokio::spawn(driver::join_candidates::follow_parked_rules(docker.clone()));
    tokio::spawn(networks::standalone::run(docker.clone()));
    tokio::spawn(checks::problems::run(docker.clone()));
    tokio::spawn(containers::host_ports::run(docker.clone()));
    tokio::spawn(containers::revive::run(docker.clone()));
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
