//! What `--allow` and `--deny` mean beyond a container's rules: localhost is the host's, and /etc/hosts is trusted.

use std::collections::BTreeSet;

use vxmesh_datapath::core::policy::{Peer, Rule, Target};

use super::host_network::{is_internet, is_own_address};
use super::hosts_file::{HostsEntry, HostsFile};
use super::relay::LOCALHOST;
use super::target_list::{covers_domain, tcp_ports};
use crate::api::{Action, RuleSpec};

#[derive(Debug)]
pub(super) struct CommandRules {
    /// For the daemon, which knows what a bare word means on a network.
    pub(super) specs: Vec<RuleSpec>,
    /// The same, with one target each.
    pub(super) rules: Vec<Rule>,
}

impl CommandRules {
    pub(super) fn new(given: Vec<RuleSpec>, hosts: &HostsFile) -> Result<CommandRules, String> {
        let mut all = CommandRules { specs: Vec::new(), rules: Vec::new() };
        for spec in given {
            let mut rules = Rule::parse_list(spec.action, spec.direction, &spec.target)?;
            let added: Vec<Rule> = rules.iter().flat_map(|rule| rules_for_hosts(rule, hosts)).collect();

            // The C library reads /etc/hosts first, so such a name means no container.
            let written_count = rules.len();
            rules.retain(|rule| !hosts.entries.iter().any(|entry| is_short_name(&rule.target, &entry.name)));
            if rules.len() == written_count {
                all.specs.push(spec);
            } else {
                all.specs.extend(rules.iter().map(spec_of));
            }

            all.specs.extend(added.iter().map(spec_of));
            all.rules.extend(rules.into_iter().chain(added));
        }
        Ok(all)
    }

    pub(super) fn targets(&self, action: Action) -> impl Iterator<Item = &Target> {
        self.rules.iter().filter(move |rule| rule.action == action).map(|rule| &rule.target)
    }

    /// The ports of the host's localhost that the rules allow. A rule without ports must not open all that it serves.
    pub(super) fn host_ports(&self) -> BTreeSet<u16> {
        let allowed = self.targets(Action::Allow).filter(|target| is_localhost(target) && target.ports.range.is_some());
        let mut ports: BTreeSet<u16> = allowed.filter_map(|target| tcp_ports(target.ports)).flatten().collect();

        let denied = self.targets(Action::Deny).filter(|target| is_localhost(target));
        for port in denied.filter_map(|target| tcp_ports(target.ports)).flatten() {
            ports.remove(&port);
        }
        ports
    }
}

/// The rules as the user has written them, with one target each.
pub(super) fn written_rules(specs: &[RuleSpec]) -> Result<Vec<Rule>, String> {
    let mut rules = Vec::new();
    for spec in specs {
        rules.extend(Rule::parse_list(spec.action, spec.direction, &spec.target)?);
    }
    Ok(rules)
}

/// Whether a written rule allows the host under this one of its names. `host:PORT` does so under all of them.
pub(super) fn allows_own_name(Rule { action, target, .. }: &Rule, entry: &HostsEntry) -> bool {
    let is_named = match &target.peer {
        Peer::Name(name) | Peer::Domain(name) => *name == entry.name || target.may_mean_host(),
        Peer::Prefix(net) => *net == entry.address.into(),
        peer => *peer == Peer::Host,
    };
    *action == Action::Allow && is_named
}

fn spec_of(rule: &Rule) -> RuleSpec {
    RuleSpec::new(rule.action, rule.direction, rule.target.to_string())
}

/// The rules that make a rule by name hold for the addresses in /etc/hosts, where a rule by domain does not suffice.
fn rules_for_hosts(rule: &Rule, hosts: &HostsFile) -> Vec<Rule> {
    let peers = hosts.entries.iter().filter_map(|entry| peer_for_entry(rule, entry));
    peers.map(|peer| Rule { target: Target { peer, ports: rule.target.ports }, ..rule.clone() }).collect()
}

fn peer_for_entry(rule: &Rule, HostsEntry { name, address }: &HostsEntry) -> Option<Peer> {
    let target = &rule.target;
    let is_short = is_short_name(target, name);
    let is_allowed_domain = rule.action == Action::Allow && covers_domain(&target.peer, name);
    if !is_short && !is_allowed_domain {
        return None;
    }

    // No server name is checked on the way to the host, so a wildcard does not lead there.
    let is_exact = is_short || matches!(target.peer, Peer::Domain(_));
    if address.is_loopback() {
        if is_exact { Some(Peer::Prefix((*address).into())) } else { None }
    } else if is_exact && target.ports.range.is_some() && is_own_address(*address) {
        Some(Peer::Host)
    } else if is_short {
        Some(Peer::Prefix((*address).into()))
    } else if is_internet(*address) {
        None
    } else {
        // A domain opens no private address, since its owner could point it at the LAN. This file is the user's.
        format!("{name}@{address}").parse::<Target>().ok().map(|it| it.peer).filter(Peer::is_domain)
    }
}

/// Whether a target is this name, which has no dot.
fn is_short_name(target: &Target, name: &str) -> bool {
    matches!(&target.peer, Peer::Name(own) if own == name) && !target.may_mean_host()
}

fn is_localhost(target: &Target) -> bool {
    LOCALHOST.iter().any(|ip| target.peer == Peer::Prefix((*ip).into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Direction;
    use crate::run::target_list::allowed_targets;

    fn rules(allowed: &str, denied: &str) -> CommandRules {
        let hosts = HostsFile::parse("127.0.0.1 localhost app.test ads.example.org\n0.0.0.0 off.test\n");
        let mut specs = vec![RuleSpec::new(Action::Allow, Direction::Egress, allowed_targets(allowed).unwrap())];
        if !denied.is_empty() {
            specs.push(RuleSpec::new(Action::Deny, Direction::Egress, denied));
        }
        CommandRules::new(specs, &hosts).unwrap()
    }

    #[test]
    fn only_named_ports_of_localhost_become_host_ports() {
        let ports = |allowed, denied| Vec::from_iter(rules(allowed, denied).host_ports());
        assert_eq!(ports("a.org:1,LocalHost:80,81 http://localhost:3000/ [::1]:5-6", ""), [5, 6, 80, 81, 3000]);
        assert_eq!(ports("app.test:8080 localhost:1-3", "127.0.0.1:2"), [1, 3, 8080]);
        assert_eq!(ports("any:1 127.0.0.1 127.0.0.1:2/udp localhost.org:3 *.example.org:4 off.test:5", ""), [0; 0]);

        for list in ["localhost", "a.org,localhost,b.org", "localhost:53/udp"] {
            assert!(allowed_targets(list).unwrap_err().contains("needs a TCP port"), "{list}");
        }
    }
}
