//! The pages about container engines and virtual machines, whose commands run in the order of the
//! page.
//!
//! A test gives each block to the host that the page's text names, and checks what comes of it.

mod compose;
mod containerd;
mod docker;
mod docker_in_jobs;
mod in_container;
mod lxc;
mod machines;
mod microvm;
mod podman;
mod prometheus;
mod readme;
mod reverse_proxy;
mod rootless;
mod wireguard;

use std::fs;
use std::path::Path;
use std::vec;

use support::docs::page::{Block, Kind, Page};
use support::engines::{self, COMPOSE, Docker, Host, Underlay};

use crate::swarm::eventually;

/// The pages with blocks that only the tests here run.
const PAGES: [&str; 14] = [
    "README.md",
    "docs/engines/cni.md",
    "docs/engines/compose.md",
    "docs/engines/docker-in-jobs.md",
    "docs/engines/docker-migration.md",
    "docs/engines/docker.md",
    "docs/engines/lxc.md",
    "docs/engines/microvm.md",
    "docs/engines/podman.md",
    "docs/engines/reverse-proxy.md",
    "docs/engines/vms.md",
    "docs/features/published-ports.md",
    "docs/operate/monitoring.md",
    "docs/operate/platforms.md",
];

/// Reads a page from its beginning to its end.
struct Reader {
    name: String,
    blocks: vec::IntoIter<Block>,
}

impl Reader {
    /// Opens one of [`PAGES`]. `replaced` lists words of the page that no test machine can follow,
    /// each with the words that the test machine gets.
    fn open(name: &str, replaced: &[(&str, &str)]) -> Reader {
        assert!(PAGES.contains(&name), "{name} is not in PAGES");
        let Page { name, mut blocks } = read(name);
        for (words, other) in replaced {
            let is_used = blocks.iter().any(|block| block.text.contains(words));
            assert!(is_used, "{name} no longer says {words:?}: remove the replacement");
            blocks.iter_mut().for_each(|block| block.text = block.text.replace(words, other));
        }
        Reader { name, blocks: blocks.into_iter() }
    }

    /// Returns the next block.
    fn next(&mut self) -> String {
        let end = || panic!("{} has no more blocks: remove the rest of its test", self.name);
        self.blocks.next().unwrap_or_else(end).text
    }

    /// Leaves out the rest of the section.
    fn skip_section(&mut self) {
        let next = |blocks: &vec::IntoIter<Block>| blocks.as_slice().first().map(|b| b.section);
        let section = next(&self.blocks);
        while next(&self.blocks) == section {
            self.next();
        }
    }

    fn skip_to_last_section(&mut self) {
        let section = |block: Option<&Block>| block.map(|block| block.section);
        while section(self.blocks.as_slice().first()) != section(self.blocks.as_slice().last()) {
            self.next();
        }
    }

    /// Leaves out the blocks that `tests/docs` runs, up to the first that needs an engine.
    fn skip_to_engine(&mut self) {
        while self.blocks.as_slice().first().is_some_and(|block| block.kind != Kind::Engine) {
            self.next();
        }
    }

    /// Runs the next block on a host, and returns its output.
    fn run(&mut self, host: &Host) -> String {
        // Some blocks write files.
        host.run(&format!("cd\n{}", self.next()))
    }

    /// Runs the next block on each host.
    fn run_on_each(&mut self, hosts: [&Host; 2]) {
        let block = self.next();
        hosts.into_iter().for_each(|host| drop(host.run(&block)));
    }

    /// Makes two hosts with daemons a cluster. The page lets the first host print the command for
    /// the other one.
    fn make_cluster(&mut self, [first, other]: [&Host; 2]) {
        let printed = self.run(first);
        other.run(&engines::invitation(&printed));
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if let (Some(block), false) = (self.blocks.next(), std::thread::panicking()) {
            panic!("{}:{}: the test does not run this block", self.name, block.line);
        }
    }
}

/// Reads a page, with only those blocks that a test can use.
fn read(name: &str) -> Page {
    let mut page = Page::read(Path::new(support::ROOT), name);
    page.blocks.retain(|block| matches!(block.kind, Kind::Commands(_) | Kind::Engine));
    page
}

/// Starts two hosts with daemons, as [installed](../../docs/start/install.md).
fn hosts(underlay: &Underlay) -> [Host; 2] {
    [1, 2].map(|number| {
        let host = Host::without_engine(underlay, number);
        host.start_daemon("");
        host
    })
}

/// Starts two hosts with `docker compose` and a daemon for Docker. `add_images` prepares each of them.
fn compose_hosts(underlay: &Underlay, add_images: impl Fn(&Host)) -> [Host; 2] {
    [1, 2].map(|number| {
        let host = Host::start_with(underlay, number, Docker::Current);
        add_images(&host);
        host.run(&format!("mkdir -p ~/.docker/cli-plugins; ln -s {COMPOSE} ~/.docker/cli-plugins/"));
        host.start_vxmesh();
        host
    })
}

/// Starts two hosts with Docker that form a cluster. The network has the subnet 10.1.0.0/24, and the service.
fn cluster_with_service(underlay: &Underlay, network: &str, service: &str) -> [Host; 2] {
    let hosts = compose_hosts(underlay, |_| {});
    let [a, b] = &hosts;
    b.run(&engines::invitation(&a.run("vxmesh install docker")));
    a.run(&format!("vxmesh network create {network} --subnet 10.1.0.0/24 --opt encrypted"));
    a.run(&format!("vxmesh service create {service} --network {network}"));

    for host in &hosts {
        eventually(host, &format!("docker network inspect {network} && vxmesh service inspect {service}"));
    }
    hosts
}

/// Options of `docker run` that give an image of [`import_without_programs`] this machine's programs.
const OWN_PROGRAMS: &str = "-v /usr:/usr:ro -v /etc/alternatives:/etc/alternatives:ro";

/// Makes an image that stands in for one of a registry. `command` is a Dockerfile's `CMD` line.
fn import_without_programs(host: &Host, name: &str, command: &str) {
    host.run(&format!(
        "cd $(mktemp -d); mkdir run var; ln -s ../run var/run; ln -s usr/bin usr/sbin usr/lib usr/lib64 .
        tar -c . | docker import --change '{command}' - {name}"
    ));
}

#[test]
fn each_page_about_an_engine_has_a_test() {
    let root = Path::new(support::ROOT);
    let mut names = vec!["README.md".to_owned()];
    for directory in ["docs/start", "docs/engines", "docs/features", "docs/operate"] {
        let files = fs::read_dir(root.join(directory)).unwrap().map(|entry| entry.unwrap().file_name());
        names.extend(files.map(|name| format!("{directory}/{}", name.to_str().unwrap())));
    }
    names.retain(|name| read(name).blocks.iter().any(|block| block.kind == Kind::Engine));
    names.sort();
    assert_eq!(names, PAGES);
}
