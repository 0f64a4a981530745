//! What all calls of the proxy share.

use std::path::Path;

use super::containers::{ContainerPortCache, FindContainerPorts};
use super::dockerd::DockerdUpstream;
use super::mounts::SocketMounts;

pub(crate) struct DockerProxy {
    pub(super) dockerd: DockerdUpstream,
    pub(super) containers: ContainerPortCache,
    pub(super) mounts: SocketMounts,
}

impl DockerProxy {
    /// `dockerd` and `context` are the paths of the two sockets.
    pub(crate) fn new(dockerd: &Path, context: Option<&Path>, find: Box<FindContainerPorts>) -> DockerProxy {
        DockerProxy {
            dockerd: DockerdUpstream::new(dockerd.to_owned()),
            containers: ContainerPortCache::new(find),
            mounts: SocketMounts::new(dockerd, context),
        }
    }
}
