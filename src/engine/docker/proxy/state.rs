//! What all calls of the proxy share.

use std::path::Path;

use super::containers::{ContainerPortCache, FindContainerPorts};
use super::dockerd::DockerdUpstream;
use super::mounts::SocketMounts;
use crate::engine::docker::networks::network_settings::NetworkSettings;

/// Returns [`NetworkSettings::refusal`].
type CheckNetwork = dyn Fn(&NetworkSettings) -> Option<String> + Send + Sync;

/// How the proxy asks the daemon, which is another process with `--user`.
pub(in crate::engine::docker) struct DaemonLookups {
    pub(in crate::engine::docker) find_ports: Box<FindContainerPorts>,
    pub(in crate::engine::docker) check_network: Box<CheckNetwork>,
}

pub(crate) struct DockerProxy {
    pub(super) dockerd: DockerdUpstream,
    pub(super) containers: ContainerPortCache,
    pub(super) mounts: SocketMounts,
    pub(super) check_network: Box<CheckNetwork>,
}

impl DockerProxy {
    /// `dockerd` and `context` are the paths of the two sockets.
    pub(in crate::engine::docker) fn new(dockerd: &Path, context: Option<&Path>, daemon: DaemonLookups) -> DockerProxy {
        DockerProxy {
            dockerd: DockerdUpstream::new(dockerd.to_owned()),
            containers: ContainerPortCache::new(daemon.find_ports),
            check_network: daemon.check_network,
            mounts: SocketMounts::new(dockerd, context),
        }
    }
}
