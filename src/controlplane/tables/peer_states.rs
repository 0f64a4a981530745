//! The states of the other hosts, and which backends of a service they leave in use.

use std::collections::BTreeMap;
use std::net::IpAddr;

use vxmesh_datapath::core::plan::{BackendHealth, HostOutage};

use super::lookups::LookupChange;
use super::{EndpointLocation, EndpointRecord, Id, PublishMode, ServiceRecord, Tables};
use crate::compact::CollectBTree;
use crate::peer_state::PeerState;

impl Tables {
    /// Sets the states of the other hosts, by VTEP. Returns whether that changes anything for an endpoint.
    pub(crate) fn set_peer_states(&mut self, states: BTreeMap<IpAddr, PeerState>) -> bool {
        // A large cluster's hosts come up one by one, and must not each cost a pass over all endpoints.
        let is_impaired = |(_, state): &(&IpAddr, &PeerState)| **state > PeerState::Presumed;
        if states.iter().filter(is_impaired).eq(self.peer_states.iter().filter(is_impaired)) {
            self.peer_states = states;
            return false;
        }

        let changed = self.endpoints.values().filter(|e| e.host_state(&states) != self.host_state(e));
        let changed: Vec<EndpointRecord> = changed.cloned().collect();

        for endpoint in &changed {
            self.change_lookups(&endpoint.id, LookupChange::Remove);
        }
        self.peer_states = states;
        for endpoint in &changed {
            self.endpoints.insert(endpoint.clone().with_silence(&self.peer_states));
            self.change_lookups(&endpoint.id, LookupChange::Add);
        }
        !changed.is_empty()
    }

    /// The hosts with endpoints of a network that do not answer, by VTEP.
    pub(super) fn outages(&self, network: Id) -> BTreeMap<IpAddr, HostOutage> {
        let mut outages = BTreeMap::new();
        for (vtep, state) in &self.peer_states {
            if let Some(outage) = state.on_network(network.is_encrypted()).outage()
                && self.endpoints.has_vtep(network, *vtep)
            {
                outages.insert(*vtep, outage);
            }
        }
        outages
    }

    /// The best state among the hosts of those ready backends on a network that `is_meant`. `None` if there are none.
    pub(super) fn best_backend_state(
        &self,
        service: &ServiceRecord,
        network: Id,
        is_meant: impl Fn(&EndpointRecord) -> bool,
    ) -> Option<PeerState> {
        let states = || self.ready_backends(service, network).filter(|b| is_meant(b)).map(|b| self.host_state(b));
        // A service may have thousands of backends, and nearly always the first is sound.
        states().find(|state| *state == PeerState::Sound).or_else(|| states().min())
    }

    /// The best state among the hosts of a service's ready backends on a network. Without any, it is sound, unless a
    /// host has gone down with a healthy backend.
    pub(super) fn service_state(&self, service: &ServiceRecord, network: Id) -> PeerState {
        if let Some(best) = self.best_backend_state(service, network, |_| true) {
            return best;
        }

        // Weights do not count here, because Swarm takes them from the tasks of a dead host.
        let backends = self.endpoints.of_service(&service.id).chain(self.absent.of_service(&service.id));
        let healthy = backends.filter(|backend| {
            let is_ready = backend.service.as_ref().is_some_and(|it| it.standing == BackendHealth::Ready);
            backend.network == network && is_ready && self.takes_new_clients(backend)
        });
        healthy
            .map(|backend| self.host_state(backend))
            .filter(|state| state.is_down())
            .min()
            .unwrap_or(PeerState::Sound)
    }

    /// Whether a backend's host lets it take new flows. `best` is from [`Tables::best_backend_state`].
    pub(super) fn has_usable_host(&self, backend: &EndpointRecord, best: Option<PeerState>) -> bool {
        let state = self.host_state(backend);
        !state.is_lost() && best.is_none_or(|best| !state.yields_to(best))
    }

    /// The backends that get all new flows on a network, while the others are only a fallback: the local ones with
    /// `--prefer-local`, or else those whose path is not lossy. Empty if all are alike.
    pub(super) fn preferred_backends(&self, service: &ServiceRecord, network: Id) -> BTreeMap<Id, &EndpointRecord> {
        let ready = || self.ready_backends(service, network).map(|backend| (backend.id, backend));
        if service.prefer_local && ready().any(|(_, backend)| backend.holder == EndpointLocation::Here) {
            ready().filter(|(_, backend)| backend.holder == EndpointLocation::Here).into_map()
        } else if ready().any(|(_, backend)| self.host_state(backend) == PeerState::Lossy) {
            ready().filter(|(_, backend)| self.host_state(backend) == PeerState::Sound).into_map()
        } else {
            BTreeMap::new()
        }
    }

    /// Whether another backend can take the clients of this one, which is paused.
    pub fn has_substitute(&self, endpoint: &Id) -> bool {
        let Some(paused) = self.get_endpoint(endpoint) else { return false };
        let service = paused.service.as_ref().and_then(|membership| self.get_service(&membership.service));
        let Some(service) = service else { return false };

        // A port with `mode=host` leads only to the backends on its host.
        let must_be_local = service.published.iter().any(|port| port.mode == PublishMode::Host);
        let is_other = |backend: &EndpointRecord| {
            let is_in_reach = !must_be_local || backend.holder == paused.holder;
            backend.id != paused.id && is_in_reach && !self.host_state(backend).is_down()
        };
        if self.ready_backends(service, paused.network).any(is_other) {
            return true;
        }

        // Two hosts that pause their backends at once each drain their own. Only the first returns, or both would
        // see a substitute again, for ever.
        let is_draining = |backend: &EndpointRecord| {
            backend.service.as_ref().is_some_and(|membership| membership.standing == BackendHealth::Draining)
        };
        let mut backends = self.backends_on(&service.id, paused.network);
        is_draining(paused)
            && backends.any(|backend| is_other(backend) && is_draining(backend) && backend.id < paused.id)
    }

    /// The backends that would take new flows if their hosts were sound.
    fn ready_backends<'a>(&'a self, service: &ServiceRecord, network: Id) -> impl Iterator<Item = &'a EndpointRecord> {
        self.endpoints.of_service(&service.id).filter(move |backend| {
            backend.network == network
                && backend.takes_flows(service)
                && self.is_made(backend)
                && self.takes_new_clients(backend)
        })
    }
}
