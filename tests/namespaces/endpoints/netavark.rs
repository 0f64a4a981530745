//! The netavark plug-in, called as Podman calls it.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use support::fabric::Fabric;
use support::host::{Host, binary};
use support::lab::wait_network;
use support::netns::Netns;
use support::problems::wait_named;
use support::root;

/// Calls the plug-in of a host. Returns whether the call has succeeded, and the answer.
fn call(host: &Host, arguments: &[&str], request: &Value) -> (bool, Value) {
    let directory = tempfile::tempdir().unwrap();
    let plugins = directory.path().join("netavark");
    std::fs::create_dir(&plugins).unwrap();
    let plugin = plugins.join("vxmesh");
    std::os::unix::fs::symlink(binary(), &plugin).unwrap();
    let mut plugin = Command::new(&plugin);
    plugin.args(arguments).env_clear().env("VXMESH_SOCKET", host.socket());
    let mut plugin = plugin.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    plugin.stdin.take().unwrap().write_all(request.to_string().as_bytes()).unwrap();
    let output = plugin.wait_with_output().unwrap();
    let answer = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.success(), answer)
}

#[test]
fn two_podmans_share_a_network() {
    need!(root());
    let fabric = Fabric::new();
    let hosts: [Host; 2] = fabric.cluster();
    let network = json!({
        "name": "blue", "id": "a545", "driver": "vxmesh", "subnets": null, "internal": false,
        "ipv6_enabled": false, "dns_enabled": true, "options": null, "network_interface": null,
    });
    let (ok, first) = call(&hosts[0], &["create"], &network);
    assert!(ok, "{first}");
    // Podman must choose no addresses by itself.
    assert_eq!((&first["id"], &first["ipam_options"]["driver"]), (&json!("a545"), &json!("none")));
    wait_network("blue", &hosts.each_ref());
    let (ok, second) = call(&hosts[1], &["create"], &network);
    assert!(ok && second["subnets"] == first["subnets"], "{first} {second}");
    let mut other = network.clone();
    other["subnets"] = json!([{ "subnet": "172.30.0.0/24" }]);
    let (ok, refused) = call(&hosts[1], &["create"], &other);
    assert!(!ok && refused["error"].as_str().unwrap().contains("172.30.0.0/24"), "{refused}");

    // Podman must not say of a network what it is not.
    for (key, value, said) in [
        ("options", json!({ "encrypted": "true" }), "without encrypted=true"),
        ("options", json!({ "vni": "77" }), "with VNI 4096"),
        ("options", json!({ "mtu": "1400" }), "with an MTU of 1450"),
        ("internal", json!(true), "with egress"),
        ("ipv6_enabled", json!(true), "without IPv6"),
    ] {
        let mut other = network.clone();
        other[key] = value;
        let (ok, refused) = call(&hosts[1], &["create"], &other);
        assert!(!ok && refused["error"].as_str().unwrap().contains(said), "{refused}");
    }
    hosts[0].ok("network create green --subnet 10.1.0.0/24 --opt encrypted --internal");
    let mut other = network.clone();
    other["name"] = json!("green");
    let (_, green) = call(&hosts[0], &["create"], &other);
    assert_eq!((&green["options"]["encrypted"], &green["internal"]), (&json!(""), &json!(true)));
    (other["name"], other["ipv6_enabled"]) = (json!("both"), json!(true));
    other["options"] = json!({ "resolver": "gateway" });
    let (ok, both) = call(&hosts[0], &["create"], &other);
    let subnets: Vec<&str> =
        both["subnets"].as_array().unwrap().iter().map(|s| s["subnet"].as_str().unwrap()).collect();
    assert!(ok && subnets.len() == 2 && subnets[1].starts_with("fd"), "{both}");
    assert_eq!(both["options"]["resolver"], "gateway");

    let containers = [Netns::new("c"), Netns::new("c")];
    let request = |container: &Netns| {
        json!({
            "container_id": container.name(), "container_name": "shop", "port_mappings": null,
            "network": network, "network_options": { "interface_name": "eth0", "aliases": null },
        })
    };
    let mut addresses: Vec<std::net::IpAddr> = Vec::new();
    for (host, container) in hosts.iter().zip(&containers) {
        let netns = format!("/run/netns/{}", container.name());
        let (ok, answer) = call(host, &["setup", &netns], &request(container));
        assert!(ok, "{answer}");
        assert_eq!(answer["dns_server_ips"], json!(["127.0.0.11"]));
        let subnet = &answer["interfaces"]["eth0"]["subnets"][0];
        assert_eq!(subnet["gateway"], first["subnets"][0]["gateway"]);
        let address = subnet["ipnet"].as_str().unwrap();
        addresses.push(address.split('/').next().unwrap().parse().unwrap());
    }
    containers[0].ping(addresses[1]);
    for (place, name) in [("network", "blue"), ("network_options", "green")] {
        let (sandbox, gateway) = (Netns::new("c"), &[&first, &green][usize::from(name == "green")]["subnets"][0]);
        let (mut asked, netns) = (request(&sandbox), sandbox.path().display().to_string());
        asked["network"]["name"] = json!(name);
        asked[place]["options"] = json!({ "resolver": "gatway" });
        let (ok, refused) = call(&hosts[0], &["setup", &netns], &asked);
        assert!(!ok && !sandbox.has_interface("eth0"), "{refused}");
        asked[place]["options"] = json!({ "resolver": "gateway" });
        assert_eq!(call(&hosts[0], &["setup", &netns], &asked).1["dns_server_ips"], json!([gateway["gateway"]]));
    }
    for (host, container) in hosts.iter().zip(&containers) {
        for _ in 0..2 {
            assert!(call(host, &["teardown", "/gone"], &request(container)).0);
        }
        assert!(!container.has_interface("eth0"));
    }
}

#[test]
fn the_labels_of_an_unrecognized_caller_are_unknown_but_buildah_has_none() {
    need!(root());
    let fabric = Fabric::new();
    let [host] = &fabric.cluster::<1>();
    host.ok("network create blue");
    host.ok("policy deny tier=db 192.0.2.250");

    // The caller is this test's program.
    let _containers = [("buildah-buildah1234", "step"), ("5f0c1d2e3a4b", "store")].map(|(id, name)| {
        let container = Netns::new("c");
        let request = json!({
            "container_id": id, "container_name": name,
            "network": { "name": "blue" }, "network_options": { "interface_name": "eth0" },
        });
        let (ok, answer) = call(host, &["setup", &container.path().display().to_string()], &request);
        assert!(ok, "{answer}");
        container
    });

    wait_named(host, "labels_unread", &["store"]);
    assert!(!host.has_problem("labels_unread", &["step"]), "{:?}", host.problems());
}
