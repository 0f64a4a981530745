//! The daemon's log as JSON, and its lines about the cluster.

use serde_json::Value;

use support::cluster::{container, wait_down, wait_settled};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::{CONVERGENCE_WAIT, holds_within, root, wait_until};

/// Returns the lines of a host's log. Each line must be one JSON object with these four keys.
fn lines(host: &Host) -> Vec<Value> {
    let log = host.log();
    // The last line may not be whole yet.
    let whole = log.rsplit_once('\n').map_or("", |(whole, _)| whole);
    let parse = |line: &str| {
        let value: Value = serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line}"));
        let keys: Vec<&String> = value.as_object().unwrap().keys().collect();
        assert_eq!(keys, ["fields", "level", "message", "time"], "{line}");
        value
    };
    whole.lines().map(parse).collect()
}

/// Waits for a line with this level and this beginning, and with this field.
fn wait_line(host: &Host, level: &str, message: &str, (field, value): (&str, &str)) {
    let is_it = |line: &Value| {
        line["level"] == level
            && line["message"].as_str().unwrap().starts_with(message)
            && line["fields"][field] == value
    };
    let told = holds_within(CONVERGENCE_WAIT, || lines(host).iter().any(is_it));
    assert!(told, "no {level} {message:?} with {field}={value}");
}

fn node(name: &str) -> (&str, &str) {
    ("node", name)
}

#[test]
fn the_log_tells_of_members_keys_and_the_token() {
    need!(root());
    let fabric = Fabric::new();
    let mut hosts: [Host; 3] = std::array::from_fn(|i| {
        let number = i as u8 + 1;
        let arguments = ["--log-format", "json", "-v"];
        Host::start(fabric.plug(number), Fabric::vtep(number), &arguments)
    });
    let [first, second, third] = hosts.each_ref().map(|host| host.ns.name().to_owned());
    hosts[1].join(&hosts[0]);
    hosts[2].join(&hosts[0]);
    wait_settled(&hosts.each_ref());
    wait_line(&hosts[0], "info", "node joined", node(&second));
    wait_line(&hosts[1], "info", "node joined", node(&third));
    wait_line(&hosts[2], "info", "joined a cluster", ("nodes", "3"));

    hosts[0].ok("cluster token --rotate");
    hosts[0].ok("cluster rotate-key");
    wait_line(&hosts[1], "info", "new join token", ("by", &first));
    wait_line(&hosts[1], "info", "new key for control traffic", ("number", "2"));

    // With -v: ranges, tables of other hosts, handshakes.
    hosts[0].ok("network create red --opt encrypted");
    wait_network("red", &hosts.each_ref());
    let _boxes = [container(&hosts[0], "red", ""), container(&hosts[1], "red", "")];
    wait_line(&hosts[0], "debug", "subnets allocated", ("network", "red"));
    // A host may get its first addresses without asking, but no VNIs.
    hosts[1].ok("network create blue");
    wait_line(&hosts[0], "debug", "handed over a share of the VNIs", node(&second));
    wait_line(&hosts[1], "debug", "received a share of the VNIs", node(&first));
    wait_line(&hosts[1], "debug", "changed entries: ", node(&first));
    wait_line(&hosts[0], "debug", "handshake 1 completed", node(&second));

    hosts[2].ok("cluster leave");
    wait_line(&hosts[0], "info", "node left", node(&third));
    wait_line(&hosts[1], "info", "node left", node(&third));
    hosts[1].kill_9();
    wait_line(&hosts[0], "info", "node failed", node(&second));
    hosts[1].restart();
    wait_line(&hosts[0], "info", "node came back", node(&second));
    hosts[1].kill_9();
    wait_down(&hosts[0], &hosts[1]);
    // One of two voters is no majority.
    hosts[0].ok("cluster recover");
    wait_line(&hosts[0], "info", "node removed", node(&second));
    assert!(hosts[0].terminate().success());
    // The edge process, which connects the network with the outside, writes to the same log.
    assert!(lines(&hosts[0]).iter().any(|line| line["message"].as_str().unwrap().contains("edge")));
}

#[test]
fn the_trace_level_follows_a_frame_and_an_entry() {
    need!(root());
    let fabric = Fabric::new();
    let host = |number| Host::start(fabric.plug(number), Fabric::vtep(number), &["--log-format", "json", "-vv"]);
    let hosts = [host(1), host(2)];
    hosts[1].join(&hosts[0]);
    hosts[0].ok("network create red");
    let [client, server] = hosts.each_ref().map(|host| container(host, "red", ""));
    client.ns.ping(server.ip);
    for host in &hosts {
        wait_line(host, "trace", "frame", ("destination", &server.ip.to_string()));
        for message in ["entry applied", "entry stored"] {
            let is_of_network = |line: &Value| line["fields"]["key"].as_str().is_some_and(|k| k.starts_with("Network"));
            wait_until(message, || lines(host).iter().any(|line| line["message"] == message && is_of_network(line)));
        }
    }
}
