//! What Docker has made of a project's `app` at the moment.

use std::fs::{self, File};
use std::net::Ipv4Addr;

use serde_json::Value;
use support::engines::Host;

use super::project::{FIRST_ANSWER, Project};

/// A bridge on which the container has an interface.
pub(super) struct Bridge {
    /// The host's address there.
    pub(super) gateway: Ipv4Addr,
    /// Whether a user has created it, unlike `docker_gwbridge`.
    pub(super) is_users: bool,
    /// Whether the default route that Docker has set leads there.
    pub(super) is_default_route: bool,
}

pub(super) struct RunningApp {
    pub(super) name: String,
    pub(super) namespace: File,
    /// Its address on the vxmesh network.
    pub(super) address: Ipv4Addr,
    pub(super) bridges: Vec<Bridge>,
    /// Whether Docker has opened its published ports, and not vxmesh.
    pub(super) has_dockers_ports: bool,
    pid: u64,
}

impl RunningApp {
    pub(super) fn inspect(host: &Host, project: &Project) -> Result<RunningApp, String> {
        let name = project.app(host);
        let container = host.api(&format!("/containers/{name}/json"));
        let not_running = || format!("{name} does not run: {}", container["State"]["Error"]);
        let pid = container["State"]["Pid"].as_u64().ok_or_else(not_running)?;
        let namespace = File::open(host.file(&format!("/proc/{pid}/ns/net"))).map_err(|_| not_running())?;

        let settings = &container["NetworkSettings"];
        let address = ipv4(&settings["Networks"][project.network()]["IPAddress"]).ok_or_else(not_running)?;
        let has_dockers_ports = settings["Ports"].as_object().is_some_and(|ports| ports.values().any(Value::is_array));
        Ok(RunningApp { name, namespace, address, bridges: bridges_of(host, pid), has_dockers_ports, pid })
    }

    /// Whether the refused server has answered the first connection since the container's start.
    pub(super) fn has_leaked_at_start(&self, host: &Host) -> bool {
        let answer = fs::read(host.file(&format!("/proc/{}/root{FIRST_ANSWER}", self.pid)));
        answer.is_ok_and(|answer| !answer.is_empty())
    }
}

/// Finds a container's bridges by its main routing table, because `docker inspect` leaves out `docker_gwbridge`.
fn bridges_of(host: &Host, pid: u64) -> Vec<Bridge> {
    let routes = host.run(&format!("nsenter --target {pid} --net ip -json route"));
    let routes: Vec<Value> = serde_json::from_str(&routes).unwrap();

    let mut bridges = Vec::new();
    for network in host.api("/networks").as_array().unwrap() {
        let config = &network["IPAM"]["Config"][0];
        if network["Driver"] == "bridge" && routes.iter().any(|route| route["dst"] == config["Subnet"]) {
            let is_default = |route: &Value| route["dst"] == "default" && route["gateway"] == config["Gateway"];
            bridges.push(Bridge {
                gateway: ipv4(&config["Gateway"]).unwrap(),
                is_users: network["Name"] != "docker_gwbridge",
                is_default_route: routes.iter().any(is_default),
            });
        }
    }
    bridges
}

fn ipv4(text: &Value) -> Option<Ipv4Addr> {
    text.as_str()?.parse().ok()
}
