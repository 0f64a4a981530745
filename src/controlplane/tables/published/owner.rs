//! Services and endpoints that publish ports.

use crate::tables::{EndpointLocation, EndpointRecord, Id, PublishMode, Published, ServiceRecord, Tables};

/// A service or an endpoint that publishes ports.
#[derive(Clone, Copy)]
pub(super) enum PortPublisher<'a> {
    Service(&'a ServiceRecord),
    Endpoint(&'a EndpointRecord),
}

impl<'a> PortPublisher<'a> {
    pub(super) fn id(self) -> &'a Id {
        match self {
            PortPublisher::Service(service) => &service.id,
            PortPublisher::Endpoint(endpoint) => &endpoint.id,
        }
    }

    pub(super) fn is_endpoint(self) -> bool {
        matches!(self, PortPublisher::Endpoint(_))
    }

    /// Whether the owner is a container of this host.
    pub(super) fn is_here(self) -> bool {
        matches!(self, PortPublisher::Endpoint(endpoint) if endpoint.holder == EndpointLocation::Here)
    }

    /// Whether the owner is a container of another host.
    pub(super) fn is_elsewhere(self) -> bool {
        self.is_endpoint() && !self.is_here()
    }

    pub(super) fn name(self) -> String {
        match self {
            PortPublisher::Service(service) => format!("service {}", service.name),
            PortPublisher::Endpoint(endpoint) => format!("endpoint {}", endpoint.name),
        }
    }

    pub(super) fn published(self) -> &'a [Published] {
        match self {
            PortPublisher::Service(service) => &service.published,
            PortPublisher::Endpoint(endpoint) => &endpoint.published,
        }
    }

    pub(super) fn has_port_of_mode(self, mode: PublishMode) -> bool {
        self.published().iter().any(|port| port.mode == mode)
    }

    pub(super) fn age(self) -> (&'a str, &'a Id) {
        match self {
            PortPublisher::Service(service) => (&service.created, &service.id),
            PortPublisher::Endpoint(endpoint) => (&endpoint.created, &endpoint.id),
        }
    }
}

impl Tables {
    pub(super) fn publishers(&self) -> impl Iterator<Item = PortPublisher<'_>> {
        let services = self.services.values().map(PortPublisher::Service);
        let endpoints = self.endpoints.publishers().map(PortPublisher::Endpoint);
        services.chain(endpoints).filter(|owner| !owner.published().is_empty())
    }

    /// A service or a container that publishes ports, for a sentence: `service shop`.
    pub fn publisher_name(&self, owner: &Id) -> Option<String> {
        match self.services.get(owner) {
            Some(service) => Some(format!("service {}", service.name)),
            None => Some(format!("container {}", self.endpoints.get(owner)?.name)),
        }
    }

    /// The publishers, and the absent endpoints that still reserve their ports.
    pub(super) fn port_owners(&self) -> impl Iterator<Item = PortPublisher<'_>> {
        self.publishers().chain(self.absent.publishers().map(PortPublisher::Endpoint))
    }
}
