//! Two hosts with followed containers, a server outside, and the steps' effect on them.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::{fs, thread};

use nix::sys::signal::{Signal, kill};
use socket2::{Domain, Socket, Type};
use tempfile::TempDir;

use super::model::{CONTAINERS, EgressPath, HOST_PORT, ModelRule, NETWORKS, PORTS, RuleStep, RuleSubject, host_of};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{wait_members, wait_network};
use support::netns::{Netns, Output};
use support::problems::find;
use support::{SHORT_WAIT, resumed, wait_until};

const SERVER: u8 = 99;

pub(super) struct RuleLab {
    pub(super) hosts: [Host; 2],
    containers: [Netns; CONTAINERS],
    /// At each port. Nothing is sent to them that may arrive.
    pub(super) traps: Vec<UdpSocket>,
    /// The second host's state before it had containers.
    backup: TempDir,
    _outside: (Netns, Fabric),
}

pub(super) fn server(path: EgressPath) -> SocketAddr {
    let number = if path.port == HOST_PORT { host_of(path.container) as u8 + 1 } else { SERVER };
    SocketAddr::new(Fabric::vtep(number), path.port)
}

/// As `policy ls` has it.
pub(super) fn target(port: u16) -> String {
    if port == HOST_PORT { format!("host:self:{port}") } else { format!("{}:{port}", Fabric::vtep(SERVER)) }
}

impl RuleLab {
    pub(super) fn new() -> RuleLab {
        let fabric = Fabric::new();
        let (hosts, outside): ([Host; 2], _) = (fabric.cluster(), fabric.plug(SERVER));
        let servers =
            [(&outside, PORTS[0]), (&outside, PORTS[1]), (&hosts[0].ns, HOST_PORT), (&hosts[1].ns, HOST_PORT)];
        for listener in servers.map(|(ns, port)| ns.bind(|| TcpListener::bind(("0.0.0.0", port)))) {
            let echo = |stream: TcpStream| drop(thread::spawn(move || io::copy(&mut &stream, &mut &stream)));
            thread::spawn(move || listener.incoming().flatten().for_each(echo));
        }
        let traps = Vec::from(servers.map(|(ns, port)| ns.bind(|| UdpSocket::bind(("0.0.0.0", port)))));
        traps.iter().for_each(|trap| trap.set_nonblocking(true).unwrap());
        let containers = std::array::from_fn(|c| Netns::new(&format!("c{c}")));
        let backup = tempfile::tempdir().unwrap();
        let mut lab = RuleLab { hosts, containers, traps, backup, _outside: (outside, fabric) };
        for (number, name) in NETWORKS.iter().enumerate() {
            lab.hosts[0].ok(&format!("network create {name} --subnet 10.{}.0.0/24", number + 1));
            wait_network(name, &lab.hosts.each_ref());
        }

        lab.hosts[1].terminate();
        copy_directory(&lab.hosts[1].data_dir(), lab.backup.path());
        lab.hosts[1].restart();
        wait_members(&lab.hosts.each_ref());

        for container in 0..CONTAINERS {
            let service = format!("--service s{container}");
            if host_of(container) == 0 {
                lab.hosts[0].ok(&format!("service create s{container} --network front"));
            }
            lab.attach(container, 0, if host_of(container) == 0 { &service } else { "" });
            // Its host gets a range of the second network, which it could not while the other is off.
            lab.attach(container, 1, "");
            lab.hosts[host_of(container)].ok(&format!("detach c{container}.back"));
        }
        lab
    }

    fn attach(&self, container: usize, network: usize, more: &str) {
        let (network, netns, label) = (NETWORKS[network], self.containers[container].name(), container % 2);
        let line = format!("attach {network} --netns {netns} --name c{container} --label team={label} --follow {more}");
        self.hosts[host_of(container)].ok(&line);
    }

    /// The containers of the second host start before its daemon does, so that they can send from the first moment.
    pub(super) fn prepare(&mut self, step: &RuleStep) {
        let RuleStep::PowerOn { is_staged } = step else { return };
        if *is_staged {
            self.run_without_containers();
        }
        self.change_namespaces("add");
    }

    /// Runs the second host's daemon until it has deleted the rules of its former endpoints, also the late ones.
    fn run_without_containers(&mut self) {
        self.hosts[1].restart();
        wait_members(&self.hosts.each_ref());
        wait_until("only the first host's containers have rules", || {
            let rules = listed_rules(&self.hosts[0]);
            let mut names = rules.iter().filter_map(|rule| rule.subject.strip_prefix("container:"));
            names.all(|name| ["c0", "c1"].contains(&name))
        });
        self.hosts[1].terminate();
    }

    fn change_namespaces(&self, verb: &str) {
        for container in (0..CONTAINERS).filter(|container| host_of(*container) == 1) {
            assert!(Output::of(Command::new("ip").args(["netns", verb, self.containers[container].name()])).ok());
        }
    }

    pub(super) fn perform(&mut self, step: &RuleStep) {
        match step {
            RuleStep::Add { rule, at } => {
                self.hosts[*at].ok(&format!("policy {} {} {}", action(rule), subject(rule), target(rule.port)));
            }
            RuleStep::Remove { rule, at } => {
                let (host, meant) = (&self.hosts[*at], (action(rule), target(rule.port), subject(rule)));
                let all = listed_rules(host);
                let is_meant = |it: &&vxmesh::api::PolicyRule| {
                    (&*it.action.to_string(), &it.target, &it.subject) == (meant.0, &meant.1, &meant.2)
                };
                // Of a container's rules only one interface's is named.
                host.ok(&format!("policy rm {}", all.iter().find(is_meant).expect("the rule is listed").id));
            }
            RuleStep::Connect { container } => self.attach(*container, 1, ""),
            RuleStep::Disconnect { container } => {
                drop(self.hosts[host_of(*container)].ok(&format!("detach c{container}.back")))
            }
            RuleStep::RemoveService { service, at } => drop(self.hosts[*at].ok(&format!("service rm s{service}"))),
            RuleStep::Apply { services, rules, at } => {
                let mut text = "[networks.front]\n[networks.back]\n".to_owned();
                for service in services {
                    writeln!(text, "[services.s{service}]\nnetworks = ['front']").unwrap();
                }
                for rule in rules {
                    writeln!(
                        text,
                        "[[rules]]\nsubject = '{}'\n{} = '{}'",
                        subject(rule),
                        action(rule),
                        target(rule.port)
                    )
                    .unwrap();
                }
                let file = tempfile::NamedTempFile::new().unwrap();
                fs::write(file.path(), text).unwrap();
                self.hosts[*at].ok(&format!("apply --prune -f {}", file.path().display()));
            }
            RuleStep::PowerOff => {
                self.hosts[1].kill_9();
                self.hosts[1].ns.processes().into_iter().for_each(|pid| _ = kill(pid, Signal::SIGKILL));
                self.change_namespaces("del");
                support::cluster::wait_down(&self.hosts[0], &self.hosts[1]);
            }
            RuleStep::PowerOn { .. } => {
                self.hosts[1].restart();
                wait_members(&self.hosts.each_ref());
                wait_until("the containers are back", || self.containers.iter().all(|c| c.has_interface("eth0")));
            }
            RuleStep::Restore { connected } => self.restore(connected),
        }
    }

    fn restore(&mut self, connected: &BTreeSet<usize>) {
        let host = &mut self.hosts[1];
        host.terminate();
        fs::remove_dir_all(host.data_dir()).unwrap();
        copy_directory(self.backup.path(), &host.data_dir());
        host.restart();

        for container in (0..CONTAINERS).filter(|container| host_of(*container) == 1) {
            let netns = self.containers[container].name();
            for network in &NETWORKS[..=usize::from(connected.contains(&container))] {
                // The log may name only one of a container's two networks, since both problems have the same object.
                let advice = [format!(" {network},"), format!("`vxmesh detach c{container}`")];
                let advice = advice.each_ref().map(String::as_str);
                wait_until("status names the endpoint", || {
                    find(host.problems(), "endpoint_orphaned", &advice).is_some()
                });
                // Without the label, which must come back as the rules do.
                host.ok(&format!("attach {network} --netns {netns} --name c{container} --follow"));
            }
        }
        wait_members(&self.hosts.each_ref());
    }

    /// A socket in a path's container, which is not bound yet.
    pub(super) fn socket(&self, path: EgressPath, kind: Type) -> Socket {
        self.containers[path.container].enter(|| Socket::new(Domain::IPV4, kind, None)).unwrap()
    }

    /// A connection that has carried a byte in each direction.
    pub(super) fn connect(&self, path: EgressPath) -> io::Result<TcpStream> {
        // Only one interface has a default route, unless the container adds one. The interface may not exist yet.
        let (device, number) = (path.network, path.network + 1);
        let route = format!("ip route replace default via 10.{number}.0.1 dev eth{device} metric 999{number}");
        self.containers[path.container].try_run(&route);

        let socket = self.socket(path, Type::STREAM);
        bind(&socket, path)?;
        socket.connect_timeout(&server(path).into(), SHORT_WAIT)?;
        socket.set_read_timeout(Some(SHORT_WAIT))?;
        let stream = socket.into();
        echo(&stream).map(|()| stream)
    }
}

fn listed_rules(host: &Host) -> Vec<vxmesh::api::PolicyRule> {
    serde_json::from_str(&host.ok("policy ls --format json")).unwrap()
}

fn copy_directory(from: &Path, to: &Path) {
    let copied = Output::of(Command::new("cp").arg("-aT").args([from, to]));
    assert!(copied.ok(), "{}", copied.err);
}

/// Any program can choose its interface.
pub(super) fn bind(socket: &Socket, path: EgressPath) -> io::Result<()> {
    socket.bind_device(Some(format!("eth{}", path.network).as_bytes()))
}

pub(super) fn echo(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(b"x")?;
    if resumed(|| stream.read(&mut [0]))? == 1 { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

fn action(rule: &ModelRule) -> &'static str {
    if rule.allows { "allow" } else { "deny" }
}

fn subject(rule: &ModelRule) -> String {
    match rule.subject {
        RuleSubject::Container(container) => format!("container:c{container}"),
        RuleSubject::Label(label) => format!("team={label}"),
        RuleSubject::Service(service) => format!("service:s{service}"),
        RuleSubject::Network(network) => format!("network:{}", NETWORKS[network]),
    }
}
