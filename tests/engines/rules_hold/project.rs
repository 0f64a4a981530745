//! A cell's Compose project, and what a user does with it.
//!
//! The rules are for the container `app`. It is on a vxmesh network that the project creates, and publishes ports. If
//! the project has a bridge of its own, `db` is there too. No rule names `db`.

use std::fs;

use serde_json::{Value, json};
use support::engines::Host;

use super::cell::{Cell, Others, Sequel, Source};
use super::lab::{ALLOWED_NEIGHBOUR, ALLOWED_OUTSIDER, FURTHER_BRIDGE, REFUSED_OUTSIDER, SERVER_PORT, SINK_PORT};

/// The file in which `app` keeps the answer to its very first connection, which goes to the refused server.
pub(super) const FIRST_ANSWER: &str = "/first-answer";

const FIRST_HOST_PORT: u16 = 8000;

pub(super) struct Project {
    pub(super) cell: Cell,
    /// Leads to [`SERVER_PORT`], by TCP and UDP.
    pub(super) host_port: u16,
    /// Leads to [`SINK_PORT`], by UDP.
    pub(super) host_sink_port: u16,
}

impl Project {
    /// `index` tells the projects of a host apart.
    pub(super) fn new(cell: Cell, index: usize) -> Project {
        let host_port = FIRST_HOST_PORT + 2 * index as u16;
        Project { cell, host_port, host_sink_port: host_port + 1 }
    }

    pub(super) fn app(&self, host: &Host) -> String {
        host.compose_container(&self.cell.to_string(), "app")
    }

    /// The name of the vxmesh network.
    pub(super) fn network(&self) -> String {
        format!("{}_mesh", self.cell)
    }

    /// The key of the project's own bridge in its file.
    pub(super) fn own_bridge(&self) -> Option<&'static str> {
        match self.cell.others {
            Others::Alone | Others::Gwbridge => None,
            Others::Before => Some("default"),
            Others::After => Some("own"),
        }
    }

    /// Starts the project, and creates the service that its label names.
    pub(super) fn deploy(&self, host: &Host) -> Result<(), String> {
        self.up(host, 1)?;
        if self.cell.source == Source::Service {
            // Compose has just created the network, which gets its name a moment later.
            let network = self.network();
            crate::swarm::eventually(host, &format!("vxmesh network inspect {network}"));
            run(host, &format!("vxmesh service create {} --network {network}", self.cell))?;
        }
        Ok(())
    }

    /// Gives the rules, unless the file has them.
    pub(super) fn command_rules(&self, host: &Host) -> Result<(), String> {
        let subject = match self.cell.source {
            Source::Label | Source::DriverOpts | Source::NetworkOpts => return Ok(()),
            Source::Container => format!("container:{}", self.app(host)),
            Source::Service => format!("service:{}", self.cell),
            Source::Network => format!("network:{}", self.network()),
        };
        let targets = allowed_targets().join(" ");
        run(
            host,
            &format!("vxmesh policy allow --ingress {subject} {targets}; vxmesh policy allow {subject} {targets}"),
        )
    }

    pub(super) fn restart(&self, host: &Host) -> Result<(), String> {
        run(host, &format!("docker restart {}", self.app(host)))
    }

    pub(super) fn connect_further_bridge(&self, host: &Host) -> Result<(), String> {
        run(host, &format!("docker network connect {FURTHER_BRIDGE} {}", self.app(host)))
    }

    pub(super) fn disconnect_further_bridge(&self, host: &Host) -> Result<(), String> {
        run(host, &format!("docker network disconnect {FURTHER_BRIDGE} {}", self.app(host)))
    }

    pub(super) fn reconnect(&self, host: &Host) -> Result<(), String> {
        let ends = format!("{} {}", self.network(), self.app(host));
        run(host, &format!("docker network disconnect {ends}; docker network connect --alias app {ends}"))
    }

    pub(super) fn edit(&self, host: &Host) -> Result<(), String> {
        self.up(host, 2)
    }

    pub(super) fn down_and_up(&self, host: &Host) -> Result<(), String> {
        self.compose(host, "down")?;
        self.up(host, 1)
    }

    fn up(&self, host: &Host, version: u32) -> Result<(), String> {
        let directory = host.file(&self.directory());
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("docker-compose.yml"), self.file(version).to_string()).unwrap();
        self.compose(host, "up --detach")
    }

    fn compose(&self, host: &Host, arguments: &str) -> Result<(), String> {
        run(host, &format!("cd {}; {} {arguments}", self.directory(), host.compose()))
    }

    /// Compose names the project after it.
    fn directory(&self) -> String {
        format!("/var/lib/projects/{}", self.cell)
    }

    /// The Compose file, as JSON. Another `version` makes Compose recreate `app`.
    fn file(&self, version: u32) -> Value {
        let Project { cell, host_port, host_sink_port } = self;
        // A reboot then starts only the containers whose cells wait for it.
        let restart = if cell.sequel == Sequel::Reboot { "always" } else { "no" };
        let mut network = json!({ "driver": "vxmesh", "ipam": { "driver": "vxmesh" } });
        let mut app = json!({
            "image": "nginx",
            "command": ["sh", "-c", format!("get {REFUSED_OUTSIDER} >{FIRST_ANSWER} & exec serve")],
            "hostname": "app",
            "environment": { "VERSION": version.to_string() },
            "restart": restart,
            "ports": [
                format!("{host_port}:{SERVER_PORT}/tcp"),
                format!("{host_port}:{SERVER_PORT}/udp"),
                format!("{host_sink_port}:{SINK_PORT}/udp"),
            ],
            "networks": { "mesh": {} },
        });

        let targets = allowed_targets().join(",");
        let options = json!({ "allow": targets, "allow-ingress": targets });
        match cell.source {
            Source::Label => app["labels"] = json!({ "vxmesh.allow": targets, "vxmesh.allow-ingress": targets }),
            Source::DriverOpts => app["networks"]["mesh"]["driver_opts"] = options,
            Source::NetworkOpts => network["driver_opts"] = options,
            Source::Service => app["labels"] = json!({ "vxmesh.service": cell.to_string() }),
            // A rate is no rule, but keeps the container off `docker_gwbridge`.
            Source::Container | Source::Network if cell.others == Others::Alone => {
                app["labels"] = json!({ "vxmesh.rate": "1gbit" });
            }
            Source::Container | Source::Network => {}
        }

        let mut file = json!({ "services": { "app": app }, "networks": { "mesh": network } });
        if let Some(bridge) = self.own_bridge() {
            file["networks"][bridge] = json!({});
            file["services"]["app"]["networks"][bridge] = json!({});
            file["services"]["db"] =
                json!({ "image": "nginx", "hostname": "db", "restart": restart, "networks": [bridge] });
        }
        file
    }
}

/// Whom the rules allow, in both directions. The neighbours obey a network's rules too, so `app` is among them.
fn allowed_targets() -> [String; 3] {
    [ALLOWED_OUTSIDER.to_string(), ALLOWED_NEIGHBOUR.to_owned(), "app".to_owned()]
}

/// Runs shell commands. A failure ends only the cell.
pub(super) fn run(host: &Host, script: &str) -> Result<(), String> {
    let output = host.try_run(script);
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(format!("`{script}` fails: {}", said.lines().last().unwrap_or_default()))
}
