//! The DNAT rule for DNS in a sandbox whose engine uses iptables. Call these functions on a thread in the sandbox's
//! namespace.

use std::net::SocketAddr;
use std::process::Command;

use super::address::{RESOLVER_IP, RESOLVER_PORT};
use crate::host::error::{Error, failed};

/// The chain of Docker's rules.
const DOCKER_DNS_CHAIN: &str = "DOCKER_OUTPUT";

/// Redirects the sandbox's queries to a port.
pub(super) fn dnat_to(port: u16) -> Result<(), Error> {
    let target = format!("--to-destination {RESOLVER_IP}:{port}");
    // Insert before deleting: the container may already be sending queries.
    iptables(&format!("-I OUTPUT -d {RESOLVER_IP}/32 -p udp --dport {RESOLVER_PORT} -j DNAT {target}"))?;
    // Delete the previous daemon's rule.
    delete(|rule| !rule.ends_with(&target))
}

/// Leaves the queries to the engine.
pub(super) fn withdraw() -> Result<(), Error> {
    delete(|_| true)
}

/// Deletes the chosen ones of vxmesh's rules.
fn delete(is_chosen: impl Fn(&str) -> bool) -> Result<(), Error> {
    let own =
        format!("-d {RESOLVER_IP}/32 -p udp -m udp --dport {RESOLVER_PORT} -j DNAT --to-destination {RESOLVER_IP}:");
    let rules = iptables("-S OUTPUT")?;
    let mut chosen = rules.lines().filter(|rule| rule.contains(&own) && is_chosen(rule));
    chosen.try_for_each(|rule| iptables(&rule.replacen("-A", "-D", 1)).map(drop))
}

/// The target of the engine's own DNAT rule for UDP.
pub(super) fn resolver_of_engine() -> Result<SocketAddr, Error> {
    let rules = iptables(&format!("-S {DOCKER_DNS_CHAIN}"))?;
    let of_datagrams = rules.lines().filter(|rule| rule.contains("-p udp"));
    let mut ports = of_datagrams.filter_map(|rule| rule.split("--to-destination ").nth(1)?.split_whitespace().next());
    ports
        .find_map(|address| address.parse().ok())
        .ok_or_else(|| Error::Failed("the container engine has no resolver in the container".to_owned()))
}

/// Runs iptables in this thread's namespace.
fn iptables(arguments: &str) -> Result<String, Error> {
    let mut command = Command::new("iptables");
    command.args(["--wait", "--table", "nat"]).args(arguments.split(' '));
    // The default lock file may be read-only for a systemd service.
    command.env("XTABLES_LOCKFILE", "/run/vxmesh/xtables.lock");
    let output = command.output().map_err(failed("cannot run iptables"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(Error::Failed(format!("iptables {arguments}: {}", why.trim())))
}
