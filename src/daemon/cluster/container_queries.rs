//! Passes queries about Docker's containers between other hosts and the Docker plug-in, which alone knows them.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use vxmesh_controlplane::cluster::entry::NodeId;

use crate::api::PeerQuery;
use crate::api::container_list::{ContainerAnswer, ContainerList, ContainerQuery};
use crate::daemon::Control;
use crate::daemon::shared::container_message::ContainerMessage;
use crate::host::error::Error;

const MAX_WAITING_MESSAGES: usize = 256;
/// A query holds one of the few permits for peers while it waits for the plug-in.
const PLUGIN_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

impl Control {
    /// From now on, the returned channel gets what other hosts say about containers. Only the first call has an effect.
    pub(crate) fn subscribe_to_container_messages(&self) -> mpsc::Receiver<ContainerMessage> {
        let (sender, receiver) = mpsc::channel(MAX_WAITING_MESSAGES);
        self.container_messages.get_or_init(|| sender);
        receiver
    }

    pub(crate) async fn ask_for_containers(
        &self,
        node: &NodeId,
        query: ContainerQuery,
    ) -> Result<ContainerAnswer, String> {
        ContainerAnswer::read(&self.query_peer_json(node, &PeerQuery::Containers(query)).await?)
    }

    pub(crate) async fn announce_changed_containers(&self, node: &NodeId) -> Result<(), Error> {
        self.query_peer(node, &PeerQuery::ContainersChanged).await
    }

    pub(super) async fn answer_container_query(&self, peer: NodeId, query: ContainerQuery) -> ContainerAnswer {
        if self.options.docker.is_none() {
            return ContainerAnswer::Listed(ContainerList { digest: 0, containers: Vec::new(), left_out: 0 });
        }

        let (reply, answer) = oneshot::channel();
        if let Some(plugin) = self.container_messages.get() {
            // If the queue is full, the reply's channel closes.
            _ = plugin.try_send(ContainerMessage::Query(peer, query, reply));
            if let Ok(Ok(answer)) = timeout(PLUGIN_ANSWER_TIMEOUT, answer).await {
                return answer;
            }
        }
        ContainerAnswer::NotReady
    }

    pub(super) fn note_changed_containers(&self, peer: NodeId) -> Result<(), Error> {
        // A plug-in that has not started yet will ask anyway.
        let Some(plugin) = self.container_messages.get() else { return Ok(()) };
        let sent = plugin.try_send(ContainerMessage::Changed(peer));
        sent.map_err(|_| Error::Failed(format!("host {} is handling too many requests: try again", self.options.name)))
    }
}
