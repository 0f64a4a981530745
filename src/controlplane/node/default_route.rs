//! Chooses which network carries a container's default route. A container on several networks has an endpoint on
//! each, and only one of them has the default route.

use std::net::IpAddr;

use super::{NodeState, Sandbox};
use crate::cluster::entry::EntryKey;
use crate::tables::{EndpointRecord, Id};

impl NodeState {
    /// Whether a new endpoint gets its container's default route. The container's first endpoint on a
    /// network that is not internal gets it.
    ///
    /// Docker chooses by itself, and tells its choice later, by [`NodeState::open_gateway`]. Beside Docker's bridge it
    /// chooses none of our endpoints, and the daemon adds the default route for IPv6.
    pub(super) fn gets_default_route(&self, endpoint: &EndpointRecord) -> bool {
        if !self.has_egress(endpoint) {
            return false;
        }
        match self.attachments.get(&endpoint.id).filter(|attachment| attachment.engine) {
            Some(of_docker) => of_docker.engine_bridge && endpoint.addresses.iter().any(IpAddr::is_ipv6),
            None => self.siblings(&endpoint.id).all(|e| !e.default_route),
        }
    }

    /// The endpoint that inherits the default route when `gone` is detached: the oldest. An engine that configures
    /// interfaces chooses by itself, and fails if it finds a route that it has not added.
    pub(super) fn next_default_route_endpoint(&self, gone: &EndpointRecord) -> Option<EndpointRecord> {
        let of_engine = self.attachments.get(&gone.id).is_some_and(|a| a.engine);
        if of_engine || !self.tables.get_endpoint(&gone.id)?.default_route {
            return None;
        }
        let siblings = self.siblings(&gone.id);
        let siblings = siblings.filter(|e| self.has_egress(e) && self.is_published(e));
        siblings.min_by_key(|e| (&e.created, &e.id)).cloned()
    }

    /// Whether an endpoint's network has egress, that is, is not internal.
    pub fn has_egress(&self, endpoint: &EndpointRecord) -> bool {
        self.tables.network_of(endpoint).is_some_and(|network| !network.internal)
    }

    /// The other endpoints of a container. Each TAP in the host's namespace belongs to a separate VM.
    fn siblings(&self, id: &Id) -> impl Iterator<Item = &EndpointRecord> {
        let attachment = self.attachments.get(id);
        let container = attachment.filter(|a| !matches!(a.sandbox, Sandbox::Tap(_)));
        let of_container = self.attachments.iter().filter(move |(other, a)| {
            *other != id && container.is_some_and(|container| container.namespace == a.namespace)
        });
        of_container.filter_map(|(id, _)| self.tables.get_endpoint(id))
    }

    /// Whether the cluster knows an endpoint of this host. An endpoint that is still being attached is
    /// unknown.
    pub(super) fn is_published(&self, endpoint: &EndpointRecord) -> bool {
        let key = EntryKey::Endpoint(self.machine.me(), endpoint.network, endpoint.id);
        self.machine.replica().get(&key).is_some()
    }
}
