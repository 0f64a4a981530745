//! Finds the paths that a check judges.
//!
//! A subject may stand for several containers, and so may a target. The connection is allowed only if every group of
//! paths gets through, and a group gets through if any of its paths does. A group has the paths among which one client
//! can choose: on a shared network, all addresses of one container or service; to the outside, all of its interfaces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, Id, Mode, ServiceRecord, Tables};
use vxmesh_datapath::core::policy::{ANY_PUBLIC_ADDRESS, Attempt, Direction, Peer, Ports, Subject};
use vxmesh_datapath::wire::frame::protocol::TCP;
use vxmesh_datapath::wire::mac::Mac;

use crate::api;
use crate::daemon::shared::policy_view::has_name;
use crate::host::error::Error;

/// The port of a protocol without ports, such as ICMP.
pub(super) const NO_PORT: u16 = 0;

/// The other end of a connection.
#[derive(Clone)]
pub(super) struct Counterpart<'a> {
    pub(super) ip: IpAddr,
    /// The MAC from which `ip` is made, if it is a container's link-local address.
    pub(super) mac: Option<Mac>,
    pub(super) names: Vec<Arc<str>>,
    /// Its endpoints, whose rules count too.
    pub(super) endpoints: Vec<&'a EndpointRecord>,
}

/// One path of a container to the target: an interface, and an address.
#[derive(Clone)]
pub(super) struct CheckedPath<'a> {
    pub(super) interface: &'a EndpointRecord,
    pub(super) other: Counterpart<'a>,
}

/// Paths of which one must get through.
pub(super) struct PathGroup<'a> {
    pub(super) paths: Vec<CheckedPath<'a>>,
    /// The last resort: a path to the link-local address of each container at the other end. All must get through.
    pub(super) link_local: Vec<CheckedPath<'a>>,
}

/// All paths between a subject's containers and a peer.
pub(super) struct PeerPaths<'a> {
    pub(super) groups: Vec<PathGroup<'a>>,
    /// Whether the peer is on none of the containers' networks.
    pub(super) leave_overlay: bool,
}

impl<'a> PeerPaths<'a> {
    /// Removes the groups whose connection takes Docker's bridge, and returns one of their paths. `bridged` are the
    /// endpoints of the containers that have it.
    pub(super) fn remove_bridged(
        &mut self,
        tables: &Tables,
        bridged: &BTreeSet<Id>,
        direction: Direction,
        ports: Ports,
    ) -> Option<CheckedPath<'a>> {
        if !self.leave_overlay {
            return None;
        }
        let protocol = ports.protocol.unwrap_or(TCP);
        let port = ports.range.map_or(NO_PORT, |(first, _)| first);

        let mut removed = None;
        for group in std::mem::take(&mut self.groups) {
            let on_bridge = group.paths.iter().find(|path| {
                let attempt = Attempt { direction, peer: path.other.ip, mac: None, protocol, port, names: &[] };
                bridged.contains(&path.interface.id) && is_left_to_bridge(tables, &attempt)
            });
            match on_bridge {
                Some(path) => removed = Some(path.clone()),
                None => self.groups.push(group),
            }
        }
        removed
    }
}

impl PeerPaths<'_> {
    /// The subject's and the peer's endpoint of each path between two containers.
    pub(super) fn container_pairs(&self) -> BTreeSet<[Id; 2]> {
        let mut pairs = BTreeSet::new();
        for path in self.groups.iter().flat_map(|group| &group.paths) {
            pairs.extend(path.other.endpoints.iter().map(|other| [path.interface.id, other.id]));
        }
        pairs
    }

    /// The endpoints at both ends of the link-local paths.
    pub(super) fn link_local_ends(&self) -> BTreeSet<Id> {
        let mut ends = BTreeSet::new();
        for path in self.groups.iter().flat_map(|group| &group.link_local) {
            ends.extend(path.ends());
        }
        ends
    }

    /// Removes the link-local paths that cannot work, because an end is among the endpoints `without` such an address.
    pub(super) fn remove_link_local(&mut self, without: &BTreeSet<Id>) {
        for group in &mut self.groups {
            if group.link_local.iter().flat_map(CheckedPath::ends).any(|id| without.contains(&id)) {
                group.link_local.clear();
            }
        }
    }
}

/// Whether Docker's bridge alone carries a connection of a container that has it. The bridge has no IPv6 egress, and
/// vxmesh still decides about its other networks and its own published ports.
fn is_left_to_bridge(tables: &Tables, attempt: &Attempt<'_>) -> bool {
    let is_overlay = tables.networks().any(|network| network.pool_of(attempt.peer).is_some());
    let has_family = attempt.peer.is_ipv4() || attempt.direction == Direction::Ingress;
    has_family && !is_overlay && tables.behind_published(attempt).is_none()
}

/// The interfaces of each container that the subjects stand for, the one with the default route first.
pub(super) fn containers_of(node: &NodeState, subjects: &[Subject]) -> Vec<Vec<EndpointRecord>> {
    let mut containers: BTreeMap<_, BTreeMap<_, EndpointRecord>> = BTreeMap::new();
    for subject in subjects {
        let mut endpoints = representatives(node, subject);
        if let Subject::Endpoint(id) = subject {
            endpoints.extend(node.container_endpoints(id).into_iter().cloned());
        }

        for endpoint in endpoints {
            let container = match subject {
                // All these endpoints count as one container.
                Subject::Endpoint(_) => None,
                _ => Some((node.other_node_of(&endpoint), endpoint.container.clone().unwrap_or(endpoint.name.clone()))),
            };
            let order = (!endpoint.default_route, endpoint.network, endpoint.id);
            containers.entry(container).or_default().insert(order, endpoint);
        }
    }
    containers.into_values().map(|endpoints| endpoints.into_values().collect()).collect()
}

/// The paths on the networks that `containers` share with `peer`, or else those to the outside.
pub(super) fn paths_to_peer<'a>(
    node: &'a NodeState,
    containers: &'a [Vec<EndpointRecord>],
    peer: &Peer,
    domain_addresses: &[IpAddr],
    check: &api::PolicyCheck,
) -> Result<PeerPaths<'a>, Error> {
    let groups = groups_inside(&node.tables, containers, peer);
    if !groups.is_empty() {
        return Ok(PeerPaths { groups, leave_overlay: false });
    }
    let groups = groups_outside(node, containers, peer, domain_addresses, check)?;
    Ok(PeerPaths { groups, leave_overlay: true })
}

/// A group for each interface, and each container or service that the peer means on that interface's network.
fn groups_inside<'a>(tables: &'a Tables, containers: &'a [Vec<EndpointRecord>], peer: &Peer) -> Vec<PathGroup<'a>> {
    let mut groups = Vec::new();
    for interface in containers.iter().flatten() {
        let Some(network) = tables.network_of(interface) else { continue };
        match peer {
            Peer::Prefix(net) if is_single(peer) => groups.extend(group_to_address(tables, interface, net.addr())),
            Peer::Label(key, value) => {
                let labelled = tables.endpoints_of(&network.id).filter(|endpoint| {
                    tables.labels_of(&endpoint.id).and_then(|labels| labels.get(key)) == Some(value)
                });
                groups.extend(labelled.filter_map(|endpoint| group_to_container(interface, endpoint)));
            }
            Peer::Name(name) => groups.extend(groups_to_name(tables, interface, name)),
            _ => {}
        }
    }
    groups
}

/// The one path to an address, if it is on the network of `interface`.
fn group_to_address<'a>(tables: &'a Tables, interface: &'a EndpointRecord, ip: IpAddr) -> Option<PathGroup<'a>> {
    let network = tables.network_of(interface)?;
    let path = if network.pool_of(ip).is_some() {
        CheckedPath::inside(interface, ip, endpoints_at(tables, &network.id, ip))
    } else {
        let owner = tables.endpoints_of(&network.id).find(|endpoint| ip == endpoint.mac.link_local())?;
        CheckedPath::link_local(interface, owner)
    };
    Some(PathGroup { paths: vec![path], link_local: Vec::new() })
}

/// A group for each container and service that has a name or alias on the network of `interface`.
fn groups_to_name<'a>(tables: &'a Tables, interface: &'a EndpointRecord, name: &str) -> Vec<PathGroup<'a>> {
    let network = &interface.network;
    let containers = tables.endpoints_of(network).filter(|endpoint| has_name(&endpoint.name, &endpoint.aliases, name));
    let mut groups: Vec<_> = containers.filter_map(|endpoint| group_to_container(interface, endpoint)).collect();

    for service in tables.services() {
        if !service.is_on(network) || !has_name(&service.name, service.aliases_on(network), name) {
            continue;
        }
        let backends = tables.backends_of(&service.id).filter(|backend| backend.network == *network);
        match service.mode {
            Mode::Vip => groups.extend(group_to_vips(tables, interface, service, &Vec::from_iter(backends))),
            Mode::Dnsrr => groups.extend(backends.filter_map(|backend| group_to_container(interface, backend))),
        }
    }
    groups
}

fn group_to_container<'a>(interface: &'a EndpointRecord, other: &'a EndpointRecord) -> Option<PathGroup<'a>> {
    let paths = other.addresses.iter().map(|ip| CheckedPath::inside(interface, *ip, vec![other]));
    group_inside(interface, paths.collect(), &[other])
}

fn group_to_vips<'a>(
    tables: &Tables,
    interface: &'a EndpointRecord,
    service: &ServiceRecord,
    backends: &[&'a EndpointRecord],
) -> Option<PathGroup<'a>> {
    let mut paths = Vec::new();
    for &vip in tables.vips(&service.id, &interface.network) {
        let of_family = backends.iter().copied().filter(|backend| source_for(backend, vip).is_some());
        paths.push(CheckedPath::inside(interface, vip, of_family.collect()));
    }

    // Backends that are older than one of the network's families have no address in it.
    retain_if_any(&mut paths, |path| !path.other.endpoints.is_empty());
    group_inside(interface, paths, backends)
}

/// The group of `paths` to the containers `others`. `None` without paths.
fn group_inside<'a>(
    interface: &'a EndpointRecord,
    mut paths: Vec<CheckedPath<'a>>,
    others: &[&'a EndpointRecord],
) -> Option<PathGroup<'a>> {
    if paths.is_empty() {
        return None;
    }
    retain_if_any(&mut paths, CheckedPath::has_source);

    // The other end's rules would know a future backend's link-local address by its service, but not before it exists.
    let is_future_backend = interface.is_newcomer() && interface.service.is_some();
    let others = if is_future_backend { &[] } else { others };
    let link_local = others.iter().map(|other| CheckedPath::link_local(interface, other)).collect();
    Some(PathGroup { paths, link_local })
}

/// Removes the paths that cannot work. They are kept if there are no others, so that the check can say why.
fn retain_if_any<'a>(paths: &mut Vec<CheckedPath<'a>>, works: impl Fn(&CheckedPath<'a>) -> bool) {
    if paths.iter().any(&works) {
        paths.retain(works);
    }
}

/// A group for each container, with its paths to a peer outside. `resolved` are a domain's addresses.
fn groups_outside<'a>(
    node: &NodeState,
    containers: &'a [Vec<EndpointRecord>],
    peer: &Peer,
    resolved: &[IpAddr],
    check: &api::PolicyCheck,
) -> Result<Vec<PathGroup<'a>>, Error> {
    let mut groups = Vec::new();
    for container in containers {
        // `host` is the one that each container runs on.
        let peer = match container.first() {
            Some(endpoint) if *peer == Peer::Host => Peer::Prefix(node.tables.vtep_of_host(endpoint).into()),
            _ => peer.clone(),
        };
        groups.push(egress_paths(node, container, &outside(&peer, resolved, check)?));
    }
    Ok(groups)
}

/// A container's paths to `others`. Any program can choose its interface, and tries each address of a name.
fn egress_paths<'a>(node: &NodeState, container: &'a [EndpointRecord], others: &[Counterpart<'a>]) -> PathGroup<'a> {
    // Paths that cannot work are kept if there are no others, so that the check can say why.
    let has_egress = container.iter().any(|endpoint| node.has_egress(endpoint));
    let mut paths = Vec::new();
    for interface in container.iter().filter(|endpoint| !has_egress || node.has_egress(endpoint)) {
        for other in others {
            paths.push(CheckedPath { interface, other: other.clone() });
        }
    }

    retain_if_any(&mut paths, CheckedPath::has_source);
    PathGroup { paths, link_local: Vec::new() }
}

impl<'a> CheckedPath<'a> {
    fn inside(interface: &'a EndpointRecord, ip: IpAddr, endpoints: Vec<&'a EndpointRecord>) -> CheckedPath<'a> {
        CheckedPath { interface, other: Counterpart { ip, mac: None, names: Vec::new(), endpoints } }
    }

    fn link_local(interface: &'a EndpointRecord, other: &'a EndpointRecord) -> CheckedPath<'a> {
        let mut path = CheckedPath::inside(interface, other.mac.link_local().into(), vec![other]);
        path.other.mac = Some(other.mac);
        path
    }

    /// The interface's address on this path. `None` if it has none of the other end's family.
    pub(super) fn source(&self) -> Option<IpAddr> {
        match self.other.mac {
            Some(_) => Some(self.interface.mac.link_local().into()),
            None => source_for(self.interface, self.other.ip),
        }
    }

    fn has_source(&self) -> bool {
        self.source().is_some()
    }

    fn ends(&self) -> impl Iterator<Item = Id> {
        self.other.endpoints.iter().map(|endpoint| endpoint.id).chain([self.interface.id])
    }
}

pub(super) fn source_for(interface: &EndpointRecord, to: IpAddr) -> Option<IpAddr> {
    interface.addresses.iter().copied().find(|ip| ip.is_ipv4() == to.is_ipv4())
}

/// The endpoints for which a subject stands. For a network, that is a new container without labels.
fn representatives(node: &NodeState, subject: &Subject) -> Vec<EndpointRecord> {
    let tables = &node.tables;
    match subject {
        Subject::Network(id) => tables
            .get_network(id)
            .map(|network| EndpointRecord::newcomer(network, &network.name, None))
            .into_iter()
            .collect(),
        Subject::Service(id) if tables.backends_of(id).next().is_none() => {
            let Some(service) = tables.get_service(id) else { return Vec::new() };
            let mut backends = Vec::new();
            for network in service.networks.iter().filter_map(|id| tables.get_network(id)) {
                let mut backend = EndpointRecord::newcomer(network, &service.name, Some(*id));
                // The other end's rules know a virtual IP by the service's name, as they will know its backends.
                backend.addresses.splice(..0, tables.vips(id, &network.id).copied());
                backends.push(backend);
            }
            backends
        }
        _ => node.endpoints_obeying(subject).into_iter().cloned().collect(),
    }
}

/// The endpoint with an address, or the backends of a virtual IP.
pub(super) fn endpoints_at<'a>(tables: &'a Tables, network: &Id, ip: IpAddr) -> Vec<&'a EndpointRecord> {
    if let Some(endpoint) = tables.endpoint_at(network, ip) {
        return vec![endpoint];
    }
    let service = tables.vip_holders(network).get(&ip).copied();
    let backends = service.into_iter().flat_map(|service| tables.backends_of(&service.id));
    backends.filter(|backend| backend.network == *network).collect()
}

fn is_single(peer: &Peer) -> bool {
    matches!(peer, Peer::Prefix(net) if net.prefix_len() == net.max_prefix_len())
}

/// What a peer means outside. A domain that has not been resolved counts as having a public address.
fn outside<'a>(peer: &Peer, resolved: &[IpAddr], check: &api::PolicyCheck) -> Result<Vec<Counterpart<'a>>, Error> {
    let (addresses, names): (Vec<IpAddr>, Vec<Arc<str>>) = match peer {
        Peer::Domain(name) if resolved.is_empty() => (vec![ANY_PUBLIC_ADDRESS], vec![name.as_str().into()]),
        Peer::Domain(name) => (resolved.to_vec(), vec![name.as_str().into()]),
        Peer::Prefix(net) if is_single(peer) => (vec![net.addr()], Vec::new()),
        Peer::Name(_) | Peer::Label(..) => {
            let subject = &check.subject;
            return Err(Error::conflict(format!(
                "{peer} does not share a network with {subject}: see `vxmesh endpoint ls`"
            )));
        }
        _ => {
            return Err(Error::invalid(format!(
                "{peer} matches multiple hosts: specify a single domain, address, container or service"
            )));
        }
    };
    Ok(addresses
        .into_iter()
        .map(|ip| Counterpart { ip, mac: None, names: names.clone(), endpoints: Vec::new() })
        .collect())
}
