//! What `policy check`, `policy suggest` and `explain` say about traffic on Docker's bridge.

use crate::swarm::eventually;
use support::engines::{self, Host, Underlay};
use support::wait_until;

#[track_caller]
fn expect(host: &Host, line: &str, code: i32, words: &str) {
    let output = host.try_run(&format!("vxmesh {line} 2>&1"));
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(code) && said.contains(words), "{line} on {}: {said}", host.address());
}

#[test]
fn diagnoses_on_any_host_say_that_dockers_bridge_bypasses_vxmesh() {
    need!(engines::can_run());
    let underlay = Underlay::new();
    let (host, other) = (Host::start(&underlay, 1), Host::without_engine(&underlay, 2));
    host.start_vxmesh();
    other.start_daemon("--data-port 4790 --gossip-port 7947");
    let token = host.run("vxmesh cluster token --quiet");
    other.run(&format!("vxmesh cluster join --token {token} 192.0.2.1:7947"));

    let create = "docker network create -d vxmesh --ipam-driver vxmesh";
    host.run(&format!("{create} blue; {create} --ipv6 --subnet fd00:9::/64 dual"));
    host.run("busybox httpd -p 0.0.0.0:81 -h /run");
    host.run("docker run -d --name web --network blue -p 8080:80 -p 127.0.0.1:8081:80 busybox web");
    host.run("docker run -d --name both --network dual -p 5300:53/udp busybox web");
    host.run("docker exec web busybox nc 192.0.2.1 81");
    eventually(&other, "vxmesh endpoint inspect web both && vxmesh explain --from-outside :5300/udp");

    // Beside the bridge, an endpoint has a default route only for IPv6.
    let is_marked = |name| host.run(&format!("vxmesh endpoint inspect {name}")).contains(r#""default_route": true"#);
    assert_eq!(["web", "both"].map(is_marked), [false, true]);

    for host in [&host, &other] {
        for line in [
            "policy check web 192.0.2.1:81",
            "policy check both host:81",
            "policy check --ingress web 192.0.2.250:80",
            "policy suggest web",
            "policy suggest network:dual",
            "explain --from-outside :8080",
            "explain --from-outside 192.0.2.1:8080",
        ] {
            expect(host, line, 0, "bypasses vxmesh");
            expect(host, line, 0, "vxmesh.allow=any");
        }
        for closed in ["192.0.2.2:8080", ":8080/udp", ":8081"] {
            expect(host, &format!("explain --from-outside {closed}"), 1, "no service or container publishes");
        }
    }

    // Docker's port does not hide that the user may have meant another.
    host.run("vxmesh service create api --network blue --publish 9090:8080");
    expect(&host, "explain --from-outside :8080", 0, "published (left-hand) port of *:9090");
    expect(&host, "explain --from-outside :9090", 1, "start a container with the label vxmesh.service=api");

    a_note_names_the_containers_that_see_ipv6_clients_as_the_gateway(&underlay, &host);

    // Later rules hold on the bridge too, and any host knows that.
    host.run("vxmesh policy deny both any; vxmesh policy deny --ingress both any");
    expect(&other, "policy check --ingress both 192.0.2.250:53/udp", 1, "is refused by rule");
    expect(&other, "policy check both 192.0.2.250:80", 1, "is refused by rule");
    expect(&other, "policy check both '[2001:db8::1]:80'", 1, "is refused by rule");

    // The advice works.
    host.run("docker rm -f web");
    host.run("docker run -d --name new --network blue -p 8080:80 -l vxmesh.allow=any busybox web");
    eventually(&other, "vxmesh explain --from-outside 192.0.2.1:8080 | grep 'forwards to new'");
    expect(&other, "policy check new 192.0.2.1:81", 1, "is refused");
    assert!(!host.try_run("docker exec new busybox nc 192.0.2.1 81").status.success());
    assert!(!other.run("vxmesh policy suggest new 2>&1").contains("bridge"));
}

fn a_note_names_the_containers_that_see_ipv6_clients_as_the_gateway(underlay: &Underlay, host: &Host) {
    let status = "vxmesh status | tr -s '\\n ' ' '";
    let await_names =
        |names: &str| eventually(host, &format!("{status} | grep 'ports of {names} appear as the gateway'"));
    let run = "docker run -d --stop-signal KILL --network dual";

    // Docker's list has had the port of `both`, but no IPv6 client can arrive yet.
    host.run(&format!("! {status} | grep 'IPv6 clients'"));

    // No label would help `web`, whose network has no IPv6, or `apart`, whose ports are on its own bridge.
    host.run(&format!("{run} --name closed -p 0.0.0.0:8090:80 -p [::1]:8090:80 busybox web"));
    host.run(&format!("docker network create own; {run} --name apart -p 8091:80 busybox web"));
    host.run("docker network connect own apart");
    host.run("ip address add 2001:db8::1/64 dev eth0 nodad");
    underlay.run("ip address add 2001:db8::250/64 dev br0 nodad");
    host.run(&format!("{run} --name gate -p 8092:80 busybox web"));
    await_names("both, gate");

    // Unlike `web`, this server listens on `::`.
    host.run("docker rm -f gate closed apart");
    host.run(&format!("{run} --name gate -p 8092:80 -l vxmesh.allow=any busybox httpd -f -h /www"));
    let page = || underlay.run("curl -gs --max-time 2 [2001:db8::1]:8092/cgi-bin/page || true");
    wait_until("the server sees the client's address", || page().contains("2001:db8::250"));
    await_names("both");
}
