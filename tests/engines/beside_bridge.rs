//! Rules of a container that is also on one of Docker's bridges: the ways around them, and what must stay as it is.
//! `rules_hold` has the ordinary cases.

use support::engines::{self, Docker, Host, Underlay};
use support::wait_until;

use crate::swarm::eventually;

const ALLOWED: &str = "192.0.2.9:81";
const FORBIDDEN: &str = "192.0.2.9:82";
const ABUSERS: [&str; 2] = ["192.0.2.66", "2001:db8::66"];
const VISITORS: [&str; 2] = ["192.0.2.254", "2001:db8::254"];

/// A host with the bridge network `blog`, which comes before vxmesh's `proxy`, and a server outside.
struct BridgeLab {
    underlay: Underlay,
    host: Host,
    _server: Host,
}

impl BridgeLab {
    fn start(docker: Docker) -> BridgeLab {
        let underlay = Underlay::new();
        let host = Host::start_with(&underlay, 1, docker);
        BridgeLab::on(underlay, host)
    }

    fn on(underlay: Underlay, host: Host) -> BridgeLab {
        let server = Host::without_engine(&underlay, 9);
        server.run("for port in 81 82; do busybox httpd -p 0.0.0.0:$port -h /run/image/www; done");
        underlay.run("ip address add 192.0.2.66/24 dev br0");
        underlay.run("for n in 66 254; do ip address add 2001:db8::$n/64 dev br0 nodad; done");
        host.run("ip address add 2001:db8::1/64 dev eth0 nodad; busybox httpd -p 81 -h /run");

        host.start_vxmesh();
        host.run("docker network create -d vxmesh --ipam-driver vxmesh proxy");
        host.run("docker network create --subnet 172.30.0.0/24 blog");
        BridgeLab { underlay, host, _server: server }
    }

    /// Starts a container on both networks, and waits until vxmesh knows its name.
    fn start_app(&self, name: &str, options: &str, command: &str) {
        self.host.run(&format!("docker create --name {name} --network proxy {options} busybox {command}"));
        self.host.run(&format!("docker network connect blog {name}; docker start {name}"));
        eventually(&self.host, &format!("vxmesh endpoint inspect {name}"));
    }

    /// Runs one of the host's programs in a container's network namespace.
    fn inside(&self, container: &str, command: &str) -> Option<String> {
        let enter = format!("nsenter --net --target $(docker inspect -f '{{{{.State.Pid}}}}' {container})");
        let output = self.host.try_run(&format!("{enter} {command}"));
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// `to` may begin with options of curl.
    fn reaches(&self, container: &str, to: &str) -> bool {
        self.inside(container, &format!("curl -gs --max-time 5 {to}")).is_some()
    }

    /// Whether each of `clients` gets a page from a port of the host.
    fn answers(&self, clients: [&str; 2], port: u16) -> [bool; 2] {
        [(clients[0], "192.0.2.1"), (clients[1], "[2001:db8::1]")].map(|(client, host)| {
            let get = format!("curl -gsf --max-time 3 --interface {client} {host}:{port}/cgi-bin/page || true");
            !self.underlay.run(&get).is_empty()
        })
    }

    fn await_port(&self, port: u16) {
        wait_until("the port answers", || self.answers(VISITORS, port) == [true, true]);
    }

    fn leaves_by_bridge(&self, container: &str) -> bool {
        self.inside(container, "ip route get 192.0.2.9").unwrap().contains("via 172.30.0.1")
    }

    /// Whether a container has nothing of ours in its routing rules, its routes and its firewall.
    fn is_untouched(&self, container: &str) -> bool {
        let listed =
            self.inside(container, "sh -c 'ip rule; ip -6 rule; ip route show table all; nft list tables'").unwrap();
        !listed.contains("3271") && !listed.contains("4788999") && !listed.contains("vxmesh-rules")
    }
}

fn can_run() -> Result<(), String> {
    engines::can_run().and_then(|()| support::tool("nft"))
}

#[test]
fn no_socket_address_or_proxy_gets_around_the_rules() {
    need!(can_run());
    try_to_get_around_the_rules(&BridgeLab::start(Docker::Current));
}

fn try_to_get_around_the_rules(lab: &BridgeLab) {
    let host = &lab.host;
    lab.start_app("app", "-p 8080:80", "web");
    host.run(
        "docker run -d --name crawler --network proxy -l vxmesh.allow=any --add-host host:host-gateway busybox web",
    );
    lab.await_port(8080);
    eventually(host, "docker exec crawler get 192.0.2.1 8080 | grep .; docker exec crawler get 172.30.0.2 | grep .");

    host.run(&format!("vxmesh policy allow app any; vxmesh policy deny --dry-run app {FORBIDDEN}"));
    assert!(lab.is_untouched("app") && !host.has_problem("bypass*", &[]));

    host.run(&format!("vxmesh policy rm app --all; vxmesh policy allow app {ALLOWED}"));
    let interface = lab.inside("app", "sh -c \"ip route | awk '/^default/ {print \\$5}'\"").unwrap();
    assert!(lab.reaches("app", ALLOWED));
    for how in ["", "--interface 172.30.0.2", &format!("--interface {interface}")] {
        for to in [FORBIDDEN, "172.30.0.1:81", "192.0.2.1:81"] {
            assert!(!lab.reaches("app", &format!("{how} {to}")), "{how} {to}");
        }
    }
    host.run("vxmesh policy allow app host:81");
    assert!(lab.reaches("app", "172.30.0.1:81"));

    // The bridge has no IPv6, so docker-proxy hides those clients.
    host.run(&format!("vxmesh policy deny --ingress app {} {} crawler", ABUSERS[0], ABUSERS[1]));
    assert_eq!([ABUSERS, VISITORS].map(|clients| lab.answers(clients, 8080)), [[false, false], [true, true]]);
    host.run("curl -sf --max-time 5 127.0.0.1:8080/cgi-bin/page; curl -sf --max-time 5 192.0.2.1:8080/cgi-bin/page");
    assert!(!lab.reaches("crawler", "192.0.2.1:8080") && !lab.reaches("crawler", "172.30.0.2"));
    host.run("vxmesh policy check crawler app:80 | grep 'is refused'; docker network connect blog crawler");
    eventually(host, "vxmesh policy check crawler app:80 | grep \"can bypass the rules.*network blog\"");
    assert!(!host.has_problem("bypass*", &[]) && !host.has_problem("bridge*", &[]));

    // Docker masquerades a container from another bridge, or sends it through docker-proxy.
    host.run("docker run -d --name stranger --stop-signal KILL busybox web");
    assert!(lab.reaches("stranger", "192.0.2.1:8080"));
    host.run("vxmesh policy deny --ingress app private");
    assert!(!lab.reaches("stranger", "192.0.2.1:8080"));
    host.run("curl -sf --max-time 5 192.0.2.1:8080/cgi-bin/page; curl -sf --max-time 5 172.17.0.1:8080/cgi-bin/page");

    host.run("vxmesh policy rm app --all");
    assert!(lab.is_untouched("app") && lab.reaches("app", FORBIDDEN));
    assert_eq!(lab.answers(ABUSERS, 8080), [true, true]);
    host.run("! nft list tables | grep vxmesh-rules");
}

mod long {
    use super::*;
    use crate::firewalls::{CONFINED, replace};

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_rules_hold_without_nf_tables_also_for_a_confined_daemon() {
        need!(can_run().and_then(|()| support::tool("iptables-legacy")));
        let underlay = Underlay::new();
        let host = Host::without_engine(&underlay, 1);
        host.compile_without_netfilter("-DKEEP_LEGACY");
        host.choose_docker();
        replace(&host, "vxmesh", &CONFINED.replace("exec ", "exec /run/without-netfilter "));
        for program in ["iptables", "ip6tables", "iptables-save", "iptables-restore", "ip6tables-restore"] {
            host.run(&format!("ln -s $(command -v xtables-legacy-multi) /run/bin/{program}"));
        }
        host.start_docker();
        host.run("tar -c -C /run/image . | docker import - busybox");

        let lab = BridgeLab::on(underlay, host);
        try_to_get_around_the_rules(&lab);
        lab.host.run("! ip6tables -S | grep VXMESH_RULES");
        assert_eq!(lab.inside("app", "iptables -S").filter(|rules| rules.contains("VXMESH_RULES")), None);

        // The filter lets a container's own connections and its neighbours pass.
        lab.host.run(
            "vxmesh policy allow --ingress app 192.0.2.254:80; docker run -d --name db --network blog busybox web",
        );
        assert!(lab.inside("app", "iptables -S").unwrap().contains("VXMESH_RULES_IN") && lab.reaches("app", FORBIDDEN));
        assert!(lab.reaches("db", "172.30.0.2"));
        assert_eq!([ABUSERS, VISITORS].map(|clients| lab.answers(clients, 8080)), [[false, false], [true, false]]);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn without_docker_proxy_a_masqueraded_container_does_not_pass_for_the_host() {
        need!(can_run());
        let underlay = Underlay::new();
        let host = Host::start_with(&underlay, 1, Docker::Current);
        host.stop_docker();
        host.run(r#"sed -i 's/^{/{"userland-proxy": false, /' /etc/docker/daemon.json"#);
        host.start_docker();
        let lab = BridgeLab::on(underlay, host);
        lab.host.run("for name in app stranger; do docker run -d --name $name --network proxy -p 80 busybox web; done");
        let port = lab.host.run("docker port app 80 | head -n 1 | cut -d : -f 2");
        let server = format!("192.0.2.1:{port}");

        // Docker keeps the containers of docker_gwbridge apart, unless the operator says otherwise.
        lab.host.run("iptables -I DOCKER-USER -j ACCEPT");
        wait_until("the stranger gets in", || lab.reaches("stranger", &server));
        eventually(&lab.host, "vxmesh policy allow --ingress app 192.0.2.254");
        assert!(!lab.reaches("stranger", &server));
        lab.host.run(&format!("curl -sf --max-time 5 {server}/cgi-bin/page"));
        lab.underlay.run(&format!("curl -sf --max-time 5 {server}/cgi-bin/page"));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_container_that_forwards_its_port_inwards_still_answers() {
        need!(can_run());
        let lab = BridgeLab::start(Docker::Current);
        lab.start_app("outer", &format!("-p 8080:80 -l vxmesh.allow={ALLOWED}"), "web 81");
        lab.host.run("docker run -d --name inner --network none busybox web");

        let pid = lab.host.run("docker inspect -f '{{.State.Pid}}' inner");
        let link =
            format!("ip link add in0 up type veth peer name in0 netns {pid}; ip address add 172.31.0.1/24 dev in0");
        let dnat = "iptables -t nat -A PREROUTING -p tcp --dport 80 -j DNAT --to 172.31.0.2";
        lab.inside("outer", &format!("sh -ec '{link}; echo 1 >/proc/sys/net/ipv4/ip_forward; {dnat}'")).unwrap();
        let route = "ip link set in0 up; ip address add 172.31.0.2/24 dev in0; ip route add default via 172.31.0.1";
        lab.inside("inner", &format!("sh -ec '{route}'")).unwrap();

        lab.await_port(8080);
        assert!(!lab.leaves_by_bridge("outer"));
    }

    /// Tries both servers at once, and prints the ports that have answered.
    const FIRST_CALLS: &str =
        "sh -c 'for port in 82 81; do get 192.0.2.9 $port | grep -q . && echo $port & done; wait; echo done; exec web'";

    #[test]
    #[ignore = "tests/long runs it"]
    fn with_docker_28_a_label_holds_from_the_first_packet() {
        need!(can_run().and_then(|()| engines::has_current_docker()));
        let lab = BridgeLab::start(Docker::Current);
        if lab.host.current_docker().is_none() {
            need!(Err::<(), _>("the host has another Docker".to_owned()));
        }

        for (number, label, answered) in [(1, "allow=192.0.2.9:81", "81"), (2, "deny-ingress=internet", "81 82")] {
            let name = format!("app{number}");
            lab.start_app(&name, &format!("--stop-signal KILL -l vxmesh.{label}"), FIRST_CALLS);
            for round in 1..=10 {
                eventually(&lab.host, &format!("test $(docker logs {name} 2>&1 | grep -c done) = {round}"));
                let counts =
                    lab.host.run(&format!("docker logs {name} | grep ^8 | sort | uniq -c | grep -w {round} | wc -l"));
                assert_eq!(lab.host.run(&format!("docker logs {name} | grep ^8 | sort -u | xargs")), answered);
                assert_eq!(counts, answered.split(' ').count().to_string(), "{label}, start {round}");
                lab.host.run(&format!("docker restart {name}"));
            }
        }
        wait_until("an ingress rule leaves the way out alone", || lab.leaves_by_bridge("app2"));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_route_of_a_vpn_or_a_gateway_container_stays_and_is_reported() {
        need!(can_run());
        let lab = BridgeLab::start(Docker::Current);
        let tunnel = "ip tuntap add tun0 mode tun; ip link set tun0 up; ip route add 0.0.0.0/1 dev tun0";

        for (name, reroute, way) in [
            ("routed", "ip route replace default via 172.30.0.99", "via 172.30.0.99"),
            ("marked", "ip rule add fwmark 1 lookup 100", "via 172.30.0.1"),
            ("tunnelled", tunnel, "via 172.30.0.1"),
        ] {
            lab.start_app(name, &format!("-l vxmesh.allow={ALLOWED}"), "web");
            wait_until("the way out is moved", || !lab.leaves_by_bridge(name));

            lab.inside(name, &format!("sh -ec '{reroute}'")).unwrap();
            lab.host.wait_problem("bypass_by_interface", &[name, "VPN"]);
            assert!(
                lab.is_untouched(name) && lab.inside(name, "ip route get 192.0.2.9").unwrap().contains(way),
                "{name}"
            );
            lab.host.run(&format!("vxmesh policy check {name} {FORBIDDEN} | grep 'can bypass the rules'"));
        }

        // On our own network, the kernel prefers a gateway container at once.
        lab.start_app("behind", &format!("-l vxmesh.allow={ALLOWED}"), "web");
        wait_until("the way out is moved", || !lab.leaves_by_bridge("behind"));
        let gateway = lab.host.run("docker inspect -f '{{.NetworkSettings.Networks.proxy.IPAddress}}' routed");
        let route =
            lab.inside("behind", &format!("sh -c 'ip route replace default via {gateway}; ip route get 192.0.2.9'"));
        assert!(route.unwrap().contains(&format!("via {gateway} ")));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_override_ends_with_the_last_rule_or_network_and_cuts_no_connection() {
        need!(can_run());
        let lab = BridgeLab::start(Docker::Current);
        let host = &lab.host;
        lab.start_app("app", "-p 8080:80", "web");
        host.run(&format!("vxmesh policy allow app {ALLOWED}; vxmesh policy deny --ingress app {}", ABUSERS[1]));

        // A reload of the firewall deletes all tables.
        host.run("nft delete table ip6 vxmesh-rules");
        wait_until("the host's filter is back", || lab.answers(ABUSERS, 8080) == [true, false]);
        host.kill_vxmesh();
        assert!(!lab.reaches("app", "--interface 172.30.0.2 192.0.2.9:82"));
        host.start_vxmesh();

        // This client sends its request only when the rules are gone.
        let request = "until [ -e /go ]; do usleep 20000; done; printf \"GET /cgi-bin/page HTTP/1.0\\r\\n\\r\\n\"";
        host.run(&format!("docker exec -d app sh -c '({request}) | nc 192.0.2.9 81 >/page'"));
        eventually(host, "docker exec app netstat -tn | grep '192.0.2.9:81 *ESTABLISHED'");
        host.run("vxmesh policy rm app --all");
        assert!(lab.leaves_by_bridge("app"));
        eventually(host, "docker exec app sh -c 'touch /go; grep host-9 /page'");
        wait_until("nothing is left", || lab.is_untouched("app"));

        host.run(&format!("vxmesh policy allow app {ALLOWED}; docker network disconnect proxy app"));
        assert!(lab.is_untouched("app") && lab.reaches("app", FORBIDDEN));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn beside_only_internal_networks_nothing_moves_and_the_bypass_is_reported() {
        need!(can_run());
        let lab = BridgeLab::start(Docker::Current);
        let host = &lab.host;
        host.run("docker network rm proxy; docker network create -d vxmesh --ipam-driver vxmesh --internal proxy");
        lab.start_app("app", "-p 8080:80", "web");
        lab.await_port(8080);

        host.run(&format!("vxmesh policy allow app {ALLOWED} 2>&1 | grep 'can bypass'"));
        host.run(&format!("vxmesh policy deny --ingress app {}", ABUSERS[0]));
        host.run(&format!("vxmesh policy check app {FORBIDDEN} | grep 'can bypass the rules'"));
        assert!(lab.reaches("app", FORBIDDEN) && host.has_problem("bypass_by_interface", &["app"]));
        assert_eq!(lab.answers(ABUSERS, 8080), [false, true]);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_family_that_our_network_lacks_is_unreachable_and_its_clients_are_judged() {
        need!(can_run().and_then(|()| engines::has_current_docker()));
        let lab = BridgeLab::start(Docker::Current);
        let host = &lab.host;
        host.run("docker network rm blog; docker network create --ipv6 --subnet 172.30.0.0/24 --subnet fd30::/64 blog");
        host.run("docker run -d --name db --network blog busybox httpd -f -h /www");
        lab.start_app("app", "-p 8080:80", "httpd -f -h /www");
        lab.await_port(8080);
        wait_until("the host answers by IPv6", || lab.reaches("app", "[2001:db8::1]:81"));

        // Thousands of subnets need more than one request, and a larger socket buffer.
        let blocklist = "$(seq 0 2 16000 | awk '{printf \"2001:db9:%x::/48 \", $1}')";
        host.run(&format!(
            "vxmesh policy allow app {ALLOWED}; vxmesh policy deny --ingress app {} {blocklist}",
            ABUSERS[1]
        ));
        assert!(!lab.reaches("app", "[2001:db8::1]:81") && !lab.reaches("app", "[fd30::1]:81"));
        assert_eq!([ABUSERS, VISITORS].map(|clients| lab.answers(clients, 8080)), [[true, false], [true, true]]);
        assert!(lab.reaches("app", "[fd30::2]") && !host.has_problem("bridge*", &[]));
        host.run("docker exec app get db.blog | grep .; vxmesh policy check app 172.30.0.2:80 | grep 'bridge network'");
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn without_a_filter_only_the_ports_with_refused_clients_are_closed() {
        need!(can_run());
        let lab = BridgeLab::start(Docker::Current);
        let host = &lab.host;
        lab.start_app("app", "-p 8080:80 -p 8081:81", "sh -c 'web 81 & exec web'");
        lab.await_port(8080);
        lab.await_port(8081);

        // No other process may change a table that has an owner.
        let own_table =
            "(echo 'add table ip vxmesh-rules { flags owner; }'; sleep infinity) | nft -i >/dev/null 2>&1 &";
        lab.inside("app", &format!("sh -c \"exec >/dev/null 2>&1; {own_table}\"")).unwrap();
        wait_until("the table is taken", || !lab.is_untouched("app"));

        host.run(&format!(
            "vxmesh policy deny --ingress app {}:80 2>&1 | tr -s '\\n ' ' ' | grep 'ports 80/tcp'",
            ABUSERS[0]
        ));
        assert!(host.has_problem("bridge_unfiltered", &["app", "80/tcp"]));
        assert_eq!([8080, 8081].map(|port| lab.answers(ABUSERS, port)), [[false, false], [true, true]]);
    }
}
