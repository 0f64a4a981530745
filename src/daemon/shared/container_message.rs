//! What another host says about Docker's containers, on its way to the Docker plug-in.

use std::collections::BTreeSet;

use tokio::sync::oneshot;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::tables::Id;

use crate::api::container_list::{ContainerAnswer, ContainerQuery};
use crate::api::drain::{ContainerRole, ReaderState};

#[derive(Debug)]
pub(crate) enum ContainerMessage {
    /// The host asks for this host's containers.
    Query(NodeId, ContainerQuery, oneshot::Sender<ContainerAnswer>),
    /// The host's own containers have changed since it last answered.
    Changed(NodeId),
    /// A drain asks for this host's containers on these networks.
    Roles(BTreeSet<Id>, oneshot::Sender<Vec<ContainerRole>>),
    /// A drain asks whether this host's readers have stopped using these endpoints.
    Readers(Vec<Id>, oneshot::Sender<Vec<ReaderState>>),
}
