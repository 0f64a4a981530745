//! All that a reader of Docker's API can learn of a container. It has no environment, command, mounts or logs.

use std::collections::BTreeMap;
use std::iter::successors;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZero;
use std::sync::Arc;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{Id, Protocol};

use super::inspect::{ContainerInspect, DockerEndpointSettings, DockerPortBinding, parse_port};
use crate::api::container_list::ContainerDetails;
use crate::engine::docker::ids::{self, DockerNetworkId};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContainerSummary {
    /// Shared, since labels are long and each reader's view has them.
    pub(crate) details: Arc<ContainerDetails>,
    /// The ports that Docker lists, each with the sockets of this host at which it is published. `None` if the port is
    /// only exposed. Docker lists no ports for a container that is stopped, or off its bridges.
    pub(crate) bindings: BTreeMap<(u16, Protocol), Option<Vec<SocketAddr>>>,
    /// The network that the container was created on, or `host`, or `container:NAME`.
    pub(crate) network_mode: String,
    /// Its networks, by their names in this host's Docker. A stopped container keeps them, without endpoints.
    pub(crate) networks: BTreeMap<String, ConnectedNetwork>,
    /// Its first process, if it runs and has been inspected. Readers do not get this.
    pub(crate) pid: Option<NonZero<u32>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConnectedNetwork {
    /// May be empty until the container's first start.
    pub(crate) id: DockerNetworkId,
    /// `None` while the container is stopped, or waits for its restart.
    pub(crate) endpoint: Option<Id>,
    pub(crate) addresses: Vec<IpAddr>,
}

impl ContainerInspect {
    pub(crate) fn summary(&self) -> ContainerSummary {
        let published = &self.network_settings.ports;
        let ports = published.keys().chain(self.config.exposed_ports.keys()).filter_map(|key| parse_port(key));
        let details = ContainerDetails {
            id: self.id.to_string(),
            name: self.name().to_owned(),
            state: self.state.status.clone(),
            health: self.health_status().map(str::to_owned),
            labels: self.config.labels.clone(),
            ports: ports.into_set(),
            image: self.config.image.clone(),
            created: self.created,
        };

        let mut bindings = BTreeMap::new();
        for (key, sockets) in published {
            if let Some(port) = parse_port(key) {
                bindings.insert(
                    port,
                    sockets.as_ref().map(|it| it.iter().filter_map(DockerPortBinding::host_socket).collect()),
                );
            }
        }

        let networks = self.network_settings.networks.iter();
        ContainerSummary {
            details: Arc::new(details),
            bindings,
            network_mode: self.network_mode().to_owned(),
            networks: networks.map(|(name, settings)| (name.clone(), settings.summary())).into_map(),
            pid: NonZero::new(self.pid()),
        }
    }
}

impl DockerEndpointSettings {
    fn summary(&self) -> ConnectedNetwork {
        ConnectedNetwork {
            id: self.network.clone(),
            endpoint: (!self.endpoint.is_empty()).then(|| ids::endpoint(&self.endpoint)),
            addresses: [&self.ipv4, &self.ipv6].into_iter().filter_map(|ip| ip.parse().ok()).collect(),
        }
    }
}

impl ContainerSummary {
    /// Its endpoints on all kinds of networks. Docker also gives it one on `host` or `none`.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = Id> {
        self.networks.values().filter_map(|network| network.endpoint)
    }

    /// The container among `all` whose network namespace this one has joined by `--network container:NAME`, also by
    /// way of others. Otherwise this one.
    pub(crate) fn network_owner<'a>(&'a self, all: &'a [Arc<ContainerSummary>]) -> &'a ContainerSummary {
        let joined = successors(Some(self), |it| find_container(all, it.network_mode.strip_prefix("container:")?));
        // Renames can make a cycle of names.
        joined.take(all.len() + 1).last().unwrap_or(self)
    }
}

pub(crate) fn find_container<'a>(all: &'a [Arc<ContainerSummary>], named: &str) -> Option<&'a ContainerSummary> {
    find_by_id_or_name(all, named, |it| (&it.details.id, &it.details.name)).map(Arc::as_ref)
}

/// Finds a container or a network as dockerd does: by its id, else by its name, else by the start of its id if that is
/// unique. Of several with one name, the first counts.
pub(crate) fn find_by_id_or_name<'a, T>(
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
