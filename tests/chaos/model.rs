//! The model of the cluster, and what it predicts for each path from a client to a target. Written from the manual,
//! without the product's code.
//!
//! Hosts, networks, containers and services are indices. Names count from 0 too: `h0`, `c0`, `s0`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use support::lab::Family;
use support::profile::HostTrait;

pub(crate) const HOSTS: usize = 3;
pub(crate) const CONTAINERS: usize = 9;
pub(crate) const SERVICES: usize = 3;

pub(crate) struct ModelNetwork {
    pub(crate) name: &'static str,
    pub(crate) has_ipv6: bool,
    pub(crate) is_encrypted: bool,
    pub(crate) is_internal: bool,
}

pub(crate) const NETWORKS: [ModelNetwork; 4] = [
    ModelNetwork { name: "plain", has_ipv6: true, is_encrypted: false, is_internal: false },
    ModelNetwork { name: "encrypted", has_ipv6: true, is_encrypted: true, is_internal: false },
    ModelNetwork { name: "ipv4", has_ipv6: false, is_encrypted: false, is_internal: false },
    ModelNetwork { name: "internal", has_ipv6: true, is_encrypted: false, is_internal: true },
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct ModelContainer {
    pub(crate) host: usize,
    pub(crate) network: usize,
    pub(crate) in_second_subnet: bool,
    pub(crate) service: Option<usize>,
    /// Whether the container has a published port of its own.
    pub(crate) publishes: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ModelService {
    pub(crate) network: usize,
    pub(crate) port: Option<ModelPortMode>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ModelPortMode {
    Ingress,
    Host,
}

/// A fault that the test makes, and that lasts for some steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedFault {
    /// The host's daemon does not run.
    Stopped(usize),
    /// The host reaches neither the other hosts nor the LAN.
    Isolated(usize),
    DataPortClosed {
        from: usize,
        to: usize,
    },
    ControlPortClosed,
    /// Gossip passes, and syncs do not.
    ControlTcpClosed,
    DataLoss {
        from: usize,
        to: usize,
        percent: u8,
    },
}

impl InjectedFault {
    /// Whether two hosts do not hear of each other's changes.
    pub(crate) fn stops_gossip(self, a: usize, b: usize) -> bool {
        match self {
            InjectedFault::Stopped(host) | InjectedFault::Isolated(host) => (a == host) != (b == host),
            InjectedFault::DataPortClosed { .. } | InjectedFault::DataLoss { .. } => false,
            InjectedFault::ControlPortClosed | InjectedFault::ControlTcpClosed => a != b,
        }
    }

    /// Whether a host answers no gossip, so that others may count it as down.
    pub(crate) fn silences_a_host(self) -> bool {
        matches!(self, InjectedFault::Stopped(_) | InjectedFault::Isolated(_) | InjectedFault::ControlPortClosed)
    }

    /// Whether hosts are neither cut off nor well.
    pub(crate) fn is_partial(self) -> bool {
        matches!(self, InjectedFault::ControlTcpClosed | InjectedFault::DataLoss { .. })
    }

    /// Whether containers of two hosts may be out of each other's reach.
    pub(crate) fn separates(self, a: usize, b: usize) -> bool {
        match self {
            InjectedFault::DataPortClosed { from, to } | InjectedFault::DataLoss { from, to, .. } => {
                [(from, to), (to, from)].contains(&(a, b))
            }
            _ => self.stops_gossip(a, b),
        }
    }
}

/// Something that a daemon waits for. It separates no hosts, so it excuses no failure of any path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    /// Syncs hang on [`DISK_HOST`], while one of its containers ends.
    Disk,
    /// The dockerd of [`ENGINE_HOST`] accepts connections, and answers none.
    Engine,
}

pub(crate) const DISK_HOST: usize = 1;
pub(crate) const ENGINE_HOST: usize = 2;

impl Stall {
    /// Whether a host's problem of this kind can be about the stall.
    pub(crate) fn explains(self, host: usize, kind: &str) -> bool {
        match self {
            Stall::Disk => host == DISK_HOST && ["disk", "job"].contains(&kind),
            Stall::Engine => host == ENGINE_HOST && ["engine", "job"].contains(&kind),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Outage {
    pub(crate) fault: InjectedFault,
    /// The only host that takes commands meanwhile: of two changes on both sides of a cut, one is lost.
    pub(crate) writer: usize,
    pub(crate) has_changes: bool,
}

/// A namespace with a client and a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ChaosParty {
    Container(usize),
    /// A process of this host.
    Host(usize),
    /// A container of another engine on this host's bridge, which masquerades as docker0 does.
    Bridged(usize),
    /// A computer on the hosts' LAN. It is their default gateway, and routes the networks' addresses to them.
    Lan,
}

/// Whose published port it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PublishedPortOwner {
    Service(usize),
    Container(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathTarget {
    Direct(ChaosParty),
    Vip(usize),
    Port { host: usize, owner: PublishedPortOwner },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathProtocol {
    Tcp,
    Udp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrafficPath {
    pub(crate) from: ChaosParty,
    pub(crate) to: PathTarget,
    pub(crate) protocol: PathProtocol,
    pub(crate) family: Family,
}

impl TrafficPath {
    /// The host whose address the client connects to.
    pub(crate) fn called_host(&self) -> Option<usize> {
        match self.to {
            PathTarget::Port { host, .. } | PathTarget::Direct(ChaosParty::Host(host)) => Some(host),
            _ => None,
        }
    }

    pub(crate) fn is_egress(&self) -> bool {
        matches!(
            (self.from, self.to),
            (ChaosParty::Container(_), PathTarget::Direct(ChaosParty::Host(_) | ChaosParty::Lan))
        )
    }
}

impl fmt::Display for TrafficPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} -> {:?}, {:?} {:?}", self.from, self.to, self.protocol, self.family)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PathExpectation {
    /// One of these servers answers.
    Open(Vec<ChaosParty>),
    /// Nothing arrives, once the hosts have heard of the last change.
    Closed,
    /// Nothing arrives at any time.
    Forbidden,
}

/// An equivalence class of paths that take the same code through the product.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PathClass {
    pub(crate) from: ChaosParty,
    to: PathTarget,
    protocol: PathProtocol,
    calls_own_host: bool,
    has_remote_server: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ChaosModel {
    pub(crate) containers: BTreeMap<usize, ModelContainer>,
    pub(crate) services: BTreeMap<usize, ModelService>,
    pub(crate) has_second_subnet: [bool; NETWORKS.len()],
    /// The protocol that a rule denies to each of these containers.
    pub(crate) denied: BTreeMap<usize, PathProtocol>,
    pub(crate) outage: Option<Outage>,
    pub(crate) stall: Option<Stall>,
    pub(crate) traits: [BTreeSet<HostTrait>; HOSTS],
}

impl ChaosModel {
    /// All paths from the parties that have an address, with what the model expects.
    pub(crate) fn ways(&self) -> Vec<(TrafficPath, PathExpectation)> {
        let mut targets = Vec::from_iter(parties().map(PathTarget::Direct));
        targets.extend((0..SERVICES).map(PathTarget::Vip));
        let services = (0..SERVICES).map(PublishedPortOwner::Service);
        for owner in services.chain((0..CONTAINERS).map(PublishedPortOwner::Container)) {
            targets.extend((0..HOSTS).map(|host| PathTarget::Port { host, owner }));
        }
        let mut ways = Vec::new();
        for (from, &to) in parties().flat_map(|from| targets.iter().map(move |to| (from, to))) {
            for protocol in [PathProtocol::Tcp, PathProtocol::Udp] {
                for family in [Family::V4, Family::V6] {
                    let way = TrafficPath { from, to, protocol, family };
                    ways.extend(self.expect(&way).map(|expect| (way, expect)));
                }
            }
        }
        ways
    }

    /// `None` for a path that does not exist, or that is none of vxmesh's business.
    pub(crate) fn expect(&self, way: &TrafficPath) -> Option<PathExpectation> {
        Some(match self.expect_without_rules(way)? {
            PathExpectation::Open(_) if self.denied_to(way.from) == Some(way.protocol) => PathExpectation::Closed,
            expect => expect,
        })
    }

    pub(crate) fn denied_to(&self, party: ChaosParty) -> Option<PathProtocol> {
        if let ChaosParty::Container(c) = party { self.denied.get(&c).copied() } else { None }
    }

    fn expect_without_rules(&self, way: &TrafficPath) -> Option<PathExpectation> {
        if !self.has_family(way.from, way.family) || way.to == PathTarget::Direct(way.from) {
            return None;
        }
        if way.family == Family::V6 && self.needs_stack_without_ipv6(way) {
            return None;
        }
        let client = self.container(way.from);
        let is_confined = client.is_some_and(|client| NETWORKS[client.network].is_internal);
        Some(match way.to {
            PathTarget::Direct(server @ ChaosParty::Container(_)) => match self.container(server) {
                Some(container) => self.reach_network(way.from, container.network, vec![server]),
                None => PathExpectation::Closed,
            },
            PathTarget::Vip(service) => match self.services.get(&service) {
                Some(s) => self.reach_network(way.from, s.network, self.backends(service)),
                None => PathExpectation::Closed,
            },
            PathTarget::Direct(ChaosParty::Bridged(_)) => return None,
            _ if is_confined => PathExpectation::Forbidden,
            PathTarget::Port { host, owner } => open_to(self.behind_port(host, owner)),
            PathTarget::Direct(server @ ChaosParty::Host(host)) => match client?.host == host {
                true => PathExpectation::Closed,
                false => PathExpectation::Open(vec![server]),
            },
            // Also for hosts and their bridges: vxmesh must not disturb them.
            PathTarget::Direct(ChaosParty::Lan) => PathExpectation::Open(vec![ChaosParty::Lan]),
        })
    }

    /// Whether a path passes the IP stack of a host that has IPv6 disabled. Its containers still have it among
    /// each other.
    fn needs_stack_without_ipv6(&self, way: &TrafficPath) -> bool {
        let stays_in_overlay = matches!(
            (way.from, way.to),
            (ChaosParty::Container(_), PathTarget::Vip(_) | PathTarget::Direct(ChaosParty::Container(_)))
        );
        let mut hosts = self.host_of(way.from).into_iter().chain(way.called_host());
        !stays_in_overlay && hosts.any(|host| self.traits[host].contains(&HostTrait::Ipv6Disabled))
    }

    fn reach_network(&self, from: ChaosParty, network: usize, servers: Vec<ChaosParty>) -> PathExpectation {
        match from {
            ChaosParty::Container(c) if self.containers[&c].network == network => open_to(servers),
            ChaosParty::Host(host) if !NETWORKS[network].is_internal => {
                let mut containers = self.containers.values();
                match containers.any(|c| c.host == host && c.network == network) {
                    true => open_to(servers),
                    false => PathExpectation::Closed,
                }
            }
            _ => PathExpectation::Forbidden,
        }
    }

    fn behind_port(&self, host: usize, owner: PublishedPortOwner) -> Vec<ChaosParty> {
        match owner {
            PublishedPortOwner::Container(c) => {
                let publishes = self.containers.get(&c).is_some_and(|c| c.publishes);
                Vec::from_iter(publishes.then_some(ChaosParty::Container(c)))
            }
            PublishedPortOwner::Service(service) => {
                let mut backends = self.backends(service);
                backends.retain(|backend| match self.services[&service].port {
                    Some(ModelPortMode::Ingress) => true,
                    Some(ModelPortMode::Host) => self.host_of(*backend) == Some(host),
                    None => false,
                });
                backends
            }
        }
    }

    pub(crate) fn backends(&self, service: usize) -> Vec<ChaosParty> {
        let backends = self.containers.iter().filter(|(_, c)| c.service == Some(service));
        backends.map(|(c, _)| ChaosParty::Container(*c)).collect()
    }

    fn container(&self, party: ChaosParty) -> Option<&ModelContainer> {
        match party {
            ChaosParty::Container(c) => self.containers.get(&c),
            _ => None,
        }
    }

    fn has_family(&self, party: ChaosParty, family: Family) -> bool {
        let has = |c: &ModelContainer| family == Family::V4 || NETWORKS[c.network].has_ipv6;
        !matches!(party, ChaosParty::Container(_)) || self.container(party).is_some_and(has)
    }

    pub(crate) fn host_of(&self, party: ChaosParty) -> Option<usize> {
        match party {
            ChaosParty::Container(_) => self.container(party).map(|c| c.host),
            ChaosParty::Host(host) | ChaosParty::Bridged(host) => Some(host),
            ChaosParty::Lan => None,
        }
    }

    /// The hosts whose daemons handle a client's packets before the server's host does.
    pub(crate) fn entries(&self, way: &TrafficPath) -> Vec<usize> {
        let client = match (way.from, way.to) {
            (ChaosParty::Container(_), _)
            | (ChaosParty::Host(_), PathTarget::Vip(_) | PathTarget::Direct(ChaosParty::Container(_))) => {
                self.host_of(way.from)
            }
            _ => None,
        };
        let port = way.called_host().filter(|_| matches!(way.to, PathTarget::Port { .. }));
        client.into_iter().chain(port).collect()
    }

    /// Whether the manual promises that the server sees the client's own address.
    pub(crate) fn keeps_source(&self, way: &TrafficPath, server: ChaosParty) -> bool {
        let is_promised = matches!(
            (way.from, way.to),
            (ChaosParty::Container(_), PathTarget::Vip(_) | PathTarget::Direct(ChaosParty::Container(_)))
                | (ChaosParty::Lan, PathTarget::Port { .. })
        );
        is_promised && server != way.from && self.has_family(server, way.family)
    }

    pub(crate) fn class(&self, way: &TrafficPath, expect: &PathExpectation) -> PathClass {
        let kind = |party| match party {
            ChaosParty::Container(_) => ChaosParty::Container(0),
            ChaosParty::Host(_) => ChaosParty::Host(0),
            ChaosParty::Bridged(_) => ChaosParty::Bridged(0),
            ChaosParty::Lan => ChaosParty::Lan,
        };
        let servers = match (expect, way.to) {
            (PathExpectation::Open(servers), _) => servers.clone(),
            (_, PathTarget::Direct(party)) => vec![party],
            (_, PathTarget::Vip(service)) => self.backends(service),
            (_, PathTarget::Port { .. }) => Vec::new(),
        };
        let client = self.host_of(way.from);
        let entry = way.called_host().or(client);
        let mut containers = servers.iter().filter_map(|server| self.container(*server));
        PathClass {
            from: kind(way.from),
            to: match way.to {
                PathTarget::Direct(party) => PathTarget::Direct(kind(party)),
                PathTarget::Vip(_) => PathTarget::Vip(0),
                PathTarget::Port { .. } => PathTarget::Port { host: 0, owner: PublishedPortOwner::Service(0) },
            },
            protocol: way.protocol,
            calls_own_host: entry == client,
            has_remote_server: containers.any(|c| Some(c.host) != entry),
        }
    }
}

fn open_to(servers: Vec<ChaosParty>) -> PathExpectation {
    if servers.is_empty() { PathExpectation::Closed } else { PathExpectation::Open(servers) }
}

pub(crate) fn parties() -> impl Iterator<Item = ChaosParty> {
    let of_hosts = (0..HOSTS).flat_map(|host| [ChaosParty::Host(host), ChaosParty::Bridged(host)]);
    (0..CONTAINERS).map(ChaosParty::Container).chain(of_hosts).chain([ChaosParty::Lan])
}
