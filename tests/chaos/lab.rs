//! The namespaces and daemons, and what each operation does to them.
//!
//! | place | addresses |
//! | --- | --- |
//! | host `h` | 10.99.0.`h+1` and fd99::`h+1`; ten more after a change of address |
//! | the LAN's machine | 10.99.0.100, fd99::64 |
//! | the foreign bridge of each host | 172.17.0.0/24, fd17::/64 |
//! | network `n` | 10.`n+1`.0.0/24, fd0`n+1`::/64; its second subnet is 10.`n+1`.1.0/24 |

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, SystemTime};

use serde_json::Value;
use vxmesh::api;

use crate::keys::DaemonKeys;
use crate::model::{
    CONTAINERS, ChaosModel, ChaosParty, DISK_HOST, ENGINE_HOST, HOSTS, InjectedFault, ModelContainer, ModelPortMode,
    NETWORKS, PathTarget, PublishedPortOwner, Stall, TrafficPath,
};
use crate::operations::{ChaosOperation, ChaosScript, RestartKind};
use support::cluster::wait_settled;
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{Family, UNDERLAY};
use support::mock_docker::MockDocker;
use support::netns::Netns;
use support::profile::{BootedProfile, HostProfile, HostTrait};
use support::slow_disk::Disk;
use support::{CONVERGENCE_WAIT, holds_within, wait_until};

/// Where every party's server listens.
pub(crate) const SERVER_PORT: u16 = 7000;
/// The network and the name of the container that ends while the disk hangs. The model knows neither.
pub(crate) const SHORT_LIVED: &str = "short-lived";
const DATA_PORT: u16 = 4789;
/// The servers' port, the second gossip port, and all that [`published_port`] returns.
const OPEN_PORTS: &str = "7000, 7947, 8000-8199";
const LAN_HOST_NUMBER: u8 = 100;
const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

pub(crate) struct ChaosLab {
    pub(crate) hosts: [Host; HOSTS],
    profiles: Vec<BootedProfile>,
    /// The last byte of each host's addresses.
    numbers: [u8; HOSTS],
    bridged: [Netns; HOSTS],
    containers: [Netns; CONTAINERS],
    lan: Netns,
    fabric: Fabric,
    disk: Disk,
    docker: MockDocker,
    /// The addresses of containers and virtual IPs. Those of removed ones stay until they are given again.
    addresses: BTreeMap<IpAddr, PathTarget>,
}

impl ChaosLab {
    pub(crate) fn new(script: &ChaosScript) -> ChaosLab {
        let fabric = Fabric::new();
        let (disk, docker) = (Disk::new(), MockDocker::new());
        let lan = plug(&fabric, LAN_HOST_NUMBER);
        let numbers = std::array::from_fn(port_number);
        let bridged = std::array::from_fn(|_| Netns::new("bridged"));
        let mut profiles = Vec::new();
        let hosts: [Host; HOSTS] = std::array::from_fn(|host| {
            let ns = plug(&fabric, numbers[host]);
            for family in FAMILIES {
                add_default_route(&ns, family);
            }
            add_foreign_bridge(&ns, &bridged[host]);
            let booted = BootedProfile::boot(HostProfile::new(script.traits[host].clone(), OPEN_PORTS), &ns);

            let arguments = arguments(host, script.workers[host], DaemonKeys::default(), &disk, &docker);
            let arguments = Vec::from_iter(arguments.iter().map(String::as_str));
            let (vtep, data_dir) = (Fabric::vtep(numbers[host]), booted.profile.data_dir());
            let started = Host::start_program(&booted.program(), ns, vtep, &arguments, Some(&data_dir));
            booted.daemon_has_started();
            profiles.push(booted);
            started
        });
        hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
        wait_settled(&hosts.each_ref());
        let containers = std::array::from_fn(|c| Netns::new(&format!("c{c}")));
        let addresses = BTreeMap::new();
        let lab = ChaosLab { hosts, profiles, numbers, bridged, containers, lan, fabric, disk, docker, addresses };
        (0..NETWORKS.len()).for_each(|network| lab.create_network(network));
        lab.command(DISK_HOST, &format!("network create {SHORT_LIVED} --subnet 10.9.0.0/24 --internal"));
        lab
    }

    pub(crate) fn namespace(&self, party: ChaosParty) -> &Netns {
        match party {
            ChaosParty::Container(container) => &self.containers[container],
            ChaosParty::Host(host) => &self.hosts[host].ns,
            ChaosParty::Bridged(host) => &self.bridged[host],
            ChaosParty::Lan => &self.lan,
        }
    }

    /// What a path's client calls. `None` if the target has no address of the family.
    pub(crate) fn destination(&self, way: &TrafficPath) -> Option<SocketAddr> {
        let ip = match (way.called_host(), way.to) {
            (Some(host), _) => way.family.vtep(self.numbers[host]),
            (None, PathTarget::Direct(ChaosParty::Lan)) => way.family.vtep(LAN_HOST_NUMBER),
            (None, target) => {
                let is_v6 = way.family == Family::V6;
                *self.addresses.iter().find(|(ip, t)| **t == target && ip.is_ipv6() == is_v6)?.0
            }
        };
        Some(match way.to {
            PathTarget::Port { owner, .. } => SocketAddr::new(ip, published_port(owner)),
            _ => SocketAddr::new(ip, SERVER_PORT),
        })
    }

    /// When a host's daemon has last saved its flows.
    pub(crate) fn flows_saved(&self, host: usize) -> Option<SystemTime> {
        fs::metadata(self.profiles[host].data_dir_from_outside().join("flows")).ok()?.modified().ok()
    }

    /// `model` has the operation already.
    pub(crate) fn perform(&mut self, operation: ChaosOperation, model: &ChaosModel) {
        match operation {
            ChaosOperation::Attach { container, place } => {
                self.attach(container, place);
                self.route_from_lan(model);
            }
            ChaosOperation::Detach { container, at } => {
                self.command(at, &format!("detach c{container} --drain 0"));
            }
            ChaosOperation::CreateService { service, network, at } => {
                self.create_service(service, network, at);
            }
            ChaosOperation::RemoveService { service, at } => {
                self.command(at, &format!("service rm s{service}"));
            }
            ChaosOperation::SetScheduler { service, scheduler, at } => {
                self.command(at, &format!("service update s{service} --scheduler {scheduler}"));
            }
            ChaosOperation::Publish { service, mode, at } => {
                let ports = publish("--publish-add", PublishedPortOwner::Service(service), mode);
                self.command(at, &format!("service update s{service} {ports}"));
            }
            ChaosOperation::Unpublish { service, at } => {
                let ports = format!("--publish-rm {SERVER_PORT}/tcp --publish-rm {SERVER_PORT}/udp");
                self.command(at, &format!("service update s{service} {ports}"));
            }
            ChaosOperation::AddSubnet { network, at } => {
                let (name, n) = (NETWORKS[network].name, network + 1);
                self.command(at, &format!("network update {name} --subnet 10.{n}.1.0/24"));
            }
            ChaosOperation::Deny { container, protocol, at } => {
                self.command(at, &format!("policy deny c{container} any/{protocol:?}"));
            }
            ChaosOperation::RemoveRules { container, at } => self.command(at, &format!("policy rm c{container} --all")),
            ChaosOperation::Restart { host, how, workers, keys } => self.restart(host, how, workers, keys),
            ChaosOperation::ChangeAddress { host } => {
                self.change_address(host);
                self.route_from_lan(model);
            }
            ChaosOperation::CutBriefly { host } => self.cut_briefly(host),
            ChaosOperation::Break { fault, .. } => self.begin(fault),
            ChaosOperation::Heal { fault: InjectedFault::Stopped(host) } => self.start(host),
            ChaosOperation::Heal { .. } => self.fabric.heal(),
            ChaosOperation::Hang { stall: Stall::Disk } => self.hang_disk(),
            ChaosOperation::Hang { stall: Stall::Engine } => self.docker.set_stopped(true),
            ChaosOperation::Resume { stall, once_named } => self.resume(stall, once_named),
        }
    }

    /// Cuts a host off until another one counts it as down.
    fn cut_briefly(&mut self, host: usize) {
        self.begin(InjectedFault::Isolated(host));
        let observer = &self.hosts[(host + 1) % HOSTS];
        let is_noticed = || observer.nodes().iter().any(|node| matches!(node.state, api::NodeState::Down { .. }));
        assert!(holds_within(CONVERGENCE_WAIT, is_noticed), "h{host} does not count as down");
        self.fabric.heal();
    }

    /// The release of the container's endpoint then waits for the disk.
    fn hang_disk(&self) {
        let container = Netns::new(SHORT_LIVED);
        self.command(DISK_HOST, &format!("attach {SHORT_LIVED} --netns {} --name {SHORT_LIVED}", container.name()));
        self.disk.hold();
        drop(container);
        self.disk.wait_reached();
    }

    fn resume(&self, stall: Stall, once_named: bool) {
        let host = if stall == Stall::Disk { DISK_HOST } else { ENGINE_HOST };
        let is_named = || self.hosts[host].status().problems.iter().any(|problem| stall.explains(host, &problem.kind));
        assert!(!once_named || holds_within(CONVERGENCE_WAIT, is_named), "h{host} does not name the stall");
        match stall {
            Stall::Disk => self.disk.release(),
            Stall::Engine => self.docker.set_stopped(false),
        }
    }

    /// Repeats a refused command: on a busy machine, the host that it needs may count as down for a moment.
    fn command(&self, at: usize, line: &str) {
        let mut error = String::new();
        let done = holds_within(CONVERGENCE_WAIT, || {
            let output = self.hosts[at].try_line(line);
            if !output.ok() && output.err != error {
                println!("       h{at}: vxmesh {line}: {}", output.err.trim());
                error.clone_from(&output.err);
            }
            output.ok()
        });
        assert!(done, "h{at}: vxmesh {line}: {error}");
    }

    fn create_network(&self, network: usize) {
        let (kind, n) = (&NETWORKS[network], network + 1);
        let mut line = format!("network create {} --subnet 10.{n}.0.0/24", kind.name);
        if kind.has_ipv6 {
            line += &format!(" --subnet fd0{n}::/64");
        }
        if kind.is_encrypted {
            line += " --opt encrypted";
        }
        if kind.is_internal {
            line += " --internal";
        }
        self.command(0, &line);
    }

    fn attach(&mut self, container: usize, place: ModelContainer) {
        let (network, ns) = (NETWORKS[place.network].name, self.containers[container].name());
        let mut line = format!("attach {network} --netns {ns} --name c{container}");
        if place.in_second_subnet {
            line += &format!(" --ip 10.{}.1.{}", place.network + 1, 100 + container);
        }
        if let Some(service) = place.service {
            line += &format!(" --service s{service}");
        }
        if place.publishes {
            line += &publish("--publish", PublishedPortOwner::Container(container), ModelPortMode::Ingress);
        }
        self.command(place.host, &line);
        let endpoint = self.hosts[place.host].endpoint(&format!("c{container}"));
        let addresses = endpoint.addresses.iter().map(|net| net.addr()).collect();
        self.note(PathTarget::Direct(ChaosParty::Container(container)), addresses);
    }

    fn create_service(&mut self, service: usize, network: usize, at: usize) {
        let network = NETWORKS[network].name;
        self.command(at, &format!("service create s{service} --network {network}"));
        let answer = self.hosts[at].api("GET", &format!("/v1/services/s{service}"), &Value::Null);
        let mut shown: api::Service = serde_json::from_value(answer.body).unwrap();
        self.note(PathTarget::Vip(service), shown.networks.remove(0).vips);
    }

    fn note(&mut self, target: PathTarget, addresses: Vec<IpAddr>) {
        assert!(!addresses.is_empty(), "{target:?} has no address");
        self.addresses.retain(|_, holder| *holder != target);
        self.addresses.extend(addresses.into_iter().map(|ip| (ip, target)));
    }

    /// Gives the LAN's machine its best chance: a route to each address by a host that has the network.
    fn route_from_lan(&self, model: &ChaosModel) {
        let routes = self.addresses.iter().filter_map(|(ip, target)| {
            let container = match *target {
                PathTarget::Direct(container) => container,
                PathTarget::Vip(service) => *model.backends(service).first()?,
                PathTarget::Port { .. } => return None,
            };
            let family = FAMILIES[usize::from(ip.is_ipv6())];
            let via = family.vtep(self.numbers[model.host_of(container)?]);
            Some(format!("route replace {ip} via {via}\n"))
        });
        run_script(&self.lan, "ip -batch", &String::from_iter(routes));
    }

    fn restart(&mut self, host: usize, how: RestartKind, workers: u8, keys: DaemonKeys) {
        let daemon = &mut self.hosts[host];
        daemon.arguments = arguments(host, workers, keys, &self.disk, &self.docker);
        match how {
            RestartKind::Kill9 => daemon.kill_9(),
            _ => assert!(daemon.terminate().success()),
        }
        match how {
            RestartKind::FailedStart => fail_to_start(daemon, keys.gossip_port()),
            RestartKind::KilledStart { after_ms } => {
                daemon.start_again();
                std::thread::sleep(Duration::from_millis(after_ms));
                daemon.kill_9();
            }
            RestartKind::Orderly | RestartKind::Kill9 => {}
        }
        self.start(host);
    }

    fn start(&mut self, host: usize) {
        self.hosts[host].restart();
        self.profiles[host].daemon_has_started();
    }

    fn change_address(&mut self, host: usize) {
        let (old, first) = (self.numbers[host], port_number(host));
        let new = if old == first { first + 10 } else { first };
        let ns = &self.hosts[host].ns;
        let profile = &self.profiles[host].profile;
        for family in FAMILIES {
            if family == Family::V6 && profile.has(HostTrait::Ipv6Disabled) {
                continue;
            }
            ns.ip(&format!("addr del {}/{} dev {UNDERLAY}", family.vtep(old), family.prefix()));
            ns.address(&format!("{}/{}", family.vtep(new), family.prefix()), UNDERLAY);
            if !profile.has(HostTrait::NoDefaultRoute) {
                add_default_route(ns, family);
            }
        }
        self.numbers[host] = new;
    }

    fn begin(&mut self, fault: InjectedFault) {
        match fault {
            InjectedFault::Stopped(host) => assert!(self.hosts[host].terminate().success()),
            InjectedFault::Isolated(host) => self.fabric.cut(&[port_number(host)]),
            InjectedFault::DataPortClosed { from, to } => {
                self.fabric.close_udp(DATA_PORT, Some((port_number(from), port_number(to))));
            }
            InjectedFault::ControlPortClosed => self.fabric.close_control(),
            InjectedFault::ControlTcpClosed => self.fabric.without_calls(),
            InjectedFault::DataLoss { from, to, percent } => {
                self.fabric.lose_data(percent, port_number(from), port_number(to));
            }
        }
    }
}

/// The number of a host's port at the fabric, and of its first address.
fn port_number(host: usize) -> u8 {
    host as u8 + 1
}

fn published_port(owner: PublishedPortOwner) -> u16 {
    match owner {
        PublishedPortOwner::Service(service) => 8000 + service as u16,
        PublishedPortOwner::Container(container) => 8100 + container as u16,
    }
}

/// The options that publish an owner's port for TCP and UDP.
fn publish(option: &str, owner: PublishedPortOwner, mode: ModelPortMode) -> String {
    let mode = if mode == ModelPortMode::Host { "mode=host," } else { "" };
    let ports = format!("published={},target={SERVER_PORT}", published_port(owner));
    format!(" {option} {mode}{ports},protocol=tcp {option} {mode}{ports},protocol=udp")
}

fn arguments(host: usize, workers: u8, keys: DaemonKeys, disk: &Disk, docker: &MockDocker) -> Vec<String> {
    // With Docker, the default ports are others.
    let keys = format!("--data-port {DATA_PORT} {}", keys.flags());
    let line = format!("--name h{host} --advertise {UNDERLAY} --workers {workers} {keys}");
    let mut arguments = Vec::from_iter(line.split(' ').map(str::to_owned));
    arguments.extend(disk.arguments().into_iter().filter(|_| host == DISK_HOST));
    arguments.extend((host == ENGINE_HOST).then(|| docker.argument()));
    arguments
}

fn plug(fabric: &Fabric, number: u8) -> Netns {
    let ns = fabric.plug(number);
    ns.address(&format!("{}/64", Family::V6.vtep(number)), UNDERLAY);
    ns
}

fn add_default_route(host: &Netns, family: Family) {
    host.ip(&format!("route replace default via {}", family.vtep(LAN_HOST_NUMBER)));
}

/// Does to a host what Docker does: the host forwards, and masquerades for a bridge with a container.
fn add_foreign_bridge(host: &Netns, container: &Netns) {
    host.enter(|| {
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
        fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1").unwrap();
        // Until duplicate address detection has ended, the host cannot solicit neighbours for forwarded packets.
        fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "0").unwrap();
    });
    let bridge = format!(
        "link add docker0 type bridge
         link add veth0 type veth peer name eth0 netns {}
         link set veth0 master docker0 up
         link set docker0 up
         addr add 172.17.0.1/24 dev docker0
         addr add fd17::1/64 dev docker0 nodad\n",
        container.name()
    );
    run_script(host, "ip -batch", &bridge);
    let interface = "link set eth0 up
         addr add 172.17.0.2/24 dev eth0
         addr add fd17::2/64 dev eth0 nodad
         route add default via 172.17.0.1
         route add default via fd17::1\n";
    run_script(container, "ip -batch", interface);
    let masquerade = r#"table inet docker {
        chain postrouting {
            type nat hook postrouting priority 100
            iifname "docker0" oifname != "docker0" masquerade
        }
    }
    "#;
    run_script(host, "nft -f", masquerade);
}

fn run_script(ns: &Netns, program: &str, script: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), script).unwrap();
    ns.run(&format!("{program} {}", file.path().display()));
}

fn fail_to_start(host: &mut Host, control_port: u16) {
    let other_program = host.ns.bind(|| UdpSocket::bind(("0.0.0.0", control_port)));
    host.start_again();
    wait_until("the start fails", || host.has_ended());
    drop(other_program);
    // A process that another test is just starting may still have a copy of the socket.
    let holders = format!("ss -Hlun sport = :{control_port}");
    wait_until("the control port is free", || host.ns.run(&holders).is_empty());
}
