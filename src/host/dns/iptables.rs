//! The DNAT rules for DNS in a sandbox whose engine uses iptables. Call these functions on a thread in the sandbox's
//! namespace.
//!
//! Applications send from 127.0.0.1. The daemon sends from 127.0.0.11, so its forwarded queries skip these rules, and
//! match the engine's.

use super::address::{DOCKER_API_PORT, OtherPorts};
use crate::host::error::Error;
use crate::host::helper::protocol::{DnsRule, DnsRuleKind, IptablesCall, IptablesListing};
use crate::host::net::iptables;

const ACCEPT_API: DnsRule = DnsRule { kind: DnsRuleKind::AcceptApi, is_udp: false, port: DOCKER_API_PORT };

/// Redirects the sandbox's queries to a UDP port and a TCP port. Returns whether an earlier daemon had rules.
pub(super) fn dnat_to(ports: [u16; 2]) -> Result<bool, Error> {
    let rules = rules_for(DnsRuleKind::Dnat, ports);
    // Insert before deleting: the container may already be sending queries.
    insert(&rules)?;

    // With the previous daemon's sockets, its rules equal the new ones. One of each must stay.
    let mut old = iptables::dns_rules(IptablesListing::NatOutput)?;
    for new in &rules {
        if let Some(at) = old.iter().position(|rule| rule == new) {
            old.remove(at);
        }
    }
    delete(&old)?;
    Ok(!old.is_empty())
}

/// Whether the sandbox has exactly the rules that [`dnat_to`] would leave.
pub(super) fn has_dnat_to(ports: [u16; 2]) -> Result<bool, Error> {
    let listed = iptables::dns_rules(IptablesListing::NatOutput)?;
    Ok(are_same(&listed, &rules_for(DnsRuleKind::Dnat, ports)))
}

/// Leaves the queries to the engine.
pub(super) fn withdraw() -> Result<(), Error> {
    delete(&iptables::dns_rules(IptablesListing::NatOutput)?)
}

/// Drops the packets to 127.0.0.11 that are neither for our UDP port, nor our TCP port, nor one of the open `others`.
pub(super) fn filter(ports: [u16; 2], others: OtherPorts) -> Result<(), Error> {
    // An ACCEPT for another port is the container's own.
    let mut listed = iptables::dns_rules(IptablesListing::FilterInput { is_ipv6: false })?;
    listed.retain(|rule| rule.kind == DnsRuleKind::CloseOthers || *rule == ACCEPT_API);
    if others == OtherPorts::Open {
        return delete(&listed);
    }

    let (old_accepts, old_drops): (Vec<DnsRule>, Vec<DnsRule>) = listed.iter().partition(|rule| **rule == ACCEPT_API);
    let drops = rules_for(DnsRuleKind::CloseOthers, ports);
    if !are_same(&old_drops, &drops) {
        // Insert before deleting, so that no packet passes in between.
        insert(&drops)?;
        delete(&old_drops)?;
    }

    // The ACCEPT must come before the DROPs, so it is inserted last.
    delete(&old_accepts)?;
    if others == OtherPorts::ClosedExceptApi { insert(&[ACCEPT_API]) } else { Ok(()) }
}

/// Fails until the engine has its own rule, which it would put before ours.
pub(super) fn check_engine() -> Result<(), Error> {
    match iptables::run(IptablesCall::List(IptablesListing::DockerOutput))?.contains("--to-destination") {
        true => Ok(()),
        false => Err(Error::Failed("the container has no embedded DNS resolver".to_owned())),
    }
}

fn rules_for(kind: DnsRuleKind, [udp, tcp]: [u16; 2]) -> [DnsRule; 2] {
    [DnsRule { kind, is_udp: true, port: udp }, DnsRule { kind, is_udp: false, port: tcp }]
}

fn are_same(listed: &[DnsRule], wanted: &[DnsRule; 2]) -> bool {
    listed.len() == wanted.len() && wanted.iter().all(|rule| listed.contains(rule))
}

fn insert(rules: &[DnsRule]) -> Result<(), Error> {
    for rule in rules {
        iptables::run(IptablesCall::Insert(*rule))?;
    }
    Ok(())
}

fn delete(rules: &[DnsRule]) -> Result<(), Error> {
    for rule in rules {
        iptables::run(IptablesCall::Delete(*rule))?;
    }
    Ok(())
}
