//! Names in Docker's containers, with both of Docker's firewall backends.

use std::fs;

use support::engines::{self, Host, Underlay};
use support::wait_until;

/// Stands in for iptables, so that an earlier dockerd lays its resolver's rules as Docker 29 does with
/// `"firewall-backend": "nftables"`.
const AS_DOCKER_29: &str = r#"#!/bin/sh
add() {
    nft "add table ip docker-dns
        add chain ip docker-dns $1 { type nat hook $2; }
        add rule ip docker-dns $1 $3"
}
case "$*" in
*127.0.0.11*NAT*)
    while [ "$1" != -p ]; do shift; done
    case $6 in
    DNAT) add dns-dnat 'output priority -100' "ip daddr 127.0.0.11 $2 dport $4 counter dnat to $8" ;;
    SNAT) add dns-snat 'postrouting priority 100' "ip saddr 127.0.0.11 $2 sport $4 counter snat to $8" ;;
    esac ;;
*DOCKER_OUTPUT* | *DOCKER_POSTROUTING*) ;;
*) PATH=${PATH#/run/bin:} exec iptables "$@" ;;
esac
"#;

/// Stands in for iptables-legacy before 1.8.6, whose lock cannot be moved, and only root can open.
const FOR_ROOT_ONLY: &str = r#"#!/bin/sh
[ "$(id -u)" = 0 ] || { echo "Fatal: can't open lock file /run/xtables.lock: Permission denied" >&2; exit 4; }
unset XTABLES_LOCKFILE
exec iptables-legacy "$@"
"#;

/// Stands in for iptables-legacy, and logs each call.
const LOGGING: &str = r#"#!/bin/sh
echo "$*" >>/run/iptables-calls
exec iptables-legacy "$@"
"#;

pub(crate) const CONFINED: &str =
    concat!("#!/bin/sh\nVXMESH_USER=nobody exec '", env!("CARGO_BIN_EXE_vxmesh"), "' \"$@\"\n");

/// Runs vxmesh where it finds no programs.
const WITHOUT_PROGRAMS: &str = concat!("#!/bin/sh\nPATH=/nowhere exec '", env!("CARGO_BIN_EXE_vxmesh"), "' \"$@\"\n");

#[test]
fn names_are_found_beside_rules_of_iptables_which_a_restart_leaves_alone() {
    need!(engines::can_run().and_then(|()| ["iptables-legacy", "dig"].into_iter().try_for_each(support::tool)));
    let host = exercise(|host| replace(host, "iptables", LOGGING));

    // One rule for UDP and one for TCP, at the container's start.
    let inserted = host.run("grep -e '-I OUTPUT ! -s 127.0.0.11' /run/iptables-calls");
    assert_eq!(inserted.lines().count(), 2, "{inserted}");
}

#[test]
fn a_confined_daemon_serves_names_with_an_iptables_that_only_root_can_run() {
    need!(engines::can_run().and_then(|()| ["iptables-legacy", "dig"].into_iter().try_for_each(support::tool)));
    exercise(|host| {
        replace(host, "vxmesh", CONFINED);
        replace(host, "iptables", FOR_ROOT_ONLY);
    });
}

#[test]
fn names_are_found_beside_rules_of_nftables_without_any_program() {
    need!(engines::can_run().and_then(|()| ["nft", "dig"].into_iter().try_for_each(support::tool)));
    let host = exercise(|host| {
        replace(host, "vxmesh", WITHOUT_PROGRAMS);
        if host.run("dockerd --help").contains("--firewall-backend") {
            host.run(r#"sed -i 's/^{/{"firewall-backend": "nftables", /' /etc/docker/daemon.json"#);
            host.run("sysctl -qw net.ipv4.ip_forward=1");
        } else {
            replace(host, "iptables", AS_DOCKER_29);
        }
    });
    let inside = "nsenter --net --target $(docker inspect --format '{{.State.Pid}}' box)";
    host.run(&format!("{inside} nft list table ip docker-dns"));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn names_are_found_beside_rules_of_iptables_nft_without_any_program() {
        need!(engines::can_run().and_then(|()| ["iptables-nft", "dig"].into_iter().try_for_each(support::tool)));
        exercise(|host| {
            replace(host, "vxmesh", WITHOUT_PROGRAMS);
            replace(host, "iptables", "#!/bin/sh\nexec iptables-nft \"$@\"\n");
        });
    }
}

/// Puts a script in the place of a program.
pub(crate) fn replace(host: &Host, program: &str, script: &str) {
    // The kernel does not run a file that a child of another test has inherited open.
    fs::write(host.file("/run/script"), script).unwrap();
    host.run(&format!("install /run/script /run/bin/{program}"));
}

/// Only vxmesh knows the name `far`, and only Docker knows `near`. Returns Docker's host.
fn exercise(prepare: impl Fn(&Host)) -> Host {
    let underlay = Underlay::new();
    let [a, b] = [1, 2].map(|number| Host::without_engine(&underlay, number));
    a.choose_docker();
    prepare(&a);
    a.start_docker();
    a.run("tar -c -C /run/image . | docker import - busybox");
    a.start_vxmesh();
    b.start_vxmesh();
    let token = a.run("vxmesh cluster token --quiet");
    b.run(&format!("vxmesh cluster join --token {token} {}:7947", a.address()));
    b.run("vxmesh network create blue; ip netns add far; vxmesh attach blue --netns far");
    let eventually = |script: &str| wait_until(script, || a.try_run(script).status.success());
    let finds = |name| eventually(&format!("docker exec box ping -c 1 -w 5 {name}"));
    eventually("docker network inspect blue");
    a.run("docker run --detach --name box --network blue busybox sleep 1000");
    finds("far");
    a.run("docker network create own; docker network connect --alias near own box");
    finds("near");
    let finds_over_tcp = |name| {
        let inside = "nsenter --net --target $(docker inspect --format '{{.State.Pid}}' box)";
        eventually(&format!("{inside} dig +short +tcp @127.0.0.11 {name} | grep -x '[0-9.]*'"));
    };
    ["far", "near"].into_iter().for_each(finds_over_tcp);
    a.kill_vxmesh();
    a.start_vxmesh();
    finds("far");
    finds("near");
    finds_over_tcp("far");
    a.run("docker network disconnect blue box");
    wait_until("the container has left", || !a.run("vxmesh endpoint ls").contains("box"));
    finds("near");
    finds_over_tcp("near");
    a
}
