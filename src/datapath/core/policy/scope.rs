//! The classes of addresses that rules name by a keyword, and what a rule does to such a class as a whole.

use ipnet::IpNet;

use super::action::Action;
use super::rule::{Direction, Rule};
use super::target::{Peer, Ports, is_public};
use crate::core::family::IpFamily;
use crate::core::stand_in::stand_in_range;

/// The peers that are keywords.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AddressScope {
    Any,
    Internet,
    Private,
    Host,
}

/// The clients of one family that a host lets in or keeps out as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClientClass {
    Internet,
    Private,
    StandIns,
}

/// What an enforced ingress rule does to a class of clients: an `allow` has them all, and a `deny` at least one. A
/// blocklist of thousands of subnets has few different ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ScopeEffect {
    pub(super) family: IpFamily,
    pub(super) class: ClientClass,
    pub(super) is_allowed: bool,
    pub(super) ports: Ports,
}

impl ScopeEffect {
    pub(super) fn of(rule: &Rule) -> Vec<ScopeEffect> {
        let mut effects = Vec::new();
        if rule.direction != Direction::Ingress || rule.dry_run {
            return effects;
        }

        let is_allowed = rule.action == Action::Allow;
        for family in IpFamily::BOTH {
            for class in [ClientClass::Internet, ClientClass::Private, ClientClass::StandIns] {
                let applies = match rule.target.peer {
                    Peer::Any => true,
                    Peer::Internet => class != ClientClass::Private,
                    Peer::Private => class == ClientClass::Private,
                    Peer::Prefix(net) if IpFamily::of(net.addr()) != family => false,
                    // Whoever denies a single stand-in means its clients. They must not return as the gateway.
                    Peer::Prefix(net) if class == ClientClass::StandIns => net.contains(&stand_in_range(family)),
                    Peer::Prefix(net) if is_allowed => net.prefix_len() == 0,
                    Peer::Prefix(net) => class == ClientClass::Internet || has_private_address(net),
                    _ => false,
                };
                if applies {
                    effects.push(ScopeEffect { family, class, is_allowed, ports: rule.target.ports });
                }
            }
        }
        effects
    }
}

fn has_private_address(net: IpNet) -> bool {
    /// Each private IPv4 range begins where a subnet of this length does.
    const ALIGNMENT: u8 = 16;
    match net {
        IpNet::V4(_) if net.prefix_len() < ALIGNMENT => {
            net.subnets(ALIGNMENT).into_iter().flatten().any(|part| !is_public(part.network()))
        }
        _ => !is_public(net.network()),
    }
}
