//! The host's rules for what Docker's bridges forward, applied to the egress that vxmesh carries in their place.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;

use ipnet::IpNet;

use super::target::PortId;

/// The rules of the chain DOCKER-USER, and the containers that they apply to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardFilter {
    /// By the container's address. Those of other engines are not in it.
    pub containers: BTreeMap<IpAddr, ForwardedContainer>,
    /// The own address of each container that may send from others too, by its TAP and whether the address is IPv6.
    pub routers: BTreeMap<(PortId, bool), IpAddr>,
}

/// A container as the host's rules would see it, if a bridge carried its egress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardedContainer {
    pub bridge: String,
    /// Its address on that bridge.
    pub address: IpAddr,
    /// Those of its address family.
    pub rules: Arc<Vec<ForwardRule>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardRule {
    /// All must hold.
    pub conditions: Vec<ForwardCondition>,
    pub action: ForwardAction,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForwardCondition {
    pub negated: bool,
    pub matches: ForwardMatch,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardMatch {
    /// The bridge's name. A `+` at the end stands for any rest.
    Bridge(String),
    Source(RangeInclusive<IpAddr>),
    Destination(RangeInclusive<IpAddr>),
    /// The first of these routes that has the destination says whether it matches.
    Routed(Vec<(IpNet, bool)>),
    /// The IP protocol.
    Protocol(u8),
    /// Destination ports.
    Ports(Vec<RangeInclusive<u16>>),
}

/// As the targets of iptables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForwardAction {
    Accept,
    Return,
    /// With the rule's text.
    Refuse(String),
    Jump(Vec<ForwardRule>),
    Goto(Vec<ForwardRule>),
}

impl ForwardFilter {
    /// The address by which the filter knows the container that sends from `source` at a TAP.
    pub(crate) fn sender(&self, tap: PortId, source: IpAddr) -> IpAddr {
        self.routers.get(&(tap, source.is_ipv6())).copied().unwrap_or(source)
    }

    /// The text of the rule that refuses a new flow of the container with the address `from`.
    pub(super) fn refusing_rule(&self, from: IpAddr, to: SocketAddr, protocol: u8) -> Option<&str> {
        let container = self.containers.get(&from)?;
        match container.final_action(&container.rules, to, protocol)? {
            ForwardAction::Refuse(rule) => Some(rule),
            _ => None,
        }
    }
}

impl ForwardedContainer {
    /// The `Accept` or `Refuse` that a flow meets in a chain, or `None` if it returns from there.
    fn final_action<'a>(&self, chain: &'a [ForwardRule], to: SocketAddr, protocol: u8) -> Option<&'a ForwardAction> {
        for rule in chain {
            if rule.conditions.iter().any(|it| self.matches(&it.matches, to, protocol) == it.negated) {
                continue;
            }
            match &rule.action {
                ForwardAction::Accept | ForwardAction::Refuse(_) => return Some(&rule.action),
                ForwardAction::Return => return None,
                ForwardAction::Goto(next) => return self.final_action(next, to, protocol),
                ForwardAction::Jump(next) => {
                    if let Some(action) = self.final_action(next, to, protocol) {
                        return Some(action);
                    }
                }
            }
        }
        None
    }

    fn matches(&self, wanted: &ForwardMatch, to: SocketAddr, protocol: u8) -> bool {
        match wanted {
            ForwardMatch::Bridge(name) => match name.strip_suffix('+') {
                Some(start) => self.bridge.starts_with(start),
                None => self.bridge == *name,
            },
            ForwardMatch::Source(range) => range.contains(&self.address),
            ForwardMatch::Destination(range) => range.contains(&to.ip()),
            ForwardMatch::Routed(routes) => {
                routes.iter().find(|(net, _)| net.contains(&to.ip())).is_some_and(|(_, matches)| *matches)
            }
            ForwardMatch::Protocol(number) => *number == protocol,
            ForwardMatch::Ports(ranges) => ranges.iter().any(|range| range.contains(&to.port())),
        }
    }
}
