//! Requests as Podman 5 makes them.

use super::*;
use crate::api::{Bind, Protocol};

/// A request for a container with these ports.
fn call(ports: Value) -> anyhow::Result<NetavarkExec> {
    let text = json!({
        "container_id": "86ddd186e10c", "container_name": "z1", "port_mappings": ports,
        "network": { "name": "blue", "driver": "vxmesh", "internal": false, "network_interface": null },
        "network_options": {
            "aliases": ["foo", "86ddd186e10c"], "interface_name": "eth0",
            "static_ips": ["10.67.0.5"], "static_mac": null,
            "options": { "allow-address": "10.67.0.100 172.16.0.0/16" },
        },
    });
    parse(&text.to_string())
}

#[test]
fn a_container_gets_what_podman_says() {
    let ports = json!([
        { "container_port": 80, "host_ip": "", "host_port": 8123, "protocol": "tcp", "range": 2 },
        { "container_port": 53, "host_ip": "192.0.2.1", "host_port": 53, "protocol": "tcp,udp", "range": 1 },
    ]);
    let request = call(ports).unwrap().attach("/run/netns/n").unwrap();
    assert_eq!((request.network.as_str(), request.default_name.as_deref()), ("blue", Some("z1")));
    assert_eq!(request.ips, ["10.67.0.5".parse::<std::net::IpAddr>().unwrap()]);
    assert_eq!(request.aliases, ["foo", "86ddd186e10c"]);
    let ports: Vec<_> = request.published.iter().map(|p| (p.published.unwrap(), p.target, p.protocol)).collect();
    let expected =
        [(8123, 80, Protocol::Tcp), (8124, 81, Protocol::Tcp), (53, 53, Protocol::Tcp), (53, 53, Protocol::Udp)];
    assert_eq!(ports, expected);
    let allowed: Vec<String> = request.allowed.iter().map(ToString::to_string).collect();
    assert_eq!(allowed, ["10.67.0.100/32", "172.16.0.0/16"]);
    let at = Bind::Address("192.0.2.1".parse().unwrap());
    assert_eq!((&request.published[0].bind, &request.published[3].bind), (&None, &Some(at)));
}

#[test]
fn a_misspelt_option_of_a_container_is_refused_by_name() {
    let with = |key: &str| {
        let text = json!({
            "container_id": "86dd", "container_name": "z1", "network": { "name": "blue" },
            "network_options": { "interface_name": "eth0", "options": { key: "10.67.0.100" } },
        });
        parse::<NetavarkExec>(&text.to_string()).unwrap().attach("/n")
    };
    let why = with("allow_address").unwrap_err().to_string();
    assert!(why.contains("\"allow_address\": use \"allow-address\""), "{why}");
    assert!(with("host_interface_name").is_ok());
}

#[test]
fn ports_that_do_not_exist_are_refused() {
    for (protocol, range) in [("tcp", 5000), ("icmp", 1)] {
        let ports = json!([
            { "container_port": 80, "host_ip": "", "host_port": 65000, "protocol": protocol, "range": range },
        ]);
        assert!(call(ports).unwrap().attach("/n").is_err(), "{protocol} {range}");
    }
    assert!(call(json!(null)).unwrap().attach("/n").unwrap().published.is_empty());
}

#[test]
fn a_new_network_has_the_options_that_the_user_gives() {
    let network = |options: Value, subnets: Value| -> anyhow::Result<api::NetworkCreate> {
        let text = json!({
            "name": "blue", "id": "a545a301", "driver": "vxmesh", "created": "0001-01-01T00:00:00Z",
            "subnets": subnets, "ipv6_enabled": false, "internal": true, "dns_enabled": true,
            "options": options,
        });
        parse::<NetavarkNetwork>(&text.to_string())?.request()
    };
    let made = network(json!({ "vni": "42", "encrypted": "true" }), json!(null)).unwrap();
    assert_eq!((made.vni.unwrap().get(), made.internal, made.subnets.len()), (42, true, 0));
    assert_eq!(made.options, [("encrypted".to_owned(), "true".to_owned())].into());
    assert!(network(json!({ "vni": "many" }), json!(null)).is_err());
    let ranged = json!([{ "subnet": "10.67.0.0/24", "lease_range": { "start_ip": "10.67.0.9" } }]);
    assert!(network(json!(null), ranged).unwrap_err().to_string().contains("--ip-range"));
}

#[test]
fn options_that_vxmesh_does_not_have_are_refused() {
    let refused = |key: &str, value: Value| {
        let mut text = json!({ "name": "blue", "dns_enabled": true, "routes": [], "network_interface": null });
        text[key] = value;
        parse::<NetavarkNetwork>(&text.to_string()).unwrap().request().err().map(|e| e.to_string())
    };
    assert_eq!(refused("ipam_options", json!({ "driver": "host-local" })), None);
    let route = json!([{ "destination": "10.0.0.0/8", "gateway": "10.9.0.1" }]);
    for (key, value, option) in [
        ("routes", route, "--route"),
        ("dns_enabled", json!(false), "--disable-dns"),
        ("network_dns_servers", json!(["192.0.2.1"]), "--dns"),
        ("network_interface", json!("br7"), "--interface-name"),
        ("ipam_options", json!({ "driver": "dhcp" }), "--ipam-driver"),
    ] {
        let why = refused(key, value).unwrap();
        assert!(why.ends_with(&format!("omit {option}")) || why.contains(&format!("support {option}:")), "{why}");
    }
}

#[test]
fn the_program_knows_by_its_path_who_has_started_it() {
    assert!(is_called(Path::new("/usr/libexec/netavark/vxmesh")));
    assert!(!["/usr/bin/vxmesh", "vxmesh", ""].iter().any(|path| is_called(Path::new(path))));
}
