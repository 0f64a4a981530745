//! The DNAT rules for DNS in a sandbox whose engine uses iptables. Call these functions on a thread in the sandbox's
//! namespace.
//!
//! Applications send from 127.0.0.1. The daemon sends from 127.0.0.11, so its forwarded queries skip these rules, and
//! match the engine's.

use super::address::{RESOLVER_IP, RESOLVER_PORT};
use crate::host::error::Error;

/// The chain of Docker's rules.
const DOCKER_DNS_CHAIN: &str = "DOCKER_OUTPUT";

/// Redirects the sandbox's queries to a UDP port and a TCP port. Returns whether an earlier daemon had rules.
pub(super) fn dnat_to([udp, tcp]: [u16; 2]) -> Result<bool, Error> {
    let rules = [("udp", udp), ("tcp", tcp)]
        .map(|(protocol, port)| format!("! -s {RESOLVER_IP}/32 {}{port}", rule_without_port(protocol)));
    // Insert before deleting: the container may already be sending queries.
    rules.iter().try_for_each(|rule| iptables(&format!("-I OUTPUT {rule}")).map(drop))?;
    // Delete the previous daemon's rules.
    delete(|old| !rules.iter().any(|rule| old.ends_with(rule)))
}

/// Leaves the queries to the engine.
pub(super) fn withdraw() -> Result<(), Error> {
    delete(|_| true).map(drop)
}

/// Drops all packets to 127.0.0.11 except those to this UDP port and this TCP port. `None` lets all pass again.
pub(super) fn close_others(ports: Option<[u16; 2]>) -> Result<(), Error> {
    let filter = |arguments: &str| crate::host::iptables::run("iptables", "filter", arguments);
    let before = filter("-S INPUT")?;
    let start = format!("INPUT -d {RESOLVER_IP}/32 -p");
    for (protocol, port) in ["udp", "tcp"].into_iter().zip(ports.into_iter().flatten()) {
        filter(&format!("-I {start} {protocol} -m {protocol} ! --dport {port} -j DROP"))?;
    }
    let mut old = before.lines().filter(|rule| rule.contains(&start) && rule.contains(" ! --dport "));
    old.try_for_each(|rule| filter(&rule.replacen("-A", "-D", 1)).map(drop))
}

/// As `iptables -S` prints it. The rule of version 0.2 is this part alone.
fn rule_without_port(protocol: &str) -> String {
    let matches = format!("-d {RESOLVER_IP}/32 -p {protocol} -m {protocol} --dport {RESOLVER_PORT}");
    format!("{matches} -j DNAT --to-destination {RESOLVER_IP}:")
}

/// Deletes the chosen ones of vxmesh's rules. Returns whether there were any.
fn delete(is_chosen: impl Fn(&str) -> bool) -> Result<bool, Error> {
    let own = ["udp", "tcp"].map(rule_without_port);
    let rules = iptables("-S OUTPUT")?;
    let mut chosen = rules.lines().filter(|rule| own.iter().any(|own| rule.contains(own)) && is_chosen(rule));
    chosen.try_fold(false, |_, rule| iptables(&rule.replacen("-A", "-D", 1)).map(|_| true))
}

/// Fails until the engine has its own rule, which it would put before ours.
pub(super) fn check_engine() -> Result<(), Error> {
    match iptables(&format!("-S {DOCKER_DNS_CHAIN}"))?.contains("--to-destination") {
        true => Ok(()),
        false => Err(Error::Failed("the container engine has no resolver in the container".to_owned())),
    }
}

fn iptables(arguments: &str) -> Result<String, Error> {
    crate::host::iptables::run("iptables", "nat", arguments)
}
