//! Hosts that are away: for longer than `--forget-after`, or with `--intermittent`.

use std::fs;

use serde_json::json;
use tempfile::NamedTempFile;
use vxmesh::api::{Endpoint, TrafficReport};

use support::cluster::{Container, all_ping, container, ip, wait_agreement, wait_down, wait_settled};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{Family, Pair, wait_network};
use support::netns::Netns;
use support::problems::wait_named;
use support::{CONVERGENCE_WAIT, holds_within, root, wait_until};

/// Another container has got one of the addresses meanwhile.
#[test]
fn a_host_that_was_away_comes_back_as_a_new_node_with_its_containers() {
    need!(root());
    let fabric = Fabric::new();
    let start = |n| Host::start(fabric.plug(n), Fabric::vtep(n), &["--forget-after", "2s"]);
    let mut hosts: [Host; 3] = [1, 2, 3].map(start);
    hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
    wait_settled(&hosts.each_ref());
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &hosts.each_ref());
    let first = container(&hosts[0], "red", "");
    let kept = container(&hosts[2], "red", "--ip 10.1.0.100 --alias web");
    let ns = Netns::new("lost");
    let endpoint = attach_as_engine(&hosts[2], &ns, &["10.1.0.101"]);
    let lost = Container { ns, endpoint, ip: ip(101) };
    let stopped = Netns::new("stopped");
    attach_as_engine(&hosts[2], &stopped, &[]);
    for name in [kept.name(), lost.name(), stopped.name()] {
        hosts[2].ok(&format!("policy deny {name} 203.0.113.9"));
    }
    hosts[2].ok(&format!("detach {}", stopped.name()));
    all_ping(&[&first, &kept, &lost]);
    let id = |host: &Host| host.nodes().iter().find(|node| node.this).unwrap().id.clone();
    let before = id(&hosts[2]);

    hosts[2].kill_9();
    let removed = holds_within(CONVERGENCE_WAIT, || hosts[..2].iter().all(|host| host.nodes().len() == 2));
    assert!(removed, "the others remove the host: {:?}", hosts[0].nodes());
    let mut other = None;
    wait_until("the address is free", || {
        let ns = Netns::new("c");
        let answer = hosts[1].try_line(&format!("attach red --netns {} --ip {}", ns.name(), lost.ip));
        other = Some(ns);
        answer.ok()
    });

    hosts[2].restart();
    let back = holds_within(CONVERGENCE_WAIT, || hosts.iter().all(|host| host.nodes().len() == 3));
    assert!(back, "the host comes back:\n{}", hosts[2].log());
    // The others admit the new node before the host becomes it.
    wait_until("the host is a new node", || id(&hosts[2]) != before);
    wait_until("the other hosts know the endpoint", || {
        hosts.iter().all(|host| host.endpoints().iter().any(|e| e.name == kept.name()))
    });
    let endpoint = hosts[0].endpoint(kept.name());
    assert_eq!((endpoint.addresses[0].addr(), endpoint.mac), (ip(100), kept.endpoint.mac));
    assert_eq!(endpoint.aliases, ["web"]);
    all_ping(&[&first, &kept]);
    first.ns.ping(lost.ip);

    let named = |host: &Host| host.has_problem("endpoint_cut_off", &[lost.name(), "10.1.0.101"]);
    assert!(holds_within(CONVERGENCE_WAIT, || named(&hosts[2])), "{:?}", hosts[2].status().problems);
    assert!(!lost.ns.has_interface("eth0"));
    attach_as_engine(&hosts[2], &lost.ns, &[]);
    wait_until("the problem is over", || !named(&hosts[2]));

    attach_as_engine(&hosts[2], &stopped, &[]);
    let is_closed = |name| hosts[2].ok(&format!("policy ls {name}")).contains("203.0.113.9");
    assert_eq!([kept.name(), lost.name(), stopped.name()].map(is_closed), [true; 3]);
}

/// Attaches a container to `red`, with its name as an engine's id.
fn attach_as_engine(host: &Host, ns: &Netns, ips: &[&str]) -> Endpoint {
    let name = ns.name();
    let request =
        json!({ "network": "red", "sandbox": { "netns": name }, "name": name, "container": name, "ips": ips });
    let answer = host.api("POST", "/v1/endpoints", &request);
    assert!(answer.status < 300, "{answer:?}");
    host.endpoint(name)
}

/// The host hears of its removal before its file has the new token, and is restarted in between.
#[test]
fn a_forgotten_host_comes_back_with_the_new_token_of_its_file() {
    need!(root());
    let fabric = Fabric::new();
    let [first, second] = [1, 2].map(|n| Host::start(fabric.plug(n), Fabric::vtep(n), &["--forget-after", "2s"]));
    second.join(&first);
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, first.token()).unwrap();
    let arguments = ["--join", &first.vtep.to_string(), "--token-file", file.path().to_str().unwrap()];
    let mut third = Host::start(fabric.plug(3), Fabric::vtep(3), &arguments);
    wait_settled(&[&first, &second, &third]);
    first.ok("network create red");
    wait_network("red", &[&third]);
    let [here, there] = [&first, &third].map(|host| container(host, "red", ""));

    third.kill_9();
    wait_until("the others remove the host", || first.nodes().len() == 2);
    first.ok("cluster token --rotate");
    wait_until("both have the new token", || second.token() == first.token());
    third.restart();
    wait_named(&third, "host_removed", &[]);

    third.terminate();
    fs::write(&file, first.token()).unwrap();
    third.restart();
    wait_until("the endpoint is back", || first.endpoints().iter().any(|e| e.name == there.name()));
    all_ping(&[&here, &there]);
}

#[test]
fn a_sleeping_laptop_is_away_and_nothing_warns_of_it() {
    need!(root());
    let Pair { a: server, b: mut laptop } = Pair::start(Family::V4, &[], &["--intermittent"]);
    wait_agreement(&[&server, &laptop]);
    let name = laptop.ns.name().to_owned();
    let away = || server.ok("node ls --filter state=away --format {{.Name}}");
    assert_eq!(away(), "");

    laptop.kill_9();
    wait_down(&server, &laptop);
    assert_eq!(away().trim(), name);
    for line in ["node ls", &format!("node inspect {name} --format table"), "cluster inspect --format table"] {
        let shown = server.ok(line);
        assert!(shown.contains(" away ") && !shown.contains("down"), "{line}: {shown}");
    }
    for line in ["top --no-stream", "flows", "flows --dns", "events"] {
        let output = server.try_line(line);
        assert!(output.ok() && !output.err.contains("warning"), "{line}: {}", output.err);
    }
    let page = server.ok("status --cluster --check");
    assert!(page.contains(&format!("intermittent hosts that are offline were not checked: {name}")), "{page}");

    // Scripts still read that the host is down, and that its traffic is missing.
    assert_eq!(server.ok("node ls --filter state=down --format {{.Name}}").trim(), name);
    let traffic: TrafficReport = serde_json::from_str(&server.ok("top --format json")).unwrap();
    assert_eq!(traffic.missing[0].node_name, name);
    assert!(!traffic.missing[0].reason.contains("status"), "{traffic:?}");

    laptop.restart();
    wait_until("the laptop is back", || away().is_empty());
}
