//! How a new rule can name the other end of a connection, without naming anybody else.

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, Id};
use vxmesh_datapath::core::policy::{Attempt, Peer};

use crate::daemon::shared::policy_view::has_name;

pub(super) struct PeerSearch<'a> {
    pub(super) node: &'a NodeState,
    /// The network on which the rule must let the connection pass.
    pub(super) network: Id,
    /// The networks on which it would apply too.
    pub(super) other_networks: Vec<Id>,
}

impl PeerSearch<'_> {
    /// The candidates for the other end of `attempt`, which the user has called `written`. Names come first, because
    /// they outlive an address and cover both families. The caller must still try each one.
    pub(super) fn peers(&self, attempt: &Attempt<'_>, written: Option<&str>) -> Vec<Peer> {
        let tables = &self.node.tables;
        let ip = attempt.peer;
        let mut names = Vec::new();

        // An alias of replicas is what the client connects to, so all of them are meant.
        if let Some(written) = written {
            let zone = tables.get_network(&self.network).map_or("", |network| network.zone_name());
            let name = written.strip_suffix(&format!(".{}", zone.to_ascii_lowercase())).unwrap_or(written);
            let meant: Vec<_> = self.endpoints_called(name, &self.network).collect();
            let service = self.services_called(name, &self.network).next();
            if self.means_only(name, &meant, service) {
                names.push(name);
            }
        }
        if let Some(service) = tables.vip_holders(&self.network).get(&ip)
            && self.means_only(&service.name, &[], Some(service.id))
        {
            names.push(&service.name);
        }
        if let Some(endpoint) = tables.endpoint_at(&self.network, ip)
            && self.means_only(&endpoint.name, &[endpoint], None)
        {
            names.push(&endpoint.name);
        }

        let mut peers: Vec<Peer> = names.iter().map(|name| Peer::Name(name.to_ascii_lowercase())).collect();
        for name in attempt.names {
            let domain = Peer::Domain(name.to_string());
            peers.extend([domain.clone(), Peer::DomainIn(domain.into(), ip.into())]);
        }
        peers.push(Peer::Prefix(ip.into()));
        peers
    }

    /// Whether a rule for `name` would match nothing but these containers, and this service with its backends.
    fn means_only(&self, name: &str, containers: &[&EndpointRecord], service: Option<Id>) -> bool {
        let is_meant = |endpoint: &EndpointRecord| {
            let is_backend = endpoint.service.as_ref().is_some_and(|membership| Some(membership.service) == service);
            let mut containers = containers.iter();
            is_backend || containers.any(|it| it.id == endpoint.id || self.node.is_same_container(it, endpoint))
        };
        [&self.network].into_iter().chain(&self.other_networks).all(|network| {
            self.endpoints_called(name, network).all(is_meant)
                && self.services_called(name, network).all(|id| Some(id) == service)
        })
    }

    fn endpoints_called<'a>(&'a self, name: &'a str, network: &'a Id) -> impl Iterator<Item = &'a EndpointRecord> {
        self.node.tables.endpoints_of(network).filter(move |endpoint| has_name(&endpoint.name, &endpoint.aliases, name))
    }

    fn services_called<'a>(&'a self, name: &'a str, network: &'a Id) -> impl Iterator<Item = Id> {
        let on_network = self.node.tables.services().filter(move |service| service.is_on(network));
        on_network.filter(move |service| has_name(&service.name, service.aliases_on(network), name)).map(|it| it.id)
    }
}
