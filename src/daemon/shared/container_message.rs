//! What another host says about Docker's containers, on its way to the Docker plug-in.

use tokio::sync::oneshot;
use vxmesh_controlplane::cluster::entry::NodeId;

use crate::api::container_list::{ContainerAnswer, ContainerQuery};

#[derive(Debug)]
pub(crate) enum ContainerMessage {
    /// The host asks for this host's containers.
    Query(NodeId, ContainerQuery, oneshot::Sender<ContainerAnswer>),
    /// The host's own containers have changed since it last answered.
    Changed(NodeId),
}
