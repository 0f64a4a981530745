//! `status` and `cluster join` name the true cause when hosts that run do not reach each other.

use support::cluster::{container, wait_down};
use support::fabric::Fabric;
use support::host::{AUTOMATIC, Host};
use support::lab::{Family, UNDERLAY, wait_members, wait_network};
use support::netns::{Netns, Output};
use support::problems::{wait_named, wait_over};
use support::{root, tool, wait_until};
use vxmesh::api::ProblemDetails;

fn try_join(host: &Host, member: &Host, at: &str) -> Output {
    host.try_line(&format!("cluster join --token {} {at}", member.token()))
}

fn assert_refused(output: &Output, words: &str) {
    assert!(!output.ok() && output.err.contains(words), "no {words:?} in {output:?}");
}

/// Waits until `status` names a cause, and checks that it names no other.
fn wait_only(host: &Host, code: &str, values: &[&str]) -> ProblemDetails {
    let problem = wait_named(host, code, values);
    let problems = host.status().problems;
    assert!(problems.len() == 1 && !problems[0].what.contains("node rm"), "{problems:#?}");
    problem
}

/// A host whose default route leaves by a card that has the same address on all hosts, and leads to none of them.
fn vagrant(fabric: &Fabric, number: u8) -> Netns {
    let ns = fabric.plug(number);
    ns.ip("link add nat0 up type veth peer name nat1");
    ns.ip("link set nat1 up");
    ns.address("10.0.2.15/24", "nat0");
    ns.ip("route add default via 10.0.2.2");
    ns
}

#[test]
fn a_closed_gossip_port_is_named_by_the_join_and_on_both_hosts() {
    need!(root().and_then(|()| tool("nft")));
    let fabric = Fabric::new();
    let hosts = [1, 2].map(|number| fabric.host(number));
    hosts[0].ok("network create red");
    fabric.close_udp(7946, Some((1, 2)));
    let words = "UDP port 7946 is blocked between";
    let joined = try_join(&hosts[1], &hosts[0], "10.99.0.1");
    assert!(joined.ok() && joined.err.contains(words), "{joined:?}");
    wait_network("red", &[&hosts[1]]);
    let _boxes = hosts.each_ref().map(|host| container(host, "red", ""));
    // The answers to probes of the data port are lost, too.
    wait_until("the probes have failed", || {
        hosts[1].nodes().iter().any(|node| node.data.as_ref().is_some_and(|d| d.silent.is_some()))
    });
    let problems = hosts.each_ref().map(|host| wait_only(host, "unreached_gossip_blocked", &["UDP port 7946"]));
    for host in &hosts {
        let log = host.log();
        assert!(!log.contains("UDP port 4789") && !log.contains("reaching port 4789"), "{log}");
    }
    assert!(!hosts[1].log().contains("node rm"));
    fabric.heal();
    hosts.iter().zip(&problems).for_each(|(host, problem)| wait_over(host, problem));
}

#[test]
fn a_gossip_port_that_closes_later_is_named_although_tcp_keeps_the_hosts_up() {
    need!(root().and_then(|()| tool("nft")));
    let fabric = Fabric::new();
    let hosts: [Host; 2] = fabric.cluster();
    fabric.without_gossip();
    for host in &hosts {
        wait_only(host, "unreached_gossip_blocked", &["UDP port 7946"]);
    }
}

#[test]
fn another_data_port_is_refused_at_the_join_and_named_after_a_restart() {
    need!(root());
    let fabric = Fabric::new();
    let [first, mut second]: [Host; 2] = fabric.cluster();
    let other = ["--data-port", "4790"];
    let third = Host::start(fabric.plug(3), Fabric::vtep(3), &other);
    assert_refused(&try_join(&third, &first, "10.99.0.1"), "data port 4789, but this host uses 4790");
    assert_eq!(first.nodes().len(), 2);
    second.terminate();
    second.arguments = other.map(str::to_owned).into();
    second.restart();
    wait_only(&first, "unreached_other_data_port", &["port 4790", "4789"]);
    wait_only(&second, "unreached_other_data_port", &["port 4789", "4790"]);
}

#[test]
fn a_join_names_advertise_if_it_was_forgotten() {
    need!(root());
    let fabric = Fabric::new();
    let [mut first, second] = [1, 2].map(|n| Host::start(vagrant(&fabric, n), AUTOMATIC, &[]));
    // The first is the address that `cluster token` prints.
    assert_refused(&try_join(&second, &first, "10.0.2.15:7946"), "one of this host's own addresses");
    assert_refused(&try_join(&second, &first, "10.99.0.1"), "this address as --advertise");
    first.terminate();
    first.vtep = Fabric::vtep(1);
    first.restart();
    assert_refused(&try_join(&second, &first, "10.99.0.1"), "--advertise 10.99.0.2");
    assert_eq!(first.nodes().len(), 1);
}

#[test]
fn status_names_advertise_if_it_was_forgotten_at_a_restart() {
    need!(root());
    let fabric = Fabric::new();
    let [mut first, mut second] = [1, 2].map(|n| Host::start(vagrant(&fabric, n), Fabric::vtep(n), &[]));
    second.join(&first);
    wait_members(&[&first, &second]);
    let forget = |host: &mut Host| {
        host.terminate();
        host.vtep = AUTOMATIC;
        host.restart();
    };
    forget(&mut second);
    wait_only(&second, "unreached_*", &["--advertise 10.99.0.2"]);
    wait_only(&first, "unreached_*", &["--advertise 10.99.0.2"]);
    // Now the two have one address, and neither gets a packet of the other.
    forget(&mut first);
    wait_only(&second, "unreached_other_interface", &[&format!("--advertise {UNDERLAY}")]);
    wait_only(&first, "silent_at_same_address", &[]);
}

#[test]
fn an_address_of_another_family_is_refused_at_the_join_and_named_after_a_restart() {
    need!(root());
    let fabric = Fabric::new();
    let [first, mut second]: [Host; 2] = fabric.cluster();
    let (ns, v6) = (fabric.plug(3), |number| Family::V6.vtep(number));
    ns.address(&format!("{}/64", v6(3)), UNDERLAY);
    let third = Host::start(ns, v6(3), &[]);
    assert_refused(&try_join(&third, &first, "10.99.0.1"), "an IPv4 address for --advertise");
    second.terminate();
    second.ns.address(&format!("{}/64", v6(2)), UNDERLAY);
    second.vtep = v6(2);
    second.restart();
    for host in [&first, &second] {
        wait_only(host, "unreached_other_family", &[]);
    }
}

#[test]
fn hosts_that_return_together_after_a_recovery_are_told_to_leave() {
    need!(root());
    let fabric = Fabric::new();
    let [survivor, mut second, mut third]: [Host; 3] = fabric.cluster();
    second.kill_9();
    third.kill_9();
    [&second, &third].into_iter().for_each(|lost| wait_down(&survivor, lost));
    survivor.ok("cluster recover");
    second.restart();
    third.restart();
    for host in [&second, &third] {
        wait_until("the two are up for each other", || host.status().cluster.up == 2);
        wait_only(host, "unreached_disowns", &[]);
    }
    assert_refused(&try_join(&second, &survivor, "10.99.0.1"), "run `vxmesh cluster leave`");
    second.ok("cluster leave");
    second.join(&survivor);
    wait_members(&[&survivor, &second]);
}
