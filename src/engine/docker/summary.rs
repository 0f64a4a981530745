//! All that a reader of Docker's API can learn of a container. It has no environment, command, mounts or logs.

use std::collections::BTreeMap;
use std::iter::successors;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vxmesh_controlplane::tables::{Id, Protocol};

use super::ids::DockerNetworkId;
use crate::api::container_list::ContainerDetails;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ContainerSummary {
    /// Shared, since labels are long and each reader's view has them.
    pub(super) details: Arc<ContainerDetails>,
    /// The ports that Docker lists, each with the sockets of this host at which it is published. `None` if the port is
    /// only exposed. Docker lists no ports for a container that is stopped, or off its bridges.
    pub(super) bindings: BTreeMap<(u16, Protocol), Option<Vec<SocketAddr>>>,
    /// The network that the container was created on, or `host`, or `container:NAME`.
    pub(super) network_mode: String,
    /// Its networks, by their names in this host's Docker. A stopped container keeps them, without endpoints.
    pub(super) networks: BTreeMap<String, ConnectedNetwork>,
    /// `None` if the summary is not from an inspection. Readers do not get this.
    pub(super) inspected: Option<InspectedRun>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ConnectedNetwork {
    /// May be empty until the container's first start.
    pub(super) id: DockerNetworkId,
    /// `None` while the container is stopped, or waits for its restart.
    pub(super) endpoint: Option<Id>,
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
    /// Its endpoints on all kinds of networks. Docker also gives it one on `host` or `none`.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = Id> {
        self.networks.values().filter_map(|network| network.endpoint)
    }

    /// The container among `all` whose network namespace this one has joined by `--network container:NAME`, also by
    /// way of others. Otherwise this one.
    pub(super) fn network_owner<'a>(&'a self, all: &'a [Arc<ContainerSummary>]) -> &'a ContainerSummary {
        let joined = successors(Some(self), |it| find_container(all, it.network_mode.strip_prefix("container:")?));
        // Renames can make a cycle of names.
        joined.take(all.len() + 1).last().unwrap_or(self)
    }
}

pub(super) fn find_container<'a>(all: &'a [Arc<ContainerSummary>], named: &str) -> Option<&'a ContainerSummary> {
    find_by_id_or_name(all, named, |it| (&it.details.id, &it.details.name)).map(Arc::as_ref)
}

/// Finds a container or a network as dockerd does: by its id, else by its name, else by the start of its id if that is
/// unique. Of several with one name, the first counts.
pub(super) fn find_by_id_or_name<'a, T>(
    all: &'a [T],
    named: &str,
    id_and_name: fn(&T) -> (&str, &str),
) -> Option<&'a T> {
    let by_id = all.iter().find(|it| id_and_name(it).0 == named);
    let by_name = || all.iter().find(|it| id_and_name(it).1 == named.trim_start_matches('/'));
    let by_prefix = || {
        let mut matching = all.iter().filter(|it| id_and_name(it).0.starts_with(named));
        matching.next().filter(|_| matching.next().is_none())
    };
    by_id.or_else(by_name).or_else(by_prefix)
}
