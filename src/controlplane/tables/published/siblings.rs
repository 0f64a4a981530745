//! Containers that publish the same ports on several networks.
//!
//! Podman and CNI name all of a container's ports in their call for each network. Each endpoint keeps them, so they
//! outlive any one network, and one endpoint at a time gets the clients.

use std::collections::BTreeMap;

use super::owner::PortPublisher;
use crate::compact::{CollectBTree, OrderBy};
use crate::tables::{EndpointRecord, Id, NetworkRecord, Published, Tables};

/// Whether an endpoint belongs to this container, and publishes exactly these ports, in any order. Their mode does not
/// count: a container that has run since 0.10 has them on all hosts, and may still join another network.
pub(super) fn repeats_ports(endpoint: &EndpointRecord, container: Option<&str>, ports: &[Published]) -> bool {
    let without_mode = |ports: &[Published]| {
        ports.iter().map(|port| (port.published, port.target, port.protocol, port.bind.clone())).into_set()
    };
    container.is_some()
        && endpoint.container.as_deref() == container
        && without_mode(&endpoint.published) == without_mode(ports)
}

impl Tables {
    /// The endpoints whose ports lead to their container on another network, each with that network. The network with
    /// the default route is preferred: a UDP server that listens at 0.0.0.0 answers from that address.
    pub(super) fn standby_endpoints(&self) -> BTreeMap<&Id, &NetworkRecord> {
        let mut standby = BTreeMap::new();
        for (container, mut endpoints) in self.publishers_by_container() {
            endpoints.order_by_key(|&(endpoint, network)| {
                (network.internal, !endpoint.default_route, &endpoint.created, &endpoint.id)
            });

            // The first endpoint on each host is active: `ctr` lets users choose ids, so containers of several hosts
            // may have the same.
            let mut active: Vec<(&EndpointRecord, &NetworkRecord)> = Vec::new();
            for (endpoint, network) in endpoints {
                match active.iter().find(|(other, _)| other.holder == endpoint.holder).copied() {
                    None => active.push((endpoint, network)),
                    Some((first, active_network)) if repeats_ports(first, Some(container), &endpoint.published) => {
                        standby.insert(&endpoint.id, active_network);
                    }
                    Some(_) => {}
                }
            }
        }
        standby
    }

    /// Whether two endpoints with the same published port are replicas: their containers publish it on one network.
    pub fn are_port_replicas(&self, a: &EndpointRecord, b: &EndpointRecord) -> bool {
        self.publishes_on(a, b.network) || self.publishes_on(b, a.network)
    }

    /// Whether the container of `endpoint` publishes its ports on `network`, by this endpoint or by another.
    fn publishes_on(&self, endpoint: &EndpointRecord, network: Id) -> bool {
        let publishers = self.endpoints.publishers().chain(self.absent.publishers());
        let mut others = publishers.filter(|it| it.network == network && it.holder == endpoint.holder);
        endpoint.network == network
            || others.any(|other| repeats_ports(other, endpoint.container.as_deref(), &endpoint.published))
    }

    /// The endpoints that publish ports, each with its network, by their container's id in its engine.
    fn publishers_by_container(&self) -> BTreeMap<&str, Vec<(&EndpointRecord, &NetworkRecord)>> {
        let mut containers: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for owner in self.port_owners() {
            if let PortPublisher::Endpoint(endpoint) = owner
                && let Some((container, network)) = endpoint.container.as_deref().zip(self.network_of(endpoint))
            {
                containers.entry(container).or_default().push((endpoint, network));
            }
        }
        containers
    }
}
