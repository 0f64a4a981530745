//! The commands of three pages of Docker's manual, word by word. The lists of what they must print
//! are our own.
//!
//! Each page is typed in the context `vxmesh`, and in the default context.

mod mesh;
mod networks;
mod overlay;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::thread;
use std::time::Duration;

use crate::swarm;
use support::engines::{self, Host, Underlay};
use support::wait_until;

/// The Docker context in which a page is typed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Context {
    Vxmesh,
    /// The user names the driver `vxmesh:swarm` where the page has `overlay`.
    Default,
}

/// Hosts with vxmesh and the pages' images. The hosts are in no swarm at first.
struct Site<const N: usize> {
    context: Context,
    underlay: Underlay,
    hosts: [Host; N],
}

/// Types a page on new hosts.
fn follow<const N: usize>(page: fn(&Site<N>), context: Context) {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let hosts = swarm::installed(&underlay);
    for host in &hosts {
        host.add_servers();
        if context == Context::Vxmesh {
            host.run("vxmesh install docker --overlay; docker context use vxmesh");
        }
    }
    page(&Site { context, underlay, hosts });
}

impl<const N: usize> Site<N> {
    /// The driver that the user types, and that Docker must show.
    fn driver(&self) -> &'static str {
        match self.context {
            Context::Vxmesh => "overlay",
            Context::Default => "vxmesh:swarm",
        }
    }

    /// Waits until this many containers answer at a TCP port of each host.
    fn serves(&self, port: u16, containers: usize) {
        for host in &self.hosts {
            let url = format!("http://{}:{port}", host.address());
            let ask = format!("curl --silent --max-time 2 {url} || true");
            answered_by(containers, &url, || self.underlay.run(&ask));
        }
    }

    /// Waits until this many containers answer at a UDP port of each host.
    fn serves_udp(&self, port: u16, containers: usize) {
        for host in &self.hosts {
            let at = format!("{}:{port}/udp", host.address());
            answered_by(containers, &at, || self.ask_udp(host, port));
        }
    }

    /// Returns the answer to a datagram, or nothing. An answer begins with the container's name.
    fn ask_udp(&self, host: &Host, port: u16) -> String {
        let namespace = self.underlay.namespace();
        let socket = thread::spawn(|| {
            nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            UdpSocket::bind("0.0.0.0:0").unwrap()
        });
        let (socket, mut name) = (socket.join().unwrap(), [0; 64]);
        socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        socket.connect((host.address(), port)).unwrap();
        let len = socket.send(b"?").and_then(|_| socket.recv(&mut name)).unwrap_or(0);
        String::from_utf8_lossy(&name[..len]).into_owned()
    }

    /// Takes all hosts out of their swarm, and restarts dockerd. Without the restart, dockerd now and then gossips in
    /// its next swarm with the wrong keys ("No installed keys could decrypt the message"), and knows no names of other
    /// hosts.
    fn leave_swarm(&self) {
        for host in self.hosts.iter().rev() {
            host.run("docker swarm leave --force");
        }
        thread::scope(|scope| {
            for host in &self.hosts {
                scope.spawn(|| {
                    host.stop_docker();
                    host.start_docker();
                });
            }
        });
    }

    /// Removes a service, and waits until its containers are gone.
    fn remove(&self, service: &str) {
        prints(&self.hosts[0], &format!("docker service rm {service}"), &[service]);
        for host in &self.hosts {
            swarm::eventually(host, &format!("! docker ps --all | grep ' {service}\\.'"));
            swarm::eventually(host, &format!("! vxmesh service ls | grep ' {service} '"));
        }
    }
}

/// Asks until this many different answers have come.
fn answered_by(containers: usize, at: &str, ask: impl Fn() -> String) {
    let seen = RefCell::new(BTreeSet::new());
    wait_until(&format!("{containers} containers answer at {at}"), || {
        let mut seen = seen.borrow_mut();
        seen.extend(ask().split_whitespace().next().map(str::to_owned));
        seen.len() == containers
    });
}

/// Whether a text has all parts. Any run of white space counts as one space.
fn has(text: &str, parts: &[&str]) -> bool {
    let text = text.split_whitespace().collect::<Vec<&str>>().join(" ");
    parts.iter().all(|part| text.contains(part))
}

/// Types a command once. The command must succeed, and print all parts.
fn prints(host: &Host, command: &str, parts: &[&str]) -> String {
    // Docker waits for ever for a service that cannot start.
    let printed = host.run(&format!("timeout 180 {command}"));
    assert!(has(&printed, parts), "{command}: not all of {parts:?} in {printed}");
    printed
}

/// Types a command that creates or changes a service, and waits for its containers.
fn converges(host: &Host, command: &str) {
    prints(host, command, &["converged"]);
}

/// Repeats a command until it prints all parts.
fn shows(host: &Host, command: &str, parts: &[&str]) {
    wait_until(&format!("{command} prints {parts:?}"), || {
        has(&String::from_utf8_lossy(&host.try_run(command).stdout), parts)
    });
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn use_swarm_mode_routing_mesh() {
        follow(mesh::page, Context::Vxmesh);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn manage_swarm_service_networks() {
        follow(networks::page, Context::Vxmesh);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn networking_with_overlay_networks() {
        follow(overlay::page, Context::Vxmesh);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn default_context_use_swarm_mode_routing_mesh() {
        follow(mesh::page, Context::Default);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn default_context_manage_swarm_service_networks() {
        follow(networks::page, Context::Default);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn default_context_networking_with_overlay_networks() {
        follow(overlay::page, Context::Default);
    }
}
