//! Endpoints that are detached: from any host, and several at once.

use std::fs;
use std::net::Ipv4Addr;

use support::cluster::wait_down;
use support::host::Host;
use support::lab::{Family, Pair, one_host, wait_members};
use support::netns::Netns;
use support::{root, wait_until};

fn names(host: &Host, line: &str) -> Vec<String> {
    let mut names: Vec<String> = host.ok(line).lines().map(str::to_owned).collect();
    names.sort();
    names
}

#[test]
fn any_host_detaches_an_endpoint() {
    need!(root());
    let hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4600, "--subnet 10.1.0.0/24");
    let [near, far] = ["near", "far"].map(Netns::new);
    hosts.a.attach("red", &near, "");
    hosts.b.attach("red", &far, "");
    hosts.a.ok(&format!("detach {}", far.name()));
    assert_eq!(far.interfaces(), [""; 0], "the interface is gone");
    assert!(hosts.b.endpoints().iter().all(|e| e.name != far.name()));

    let again = hosts.b.attach("red", &far, "");
    wait_until("it is known", || hosts.a.knows(&again));
    let ids = hosts.a.ok("endpoint ls -q --network red");
    let ids = ids.split_whitespace().collect::<Vec<_>>().join(" ");
    hosts.a.ok(&format!("detach {ids}"));
    assert_eq!((near.interfaces(), far.interfaces()), (Vec::new(), Vec::new()));
}

#[test]
fn the_endpoint_of_a_host_that_is_away_stays() {
    need!(root());
    let mut hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4600, "--subnet 10.1.0.0/24");
    let far = Netns::new("far");
    hosts.on_b("red", &far, "");
    let away = format!(
        "endpoint {} is on host {}, which does not answer: detach it when that host is back",
        far.name(),
        hosts.b.ns.name()
    );
    hosts.b.kill_9();
    let refused = || hosts.a.try_line(&format!("detach {}", far.name()));
    let at_once = refused();
    assert!(at_once.code == Some(1) && at_once.err.contains(&away), "{at_once:?}");
    wait_down(&hosts.a, &hosts.b);
    let later = refused();
    assert!(later.code == Some(1) && later.err.contains(&away), "{later:?}");
    assert!(far.has_interface("eth0"));
}

#[test]
fn several_endpoints_go_at_once() {
    need!(root());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("network create blue --subnet 10.2.0.0/24");
    let [first, second] = ["first", "second"].map(Netns::new);
    for (name, ns) in [("first", &first), ("second", &second)] {
        host.ok(&format!("attach red --netns {} --name {name}", ns.name()));
        let path = ns.path();
        host.ok(&format!("attach blue --netns {} --name {name} --ifname eth1", path.display()));
    }
    let in_first = format!("--netns {}", first.name());
    assert_eq!(names(&host, &format!("endpoint ls -q {in_first}")).len(), 2);
    assert_eq!(names(&host, &format!("detach {in_first} --network blue")), ["first"]);
    assert_eq!(first.interfaces(), ["eth0"]);
    assert_eq!(names(&host, "detach --network blue"), ["second"]);
    assert_eq!(names(&host, &format!("detach {in_first}")), ["first"]);
    assert_eq!(names(&host, "detach --all"), ["second"]);
    assert_eq!(names(&host, "detach --all"), [""; 0]);
    assert!(host.endpoints().is_empty());
    let nowhere = host.try_line("detach --netns nosuch");
    assert!(nowhere.err.contains("no network namespace /run/netns/nosuch"), "{nowhere:?}");
}

#[test]
fn a_name_detaches_one_container_from_all_its_networks() {
    need!(root());
    let host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    host.ok("network create blue --subnet 10.2.0.0/24");
    let [first, second] = ["first", "second"].map(Netns::new);
    let attach = |on_red: &Netns, on_blue: &Netns| {
        host.ok(&format!("attach red --netns {} --name web", on_red.name()));
        host.ok(&format!("attach blue --netns {} --name web --ifname eth1", on_blue.name()));
    };
    attach(&first, &first);
    assert_eq!(names(&host, "detach web"), ["web"]);
    assert_eq!((first.interfaces(), host.endpoints().len()), (Vec::new(), 0));

    attach(&first, &second);
    host.ok("attach red --tap vm0 --name vm");
    host.ok("attach blue --tap vm1 --name vm");
    for name in ["web", "vm"] {
        let refused = host.try_line(&format!("detach {name}"));
        assert!(refused.code == Some(1) && refused.err.contains("several networks"), "{refused:?}");
    }
    assert_eq!(host.endpoints().len(), 4);
}

#[test]
fn all_means_this_hosts_endpoints() {
    need!(root());
    let hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4600, "--subnet 10.1.0.0/24");
    let [near, far] = ["near", "far"].map(Netns::new);
    hosts.on_a("red", &near, "");
    hosts.on_b("red", &far, "");
    assert_eq!(names(&hosts.a, "endpoint ls -q").len(), 2);
    assert_eq!(names(&hosts.a, "endpoint ls -q --here").len(), 1);
    assert_eq!(names(&hosts.a, "detach --all"), [near.name()]);
    assert!(far.has_interface("eth0"));
}

#[test]
fn a_renamed_interface_goes_too() {
    need!(root());
    let mut host = one_host();
    host.ok("network create red --subnet 10.1.0.0/24");
    let container = Netns::new("box");
    for restart in [false, true] {
        host.attach("red", &container, "");
        container.ip("link set eth0 down");
        container.ip("link set eth0 name lan0 up");
        if restart {
            host.kill_9();
            host.restart();
        } else {
            container.ip("link set lan0 address 02:00:00:00:00:01");
        }
        host.ok(&format!("detach {}", container.name()));
        assert_eq!(container.interfaces(), [""; 0], "after a restart: {restart}");
    }
    host.attach("red", &container, "");
    container.ping(Ipv4Addr::new(10, 1, 0, 1));
}

/// After the restore, the host gets its later entries back from the other host.
#[test]
fn endpoints_that_a_backup_lacks_can_be_detached() {
    need!(root());
    let mut hosts = Pair::start(Family::V4, &[], &[]);
    hosts.create("red", 4600, "--subnet 10.1.0.0/24");
    let state = hosts.b.data_dir().join("state.redb");
    let backup = tempfile::NamedTempFile::new().unwrap();
    hosts.b.terminate();
    fs::copy(&state, backup.path()).unwrap();
    hosts.b.restart();
    let boxes = ["one", "two"].map(Netns::new);
    let [one, two] = boxes.each_ref().map(|container| hosts.on_b("red", container, ""));
    hosts.b.terminate();
    fs::copy(backup.path(), &state).unwrap();
    hosts.b.restart();
    wait_members(&[&hosts.a, &hosts.b]);
    wait_until("the endpoints are back", || hosts.a.knows(&one) && hosts.a.knows(&two));
    hosts.a.ok(&format!("detach {}", one.name));
    assert!(!hosts.a.knows(&one));
    hosts.b.ok(&format!("detach {}", two.id));
    wait_until("the second is gone", || !hosts.a.knows(&two));
}
