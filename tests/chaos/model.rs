//! The model of the cluster, and what it predicts for each path from a client to a target. Written from the manual,
//! without the product's code.
//!
//! Hosts, networks, containers and services are indices. Names count from 0 too: `h0`, `c0`, `s0`.

use std::collections::BTreeMap;
use std::fmt;

use crate::common::lab::Family;

pub(crate) const HOSTS: usize = 3;
pub(crate) const CONTAINERS: usize = 9;
pub(crate) const SERVICES: usize = 3;

pub(crate) struct Network {
    pub(crate) name: &'static str,
    pub(crate) has_ipv6: bool,
    pub(crate) is_encrypted: bool,
    pub(crate) is_internal: bool,
}

pub(crate) const NETWORKS: [Network; 4] = [
    Network { name: "plain", has_ipv6: true, is_encrypted: false, is_internal: false },
    Network { name: "encrypted", has_ipv6: true, is_encrypted: true, is_internal: false },
    Network { name: "ipv4", has_ipv6: false, is_encrypted: false, is_internal: false },
    Network { name: "internal", has_ipv6: true, is_encrypted: false, is_internal: true },
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct Container {
    pub(crate) host: usize,
    pub(crate) network: usize,
    pub(crate) in_second_subnet: bool,
    pub(crate) service: Option<usize>,
    /// Whether the container has a published port of its own.
    pub(crate) publishes: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Service {
    pub(crate) network: usize,
    pub(crate) port: Option<PortMode>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortMode {
    Ingress,
    Host,
}

/// A fault that the test makes, and that lasts for some steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The host's daemon does not run.
    Stopped(usize),
    /// The host reaches neither the other hosts nor the LAN.
    Isolated(usize),
    DataPortClosed {
        from: usize,
        to: usize,
    },
    ControlPortClosed,
}

impl Fault {
    /// Whether two hosts do not hear of each other's changes.
    pub(crate) fn stops_gossip(self, a: usize, b: usize) -> bool {
        match self {
            Fault::Stopped(host) | Fault::Isolated(host) => (a == host) != (b == host),
            Fault::DataPortClosed { .. } => false,
            Fault::ControlPortClosed => a != b,
        }
    }

    /// Whether containers of two hosts may be out of each other's reach.
    pub(crate) fn separates(self, a: usize, b: usize) -> bool {
        match self {
            Fault::DataPortClosed { from, to } => [(from, to), (to, from)].contains(&(a, b)),
            _ => self.stops_gossip(a, b),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Outage {
    pub(crate) fault: Fault,
    /// The only host that takes commands meanwhile: of two changes on both sides of a cut, one is lost.
    pub(crate) writer: usize,
    pub(crate) has_changes: bool,
}

/// A namespace with a client and a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Party {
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
pub(crate) enum Owner {
    Service(usize),
    Container(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Direct(Party),
    Vip(usize),
    Port { host: usize, owner: Owner },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Way {
    pub(crate) from: Party,
    pub(crate) to: Target,
    pub(crate) protocol: Protocol,
    pub(crate) family: Family,
}

impl Way {
    /// The host whose address the client connects to.
    pub(crate) fn called_host(&self) -> Option<usize> {
        match self.to {
            Target::Port { host, .. } | Target::Direct(Party::Host(host)) => Some(host),
            _ => None,
        }
    }

    pub(crate) fn is_egress(&self) -> bool {
        matches!((self.from, self.to), (Party::Container(_), Target::Direct(Party::Host(_) | Party::Lan)))
    }
}

impl fmt::Display for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} -> {:?}, {:?} {:?}", self.from, self.to, self.protocol, self.family)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Expect {
    /// One of these servers answers.
    Open(Vec<Party>),
    /// Nothing arrives, once the hosts have heard of the last change.
    Closed,
    /// Nothing arrives at any time.
    Forbidden,
}

/// An equivalence class of paths that take the same code through the product.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Class {
    pub(crate) from: Party,
    to: Target,
    protocol: Protocol,
    calls_own_host: bool,
    has_remote_server: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub(crate) containers: BTreeMap<usize, Container>,
    pub(crate) services: BTreeMap<usize, Service>,
    pub(crate) has_second_subnet: [bool; NETWORKS.len()],
    pub(crate) outage: Option<Outage>,
}

impl Model {
    /// All paths from the parties that have an address, with what the model expects.
    pub(crate) fn ways(&self) -> Vec<(Way, Expect)> {
        let mut targets = Vec::from_iter(parties().map(Target::Direct));
        targets.extend((0..SERVICES).map(Target::Vip));
        let services = (0..SERVICES).map(Owner::Service);
        for owner in services.chain((0..CONTAINERS).map(Owner::Container)) {
            targets.extend((0..HOSTS).map(|host| Target::Port { host, owner }));
        }
        let mut ways = Vec::new();
        for (from, &to) in parties().flat_map(|from| targets.iter().map(move |to| (from, to))) {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                for family in [Family::V4, Family::V6] {
                    let way = Way { from, to, protocol, family };
                    ways.extend(self.expect(&way).map(|expect| (way, expect)));
                }
            }
        }
        ways
    }

    /// `None` for a path that does not exist, or that is none of vxmesh's business.
    pub(crate) fn expect(&self, way: &Way) -> Option<Expect> {
        if !self.has_family(way.from, way.family) || way.to == Target::Direct(way.from) {
            return None;
        }
        let client = self.container(way.from);
        let is_confined = client.is_some_and(|client| NETWORKS[client.network].is_internal);
        Some(match way.to {
            Target::Direct(server @ Party::Container(_)) => match self.container(server) {
                Some(container) => self.reach_network(way.from, container.network, vec![server]),
                None => Expect::Closed,
            },
            Target::Vip(service) => match self.services.get(&service) {
                Some(s) => self.reach_network(way.from, s.network, self.backends(service)),
                None => Expect::Closed,
            },
            Target::Direct(Party::Bridged(_)) => return None,
            _ if is_confined => Expect::Forbidden,
            Target::Port { host, owner } => open_to(self.behind_port(host, owner)),
            Target::Direct(server @ Party::Host(host)) => match client?.host == host {
                true => Expect::Closed,
                false => Expect::Open(vec![server]),
            },
            // Also for hosts and their bridges: vxmesh must not disturb them.
            Target::Direct(Party::Lan) => Expect::Open(vec![Party::Lan]),
        })
    }

    fn reach_network(&self, from: Party, network: usize, servers: Vec<Party>) -> Expect {
        match from {
            Party::Container(c) if self.containers[&c].network == network => open_to(servers),
            Party::Host(host) if !NETWORKS[network].is_internal => {
                let mut containers = self.containers.values();
                match containers.any(|c| c.host == host && c.network == network) {
                    true => open_to(servers),
                    false => Expect::Closed,
                }
            }
            _ => Expect::Forbidden,
        }
    }

    fn behind_port(&self, host: usize, owner: Owner) -> Vec<Party> {
        match owner {
            Owner::Container(c) => {
                let publishes = self.containers.get(&c).is_some_and(|c| c.publishes);
                Vec::from_iter(publishes.then_some(Party::Container(c)))
            }
            Owner::Service(service) => {
                let mut backends = self.backends(service);
                backends.retain(|backend| match self.services[&service].port {
                    Some(PortMode::Ingress) => true,
                    Some(PortMode::Host) => self.host_of(*backend) == Some(host),
                    None => false,
                });
                backends
            }
        }
    }

    pub(crate) fn backends(&self, service: usize) -> Vec<Party> {
        let backends = self.containers.iter().filter(|(_, c)| c.service == Some(service));
        backends.map(|(c, _)| Party::Container(*c)).collect()
    }

    fn container(&self, party: Party) -> Option<&Container> {
        match party {
            Party::Container(c) => self.containers.get(&c),
            _ => None,
        }
    }

    fn has_family(&self, party: Party, family: Family) -> bool {
        let has = |c: &Container| family == Family::V4 || NETWORKS[c.network].has_ipv6;
        !matches!(party, Party::Container(_)) || self.container(party).is_some_and(has)
    }

    pub(crate) fn host_of(&self, party: Party) -> Option<usize> {
        match party {
            Party::Container(_) => self.container(party).map(|c| c.host),
            Party::Host(host) | Party::Bridged(host) => Some(host),
            Party::Lan => None,
        }
    }

    /// The hosts whose daemons handle a client's packets before the server's host does.
    pub(crate) fn entries(&self, way: &Way) -> Vec<usize> {
        let client = match (way.from, way.to) {
            (Party::Container(_), _) | (Party::Host(_), Target::Vip(_) | Target::Direct(Party::Container(_))) => {
                self.host_of(way.from)
            }
            _ => None,
        };
        let port = way.called_host().filter(|_| matches!(way.to, Target::Port { .. }));
        client.into_iter().chain(port).collect()
    }

    /// Whether the manual promises that the server sees the client's own address.
    pub(crate) fn keeps_source(&self, way: &Way, server: Party) -> bool {
        let is_promised = matches!(
            (way.from, way.to),
            (Party::Container(_), Target::Vip(_) | Target::Direct(Party::Container(_)))
                | (Party::Lan, Target::Port { .. })
        );
        is_promised && server != way.from && self.has_family(server, way.family)
    }

    pub(crate) fn class(&self, way: &Way, expect: &Expect) -> Class {
        let kind = |party| match party {
            Party::Container(_) => Party::Container(0),
            Party::Host(_) => Party::Host(0),
            Party::Bridged(_) => Party::Bridged(0),
            Party::Lan => Party::Lan,
        };
        let servers = match (expect, way.to) {
            (Expect::Open(servers), _) => servers.clone(),
            (_, Target::Direct(party)) => vec![party],
            (_, Target::Vip(service)) => self.backends(service),
            (_, Target::Port { .. }) => Vec::new(),
        };
        let client = self.host_of(way.from);
        let entry = way.called_host().or(client);
        let mut containers = servers.iter().filter_map(|server| self.container(*server));
        Class {
            from: kind(way.from),
            to: match way.to {
                Target::Direct(party) => Target::Direct(kind(party)),
                Target::Vip(_) => Target::Vip(0),
                Target::Port { .. } => Target::Port { host: 0, owner: Owner::Service(0) },
            },
            protocol: way.protocol,
            calls_own_host: entry == client,
            has_remote_server: containers.any(|c| Some(c.host) != entry),
        }
    }
}

fn open_to(servers: Vec<Party>) -> Expect {
    if servers.is_empty() { Expect::Closed } else { Expect::Open(servers) }
}

pub(crate) fn parties() -> impl Iterator<Item = Party> {
    let of_hosts = (0..HOSTS).flat_map(|host| [Party::Host(host), Party::Bridged(host)]);
    (0..CONTAINERS).map(Party::Container).chain(of_hosts).chain([Party::Lan])
}
