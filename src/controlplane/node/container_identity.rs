//! The one definition of "the same container", for the endpoints and records of one host.

use super::{Attachment, DepartedEndpoint, NamespaceId, NodeState, Sandbox};
use crate::tables::{EndpointRecord, Id};

/// What is known of the container behind an endpoint or a record.
#[derive(Clone, Copy, Debug)]
pub struct ContainerIdentity<'a>(LastingName<'a>, RunningPlace<'a>);

/// Tells a container also after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastingName<'a> {
    /// An engine gives a name to the next container too, but never an id.
    EngineId(&'a str),
    /// Without an engine, there is only the endpoint's name, which is unique on its network.
    OnNetwork(Id, &'a str),
}

/// Tells a container while it runs, whoever has attached its interfaces.
#[derive(Clone, Copy, Debug)]
enum RunningPlace<'a> {
    /// Stopped, on another host, or a VM: the TAPs of all VMs are in the host's namespace.
    Unknown,
    Namespace(NamespaceId),
    /// This may be the host's namespace: with `--network host`, or until Docker moves the interface to the sandbox.
    MaybeHost(NamespaceId, Option<&'a Sandbox>),
}

impl<'a> ContainerIdentity<'a> {
    /// The container of the endpoint `name`, which has the interface `attachment` if it runs on this host.
    pub fn new(network: Id, name: &'a str, engine_id: Option<&'a str>, attachment: Option<&'a Attachment>) -> Self {
        let place = match attachment {
            None | Some(Attachment { sandbox: Sandbox::Tap(_), .. }) => RunningPlace::Unknown,
            Some(it) if it.engine => RunningPlace::MaybeHost(it.namespace, Some(&it.sandbox)),
            Some(it) => RunningPlace::Namespace(it.namespace),
        };
        Self(engine_id.map_or(LastingName::OnNetwork(network, name), LastingName::EngineId), place)
    }

    /// A container as its engine lists it.
    pub fn reported(engine_id: &'a str, namespace: Option<NamespaceId>) -> Self {
        let place = namespace.map_or(RunningPlace::Unknown, |namespace| RunningPlace::MaybeHost(namespace, None));
        Self(LastingName::EngineId(engine_id), place)
    }

    /// Whether both are known to be the same container.
    pub fn is(self, other: Self) -> bool {
        use RunningPlace::{MaybeHost, Namespace, Unknown};
        let is_same_place = match (self.1, other.1) {
            (Unknown, _) | (_, Unknown) => false,
            (MaybeHost(_, a), MaybeHost(_, b)) => a.is_some() && a == b,
            (Namespace(a) | MaybeHost(a, _), Namespace(b) | MaybeHost(b, _)) => a == b,
        };
        is_same_place || self.0 == other.0
    }

    /// Whether this container, which takes the name or an address of `orphan`, counts as the orphan's. A user may
    /// attach an engine's container by hand. Docker gives an orphan's address to any container, and names it later.
    pub(super) fn succeeds(self, orphan: Self) -> bool {
        let lacks_id = self.engine_id().is_none() || orphan.engine_id().is_none();
        !matches!(self.1, RunningPlace::MaybeHost(..)) && (lacks_id || self.is(orphan))
    }

    pub(super) fn engine_id(self) -> Option<&'a str> {
        if let LastingName::EngineId(id) = self.0 { Some(id) } else { None }
    }
}

impl DepartedEndpoint {
    pub fn identity(&self) -> ContainerIdentity<'_> {
        ContainerIdentity::new(self.network, &self.name, self.container.as_deref(), None)
    }
}

impl NodeState {
    pub fn container_of<'a>(&'a self, endpoint: &'a EndpointRecord) -> ContainerIdentity<'a> {
        let EndpointRecord { network, name, container, id, .. } = endpoint;
        ContainerIdentity::new(*network, name, container.as_deref(), self.attachments.get(id))
    }

    /// Whether two endpoints, of any hosts, are known to be in one container.
    pub fn is_same_container(&self, a: &EndpointRecord, b: &EndpointRecord) -> bool {
        a.holder == b.holder && self.container_of(a).is(self.container_of(b))
    }

    /// For naming a subject. Another host does not tell its namespaces, so there one name on several networks counts.
    pub fn counts_as_one_container(&self, a: &EndpointRecord, b: &EndpointRecord) -> bool {
        let are_unknown = [a, b].iter().all(|it| it.container.is_none() && !self.attachments.contains_key(&it.id));
        (are_unknown && a.holder == b.holder && a.name == b.name) || self.is_same_container(a, b)
    }

    /// The endpoints in the same container as a local one, with that one.
    pub fn container_endpoints(&self, id: &Id) -> Vec<&EndpointRecord> {
        let Some(own) = self.tables.get_endpoint(id) else { return Vec::new() };
        let local = self.attachments.keys().filter_map(|id| self.tables.get_endpoint(id));
        local.filter(|other| self.is_same_container(own, other)).collect()
    }
}
