//! Compares what a reader gets with what Docker's socket says.

use std::time::Duration;

use serde_json::{Value, json};
use support::engines::Host;
use support::{holds_within, wait_until};

use super::{RUN, get};

const COMPARISON_TIME_LIMIT: Duration = Duration::from_secs(60);

/// The fields of a list and of an inspection that readers get, as JSON pointers. Those of each network are extra.
const LISTED_FIELDS: &str = "/Id /Names /Image /Created /State /Labels /Ports /HostConfig/NetworkMode";
const INSPECTED_FIELDS: &str = "/Id /Name /Created /State/Running /State/Status /State/Health/Status /Config/Image \
    /Config/Labels /HostConfig/NetworkMode /NetworkSettings/Ports";
const ENDPOINT_FIELDS: &str = "/NetworkID /IPAddress /GlobalIPv6Address";
const NETWORK_FIELDS: &str = "/Id /Name /Driver /Scope /Internal /Ingress /Labels";

/// Each container's name, its options, and the state that it stays in. Their image exposes port 81.
const KINDS: [(&str, &str, &str); 13] = [
    ("is-meshed", "--network proxy --publish 8081:81 --health-cmd true --health-interval 1s", "running"),
    ("is-meshed-off-bridge", "--network proxy --label vxmesh.allow=a.test", "running"),
    ("is-meshed-sidecar", "--network container:is-meshed", "running"),
    ("is-bridged", "--publish 8082:80 --publish 127.0.0.1:8083:53/udp", "running"),
    ("is-bridged-sidecar", "--network container:is-bridged", "running"),
    ("is-on-host", "--network host", "running"),
    ("is-on-host-sidecar", "--network container:is-on-host", "running"),
    ("is-offline", "--network none", "running"),
    ("is-restarting", "--network proxy --restart always", "restarting"),
    ("is-stopped", "--network proxy --publish 8084:80", "exited"),
    ("is-stopped-on-bridge", "--publish 8085:80", "exited"),
    ("is-stopped-sidecar", "--network container:is-meshed", "exited"),
    ("is-created", "--network proxy --publish 8086:80", "created"),
];

/// How well the daemon knows when a container was created.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum CreationTime {
    Exact,
    /// A container that was stopped when the daemon started is known only from dockerd's list.
    WholeSeconds,
}

pub(super) fn start_all_kinds(host: &Host) {
    // Docker refuses `--expose` for a container in another's namespace.
    host.run("docker commit --change 'EXPOSE 81' $(docker create busybox) exposing");
    for (name, options, state) in KINDS {
        let container = format!("--name {name} --label kind --env PASSWORD=secret {options} exposing");
        host.run(&match state {
            "created" => format!("docker create {container} true"),
            "restarting" => format!("{RUN} {container} false"),
            "exited" => format!("{RUN} {container} sleep 999; docker stop {name}"),
            _ => format!("{RUN} {container} sleep 999"),
        });
    }
}

/// Checks that a reader gets Docker's values for each of [`KINDS`], and no other fields.
pub(super) fn check_containers(host: &Host, reader: &str, creation_time: CreationTime) {
    let host_name = host.run("hostname");
    for (name, _, state) in KINDS {
        let filters = format!("filters=%7B%22name%22:%5B%22%5E/{name}%24%22%5D%7D");
        let paths = [
            format!("/containers/{name}/json"),
            format!("/containers/json?all=1&{filters}"),
            format!("/containers/json?{filters}"),
        ];
        for path in paths {
            let (mut served, mut expected) = (Value::Null, Value::Null);
            let is_equal = holds_within(COMPARISON_TIME_LIMIT, || {
                served = comparable(get(host, reader, &path).unwrap_or_default(), creation_time);
                expected = comparable(expected_answer(&host.api(&path), name, &host_name), creation_time);
                // A container in a crash loop runs for a moment now and then.
                let seen_state = expected["State"]["Status"].as_str().or(expected[0]["State"].as_str());
                served == expected && seen_state.is_none_or(|seen| seen == state)
            });
            assert!(is_equal, "{path}, when {state}:\n  served: {served}\nexpected: {expected}");
        }
    }
}

pub(super) fn check_networks_and_info(host: &Host, reader: &str) {
    let proxy = pick(&host.api("/networks/proxy"), NETWORK_FIELDS);
    let id = proxy["Id"].as_str().unwrap();
    for named in ["proxy", id, &id[..12]] {
        let path = format!("/networks/{named}");
        wait_until(&format!("{path} is {proxy}"), || get(host, reader, &path).as_ref() == Some(&proxy));
    }
    assert_eq!(get(host, reader, "/networks/nothing"), None);

    let fields = "/Name /OSType /Swarm/LocalNodeState";
    assert_eq!(pick(&get(host, reader, "/info").unwrap(), fields), pick(&host.api("/info"), fields));
}

/// What a reader must get in place of Docker's answer about the container `name`, which is a list or an inspection.
fn expected_answer(of_docker: &Value, name: &str, host_name: &str) -> Value {
    // These are in a namespace with an endpoint of vxmesh, where Docker may list no ports.
    let gains_port = name.starts_with("is-meshed");

    let Some(list) = of_docker.as_array() else {
        let mut inspection = with_networks(of_docker, INSPECTED_FIELDS);
        inspection["Config"]["Labels"]["vxmesh.host"] = json!(host_name);
        if gains_port {
            inspection["NetworkSettings"]["Ports"].as_object_mut().unwrap().entry("81/tcp").or_insert(Value::Null);
        }
        return inspection;
    };

    let mut items = Vec::from_iter(list.iter().map(|item| with_networks(item, LISTED_FIELDS)));
    for item in &mut items {
        item["Labels"]["vxmesh.host"] = json!(host_name);
        let ports = item["Ports"].as_array_mut().unwrap();
        if gains_port && ports.is_empty() {
            ports.push(json!({ "PrivatePort": 81, "Type": "tcp" }));
        }
    }
    items.into()
}

/// The `fields` of a container, and the [`ENDPOINT_FIELDS`] of each of its networks.
fn with_networks(container: &Value, fields: &str) -> Value {
    let networks = container["NetworkSettings"]["Networks"].as_object().unwrap().iter();
    let mut picked = pick(container, fields);
    picked["NetworkSettings"]["Networks"] =
        networks.map(|(name, endpoint)| (name.clone(), pick(endpoint, ENDPOINT_FIELDS))).collect();
    picked
}

/// Those of `fields` that `object` has.
fn pick(object: &Value, fields: &str) -> Value {
    let mut picked = json!({});
    for pointer in fields.split(' ') {
        if let Some(value) = object.pointer(pointer) {
            *pointer.split('/').skip(1).fold(&mut picked, |parent, key| &mut parent[key]) = value.clone();
        }
    }
    picked
}

/// Sorts a list's ports, which Docker has in random order, and cuts the creation time to what the daemon knows.
fn comparable(mut answer: Value, creation_time: CreationTime) -> Value {
    if let Some(Value::Array(ports)) = answer.pointer_mut("/0/Ports") {
        ports.sort_by_key(|port| (port["PrivatePort"].as_u64(), port["IP"].to_string()));
    }
    if let Some(Value::String(created)) = answer.get_mut("Created")
        && creation_time == CreationTime::WholeSeconds
    {
        created.truncate("2027-01-08T10:20:30".len());
    }
    answer
}
