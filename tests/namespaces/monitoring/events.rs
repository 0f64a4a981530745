//! `vxmesh events` beside a daemon that works.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::Stdio;

use serde_json::Value;
use vxmesh::api::Event;

use crate::edge::basics::{EgressLab, PORT, see};
use support::cluster::wait_down;
use support::fabric::Fabric;
use support::host::Host;
use support::{root, wait_until};

#[test]
fn events_are_followed_until_the_daemon_ends() {
    need!(root());
    let mut lab = EgressLab::<1>::new();
    lab.network("");
    let container = lab.container(0, "");
    let host = &lab.hosts[0];
    let page = host.ok("events");
    assert!(page.contains("   info    network created   network=red   vni=4096\n"), "{page}");

    let mut command = host.command(&["events", "--follow", "--format", "json"]);
    let mut follower = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let mut events = lines.map(|line| serde_json::from_str::<Event>(&line.unwrap()).unwrap());
    let attached = events.find(|event| event.message == "attached").unwrap();
    assert_eq!(attached.fields["endpoint"], container.name());

    // Many packets to forbidden destinations are one event.
    for port in 0..5 {
        let secrets = SocketAddr::new([169, 254, 169, 254].into(), PORT + port);
        assert!(see(&container, secrets).is_err());
    }
    let refused = events.find(|event| event.fields.contains_key("destination")).unwrap();
    assert_eq!(refused.fields["endpoint"], container.name());
    assert_eq!(refused.fields["destination"], "169.254.169.254");
    host.ok("network create blue");
    assert_eq!(events.next().unwrap().message, "network created");

    let last = events_of(host.api("GET", "/v1/events", &Value::Null).body).pop().unwrap();
    lab.hosts[0].terminate();
    assert!(events.next().unwrap().message.starts_with("shutting down"));
    assert_eq!(events.next(), None);
    follower.wait().unwrap();

    lab.hosts[0].restart();
    wait_until("the next daemon's events have higher ids", || {
        let path = format!("/v1/events?after={}", last.id);
        let answer = lab.hosts[0].api("GET", &path, &Value::Null);
        events_of(answer.body).iter().any(|event| event.message == "ready")
    });
}

#[test]
fn every_host_shows_the_events_of_all() {
    need!(root());
    let fabric = Fabric::new();
    let mut hosts: [Host; 3] = fabric.cluster();
    let names = hosts.each_ref().map(|host| host.ns.name().to_owned());
    hosts[0].ok("network create red");
    let is_told = |page: &str, node: &str, message: &str| {
        let words = |line: &str| line.contains(&format!(" {node} ")) && line.contains(message);
        page.lines().any(words)
    };
    let page = hosts[1].ok("events");
    assert!(is_told(&page, &names[0], "network created   network=red"), "{page}");
    assert!(is_told(&page, &names[2], "joined a cluster"), "{page}");
    // The first and the second host both say that the third has joined.
    let joined = format!("node joined   node={}", names[2]);
    assert_eq!(page.matches(&joined).count(), 1, "{page}");
    assert!(page.contains(&format!("{} +1", names[0])) || page.contains(&format!("{} +1", names[1])));
    assert!(page.lines().is_sorted_by_key(|line| line.split(' ').next()), "{page}");
    let here = hosts[1].ok("events --here");
    assert!(!is_told(&here, &names[0], ""), "{here}");
    assert_eq!(hosts[1].ok("events --since 2100-01-01T00:00:00Z"), "");

    let mut command = hosts[1].command(&["events", "--follow", "--format", "json"]);
    let mut follower = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let mut events = lines.map(|line| serde_json::from_str::<Event>(&line.unwrap()).unwrap());
    assert!(events.any(|event| event.node == names[0] && event.message == "network created"));
    hosts[0].ok("network create blue");
    assert!(events.any(|event| event.fields.get("network").is_some_and(|name| name == "blue")));

    hosts[2].kill_9();
    wait_down(&hosts[0], &hosts[2]);
    wait_down(&hosts[1], &hosts[2]);
    let output = hosts[0].vx(&["events"]);
    assert!(output.ok() && is_told(&output.out, &names[1], "joined a cluster"), "{output:?}");
    let missing = format!("warning: cannot get events from {}: ", names[2]);
    assert!(output.err.starts_with(&missing) && output.err.lines().count() == 1, "{output:?}");
    // Other hosts come and go while events are followed.
    hosts[2].restart();
    assert!(events.any(|event| event.node == names[2] && event.message == "ready"));
    follower.kill().unwrap();
    let errors = follower.wait_with_output().unwrap().stderr;
    let errors = String::from_utf8(errors).unwrap();
    assert!(errors.starts_with(&missing) && errors.lines().count() == 1, "{errors}");
}

fn events_of(body: Value) -> Vec<Event> {
    serde_json::from_value(body).unwrap()
}
