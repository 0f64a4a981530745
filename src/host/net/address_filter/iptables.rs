//! Writes a filter with iptables, into chains at the top of INPUT, FORWARD and OUTPUT.
//!
//! It needs only the modules that Docker itself does. So subnets stand in for sets, and a refused packet is dropped.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};
use nix::net::if_::if_indextoname;
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::policy::PortClass;

use crate::host::error::Error;
use crate::host::helper::filter_rules::{AddressFilter, AddressRule, FilterHook};
use crate::host::helper::protocol::{IptablesCall, IptablesListing};
use crate::host::helper::{self, NamespaceRequest};
use crate::host::net::iptables::{self, IptablesOutcome};

/// The kernel's chain for a hook, and ours.
fn chains_of(hook: FilterHook) -> (&'static str, &'static str) {
    match hook {
        FilterHook::Input => ("INPUT", "VXMESH_RULES_IN"),
        FilterHook::HostInput => ("INPUT", "VXMESH_RULES_HOST"),
        FilterHook::Forward => ("FORWARD", "VXMESH_RULES_FORWARD"),
        FilterHook::Output => ("OUTPUT", "VXMESH_RULES_OUT"),
    }
}

/// Replaces the filter of the calling thread's namespace. The root helper does that for a confined daemon.
pub(crate) fn install(filter: &AddressFilter) -> Result<(), Error> {
    if let Some(helper) = helper::client() {
        let reply = helper.in_namespace(NamespaceRequest::InstallFilter(filter.clone()), &[]);
        return reply.map(drop).map_err(|e| Error::Failed(e.to_string()));
    }

    for family in IpFamily::BOTH {
        let commands = commands(filter, family, &list_table(family)?)?;
        if !commands.is_empty() {
            iptables::restore(family == IpFamily::V6, &format!("*filter\n{}\nCOMMIT\n", commands.join("\n")))?;
        }
    }
    Ok(())
}

pub(super) fn has_chains_of(filter: &AddressFilter) -> bool {
    IpFamily::BOTH.into_iter().all(|family| {
        let Ok(table) = list_table(family) else { return false };
        FilterHook::ALL.into_iter().all(|hook| {
            let (base, own) = chains_of(hook);
            if filter.rules_at(hook, family).next().is_none() {
                return !has_chain(&table, own);
            }
            // dockerd puts its own jumps first again whenever it creates a network, and they accept.
            let is_displaced = hook == FilterHook::Forward && !is_first_jump(&table, base, own);
            has_jump(&table, base, own) && !is_displaced && table.contains(&format!("\n-A {own} "))
        })
    })
}

/// The filter table, as `iptables -S` prints it. Empty if the host lacks the program or the table.
fn list_table(family: IpFamily) -> Result<String, Error> {
    match iptables::try_run(IptablesCall::List(IptablesListing::FilterTable { is_ipv6: family == IpFamily::V6 }))? {
        IptablesOutcome::Printed(text) => Ok(text),
        IptablesOutcome::Absent(_) => Ok(String::new()),
    }
}

fn has_chain(table: &str, own: &str) -> bool {
    table.lines().any(|line| line.strip_prefix("-N ") == Some(own))
}

fn is_first_jump(table: &str, base: &str, own: &str) -> bool {
    let start = format!("-A {base} ");
    table.lines().find_map(|line| line.strip_prefix(&start)).and_then(|rule| rule.strip_prefix("-j ")) == Some(own)
}

fn has_jump(table: &str, base: &str, own: &str) -> bool {
    let jump = format!("-A {base} -j {own}");
    table.lines().any(|line| line == jump)
}

/// The commands for `iptables-restore` that give the listed `table` the rules of one family.
fn commands(filter: &AddressFilter, family: IpFamily, table: &str) -> Result<Vec<String>, Error> {
    let mut declarations = Vec::new();
    let mut changes = Vec::new();
    for hook in FilterHook::ALL {
        let (base, own) = chains_of(hook);
        let is_wanted = filter.rules_at(hook, family).next().is_some();
        if !is_wanted && !has_chain(table, own) {
            continue;
        }

        // To declare a chain is to create or flush it.
        declarations.push(format!(":{own} - [0:0]"));
        if has_jump(table, base, own) {
            changes.push(format!("-D {base} -j {own}"));
        }
        if is_wanted {
            changes.extend(chain_rules(filter, hook, family)?.iter().map(|rule| format!("-A {own} {rule}")));
            changes.push(format!("-I {base} 1 -j {own}"));
        } else {
            changes.push(format!("-X {own}"));
        }
    }
    Ok([declarations, changes].concat())
}

fn chain_rules(filter: &AddressFilter, hook: FilterHook, family: IpFamily) -> Result<Vec<String>, Error> {
    let mut lines = vec![format!("{} lo -j RETURN", interface_option(hook))];
    if hook.is_stateful() {
        lines.push("-m conntrack --ctstate ESTABLISHED --ctdir REPLY -j RETURN".to_owned());
        lines.push("-m conntrack --ctstate RELATED,UNTRACKED -j RETURN".to_owned());
    }

    // No rule can name three protocols, so those for all others come last, when these have left the chain.
    let (for_others, named): (Vec<_>, Vec<_>) =
        filter.rules_at(hook, family).partition(|rule| rule.ports == Some(PortClass::Other));
    for rule in named {
        lines.extend(rule_lines(rule, family)?);
    }
    if !for_others.is_empty() {
        lines.extend(["tcp", "udp", icmp_name(family)].map(|protocol| format!("-p {protocol} -j RETURN")));
    }
    for rule in for_others {
        lines.extend(rule_lines(rule, family)?);
    }
    Ok(lines)
}

/// One line for each of a rule's subnets.
fn rule_lines(rule: &AddressRule, family: IpFamily) -> Result<Vec<String>, Error> {
    let (own, peer) = if rule.hook == FilterHook::Output { ("-s", "-d") } else { ("-d", "-s") };
    let to_ports =
        |protocol, ports: &RangeInclusive<u16>| format!("-p {protocol} --dport {}:{}", ports.start(), ports.end());

    let mut words = Vec::new();
    if let Some(ifindex) = rule.ifindex {
        words.push(format!("{} {}", interface_option(rule.hook), plain_ifname(ifindex)?));
    }
    words.extend(rule.own_address.map(|address| format!("{own} {address}")));
    match &rule.ports {
        Some(PortClass::Tcp(ports)) => words.push(to_ports("tcp", ports)),
        Some(PortClass::Udp(ports)) => words.push(to_ports("udp", ports)),
        Some(PortClass::Icmp) => words.push(format!("-p {}", icmp_name(family))),
        Some(PortClass::Other) | None => {}
    }
    words.push(if rule.passes { "-j RETURN" } else { "-j DROP" }.to_owned());

    let rest = words.join(" ");
    Ok(rule.peers.iter().flat_map(subnets_of).map(|subnet| format!("{peer} {subnet} {rest}")).collect())
}

/// An interface's name, if iptables reads it as that. A container with CAP_NET_ADMIN chooses its names, and root runs
/// the program.
fn plain_ifname(ifindex: u32) -> Result<String, Error> {
    let name = if_indextoname(ifindex).ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
    let is_plain = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if is_plain { Ok(name) } else { Err(Error::Failed(format!("iptables cannot name interface {ifindex}, {name:?}"))) }
}

fn subnets_of(range: &RangeInclusive<IpAddr>) -> Vec<IpNet> {
    match (*range.start(), *range.end()) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Ipv4Subnets::new(first, last, 0).map(IpNet::V4).collect(),
        (IpAddr::V6(first), IpAddr::V6(last)) => Ipv6Subnets::new(first, last, 0).map(IpNet::V6).collect(),
        _ => Vec::new(),
    }
}

fn interface_option(hook: FilterHook) -> &'static str {
    if hook == FilterHook::Output { "-o" } else { "-i" }
}

fn icmp_name(family: IpFamily) -> &'static str {
    if family == IpFamily::V4 { "icmp" } else { "ipv6-icmp" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_becomes_subnets_also_at_the_ends_of_its_family() {
        let subnets =
            |first: &str, last: &str| format!("{:?}", subnets_of(&(first.parse().unwrap()..=last.parse().unwrap())));

        assert_eq!(subnets("0.0.0.0", "255.255.255.255"), "[0.0.0.0/0]");
        assert_eq!(subnets("::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"), "[::/0]");
        assert_eq!(subnets("10.0.0.2", "10.0.0.8"), "[10.0.0.2/31, 10.0.0.4/30, 10.0.0.8/32]");
        assert_eq!(subnets("255.255.255.253", "255.255.255.255"), "[255.255.255.253/32, 255.255.255.254/31]");
    }
}
