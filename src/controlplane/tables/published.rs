//! Ingress through published ports: the sockets that each host listens on, and their forwarding targets.

mod claims;
mod conflicts;
mod host_mode;
mod ingress_network;
mod local;
mod other_family;
mod owner;
mod siblings;
mod sockets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use claims::PortClaim;
pub use local::LocalPorts;
use owner::PortPublisher;
pub use sockets::{InterfaceAddress, ListenSocket, PortClosedReason, PublishedPortState};
use sockets::{bind_addresses, bindings, sockets_with_targets};

use vxmesh_datapath::core::plan::{IngressTarget, PublishedPorts};

use super::cache::{PublishedCache, PublishedTargets};
use super::{
    EndpointLocation, EndpointRecord, Id, NetworkRecord, Protocol, PublishMode, Published, ServiceRecord, Tables,
};
use crate::compact::{CollectBTree, OrderBy};
use crate::peer_state::{PeerState, split_yielding};

impl Tables {
    /// Returns all published ports of services and endpoints (their owners), each with the sockets to open for it on
    /// this host, or with the reason why it stays closed. `own` are the addresses of this host's interfaces. A port
    /// without a ready container stays closed, so that clients are refused at once.
    pub fn published_port_states(&mut self, own: &[InterfaceAddress]) -> Vec<PublishedPortState> {
        let ready = self.ready_vips();
        // A container on several networks has the same ports on each of its endpoints, and only one of those serves
        // them. `standby` maps each of the others to the network of the active one.
        let standby = self.standby_endpoints();
        let mut owners: Vec<PortPublisher<'_>> = self.port_owners().collect();
        owners.order_by_key(|owner| owner.age());

        let mut claims = Vec::new();
        for owner in owners {
            let served_on = standby.get(owner.id()).copied();
            let host = self.publisher_state(owner);
            for state in self.port_states_of(owner, served_on, &ready, own) {
                claims.push(PortClaim { owner, host, state });
            }
        }
        let mut port_states = self.resolve_claims(claims);

        // Only now, so that a socket that rules close does not fall to another owner.
        let limits = self.other_family_limits();
        for state in &mut port_states {
            state.close_limited(&limits, own);
        }
        port_states
    }

    /// The best state among the hosts to which an owner's ports lead.
    fn publisher_state(&self, owner: PortPublisher<'_>) -> PeerState {
        match owner {
            PortPublisher::Endpoint(endpoint) => self.host_state(endpoint),
            PortPublisher::Service(service) => self
                .ingress_network_of(owner)
                .map_or(PeerState::Sound, |network| self.service_state(service, network.id)),
        }
    }

    /// Returns for each published port of `owner`, a service or an endpoint, where this host listens and forwards to,
    /// or why the port is closed. Conflicts with other owners are not considered, nor whether its hosts are lost.
    ///
    /// `served_on` is the network of another endpoint of the same container, if that one serves the ports. `ready` has
    /// the virtual IPs with a ready backend, and `own` this host's addresses.
    fn port_states_of(
        &self,
        owner: PortPublisher<'_>,
        served_on: Option<&NetworkRecord>,
        ready: &BTreeSet<(Id, IpAddr)>,
        own: &[InterfaceAddress],
    ) -> Vec<PublishedPortState> {
        // Look up the targets once for each mode, since an owner may have thousands of ports. `Ingress` ports open on
        // all hosts, and `Host` ports only on those that run one of the owner's containers.
        let network = self.ingress_network_of(owner);
        let ingress_targets = self.targets(owner, network, PublishMode::Ingress, ready);
        let host_targets = self.targets(owner, network, PublishMode::Host, ready);

        let mut port_states = Vec::new();
        for port in owner.published() {
            let targets = match port.mode {
                PublishMode::Ingress => &ingress_targets,
                PublishMode::Host => &host_targets,
            };
            // An internal network serves no ports, so the user is not pointed to one.
            let bindings = match served_on {
                Some(other) if !other.internal => Err(PortClosedReason::OtherNetwork(other.name.clone())),
                _ => bindings(port, network, targets, own),
            };
            port_states.push(PublishedPortState {
                owner: *owner.id(),
                port: port.clone(),
                bindings,
                closed_by_rules: Vec::new(),
            });
        }
        port_states
    }

    /// The targets of ports whose service has no ready container. Containers can still end their existing
    /// connections there, and new ones are refused.
    fn idle_bindings<'a>(
        &self,
        port_states: &'a [PublishedPortState],
        own: &[InterfaceAddress],
    ) -> Vec<(&'a PublishedPortState, Vec<(ListenSocket, IngressTarget)>)> {
        let mut all = Vec::new();
        for of_owner in port_states.chunk_by(|a, b| a.owner == b.owner) {
            let mut idle = of_owner.iter().filter(|state| is_idle(state)).peekable();
            let Some(service) = idle.peek().and_then(|state| self.services.get(&state.owner)) else { continue };
            let Some(network) = self.ingress_network_of(PortPublisher::Service(service)) else { continue };

            let vips: Vec<IpAddr> = self.vips(&service.id, &network.id).copied().collect();
            for state in idle {
                let places = bind_addresses(state.port.bind.as_ref(), own);
                all.push((state, sockets_with_targets(network, &state.port, &places, &vips)));
            }
        }
        all
    }

    /// The UDP sockets that are closed while their containers' hosts are down.
    pub fn suspended_udp_bindings(
        &self,
        port_states: &[PublishedPortState],
        own: &[InterfaceAddress],
    ) -> Vec<(ListenSocket, IngressTarget)> {
        let mut all = Vec::new();
        for of_owner in port_states.chunk_by(|a, b| a.owner == b.owner) {
            let mut idle =
                of_owner.iter().filter(|state| state.port.protocol == Protocol::Udp && is_idle(state)).peekable();
            let Some((network, targets)) = idle.peek().and_then(|state| self.unreachable_targets(&state.owner)) else {
                continue;
            };

            for PublishedPortState { port, .. } in idle {
                all.extend(sockets_with_targets(network, port, &bind_addresses(port.bind.as_ref(), own), &targets));
            }
        }

        if !all.is_empty() {
            other_family::close_limited(&mut all, &self.other_family_limits(), own);
        }
        all
    }

    /// The forwarding targets of a service or endpoint, if one of its containers is unreachable.
    fn unreachable_targets(&self, owner: &Id) -> Option<(&NetworkRecord, Vec<IpAddr>)> {
        let Some(service) = self.services.get(owner) else {
            let endpoint = self.endpoints.get(owner).filter(|e| self.host_state(e).is_down())?;
            return Some((self.ingress_network_of(PortPublisher::Endpoint(endpoint))?, endpoint.addresses.clone()));
        };
        let network = self.ingress_network_of(PortPublisher::Service(service))?;
        if self.endpoints.of_service(owner).all(|backend| !self.host_state(backend).is_down()) {
            return None;
        }
        Some((network, self.vips(owner, &network.id).copied().collect()))
    }

    /// Returns the addresses to which this host forwards the clients of those published ports of `owner` that have
    /// `mode`: a service's virtual IPs, or a container's addresses. Empty if it has no ready container. `network` is
    /// the one by which outside clients enter, and `ready` has the virtual IPs with a ready backend.
    fn targets(
        &self,
        owner: PortPublisher<'_>,
        network: Option<&NetworkRecord>,
        mode: PublishMode,
        ready: &BTreeSet<(Id, IpAddr)>,
    ) -> Vec<IpAddr> {
        let Some(network) = network else { return Vec::new() };
        if !owner.has_port_of_mode(mode) {
            return Vec::new();
        }

        match (owner, mode) {
            (PortPublisher::Endpoint(endpoint), _) => {
                // Only the routing mesh (ingress mode) forwards to a container on another host.
                let is_routable = mode == PublishMode::Ingress;
                let is_local = self.port(&endpoint.id).is_some();
                if is_routable || is_local { endpoint.addresses.clone() } else { Vec::new() }
            }
            (PortPublisher::Service(service), PublishMode::Ingress) => {
                let vips = self.vips(&service.id, &network.id).copied();
                if self.service_state(service, network.id).is_lost() {
                    return vips.collect();
                }
                let vips = vips.filter(|ip| ready.contains(&(service.id, *ip))).collect();
                // Outside clients can use the virtual IP of either family, so leave out one whose backends' hosts have
                // failed.
                let state_of = |vip: &IpAddr| self.best_backend_state(service, network.id, |b| b.has_family_of(*vip));
                let (serving, _) = split_yielding(vips, |vip| state_of(vip).map(PeerState::ignoring_stalls));
                serving
            }
            (PortPublisher::Service(service), PublishMode::Host) => {
                self.local_backend(service, network.id).map(|backend| backend.addresses.clone()).unwrap_or_default()
            }
        }
    }

    /// The first backend on this host that takes new flows.
    fn local_backend(&self, service: &ServiceRecord, network: Id) -> Option<&EndpointRecord> {
        let mut backends = self.backends_on(&service.id, network);
        backends.find(|backend| {
            backend.takes_flows(service) && self.takes_new_clients(backend) && self.port(&backend.id).is_some()
        })
    }

    /// The virtual IPs of publishing services that have a ready backend.
    fn ready_vips(&mut self) -> BTreeSet<(Id, IpAddr)> {
        let published = self.services.values().filter(|service| !service.published.is_empty());
        let networks: BTreeSet<Id> = published.flat_map(|s| s.networks.iter().cloned()).into_set();
        let mut ready = BTreeSet::new();
        for network in networks {
            let up: BTreeSet<IpAddr> =
                self.vips_of(&network).iter().filter(|vip| !vip.is_down()).map(|v| v.ip).into_set();
            let holders = self.vip_holders(&network).into_iter();
            ready.extend(holders.filter(|(ip, _)| up.contains(ip)).map(|(ip, s)| (s.id, ip)));
        }
        ready
    }

    /// Builds the table for hairpin NAT: where a container's connection to a host's published port leads, by
    /// destination and IP protocol. An unspecified address stands for all addresses of all hosts. `own` has this host's
    /// addresses.
    pub fn called(
        &self,
        port_states: &[PublishedPortState],
        own: &[InterfaceAddress],
    ) -> BTreeMap<(SocketAddr, u8), IngressTarget> {
        let host_mode = port_states.iter().filter(|state| state.port.mode == PublishMode::Host);
        let host_mode_numbers = host_mode.map(|state| (state.port.protocol, state.port.published)).into_set();

        // A port is idle if its service has no ready backend. It stays in the table, so that existing connections can
        // end. Open ports come last, so that they overwrite an idle one of another service.
        let idle = self.idle_bindings(port_states, own).into_iter();
        let open = port_states.iter().filter_map(|state| Some((state, state.bindings.clone().ok()?)));
        let mut hairpins = BTreeMap::new();
        for (state, bindings) in idle.chain(open) {
            // Other hosts forward a port of `mode=host` to containers of their own, or nowhere.
            let is_only_here = host_mode_numbers.contains(&(state.port.protocol, state.port.published));
            for (socket, target) in bindings {
                for ip in hairpin_addresses(&socket, is_only_here, own) {
                    hairpins.insert(socket.called_at(ip), target);
                }
            }
        }

        // Where each host forwards a port to a different container, add the other hosts' under their addresses.
        for state in port_states {
            for (socket, target) in self.remote_hairpin_targets(state).unwrap_or_default() {
                hairpins.insert(socket.called_at(socket.at.ip()), target);
            }
        }

        // The address of a lost host must not fall to the entry for all hosts, which leads to another container.
        // Without such an entry, its clients take egress, as to any server outside.
        for state in port_states {
            for (socket, target) in self.lost_hairpin_targets(state).unwrap_or_default() {
                if hairpins.contains_key(&socket.called_at(unspecified_like(socket.at.ip()))) {
                    hairpins.entry(socket.called_at(socket.at.ip())).or_insert(target);
                }
            }
        }
        hairpins
    }

    /// The ingress networks. They are in every host's plan, because outside clients may enter at any host.
    pub fn ingress_networks(&self) -> BTreeSet<&Id> {
        let owners = self.publishers().filter(|owner| owner.has_port_of_mode(PublishMode::Ingress));
        owners.filter_map(|owner| self.ingress_network_of(owner)).map(|network| &network.id).into_set()
    }

    /// Whether a change since the last plan may concern published ports.
    pub fn has_port_changes(&self) -> bool {
        self.cache.published.as_ref().is_none_or(|published| !published.stale.is_empty())
    }

    /// Brings the published ports of all networks' endpoints up to date, and invalidates the networks that change.
    pub(super) fn refresh_published(&mut self) {
        if std::mem::take(&mut self.policy.has_changed) || self.has_port_changes() {
            self.refresh_other_family_limits();
        }

        let mut cache = match self.cache.published.take() {
            Some(cache) => cache,
            None => {
                PublishedCache { stale: self.publishers().map(|owner| *owner.id()).into_set(), ..Default::default() }
            }
        };

        for owner in std::mem::take(&mut cache.stale) {
            self.refresh_publisher(&mut cache, owner);
        }

        cache.by_network.retain(|_, ports| !ports.is_empty());
        self.cache.published = Some(cache);
    }

    /// Updates the cached published ports of `owner`, a service or an endpoint that has changed. Drops the cached plans
    /// of its old and new network, so that they are built again.
    fn refresh_publisher(&mut self, cache: &mut PublishedCache, owner: Id) {
        let old = cache.by_owner.remove(&owner);
        let mut new = self.published_targets(&owner);

        // Skip the addresses that stay, as most backends of a service do: each write would copy a leaf of the
        // copy-on-write map.
        let mut unchanged = BTreeSet::new();
        if let (Some(old), Some(new)) = (&old, &mut new)
            && (old.network, &old.ports) == (new.network, &new.ports)
        {
            // The sets are equal, but a later `remove` finds them by pointer, so keep the old `Arc`.
            new.ports = old.ports.clone();
            unchanged.extend(old.addresses.intersection(&new.addresses).copied());
        }

        if let Some(old) = old
            && let Some(ports) = cache.by_network.get_mut(&old.network)
        {
            for ip in old.addresses.difference(&unchanged) {
                ports.remove(*ip, &old.ports);
            }
            self.cache.networks.remove(&old.network);
        }

        if let Some(new) = new {
            let ports = cache.by_network.entry(new.network).or_insert_with(|| PublishedPorts::new(self.seed));
            for ip in new.addresses.difference(&unchanged) {
                ports.add(*ip, new.ports.clone());
            }
            self.cache.networks.remove(&new.network);
            cache.by_owner.insert(owner, new);
        }
    }

    /// Returns where the published ports of `owner`, a service or an endpoint, lead to: the network by which outside
    /// clients enter, the containers' addresses on it, and the ports inside the containers. `None` if the owner
    /// publishes nothing, or has no such network.
    fn published_targets(&self, owner: &Id) -> Option<PublishedTargets> {
        let service = self.services.get(owner).map(PortPublisher::Service);
        let endpoint = self.endpoints.get(owner).map(PortPublisher::Endpoint);
        let owner = service.into_iter().chain(endpoint).find(|owner| !owner.published().is_empty())?;

        let network = self.ingress_network_of(owner)?.id;
        let addresses: BTreeSet<IpAddr> = match owner {
            PortPublisher::Endpoint(endpoint) => endpoint.addresses.iter().copied().into_set(),
            PortPublisher::Service(service) => {
                let backends = self.backends_on(&service.id, network);
                backends.flat_map(|endpoint| endpoint.addresses.iter().copied()).into_set()
            }
        };

        // Hosts open only TCP and UDP ports.
        let open = owner.published().iter().filter(|port| port.protocol.opens_on_hosts());
        let mut ports = open.map(|port| (port.protocol.number(), port.target)).into_set();
        // If an update of the service has changed a target port, the containers that started before it still listen on
        // the former one.
        if let Some(service) = self.services.get(owner.id()) {
            for target in &service.engine.former_targets {
                ports.insert((target.protocol.number(), target.former));
            }
        }
        Some(PublishedTargets { network, addresses, ports: Arc::new(ports) })
    }

    /// The hairpin targets for another host's port, if each host forwards that port to a different container.
    fn remote_hairpin_targets(&self, port_state: &PublishedPortState) -> Option<Vec<(ListenSocket, IngressTarget)>> {
        if !matches!(port_state.bindings, Err(PortClosedReason::Shared(_) | PortClosedReason::Elsewhere(_))) {
            return None;
        }
        let endpoint = self.endpoints.get(&port_state.owner)?;
        self.sockets_at_own_host(endpoint, &port_state.port, &endpoint.addresses)
    }

    /// The hairpin targets for the port of a container whose host is lost.
    fn lost_hairpin_targets(&self, port_state: &PublishedPortState) -> Option<Vec<(ListenSocket, IngressTarget)>> {
        if !is_idle(port_state) {
            return None;
        }
        let id = &port_state.owner;
        let endpoint = self.endpoints.get(id).or_else(|| self.absent.get(id))?;

        // A new host may have got the lost one's address.
        let is_at_own_vtep = endpoint.holder == EndpointLocation::Vtep(self.underlay.vtep);
        if is_at_own_vtep || !endpoint.host_state(&self.peer_states).is_lost() {
            return None;
        }

        // And Swarm hands out the addresses of a dead host's containers again. The port then leads nowhere.
        let mut addresses = endpoint.addresses.clone();
        for ip in &mut addresses {
            let has_other_holder = self.endpoint_at(&endpoint.network, *ip).is_some_and(|holder| holder.id != *id);
            if has_other_holder {
                *ip = unspecified_like(*ip);
            }
        }
        self.sockets_at_own_host(endpoint, &port_state.port, &addresses)
    }

    /// The sockets of a remote container's port at its host's VTEP, each leading to one of `targets`.
    fn sockets_at_own_host(
        &self,
        endpoint: &EndpointRecord,
        port: &Published,
        targets: &[IpAddr],
    ) -> Option<Vec<(ListenSocket, IngressTarget)>> {
        let EndpointLocation::Vtep(vtep) = endpoint.holder else { return None };
        if port.bind.as_ref().is_some_and(|bind| !bind.covers(vtep)) {
            return None;
        }
        Some(sockets_with_targets(self.network_of(endpoint)?, port, &[vtep], targets))
    }
}

fn is_idle(state: &PublishedPortState) -> bool {
    state.bindings == Err(PortClosedReason::Idle)
}

fn unspecified_like(ip: IpAddr) -> IpAddr {
    if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
}

/// The addresses under which a socket is in the hairpin table. An unspecified address would stand for all hosts, so a
/// port that `is_only_here` gets this host's own addresses of that family instead.
fn hairpin_addresses(socket: &ListenSocket, is_only_here: bool, own: &[InterfaceAddress]) -> Vec<IpAddr> {
    if is_only_here && socket.at.ip().is_unspecified() {
        own.iter().map(|(_, ip)| *ip).filter(|ip| ip.is_ipv6() == socket.at.is_ipv6()).collect()
    } else {
        vec![socket.at.ip()]
    }
}
