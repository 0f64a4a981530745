//! Source-based policy routing, for the replies of a container that has other interfaces too.
//!
//! Clients of published ports are not SNATed, so replies to them would follow the container's own routes and be lost.
//! Each interface has a table that leads to its gateway, and two kinds of `ip rule`s lead there:
//!
//! | packets from the interface's address | take the table |
//! | --- | --- |
//! | and from a published port | before the main table, and so also before the subnets of other interfaces |
//! | and any port, if the default route is another interface's | instead of that route |
//!
//! The kernel stores a path MTU at the route that it finds without ports, so packets that take a rule by their port may
//! never learn one. The first kind is therefore only for clients on the container's other vxmesh networks, where that
//! is enough. Beside a foreign interface, or in place of the second kind, it is for all clients, and comes before the
//! rules of a VPN.
//!
//! The second kind follows the default route, which engines and containers move. It goes when a VPN or a gateway
//! container takes over, which it would bypass. That takes a moment, so only an address with published ports gets it.
//!
//! A UDP server that listens on all addresses lets the route choose the source of its replies, so neither kind matches.
//! Its replies to stand-ins have rules of their own.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::{Range, RangeInclusive};

use ipnet::IpNet;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::{RouteHeader, RouteMessage, RouteScope};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage, RulePortRange};
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::stand_in::stand_in_range;
use vxmesh_datapath::wire::protocol::Protocol;

use super::routes::{default_route, family, gateways_in, is_in_main_table, route_to};
use super::{KernelAddress, KernelLink, Netlink, errno, refused};
use crate::host::error::{Error, failed};

/// The priority of the kernel's rule for the main table.
const MAIN_RULE_PRIORITY: u32 = 32_766;
/// The priority of the first rule for any port. The rules for published ports have a lower one.
const REPLY_RULE_PRIORITY: u32 = 32_700;
/// The priority of the rules for clients on other networks.
const NEIGHBOUR_RULE_PRIORITY: u32 = REPLY_RULE_PRIORITY - 2;
/// The most such rules of an address. The kernel tries them one by one, for each route lookup.
const MAX_NEIGHBOUR_RULES: usize = 256;
/// The priorities of the rules that keep a container off Docker's bridges. Those for replies come first.
pub(super) const OVERRIDE_PRIORITIES: Range<u32> = REPLY_RULE_PRIORITY + 10..REPLY_RULE_PRIORITY + 20;
/// An interface's table has this number plus the interface's index.
const REPLY_TABLE_BASE: u32 = 4_789_000;
/// No interface has a table above this.
const REPLY_TABLE_END: u32 = REPLY_TABLE_BASE + 1_000_000;

/// Ports of a container whose replies leave by the interface that has their source address.
pub(crate) type ReplyPorts = (Protocol, RangeInclusive<u16>);

/// What decides the rules of one of a container's interfaces.
#[derive(Debug, Default)]
pub(crate) struct ReplyNeeds<'a> {
    /// The interface's addresses, each with its gateway.
    pub(crate) addresses: &'a [(IpNet, IpAddr)],
    pub(crate) ports: &'a [ReplyPorts],
    /// The subnets of the container's other vxmesh interfaces.
    pub(crate) other_subnets: Vec<IpNet>,
    /// The gateways of those interfaces.
    pub(crate) other_gateways: Vec<IpAddr>,
}

/// The default route that the kernel uses.
struct DefaultRoute {
    index: Option<u32>,
    metric: u32,
    /// Several with ECMP, and none on a point-to-point link.
    gateways: Vec<IpAddr>,
}

impl Netlink {
    /// Keeps an interface's rules for published ports, and those for any port.
    pub(crate) fn sync_reply_rules(&self, link: &KernelLink, needs: &ReplyNeeds<'_>) -> Result<(), Error> {
        // One family may have lost its address, and the other must still get its rules.
        let mut result = Ok(());
        for (address, gateway) in needs.addresses {
            result = result.and(self.follow_default_route(link, *address, *gateway, needs));
            result = result.and(self.route_port_replies(link, *address, *gateway, needs));
        }
        result
    }

    /// Gives an address the rules for any port only while it has published ports, and the default route leads to the
    /// gateway of another vxmesh network.
    ///
    /// Otherwise they do harm. A socket that is bound to the address would bypass a VPN or a gateway container. And
    /// beside the interface's own default route, the kernel would store a path MTU where a UDP socket without an
    /// address does not look.
    fn follow_default_route(
        &self,
        link: &KernelLink,
        address: IpNet,
        gateway: IpAddr,
        needs: &ReplyNeeds<'_>,
    ) -> Result<(), Error> {
        let from = address.addr();
        let rules = self.list_rules(from)?;
        let leads_to_other_network = |route: DefaultRoute| {
            let are_ours = route.gateways.iter().all(|gateway| needs.other_gateways.contains(gateway));
            route.index != Some(link.index) && !route.gateways.is_empty() && are_ours
        };

        let may_need_rules = !needs.ports.is_empty() && !needs.other_gateways.is_empty();
        if may_need_rules
            && !rules.iter().any(is_foreign_rule)
            && self.current_default_route(from)?.is_some_and(leads_to_other_network)
        {
            return self.add_source_rules(link, gateway, from);
        }
        rules.into_iter().filter(|rule| is_any_port_rule(rule, from)).try_for_each(|rule| self.delete_listed_rule(rule))
    }

    /// Routes the replies from an address's published ports through its interface, and those from no others.
    fn route_port_replies(
        &self,
        link: &KernelLink,
        address: IpNet,
        gateway: IpAddr,
        needs: &ReplyNeeds<'_>,
    ) -> Result<(), Error> {
        let from = address.addr();
        let rules = self.list_rules(from)?;
        let mut wanted = self.wanted_port_rules(link, from, needs, &rules)?;
        wanted.extend(self.wanted_stand_in_rules(link, from, needs, &rules)?);
        if !wanted.is_empty() {
            self.fill_reply_table(link, address, gateway)?;
        }

        let is_installed = |rule: &RuleMessage| is_port_rule_of(rule, from) || is_unbound_rule_of(rule, link.index);
        let installed = Vec::from_iter(rules.into_iter().filter(is_installed));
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

    /// The rules by port that the address `from` needs. `rules` are those that its family has now.
    fn wanted_port_rules(
        &self,
        link: &KernelLink,
        from: IpAddr,
        needs: &ReplyNeeds<'_>,
        rules: &[RuleMessage],
    ) -> Result<Vec<RuleMessage>, Error> {
        let table = REPLY_TABLE_BASE + link.index;
        if needs.ports.is_empty() {
            return Ok(Vec::new());
        }
        if self.has_foreign_interface()? || self.have_source_rules_given_way(link, from, needs, rules)? {
            let priority = priority_before(rules);
            return Ok(needs.ports.iter().map(|ports| port_rule(priority, table, from, ports)).collect());
        }

        // The port's other clients need no rules, so it is no error if the kernel has no policy routing, or if the
        // container has switched IPv6 off.
        let wanted = neighbour_rules(table, from, needs);
        let is_possible = !wanted.is_empty() && !rules.is_empty() && self.has_usable_address(link, from)?;
        Ok(if is_possible { wanted } else { Vec::new() })
    }

    /// The rules for UDP replies to stand-ins from a socket without an address. Only an interface with one family has
    /// such clients, and only one without the default route needs the rules.
    fn wanted_stand_in_rules(
        &self,
        link: &KernelLink,
        from: IpAddr,
        needs: &ReplyNeeds<'_>,
        rules: &[RuleMessage],
    ) -> Result<Vec<RuleMessage>, Error> {
        let is_dual_stack = needs.addresses.iter().any(|(address, _)| address.addr().is_ipv6() != from.is_ipv6());
        let udp_ports = Vec::from_iter(needs.ports.iter().filter(|(protocol, _)| *protocol == Protocol::Udp));
        // NAT64 has real servers at the stand-ins of IPv4 clients, so these rules must make way for a VPN too.
        let would_bypass_vpn = from.is_ipv6() && !rules.iter().any(|rule| is_any_port_rule(rule, from));
        if is_dual_stack || udp_ports.is_empty() || would_bypass_vpn || rules.is_empty() {
            return Ok(Vec::new());
        }

        let has_default_route = self.current_default_route(from)?.is_some_and(|route| route.index == Some(link.index));
        if has_default_route || !self.has_usable_address(link, from)? {
            return Ok(Vec::new());
        }

        let (priority, table) = (priority_before(rules), REPLY_TABLE_BASE + link.index);
        let wanted = udp_ports.into_iter().map(|ports| stand_in_rule(priority, table, from, ports));
        Ok(wanted.take(MAX_NEIGHBOUR_RULES).collect())
    }

    /// Whether an address has neither the default route nor its rules for any port, because another program has rules,
    /// or because [`Netlink::follow_default_route`] has made way for a gateway container.
    fn have_source_rules_given_way(
        &self,
        link: &KernelLink,
        from: IpAddr,
        needs: &ReplyNeeds<'_>,
        rules: &[RuleMessage],
    ) -> Result<bool, Error> {
        let may_have_gateway_container = !needs.other_subnets.is_empty();
        let has_cause = may_have_gateway_container || rules.iter().any(is_foreign_rule);
        if !has_cause || rules.iter().any(|rule| is_any_port_rule(rule, from)) {
            return Ok(false);
        }
        let index = self.current_default_route(from)?.and_then(|route| route.index);
        Ok(index.is_some_and(|index| index != link.index))
    }

    /// Fallback tunnels such as `sit0`, which some kernels put into every namespace, are down and do not count.
    fn has_foreign_interface(&self) -> Result<bool, Error> {
        Ok(self.links()?.iter().any(|link| link.up && !link.dead_end && !link.is_ours()))
    }

    fn has_usable_address(&self, link: &KernelLink, ip: IpAddr) -> Result<bool, Error> {
        Ok(link.up && self.addresses()?.iter().any(|address| address.index == link.index && address.net.addr() == ip))
    }

    /// The main table's default route with the lowest metric, for an address's family.
    fn current_default_route(&self, of_family: IpAddr) -> Result<Option<DefaultRoute>, Error> {
        let everything = IpNet::new_assert(of_family, 0).trunc();
        let mut best: Option<DefaultRoute> = None;
        self.visit_routes(&mut |route, message| {
            let is_default = route.destination == everything && is_in_main_table(&message);
            if is_default && best.as_ref().is_none_or(|best| route.metric < best.metric) {
                let gateways = gateways_in(&message.attributes);
                best = Some(DefaultRoute { index: route.index, metric: route.metric, gateways });
            }
        })?;
        Ok(best)
    }

    fn fill_reply_table(&self, link: &KernelLink, address: IpNet, gateway: IpAddr) -> Result<(), Error> {
        let table = REPLY_TABLE_BASE + link.index;
        let on_link = route_to(address).output_interface(link.index).scope(RouteScope::Link).table_id(table).build();
        self.add_reply_route(link, on_link)?;
        self.add_reply_route(link, default_route(link, gateway, table))
    }

    fn add_reply_route(&self, link: &KernelLink, route: RouteMessage) -> Result<(), Error> {
        let added = self.wait(self.handle.route().add(route).execute());
        ignoring(libc::EEXIST, added).map_err(refused(format!("cannot add a route through {}", link.name)))
    }

    /// All rules of an address's family. A kernel without policy routing for that family has none.
    pub(super) fn list_rules(&self, of_family: IpAddr) -> Result<Vec<RuleMessage>, Error> {
        let mut query = RuleMessage::default();
        query.header.family = family(of_family);

        let messages = match self.dump(&RouteNetlinkMessage::GetRule(query)) {
            Err(e) if lacks_policy_routing(&e) => Vec::new(),
            dumped => dumped.map_err(failed("cannot list routing rules"))?,
        };

        let rules = messages.into_iter().filter_map(|message| match message {
            RouteNetlinkMessage::NewRule(rule) if rule.header.family == family(of_family) => Some(rule),
            _ => None,
        });
        Ok(rules.collect())
    }

    pub(super) fn delete_listed_rule(&self, mut rule: RuleMessage) -> Result<(), Error> {
        // The kernel lists more attributes than it takes back.
        rule.attributes.retain(|attribute| {
            use RuleAttribute::{Other, SourcePortMask, SuppressPrefixLen};
            !matches!(attribute, SuppressPrefixLen(_) | SourcePortMask(_) | Other(_))
        });
        // A detach may have been faster.
        let deleted = self.wait(self.handle.rule().del(rule).execute());
        ignoring(libc::ENOENT, deleted).map_err(refused("cannot delete a routing rule"))
    }

    pub(super) fn add_rule(&self, rule: RuleMessage) -> Result<(), Error> {
        let request = self.handle.rule().add(rule);
        ignoring(libc::EEXIST, self.wait(request.execute())).map_err(refused("cannot add a routing rule"))
    }

    /// Routes packets from an address through its gateway, instead of the default route.
    fn add_source_rules(&self, link: &KernelLink, gateway: IpAddr, from: IpAddr) -> Result<(), Error> {
        any_port_rules(link, from).into_iter().try_for_each(|rule| self.add_rule(rule))?;
        self.add_reply_route(link, default_route(link, gateway, REPLY_TABLE_BASE + link.index))
    }

    /// Removes the rules for an interface's addresses. The route goes with the interface.
    pub(crate) fn unroute_answers(&self, link: &KernelLink, addresses: &[IpAddr]) {
        for ip in addresses {
            let deleted = self.list_rules(*ip).and_then(|rules| {
                let mut of_address = rules.into_iter().filter(|rule| is_rule_of(rule, link.index, *ip));
                of_address.try_for_each(|rule| self.delete_listed_rule(rule))
            });
            // Without the address, its rules match no packet.
            if let Err(e) = deleted {
                tracing::debug!("the rules for {ip} on {} stay: {e}", link.name);
            }
        }
    }

    /// Removes the rules of both kinds for addresses that the namespace no longer has. `docker network disconnect`
    /// leaves them behind.
    pub(crate) fn delete_stale_reply_rules(&self) -> Result<(), Error> {
        // List the rules first. An attach adds an address before its rules, so it cannot lose them here.
        let mut rules = self.list_rules(Ipv4Addr::UNSPECIFIED.into())?;
        rules.extend(self.list_rules(Ipv6Addr::UNSPECIFIED.into())?);
        let present = self.addresses()?;

        for rule in rules {
            let is_for = |address: &KernelAddress| is_rule_of(&rule, address.index, address.net.addr());
            if reply_rule_source(&rule).is_some() && !present.iter().any(is_for) {
                // It matches no packet, so a failure does no harm.
                let _ = self.delete_listed_rule(rule);
            }
        }
        Ok(())
    }
}

/// Whether a dump of rules has failed because the kernel has no policy routing at all, or none for that family.
fn lacks_policy_routing(e: &io::Error) -> bool {
    matches!(e.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT))
}

/// Takes an errno which says that there was nothing to do for a success.
pub(super) fn ignoring(harmless: i32, result: Result<(), rtnetlink::Error>) -> Result<(), rtnetlink::Error> {
    match result {
        Err(e) if errno(&e) == Some(harmless) => Ok(()),
        result => result,
    }
}

pub(super) fn priority_of(rule: &RuleMessage) -> Option<u32> {
    rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Priority(priority) => Some(*priority),
        _ => None,
    })
}

/// A priority that puts a rule by port before all others. No fixed one does: wg-quick's rules get the next lower ones.
fn priority_before(rules: &[RuleMessage]) -> u32 {
    let others = rules.iter().filter(|rule| !is_port_rule(rule));
    // Priority 0 is that of the local table, and stays first.
    let priorities = others.filter_map(priority_of).filter(|priority| *priority > 0);
    let first = priorities.fold(REPLY_RULE_PRIORITY, u32::min);
    first.max(2) - 1
}

/// Whether a rule that the kernel lists is the wanted one. Before Linux 4.17, rules have no protocol and no ports, and
/// then apply to all.
fn is_same_rule(listed: &RuleMessage, wanted: &RuleMessage) -> bool {
    let has_ports = listed.attributes.iter().any(|attribute| matches!(attribute, RuleAttribute::SourcePortRange(_)));
    let has_all_attributes = wanted.attributes.iter().all(|attribute| match attribute {
        RuleAttribute::SourcePortRange(_) | RuleAttribute::IpProtocol(_) if !has_ports => true,
        _ => listed.attributes.contains(attribute),
    });
    has_all_attributes && listed.header.dst_len == wanted.header.dst_len
}

/// Whether a rule is neither ours nor one of the kernel's, which come first and last.
pub(super) fn is_foreign_rule(rule: &RuleMessage) -> bool {
    let is_kernels = priority_of(rule).is_none_or(|priority| priority == 0 || priority >= MAIN_RULE_PRIORITY);
    let is_override = priority_of(rule).is_some_and(|priority| OVERRIDE_PRIORITIES.contains(&priority));
    !is_kernels && !is_override && reply_rule_source(rule).is_none()
}

/// Whether [`port_rule`] has made a rule, for any interface.
fn is_port_rule(rule: &RuleMessage) -> bool {
    leads_to_reply_table(rule) && priority_of(rule).is_some_and(|priority| priority < REPLY_RULE_PRIORITY)
}

fn is_port_rule_of(rule: &RuleMessage, from: IpAddr) -> bool {
    reply_rule_source(rule) == Some(from) && is_port_rule(rule)
}

/// Whether a rule of any kind is for this address of the interface `ifindex`.
fn is_rule_of(rule: &RuleMessage, ifindex: u32, address: IpAddr) -> bool {
    reply_rule_source(rule) == Some(address) || is_unbound_rule_of(rule, ifindex)
}

/// Whether [`stand_in_rule`] has made a rule for IPv4. It has no address, so only its table tells its interface.
fn is_unbound_rule_of(rule: &RuleMessage, ifindex: u32) -> bool {
    let has_table = rule.attributes.contains(&RuleAttribute::Table(REPLY_TABLE_BASE + ifindex));
    has_table && reply_rule_source(rule).is_some_and(|from| from.is_unspecified())
}

/// Whether [`any_port_rules`] has made a rule for this address.
fn is_any_port_rule(rule: &RuleMessage, from: IpAddr) -> bool {
    reply_rule_source(rule) == Some(from) && !is_port_rule(rule)
}

fn leads_to_reply_table(rule: &RuleMessage) -> bool {
    rule.attributes.iter().any(|attribute| matches!(attribute, RuleAttribute::Table(REPLY_TABLE_BASE..REPLY_TABLE_END)))
}

/// The address for which [`port_rule`] or [`any_port_rules`] has made a rule. `None` for the rules of other programs.
fn reply_rule_source(rule: &RuleMessage) -> Option<IpAddr> {
    let skips_default_route = rule.attributes.contains(&RuleAttribute::SuppressPrefixLen(0));
    let is_ours = leads_to_reply_table(rule) || (skips_default_route && priority_of(rule) == Some(REPLY_RULE_PRIORITY));
    rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Source(from) if is_ours => Some(*from),
        _ => None,
    })
}

fn port_rule(priority: u32, table: u32, from: IpAddr, ports: &ReplyPorts) -> RuleMessage {
    let mut rule = source_rule(priority, table, from);
    match_source_ports(&mut rule, ports);
    rule
}

pub(super) fn match_source_ports(rule: &mut RuleMessage, (protocol, ports): &ReplyPorts) {
    // The kernel refuses a range that includes 65535.
    let [start, end] = [ports.start(), ports.end()].map(|port| (*port).min(u16::MAX - 1));
    rule.attributes.push(RuleAttribute::IpProtocol(protocol.number().into()));
    rule.attributes.push(RuleAttribute::SourcePortRange(RulePortRange::new(start, end)));
}

/// The rules for replies to clients on the container's other networks, which the main table would send there directly.
/// They name the ports, because a container that masquerades also sends there from this address.
fn neighbour_rules(table: u32, from: IpAddr, needs: &ReplyNeeds<'_>) -> Vec<RuleMessage> {
    // A container may be attached to one network twice.
    let is_other = |subnet: &&IpNet| subnet.addr().is_ipv6() == from.is_ipv6() && !subnet.contains(&from);

    let rules = needs.other_subnets.iter().filter(is_other).flat_map(|subnet| {
        needs.ports.iter().map(move |ports| {
            let mut rule = port_rule(NEIGHBOUR_RULE_PRIORITY, table, from, ports);
            rule.header.dst_len = subnet.prefix_len();
            rule.attributes.push(RuleAttribute::Destination(subnet.network()));
            rule
        })
    });
    rules.take(MAX_NEIGHBOUR_RULES).collect()
}

/// The rule for replies to stand-ins whose source address the kernel has yet to choose.
fn stand_in_rule(priority: u32, table: u32, own: IpAddr, ports: &ReplyPorts) -> RuleMessage {
    // IPv4 looks such a packet up as one from 0.0.0.0. IPv6 tries the address that the rule's route would give it.
    let (from, flags) = match own {
        IpAddr::V4(_) => (Ipv4Addr::UNSPECIFIED.into(), RuleFlags::empty()),
        IpAddr::V6(_) => (own, RuleFlags::FindSaddr),
    };
    let stand_ins = stand_in_range(IpFamily::of(own));

    let mut rule = port_rule(priority, table, from, ports);
    rule.header.flags = flags;
    rule.header.dst_len = stand_ins.prefix_len();
    rule.attributes.push(RuleAttribute::Destination(stand_ins.network()));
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
fn any_port_rules(link: &KernelLink, from: IpAddr) -> [RuleMessage; 2] {
    let mut main = source_rule(REPLY_RULE_PRIORITY, RouteHeader::RT_TABLE_MAIN.into(), from);
    main.attributes.push(RuleAttribute::SuppressPrefixLen(0));
    [main, source_rule(REPLY_RULE_PRIORITY + 1, REPLY_TABLE_BASE + link.index, from)]
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_core::{DoneMessage, Emitable, NetlinkHeader, NetlinkMessage, NetlinkPayload};
    use rtnetlink::packet_route::link::LinkMessage;
    use rtnetlink::packet_route::route::RouteAttribute;
    use socket2::{Domain, Socket, Type};

    use super::super::link;
    use super::*;

    const V4: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 2));
    const V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0xfd01, 0, 0, 0, 0, 0, 0, 2));

    /// A connection whose dumps get these answers in place of the kernel's, and the socket that must outlive them.
    fn with_dumps(answers: Vec<NetlinkPayload<RouteNetlinkMessage>>) -> (Netlink, Socket) {
        let (dumps, kernel) = Socket::pair(Domain::UNIX, Type::DGRAM, None).unwrap();
        for answer in answers {
            let mut bytes = Vec::new();
            NetlinkMessage::new(NetlinkHeader::default(), answer).emit(&mut bytes).unwrap();
            kernel.send(&bytes).unwrap();
        }
        (Netlink { dumps, ..Netlink::open().unwrap() }, kernel)
    }

    fn end_of_dump(errno: i32) -> NetlinkPayload<RouteNetlinkMessage> {
        let mut done = DoneMessage::default();
        done.code = Some(-errno);
        NetlinkPayload::Done(done)
    }

    #[test]
    fn each_family_has_the_default_route_with_the_lowest_metric() {
        let route = |gateway, index, metric| {
            let link = KernelLink { index, ..link(LinkMessage::default()) };
            let mut route = default_route(&link, gateway, RouteHeader::RT_TABLE_MAIN.into());
            route.attributes.push(RouteAttribute::Priority(metric));
            NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewRoute(route))
        };
        let current = |of_ipv4: &[_], of_family| {
            let of_ipv6 = [end_of_dump(0), route(V6, 2, 2048), route(V6, 3, 1024), end_of_dump(0)];
            let (netlink, _kernel) = with_dumps([of_ipv4, &of_ipv6].concat());
            netlink.current_default_route(of_family).unwrap().map(|route| (route.index, route.gateways))
        };

        assert_eq!(current(&[route(V4, 4, 100)], V4), Some((Some(4), vec![V4])));
        assert_eq!(current(&[route(V4, 4, 100)], V6), Some((Some(3), vec![V6])));
        assert_eq!(current(&[], V4), None);
    }

    #[test]
    fn a_failed_dump_of_rules_is_an_error_unless_the_kernel_has_no_policy_routing() {
        // Without ports and without listed rules, nothing is changed in this machine's namespace.
        let needs = ReplyNeeds { addresses: &[(V4.into(), V4)], ..ReplyNeeds::default() };
        let sync = |errno| {
            let (netlink, _kernel) = with_dumps(vec![end_of_dump(errno), end_of_dump(errno)]);
            netlink.sync_reply_rules(&link(LinkMessage::default()), &needs).map_err(|e| e.to_string())
        };

        assert!(sync(libc::ENOBUFS).unwrap_err().contains("cannot list routing rules"));
        assert_eq!(sync(libc::EOPNOTSUPP), Ok(()));
        assert_eq!(sync(libc::EAFNOSUPPORT), Ok(()));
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
