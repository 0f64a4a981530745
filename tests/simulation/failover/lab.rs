//! A simulated cluster whose containers share names, ports and services at random.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use hickory_proto::rr::RecordType;
use vxmesh_controlplane::dns::stub::{StubReply, query};
use vxmesh_controlplane::dns::{DnsTransport, DnsVerdict, DnsView, answer};
use vxmesh_controlplane::node::{NodeState, ServiceUpdate};
use vxmesh_controlplane::tables::{EndpointRecord, Id, Mode, Protocol, Published, ServiceMembership, ServiceRecord};
use vxmesh_datapath::core::balance::BackendHealth;

use support::sim::scenario::storm;
use support::sim::work::Command;
use support::sim::world::World;

use crate::partial::open_interfaces;

pub(super) const HOSTS: usize = 4;
pub(super) const SECOND: Duration = Duration::from_secs(1);
/// The port of all servers, by TCP and UDP.
pub(super) const SERVER_PORT: u16 = 80;
const ALIASES: [&str; 3] = ["api", "db", "cache"];
const CONTAINER_PORTS: [u16; 3] = [81, 82, 83];

/// What a client asks for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Offer {
    Port(u16),
    Name(String),
}

/// A server's identity. Each host has one on each network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Server {
    pub(super) host: usize,
    /// An index into [`SharedOffersLab::networks`].
    pub(super) network: usize,
}

/// The servers to which new clients of each offer are led.
pub(super) type Destinations = BTreeMap<Offer, BTreeSet<Server>>;

/// Two networks with two services each. Each host has a server and a client on each network.
pub(super) struct SharedOffersLab {
    pub(super) world: World,
    pub(super) networks: Vec<Id>,
    /// The servers that have each offer, replicas or not.
    pub(super) providers: Destinations,
    pub(super) server_by_address: BTreeMap<IpAddr, Server>,
}

impl SharedOffersLab {
    pub(super) fn new(seed: u64) -> SharedOffersLab {
        let mut world = World::new(HOSTS, seed);
        storm(&mut world).unwrap();
        // An automatic subnet would contain the hosts' own addresses.
        for subnet in ["10.71.0.0/24", "10.72.0.0/24"] {
            world.command(0, Command::Create(None, subnet.parse().ok()));
            world.run(3 * SECOND);
        }

        let networks = world.hosts[0].node.as_ref().unwrap().tables.networks().map(|network| network.id).collect();
        let mut lab =
            SharedOffersLab { world, networks, providers: BTreeMap::new(), server_by_address: BTreeMap::new() };
        for (network, first_port) in [8000, 9000].into_iter().enumerate() {
            let services = [first_port, first_port + 1].map(|port| lab.add_service(lab.networks[network], port));
            // Each service gets a container. An empty one would keep its alias from the other network, death or not.
            let shift = lab.world.dice.below(HOSTS);
            let backends_of_first = 1 + lab.world.dice.below(HOSTS - 1);
            for host in 0..HOSTS {
                let is_in_second = (host + shift) % HOSTS >= backends_of_first;
                lab.add_server_and_client(Server { host, network }, &services[usize::from(is_in_second)]);
            }
        }

        (0..5).for_each(|_| lab.run_a_second());
        lab
    }

    pub(super) fn node(&mut self, host: usize) -> &mut NodeState {
        self.world.hosts[host].node.as_mut().unwrap()
    }

    fn some_alias(&mut self) -> String {
        self.world.dice.pick(&ALIASES).unwrap().to_owned()
    }

    fn add_service(&mut self, network: Id, port: u16) -> ServiceRecord {
        self.world.command(0, Command::Serve(network));
        self.world.run(SECOND);
        let id = self.node(0).tables.services().find(|service| service.aliases.is_empty()).unwrap().id;

        let mut update = ServiceUpdate { aliases_add: vec![self.some_alias()], ..ServiceUpdate::default() };
        match self.world.dice.chance(300) {
            true => update.mode = Some(Mode::Dnsrr),
            false => update.published_add = published(port),
        }
        self.world
            .change(0, |node, now| Ok(node.update_service(now, &id, &Default::default(), &update).unwrap()))
            .unwrap()
    }

    fn add_server_and_client(&mut self, server: Server, service: &ServiceRecord) {
        let Server { host, .. } = server;
        let network = self.networks[server.network];
        for _ in 0..2 {
            self.world.command(host, Command::Attach(network, None));
            self.world.run(SECOND);
        }
        let attached = self.node(host).tables.endpoints_here().find(|it| it.network == network).unwrap().clone();

        let free_ports =
            Vec::from_iter(CONTAINER_PORTS.into_iter().filter(|port| self.publisher_at(host, *port).is_none()));
        let endpoint = EndpointRecord {
            aliases: vec![self.some_alias()],
            published: published(self.world.dice.pick(&free_ports).unwrap()),
            service: Some(ServiceMembership { service: service.id, weight: 1, standing: BackendHealth::Ready }),
            ..attached
        };
        self.world.with_node(host, |node, now| {
            node.publish_endpoint(now, &endpoint);
            open_interfaces(node);
        });

        let alias = &service.aliases[0];
        let names = [&endpoint.aliases[0], &service.name, alias, &format!("tasks.{alias}"), &format!("all.{alias}")];
        let ports = endpoint.published.iter().chain(&service.published).filter_map(|port| port.published);
        for offer in names.into_iter().cloned().map(Offer::Name).chain(ports.map(Offer::Port)) {
            self.providers.entry(offer).or_default().insert(server);
        }
        self.server_by_address.insert(endpoint.addresses[0], server);
    }

    /// Replaces a server's container by one with the same names, ports and service, and another address.
    pub(super) fn replace(&mut self, server: Server) {
        let Server { host, .. } = server;
        let network = self.networks[server.network];
        let before: Vec<EndpointRecord> = self.node(host).tables.endpoints_here().cloned().collect();
        let old = before.iter().find(|it| it.network == network && it.service.is_some()).unwrap();

        self.world.command(host, Command::Attach(network, None));
        self.world.run(SECOND);
        let is_new = |endpoint: &&EndpointRecord| before.iter().all(|known| known.id != endpoint.id);
        let attached = self.node(host).tables.endpoints_here().find(is_new).unwrap().clone();
        let EndpointRecord { aliases, published, service, .. } = old.clone();
        let new = EndpointRecord { aliases, published, service, ..attached };

        let node_id = self.node(host).machine.me();
        self.world.truth.detach(host, node_id, network, old.id);
        self.world.with_node(host, |node, now| {
            node.detach(now, old);
            node.publish_endpoint(now, &new);
            open_interfaces(node);
        });
        self.server_by_address.remove(&old.addresses[0]);
        self.server_by_address.insert(new.addresses[0], server);
    }

    /// The container of a host that publishes a port by itself, without its service.
    pub(super) fn publisher_at(&self, host: usize, port: u16) -> Option<Server> {
        let publishers = self.providers.get(&Offer::Port(port)).filter(|_| CONTAINER_PORTS.contains(&port))?;
        publishers.iter().copied().find(|server| server.host == host)
    }

    /// The servers that have an offer on a network.
    pub(super) fn replicas(&self, offer: &Offer, network: usize) -> BTreeSet<Server> {
        self.providers[offer].iter().copied().filter(|server| server.network == network).collect()
    }

    /// The only servers to which each name and port of a host may lead. Call this in a healthy cluster: the network
    /// that answers then is the one that the client means.
    pub(super) fn replicas_by_offer(&mut self, client: usize) -> Destinations {
        let mut replicas = self.destinations(client);
        for (offer, servers) in &mut replicas {
            *servers = self.replicas(offer, servers.first().unwrap().network);
        }
        replicas
    }

    /// Whether a host's daemon runs, and is not paused.
    pub(super) fn is_running(&self, host: usize) -> bool {
        self.world.hosts[host].is_up() && self.world.hosts[host].asleep <= self.world.now
    }

    /// Whether frames from the host `client` get to a server, and back.
    pub(super) fn reaches(&self, client: usize, server: Server) -> bool {
        let network = &self.world.network;
        let passes = |from, to| network.passes(from, to) && !network.closed.contains(&(from, to));
        self.is_running(server.host) && passes(client, server.host) && passes(server.host, client)
    }

    pub(super) fn run_a_second(&mut self) {
        self.world.run(SECOND);
        for host in 0..HOSTS {
            if self.is_running(host) {
                self.world.with_node(host, |node, now| _ = node.update_reachability(now, &BTreeSet::new()));
            }
        }
    }

    pub(super) fn cut_off(&mut self, host: usize) {
        self.world.network.cut = others_than(host).flat_map(|other| [(host, other), (other, host)]).collect();
    }

    /// Where the ports of a host lead, and the names of a container there that is on both networks.
    pub(super) fn destinations(&mut self, client: usize) -> Destinations {
        let tables = &mut self.world.hosts[client].node.as_mut().unwrap().tables;
        let plan = tables.plan();
        let view = DnsView::new(tables.zones().into_values().collect(), tables.subnets());
        let ports = tables.published_port_states(&[]);
        let sockets = || ports.iter().flat_map(|port| port.bindings.iter().flatten());

        let mut all = Destinations::new();
        for offer in self.providers.keys() {
            let addresses: Vec<IpAddr> = match offer {
                Offer::Name(name) => resolve(&view, name),
                Offer::Port(port) => {
                    sockets().filter(|(it, _)| it.at.port() == *port).map(|(_, it)| it.to.ip()).collect()
                }
            };

            let servers = all.entry(offer.clone()).or_default();
            for ip in addresses {
                let backends = match tables.networks().find_map(|network| plan.network(network.vni)?.vip(ip)) {
                    Some(vip) => vip.backends.iter().filter(|it| it.is_usable()).map(|it| it.ip).collect(),
                    None => vec![ip],
                };
                servers.extend(backends.iter().map(|ip| self.server_by_address[ip]));
            }
        }
        // Clients of these are refused.
        all.retain(|_, servers| !servers.is_empty());
        all
    }
}

fn published(port: u16) -> Vec<Published> {
    [Protocol::Tcp, Protocol::Udp].map(|protocol| Published::new(Some(port), SERVER_PORT, protocol)).into()
}

pub(crate) fn resolve(view: &DnsView, name: &str) -> Vec<IpAddr> {
    match answer(view, DnsTransport::Tcp, &query(1, name, RecordType::A).unwrap(), 0) {
        DnsVerdict::Answer(reply) => StubReply::read(&reply).unwrap().addresses.unwrap(),
        _ => Vec::new(),
    }
}

pub(super) fn others_than(host: usize) -> impl Iterator<Item = usize> {
    (0..HOSTS).filter(move |other| *other != host)
}
