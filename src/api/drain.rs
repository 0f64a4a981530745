//! `vxmesh endpoint drain`, and what the hosts tell each other for it.

use serde::{Deserialize, Serialize};
use vxmesh_controlplane::tables::Id;

use super::cluster::DirectConnections;
use super::traffic::MissingNode;

/// Containers to take out of rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ContainerDrain {
    /// The names or ids that their engine shows, or those of one of their endpoints.
    pub containers: Vec<String>,
    /// Seconds to wait for open connections; defaults to 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<u32>,
    /// Whether to drain a container that is the last ready replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// Drained containers to put back into rotation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ContainerUndrain {
    /// As in [`ContainerDrain::containers`].
    pub containers: Vec<String>,
}

/// The result of draining containers. They have no request under way if `direct`, `busy` and `missing` are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct DrainedContainers {
    /// Their names.
    pub containers: Vec<String>,
    /// The connections that are still open, from up to 16 clients per endpoint.
    pub direct: Vec<DirectConnections>,
    /// The names of those that still have connections through a virtual IP or a published port.
    pub busy: Vec<String>,
    /// Hosts that may still have connections to them.
    pub missing: Vec<MissingNode>,
    /// Clients that cannot be drained, one sentence for each kind.
    pub warnings: Vec<String>,
}

/// What a Docker container's host tells a drain about it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ContainerRole {
    /// On vxmesh's networks.
    pub(crate) endpoints: Vec<Id>,
    /// The same for replicas, by their labels.
    pub(crate) replica_set: u64,
    pub(crate) is_of_compose: bool,
    /// Whether it has labels of Traefik.
    pub(crate) has_routes: bool,
    pub(crate) is_healthy: bool,
    /// The names of its networks that are Docker's own.
    pub(crate) bridges: Vec<String>,
}

/// What the host of a reader of Docker's API tells a drain about it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ReaderState {
    pub(crate) endpoints: Vec<Id>,
    /// Whether it has had time to stop using the drained containers.
    pub(crate) has_moved_on: bool,
}
