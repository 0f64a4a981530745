//! Chooses the network by which outside clients reach a service or a container.

use std::cmp::Reverse;

use super::owner::PortPublisher;
use crate::peer_state::{PeerState, split_yielding};
use crate::tables::{Id, NetworkRecord, ServiceRecord, Tables};

impl Tables {
    /// The ingress network of a service or an endpoint. Containers on several networks reply through their default
    /// route, so a service gets the network with most default routes. Ready containers count first, because the
    /// default route moves while a container stops.
    pub(super) fn ingress_network_of(&self, owner: PortPublisher<'_>) -> Option<&NetworkRecord> {
        match owner {
            PortPublisher::Endpoint(endpoint) => self.network_of(endpoint).filter(|n| !n.internal),
            PortPublisher::Service(service) => {
                let chosen = self.cache.ingress_networks.get(&service.id)?;
                self.networks.get(chosen.get_or_init(|| self.choose_ingress_network(service)).as_ref()?)
            }
        }
    }

    fn choose_ingress_network(&self, service: &ServiceRecord) -> Option<Id> {
        let networks = service.networks.iter().filter_map(|id| self.networks.get(id));
        let open = networks.filter(|network| !network.internal).map(|network| network.id);
        let state_of = |network: &Id| self.best_backend_state(service, *network, |backend| backend.default_route);
        let (serving, _) = split_yielding(open.collect(), |network| state_of(network).map(PeerState::ignoring_stalls));
        // Unlike `max_by_key`, this takes the first of equals.
        serving.into_iter().min_by_key(|network| Reverse(self.count_default_routes(service, *network)))
    }

    /// How many backends have their default route on a network: of the ready ones, and of all.
    fn count_default_routes(&self, service: &ServiceRecord, network: Id) -> (usize, usize) {
        let mut ready = 0;
        let mut all = 0;
        for backend in self.backends_on(&service.id, network).filter(|backend| backend.default_route) {
            ready += usize::from(backend.takes_flows(service));
            all += 1;
        }
        (ready, all)
    }
}
