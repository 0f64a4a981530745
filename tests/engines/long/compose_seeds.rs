//! Seeded sequences of real Compose commands on two hosts. After each command, traffic must show that:
//!
//! 1. no container has fewer rules than its file and `vxmesh policy` have given it, while their subject exists;
//! 2. the project has come up at the first try, and has joined the other host;
//! 3. an edit is in force, unless the command or `status` says otherwise. Undoing it makes `up` work again.
//!
//! Odd seeds run in the Docker context. `VXMESH_COMPOSE_SEEDS=3,7` chooses the seeds.

use std::fs;
use std::ops::Range;

use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng;
use serde_json::{Value, json};
use support::engines::{self, COMPOSE, COMPOSE_1, Host, Underlay};
use support::wait_until;

use super::compose_edits::two_hosts;
use crate::seeds::{below, chosen_seeds};
use crate::swarm::eventually;

/// The service of each host. Both are on all networks.
const SERVICES: [&str; 2] = ["app", "db"];

const OPEN_ADDRESS: &str = "192.0.2.254";
const DENIED_BY_LABEL: &str = "192.0.2.253";
const DENIED_BY_POLICY: &str = "192.0.2.252";
const DENIED_BY_EDIT: &str = "192.0.2.251";

#[derive(Clone, Copy, Debug)]
enum Step {
    Up,
    Down,
    /// Without a pause between the two.
    DownAndUp,
    Restart,
    Run,
    Scale,
    /// Starts a container on the last network, which `down` spares.
    Profile,
    Policy,
    /// Changes nothing for vxmesh, but Compose recreates the network.
    EditLabel,
    /// Adds a rule to the networks' options, and undoes that.
    EditRule,
}

/// A seed chooses the order, and each step's host.
const STEPS: [Step; 11] = [
    Step::Up,
    Step::Down,
    Step::DownAndUp,
    Step::DownAndUp,
    Step::Restart,
    Step::Run,
    Step::Scale,
    Step::Profile,
    Step::Policy,
    Step::EditLabel,
    Step::EditRule,
];

struct SeededProject {
    hosts: [Host; 2],
    /// The program with its options.
    compose: String,
    rng: ChaCha8Rng,
    file: Value,
    replicas: [usize; 2],
    has_agent: [bool; 2],
    /// The ids of the networks to which `vxmesh policy` has given a rule.
    policy_subjects: Vec<String>,
    /// The containers that were running then. They stay on Docker's bridge until they restart.
    before_policy: Vec<RunningContainer>,
}

#[derive(PartialEq)]
struct RunningContainer {
    id: String,
    service: String,
    /// Their ids are new at each start.
    endpoints: Vec<String>,
    addresses: Vec<String>,
}

/// A Compose file, as JSON. At least one network has egress.
fn random_file(rng: &mut ChaCha8Rng) -> Value {
    let names = &["back", "data", "front"][below(rng, 3)..];
    let with_egress = below(rng, names.len());
    let mut file = json!({});
    for (index, name) in names.iter().enumerate() {
        let is_internal = index != with_egress && below(rng, 2) == 0;
        file["networks"][name] = json!({ "driver": "vxmesh", "ipam": { "driver": "vxmesh" }, "internal": is_internal });
        if below(rng, 2) == 0 {
            // Docker would give the first of these to its own bridge.
            file["networks"][name]["ipam"]["config"] = json!([{ "subnet": format!("172.{}.0.0/16", 18 + index) }]);
        }
    }

    for (service, networks) in [("app", names), ("db", names), ("agent", &["front"])] {
        file["services"][service] =
            json!({ "image": "busybox", "command": "web", "stop_signal": "KILL", "networks": networks });
    }
    file["services"]["agent"]["profiles"] = json!(["full"]);
    if below(rng, 2) == 0 {
        file["services"]["app"]["labels"] = json!({ "vxmesh.deny": DENIED_BY_LABEL });
    }
    file
}

fn running_containers(host: &Host) -> Vec<RunningContainer> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let mut containers = Vec::new();
    for listed in host.api("/containers/json").as_array().unwrap() {
        let networks = listed["NetworkSettings"]["Networks"].as_object().unwrap();
        containers.push(RunningContainer {
            id: text(&listed["Id"]),
            service: text(&listed["Labels"]["com.docker.compose.service"]),
            endpoints: networks.values().map(|network| text(&network["EndpointID"])).collect(),
            addresses: networks.values().map(|network| text(&network["IPAddress"])).collect(),
        });
    }
    containers
}

impl RunningContainer {
    /// Those of the addresses that answer, one per line. `docker exec` would take most of the test's time.
    fn reaches(&self, host: &Host, addresses: &[&str]) -> String {
        let pid = &host.api(&format!("/containers/{}/json", self.id))["State"]["Pid"];
        host.run(&format!("nsenter --net --target {pid} sh -c '{}'", ping_each(addresses)))
    }
}

/// A script that prints those of the addresses that answer.
fn ping_each(addresses: &[&str]) -> String {
    format!("for ip in {}; do busybox ping -c 1 -w 1 $ip >/dev/null 2>&1 && echo $ip & done; wait", addresses.join(" "))
}

impl SeededProject {
    fn new(program: &str, seed: u64) -> SeededProject {
        let underlay = Underlay::new();
        for address in [DENIED_BY_LABEL, DENIED_BY_POLICY, DENIED_BY_EDIT] {
            underlay.run(&format!("ip address add {address}/24 dev br0"));
        }
        let socket = if seed % 2 == 1 { "/run/vxmesh/docker.sock" } else { "/run/docker.sock" };
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        SeededProject {
            hosts: two_hosts(&underlay),
            compose: format!("DOCKER_HOST=unix://{socket} {program} --project-name shop --file /run/compose.yml"),
            file: random_file(&mut rng),
            rng,
            replicas: [1; 2],
            has_agent: [false; 2],
            policy_subjects: Vec::new(),
            before_policy: Vec::new(),
        }
    }

    /// Writes the file, and returns the shell command.
    fn command(&self, at: usize, arguments: &str) -> String {
        println!("  host-{}: {arguments}", at + 1);
        fs::write(self.hosts[at].file("/run/compose.yml"), self.file.to_string()).unwrap();
        format!("{} {arguments}", self.compose)
    }

    /// With any driver, Compose can recreate a network only if it keeps all containers on it, and is told of them.
    fn up_command(&self, at: usize) -> String {
        let agent = if self.has_agent[at] { "agent" } else { "" };
        let service = SERVICES[at];
        self.command(at, &format!("up --detach --scale {service}={} {service} {agent}", self.replicas[at]))
    }

    fn up(&self, at: usize) {
        self.hosts[at].run(&self.up_command(at));
        assert!(self.is_up(at));
    }

    fn is_up(&self, at: usize) -> bool {
        running_containers(&self.hosts[at]).iter().any(|container| container.service == SERVICES[at])
    }

    fn networks(&self) -> Vec<String> {
        self.file["networks"].as_object().unwrap().keys().cloned().collect()
    }

    fn take_step(&mut self, step: Step, at: usize) {
        if matches!(step, Step::Restart | Step::Run | Step::Profile | Step::Policy) && !self.is_up(at) {
            self.up(at);
        }

        let host = &self.hosts[at];
        let service = SERVICES[at];
        match step {
            Step::Up => self.up(at),
            Step::Down => _ = host.run(&self.command(at, "down")),
            Step::DownAndUp => _ = host.run(&format!("{}; {}", self.command(at, "down"), self.up_command(at))),
            Step::Restart => _ = host.run(&self.command(at, &format!("restart {service}"))),
            Step::Run => {
                let script =
                    format!("{}; ping -c 1 -w 30 {OPEN_ADDRESS} >/dev/null", ping_each(&self.denied(service, true)));
                assert_eq!(host.run(&self.command(at, &format!("run --rm -T {service} sh -c '{script}'"))), "");
            }
            Step::Scale => {
                self.replicas[at] += 1;
                self.up(at);
            }
            Step::Profile => {
                host.run(&self.command(at, "--profile full up --detach agent"));
                self.has_agent[at] = true;
            }
            Step::Policy => self.deny_by_policy(at),
            Step::EditLabel => self.edit_label(at),
            Step::EditRule => self.edit_rule(at),
        }
    }

    fn deny_by_policy(&mut self, at: usize) {
        self.before_policy = self.hosts.iter().flat_map(running_containers).collect();
        for name in self.networks() {
            let host = &self.hosts[at];
            let shown: Value =
                serde_json::from_str(&eventually(host, &format!("vxmesh network inspect shop_{name}"))).unwrap();
            host.run(&format!("vxmesh policy deny network:shop_{name} {DENIED_BY_POLICY}"));
            self.policy_subjects.push(shown[0]["Id"].as_str().unwrap().to_owned());
        }
    }

    fn edit_label(&mut self, at: usize) {
        let networks = self.networks();
        for name in &networks[below(&mut self.rng, networks.len())..] {
            self.file["networks"][name]["labels"] = json!({ "team": "sales" });
        }
        self.up(at);
        if self.is_up(1 - at) {
            self.check();
            self.up(1 - at);
        }
    }

    fn edit_rule(&mut self, at: usize) {
        let original = self.file.clone();
        for name in self.networks() {
            self.file["networks"][name]["driver_opts"] = json!({ "deny": DENIED_BY_EDIT });
        }

        let host = &self.hosts[at];
        let output = host.try_run(&self.up_command(at));
        if output.status.success() {
            self.check_rules(at);
            wait_until("the hosts are joined, or status says why not", || {
                host.has_problem("network_differs", &[]) || self.reaches_other_host(at)
            });
        } else {
            let said = String::from_utf8_lossy(&output.stderr);
            let reasons = ["does not have the rule", "lacks its rules", "needs to be recreated"];
            assert!(reasons.iter().any(|reason| said.contains(reason)), "{said}");
        }

        self.file = original;
        self.check_rules(at);
        if output.status.success() && !self.compose.contains(COMPOSE) {
            // Compose 1 has created the networks, and cannot recreate them.
            host.run(&self.command(at, "down"));
        }
        self.up(at);
    }

    /// The addresses that a container of this service must not reach.
    fn denied(&self, service: &str, is_after_policy: bool) -> Vec<&'static str> {
        let subjects_exist = format!("vxmesh network inspect {}", self.policy_subjects.join(" "));
        let has_policy = is_after_policy
            && !self.policy_subjects.is_empty()
            && self.hosts[0].try_run(&subjects_exist).status.success();
        let rules = [
            (DENIED_BY_LABEL, self.file["services"][service]["labels"].is_object()),
            (DENIED_BY_POLICY, has_policy),
            (DENIED_BY_EDIT, self.file["networks"]["front"]["driver_opts"].is_object()),
        ];
        rules.into_iter().filter(|(_, applies)| *applies).map(|(address, _)| address).collect()
    }

    fn check_rules(&self, at: usize) {
        for container in running_containers(&self.hosts[at]) {
            let mut addresses = self.denied(&container.service, !self.before_policy.contains(&container));
            addresses.push(OPEN_ADDRESS);
            let is_internal = container.service == "agent" && self.file["networks"]["front"]["internal"] == true;
            let expected = if is_internal { "" } else { OPEN_ADDRESS };

            let name = &container.service;
            wait_until(&format!("{name} has egress"), || {
                let reached = container.reaches(&self.hosts[at], &addresses);
                assert!(reached.is_empty() || reached == expected, "{name} reaches {reached}");
                reached == expected
            });
        }
    }

    /// Whether this host's service reaches each container of the other host, on each network.
    fn reaches_other_host(&self, at: usize) -> bool {
        let peers = running_containers(&self.hosts[1 - at]);
        let addresses = Vec::from_iter(peers.iter().flat_map(|peer| &peer.addresses).map(String::as_str));
        let mut own = running_containers(&self.hosts[at]).into_iter().filter(|own| own.service == SERVICES[at]);
        own.all(|own| {
            assert_eq!(own.addresses.len(), self.networks().len(), "the networks of {}", own.service);
            let reached = own.reaches(&self.hosts[at], &addresses);
            reached.lines().count() == addresses.len()
        })
    }

    fn check(&self) {
        // Two hosts that create a network at the same moment are promised nothing.
        wait_until("the hosts know the same networks and endpoints", || {
            let lists = "vxmesh network ls --quiet; vxmesh endpoint ls --quiet | sort";
            self.hosts[0].run(lists) == self.hosts[1].run(lists)
        });
        for at in [0, 1] {
            self.check_rules(at);
            wait_until("the hosts are joined", || self.reaches_other_host(at));
        }
    }
}

fn run_seeds(program: &str, default: Range<u64>) {
    for seed in chosen_seeds(default) {
        let mut project = SeededProject::new(program, seed);
        println!("seed {seed}: {}", project.file);
        let first = below(&mut project.rng, 2);
        for at in [first, 1 - first] {
            project.up(at);
            project.check();
        }

        let mut steps = STEPS.to_vec();
        while !steps.is_empty() {
            let step = steps.remove(below(&mut project.rng, steps.len()));
            let at = below(&mut project.rng, 2);
            println!("{step:?}");
            project.take_step(step, at);
            project.check();
        }
    }
}

#[test]
#[ignore = "tests/long runs it"]
fn a_project_comes_up_and_keeps_its_rules_with_compose_5() {
    need!(engines::can_run());
    need!(engines::has_compose());
    run_seeds(COMPOSE, 0..20);
}

#[test]
#[ignore = "tests/long runs it"]
fn a_project_comes_up_and_keeps_its_rules_with_compose_1() {
    need!(engines::can_run().and_then(|()| support::tool(COMPOSE_1)));
    run_seeds(COMPOSE_1, 20..25);
}
