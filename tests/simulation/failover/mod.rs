//! Containers of several hosts share ports, names and services at random. Then one host dies or stalls.
//!
//! 1. 12 s after a host's death, nothing leads to it if a sound host could answer.
//! 2. All that is shared moves in one step, so nothing is slower than a service's backend.
//! 3. During a stall below 10 s, no client is refused. Afterwards, all is as before.
//! 4. A host behind a loss of 10 to 30 % never counts as down, so it keeps its ports and names.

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

const HOSTS: usize = 4;
const SECOND: Duration = Duration::from_secs(1);
const FAILOVER_SECONDS: u64 = 12;
/// Longer than the patience with a host that may only have stalled.
const WATCHED_SECONDS: u64 = 40;
const ALIASES: [&str; 3] = ["api", "db", "cache"];

/// What a client asks for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Offer {
    Port(u16),
    Name(String),
}

/// The hosts to which new clients of each offer are led.
type Destinations = BTreeMap<Offer, BTreeSet<usize>>;

/// Two networks with two services each, and a container of each host on each network.
struct SharedOffersLab {
    world: World,
    /// The hosts that could answer.
    providers: Destinations,
    host_by_address: BTreeMap<IpAddr, usize>,
}

impl SharedOffersLab {
    fn new(seed: u64) -> SharedOffersLab {
        let mut world = World::new(HOSTS, seed);
        storm(&mut world).unwrap();
        for _ in 0..2 {
            world.command(0, Command::Create(None, None));
            world.run(3 * SECOND);
        }

        let mut lab = SharedOffersLab { world, providers: BTreeMap::new(), host_by_address: BTreeMap::new() };
        let networks: Vec<Id> = lab.node(0).tables.networks().map(|network| network.id).collect();
        for (network, first_port) in networks.into_iter().zip([8000, 9000]) {
            let services = [first_port, first_port + 1].map(|port| lab.add_service(network, port));
            // Each service gets a container. An empty one would keep its alias from the other network, death or not.
            let shift = lab.world.dice.below(HOSTS);
            let backends_of_first = 1 + lab.world.dice.below(HOSTS - 1);
            for host in 0..HOSTS {
                let is_in_second = (host + shift) % HOSTS >= backends_of_first;
                lab.add_container(host, &services[usize::from(is_in_second)]);
            }
        }

        (0..5).for_each(|_| lab.run_a_second());
        lab
    }

    fn node(&mut self, host: usize) -> &mut NodeState {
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
            false => update.published_add.push(Published::new(Some(port), 80, Protocol::Tcp)),
        }
        self.world
            .change(0, |node, now| Ok(node.update_service(now, &id, &Default::default(), &update).unwrap()))
            .unwrap()
    }

    fn add_container(&mut self, host: usize, service: &ServiceRecord) {
        let network = service.networks[0];
        self.world.command(host, Command::Attach(network, None));
        self.world.run(2 * SECOND);
        let attached = self.node(host).tables.endpoints_here().find(|it| it.network == network).unwrap().clone();

        let endpoint = EndpointRecord {
            aliases: vec![self.some_alias()],
            published: vec![Published::new(Some(80 + self.world.dice.below(4) as u16), 80, Protocol::Tcp)],
            service: Some(ServiceMembership { service: service.id, weight: 1, standing: BackendHealth::Ready }),
            ..attached
        };
        self.world.with_node(host, |node, now| {
            node.publish_endpoint(now, &endpoint);
            let port = node.tables.free_port();
            node.tables.bind(&endpoint.id, port);
        });

        let alias = &service.aliases[0];
        let names = [&endpoint.aliases[0], &service.name, alias, &format!("tasks.{alias}"), &format!("all.{alias}")];
        let ports = endpoint.published.iter().chain(&service.published).filter_map(|port| port.published);
        for offer in names.into_iter().cloned().map(Offer::Name).chain(ports.map(Offer::Port)) {
            self.providers.entry(offer).or_default().insert(host);
        }
        self.host_by_address.insert(endpoint.addresses[0], host);
    }

    fn run_a_second(&mut self) {
        self.world.run(SECOND);
        for host in 0..HOSTS {
            if self.world.hosts[host].is_up() {
                self.world.with_node(host, |node, now| _ = node.update_reachability(now, &BTreeSet::new()));
            }
        }
    }

    fn cut_off(&mut self, host: usize) {
        self.world.network.cut = others_than(host).flat_map(|other| [(host, other), (other, host)]).collect();
    }

    /// Where the ports of a host lead, and the names of a container there that is on both networks.
    fn destinations(&mut self, client: usize) -> Destinations {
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

            let hosts = all.entry(offer.clone()).or_default();
            for ip in addresses {
                let backends = match tables.networks().find_map(|network| plan.network(network.vni)?.vip(ip)) {
                    Some(vip) => vip.backends.iter().filter(|it| it.is_usable()).map(|it| it.ip).collect(),
                    None => vec![ip],
                };
                hosts.extend(backends.iter().map(|ip| self.host_by_address[ip]));
            }
        }
        // Clients of these are refused.
        all.retain(|_, hosts| !hosts.is_empty());
        all
    }
}

fn resolve(view: &DnsView, name: &str) -> Vec<IpAddr> {
    match answer(view, DnsTransport::Tcp, &query(1, name, RecordType::A).unwrap(), 0) {
        DnsVerdict::Answer(reply) => StubReply::read(&reply).unwrap().addresses.unwrap(),
        _ => Vec::new(),
    }
}

fn others_than(host: usize) -> impl Iterator<Item = usize> {
    (0..HOSTS).filter(move |other| *other != host)
}

/// `VXMESH_SIM_SEEDS` runs more seeds, and `VXMESH_SIM_SEED` is the first of them.
fn seeds() -> impl Iterator<Item = u64> {
    let first = crate::number("VXMESH_SIM_SEED").unwrap_or(0);
    first..first + crate::number("VXMESH_SIM_SEEDS").unwrap_or(8)
}

#[test]
fn nothing_leads_to_a_dead_host_if_a_sound_one_could_answer() {
    for seed in seeds() {
        let mut lab = SharedOffersLab::new(seed);
        let dead = seed as usize % HOSTS;
        let mut must_move: BTreeMap<usize, Destinations> = BTreeMap::new();
        for client in others_than(dead) {
            let mut before = lab.destinations(client);
            before.retain(|offer, hosts| hosts.contains(&dead) && lab.providers[offer].len() > 1);
            must_move.insert(client, before);
        }

        lab.world.kill(dead);
        lab.cut_off(dead);

        for second in 1..=WATCHED_SECONDS {
            lab.run_a_second();
            for (client, offers) in &must_move {
                let now = lab.destinations(*client);
                let has_moved = |offer: &Offer| now.get(offer).is_some_and(|hosts| !hosts.contains(&dead));
                let stuck: Vec<&Offer> = offers.keys().filter(|offer| !has_moved(offer)).collect();
                let is_unnoticed = second < FAILOVER_SECONDS && stuck.len() == offers.len();
                assert!(stuck.is_empty() || is_unnoticed, "seed {seed}, host {client}, after {second} s: {stuck:?}");
            }
        }
    }
}

#[test]
fn a_short_stall_refuses_no_client_of_a_port_or_a_name() {
    for seed in seeds() {
        let mut lab = SharedOffersLab::new(seed);
        let before: Vec<Destinations> = (0..HOSTS).map(|client| lab.destinations(client)).collect();

        lab.cut_off(seed as usize % HOSTS);
        for second in 1..=WATCHED_SECONDS {
            lab.run_a_second();
            if second == 9 {
                lab.world.network.heal();
            }
            for (client, before) in before.iter().enumerate() {
                assert!(lab.destinations(client).keys().eq(before.keys()), "seed {seed}, host {client}, {second} s");
            }
        }

        assert_eq!(Vec::from_iter((0..HOSTS).map(|client| lab.destinations(client))), before, "seed {seed}");
    }
}

#[test]
fn a_lossy_host_never_counts_as_down() {
    for seed in seeds() {
        let mut lab = SharedOffersLab::new(seed);
        let lossy = seed as usize % HOSTS;
        let id = lab.world.hosts[lossy].id();
        let permille = 100 + lab.world.dice.below(200) as u32;

        lab.world.network.lossy = others_than(lossy).map(|other| ((other, lossy), permille)).collect();
        for second in 1..=WATCHED_SECONDS {
            lab.run_a_second();
            for client in others_than(lossy) {
                let now = lab.world.hosts[client].clock(lab.world.now);
                let state = lab.node(client).peer_state(now, &id);
                assert!(!state.is_down(), "seed {seed}, host {client}, after {second} s: {state:?}");
            }
        }
    }
}
