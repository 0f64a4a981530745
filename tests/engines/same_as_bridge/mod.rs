//! What works with Docker's bridge works the same when a network becomes vxmesh's, and a label changes only its own
//! container.
//!
//! A seed makes Compose projects with links, their own bridges and one shared network. They run with Docker alone,
//! which gives the expected answer to each [`Question`]. The answers must be the same:
//!
//! 1. when the shared network is vxmesh's;
//! 2. when one container has got a label, and the others have restarted;
//! 3. when dockerd has restarted.
//!
//! `VXMESH_COMPOSE_SEEDS=3,7` chooses the seeds of the long tests.

mod layout;
mod probes;

use std::fs;
use std::time::Duration;

use serde_json::Value;
use support::engines::{self, Docker, Host, Underlay};
use support::holds_within;
use support::zone_server::ZoneServer;

use self::layout::{Layout, SERVER_PORT, SHARED_NETWORK, Service, VXMESH_SERVICE};
use self::probes::{Findings, HOST_PROGRAM_PORT, Question, container_name};
use crate::policy_names::within;

/// Long enough for dockerd to start all containers on a busy machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// With four containers, this seed has a name that a project's bridge and the shared network both have, a plain
/// neighbour that is only on the shared network, ports for TCP and UDP, and the label `vxmesh.service`.
const GATE_SEED: u64 = 32;

/// One host with the projects of a seed.
struct ProjectsLab {
    underlay: Underlay,
    host: Host,
    layout: Layout,
    /// Knows no name. Without an upstream resolver, Docker 20.10 leaves queries for unknown names unanswered.
    _upstream: ZoneServer,
}

impl ProjectsLab {
    fn start(docker: Docker, layout: Layout) -> ProjectsLab {
        let underlay = Underlay::new();
        let host = Host::start_with(&underlay, 1, docker);
        host.compile_server();
        host.run(&format!("setsid /run/serve {HOST_PROGRAM_PORT} >/dev/null 2>&1 &"));
        host.run("echo 'nameserver 127.0.0.1' >/etc/resolv.conf");
        let _upstream = within(host.namespace(), ZoneServer::start);
        ProjectsLab { underlay, host, layout, _upstream }
    }

    fn compose(&self, project: &str) -> String {
        format!("{} --project-name {project} --file /run/{project}.yml", self.host.compose())
    }

    fn up(&self, project: &str, file: &Value) {
        fs::write(self.host.file(&format!("/run/{project}.yml")), file.to_string()).unwrap();
        self.host.run(&format!("{} up --detach", self.compose(project)));
    }

    /// Creates the shared network with these options, and starts all projects.
    fn deploy(&self, network_options: &str) {
        self.host.run(&format!("docker network create {network_options} {SHARED_NETWORK}"));
        for project in &self.layout.projects {
            self.up(project, &self.layout.file(project));
        }
    }

    fn container_names(&self, services: &[&Service]) -> String {
        Vec::from_iter(services.iter().map(|service| container_name(&self.host, service))).join(" ")
    }

    /// Probes until the findings have settled, or the time is over. Compose is slow, so it is asked only then, and only
    /// for one port of each service.
    fn findings(&self, services: &[&Service], is_settled: impl Fn(&Findings) -> bool) -> Findings {
        let mut findings = Findings::new();
        holds_within(SETTLE_TIMEOUT, || {
            findings = probes::probe(&self.underlay, &self.host, &self.layout, services);
            is_settled(&findings)
        });

        for service in services {
            if let Some(protocol) = service.published.first().map(|protocol| protocol.name()) {
                let compose = self.compose(service.project);
                let command = format!("{compose} port --protocol {protocol} {} {SERVER_PORT}", service.name);
                let output = self.host.try_run(&command);
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
                let answer = if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) };
                findings.insert((service.hostname(), Question::ComposePort(protocol)), answer);
            }
        }
        findings
    }

    /// Waits until `services` have the `expected` answers, and fails with all that differ.
    fn assert_same(&self, when: &str, services: &[&Service], expected: &Findings) {
        let mut probed = expected.clone();
        probed.retain(|(_, question), _| !matches!(question, Question::ComposePort(_)));

        let found = self.findings(services, |found| differences(&probed, found).is_empty());
        let differences = differences(expected, &found);
        assert!(differences.is_empty(), "{when}:\n{}", differences.join("\n"));
    }
}

fn differences(expected: &Findings, found: &Findings) -> Vec<String> {
    let mut differences = Vec::new();
    for (key @ (container, question), answer) in expected {
        if found.get(key) != Some(answer) {
            differences.push(format!("{container}: {question:?} was {answer:?}, and is {:?}", found.get(key)));
        }
    }
    differences
}

/// Whether the answer changes for a container that has lost Docker's bridge. Its names and ports still work.
fn needs_docker_bridge(question: &Question) -> bool {
    matches!(question, Question::Host(_) | Question::ListedPorts | Question::ComposePort(_))
}

fn run_seed(docker: Docker, seed: u64) {
    let lab = ProjectsLab::start(docker, Layout::of_seed(seed));
    let ProjectsLab { host, layout, .. } = &lab;
    println!("seed {seed}: {layout:?}");
    let all = Vec::from_iter(&layout.services);

    lab.deploy("");
    let all_work = |found: &Findings| {
        let all_run = all.iter().all(|service| found.contains_key(&(service.hostname(), Question::ListedPorts)));
        all_run && found.values().all(Result::is_ok)
    };
    let mut expected = lab.findings(&all, all_work);
    assert!(all_work(&expected), "with Docker alone: {expected:#?}");

    host.run(&format!("docker rm --force {}; docker network rm {SHARED_NETWORK}", lab.container_names(&all)));
    host.start_vxmesh();
    lab.deploy("--driver vxmesh --ipam-driver vxmesh");
    lab.assert_same("when the shared network is vxmesh's", &all, &expected);

    let labelled = layout.labelled();
    let others = Vec::from_iter(layout.services.iter().filter(|service| service.hostname() != labelled.hostname()));
    expected.retain(|(container, _), _| *container != labelled.hostname());
    if !host.identifies_joining_containers() {
        // There, the label takes Docker's bridge from its container's neighbours too.
        for neighbour in others.iter().filter(|service| service.has_shared_gateway()) {
            expected.retain(|(container, question), _| {
                *container != neighbour.hostname() || !needs_docker_bridge(question)
            });
        }
    }

    host.run(&format!("vxmesh service create {VXMESH_SERVICE} --network {SHARED_NETWORK}"));
    lab.up(labelled.project, &layout.file_with_label());
    host.run(&format!("docker restart {}", lab.container_names(&others)));
    lab.assert_same("after a label and a restart of the others", &others, &expected);

    host.stop_docker();
    host.start_docker();
    lab.assert_same("after a restart of dockerd", &others, &expected);
}

#[test]
fn projects_work_the_same_on_vxmesh_and_beside_a_label() {
    need!(engines::can_run().and_then(|()| engines::has_compose()));
    run_seed(Docker::Current, GATE_SEED);
}

mod long {
    use super::*;
    use crate::seeds::chosen_seeds;

    #[test]
    #[ignore = "tests/long runs it"]
    fn projects_work_the_same_with_docker_28() {
        need!(engines::can_run().and_then(|()| engines::has_compose()));
        for seed in chosen_seeds(0..20) {
            run_seed(Docker::Current, seed);
        }
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn projects_work_the_same_with_docker_20_but_for_a_neighbours_bridge() {
        need!(engines::can_run().and_then(|()| support::tool(engines::COMPOSE_1)));
        for seed in chosen_seeds(20..25) {
            run_seed(Docker::Oldest, seed);
        }
    }
}
