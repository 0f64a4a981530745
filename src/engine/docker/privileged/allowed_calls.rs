//! The calls of Docker's API that a confined daemon may make. With any other, it could start a privileged container.
//!
//! The fuzz target `helper` compiles this file, so it imports nothing of vxmesh.

use serde_json::{Map, Value};

/// Those of `standalone`. dockerd also reads keys in another case, so a list of forbidden ones would not do.
const NETWORK_KEYS: [&str; 9] =
    ["Name", "CheckDuplicate", "Driver", "Internal", "EnableIPv4", "EnableIPv6", "IPAM", "Options", "Labels"];
const IPAM_KEYS: [&str; 2] = ["Driver", "Config"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AllowedDockerCall<'a> {
    /// A GET that is passed on as it is.
    Read,
    /// `GET /swarm`, whose answer also has the token with which a manager joins.
    SwarmId,
    /// With the body, written anew.
    CreateNetwork(String),
    RemoveNetwork(&'a str),
    StartContainer(&'a str),
}

impl AllowedDockerCall<'_> {
    /// `None` for a call that is refused. `path` has no query, and `driver` is the name of vxmesh's drivers.
    pub(crate) fn of<'a>(method: &str, path: &'a str, body: &[u8], driver: &str) -> Option<AllowedDockerCall<'a>> {
        let segments: Vec<&str> = path.strip_prefix('/')?.split('/').collect();
        if !segments.iter().all(|segment| is_plain_segment(segment)) {
            return None;
        }

        let route = if is_api_version(segments[0]) { &segments[1..] } else { &segments[..] };
        match (method, route) {
            ("GET", ["_ping" | "version" | "info" | "events" | "networks" | "nodes" | "services" | "tasks"])
            | (
                "GET",
                ["containers", "json"]
                | ["nodes" | "networks" | "volumes", _]
                | ["containers" | "images" | "plugins", _, "json"],
            ) => Some(AllowedDockerCall::Read),
            ("GET", ["swarm"]) => Some(AllowedDockerCall::SwarmId),
            ("POST", ["networks", "create"]) => own_network(body, driver).map(AllowedDockerCall::CreateNetwork),
            ("DELETE", ["networks", id]) => Some(AllowedDockerCall::RemoveNetwork(id)),
            ("POST", ["containers", id, "start"]) => Some(AllowedDockerCall::StartContainer(id)),
            _ => None,
        }
    }
}

/// Whether dockerd takes a segment of a path as it stands. It would decode "%2F" and resolve "..", and so find another
/// route.
fn is_plain_segment(segment: &str) -> bool {
    let has_plain_characters = segment.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c));
    !segment.is_empty() && !segment.starts_with('.') && has_plain_characters
}

fn is_api_version(segment: &str) -> bool {
    segment.strip_prefix("v1.").is_some_and(|minor| minor.parse::<u8>().is_ok())
}

/// The request for a network, if both of its drivers are vxmesh's.
fn own_network(body: &[u8], driver: &str) -> Option<String> {
    let network: Value = serde_json::from_slice(body).ok()?;
    let is_allowed = is_for_driver(network.as_object()?, &NETWORK_KEYS, driver)
        && is_for_driver(network["IPAM"].as_object()?, &IPAM_KEYS, driver);

    // A key that the body has twice is there once now.
    if is_allowed { Some(network.to_string()) } else { None }
}

/// Whether an object names `driver`, and has only allowed keys.
fn is_for_driver(object: &Map<String, Value>, allowed_keys: &[&str], driver: &str) -> bool {
    let has_allowed_keys = object.keys().all(|key| allowed_keys.contains(&key.as_str()));
    has_allowed_keys && object.get("Driver").is_some_and(|named| named == driver)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call<'a>(line: &'a str, body: &str) -> Option<AllowedDockerCall<'a>> {
        let (method, path) = line.split_once(' ').unwrap();
        AllowedDockerCall::of(method, path, body.as_bytes(), "vxmesh")
    }

    #[test]
    fn only_the_listed_routes_pass() {
        for read in [
            "GET /_ping",
            "GET /v1.51/volumes/shop_data",
            "GET /v1.51/images/sha256:0a/json",
            "GET /v1.41/plugins/vxmesh:swarm/json",
        ] {
            assert_eq!(call(read, ""), Some(AllowedDockerCall::Read), "{read}");
        }
        assert_eq!(call("POST /v1.41/containers/0a/start", ""), Some(AllowedDockerCall::StartContainer("0a")));
        for refused in [
            "POST /v1.41/containers/create",
            "POST /containers/0a/exec",
            "GET /containers/0a/archive",
            "GET /containers/0a/attach/ws",
            "GET /swarm/unlockkey",
            "GET /nodes/..",
            "GET /nodes/..%2Fswarm",
            "GET /v1.41",
            "GET //info",
            "DELETE /containers/0a",
        ] {
            assert_eq!(call(refused, ""), None, "{refused}");
        }
    }

    #[test]
    fn only_networks_of_our_drivers_are_created() {
        let create = |body: &str| call("POST /networks/create", &body.replace('\'', "\""));
        let own = r#"{"Driver":"vxmesh","IPAM":{"Driver":"vxmesh"}}"#;
        let twice = "{'Driver':'macvlan','Driver':'vxmesh','IPAM':{'Driver':'vxmesh'}}";
        assert_eq!(create(twice), Some(AllowedDockerCall::CreateNetwork(own.to_owned())));
        for refused in [
            "{'Driver':'macvlan','IPAM':{'Driver':'vxmesh'}}",
            "{'Driver':'vxmesh','driver':'macvlan','IPAM':{'Driver':'vxmesh'}}",
            "{'Driver':'vxmesh','IPAM':{'Driver':'default'}}",
            "{'Driver':'vxmesh'}",
            "[]",
        ] {
            assert_eq!(create(refused), None, "{refused}");
        }
    }
}
