//! What commands tell an operator about running daemons.

use serde_json::Value;

use crate::common::host::Host;
use crate::common::lab::{Family, Pair, UNDERLAY, underlay};
use crate::common::netns::Netns;
use crate::common::{root, wait_until};

fn json(host: &Host, line: &str) -> Value {
    serde_json::from_str(&host.try_line(&format!("{line} --format json")).out).unwrap_or_default()
}

#[test]
fn the_daemon_pings_containers_wherever_the_command_runs() {
    need!(root());
    let hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4400, "--subnet 10.1.0.0/24");
    let [near, far, elsewhere] = ["near", "far", "elsewhere"].map(Netns::new);
    for endpoint in [hosts.on_a("red", &near, ""), hosts.on_b("red", &far, "")] {
        wait_until("the container answers", || {
            let found = elsewhere.enter(|| json(&hosts.a, &format!("ping {}", endpoint.name)));
            found["endpoint"]["round_trip_microseconds"].is_u64()
        });
    }
}

#[test]
fn times_have_twins_with_their_unit() {
    need!(root());
    let hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4400, "");
    hosts.a.ok("service create web --network red --affinity client-ip --drain 7");
    let ping = format!("ping {}", hosts.b.ns.name());
    for (line, field, unit) in [
        ("status", "/uptime", "seconds"),
        ("service ls", "/0/drain", "seconds"),
        ("service ls", "/0/affinity", "seconds"),
        (&ping, "/node/control_tcp", "microseconds"),
        (&ping, "/node/data_back", "microseconds"),
    ] {
        wait_until(&format!("{line} has {field} in {unit}"), || {
            let answer = json(&hosts.a, line);
            let twin = answer.pointer(&format!("{field}_{unit}"));
            twin.is_some_and(Value::is_u64) && twin == answer.pointer(field)
        });
    }
}

#[test]
fn the_doctor_looks_at_the_ports_of_the_running_daemon() {
    need!(root());
    let (ns, _other) = underlay(Family::V4);
    let host = Host::start(ns, Family::V4.vtep(1), &["--data-port", "8472", "--gossip-port", "7000"]);
    let report = host.ns.enter(|| json(&host, "doctor"));
    let ports = report["ports"].as_array().unwrap().iter();
    assert_eq!(ports.map(|port| port["port"].clone()).collect::<Vec<_>>(), [8472, 7000, 7000]);
    assert_eq!(report["works"], true, "{report}");
}

#[test]
fn a_routed_host_takes_one_of_several_default_ways() {
    need!(root());
    let (ns, _other) = underlay(Family::V4);
    ns.ip(&format!("link set {UNDERLAY} mtu 1400"));
    // Without the default route, the narrowest interface would count.
    ns.ip("link add narrow mtu 1300 up type veth peer name other");
    ns.address("10.98.0.1/24", "narrow");
    ns.address("10.97.0.1/32", "lo");
    if !ns.try_run("ip route add default nexthop via 10.99.0.2 nexthop via 10.99.0.3").ok() {
        return crate::common::skip("the kernel has no routes with several ways");
    }
    assert_eq!(Host::start(ns, [10, 97, 0, 1], &[]).status().underlay.mtu, 1400);
}
