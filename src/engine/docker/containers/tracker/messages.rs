//! What goes into the tracker, and what it asks for. An action with a result names the input that brings it back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use vxmesh_controlplane::tables::Id;

use crate::daemon::endpoints::engine::labels::StoredLabels;
use crate::daemon::monitor::problem::ActiveProblem;
use crate::engine::docker::api::DockerApiError;
use crate::engine::docker::containers::events::ContainerEvent;
use crate::engine::docker::containers::inspect::ContainerInspect;
use crate::engine::docker::containers::list::ContainerSelection;
use crate::engine::docker::ids::{ContainerId, DockerNetworkId};

/// Counts the tracker's inputs. A record has the generation of its last change, and a question the one at which it was
/// asked, so an answer is stale if the record's is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Generation(pub(super) u64);

#[derive(Debug)]
pub(crate) enum TrackerInput {
    /// The daemon has restored its sandboxes. Until then nothing is written, so that it finds them as they were stored.
    Restored,
    /// dockerd has accepted the subscription to its events.
    Subscribed,
    /// The stream of events has ended, or could not be opened.
    ConnectionLost,
    /// The time that the tracker has asked for has come.
    Tick,
    Event(ContainerId, ContainerEvent),

    Listed(ListRequest, Result<Vec<ContainerInspect>, DockerApiError>),
    Inspected(ContainerId, Generation, Result<Inspection, DockerApiError>),
    /// All labels of a container's image, or `None` if the image was removed.
    ImageRead(ContainerId, Result<Option<BTreeMap<String, String>>, DockerApiError>),
    Drained(ContainerId),
    Described(ContainerId, DescriptionOutcome),
    Stored {
        has_failed: bool,
    },

    /// The stopped containers for which the cluster keeps rules, and the new ones that will inherit some.
    StoppedWithRules(BTreeSet<ContainerId>),
    /// Join has found rules for a container that was taken for plain.
    NotPlain(ContainerId),
    /// A check has found a container's endpoints incomplete, so it must be inspected and described again.
    Incomplete(ContainerId),
    /// A check has found a fault that may only be a lost event, so it needs a new list.
    ListDoubted,
    /// Why a container stays stopped although its restart policy asks for it to run, or `None` if that is over.
    RestartFailed(ContainerId, Option<ActiveProblem>),
}

#[derive(Debug)]
pub(crate) enum TrackerAction {
    /// Answered by [`TrackerInput::Listed`].
    List(ListRequest),
    /// Answered by [`TrackerInput::Inspected`].
    Inspect(ContainerId, Generation),
    /// With the image's path in dockerd's API. Answered by [`TrackerInput::ImageRead`].
    ReadImage(ContainerId, String),

    /// Stop sending new connections to a container. Answered by [`TrackerInput::Drained`].
    Drain(ContainerId),
    /// Tell the cluster a container's names, service, health and labels. Answered by [`TrackerInput::Described`].
    Describe(DescribedContainer),
    /// Drop the rules that the cluster keeps for a removed container, except for those that its successor inherits.
    ForgetRules(ContainerId),
    /// Answered by [`TrackerInput::Stored`].
    Store(StoredLabels),

    /// Bring the resolver's view of these containers up to date, all in one go.
    UpdateResolver(Vec<ContainerId>),
    /// As [`TrackerAction::UpdateResolver`] with all running containers, after which queries wait for no further ones.
    FinishResolver(Vec<ContainerId>),
    ClearResolver,
    /// The aliases of all containers' links, for which a new container's queries must wait.
    ExpectLinks(BTreeSet<String>),

    /// Wake the jobs that derive something from the records.
    AnnounceChange,
    /// Wake the jobs that have waited for dockerd: it has listed all its containers.
    AnnounceReconnection,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListRequest {
    pub(crate) selection: ContainerSelection,
    pub(super) generation: Generation,
    pub(super) asked_at: Instant,
}

#[derive(Debug)]
pub(crate) struct Inspection {
    pub(crate) container: Arc<ContainerInspect>,
    pub(crate) networks: NetworkMix,
}

/// Whose networks a container is on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum NetworkMix {
    /// None of ours.
    #[default]
    Foreign,
    /// Some of ours, and the `foreign` ones. Before its first start, ours count as foreign too.
    Mixed { foreign: BTreeSet<DockerNetworkId> },
    /// Only ours.
    Ours,
}

/// All that the cluster's description of a container is made from.
#[derive(Debug)]
pub(crate) struct DescribedContainer {
    pub(crate) container: Arc<ContainerInspect>,
    pub(crate) image: ImageLabels,
    /// Whether its label `vxmesh.service` is known to be its own, even if the image is gone.
    pub(crate) has_own_service_label: bool,
    /// It has got a stop signal. dockerd describes a container that is shutting down like any other.
    pub(crate) is_stopping: bool,
    /// For a hook of Compose, the container whose rules it gets.
    pub(crate) service_container: Option<Box<ServiceContainer>>,
}

/// The replica for which a hook of Compose runs.
#[derive(Debug)]
pub(crate) struct ServiceContainer {
    pub(crate) described: DescribedContainer,
    /// Compose gives a hook the replica's volumes. An image can give a container the labels of a hook, but not those.
    pub(crate) shares_volumes: bool,
}

/// Which of a container's labels are its image's. Docker mixes them with the user's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ImageLabels {
    /// The keys of the settings and the service among them.
    Inherited(BTreeSet<String>),
    /// The image was removed before it could be read.
    ImageRemoved,
    /// With the reason.
    Unknown(String),
}

#[derive(Debug, Default)]
pub(crate) struct DescriptionOutcome {
    /// Of the endpoints whose description or labels are not in force as they are written.
    pub(crate) problems: BTreeMap<Id, ActiveProblem>,
    pub(crate) is_backend: bool,
}
