//! Source-based policy routing, for the replies of a container whose default route is on another network.
//!
//! Clients of published ports are not SNATed, so replies to them would follow the default route and be lost. Two `ip
//! rule`s give packets from the interface's address a default route of their own.

use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::packet_route::route::RouteHeader;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::routes::{default_route, family};
use super::{KernelLink, Netlink, errno, reason};

/// The priority of the first rule. The kernel's rule for the main table has 32766.
const REPLY_RULE_PRIORITY: u32 = 32_700;
/// An interface's table has this number plus the interface's index.
const REPLY_TABLE_BASE: u32 = 4_789_000;

impl Netlink {
    /// Routes packets from these addresses through the gateway, instead of the default route. A kernel without policy
    /// routing refuses, and the container does without.
    pub(super) fn route_replies(&self, link: &KernelLink, gateway: IpAddr, addresses: &[IpNet]) {
        let own = addresses.iter().map(IpNet::addr).filter(|ip| ip.is_ipv6() == gateway.is_ipv6());
        let added = own.flat_map(|ip| rules(link, ip)).try_for_each(|rule| {
            let mut request = self.handle.rule().add();
            *request.message_mut() = rule;
            match self.wait(request.execute()) {
                Err(e) if errno(&e) == Some(libc::EEXIST) => Ok(()),
                added => added,
            }
        });
        let route = self.handle.route().add(default_route(link, gateway, REPLY_TABLE_BASE + link.index));
        if let Err(e) = added.and_then(|()| self.wait(route.execute())) {
            let (name, why) = (&link.name, reason(e));
            tracing::info!("published ports cannot answer through {name}, which has no default route: {why}");
        }
    }

    /// Removes the rules for an interface's addresses. The route goes with the interface.
    pub fn unroute_answers(&self, link: &KernelLink, addresses: &[IpAddr]) {
        for rule in addresses.iter().flat_map(|ip| rules(link, *ip)) {
            // Most interfaces have no rules.
            let _ = self.wait(self.handle.rule().del(rule).execute());
        }
    }
}

/// The rules for packets from an address: first the main table without its default route, then the interface's table.
fn rules(link: &KernelLink, from: IpAddr) -> [RuleMessage; 2] {
    let rule = |priority, table| {
        let mut rule = RuleMessage::default();
        rule.header.family = family(from);
        rule.header.src_len = IpNet::from(from).prefix_len();
        rule.header.action = RuleAction::ToTable;
        rule.attributes =
            vec![RuleAttribute::Priority(priority), RuleAttribute::Source(from), RuleAttribute::Table(table)];
        rule
    };
    let mut main = rule(REPLY_RULE_PRIORITY, RouteHeader::RT_TABLE_MAIN.into());
    main.attributes.push(RuleAttribute::SuppressPrefixLen(0));
    [main, rule(REPLY_RULE_PRIORITY + 1, REPLY_TABLE_BASE + link.index)]
}
