//! A seeded model of a container's own rules: each of its endpoints has exactly those, however it has come about.
//! The containers are on host 0. `tests/chaos/rules` has those that the daemon follows.

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use vxmesh_datapath::core::policy::Subject;

use super::rules::{change, cluster, sync, texts};
use super::*;

const SEEDS: u64 = 18;
const STEPS: usize = 60;
const RULES: [&str; 4] = ["allow a.org", "allow b.org", "deny private", "deny 203.0.113.9"];
const HOST_NAMESPACE: NamespaceId = NamespaceId { dev: 4, ino: 0 };

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Attacher {
    /// The container's rules end with its last endpoint.
    #[default]
    Hand,
    /// Tells the container's id with the attach.
    Podman,
    /// Tells the id later, and makes the interface in the host's namespace.
    Docker,
}

#[derive(Debug, Default)]
struct ModelContainer {
    attacher: Attacher,
    namespace: u64,
    rules: BTreeSet<&'static str>,
    /// Rules that either host has changed since the last sync. Concurrent changes of one rule have no defined winner.
    unsynced: BTreeSet<&'static str>,
    /// Those of them that host 1 has changed.
    in_flight: BTreeSet<&'static str>,
    /// By network.
    endpoints: BTreeMap<usize, Id>,
    /// All endpoints that it has had since the last restore.
    since_restore: BTreeSet<Id>,
}

struct ContainerModel {
    hosts: [NodeState; 2],
    networks: [Id; 3],
    containers: [ModelContainer; 2],
    /// Whether a container may be without its first network, and stay unattached after a restore.
    may_move: bool,
    rng: ChaCha8Rng,
    log: Vec<String>,
}

impl ContainerModel {
    fn run(seed: u64, may_move: bool) {
        let (mut hosts, red) = cluster();
        let networks =
            [red, create(&mut hosts[0], "blue", "10.2.0.0/24"), create(&mut hosts[0], "green", "10.3.0.0/24")];
        let containers = [seed % 3, seed / 3 % 3].map(|kind| {
            let attacher = [Attacher::Hand, Attacher::Podman, Attacher::Docker][kind as usize];
            ModelContainer { attacher, ..Default::default() }
        });
        let log = vec![format!("seed {seed}")];
        let rng = ChaCha8Rng::seed_from_u64(seed);

        let mut model = ContainerModel { hosts, networks, containers, may_move, rng, log };
        for _ in 0..STEPS {
            model.step();
            model.check(0);
        }
        model.sync();
    }

    fn below(&mut self, n: usize) -> usize {
        self.rng.next_u32() as usize % n
    }

    fn step(&mut self) {
        let c = self.below(self.containers.len());
        let network = self.below(self.networks.len());
        let rule = RULES[self.below(RULES.len())];
        let is_running = !self.containers[c].endpoints.is_empty();
        let is_connected = self.containers[c].endpoints.contains_key(&network);

        match self.below(24) {
            0..7 if !is_running && !self.may_move => self.connect(c, 0),
            0..7 if !is_connected => self.connect(c, network),
            0..7 if network != 0 || self.may_move => self.disconnect(c, network),
            0..9 => self.stop(c),
            9..12 => self.toggle_here(c, rule),
            12..15 => self.toggle_at_peer(c, rule),
            15..17 => self.sync(),
            17 => self.restart_daemon(),
            18 => self.withdraw_orphans(c),
            19..22 => self.recreate_network(network),
            22 if !is_connected => self.connect_on_full_disk(c, network),
            _ => self.restore(),
        }
    }

    fn check(&self, host: usize) {
        for (c, container) in self.containers.iter().enumerate() {
            for (network, id) in &container.endpoints {
                let found = texts(&self.hosts[host], &Subject::Endpoint(*id));
                let found: BTreeSet<&str> = found.iter().map(String::as_str).collect();
                assert_eq!(found, container.rules, "c{c} on {network}, at host {host}: {}", self.log.join("; "));
            }
        }
    }

    fn connect(&mut self, c: usize, network: usize) {
        let container = &mut self.containers[c];
        self.log.push(format!("{:?} connects c{c} to {network}", container.attacher));
        if container.endpoints.is_empty() {
            container.namespace = self.rng.next_u64();
        }
        let mut id = Id([0; 32]);
        self.rng.fill_bytes(&mut id.0);
        container.endpoints.insert(network, id);
        container.since_restore.insert(id);

        let is_docker = container.attacher == Attacher::Docker;
        let namespace = NamespaceId { dev: 4, ino: container.namespace };
        let attachment = Attachment {
            sandbox: Sandbox::Netns(container.namespace.to_string()),
            namespace: if is_docker { HOST_NAMESPACE } else { namespace },
            engine: is_docker,
            ..attachment(&id.short())
        };
        let name = format!("c{c}");
        let new = NewEndpoint { name: Some(if is_docker { id.short() } else { name.clone() }), ..Default::default() };

        let host = &mut self.hosts[0];
        let network = self.networks[network];
        let endpoint = decide(host, |host, now| host.attach(now, &network, &new, &id, &attachment, CREATED));
        let engine_id = (container.attacher == Attacher::Podman).then(|| name.clone());
        let named = EndpointRecord { container: engine_id, ..endpoint.clone() };
        host.complete_attach(NOW, named, Default::default(), |_| ()).unwrap();
        host.update_tables(NOW);

        if is_docker {
            describe(host, &EndpointRecord { name: name.clone(), container: Some(name), ..endpoint });
        }
    }

    /// The disk refuses an attach, which is rolled back after it has taken effect.
    fn connect_on_full_disk(&mut self, c: usize, network: usize) {
        if self.containers[c].attacher != Attacher::Podman || !self.orphans(c).is_empty() {
            return;
        }
        self.log.push(format!("the disk is full while c{c} connects to {network}"));
        let mut id = Id([0; 32]);
        self.rng.fill_bytes(&mut id.0);

        let host = &mut self.hosts[0];
        let new = NewEndpoint { name: Some(format!("c{c}")), ..Default::default() };
        let attachment = attachment(&id.short());
        let network = self.networks[network];
        let endpoint = decide(host, |host, now| host.attach(now, &network, &new, &id, &attachment, CREATED));
        let named = EndpointRecord { container: new.name, ..endpoint.clone() };

        host.begin();
        host.complete_attach(NOW, named, Default::default(), |_| ()).unwrap();
        let before = host.end();
        host.update_tables(NOW);

        host.put_back(NOW, before);
        host.update_tables(NOW);
        host.abandon_attach(&endpoint);
        host.update_tables(NOW);
    }

    /// As Compose does after an edit of the network's options.
    fn recreate_network(&mut self, network: usize) {
        for c in 0..self.containers.len() {
            self.stop(c);
            self.withdraw_orphans(c);
        }
        self.log.push(format!("network {network} is recreated"));
        let host = &mut self.hosts[0];
        host.withdraw_network(NOW, &self.networks[network]).unwrap();
        host.update_tables(NOW);

        let mut seed = [0; 32];
        self.rng.fill_bytes(&mut seed);
        let new = NewNetwork { name: format!("n{network}"), ..NewNetwork::default() };
        self.networks[network] = decide(host, |host, now| host.create_network(now, &new, seed, CREATED, &[])).id;
    }

    fn disconnect(&mut self, c: usize, network: usize) {
        let container = &mut self.containers[c];
        let Some(id) = container.endpoints.remove(&network) else { return };
        self.log.push(format!("c{c} leaves {network}"));

        let host = &mut self.hosts[0];
        if container.attacher != Attacher::Hand {
            host.record_departure(&id);
        } else if container.endpoints.is_empty() {
            container.rules.clear();
        }
        let endpoint = host.tables.get_endpoint(&id).unwrap().clone();
        host.detach(NOW, &endpoint);
        host.update_tables(NOW);
    }

    fn stop(&mut self, c: usize) {
        for network in 0..self.networks.len() {
            self.disconnect(c, network);
        }
    }

    /// Adds or removes a rule at only one of the container's endpoints.
    fn toggle_here(&mut self, c: usize, rule: &'static str) {
        let container = &mut self.containers[c];
        let Some(id) = container.endpoints.values().min().filter(|_| !container.in_flight.contains(rule)) else {
            return;
        };
        self.log.push(format!("host 0 toggles {rule} of c{c}"));

        toggle(&mut self.hosts[0], *id, rule, container.rules.contains(rule));
        container.rules = &container.rules ^ &[rule].into();
        container.unsynced.insert(rule);
    }

    /// Adds or removes a rule at the endpoints that host 1 knows, which may be gone by the next sync.
    fn toggle_at_peer(&mut self, c: usize, rule: &'static str) {
        // Host 0 remembers only the former endpoints of engines, and not its former orphans.
        let may_be_late = self.containers[c].attacher != Attacher::Hand && self.orphans(c).is_empty();
        if !may_be_late {
            self.sync();
        }

        let container = &mut self.containers[c];
        let known = self.hosts[1].machine.endpoints().filter(|(.., body)| body.name == format!("c{c}"));
        let known: Vec<Id> = known.map(|(_, _, id, _)| id).collect();
        if !known.iter().any(|id| container.since_restore.contains(id)) || !container.unsynced.insert(rule) {
            return;
        }
        self.log.push(format!("host 1 toggles {rule} of c{c}"));
        for id in known {
            toggle(&mut self.hosts[1], id, rule, container.rules.contains(rule));
        }
        container.in_flight.insert(rule);

        if !may_be_late {
            self.sync();
        }
    }

    fn sync(&mut self) {
        self.log.push("sync".into());
        sync(&mut self.hosts);
        for container in &mut self.containers {
            container.rules = &container.rules ^ &std::mem::take(&mut container.in_flight);
            container.unsynced.clear();
        }
        self.check(0);
        self.check(1);
    }

    fn restart_daemon(&mut self) {
        self.log.push("the daemon restarts".into());
        let host = &mut self.hosts[0];
        host.parked.rows.retain(|_, row| row.copies.is_empty());
        host.rebuild_tables(NOW);
        host.update_tables(NOW);

        let of_docker = host.tables.endpoints_here().filter(|endpoint| host.attachments[&endpoint.id].engine);
        for endpoint in Vec::from_iter(of_docker.cloned()) {
            describe(host, &endpoint);
        }
    }

    /// Host 0 gets a backup from before it had containers, and its entries back from host 1.
    fn restore(&mut self) {
        self.sync();
        self.log.push("restore".into());
        self.hosts[0].attachments.clear();
        self.hosts[0].departed.clear();
        self.restart_daemon();

        for c in 0..self.containers.len() {
            self.containers[c].since_restore.clear();
            let lost = std::mem::take(&mut self.containers[c].endpoints);
            match self.containers[c].attacher {
                Attacher::Podman | Attacher::Docker if self.may_move => continue,
                Attacher::Docker => self.withdraw_orphans(c),
                _ => {}
            }
            for network in lost.into_keys() {
                self.connect(c, network);
            }
        }
    }

    fn orphans(&self, c: usize) -> Vec<Id> {
        let own = self.hosts[0].orphaned_endpoints().filter(|(.., body)| body.name == format!("c{c}"));
        own.map(|(_, id, _)| id).collect()
    }

    fn withdraw_orphans(&mut self, c: usize) {
        for id in self.orphans(c) {
            self.log.push(format!("an orphan of c{c} is withdrawn"));
            self.hosts[0].withdraw_orphan(NOW, &id);
            self.hosts[0].update_tables(NOW);
        }
    }
}

fn toggle(host: &mut NodeState, endpoint: Id, rule: &str, is_in_force: bool) {
    match is_in_force {
        true => change(host, &Subject::Endpoint(endpoint), &[], &[rule]),
        false => change(host, &Subject::Endpoint(endpoint), &[rule], &[]),
    }
}

/// As the daemon does when dockerd names an endpoint's container.
fn describe(host: &mut NodeState, endpoint: &EndpointRecord) {
    host.derive_endpoint(NOW, endpoint, EndpointPolicy::default()).unwrap();
    host.update_tables(NOW);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_container_has_its_rules_on_each_new_endpoint() {
    for seed in 0..SEEDS {
        ContainerModel::run(seed, false);
    }
}

#[test]
#[ignore = "slow: the gate runs it"]
fn a_container_takes_its_rules_along_to_other_networks() {
    for seed in 0..SEEDS {
        ContainerModel::run(seed, true);
    }
}
