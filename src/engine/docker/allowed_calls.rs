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
        // dockerd would decode "%2F" and resolve "..", and so find another route.
        let is_plain = |segment: &&str| {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
            !segment.is_empty() && !segment.starts_with('.') && segment.chars().all(is_allowed)
        };
        let is_version = |segment: &str| segment.strip_prefix("v1.").is_some_and(|minor| minor.parse::<u8>().is_ok());
        let route = &segments[usize::from(is_version(segments[0]))..];
        match (method, route) {
            _ if !segments.iter().all(is_plain) => None,
            ("GET", ["_ping" | "version" | "info" | "events" | "networks" | "nodes" | "services" | "tasks"])
            | ("GET", ["containers", "json"] | ["nodes", _] | ["containers" | "images" | "plugins", _, "json"]) => {
                Some(AllowedDockerCall::Read)
            }
            ("GET", ["swarm"]) => Some(AllowedDockerCall::SwarmId),
            ("POST", ["networks", "create"]) => own_network(body, driver).map(AllowedDockerCall::CreateNetwork),
            ("DELETE", ["networks", id]) => Some(AllowedDockerCall::RemoveNetwork(id)),
            ("POST", ["containers", id, "start"]) => Some(AllowedDockerCall::StartContainer(id)),
            _ => None,
        }
    }
}

/// The request for a network, if both of its drivers are vxmesh's.
fn own_network(body: &[u8], driver: &str) -> Option<String> {
    let is_ours = |object: &Map<String, Value>, keys: &[&str]| {
        object.keys().all(|key| keys.contains(&key.as_str())) && object.get("Driver").is_some_and(|it| it == driver)
    };
    let network: Value = serde_json::from_slice(body).ok()?;
    let is_allowed = is_ours(network.as_object()?, &NETWORK_KEYS) && is_ours(network["IPAM"].as_object()?, &IPAM_KEYS);
    // A key that the body has twice is there once now.
    is_allowed.then(|| network.to_string())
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
        for read in ["GET /_ping", "GET /v1.51/images/sha256:0a/json", "GET /v1.41/plugins/vxmesh:swarm/json"] {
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
