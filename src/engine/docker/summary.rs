//! All that a reader of Docker's API can learn of a container. It has no environment, command, mounts or logs.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vxmesh_controlplane::tables::{Id, Protocol};

use super::ids::DockerNetworkId;
use crate::api::container_list::ContainerDetails;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ContainerSummary {
    /// Shared, since labels are long and each reader's view has them.
    pub(super) details: Arc<ContainerDetails>,
    /// The sockets of this host at which Docker publishes each port.
    pub(super) bindings: BTreeMap<(u16, Protocol), Vec<SocketAddr>>,
    /// The network that the container was created on, or `host`, or `container:NAME`.
    pub(super) network_mode: String,
    /// The networks that it is connected to now, by their names in this host's Docker.
    pub(super) networks: BTreeMap<String, ConnectedNetwork>,
    /// `None` if the summary is not from an inspection. Readers do not get this.
    pub(super) inspected: Option<InspectedRun>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ConnectedNetwork {
    pub(super) id: DockerNetworkId,
    pub(super) endpoint: Id,
    pub(super) addresses: Vec<IpAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InspectedRun {
    /// Where dockerd describes the container's image.
    pub(super) image_path: String,
    /// The container's first process, or 0.
    pub(super) pid: u32,
}

impl ContainerSummary {
    pub(super) fn of_stopped(
        id: &str,
        name: &str,
        state: &str,
        labels: BTreeMap<String, String>,
        network_mode: &str,
    ) -> ContainerSummary {
        let (id, name, state) = (id.to_owned(), name.to_owned(), state.to_owned());
        let details = Arc::new(ContainerDetails { id, name, state, labels, ..ContainerDetails::default() });
        ContainerSummary { details, network_mode: network_mode.to_owned(), ..ContainerSummary::default() }
    }

    /// The container of `--network container:NAME` among `all`, or else this one.
    pub(super) fn network_owner<'a>(&'a self, all: &'a [Arc<ContainerSummary>]) -> &'a ContainerSummary {
        let named = self.network_mode.strip_prefix("container:");
        named.and_then(|named| find_container(all, named)).unwrap_or(self)
    }
}

/// Finds a container as dockerd does: by its id, else by its name, else by the start of its id if that is unique. Of
/// several with one name, the first counts.
pub(super) fn find_container<'a>(all: &'a [Arc<ContainerSummary>], named: &str) -> Option<&'a ContainerSummary> {
    let by_id = all.iter().find(|it| it.details.id == named);
    let by_name = || all.iter().find(|it| it.details.name == named.trim_start_matches('/'));
    let by_prefix = || {
        let mut matching = all.iter().filter(|it| it.details.id.starts_with(named));
        matching.next().filter(|_| matching.next().is_none())
    };
    by_id.or_else(by_name).or_else(by_prefix).map(Arc::as_ref)
}
