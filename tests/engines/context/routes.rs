//! The routes of the Docker Engine API that vxmesh does not change.
//!
//! Each call leaves dockerd as it is, so that it can be repeated. No object is named `none`, and `NONE` is no valid
//! name of an image, so dockerd asks no registry. The bodies are not JSON.

/// Calls whose answers are always the same, by method.
#[rustfmt::skip]
pub(super) const STEADY_CALLS: [(&str, &[&str]); 6] = [
    ("HEAD", &["/_ping", "/containers/none/archive?path=/"]),
    ("OPTIONS", &["/containers/json"]),
    ("GET", &[
        "/_ping", "/unknown", "//containers/json", "/events?since=x",
        "/containers/none/top", "/containers/none/logs?stdout=1", "/containers/none/changes", "/containers/none/export",
        "/containers/none/stats", "/containers/none/archive?path=/", "/containers/none/attach/ws",
        "/containers/none/checkpoints", "/exec/none/json",
        r#"/images/json?filters={"none":["x"]}"#, "/images/NONE/json", "/images/NONE/history", "/images/NONE/get",
        "/images/get?names=NONE", "/images/search?limit=x", "/distribution/NONE/json",
        "/volumes?filters=x", "/plugins", "/plugins/none/json", "/plugins/privileges?remote=NONE",
        "/swarm", "/swarm/unlockkey", "/nodes", "/nodes/none", "/services/none/logs", "/tasks/none/logs",
        "/secrets", "/secrets/none", "/configs", "/configs/none",
    ]),
    ("POST", &[
        "/auth", "/session", "/grpc", "/commit?container=none", "/build?shmsize=x", "/build/prune?filters=x",
        "/build/cancel",
        "/containers/none/start", "/containers/none/stop", "/containers/none/restart", "/containers/none/kill",
        "/containers/none/update", "/containers/none/rename?name=other", "/containers/none/pause",
        "/containers/none/unpause", "/containers/none/attach", "/containers/none/wait", "/containers/none/resize",
        "/containers/none/exec", "/containers/none/checkpoints", "/containers/prune?filters=x",
        "/exec/none/start", "/exec/none/resize",
        "/images/create?fromImage=NONE", "/images/NONE/push", "/images/NONE/tag", "/images/prune?filters=x",
        "/networks/none/connect", "/networks/none/disconnect", "/networks/prune?filters=x",
        "/volumes/create", "/volumes/prune?filters=x",
        "/plugins/pull", "/plugins/create?name=NONE", "/plugins/none/enable", "/plugins/none/disable",
        "/plugins/none/upgrade", "/plugins/NONE/push", "/plugins/none/set",
        "/swarm/init", "/swarm/join", "/swarm/leave", "/swarm/update", "/swarm/unlock", "/nodes/none/update",
        "/secrets/create", "/secrets/none/update", "/configs/create", "/configs/none/update",
    ]),
    ("PUT", &["/containers/none/archive?path=/", "/volumes/none"]),
    ("DELETE", &[
        "/containers/none", "/containers/none/checkpoints/none", "/images/NONE", "/networks/no-network",
        "/plugins/none", "/nodes/none", "/services/none", "/secrets/none", "/configs/none",
    ]),
];

/// Calls that dockerd may give up when their client half-closes the connection, so that is not compared.
pub(super) const CANCELLABLE_CALLS: [(&str, &str); 6] = [
    ("GET", "/version"),
    ("GET", "/images/busybox/json"),
    ("GET", "/events?since=1&until=2"),
    ("GET", "/volumes/none"),
    ("DELETE", "/volumes/none"),
    ("POST", "/images/load"),
];

/// GETs whose answers have the time of day in them, so only their fields are compared.
pub(super) const CHANGING_ANSWERS: [&str; 2] = ["/info", "/system/df"];
