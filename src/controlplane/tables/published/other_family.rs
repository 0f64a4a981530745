//! Closes published ports to an address family that their containers lack, where ingress rules ask for that.
//!
//! A client of that family appears as the gateway or as a stand-in, so it would get past the rules. The port does not
//! listen for it at all: a client falls back to its other family after a refusal, but not after a connection that is
//! accepted and then reset.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::plan::{Egress, IngressTarget, OtherFamilyLimits};
use vxmesh_datapath::core::policy::{Direction, EndpointPolicy, OtherFamilyClients, is_public};

use super::owner::PortPublisher;
use super::sockets::{InterfaceAddress, ListenSocket, PortClosedReason, PublishedPortState};
use crate::tables::{Bind, EndpointRecord, NetworkRecord, Protocol, PublishMode, Published, Tables};

/// An address to which an owner's ports of one mode can lead, with the rules of the containers behind it.
struct RuledDestination {
    ip: IpAddr,
    mode: PublishMode,
    gateway: IpAddr,
    /// Only those that enforce ingress rules, each once.
    policies: Vec<EndpointPolicy>,
}

impl Tables {
    /// Who may reach each target of a published port by the other family. Also has the targets that take no new
    /// clients at present, since they may still have connections.
    pub fn other_family_limits(&self) -> OtherFamilyLimits {
        let mut limits = OtherFamilyLimits::default();
        let awaits_any_rules =
            !self.policy.without_first_rules.is_empty() || self.policy.sets.values().any(|set| set.is_pending());
        for owner in self.publishers() {
            let Some(network) = self.ingress_network_of(owner) else { continue };
            if awaits_any_rules {
                for ip in self.addresses_awaiting_rules(owner, network) {
                    limits.await_rules(network.vni, ip);
                }
            }

            for destination in self.ruled_destinations(owner, network) {
                for port in destination.ports(owner) {
                    let to = SocketAddr::new(destination.ip, port.target);
                    let target = IngressTarget { vni: network.vni, to, udp: port.protocol == Protocol::Udp };
                    let clients = destination.clients(owner, port);
                    if clients != OtherFamilyClients::All {
                        limits.add(target, clients);
                    } else if !destination.admits_stand_ins(owner, port) {
                        limits.keep_gateway(target);
                    }
                }
            }
        }
        limits
    }

    /// Gives the next plan the limits that its backends need. The edge's supervisor closes the sockets only a moment
    /// later, and until then a new backend would get the clients whom its rules refuse.
    pub(super) fn refresh_other_family_limits(&mut self) {
        let Some(egress) = self.egress.as_deref() else { return };
        let may_have_limits = !self.policy.sets.is_empty() || !self.policy.without_first_rules.is_empty();
        if !may_have_limits && *egress.other_family == OtherFamilyLimits::default() {
            return;
        }

        let limits = self.other_family_limits();
        if *egress.other_family != limits {
            self.set_exit(Some(Arc::new(Egress { other_family: Arc::new(limits), ..egress.clone() })));
        }
    }

    /// The addresses of an owner's containers that have, or may have, rules which this host has not received.
    fn addresses_awaiting_rules(&self, owner: PortPublisher<'_>, network: &NetworkRecord) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for container in self.containers_behind(owner, network) {
            let lacks_first_rules = self.policy.without_first_rules.contains(&container.id);
            if lacks_first_rules || self.policy.sets_of(container).any(|(_, set)| set.is_pending()) {
                addresses.extend(&container.addresses);
            }
        }
        addresses
    }

    fn containers_behind<'a>(&'a self, owner: PortPublisher<'a>, network: &NetworkRecord) -> Vec<&'a EndpointRecord> {
        match owner {
            PortPublisher::Endpoint(endpoint) => vec![endpoint],
            PortPublisher::Service(service) => self.backends_on(&service.id, network.id).collect(),
        }
    }

    /// Says why a client outside cannot reach a container's port, although the rules may allow its address: they have
    /// closed each published port that leads there to the client's family. Returns one of those ports.
    pub fn port_closed_to_family<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
        client: IpAddr,
        protocol: u8,
        container_port: u16,
    ) -> Option<&'a Published> {
        if endpoint.has_family_of(client) {
            return None;
        }
        let service = endpoint.service.as_ref().and_then(|membership| self.services.get(&membership.service));
        let owners = service.map(PortPublisher::Service).into_iter().chain([PortPublisher::Endpoint(endpoint)]);

        let mut closed = None;
        for owner in owners {
            let Some(network) = self.ingress_network_of(owner) else { continue };
            for destination in self.ruled_destinations(owner, network) {
                let is_other_container =
                    destination.mode == PublishMode::Host && !endpoint.addresses.contains(&destination.ip);
                if is_other_container || self.serves_other_family(owner, network, &destination) {
                    continue;
                }
                for port in destination.ports(owner) {
                    if (port.protocol.number(), port.target) != (protocol, container_port) {
                        continue;
                    }
                    if destination.clients(owner, port).includes(client) {
                        return None;
                    }
                    closed = Some(port);
                }
            }
        }
        closed
    }

    /// Whether the clients of the other family than that of `destination` have containers of their own family to go to.
    fn serves_other_family(
        &self,
        owner: PortPublisher<'_>,
        network: &NetworkRecord,
        destination: &RuledDestination,
    ) -> bool {
        let has_other_family =
            |endpoint: &EndpointRecord| endpoint.addresses.iter().any(|ip| ip.is_ipv4() != destination.ip.is_ipv4());
        match (owner, destination.mode) {
            (PortPublisher::Endpoint(endpoint), _) => has_other_family(endpoint),
            (PortPublisher::Service(service), PublishMode::Ingress) => {
                let mut backends = self.backends_on(&service.id, network.id);
                backends.any(|backend| backend.takes_flows(service) && has_other_family(backend))
            }
            (PortPublisher::Service(_), PublishMode::Host) => {
                self.endpoint_at(&network.id, destination.ip).is_some_and(has_other_family)
            }
        }
    }

    /// The destinations of an owner's ports at which a container enforces ingress rules.
    fn ruled_destinations(&self, owner: PortPublisher<'_>, network: &NetworkRecord) -> Vec<RuledDestination> {
        let mut destinations = Vec::new();
        if self.policy.sets.is_empty() {
            return destinations;
        }
        let containers = self.containers_behind(owner, network);

        for mode in [PublishMode::Ingress, PublishMode::Host] {
            if !owner.has_port_of_mode(mode) {
                continue;
            }
            if let (PortPublisher::Service(service), PublishMode::Ingress) = (owner, mode) {
                for vip in self.vips(&service.id, &network.id) {
                    let backends = containers.iter().copied().filter(|backend| backend.has_family_of(*vip));
                    destinations.extend(self.ruled_destination(network, *vip, mode, backends));
                }
                continue;
            }
            for container in &containers {
                for ip in &container.addresses {
                    destinations.extend(self.ruled_destination(network, *ip, mode, [*container]));
                }
            }
        }
        destinations
    }

    /// `None` if none of the `containers` behind `ip` enforces an ingress rule.
    fn ruled_destination<'a>(
        &self,
        network: &NetworkRecord,
        ip: IpAddr,
        mode: PublishMode,
        containers: impl IntoIterator<Item = &'a EndpointRecord>,
    ) -> Option<RuledDestination> {
        let mut policies: Vec<EndpointPolicy> = Vec::new();
        for policy in containers.into_iter().filter_map(|container| self.policy.compile(container)) {
            // Replicas mostly have the same rules, and an owner may have thousands of ports to judge.
            if policy.enforces(Direction::Ingress) && !policies.last().is_some_and(|last| last.is_same(&policy)) {
                policies.push(policy);
            }
        }

        let gateway = network.pool_of(ip)?.gateway;
        if policies.is_empty() { None } else { Some(RuledDestination { ip, mode, gateway, policies }) }
    }
}

impl RuledDestination {
    fn ports<'a>(&self, owner: PortPublisher<'a>) -> impl Iterator<Item = &'a Published> + use<'a> {
        let mode = self.mode;
        owner.published().iter().filter(move |port| port.mode == mode && port.protocol.opens_on_hosts())
    }

    fn admits_stand_ins(&self, owner: PortPublisher<'_>, port: &Published) -> bool {
        let (family, protocol) = (IpFamily::of(self.ip), port.protocol.number());
        container_ports(owner, port)
            .all(|number| self.policies.iter().all(|policy| policy.admits_stand_ins(family, protocol, number)))
    }

    /// The clients of the other family that `port` forwards here.
    fn clients(&self, owner: PortPublisher<'_>, port: &Published) -> OtherFamilyClients {
        let mut clients = OtherFamilyClients::All;
        for container_port in container_ports(owner, port) {
            for policy in &self.policies {
                clients =
                    clients.min(policy.other_family_clients(self.gateway, port.protocol.number(), container_port));
            }
        }

        // Only a socket at a private address can be open to private clients alone.
        let may_be_private = match &port.bind {
            Some(Bind::Address(ip)) => ip.is_ipv4() != self.ip.is_ipv4() && is_private_socket(*ip) && !ip.is_loopback(),
            Some(Bind::Interface(_)) => true,
            None => false,
        };
        if clients == OtherFamilyClients::Private && !may_be_private { OtherFamilyClients::Loopback } else { clients }
    }
}

/// The ports at which the clients of `port` arrive. Tasks from before an update of a service still have a former one.
fn container_ports<'a>(owner: PortPublisher<'a>, port: &'a Published) -> impl Iterator<Item = u16> + 'a {
    let former_targets = match owner {
        PortPublisher::Service(service) => &service.engine.former_targets[..],
        PortPublisher::Endpoint(_) => &[],
    };
    let of_port = former_targets.iter().filter(|it| (it.protocol, it.target) == (port.protocol, port.target));
    of_port.map(|it| it.former).chain([port.target])
}

fn is_private_socket(bound_to: IpAddr) -> bool {
    !bound_to.is_unspecified() && !is_public(bound_to)
}

/// Whether a socket of the other family may be open at this address, if only `clients` may come through it.
fn may_listen_at(bound_to: IpAddr, clients: OtherFamilyClients) -> bool {
    match clients {
        OtherFamilyClients::Loopback => bound_to.is_loopback(),
        OtherFamilyClients::Private => is_private_socket(bound_to),
        OtherFamilyClients::All => true,
    }
}

/// Removes those of `sockets` that `limits` close, and returns them. A socket for all addresses leaves one for loopback
/// in its place, because programs that call `localhost` may try only its first address. `own` has this host's
/// addresses.
pub(super) fn close_limited(
    sockets: &mut Vec<(ListenSocket, IngressTarget)>,
    limits: &OtherFamilyLimits,
    own: &[InterfaceAddress],
) -> Vec<ListenSocket> {
    let mut closed = Vec::new();
    for (socket, target) in std::mem::take(sockets) {
        let ip = socket.at.ip();
        if ip.is_ipv4() == target.to.is_ipv4() || may_listen_at(ip, limits.of(&target)) {
            sockets.push((socket, target));
            continue;
        }

        closed.push(socket);
        if ip.is_unspecified() {
            // With the sysctl `disable_ipv6`, a host can bind `::`, but not `::1`.
            let loopbacks = own.iter().filter(|(_, own)| own.is_loopback() && own.is_ipv4() == ip.is_ipv4());
            for (_, loopback) in loopbacks {
                sockets.push((ListenSocket { at: SocketAddr::new(*loopback, socket.at.port()), ..socket }, target));
            }
        }
    }
    closed
}

impl PublishedPortState {
    /// Moves the sockets that `limits` close from `bindings` to `closed_by_rules`.
    pub(super) fn close_limited(&mut self, limits: &OtherFamilyLimits, own: &[InterfaceAddress]) {
        let Ok(sockets) = &mut self.bindings else { return };
        self.closed_by_rules = close_limited(sockets, limits, own);
        if let Some(closed) = self.closed_by_rules.first().filter(|_| sockets.is_empty()) {
            self.bindings = Err(PortClosedReason::OtherFamily(closed.family()));
        }
    }
}
