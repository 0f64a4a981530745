//! The host's rules in DOCKER-USER hold for a container whose ports and egress vxmesh carries.

use support::engines::{self, Docker, Host, Underlay};
use support::wait_until;

use crate::swarm::eventually;

const ADMITTED: &str = "192.0.2.100";
const STRANGER: &str = "192.0.2.254";

/// Admits one client, by an ACCEPT in a nested chain, and keeps containers from one server.
const RULES: &str = "
iptables -N admitted
iptables -A admitted -s 192.0.2.100 -m comment --comment 'the office' -j ACCEPT
iptables -I DOCKER-USER -i eth0 -m conntrack --ctstate NEW -j DROP
iptables -I DOCKER-USER -i eth0 -j admitted
iptables -I DOCKER-USER -d 192.0.2.100 -j REJECT
";

const RUN_DB: &str = "docker run --detach --restart always --name db --network shop --label vxmesh.allow=any \
    --publish 5432:80 --publish 5353:53/udp busybox web";

/// Starts the daemon, creates the network `shop`, and gives the underlay a second address.
fn prepare(underlay: &Underlay, host: &Host, network_options: &str) {
    underlay.run(&format!("ip address add {ADMITTED}/24 dev br0"));
    host.start_vxmesh();
    host.run(&format!("vxmesh network create shop {network_options}"));
    eventually(host, "docker network inspect shop");
}

/// Whether a client gets an answer from the port of `db`.
fn reads(underlay: &Underlay, client: &str) -> bool {
    let server = if client.contains(':') { "[2001:db8::1]" } else { "192.0.2.1" };
    !underlay.run(&format!("curl -gs --max-time 1 --interface {client} http://{server}:5432 || true")).is_empty()
}

fn has_copy(host: &Host) -> bool {
    host.run("iptables -S; ip6tables -S").contains("VXMESH")
}

#[test]
fn a_label_opens_neither_a_port_nor_egress() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let host = Host::start(&underlay, 1);
    prepare(&underlay, &host, "");
    host.run(RULES);

    host.run(RUN_DB);
    assert!(has_copy(&host));
    wait_until("the admitted client reads", || reads(&underlay, ADMITTED));
    assert!(!reads(&underlay, STRANGER));
    host.run("curl --silent --fail http://192.0.2.1:5432");

    // The rule is for Docker's containers alone.
    host.run(&format!("docker exec db ping -c 1 -w 5 {STRANGER}"));
    host.refuses(&format!("docker exec db nc -w 5 {ADMITTED} 80"), "No route to host");
    host.refuses(&format!("vxmesh policy check db {ADMITTED}:80 >&2"), "-d 192.0.2.100/32 -j REJECT");
    host.run("ip netns add other; vxmesh attach shop --netns other");
    host.run(&format!("ip netns exec other busybox ping -c 1 -w 5 {ADMITTED}; busybox ping -c 1 -w 5 {ADMITTED}"));

    host.run("docker rm --force db");
    wait_until("the copy goes with the last port", || !has_copy(&host));
}

mod long {
    use super::*;
    use crate::beside_docker::RESOLVER;
    use crate::firewalls::{CONFINED, replace};

    fn can_run() -> Result<(), String> {
        let tools = ["iptables-legacy", "dig", "python3"];
        engines::can_run().and_then(|()| tools.into_iter().try_for_each(support::tool))
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_copy_follows_the_firewall_with_iptables_nft() {
        need!(can_run());
        let underlay = Underlay::new();
        follow_the_firewall(&underlay, &Host::start_with(&underlay, 1, Docker::Current));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_copy_follows_the_firewall_with_iptables_legacy_and_a_confined_daemon() {
        need!(can_run());
        let underlay = Underlay::new();
        let host = Host::without_engine(&underlay, 1);
        host.choose_docker();
        replace(&host, "vxmesh", CONFINED);
        for program in ["iptables", "ip6tables", "iptables-save", "iptables-restore", "ip6tables-restore"] {
            host.run(&format!("ln -s $(command -v xtables-legacy-multi) /run/bin/{program}"));
        }
        host.start_docker();
        host.run("tar -c -C /run/image . | docker import - busybox");
        follow_the_firewall(&underlay, &host);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn an_unreadable_table_closes_ports_only_while_the_chain_has_rules() {
        need!(engines::can_run().and_then(|()| support::tool("nft")));
        let underlay = Underlay::new();
        let host = Host::start_with(&underlay, 1, Docker::Current);
        prepare(&underlay, &host, "");
        host.run(RULES);
        // nftables refuses a copy that takes a level for each jump.
        host.run("for n in $(seq 20); do iptables -I DOCKER-USER -s 198.51.100.$n -j admitted; done");
        host.run(&RUN_DB.replace("busybox web", "busybox httpd -f -h /www"));
        wait_until("the admitted client reads", || reads(&underlay, ADMITTED));

        host.run("iptables -N other; nft add rule ip filter other ct state vmap '{ established : accept }'");
        host.wait_problem("docker_user_unchecked", &["incompatible"]);
        assert!(!reads(&underlay, STRANGER));

        host.run("iptables -F DOCKER-USER");
        wait_until("the copy is out of force", || reads(&underlay, STRANGER));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn egress_is_judged_as_from_the_containers_own_bridge_from_the_start() {
        need!(engines::can_run());
        let underlay = Underlay::new();
        let host = Host::start_with(&underlay, 1, Docker::Current);
        prepare(&underlay, &host, "");
        host.run("docker network create --subnet 172.30.0.0/24 project");
        host.run(&format!("iptables -I DOCKER-USER -s 172.30.0.0/24 -d {ADMITTED} -j REJECT"));

        let pings = format!("ping -c 20 -i 0.05 -w 5 {ADMITTED}; ping -c 1 -w 5 {STRANGER}; exec httpd -f");
        let allowlist = "--label vxmesh.allow=192.0.2.0/24";
        host.run(&format!("docker create --name db --network shop {allowlist} busybox sh -c '{pings}'"));
        host.run("docker network connect project db; docker start db");
        wait_until("both pings end", || host.run("docker logs db").matches("packets transmitted").count() == 2);
        let log = host.run("docker logs db");
        assert!(log.contains(" 0 packets received") && log.contains(" 1 packets received"), "{log}");

        // dockerd cannot tell the next daemon the addresses.
        host.kill_vxmesh();
        host.run("mv /run/docker.sock /run/hidden.sock");
        host.start_vxmesh();
        let exec = "docker --host unix:///run/hidden.sock exec db";
        host.run(&format!("{exec} ping -c 1 -w 5 {STRANGER}"));
        host.refuses(&format!("{exec} nc -w 5 {ADMITTED} 80"), "No route to host");
        host.run("mv /run/hidden.sock /run/docker.sock");
    }

    fn follow_the_firewall(underlay: &Underlay, host: &Host) {
        prepare(underlay, host, "--subnet 10.61.0.0/24 --subnet fd61::/64");
        host.run(RULES);
        host.run("iptables-save >/run/saved");
        host.run(&RUN_DB.replace("busybox web", "busybox httpd -f -h /www"));
        wait_until("the admitted client reads", || reads(underlay, ADMITTED));

        udp_and_ipv6_are_closed_too(underlay, host);
        an_accept_does_not_skip_input(underlay, host);
        edits_and_reloads_are_followed(underlay, host);
        a_port_stays_closed_without_its_copy(underlay, host);

        // A daemon that has stopped leaves the copy behind.
        host.run("docker rm --force db; vxmesh network rm shop");
        eventually(host, "! docker network inspect shop");
        host.stop_vxmesh();
        host.run("iptables -N VXMESH-INPUT || true; iptables -I INPUT -j VXMESH-INPUT; vxmesh uninstall docker");
        assert!(!has_copy(host));
    }

    fn udp_and_ipv6_are_closed_too(underlay: &Underlay, host: &Host) {
        let inside = "nsenter --net --target $(docker inspect --format '{{.State.Pid}}' db)";
        host.run(&format!("{inside} python3 -c '{RESOLVER}' 0.0.0.0 >/dev/null 2>&1 &"));
        let resolves = |client: &str| {
            let dig = format!("dig +short +noedns +tries=1 +time=1 -b {client} -p 5353 @192.0.2.1 example.org || true");
            underlay.run(&dig).contains("192.0.2.80")
        };
        wait_until("the admitted client gets an answer", || resolves(ADMITTED));
        assert!(!resolves(STRANGER));

        underlay.run("for n in 100 254; do ip address add 2001:db8::$n/64 dev br0 nodad; done");
        host.run("ip address add 2001:db8::1/64 dev eth0 nodad");
        wait_until("IPv6 has no rules yet", || reads(underlay, "2001:db8::254"));
        host.run("ip6tables -N DOCKER-USER || true; ip6tables -I FORWARD -j DOCKER-USER");
        host.run("ip6tables -I DOCKER-USER -i eth0 ! -s 2001:db8::100 -j REJECT");
        wait_until("the stranger is refused", || !reads(underlay, "2001:db8::254"));
        assert!(reads(underlay, "2001:db8::100"));
    }

    fn an_accept_does_not_skip_input(underlay: &Underlay, host: &Host) {
        host.run(&format!("iptables -A INPUT -s {ADMITTED} -j DROP"));
        assert!(!reads(underlay, ADMITTED));
        host.run(&format!("iptables -D INPUT -s {ADMITTED} -j DROP"));
    }

    fn edits_and_reloads_are_followed(underlay: &Underlay, host: &Host) {
        host.run(&format!("iptables -I admitted -s {STRANGER} -j ACCEPT"));
        wait_until("a new client is admitted", || reads(underlay, STRANGER));

        host.run("iptables-restore </run/saved");
        wait_until("the copy is back", || !reads(underlay, STRANGER));
        host.run("iptables -I INPUT -p tcp -j ACCEPT");
        wait_until("the copy is first again", || !reads(underlay, STRANGER));

        host.run("iptables -D FORWARD -j DOCKER-USER");
        wait_until("the chain is out of force", || reads(underlay, STRANGER));

        // As after an upgrade, the edge process has the port already.
        host.kill_vxmesh();
        host.run("iptables -I FORWARD -j DOCKER-USER");
        host.start_vxmesh();
        wait_until("the admitted client reads", || reads(underlay, ADMITTED));
        assert!(!reads(underlay, STRANGER));
        assert!(!host.has_problem("docker_user_missed", &[]));

        host.run("iptables -I DOCKER-USER -i eth0 -d 172.16.0.0/12 -j DROP");
        host.wait_problem("docker_user_missed", &["172.16.0.0/12"]);
        host.run("iptables -I DOCKER-USER -m length --length 1000 -j DROP");
        host.wait_problem("docker_user_egress_missed", &["--length 1000"]);
        host.run("iptables -D DOCKER-USER 1; iptables -D DOCKER-USER 1");
    }

    fn a_port_stays_closed_without_its_copy(underlay: &Underlay, host: &Host) {
        host.run("docker kill db");
        wait_until("the copy goes with the last port", || !has_copy(host));
        host.run("mv /run/bin/iptables-restore /run/iptables-restore || true");
        replace(host, "iptables-restore", "#!/bin/sh\necho no memory >&2; exit 1\n");

        host.run("docker start db");
        host.wait_problem("port_closed", &["5432/tcp", "no memory"]);
        assert!(!reads(underlay, STRANGER));

        host.run("rm /run/bin/iptables-restore; mv /run/iptables-restore /run/bin/ || true");
        wait_until("the admitted client reads", || reads(underlay, ADMITTED));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_port_is_closed_from_the_boot_on() {
        need!(engines::can_run());
        let underlay = Underlay::new();
        let mut host = Host::start(&underlay, 1);
        prepare(&underlay, &host, "");
        host.run(RUN_DB);

        host.reboot();
        host.run(&format!("iptables -N DOCKER-USER\n{RULES}"));
        host.start_vxmesh();
        host.run("setsid dockerd >>/var/log/dockerd.log 2>&1 &");

        wait_until("the admitted client reads", || {
            assert!(!reads(&underlay, STRANGER));
            reads(&underlay, ADMITTED)
        });
        assert!(!reads(&underlay, STRANGER));
    }
}
