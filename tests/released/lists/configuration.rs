//! Keys of `vxmesh.toml`. Users have stored these files, so a key of any release must stay.

use std::path::Path;

use vxmesh::host::config::DaemonSettings;

use super::{record, recorded};

/// Every key, and all choices.
const KEYS: &[&str] = &[
    "data-dir = \"/var/lib/vxmesh\"",
    "socket = \"/run/vxmesh/vxmesh.sock\"",
    "socket-group = \"netdev\"",
    "user = \"vxmesh\"",
    "name = \"host-a\"",
    "advertise = \"eth1\"",
    "listen = \"eth1\"",
    "behind-nat = true",
    "intermittent = true",
    "data-port = 4790",
    "gossip-port = 7947",
    "offload = \"auto\"",
    "offload = \"off\"",
    "udp-gso = \"auto\"",
    "udp-gso = \"off\"",
    "partial-checksums = \"auto\"",
    "partial-checksums = \"off\"",
    "big-tcp = \"auto\"",
    "big-tcp = \"off\"",
    "workers = \"auto\"",
    "workers = 2",
    "busy-poll = false",
    "dns = [\"192.0.2.53\", \"2001:db8::53\"]",
    "cipher = \"auto\"",
    "cipher = \"aes-256-gcm\"",
    "cipher = \"chacha20-poly1305\"",
    "cipher = \"aegis-256x2\"",
    "allow-egress = [\"169.254.169.254/32\"]",
    "allow-privileged-ports = [\"192.0.2.50\"]",
    "docker = \"unix:///var/run/docker.sock\"",
    "log-format = \"text\"",
    "log-format = \"json\"",
    "log-level = \"warn\"",
    "log-level = \"info\"",
    "log-level = \"debug\"",
    "log-level = \"trace\"",
    "metrics = \"192.0.2.1:9105\"",
    "container-metrics = 100",
    "flow-log = \"/var/log/vxmesh/flows.json\"",
    "remote-capture = \"off\"",
    "remote-capture = \"plain\"",
    "remote-capture = \"all\"",
    "relay-limit = \"100mbit\"",
    "uplink = \"18mbit\"",
    "join = [\"host-a\", \"host-b:7946\"]",
    "token-file = \"/etc/vxmesh/token\"",
    "forget-after = \"24h\"",
    "trusted-underlay = [\"192.0.2.0/24\"]",
];

fn load(dir: &Path, line: &str) -> Result<DaemonSettings, String> {
    let file = dir.join("vxmesh.toml");
    std::fs::write(&file, line).unwrap();
    DaemonSettings::load(&file).map_err(|e| e.to_string())
}

#[test]
fn every_released_key_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let all = KEYS.iter().map(|line| load(dir.path(), line).unwrap());
    let all = all.fold(DaemonSettings::default(), |all, key| all.over(key));
    // A new key fails to compile here until it is in the list above.
    let DaemonSettings {
        data_dir: Some(_),
        socket: Some(_),
        socket_group: Some(_),
        user: Some(_),
        name: Some(_),
        advertise: Some(_),
        listen: Some(_),
        behind_nat: Some(_),
        intermittent: Some(_),
        data_port: Some(_),
        gossip_port: Some(_),
        offload: Some(_),
        udp_gso: Some(_),
        partial_checksums: Some(_),
        big_tcp: Some(_),
        workers: Some(_),
        busy_poll: Some(_),
        dns: Some(_),
        cipher: Some(_),
        trusted_underlay: Some(_),
        allow_egress: Some(_),
        allow_privileged_ports: Some(_),
        docker: Some(_),
        log_format: Some(_),
        log_level: Some(_),
        metrics: Some(_),
        container_metrics: Some(_),
        flow_log: Some(_),
        remote_capture: Some(_),
        relay_limit: Some(_),
        uplink: Some(_),
        join: Some(_),
        token_file: Some(_),
        forget_after: Some(_),
    } = all
    else {
        panic!("a key is missing above: {all:?}")
    };
    record("configuration", &KEYS.iter().map(ToString::to_string).collect());
    for line in recorded("configuration") {
        let read = load(dir.path(), &line);
        assert!(read.is_ok_and(|read| read != DaemonSettings::default()), "{line}");
    }
}
