//! Services and endpoints that publish ports.

use crate::core::tables::{Endpoint, Holder, Id, Published, Service, Tables};

/// A service or an endpoint that publishes ports.
#[derive(Clone, Copy)]
pub(super) enum Owner<'a> {
    Service(&'a Service),
    Endpoint(&'a Endpoint),
}

impl<'a> Owner<'a> {
    pub(super) fn id(self) -> &'a Id {
        match self {
            Owner::Service(service) => &service.id,
            Owner::Endpoint(endpoint) => &endpoint.id,
        }
    }

    pub(super) fn is_endpoint(self) -> bool {
        matches!(self, Owner::Endpoint(_))
    }

    /// Whether the owner is a container of this host.
    pub(super) fn is_here(self) -> bool {
        matches!(self, Owner::Endpoint(endpoint) if endpoint.holder == Holder::Here)
    }

    /// Whether the owner is a container of another host.
    pub(super) fn is_elsewhere(self) -> bool {
        self.is_endpoint() && !self.is_here()
    }

    pub(super) fn name(self) -> String {
        match self {
            Owner::Service(service) => format!("service {}", service.name),
            Owner::Endpoint(endpoint) => format!("endpoint {}", endpoint.name),
        }
    }

    pub(super) fn published(self) -> &'a [Published] {
        match self {
            Owner::Service(service) => &service.published,
            Owner::Endpoint(endpoint) => &endpoint.published,
        }
    }

    pub(super) fn age(self) -> (&'a str, &'a Id) {
        match self {
            Owner::Service(service) => (&service.created, &service.id),
            Owner::Endpoint(endpoint) => (&endpoint.created, &endpoint.id),
        }
    }
}

impl Tables {
    pub(super) fn publishers(&self) -> impl Iterator<Item = Owner<'_>> {
        let services = self.services.values().map(Owner::Service);
        let endpoints = self.endpoints.values().map(Owner::Endpoint);
        services.chain(endpoints).filter(|owner| !owner.published().is_empty())
    }
}
