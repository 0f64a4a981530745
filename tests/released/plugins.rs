//! Container engines run links to the program file. During an upgrade, these plug-ins are therefore of a later
//! version than the daemon.

use std::io::Write;
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use vxmesh::client::Client;

use crate::{host_of, released};
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::netns::Netns;
use support::{LAST_RELEASE, root};

/// Calls a plug-in, and returns its answer.
pub(crate) fn call(link: &str, arguments: &[&str], variables: &[(&str, &str)], request: &Value) -> Value {
    let directory = tempfile::tempdir().unwrap();
    let plugin = directory.path().join(link);
    std::fs::create_dir_all(plugin.parent().unwrap()).unwrap();
    symlink(binary(), &plugin).unwrap();
    let mut plugin = Command::new(&plugin);
    plugin.args(arguments).env_clear().envs(variables.iter().copied());
    let mut plugin = plugin.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    plugin.stdin.take().unwrap().write_all(request.to_string().as_bytes()).unwrap();
    let output = plugin.wait_with_output().unwrap();
    let answer = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{link} {arguments:?} {variables:?}: {answer}");
    serde_json::from_str(&answer).unwrap_or_default()
}

fn earlier_host(fabric: &Fabric, program: &std::path::Path) -> Host {
    let host = host_of(program, fabric, 1);
    host.ok("network create red --subnet 10.1.0.0/24");
    host
}

#[test]
fn cni_adds_and_removes_containers_before_the_daemon_restarts() {
    need!(root());
    let (released, fabric) = (released!(), Fabric::new());
    let host = earlier_host(&fabric, &released);
    let pod = Netns::new("pod");
    let netns = pod.path().display().to_string();
    let port = json!({ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" });
    let config = json!({
        "cniVersion": "1.0.0", "name": "red", "type": "vxmesh-cni", "network": "red",
        "socket": host.socket(), "runtimeConfig": { "portMappings": [port] },
    });
    let cni = |command| {
        let variables =
            [("CNI_COMMAND", command), ("CNI_CONTAINERID", pod.name()), ("CNI_NETNS", &netns), ("CNI_IFNAME", "eth0")];
        call("vxmesh-cni", &[], &variables, &config)
    };
    let added = cni("ADD");
    assert!(added["ips"][0]["address"].as_str().unwrap().starts_with("10.1.0."), "{added}");
    pod.ping([10, 1, 0, 1]);
    cni("CHECK");
    cni("DEL");
    assert!(!pod.has_interface("eth0"));
}

#[test]
fn podman_adds_and_removes_containers_before_the_daemon_restarts() {
    need!(root());
    let (released, fabric) = (released!(), Fabric::new());
    let host = earlier_host(&fabric, &released);
    let container = Netns::new("c");
    let netns = container.path().display().to_string();
    let socket = host.socket().display().to_string();
    let podman = |arguments: &[&str], request: &Value| {
        call("netavark/vxmesh", arguments, &[("VXMESH_SOCKET", &socket)], request)
    };
    let network = json!({ "name": "blue", "id": "a545", "driver": "vxmesh" });
    let network = podman(&["create"], &network);
    let request = json!({
        "container_id": container.name(), "container_name": "shop", "network": network,
        "network_options": { "interface_name": "eth0" },
    });
    podman(&["setup", &netns], &request);
    assert!(container.has_interface("eth0"));
    podman(&["teardown", &netns], &request);
    assert!(!container.has_interface("eth0"));
}

#[test]
fn a_request_that_the_daemon_does_not_know_names_both_versions() {
    need!(root());
    let (released, fabric) = (released!(), Fabric::new());
    let host = earlier_host(&fabric, &released);
    let client = Client::new(host.socket()).unwrap();
    let later = [
        client.get::<Value>("/v1/later").unwrap_err(),
        client.put("/v1/networks").unwrap_err(),
        client.post::<Value>("/v1/networks", &json!({ "name": "blue", "later": 1 })).unwrap_err(),
    ];
    for error in later {
        let own = env!("CARGO_PKG_VERSION");
        let expected = format!(
            "the daemon still runs vxmesh {LAST_RELEASE}.0, which does not know this request from vxmesh {own}: \
             restart the daemon"
        );
        assert_eq!(error.to_string(), expected);
    }
    // Other errors stay as they are.
    let error = client.get::<Value>("/v1/networks/green").unwrap_err().to_string();
    assert!(error.contains("green") && !error.contains("restart"), "{error}");
}
