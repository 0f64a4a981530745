//! Several hosts with one identity or address: copied data directories, changed and duplicate
//! addresses.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::thread;

use tempfile::TempDir;

use support::cluster::{Container, all_ping, container, wait_settled};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{UNDERLAY, wait_members, wait_network};
use support::netns::{Netns, Output};
use support::{problems, root, wait_until};

/// Containers that each host attaches at once.
const CONTAINERS: usize = 3;

/// Copies the data directory of a stopped daemon.
fn copy(data_dir: &Path) -> TempDir {
    let copy = tempfile::Builder::new().prefix("vxmesh-test-").tempdir().unwrap();
    let from = data_dir.join(".");
    let copied = Output::of(Command::new("cp").arg("-a").arg(from).arg(copy.path()));
    assert!(copied.ok(), "{}", copied.err);
    copy
}

/// Starts the hosts of these numbers at once, each with a copy of a data directory.
fn start_copies(fabric: &Fabric, numbers: &[u8], copies: &[TempDir]) -> Vec<Host> {
    thread::scope(|scope| {
        let start = |(number, data): (&u8, &TempDir)| {
            let (ns, vtep) = (fabric.plug(*number), Fabric::vtep(*number));
            let data = data.path().to_owned();
            scope.spawn(move || Host::start_on(ns, vtep, &[], Some(&data)))
        };
        let starting: Vec<_> = numbers.iter().zip(copies).map(start).collect();
        starting.into_iter().map(|host| host.join().unwrap()).collect()
    })
}

/// Attaches containers on all hosts at once. Returns the containers with their addresses.
fn attach_everywhere(hosts: &[&Host], network: &str) -> Vec<(Netns, String)> {
    let attach = |host: &Host| -> Vec<(Netns, String)> {
        let attach = |_| {
            let container = Netns::new("c");
            let answer = host.try_attach(network, &container, container.name());
            assert_eq!(answer.status, 201, "{answer:?}");
            let address = answer.body["addresses"][0].as_str().unwrap().to_owned();
            (container, address)
        };
        (0..CONTAINERS).map(attach).collect()
    };
    thread::scope(|scope| {
        let attaching: Vec<_> = hosts.iter().map(|host| scope.spawn(|| attach(host))).collect();
        attaching.into_iter().flat_map(|host| host.join().unwrap()).collect()
    })
}

fn assert_all_differ(containers: &[(Netns, String)]) {
    let different: BTreeSet<&String> = containers.iter().map(|(_, address)| address).collect();
    assert_eq!(different.len(), containers.len(), "{containers:?}");
}

fn ids(host: &Host) -> BTreeSet<String> {
    host.nodes().into_iter().map(|node| node.id).collect()
}

fn logged(host: &Host, words: &str) -> bool {
    host.log().lines().any(|line| line.contains("WARN") && line.contains(words))
}

#[test]
fn copies_of_a_member_give_no_address_twice() {
    need!(root());
    let fabric = Fabric::new();
    let [first, mut original] = fabric.cluster();
    first.ok("network create app");
    wait_network("app", &[&original]);
    // The original owns a range of addresses, and so do all copies.
    let _attached = attach_everywhere(&[&original], "app");
    original.terminate();
    let copies: Vec<TempDir> = (0..5).map(|_| copy(&original.data_dir())).collect();
    let hosts = start_copies(&fabric, &[11, 12, 13, 14, 15], &copies);
    let mut all: Vec<&Host> = hosts.iter().collect();
    all.push(&first);
    let mut containers = attach_everywhere(&all, "app");
    assert_all_differ(&containers);
    assert_eq!(hosts.iter().filter(|host| logged(host, "this host is now a new member")).count(), 4);
    // A copy has kept the identity, so the original must become a new node.
    original.restart();
    let renamed = problems::wait_named(&original, "clone_renamed", &[]);
    let words = "the host at 10.99.0.2 has a copy of this host's data directory";
    let went_on = hosts.iter().find(|host| logged(host, words)).unwrap();
    let found = problems::wait_named(went_on, "clone_found", &["10.99.0.2"]);
    problems::wait_over(&original, &renamed);
    problems::wait_over(went_on, &found);
    all.push(&original);
    containers.extend(attach_everywhere(&[&original], "app"));
    assert_all_differ(&containers);
    wait_members(&all);
    assert_eq!(ids(&first).len(), 7);
}

#[test]
fn copies_of_a_host_without_a_cluster_join_as_different_nodes() {
    need!(root());
    let fabric = Fabric::new();
    let first = fabric.host(1);
    let mut image = fabric.host(2);
    image.terminate();
    let copies = [copy(&image.data_dir()), copy(&image.data_dir())];
    let hosts = start_copies(&fabric, &[11, 12], &copies);
    hosts.iter().for_each(|host| host.join(&first));
    wait_members(&[&first, &hosts[0], &hosts[1]]);
    assert_eq!(ids(&first).len(), 3);
}

/// The copy starts while the original is out of reach.
#[test]
fn copies_that_meet_late_allocate_nothing_until_one_starts_again() {
    need!(root());
    let fabric = Fabric::new();
    let [first, mut original] = fabric.cluster();
    first.ok("network create app");
    wait_network("app", &[&original]);
    original.terminate();
    let copies = [copy(&original.data_dir())];
    original.restart();
    wait_members(&[&first, &original]);
    fabric.cut(&[2]);
    let mut late = start_copies(&fabric, &[11], &copies).remove(0);
    fabric.heal();
    let problem = problems::wait_named(&original, "identity_shared", &["is also running as"]);
    problems::wait_named(&late, "identity_shared", &["is also running as"]);
    assert!(late.has_problem("identity_shared", &["10.99.0.2"]));
    let refused = late.try_line("attach app --netns none");
    assert!(!refused.ok());
    late.terminate();
    late.restart();
    problems::wait_over(&original, &problem);
    wait_members(&[&first, &original, &late]);
    assert_all_differ(&attach_everywhere(&[&first, &original, &late], "app"));
}

/// Starts two hosts with a container each on an encrypted network. The second one advertises an
/// interface.
fn pair_by_interface(fabric: &Fabric) -> ([Host; 2], [Container; 2]) {
    let first = fabric.host(1);
    let second = Host::start(fabric.plug(2), Fabric::vtep(2), &["--advertise", UNDERLAY]);
    second.join(&first);
    wait_settled(&[&first, &second]);
    first.ok("network create app --opt encrypted");
    wait_network("app", &[&second]);
    let boxes = [&first, &second].map(|host| container(host, "app", ""));
    all_ping(&boxes.each_ref());
    ([first, second], boxes)
}

/// Replaces a host's underlay address.
fn readdress(host: &mut Host, number: u8) {
    host.ns.ip(&format!("addr del {}/24 dev {UNDERLAY}", host.vtep));
    host.vtep = Fabric::vtep(number);
    host.ns.address(&format!("{}/24", host.vtep), UNDERLAY);
}

#[test]
fn the_daemon_follows_the_address_of_its_interface() {
    need!(root());
    let fabric = Fabric::new();
    let ([first, mut second], boxes) = pair_by_interface(&fabric);
    for number in [12, 2] {
        readdress(&mut second, number);
        let moved = || first.nodes().iter().any(|node| node.vtep == second.vtep);
        wait_until("the other host knows the new address", moved);
        all_ping(&boxes.each_ref());
        wait_members(&[&first, &second]);
        assert_eq!(second.status().underlay.vtep, second.vtep);
    }
}

#[test]
fn a_host_without_an_address_has_a_problem() {
    need!(root());
    let fabric = Fabric::new();
    let ([first, second], boxes) = pair_by_interface(&fabric);
    let address = format!("{}/24", second.vtep);
    second.ns.ip(&format!("addr del {address} dev {UNDERLAY}"));
    let problem = problems::wait_named(&second, "address_missing", &[UNDERLAY, "no stable IPv4 address"]);
    second.ns.address(&address, UNDERLAY);
    problems::wait_over(&second, &problem);
    all_ping(&boxes.each_ref());
    wait_members(&[&first, &second]);
}

#[test]
fn two_hosts_with_one_address_have_a_problem() {
    need!(root());
    let fabric = Fabric::new();
    let ([first, mut second], _boxes) = pair_by_interface(&fabric);
    let third = fabric.host(3);
    third.join(&first);
    wait_settled(&[&first, &second, &third]);
    readdress(&mut second, 3);
    let [at_second, at_third] = [&second, &third]
        .map(|host| problems::wait_named(host, "address_*", &["also uses this host's address 10.99.0.3"]));
    readdress(&mut second, 2);
    problems::wait_over(&second, &at_second);
    problems::wait_over(&third, &at_third);
    wait_members(&[&first, &second, &third]);
}

#[test]
fn a_host_with_the_address_of_a_member_is_not_admitted() {
    need!(root());
    let fabric = Fabric::new();
    let hosts: [Host; 2] = fabric.cluster();
    let ns = fabric.plug(3);
    // The newcomer reaches the first host from another address than it advertises.
    ns.address(&format!("{}/32", hosts[1].vtep), "lo");
    let newcomer = Host::start(ns, hosts[1].vtep, &[]);
    let token = hosts[0].token();
    let refused = newcomer.try_line(&format!("cluster join --token {token} {}", hosts[0].vtep));
    assert!(!refused.ok() && refused.err.contains("already has the address 10.99.0.2"), "{refused:?}");
    assert_eq!(hosts[0].nodes().len(), 2);
}

#[test]
fn two_nodes_of_one_name_are_a_problem() {
    need!(root());
    let fabric = Fabric::new();
    let [first, mut second] = fabric.cluster();
    second.terminate();
    let data = copy(&second.data_dir());
    let name = ["--name", first.ns.name()];
    let mut namesake = Host::start_on(fabric.plug(3), Fabric::vtep(3), &name, Some(data.path()));
    let problem = problems::wait_named(&first, "name_shared", &[first.ns.name()]);
    problems::wait_named(&namesake, "name_shared", &[first.ns.name()]);
    let refused = first.vx(&["node", "rm", first.ns.name()]);
    assert!(first.nodes().iter().all(|node| refused.err.contains(&node.id[..12])), "{refused:?}");
    namesake.terminate();
    let _renamed = Host::start_on(fabric.plug(4), Fabric::vtep(4), &[], Some(data.path()));
    problems::wait_over(&first, &problem);
}
