//! Whether a container takes new clients. Services, DNS and the readers of Docker's API all go by this.

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::id::Id;

/// [`Tables::rotation`](crate::tables::Tables::rotation) decides it. Health is another question, since it counts in DNS
/// only for services: the members of a cluster such as etcd must find each other before they are healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rotation {
    Active,
    /// It finishes its requests. A name or a proxy's route keeps it only if nothing else is left.
    Draining,
    /// It has state, and its host has not been granted its names. They never lead to it.
    Standby,
}

/// What an endpoint's host says of its place in the rotation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationMarks {
    /// Its container has got its stop signal.
    pub is_stopping: bool,
    /// By `vxmesh endpoint drain`.
    pub is_drained: bool,
    /// The id of the [claim](crate::node::NameClaim) on which its names depend.
    pub claim: Option<Id>,
    /// Whether that claim does not give it its names. The record has them anyway, so rules and commands still find it.
    pub stands_by: bool,
}
