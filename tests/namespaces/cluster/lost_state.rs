//! Hosts that have lost their state, or got an older one back, while their containers run.

use std::fs;

use support::cluster::wait_down;
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{attach_known, one_host, wait_network};
use support::netns::{Netns, Output, command};
use support::problems::wait_named;
use support::{root, wait_until};

#[test]
fn an_attach_takes_over_what_a_lost_daemon_has_left() {
    need!(root());
    let mut host = one_host();
    let (container, other) = (Netns::new("box"), Netns::new("other"));
    host.ok("network create red --subnet 10.1.0.0/24");
    let before = host.attach("red", &container, "--ip 10.1.0.77");
    host.ok("attach red --tap vm0");
    let index = host.ns.ip("-o link show vm0");
    host.terminate();
    fs::remove_dir_all(host.data_dir()).unwrap();
    host.restart();
    host.ok("network create red --subnet 10.1.0.0/24");
    let after = host.attach("red", &container, "");
    assert_eq!((after.addresses, after.mac), (before.addresses, before.mac));
    container.ping([10, 1, 0, 1]);
    host.ok("attach red --tap vm0");
    let same = |text: &str| text.split(':').next().unwrap().to_owned();
    assert_eq!(same(&host.ns.ip("-o link show vm0")), same(&index), "a machine may have it open");
    host.ok(&format!("detach {}", container.name()));
    let resolver = fs::read_to_string(container.etc().join("resolv.conf")).unwrap_or_default();
    assert!(!resolver.contains("127.0.0.11"), "{resolver}");

    other.ip("tuntap add eth0 mode tap");
    let refused = host.try_line(&format!("attach red --netns {} --ifname eth0", other.name()));
    assert!(refused.err.contains("already has an interface eth0"), "this interface is somebody else's: {refused:?}");
    assert!(other.has_interface("eth0"));
}

#[test]
fn all_hosts_name_the_containers_of_a_host_that_has_lost_its_state() {
    need!(root());
    let fabric = Fabric::new();
    let [first, mut second]: [Host; 2] = fabric.cluster();
    first.ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &[&second]);
    let container = Netns::new("box");
    let name = attach_known(&second, "red", &container, "", &[&first]).name;
    second.kill_9();
    fs::remove_dir_all(second.data_dir()).unwrap();
    second.restart();
    wait_down(&first, &second);
    wait_until("the container is hidden", || !first.ok("endpoint ls").contains(&name));
    let all = first.ok("endpoint ls --all");
    assert!(all.contains(&name) && all.contains(", away"), "{all}");
    second.join(&first);
    for host in [&first, &second] {
        wait_named(host, "silent_replaced", &[&format!("reattach its containers there ({name})")]);
    }
    attach_known(&second, "red", &container, "", &[&first]);
    wait_until("the container is not named any more", || !first.has_problem("silent_replaced", &[&name]));
}

#[test]
fn containers_that_a_backup_does_not_have_are_named() {
    need!(root());
    let fabric = Fabric::new();
    let [mut first, second]: [Host; 2] = fabric.cluster();
    first.ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &[&second]);
    first.terminate();
    let backup = tempfile::tempdir().unwrap();
    let copy = |from: &str, to: &str| {
        let copied = Output::of(&mut command(&format!("cp -a {from}/. {to}")));
        assert!(copied.ok(), "{}", copied.err);
    };
    let (data, saved) = (first.data_dir(), backup.path().display().to_string());
    copy(&data.display().to_string(), &saved);
    first.restart();
    let container = Netns::new("box");
    let before = attach_known(&first, "red", &container, "", &[&second]);
    first.terminate();
    fs::remove_dir_all(&data).unwrap();
    fs::create_dir(&data).unwrap();
    copy(&saved, &data.display().to_string());
    first.restart();
    wait_named(&first, "endpoint_orphaned", &[&before.name]);
    first.terminate();
    first.restart();
    wait_named(&first, "endpoint_orphaned", &[&before.name]);
    let after = attach_known(&first, "red", &container, "", &[&second]);
    assert_eq!(after.addresses, before.addresses);
    wait_until("status is ok", || first.vx(&["status", "--check"]).ok());
    assert_eq!(second.endpoints().len(), 1);
}
