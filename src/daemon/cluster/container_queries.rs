//! Passes queries about Docker's containers between other hosts and the Docker plug-in, which alone knows them.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::tables::{Id, check_list_lengths};

use crate::api::PeerQuery;
use crate::api::container_list::{ContainerAnswer, ContainerList, ContainerQuery};
use crate::api::drain::{ContainerRole, ReaderState};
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

        let answer = self.ask_plugin(|reply| ContainerMessage::Query(peer, query, reply)).await;
        answer.unwrap_or(ContainerAnswer::NotReady)
    }

    /// Answers [`PeerQuery::ContainerRoles`].
    pub(in crate::daemon) async fn roles_here(&self, networks: BTreeSet<Id>) -> Result<Vec<ContainerRole>, Error> {
        if self.options.docker.is_none() {
            return Ok(Vec::new());
        }
        self.ask_plugin(|reply| ContainerMessage::Roles(networks, reply)).await.ok_or_else(|| self.too_busy())
    }

    /// Answers [`PeerQuery::ReaderStates`].
    pub(in crate::daemon) async fn readers_here(&self, replaced: Vec<Id>) -> Result<Vec<ReaderState>, Error> {
        check_list_lengths([("endpoints", replaced.len())])?;
        if self.options.docker.is_none() {
            return Ok(Vec::new());
        }
        self.ask_plugin(|reply| ContainerMessage::Readers(replaced, reply)).await.ok_or_else(|| self.too_busy())
    }

    /// `None` if the plug-in has not started yet, or does not answer in time.
    async fn ask_plugin<T>(&self, message: impl FnOnce(oneshot::Sender<T>) -> ContainerMessage) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.container_messages.get()?.try_send(message(reply)).ok()?;
        timeout(PLUGIN_ANSWER_TIMEOUT, answer).await.ok()?.ok()
    }

    fn too_busy(&self) -> Error {
        Error::Failed(format!("host {} is handling too many requests: try again", self.options.name))
    }

    pub(super) fn note_changed_containers(&self, peer: NodeId) -> Result<(), Error> {
        // A plug-in that has not started yet will ask anyway.
        let Some(plugin) = self.container_messages.get() else { return Ok(()) };
        plugin.try_send(ContainerMessage::Changed(peer)).map_err(|_| self.too_busy())
    }
}
