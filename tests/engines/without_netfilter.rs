//! Names in Docker's containers on a kernel without netfilter, where Docker's own resolver gets no query. A seccomp
//! filter hides netfilter here; `tests/machine` has kernels that lack it.

use std::fs::File;
use std::net::TcpListener;

use support::engines::{self, Docker, Host, Underlay};
use support::wait_until;
use support::zone_server::ZoneServer;

use crate::firewalls::replace;
use crate::policy_names::within;
use crate::swarm::eventually;

const RUN: &str = "docker run --detach --stop-signal KILL --network job";

/// Stands in for an iptables-legacy whose lock another program holds while /run/locked exists, but only for vxmesh.
const LOCKED_FOR_VXMESH: &str = r#"#!/bin/sh
if [ -e /run/locked ] && [ "$1 $2" = "--wait 10" ]; then
    echo "Another app is currently holding the xtables lock." >&2
    exit 4
fi
exec iptables-legacy "$@"
"#;

/// A host with the network `job`, and the sites a.test and other.test.
struct Lab {
    host: Host,
    zone: ZoneServer,
    _site: TcpListener,
}

impl Lab {
    fn on(underlay: &Underlay, host: Host) -> Lab {
        underlay.run("ip route add local 203.0.113.0/24 dev lo");
        let site = within(underlay.namespace(), || TcpListener::bind("0.0.0.0:80").unwrap());
        // dockerd asks a resolver at a loopback address from the host's namespace, where no rule applies.
        host.run("echo 'nameserver 127.0.0.1' >/etc/resolv.conf");
        let zone = within(host.namespace(), ZoneServer::start);
        zone.set("a.test", &["203.0.113.5"]);
        zone.set("other.test", &["203.0.113.6"]);

        host.start_vxmesh();
        host.run("docker network create -d vxmesh --ipam-driver vxmesh job");
        Lab { host, zone, _site: site }
    }

    /// Whether the very first command of a new container connects to port 80 of `name`.
    fn connects_at_once(&self, options: &str, name: &str) -> bool {
        let run = format!("docker run --rm --network job {options} busybox nc -w 20 {name} 80 -e true");
        self.host.try_run(&run).status.success()
    }

    fn pid(&self, container: &str) -> String {
        self.host.run(&format!("docker inspect --format '{{{{.State.Pid}}}}' {container}"))
    }

    fn inside(&self, container: &str, command: &str) -> String {
        format!("nsenter --net --target {} {command}", self.pid(container))
    }

    /// The addresses that a container gets for a question of dig.
    fn dig(&self, container: &str, question: &str) -> String {
        let dig = format!("dig +short +tries=1 +time=5 @127.0.0.11 {question} | grep '^[0-9]' || true");
        self.host.run(&self.inside(container, &dig))
    }

    /// Asks for a forbidden name at the ports of dockerd's resolver.
    fn assert_no_way_to_dockerd(&self, container: &str) {
        for (protocol, option) in [("udp", "+notcp"), ("tcp", "+tcp")] {
            let ss = format!("ss --{protocol} -Hlnp | grep dockerd | grep -o '11:[0-9]*' || true");
            let ports = self.host.run(&self.inside(container, &ss));
            // The current dockerd closes the sockets of a resolver that could not start, sooner or later.
            assert!(!ports.is_empty() || self.host.current_docker().is_some(), "dockerd has no port for {protocol}");
            for port in ports.lines() {
                self.assert_is_not_asked_upstream(container, &format!("+time=1 {option} -p {}", &port[3..]));
            }
        }
    }

    fn assert_no_way_around_the_allowlist(&self, container: &str) {
        self.assert_no_way_to_dockerd(container);
        self.assert_is_not_asked_upstream(container, "+notcp");
        self.assert_is_not_asked_upstream(container, "+tcp");
    }

    fn assert_is_not_asked_upstream(&self, container: &str, how: &str) {
        assert_eq!(self.dig(container, &format!("{how} secret.test")), "");
        assert!(!self.zone.asked().iter().any(|name| name.contains("secret")), "{how}: {:?}", self.zone.asked());
    }
}

fn can_run() -> Result<(), String> {
    engines::can_run().and_then(|()| ["dig", "ss"].into_iter().try_for_each(support::tool))
}

fn containers_get_all_their_names(docker: Docker) {
    let underlay = Underlay::new();
    let lab = Lab::on(&underlay, Host::start_without_netfilter(&underlay, 1, docker));
    let host = &lab.host;
    host.run(&format!("{RUN} --name db --network-alias store busybox web"));
    eventually(host, "docker exec db get store | grep .");

    // A container's first lookup works.
    assert!(lab.connects_at_once("", "db"));
    assert!(lab.connects_at_once("--link db:linked", "linked"));
    assert!(lab.connects_at_once("", "other.test"));
    assert!(lab.connects_at_once("--label vxmesh.allow=a.test", "a.test"));

    // Its own resolver is asked from within it, and the host's is not asked in its place.
    // That also holds while dockerd takes longer to describe it than the first queries wait.
    host.delay_starts();
    assert!(!lab.connects_at_once("--dns 127.0.0.1 --env DESCRIPTION_DELAY=4", "private.test"));
    host.run("docker network create -d vxmesh --ipam-driver vxmesh --internal closed");
    host.run("docker run --detach --name own --network closed --dns 127.0.0.1 busybox sleep 1000");
    let namespace = File::open(host.file(&format!("/proc/{}/ns/net", lab.pid("own")))).unwrap();
    let own_zone = within(namespace, ZoneServer::start);
    own_zone.set("private.test", &["203.0.113.7"]);
    assert_eq!(["", "+tcp"].map(|how| lab.dig("own", &format!("{how} private.test"))), ["203.0.113.7"; 2]);
    assert!(!lab.zone.asked().iter().any(|name| name.contains("private")), "{:?}", lab.zone.asked());

    // Without one, an internal network has no outside names.
    host.run("! docker run --rm --network closed busybox nslookup secret.test");

    // An allowlist leaves Docker's API open, and holds across a restart of the daemon.
    let labels = "--label vxmesh.allow=a.test --label vxmesh.docker-api=read-only";
    host.run(&format!("{RUN} --name jailed {labels} busybox sleep 1000"));
    eventually(host, &lab.inside("jailed", "curl --silent --fail http://127.0.0.11:2375/containers/json"));
    lab.assert_no_way_around_the_allowlist("jailed");
    host.kill_vxmesh();
    lab.assert_no_way_to_dockerd("jailed");
    host.start_vxmesh();
    assert_eq!(lab.dig("jailed", "a.test"), "203.0.113.5");
    assert_eq!(lab.dig("own", "private.test"), "203.0.113.7");
    lab.assert_no_way_around_the_allowlist("jailed");

    eventually(host, "vxmesh status | head -n 1 | grep -x ok");
    let doctor = host.run("vxmesh doctor");
    assert!(doctor.starts_with("vxmesh works here") && doctor.contains("--iptables=false"), "{doctor}");
}

#[test]
fn with_docker_20_whose_resolver_runs_all_the_same() {
    need!(can_run());
    containers_get_all_their_names(Docker::Oldest);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn with_the_current_docker() {
        need!(can_run());
        containers_get_all_their_names(Docker::Current);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn nat_that_fails_for_a_moment_is_no_kernel_without_nat() {
        need!(can_run().and_then(|()| support::tool("iptables-legacy")));
        let underlay = Underlay::new();
        let host = Host::without_engine(&underlay, 1);
        host.choose_docker();
        replace(&host, "iptables", LOCKED_FOR_VXMESH);
        host.start_docker();
        host.run("tar -c -C /run/image . | docker import - busybox");
        host.run("touch /run/locked");
        let lab = Lab::on(&underlay, host);
        let host = &lab.host;

        host.run(&format!("{RUN} --name jailed --label vxmesh.allow=a.test busybox sleep 1000"));
        assert_eq!(lab.dig("jailed", "a.test"), "203.0.113.5");
        lab.assert_no_way_around_the_allowlist("jailed");

        host.run("docker network create -d vxmesh --ipam-driver vxmesh open");
        host.run("docker run --detach --name plain --network open busybox sleep 1000");
        host.wait_problem("dns_missing", &["plain", "xtables lock"]);
        assert!(host.run("vxmesh doctor").starts_with("vxmesh does not work here"));

        host.run("rm /run/locked");
        wait_until("the container has our DNS", || !host.has_problem("dns_missing", &[]));
        assert!(host.run(&lab.inside("plain", "iptables -t nat -S OUTPUT")).contains("! -s 127.0.0.11"));
        assert_eq!(lab.dig("plain", "other.test"), "203.0.113.6");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_host_without_the_programs_of_netfilter_has_names_too() {
        need!(can_run());
        let underlay = Underlay::new();
        let host = Host::start(&underlay, 1);
        host.stop_docker();
        host.run("nft flush ruleset");
        // The directory gets an overlay, so that this machine keeps the programs.
        host.run("mkdir /run/upper /run/work");
        host.run("mount -t overlay -o lowerdir=/usr/sbin,upperdir=/run/upper,workdir=/run/work none /usr/sbin");
        host.run("rm -f /usr/sbin/iptables /usr/sbin/nft");
        host.run(r#"sed -i 's/^{/{"iptables": false, "bridge": "none", /' /etc/docker/daemon.json"#);
        host.start_docker();

        let lab = Lab::on(&underlay, host);
        assert!(lab.connects_at_once("", "other.test"));
    }
}
