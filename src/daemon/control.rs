//! [`Control`], which owns the daemon's components.

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;

use super::components::cpu_shortage::CpuShortage;
use super::components::dns::ContainerDns;
use super::components::drain::Drains;
use super::components::edge::EdgeSupervisor;
use super::components::observer::TrafficObserver;
use super::components::reattach::Reattacher;
use super::components::sandboxes::SandboxVisitor;
use super::shared::container_message::ContainerMessage;
use super::shared::state::DaemonShared;
use crate::host::config::ciphers::CipherRanking;
use crate::host::config::user_dirs::UserDirs;
use crate::host::dns::EngineNames;
use crate::host::error::Error;
use crate::host::sandbox::netns_paths::NetnsPaths;

/// Asks the dockerd at a socket for the driver of its own network with a name, if it has one. Docker's API belongs to a
/// higher layer, so the plug-in provides this function.
pub(crate) type DockerNamesakeLookup = fn(PathBuf, String) -> BoxFuture<'static, Option<String>>;

/// The daemon as the API sees it. Its methods call the components, and never the reverse.
#[derive(Debug)]
pub struct Control {
    pub(super) shared: Arc<DaemonShared>,
    pub(super) edge: EdgeSupervisor,
    pub(super) container_dns: ContainerDns,
    pub(super) sandboxes: SandboxVisitor,
    pub(super) reattacher: Reattacher,
    pub(super) drains: Drains,
    pub(super) observer: Arc<TrafficObserver>,
    pub(super) cpu_shortage: Arc<CpuShortage>,
    pub(super) netns_paths: NetnsPaths,
    /// The ciphers that this host can use.
    pub(super) cipher_ranking: CipherRanking,
    /// Held while `network verify` runs, because two runs would receive each other's frames.
    pub(super) verifying: Mutex<()>,
    /// Held while `apply` runs, because two runs would both create what is missing.
    pub(super) applying: Mutex<()>,
    pub(crate) docker_namesake_lookup: OnceLock<DockerNamesakeLookup>,
    /// Leads to the Docker plug-in, once that has started.
    pub(super) container_messages: OnceLock<mpsc::Sender<ContainerMessage>>,
}

impl Control {
    /// Creates the components, and loads the stored records into the tables.
    pub(super) fn new(shared: Arc<DaemonShared>, cipher_ranking: CipherRanking) -> Result<Control, Error> {
        let runtime_dirs = UserDirs::find().map(|user| user.runtime).unwrap_or_default();
        let control = Control {
            edge: EdgeSupervisor::new(shared.clone()),
            container_dns: ContainerDns::new(shared.clone()),
            sandboxes: SandboxVisitor::new(shared.clone()),
            reattacher: Reattacher::open(shared.clone())?,
            drains: Drains::new(shared.clone()),
            observer: Arc::new(TrafficObserver::new(shared.clone())?),
            cpu_shortage: Arc::default(),
            netns_paths: NetnsPaths::open(&shared.options.data_dir, shared.own.id(), runtime_dirs),
            shared,
            cipher_ranking,
            verifying: Mutex::default(),
            applying: Mutex::default(),
            docker_namesake_lookup: OnceLock::new(),
            container_messages: OnceLock::new(),
        };
        control.change(|state| {
            state.journal.rewrite_all_entries();
            if control.upgrade_time.is_some_and(|upgrade| upgrade.is_now) {
                state.node.forget_rotation(control.now());
            }
            state.node.rebuild_tables(control.now());
            state.node.release_incomplete();
            state.restore_served();
            Ok(())
        })?;
        Ok(control)
    }

    /// What the resolver knows of the names on Docker's own networks.
    pub(crate) fn engine_names(&self) -> &EngineNames {
        &self.dns.service.engine_names
    }
}

/// Nearly every command reads or changes the shared state.
impl Deref for Control {
    type Target = DaemonShared;

    fn deref(&self) -> &DaemonShared {
        &self.shared
    }
}
