//! One DNS zone for each network, and each client's view of them (split-horizon DNS).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use hickory_proto::op::ResponseCode;
use ipnet::IpNet;
use vxmesh_datapath::core::collections::cow_map::CowMap;
use vxmesh_datapath::wire::protocol::Protocol;

use super::endpoint_names::{Availability, EndpointNames, HostedAddress, ZoneEndpoint, lowered};
use crate::compact::OrderBy;
use crate::peer_state::PeerState;

/// A service. A service's names have either its virtual IPs or the addresses of its tasks. Names
/// with `tasks.` before them always have the tasks' addresses, and those with `all.` the running ones'.
#[derive(Clone, Debug)]
pub struct ZoneService<'a> {
    /// The service's own name, for reverse lookups of its virtual IPs. No endpoint or other
    /// service can have this name.
    pub name: &'a str,
    /// Other names of the service. Endpoints and other services may share them.
    pub aliases: &'a [String],
    /// The service's virtual IPs. `None` if its names have the tasks' addresses.
    pub vips: Option<Vec<IpAddr>>,
    /// The endpoints that take new flows.
    pub tasks: Vec<ZoneTask<'a>>,
    /// Those of `tasks` that the names have instead, if there are any and no virtual IPs.
    pub preferred: Vec<ZoneTask<'a>>,
    /// The endpoints whose containers run, healthy or not.
    pub running: Vec<ZoneTask<'a>>,
    /// The best state among the hosts of the ready endpoints. If that is lost, `tasks` is empty.
    pub tasks_state: PeerState,
    /// The same for the running ones.
    pub running_state: PeerState,
    pub ports: Vec<(u16, Protocol)>,
}

/// An endpoint behind a service.
#[derive(Clone, Copy, Debug)]
pub struct ZoneTask<'a> {
    /// The endpoint's own name.
    pub name: &'a str,
    /// The endpoint's addresses, of both families.
    pub addresses: &'a [IpAddr],
    /// The endpoint's load-balancing weight.
    pub weight: u16,
}

/// Who answers for the names of a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ZoneRole {
    /// vxmesh.
    Own,
    /// vxmesh. In Docker's containers, Docker's resolver gets the names for which vxmesh has no address.
    Swarm,
    /// Nobody. Docker's resolver would, so it is never asked for these names.
    Ingress,
}

impl ZoneRole {
    /// Sorts the networks of an engine's container. As in Docker's resolver, Swarm's internal networks come last.
    pub(crate) fn order_in_engine(self, is_internal: bool) -> Option<bool> {
        if self == ZoneRole::Swarm { Some(is_internal) } else { None }
    }
}

/// All names of one network. Immutable.
#[derive(Debug)]
pub struct DnsZone {
    /// The network's name.
    network: String,
    /// The network's name in lower case.
    name: String,
    internal: bool,
    role: ZoneRole,
    /// The running tasks of services, by what follows `all.`. Kept apart, because users have such names of their own.
    running: BTreeMap<String, Arc<NameRecords>>,
    /// The names of services, in lower case. Several services may share an alias.
    names: BTreeMap<String, Arc<NameRecords>>,
    /// `name.network` by virtual IP.
    pointers: BTreeMap<IpAddr, String>,
    endpoints: EndpointNames,
}

/// The names that each network of the cluster has or had, paired with the network's name. All are in lower case.
pub type KnownNames = Arc<[(String, Arc<BTreeSet<Arc<str>>>)]>;

/// As [`KnownNames`], with sets that are not copied for each new name.
pub type KnownNameSets = Arc<[(String, CowMap<Arc<str>, ()>)]>;

/// The services and endpoints that have a name on one network.
#[derive(Clone, Copy)]
pub(super) struct FoundName<'a> {
    pub(super) services: &'a NameRecords,
    endpoints: &'a [HostedAddress],
}

impl FoundName<'_> {
    fn candidates(self) -> impl Iterator<Item = HostedAddress> {
        let of_services = self.services.offers.iter().flat_map(|offer| {
            let addresses = offer.targets.iter().flat_map(|target| &target.addresses);
            addresses.map(|ip| (*ip, Availability::active_on(offer.state)))
        });
        of_services.chain(self.endpoints.iter().copied().filter(|(_, availability)| !availability.only_reserves()))
    }

    /// The addresses for a client, of both families.
    pub(super) fn addresses(self) -> impl Iterator<Item = IpAddr> {
        let best = self.candidates().map(|(_, availability)| availability.preference()).min();
        self.candidates().filter(move |(_, availability)| Some(availability.preference()) == best).map(|(ip, _)| ip)
    }

    /// Whether the name is only that of standbys, and of containers whose hosts are gone.
    pub(super) fn is_only_reserved(self) -> bool {
        self.services.offers.is_empty() && self.endpoints.iter().all(|(_, availability)| availability.only_reserves())
    }
}

static NO_SERVICE: NameRecords = NameRecords { offers: Vec::new(), exclusive: false };

/// The services with a name.
#[derive(Clone, Debug, Default)]
pub(super) struct NameRecords {
    /// Ports and targets of services with this name.
    pub(super) offers: Vec<Arc<SrvSet>>,
    /// Whether nothing else may have this name.
    exclusive: bool,
}

/// The SRV data of a service: its ports, and their targets.
#[derive(Debug)]
pub(super) struct SrvSet {
    pub(super) ports: Vec<(u16, Protocol)>,
    pub(super) targets: Vec<SrvTarget>,
    /// The best state among the hosts behind the targets.
    pub(super) state: PeerState,
}

/// The target of an SRV record.
#[derive(Debug)]
pub(super) struct SrvTarget {
    /// `name.network`.
    pub(super) name: String,
    pub(super) weight: u16,
    pub(super) addresses: Vec<IpAddr>,
}

impl DnsZone {
    /// Collects the names of the network called `network`. If the network is `internal`, its endpoints' queries are
    /// not forwarded. If two services have one name, the first one gets it.
    pub fn new<'a>(
        network: &str,
        internal: bool,
        entries: impl IntoIterator<Item = ZoneEndpoint<'a>>,
        services: impl IntoIterator<Item = ZoneService<'a>>,
    ) -> DnsZone {
        let mut zone = DnsZone {
            network: network.to_owned(),
            name: network.to_ascii_lowercase(),
            internal,
            role: ZoneRole::Own,
            running: BTreeMap::new(),
            names: BTreeMap::new(),
            pointers: BTreeMap::new(),
            endpoints: EndpointNames::new(0),
        };

        // Add all services' own names first, as exclusive (`true`), so that an equal alias of another service adds no
        // addresses to them. `pointers` has the PTR records.
        let services: Vec<_> =
            services.into_iter().map(|service| (ServiceOffers::new(network, &service), service)).collect();
        for (offers, service) in &services {
            zone.add_service(service.name, offers, true);
            for ip in service.vips.iter().flatten() {
                zone.pointers.insert(*ip, format!("{}.{network}", service.name));
            }
        }
        for (offers, service) in &services {
            for alias in lowered(service.aliases.iter().map(String::as_str)) {
                zone.add_service(&alias, offers, false);
            }
        }

        for endpoint in entries {
            zone.endpoints.add(Availability::active_on(PeerState::Sound), 0, endpoint);
        }
        zone
    }

    /// Joins the endpoints' names with those of `services`: zones of one service each, the oldest first. Their
    /// addresses are shared, not copied.
    pub(crate) fn join(network: &str, internal: bool, endpoints: EndpointNames, services: &[Arc<DnsZone>]) -> DnsZone {
        let mut zone = DnsZone { endpoints, ..DnsZone::new(network, internal, [], []) };
        zone.names = join_names(services.iter().flat_map(|service| &service.names).collect());
        zone.running = join_names(services.iter().flat_map(|service| &service.running).collect());
        zone.pointers.extend(services.iter().flat_map(|service| service.pointers.clone()));
        zone
    }

    /// Whether an endpoint or a service has `name`, which is in lower case.
    pub fn has(&self, name: &str) -> bool {
        self.find(name).is_some()
    }

    /// The addresses that a client gets for `name`, which is in lower case.
    pub fn addresses_of(&self, name: &str) -> Vec<IpAddr> {
        self.find(name).into_iter().flat_map(FoundName::addresses).collect()
    }

    /// Whether `name`, which is in lower case, is the name or an alias of the service called `service`.
    pub fn is_name_of_service(&self, name: &str, service: &str) -> bool {
        let Some(named) = self.names.get(name) else { return false };
        let Some(own) = self.names.get(&service.to_ascii_lowercase()).filter(|own| own.exclusive) else { return false };
        // All names of a service share one offer.
        own.offers.iter().any(|offer| named.offers.iter().any(|other| Arc::ptr_eq(offer, other)))
    }

    pub fn is_of_swarm(&self) -> bool {
        self.role != ZoneRole::Own
    }

    /// Sorts the networks of an engine's container. The first one that has a name answers for it.
    pub fn rank_in_engine(&self) -> impl Ord + '_ {
        (self.role.order_in_engine(self.internal), &self.name)
    }

    fn find(&self, name: &str) -> Option<FoundName<'_>> {
        match (self.names.get(name), self.endpoints.addresses_of(name)) {
            (Some(services), _) if services.exclusive => Some(FoundName { services, endpoints: &[] }),
            (Some(services), endpoints) => Some(FoundName { services, endpoints: endpoints.unwrap_or_default() }),
            (None, endpoints) => Some(FoundName { services: &NO_SERVICE, endpoints: endpoints? }),
        }
    }

    /// As [`DnsZone::find`], if the name has addresses, or has lost them with a host. A task's hostname is often its
    /// service's alias, but the task must get no clients before it is healthy.
    fn find_addresses(&self, name: &str) -> Option<FoundName<'_>> {
        let is_unused = |offer: &Arc<SrvSet>| offer.targets.is_empty() && !offer.state.is_down();
        match self.names.get(name) {
            Some(services) if services.offers.iter().all(is_unused) => None,
            Some(services) => Some(FoundName { services, endpoints: &[] }),
            None => self.find(name),
        }
    }

    fn name_of(&self, ip: IpAddr) -> Option<String> {
        let endpoint = self.endpoints.name_of(ip).map(|name| format!("{name}.{}", self.network));
        endpoint.or_else(|| self.pointers.get(&ip).cloned())
    }

    pub(crate) fn with_role(self, role: ZoneRole) -> DnsZone {
        DnsZone { role, ..self }
    }

    /// Adds a service under a name, and its tasks under `tasks.` and `all.` and the name.
    fn add_service(&mut self, name: &str, offers: &ServiceOffers, exclusive: bool) {
        let name = name.to_ascii_lowercase();
        Arc::make_mut(self.names.entry(format!("tasks.{name}")).or_default()).add(&offers.tasks, exclusive);
        Arc::make_mut(self.running.entry(name.clone()).or_default()).add(&offers.running, exclusive);
        Arc::make_mut(self.names.entry(name).or_default()).add(&offers.plain, exclusive);
    }
}

impl NameRecords {
    fn add(&mut self, offer: &Arc<SrvSet>, exclusive: bool) {
        if self.exclusive {
            return;
        }
        self.exclusive = exclusive;
        self.offers.push(offer.clone());
    }
}

/// The part of a name before `.network`.
fn inside<'a>(name: &'a str, network: &str) -> Option<&'a str> {
    name.strip_suffix(network)?.strip_suffix('.')
}

/// The names that a sandbox may see. Contains the zones of all its networks.
#[derive(Clone, Debug, Default)]
pub struct DnsView {
    zones: Vec<Arc<DnsZone>>,
    subnets: Arc<[IpNet]>,
    known: KnownNameSets,
    place: DnsClientKind,
    /// The search domain that is tried first for names without a dot.
    domain: Option<String>,
    /// Whether Docker's resolver may know more of Swarm's networks.
    defers_to_swarm: bool,
}

/// Where the query comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DnsClientKind {
    /// In a container, which has no other resolver.
    #[default]
    Container,
    /// In a container whose engine has a resolver, too.
    Engine,
    /// In a container that is also on a bridge with a resolver, to which other names are forwarded.
    Bridged,
    /// A VM that asks its gateway. It may have more resolvers, on its other networks.
    Vm,
    /// A process of this host.
    Host,
}

impl DnsView {
    /// Makes a view of these networks' names. `subnets` are the subnets of all networks of the
    /// cluster. Queries about their addresses are never forwarded.
    pub fn new(mut zones: Vec<Arc<DnsZone>>, subnets: Arc<[IpNet]>) -> DnsView {
        zones.order_by(|a, b| a.name.cmp(&b.name));
        DnsView { zones, subnets, ..DnsView::default() }
    }

    /// Adds the names that are never forwarded upstream, where somebody else may own them.
    pub fn with_names(self, known: KnownNames) -> DnsView {
        let sets = known.iter().map(|(network, names)| {
            let mut set = CowMap::new(0);
            for name in names.iter() {
                set.insert(name.clone(), ());
            }
            (network.clone(), set)
        });
        self.with_known_names(sets.collect())
    }

    /// As [`DnsView::with_names`], without a copy.
    pub fn with_known_names(self, known: KnownNameSets) -> DnsView {
        DnsView { known, ..self }
    }

    /// The view of a container that finds `name.domain` as `name`.
    pub fn in_domain(self, domain: Option<&str>) -> DnsView {
        DnsView { domain: domain.map(str::to_ascii_lowercase), ..self }
    }

    /// The view of a container whose engine has a resolver. After REFUSED, the caller asks that one.
    pub fn of_engine(mut self) -> DnsView {
        self.zones.order_by(|a, b| a.rank_in_engine().cmp(&b.rank_in_engine()));
        DnsView { place: DnsClientKind::Engine, defers_to_swarm: true, ..self }
    }

    /// Also has the names that Docker's resolver knows of Swarm's networks, for callers that cannot ask it.
    pub fn with_swarm_names(self) -> DnsView {
        DnsView { defers_to_swarm: false, ..self }
    }

    /// The view of an engine's container whose rules have taken the engine's resolver out of the path.
    pub fn without_engine(self) -> DnsView {
        let place = if self.place == DnsClientKind::Engine { DnsClientKind::Container } else { self.place };
        DnsView { place, defers_to_swarm: false, ..self }
    }

    /// The view of a container that is also on a bridge of Podman. All names that the bridge may have are forwarded.
    pub fn beside_bridge(self) -> DnsView {
        DnsView { place: DnsClientKind::Bridged, ..self }
    }

    /// The view of a VM, which asks its network's gateway.
    pub fn of_machine(self) -> DnsView {
        DnsView { place: DnsClientKind::Vm, ..self }
    }

    /// Changes the view for a process of this host. It asks the gateway of network `own`.
    /// If several networks have a name, `own` comes first.
    pub fn of_host(mut self, own: &Arc<DnsZone>) -> DnsView {
        self.zones.order_by_key(|zone| !Arc::ptr_eq(zone, own));
        self.place = DnsClientKind::Host;
        self
    }

    /// The RCODE for external names, if they are not forwarded. Queries from processes of the host are not: the
    /// process may be the host's own resolver, which would cause a forwarding loop.
    pub(super) fn refusal(&self) -> Option<ResponseCode> {
        let internal = self.is_internal();
        match self.place {
            // After REFUSED, musl would wait five seconds for another resolver.
            DnsClientKind::Container if internal => Some(ResponseCode::NXDomain),
            DnsClientKind::Vm if internal => Some(ResponseCode::Refused),
            DnsClientKind::Engine | DnsClientKind::Host => Some(ResponseCode::Refused),
            _ => None,
        }
    }

    /// Whether all the client's networks are internal.
    pub(super) fn is_internal(&self) -> bool {
        self.zones.iter().all(|zone| zone.internal)
    }

    /// Whether the client may get an outside name: from us, or from its other resolver after our REFUSED.
    pub(super) fn may_resolve_outside(&self) -> bool {
        !(self.is_internal() && matches!(self.place, DnsClientKind::Container | DnsClientKind::Vm))
    }

    /// Whether `name` was given to an endpoint or a service as it is, and is not also one that the cluster derives from
    /// another: `NAME.NETWORK`, `tasks.NAME` or `all.NAME`.
    pub(super) fn has_given_name(&self, name: &str) -> bool {
        let service = name.strip_prefix("tasks.").or_else(|| name.strip_prefix("all."));
        let is_derived_in = |zone: &Arc<DnsZone>| {
            service.is_some_and(|service| zone.running.contains_key(service))
                || inside(name, &zone.name).is_some_and(|short| zone.has(short))
        };
        self.answering_zones().any(|zone| zone.has(name))
            && !self.zones.iter().any(is_derived_in)
            && !self.is_known(name)
    }

    /// Finds `name` or `name.network`. If several networks have the name, only one network's addresses are returned,
    /// chosen in the order of the networks' names. The same name on two networks may belong to different things, so the
    /// state of a host never changes that choice.
    pub(super) fn find(&self, name: &str) -> Option<FoundName<'_>> {
        if let Some(found) = self.find_exact(name) {
            return Some(found);
        }

        let service = name.strip_prefix("all.")?;
        let plain = self.answering_zones().filter_map(|zone| zone.running.get(service));
        let qualified = self.answering_zones().filter_map(|zone| zone.running.get(inside(service, &zone.name)?));
        plain.chain(qualified).next().map(|services| FoundName { services, endpoints: &[] })
    }

    fn answering_zones(&self) -> impl Iterator<Item = &Arc<DnsZone>> {
        self.zones.iter().filter(|zone| zone.role != ZoneRole::Ingress)
    }

    /// Finds a name as it is, in the search domain, or as `name.network`.
    fn find_exact(&self, name: &str) -> Option<FoundName<'_>> {
        // For a name that the ingress network has too, Docker's resolver may give the address there.
        let may_defer = !self.is_on_ingress(name);
        let mut plain = self.answering_zones().filter_map(|zone| self.find_in(zone, name, may_defer)).peekable();
        let qualified =
            self.answering_zones().filter_map(|zone| self.find_in(zone, inside(name, &zone.name)?, may_defer));

        // The search domain comes first, except for a service's own name.
        let service = plain.next_if(|found| found.services.exclusive);
        let full_name = self.domain.as_ref().filter(|_| !name.contains('.')).map(|domain| format!("{name}.{domain}"));
        let in_domain = self.answering_zones().filter_map(|zone| self.find_in(zone, full_name.as_ref()?, may_defer));

        service.into_iter().chain(in_domain).chain(plain).chain(qualified).next()
    }

    fn find_in<'a>(&self, zone: &'a DnsZone, name: &str, may_defer: bool) -> Option<FoundName<'a>> {
        if may_defer && self.defers(zone) { zone.find_addresses(name) } else { zone.find(name) }
    }

    /// Whether Docker's resolver gets the names that have no address in a zone. It is not asked first: its gossip
    /// passes no NAT and forgets containers, and it sends the names that it lacks upstream.
    fn defers(&self, zone: &DnsZone) -> bool {
        self.defers_to_swarm && zone.role == ZoneRole::Swarm
    }

    fn is_on_ingress(&self, name: &str) -> bool {
        let ingress = self.zones.iter().filter(|zone| zone.role == ZoneRole::Ingress);
        ingress.filter_map(|zone| zone.find(name)).any(|found| !found.is_only_reserved())
    }

    /// Whether a network of the cluster has or had `name`, also as `tasks.name` or `name.network`.
    pub(super) fn is_known(&self, name: &str) -> bool {
        if self.is_on_ingress(name) {
            return true;
        }
        let name = name.strip_prefix("tasks.").unwrap_or(name);
        // An alias such as `www.example.com` shadows an external name, which other clients still need. An engine
        // may have a name on another of the container's networks.
        let alone = !name.contains('.') && !matches!(self.place, DnsClientKind::Engine | DnsClientKind::Bridged);
        self.known.iter().any(|(network, names)| {
            let is_qualified = inside(name, network).is_some_and(|name| names.contains_key(name));
            (is_qualified && !self.defers_network(network)) || (alone && names.contains_key(name))
        })
    }

    fn defers_network(&self, network: &str) -> bool {
        self.zones.iter().any(|zone| self.defers(zone) && zone.name == network)
    }

    /// The `name.network` of an address.
    pub(super) fn name_of(&self, ip: IpAddr) -> Option<String> {
        self.answering_zones().find_map(|zone| zone.name_of(ip))
    }

    /// Whether reverse queries about these addresses are never forwarded.
    pub(super) fn owns_reverse_zone(&self, net: &IpNet) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(net))
    }
}

/// Joins the records of equal names. A service's own name wins over aliases, and over later services.
fn join_names(mut all: Vec<(&String, &Arc<NameRecords>)>) -> BTreeMap<String, Arc<NameRecords>> {
    let mut names: BTreeMap<String, Arc<NameRecords>> = BTreeMap::new();
    all.order_by_key(|(_, records)| !records.exclusive);
    for (name, records) in all {
        match names.get_mut(name) {
            None => _ = names.insert(name.clone(), records.clone()),
            Some(named) if named.exclusive => {}
            Some(named) => Arc::make_mut(named).offers.extend_from_slice(&records.offers),
        }
    }
    names
}

/// The targets of a service's three kinds of names.
struct ServiceOffers {
    /// For the names as they are: the virtual IPs, else the preferred tasks, else all tasks.
    plain: Arc<SrvSet>,
    /// For the names with `tasks.` before them.
    tasks: Arc<SrvSet>,
    /// For the names with `all.` before them.
    running: Arc<SrvSet>,
}

impl ServiceOffers {
    fn new(network: &str, service: &ZoneService<'_>) -> ServiceOffers {
        let tasks = offer_tasks(network, service, &service.tasks, service.tasks_state);
        let running = offer_tasks(network, service, &service.running, service.running_state);
        let plain = match &service.vips {
            Some(vips) => offer_vips(network, service, vips),
            None if service.preferred.is_empty() => tasks.clone(),
            None => offer_tasks(network, service, &service.preferred, service.tasks_state),
        };
        ServiceOffers { plain, tasks, running }
    }
}

/// One target for each of `tasks`.
fn offer_tasks(network: &str, service: &ZoneService<'_>, tasks: &[ZoneTask<'_>], state: PeerState) -> Arc<SrvSet> {
    let targets = tasks.iter().map(|task| SrvTarget {
        name: format!("{}.{network}", task.name),
        weight: task.weight,
        addresses: task.addresses.to_vec(),
    });
    Arc::new(SrvSet { ports: service.ports.clone(), targets: targets.collect(), state })
}

/// The service itself as the only target, with its virtual IPs.
fn offer_vips(network: &str, service: &ZoneService<'_>, vips: &[IpAddr]) -> Arc<SrvSet> {
    // A virtual IP without a backend of its family is left out. Clients would only wait for an answer.
    let mut addresses = vips.to_vec();
    addresses
        .retain(|vip| service.tasks.iter().flat_map(|task| task.addresses).any(|ip| ip.is_ipv4() == vip.is_ipv4()));

    let targets = match addresses.is_empty() {
        true => Vec::new(),
        false => vec![SrvTarget { name: format!("{}.{network}", service.name), weight: 0, addresses }],
    };
    Arc::new(SrvSet { ports: service.ports.clone(), targets, state: service.tasks_state })
}
