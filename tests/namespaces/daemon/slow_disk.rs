//! A hanging disk delays only commands that write.

use std::io::Write;
use std::thread;

use vxmesh::api::NodeState;

use support::cluster::{all_ping, container, wait_agreement, wait_settled};
use support::dns::{self, wait_name};
use support::fabric::Fabric;
use support::lab::{wait_members, wait_network};
use support::netns::Netns;
use support::slow_disk::Disk;
use support::{http, tool, wait_until};

#[test]
fn a_disk_that_hangs_delays_nobody_else() {
    need!(dns::can());
    need!(tool("cc"));
    let (disk, fabric) = (Disk::new(), Fabric::new());
    let (host, other) = (disk.host(&fabric), fabric.host(2));
    other.join(&host);
    wait_settled(&[&host, &other]);
    host.ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &[&other]);
    let here = container(&host, "red", "");
    // The other host now owns addresses, and need not ask for more later.
    let there = container(&other, "red", "");
    wait_until("all are known", || host.knows(&there.endpoint));
    let (late, news) = (Netns::new("late"), Netns::new("news"));
    disk.hold();
    thread::scope(|scope| {
        let attach = scope.spawn(|| host.try_attach("red", &late, "late"));
        disk.wait_reached();
        assert_eq!(host.status().networks, 1);
        let told = other.attach("red", &news, "");
        wait_until("gossip arrives", || host.knows(&told));
        wait_name(&here.ns, news.name(), &told.addresses[0].addr().to_string());
        assert!(host.nodes().iter().all(|node| node.state == NodeState::Up));
        assert!(other.nodes().iter().all(|node| node.state == NodeState::Up));
        assert!(other.endpoints().iter().all(|e| e.name != "late"), "told before it is stored");
        assert!(!attach.is_finished(), "the disk has held nobody up");
        disk.release();
        assert_eq!(attach.join().unwrap().status, 201);
    });
    wait_until("the endpoint is told", || other.endpoints().iter().any(|e| e.name == "late"));
    wait_agreement(&[&host, &other]);
}

#[test]
fn a_detach_waits_for_the_attach_that_still_runs() {
    need!(dns::can());
    need!(tool("cc"));
    let (disk, fabric) = (Disk::new(), Fabric::new());
    let host = disk.host(&fabric);
    host.ok("network create red --subnet 10.1.0.0/24");
    let _first = container(&host, "red", "");
    let late = Netns::new("late");
    disk.hold();
    thread::scope(|scope| {
        let line = format!("attach red --netns {} --name late --follow", late.name());
        let host = &host;
        let attach = scope.spawn(move || host.try_line(&line));
        wait_until("it is listed", || host.endpoints().iter().any(|e| e.name == "late"));
        let mut detach = http::connect(&host.socket());
        let request = "DELETE /v1/endpoints/late HTTP/1.1\r\nHost: v\r\nConnection: close\r\n\r\n";
        detach.write_all(request.as_bytes()).unwrap();
        // The daemon has read the earlier request by the time it answers this one.
        assert_eq!(host.status().endpoints, 2);
        disk.release();
        assert_eq!(http::answer(detach).unwrap().status, 204);
        attach.join().unwrap();
    });
    assert_eq!(host.status().endpoints, 1);
    assert!(!late.run("ip link").contains("eth0"));
    let again = host.api("DELETE", "/v1/endpoints/late", &serde_json::Value::Null);
    assert_eq!(again.status, 404, "the endpoint waits to be attached again");
}

#[test]
fn a_host_is_killed_while_its_disk_hangs() {
    need!(dns::can());
    need!(tool("cc"));
    let (disk, fabric) = (Disk::new(), Fabric::new());
    let (mut host, other) = (disk.host(&fabric), fabric.host(2));
    other.join(&host);
    wait_settled(&[&host, &other]);
    host.ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &[&other]);
    let before = container(&host, "red", "");
    let late = Netns::new("late");
    disk.hold();
    let (socket, name) = (host.socket(), late.name().to_owned());
    let attach = thread::spawn(move || {
        let body = serde_json::json!({ "network": "red", "sandbox": { "netns": name } });
        http::try_request(&socket, "POST", "/v1/endpoints", &body).ok()
    });
    disk.wait_reached();
    host.kill_9();
    assert!(attach.join().unwrap().is_none(), "the attach was answered before it was stored");
    disk.release();
    host.restart();
    wait_members(&[&host, &other]);
    let after = [container(&host, "red", ""), container(&other, "red", "")];
    wait_agreement(&[&host, &other]);
    all_ping(&[&before, &after[0], &after[1]]);
}
