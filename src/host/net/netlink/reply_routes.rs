//! Source-based policy routing, for the replies of a container that has other interfaces too.
//!
//! Clients of published ports are not SNATed, so replies to them would follow the container's own routes and be lost.
//! Each interface has a table that leads to its gateway, and two kinds of `ip rule`s lead there:
//!
//! | packets from the interface's address | take the table |
//! | --- | --- |
//! | and from a published port | before all else, also before a macvlan's subnet and the rules of a VPN |
//! | and any port, if the default route is another interface's | instead of that route |
//!
//! The first kind exists only beside a foreign interface, or in place of the second. The kernel stores a path MTU at
//! the route that it finds without ports, so packets that take a rule by their port may never learn one.
//!
//! The second kind is added with an interface that vxmesh configures. Docker configures its own, and moves the default
//! route between them, so there these rules follow that route. They go when a VPN takes over, which they would bypass.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::IpNet;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteScope};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use vxmesh_datapath::wire::protocol::Protocol;

use super::routes::{default_route, family};
use super::{KernelLink, KernelRoute, Netlink, errno, reason, refused};
use crate::host::error::Error;

/// The priority of the kernel's rule for the main table.
const MAIN_RULE_PRIORITY: u32 = 32_766;
/// The priority of the first rule for any port. The rules for published ports have a lower one.
const REPLY_RULE_PRIORITY: u32 = 32_700;
/// An interface's table has this number plus the interface's index.
const REPLY_TABLE_BASE: u32 = 4_789_000;
/// No interface has a table above this.
const REPLY_TABLE_END: u32 = REPLY_TABLE_BASE + 1_000_000;

/// Ports of a container whose replies leave by the interface that has their source address.
pub(crate) type ReplyPorts = (Protocol, RangeInclusive<u16>);

impl Netlink {
    /// Routes the replies from these ports through an interface, and those from no others. `addresses` are the
    /// interface's, each with its gateway.
    pub(crate) fn route_port_replies(
        &self,
        link: &KernelLink,
        addresses: &[(IpNet, IpAddr)],
        ports: &[ReplyPorts],
    ) -> Result<(), Error> {
        let table = REPLY_TABLE_BASE + link.index;
        let has_foreign_interface = self.has_foreign_interface()?;

        // One family may have lost its address, and the other must still get its rules.
        let routed = addresses.iter().map(|(address, gateway)| {
            let from = address.addr();
            if ports.is_empty() || !(has_foreign_interface || self.have_source_rules_given_way(link, from)) {
                // A container that needs no rules loses nothing if the kernel has no policy routing.
                let _ = self.replace_port_rules(table, from, &[]);
                return Ok(());
            }
            self.fill_reply_table(link, *address, *gateway)?;
            self.replace_port_rules(table, from, ports)
        });
        routed.fold(Ok(()), Result::and).map_err(refused(format!("cannot add a route through {}", link.name)))
    }

    /// Whether an address has neither the default route nor its rules for any port, because another program has rules.
    fn have_source_rules_given_way(&self, link: &KernelLink, from: IpAddr) -> bool {
        let rules = self.list_rules(from).unwrap_or_default();
        let is_for_any_port = |rule| reply_rule_source(rule) == Some(from) && !is_port_rule(rule);
        if !rules.iter().any(is_foreign_rule) || rules.iter().any(is_for_any_port) {
            return false;
        }
        default_route_ifindex(&self.routes().unwrap_or_default(), from).is_some_and(|index| index != link.index)
    }

    /// Fallback tunnels such as `sit0`, which some kernels put into every namespace, are down and do not count.
    fn has_foreign_interface(&self) -> Result<bool, Error> {
        Ok(self.links()?.iter().any(|link| link.up && !link.dead_end && !link.is_ours()))
    }

    fn fill_reply_table(&self, link: &KernelLink, address: IpNet, gateway: IpAddr) -> Result<(), rtnetlink::Error> {
        let table = REPLY_TABLE_BASE + link.index;
        let on_link = RouteMessageBuilder::<IpAddr>::new().output_interface(link.index).scope(RouteScope::Link);
        let mut on_link = on_link.table_id(table).build();
        on_link.header.address_family = family(gateway);
        on_link.header.destination_prefix_length = address.prefix_len();
        on_link.attributes.push(RouteAttribute::Destination(address.network().into()));

        let mut routes = [on_link, default_route(link, gateway, table)].into_iter();
        routes.try_for_each(|route| unless_exists(self.wait(self.handle.route().add(route).execute())))
    }

    /// Makes the rules for packets from the address `from` exactly those for `ports`, each leading to `table`.
    fn replace_port_rules(&self, table: u32, from: IpAddr, ports: &[ReplyPorts]) -> Result<(), rtnetlink::Error> {
        let (mut installed, others): (Vec<_>, Vec<_>) = self.list_rules(from)?.into_iter().partition(is_port_rule);
        installed.retain(|rule| rule.attributes.contains(&RuleAttribute::Source(from)));

        let priority = priority_before(&others);
        let wanted: Vec<RuleMessage> = ports.iter().map(|ports| port_rule(priority, table, from, ports)).collect();
        for wanted_rule in &wanted {
            if !installed.iter().any(|rule| is_same_rule(rule, wanted_rule)) {
                self.add_rule(wanted_rule.clone())?;
            }
        }

        for rule in installed {
            if !wanted.iter().any(|wanted_rule| is_same_rule(&rule, wanted_rule)) {
                self.delete_listed_rule(rule)?;
            }
        }
        Ok(())
    }

    /// All rules of an address's family.
    fn list_rules(&self, of_family: IpAddr) -> Result<Vec<RuleMessage>, rtnetlink::Error> {
        let mut query = RuleMessage::default();
        query.header.family = family(of_family);

        let mut rules = Vec::new();
        for message in self.dump(&RouteNetlinkMessage::GetRule(query))? {
            if let RouteNetlinkMessage::NewRule(rule) = message
                && rule.header.family == family(of_family)
            {
                rules.push(rule);
            }
        }
        Ok(rules)
    }

    fn delete_listed_rule(&self, mut rule: RuleMessage) -> Result<(), rtnetlink::Error> {
        // The kernel lists more attributes than it takes back.
        rule.attributes
            .retain(|attribute| !matches!(attribute, RuleAttribute::SuppressPrefixLen(_) | RuleAttribute::Other(_)));
        self.wait(self.handle.rule().del(rule).execute())
    }

    fn add_rule(&self, rule: RuleMessage) -> Result<(), rtnetlink::Error> {
        let mut request = self.handle.rule().add();
        *request.message_mut() = rule;
        unless_exists(self.wait(request.execute()))
    }

    /// Keeps the rules for any port of an interface that an engine has configured. `addresses` are the interface's,
    /// each with its gateway. An address has the rules only while the interface `has_published` ports, and another of
    /// vxmesh's interfaces carries the default route of its family.
    ///
    /// Otherwise they do harm. A socket that is bound to the address would bypass a VPN. And beside the interface's own
    /// default route, the kernel would store a path MTU where a UDP socket without an address does not look.
    pub(crate) fn follow_default_route(
        &self,
        link: &KernelLink,
        addresses: &[(IpNet, IpAddr)],
        has_published: bool,
    ) -> Result<(), Error> {
        let links = self.links()?;
        let routes = self.routes()?;
        let is_another_of_ours =
            |index| index != link.index && links.iter().any(|it| it.index == index && it.is_ours());

        // One family may have lost its address, and the other must still get its rules.
        let mut result = Ok(());
        for (address, gateway) in addresses {
            let needs_rules = has_published && default_route_ifindex(&routes, *gateway).is_some_and(is_another_of_ours);
            if needs_rules && !self.has_foreign_rules(*gateway) {
                result = result.and(self.add_source_rules(link, *gateway, &[*address]));
            } else {
                self.delete_source_rules(link, address.addr());
            }
        }
        result.map_err(refused(format!("cannot add a route through {}", link.name)))
    }

    /// Whether another program routes an address's family by rules, as wg-quick does.
    fn has_foreign_rules(&self, of_family: IpAddr) -> bool {
        self.list_rules(of_family).unwrap_or_default().iter().any(is_foreign_rule)
    }

    /// As [`Netlink::add_source_rules`]. A kernel without policy routing refuses, and the container does without.
    pub(super) fn route_replies(&self, link: &KernelLink, gateway: IpAddr, addresses: &[IpNet]) {
        if let Err(e) = self.add_source_rules(link, gateway, addresses) {
            let name = &link.name;
            let why = reason(e);
            tracing::info!(
                "replies from published ports cannot be routed through {name}, which has no default route: {why}"
            );
        }
    }

    /// Routes packets from those of the addresses that have the gateway's family through the gateway, instead of the
    /// default route.
    fn add_source_rules(
        &self,
        link: &KernelLink,
        gateway: IpAddr,
        addresses: &[IpNet],
    ) -> Result<(), rtnetlink::Error> {
        let own = addresses.iter().map(IpNet::addr).filter(|ip| ip.is_ipv6() == gateway.is_ipv6());
        own.flat_map(|ip| rules(link, ip)).try_for_each(|rule| self.add_rule(rule))?;

        let route = default_route(link, gateway, REPLY_TABLE_BASE + link.index);
        unless_exists(self.wait(self.handle.route().add(route).execute()))
    }

    fn delete_source_rules(&self, link: &KernelLink, from: IpAddr) {
        for rule in rules(link, from) {
            // Most interfaces have no rules.
            let _ = self.wait(self.handle.rule().del(rule).execute());
        }
    }

    /// Removes the rules for an interface's addresses. The route goes with the interface.
    pub fn unroute_answers(&self, link: &KernelLink, addresses: &[IpAddr]) {
        for ip in addresses {
            self.delete_source_rules(link, *ip);
            let _ = self.replace_port_rules(REPLY_TABLE_BASE + link.index, *ip, &[]);
        }
    }

    /// Removes the rules of both kinds for addresses that the namespace no longer has. `docker network disconnect`
    /// leaves them behind. They match no packet, so a failure does no harm.
    pub(crate) fn delete_stale_reply_rules(&self) {
        // List the rules first. An attach adds an address before its rules, so it cannot lose them here.
        let families: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        let listed = families.map(|family| self.list_rules(family).unwrap_or_default());
        let Ok(present) = self.addresses() else { return };

        for rule in listed.into_iter().flatten() {
            if reply_rule_source(&rule).is_some_and(|from| present.iter().all(|address| address.net.addr() != from)) {
                let _ = self.delete_listed_rule(rule);
            }
        }
    }
}

/// The interface of the default route that the kernel uses for an address's family.
fn default_route_ifindex(routes: &[KernelRoute], of_family: IpAddr) -> Option<u32> {
    let everything = IpNet::new_assert(of_family, 0).trunc();
    routes.iter().filter(|route| route.destination == everything).min_by_key(|route| route.metric)?.index
}

fn unless_exists(added: Result<(), rtnetlink::Error>) -> Result<(), rtnetlink::Error> {
    match added {
        Err(e) if errno(&e) == Some(libc::EEXIST) => Ok(()),
        added => added,
    }
}

pub(super) fn priority_of(rule: &RuleMessage) -> Option<u32> {
    rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Priority(priority) => Some(*priority),
        _ => None,
    })
}

/// A priority that puts a rule before all these. No fixed priority does: wg-quick's rules get the next lower ones.
fn priority_before(rules: &[RuleMessage]) -> u32 {
    // Priority 0 is that of the local table, and stays first.
    let priorities = rules.iter().filter_map(priority_of).filter(|priority| *priority > 0);
    let first = priorities.fold(REPLY_RULE_PRIORITY, u32::min);
    first.max(2) - 1
}

/// Whether a rule that the kernel lists is the wanted one. Before Linux 4.17, rules have no protocol and no ports, and
/// then apply to all.
fn is_same_rule(listed: &RuleMessage, wanted: &RuleMessage) -> bool {
    let has_ports = listed.attributes.iter().any(|attribute| matches!(attribute, RuleAttribute::SourcePortRange(_)));
    wanted.attributes.iter().all(|attribute| match attribute {
        RuleAttribute::SourcePortRange(_) | RuleAttribute::IpProtocol(_) if !has_ports => true,
        _ => listed.attributes.contains(attribute),
    })
}

/// Whether a rule is neither ours nor one of the kernel's, which come first and last.
fn is_foreign_rule(rule: &RuleMessage) -> bool {
    let is_kernels = priority_of(rule).is_none_or(|priority| priority == 0 || priority >= MAIN_RULE_PRIORITY);
    !is_kernels && reply_rule_source(rule).is_none()
}

/// Whether [`port_rule`] has made a rule, for any interface.
fn is_port_rule(rule: &RuleMessage) -> bool {
    leads_to_reply_table(rule) && priority_of(rule).is_some_and(|priority| priority < REPLY_RULE_PRIORITY)
}

fn leads_to_reply_table(rule: &RuleMessage) -> bool {
    rule.attributes.iter().any(|attribute| matches!(attribute, RuleAttribute::Table(REPLY_TABLE_BASE..REPLY_TABLE_END)))
}

/// The address for which [`port_rule`] or [`rules`] has made a rule. `None` for the rules of other programs.
fn reply_rule_source(rule: &RuleMessage) -> Option<IpAddr> {
    let skips_default_route = rule.attributes.contains(&RuleAttribute::SuppressPrefixLen(0));
    let is_ours = leads_to_reply_table(rule) || (skips_default_route && priority_of(rule) == Some(REPLY_RULE_PRIORITY));
    rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Source(from) if is_ours => Some(*from),
        _ => None,
    })
}

fn port_rule(priority: u32, table: u32, from: IpAddr, (protocol, ports): &ReplyPorts) -> RuleMessage {
    // The kernel refuses a range that includes 65535.
    let [start, end] = [ports.start(), ports.end()].map(|port| (*port).min(u16::MAX - 1));
    let mut rule = source_rule(priority, table, from);
    rule.attributes.push(RuleAttribute::IpProtocol(protocol.number().into()));
    rule.attributes.push(RuleAttribute::SourcePortRange(RulePortRange { start, end }));
    rule
}

fn source_rule(priority: u32, table: u32, from: IpAddr) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = family(from);
    rule.header.src_len = IpNet::from(from).prefix_len();
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![RuleAttribute::Priority(priority), RuleAttribute::Source(from), RuleAttribute::Table(table)];
    rule
}

/// The rules for packets from an address: first the main table without its default route, then the interface's table.
fn rules(link: &KernelLink, from: IpAddr) -> [RuleMessage; 2] {
    let mut main = source_rule(REPLY_RULE_PRIORITY, RouteHeader::RT_TABLE_MAIN.into(), from);
    main.attributes.push(RuleAttribute::SuppressPrefixLen(0));
    [main, source_rule(REPLY_RULE_PRIORITY + 1, REPLY_TABLE_BASE + link.index, from)]
}

#[cfg(test)]
mod tests {
    use super::*;

    const V4: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 2));
    const V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd01, 0, 0, 0, 0, 0, 0, 2));

    #[test]
    fn each_family_has_the_default_route_with_the_lowest_metric() {
        let routes = [("10.1.0.0/24", 1, 0), ("::/0", 2, 2048), ("::/0", 3, 1024), ("0.0.0.0/0", 4, 100)];
        let routes = routes.map(|(to, index, metric)| {
            let destination = to.parse().unwrap();
            KernelRoute { destination, index: Some(index), source: None, metric, mtu: None }
        });

        assert_eq!(default_route_ifindex(&routes, V4), Some(4));
        assert_eq!(default_route_ifindex(&routes, V6), Some(3));
        assert_eq!(default_route_ifindex(&routes[..3], V4), None);
    }

    #[test]
    fn the_rules_of_other_programs_are_not_reply_rules() {
        let skip_default_route = |priority| {
            let mut rule = source_rule(priority, RouteHeader::RT_TABLE_MAIN.into(), V4);
            rule.attributes.push(RuleAttribute::SuppressPrefixLen(0));
            rule
        };

        for (rule, source) in [
            (port_rule(100, REPLY_TABLE_BASE + 7, V6, &(Protocol::Tcp, 80..=80)), Some(V6)),
            (source_rule(REPLY_RULE_PRIORITY + 1, REPLY_TABLE_BASE + 7, V4), Some(V4)),
            (skip_default_route(REPLY_RULE_PRIORITY), Some(V4)),
            (skip_default_route(100), None),
            (source_rule(REPLY_RULE_PRIORITY, 100, V4), None),
        ] {
            assert_eq!(reply_rule_source(&rule), source, "{rule:?}");
        }
    }
}
