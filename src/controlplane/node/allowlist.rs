//! What makes a set of rules an allowlist, and how to keep it one.

use std::net::{IpAddr, Ipv4Addr};

use vxmesh_datapath::core::policy::{Action, Direction, Peer, Ports, Rule, Target};

/// Whether these rules refuse all in one direction that they do not allow.
pub(super) fn is_allowlist<'a>(rules: impl IntoIterator<Item = &'a Rule>, direction: Direction) -> bool {
    rules.into_iter().any(|rule| (rule.action, rule.direction, rule.dry_run) == (Action::Allow, direction, false))
}

pub(super) fn opens_host(rule: &Rule) -> bool {
    rule.action == Action::Allow && rule.target.peer == Peer::Host
}

/// A rule that turns an allowlist on and opens nothing, since no connection has the address 0.0.0.0. Unlike `deny any`,
/// it does not override later `allow` rules.
pub(super) fn empty_allowlist(direction: Direction) -> Rule {
    let peer = Peer::Prefix(IpAddr::from(Ipv4Addr::UNSPECIFIED).into());
    Rule { action: Action::Allow, direction, target: Target { peer, ports: Ports::ALL }, dry_run: false }
}
