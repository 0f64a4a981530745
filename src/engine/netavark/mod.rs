//! The netavark plug-in: the network driver `vxmesh` of Podman 4.5 and later.
//!
//! netavark runs a plug-in for each container, and names the driver by the plug-in's file. The
//! [description](https://github.com/containers/netavark/blob/main/plugin-API.md) defines the protocol.

mod create;
mod request;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use serde_json::{Value, json};
use vxmesh_datapath::core::limits::abridge::abridge;

use self::request::{NetavarkExec, NetavarkNetwork};
use super::containers;
use super::podman;
use super::podman::labels::PluginKind;
use crate::api;
use crate::client::Client;
use crate::host::config::user_dirs::UserDirs;

/// The name of the driver, and of the plug-in's file.
pub(crate) const NETAVARK_DRIVER: &str = "vxmesh";
/// The name of the directory with netavark's plug-ins.
pub(crate) const NETAVARK_DIR_NAME: &str = "netavark";
/// The size limit of the request on stdin, in bytes.
const MAX_NETAVARK_REQUEST_SIZE: u64 = 1 << 20;

/// Whether this binary was invoked as a netavark plug-in. `program` is `argv[0]`.
pub(crate) fn is_called(program: &Path) -> bool {
    program.parent().and_then(Path::file_name) == Some(OsStr::new(NETAVARK_DIR_NAME))
}

/// Runs one plug-in command: `info`, `create`, `setup` or `teardown`.
pub fn main() -> ExitCode {
    let mut text = String::new();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let read = std::io::stdin().take(MAX_NETAVARK_REQUEST_SIZE).read_to_string(&mut text);
    let done = read.context("cannot read the request").and_then(|_| run(&arguments, &text));
    let (page, status) = match done {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(page)) => (page, ExitCode::SUCCESS),
        Err(why) => (json!({ "error": abridge(&format!("{why:#}")) }), ExitCode::FAILURE),
    };
    // Podman may have closed the pipe, and still gets the exit status.
    let _ = writeln!(std::io::stdout(), "{page}");
    status
}

fn run(arguments: &[&str], text: &str) -> anyhow::Result<Option<Value>> {
    match arguments {
        ["info"] => {
            let version = env!("CARGO_PKG_VERSION");
            Ok(Some(json!({ "version": version, "api_version": "1.0.0" })))
        }
        ["create"] => {
            let mut network: NetavarkNetwork = parse(text)?;
            if podman::labels::is_called_through_socket() {
                network.allow_for_docker_api();
            }
            let created = create::provide(&daemon_client()?, &network)?;
            network.describe(&created);
            Ok(Some(serde_json::to_value(network)?))
        }
        ["setup", netns] => setup(&daemon_client()?, netns, &parse(text)?).map(Some),
        ["teardown", _] => teardown(&daemon_client()?, &parse(text)?).map(|()| None),
        _ => bail!("this program is meant to be run by Podman: see `vxmesh install podman`"),
    }
}

fn daemon_client() -> anyhow::Result<Client> {
    let socket: PathBuf = match std::env::var_os("VXMESH_SOCKET") {
        Some(socket) => socket.into(),
        // Rootless Podman hides /run from its plug-ins, and with it root's daemon.
        None => UserDirs::find().map_or(api::DEFAULT_SOCKET.into(), |user| user.socket()),
    };
    Client::new(socket)
}

fn parse<T: serde::de::DeserializeOwned>(text: &str) -> anyhow::Result<T> {
    serde_json::from_str(text).context("cannot parse the request")
}

fn setup(daemon: &Client, netns: &str, call: &NetavarkExec) -> anyhow::Result<Value> {
    let request = call.attach(netns)?;
    let resolvers = call.resolver()?.addresses(daemon, &request.network).context("vxmesh")?;
    let endpoint = containers::attach(daemon, PluginKind::Netavark, request, call.settings()?, Default::default())
        .context("vxmesh")?;

    let mut subnets = Vec::new();
    for address in &endpoint.addresses {
        let gateway = endpoint.gateways.iter().find(|gateway| gateway.is_ipv4() == address.addr().is_ipv4());
        subnets.push(json!({ "ipnet": address, "gateway": gateway }));
    }

    let interface = json!({ "mac_address": endpoint.mac, "subnets": subnets });
    Ok(json!({
        "dns_search_domains": [],
        "dns_server_ips": resolvers,
        "interfaces": { call.ifname(): interface },
    }))
}

/// Succeeds also if there is nothing to remove.
fn teardown(daemon: &Client, call: &NetavarkExec) -> anyhow::Result<()> {
    let all = containers::endpoints(daemon)?;
    for endpoint in all.iter().filter(|endpoint| call.is_of(endpoint)) {
        containers::detach(daemon, endpoint)?;
    }
    Ok(())
}
