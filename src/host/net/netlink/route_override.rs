//! `ip rule`s that keep a container's own connections off Docker's bridges. Docker's routes stay, because dockerd fails
//! if it finds others.
//!
//! ```text
//! 32710: from 172.18.0.2 lookup main                      # replies to clients on the bridge
//! 32710: ipproto udp sport 53 lookup main                 # the same, from a socket without an address
//! 32710: fwmark 0x1000/0x1000 lookup main                 # the same, from a server behind the container's own DNAT
//! 32711: to 172.18.0.1 dport 1-65534 lookup 4788999       # the host
//! 32712: lookup main suppress_prefixlength 0              # neighbours
//! 32713: lookup main suppress_ifgroup 4789                # a default route, unless it is a bridge's
//! 32714: lookup 4788999                                   # our gateway, or else unreachable
//! ```
//!
//! The kernel itself thus prefers the default route of a VPN or a gateway container, from the moment it is set.

use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::LinkUnspec;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteScope, RouteType};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::workers::fallback::is_kernel_before;

use super::reply_routes::{
    OVERRIDE_PRIORITIES, ReplyPorts, ignoring, is_foreign_rule, match_source_ports, priority_of,
};
use super::routes::{default_route, family, gateways_in, is_in_main_table, route_to};
use super::{KernelLink, Netlink, refused};
use crate::host::error::Error;
use crate::host::helper::filter_rules::FORWARDED_REPLY_MARK;

/// The table that leads to our gateway. It is just below those of the interfaces.
const WAY_OUT_TABLE: u32 = 4_788_999;
const MAIN_TABLE: u32 = RouteHeader::RT_TABLE_MAIN as u32;
/// The interface group that marks a container's interfaces on Docker's bridges.
const BRIDGE_GROUP: u32 = 4789;
/// Behind the route to our gateway, which goes with its interface.
const UNREACHABLE_METRIC: u32 = u32::MAX;

/// A container's addresses on a bridge, and those of the host there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BridgeLink {
    pub(crate) link: KernelLink,
    pub(crate) addresses: Vec<IpNet>,
    pub(crate) host_addresses: Vec<IpAddr>,
}

/// An address of a container on a vxmesh network with egress.
#[derive(Clone, Debug)]
pub(crate) struct WayOut {
    pub(crate) link: KernelLink,
    pub(crate) address: IpAddr,
    pub(crate) gateway: IpAddr,
}

/// Which of a container's packets leave by our gateway instead of a bridge's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MovedTraffic {
    #[default]
    Nothing,
    /// Those from its addresses on our networks, so that connections outlast the end of [`MovedTraffic::All`].
    OpenConnections,
    All,
}

#[derive(Debug, Default)]
pub(crate) struct RouteOverride<'a> {
    pub(crate) moved: MovedTraffic,
    pub(crate) bridges: Vec<&'a BridgeLink>,
    /// The preferred one first.
    pub(crate) ways_out: &'a [WayOut],
    /// The UDP ports that Docker publishes.
    pub(crate) udp_ports: Vec<ReplyPorts>,
    /// The ports that answer only the container's neighbours.
    pub(crate) closed_ports: Vec<ReplyPorts>,
}

/// Whether routing rules can name ports. Before Linux 4.17, such a rule would apply to all packets.
pub(crate) fn can_route_by_port() -> bool {
    !is_kernel_before("4.17")
}

impl Netlink {
    /// Whether the namespace has rules of an override.
    pub(crate) fn has_route_override(&self) -> Result<bool, Error> {
        Ok(!self.override_rules(IpFamily::V4)?.is_empty() || !self.override_rules(IpFamily::V6)?.is_empty())
    }

    /// Makes `wanted` the namespace's override. The default removes it.
    pub(crate) fn sync_route_override(&self, wanted: &RouteOverride<'_>) -> Result<(), Error> {
        if wanted.moved != MovedTraffic::Nothing {
            for bridge in wanted.bridges.iter().filter(|bridge| bridge.link.group != BRIDGE_GROUP) {
                let group = LinkAttribute::Group(BRIDGE_GROUP);
                let message = LinkUnspec::new_with_ifindex(bridge.link.index).append_attribute(group).build();
                self.change(message, format!("cannot set the group of {}", bridge.link.name))?;
            }
        }

        // One family may have lost its address, and the other must still get its rules.
        let results = IpFamily::BOTH.map(|family| self.sync_override_of_family(wanted, family));
        results.into_iter().collect()
    }

    fn sync_override_of_family(&self, wanted: &RouteOverride<'_>, family: IpFamily) -> Result<(), Error> {
        let rules = wanted.rules(family);
        let installed = self.override_rules(family)?;

        // Without its route the table still closes the bridge, so the rules are added in any case.
        let needs_table = wanted.moved != MovedTraffic::Nothing && !rules.is_empty();
        let way_out = wanted.ways_out.iter().find(|way| IpFamily::of(way.gateway) == family && way.link.up);
        let filled = if needs_table { self.fill_way_out_table(family, way_out) } else { Ok(()) };

        for rule in rules.iter().filter(|rule| !installed.iter().any(|listed| is_same_override(listed, rule))) {
            self.add_rule(rule.clone())?;
        }
        for listed in installed.iter().rev().filter(|listed| !rules.iter().any(|rule| is_same_override(listed, rule))) {
            self.delete_listed_rule(listed.clone())?;
        }

        if !needs_table && !installed.is_empty() {
            self.empty_way_out_table(family);
        }
        filled
    }

    fn override_rules(&self, family: IpFamily) -> Result<Vec<RuleMessage>, Error> {
        let mut rules = self.list_rules(family.all_addresses().addr())?;
        rules.retain(|rule| priority_of(rule).is_some_and(|priority| OVERRIDE_PRIORITIES.contains(&priority)));
        Ok(rules)
    }

    /// Lets the table of a family lead to the gateway of `way_out`, and without that interface nowhere.
    fn fill_way_out_table(&self, family: IpFamily, way_out: Option<&WayOut>) -> Result<(), Error> {
        let what = || format!("cannot add a route to table {WAY_OUT_TABLE}");
        let added = self.wait(self.handle.route().add(unreachable_route(family)).execute());
        ignoring(libc::EEXIST, added).map_err(refused(what()))?;
        let Some(way_out) = way_out else { return Ok(()) };

        // A replacement would lose the route's path MTUs.
        let mut is_current = false;
        self.visit_routes(&mut |_, message| {
            is_current |= message.attributes.contains(&RouteAttribute::Table(WAY_OUT_TABLE))
                && gateways_in(&message.attributes) == [way_out.gateway];
        })?;
        if is_current {
            return Ok(());
        }

        let route = RouteNetlinkMessage::NewRoute(default_route(&way_out.link, way_out.gateway, WAY_OUT_TABLE));
        self.ask(route, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE).map(drop).map_err(refused(what()))
    }

    /// Deletes the table's two routes. No rule leads there, so a failure does no harm.
    fn empty_way_out_table(&self, family: IpFamily) {
        let any_route = route_to(family.all_addresses()).table_id(WAY_OUT_TABLE).scope(RouteScope::Nowhere).build();
        for route in [unreachable_route(family), any_route] {
            _ = self.wait(self.handle.route().del(route).execute());
        }
    }

    /// Whether the container has chosen its own egress path, which may need its `bridges`: a VPN, a gateway container
    /// there, or an interface of another driver. `ours` are the indexes of vxmesh's interfaces.
    pub(crate) fn has_own_way_out(&self, bridges: &[BridgeLink], ours: &[u32]) -> Result<bool, Error> {
        for family in IpFamily::BOTH {
            if self.list_rules(family.all_addresses().addr())?.iter().any(is_foreign_rule) {
                return Ok(true);
            }
        }

        let mut has_own_route = false;
        self.visit_routes(&mut |route, message| {
            let is_own = match bridges.iter().find(|bridge| route.index == Some(bridge.link.index)) {
                Some(bridge) => gateways_in(&message.attributes).iter().any(|it| !bridge.host_addresses.contains(it)),
                None => route.is_catch_all() && route.index.is_none_or(|index| !ours.contains(&index)),
            };
            has_own_route |= is_own && is_in_main_table(&message);
        })?;
        Ok(has_own_route)
    }
}

impl RouteOverride<'_> {
    /// The rules of one family, in their order. The first has the lowest of [`OVERRIDE_PRIORITIES`], because a rule
    /// that another program adds gets the next lower priority, and must not pass for ours.
    fn rules(&self, family: IpFamily) -> Vec<RuleMessage> {
        let is_of_family = |ip: &IpAddr| IpFamily::of(*ip) == family;
        let own = self.bridges.iter().flat_map(|bridge| &bridge.addresses).map(IpNet::addr);
        let own: Vec<IpAddr> = own.filter(is_of_family).collect();
        let hosts = self.bridges.iter().flat_map(|bridge| &bridge.host_addresses).copied();
        let hosts: Vec<IpAddr> = hosts.filter(is_of_family).collect();
        if own.is_empty() {
            return Vec::new();
        }

        let rule = || OverrideRule::new(family);
        let mut steps: Vec<Vec<OverrideRule>> = Vec::new();
        if !self.closed_ports.is_empty() {
            let closed = || self.closed_ports.iter().map(|ports| rule().with_source_ports(ports));
            // docker-proxy's clients come from the host.
            steps.push(hosts.iter().flat_map(|host| closed().map(|rule| rule.to(*host).prohibited())).collect());
            steps
                .push(closed().map(|rule| rule.with(RuleAttribute::SuppressPrefixLen(0)).lookup(MAIN_TABLE)).collect());
            steps.push(closed().map(OverrideRule::prohibited).collect());
        }

        let unless_by_bridge = RuleAttribute::SuppressIfGroup(BRIDGE_GROUP);
        match self.moved {
            MovedTraffic::Nothing => {}
            MovedTraffic::OpenConnections => {
                let ours = self.ways_out.iter().map(|way| way.address).filter(is_of_family);
                let from_ours = || ours.clone().map(|address| rule().from(address));
                steps.push(from_ours().map(|rule| rule.with(unless_by_bridge.clone()).lookup(MAIN_TABLE)).collect());
                steps.push(from_ours().map(|rule| rule.lookup(WAY_OUT_TABLE)).collect());
            }
            MovedTraffic::All => {
                let replies = own.iter().map(|address| rule().from(*address));
                let udp_replies = self.udp_ports.iter().map(|ports| rule().with_source_ports(ports));
                // dockerd looks up the route to the gateway without a port, and cannot move the default route unless it
                // finds the bridge.
                let any_port = RuleAttribute::DestinationPortRange(RulePortRange::new(1, u16::MAX - 1));
                let to_host =
                    hosts.iter().filter(|_| can_route_by_port()).map(|host| rule().to(*host).with(any_port.clone()));

                let mark = [RuleAttribute::FwMark(FORWARDED_REPLY_MARK), RuleAttribute::FwMask(FORWARDED_REPLY_MARK)];
                let forwarded_replies = mark.into_iter().fold(rule(), OverrideRule::with);
                steps.push(
                    replies.chain(udp_replies).chain([forwarded_replies]).map(|rule| rule.lookup(MAIN_TABLE)).collect(),
                );
                steps.push(to_host.map(|rule| rule.lookup(WAY_OUT_TABLE)).collect());
                steps.push(vec![rule().with(RuleAttribute::SuppressPrefixLen(0)).lookup(MAIN_TABLE)]);
                steps.push(vec![rule().with(unless_by_bridge).lookup(MAIN_TABLE)]);
                steps.push(vec![rule().lookup(WAY_OUT_TABLE)]);
            }
        }

        steps.retain(|step| !step.is_empty());
        let prioritized = OVERRIDE_PRIORITIES.zip(steps).flat_map(|(priority, step)| {
            step.into_iter().map(move |rule| rule.with(RuleAttribute::Priority(priority)).0)
        });
        prioritized.collect()
    }
}

/// Builds a rule.
struct OverrideRule(RuleMessage);

impl OverrideRule {
    fn new(of_family: IpFamily) -> OverrideRule {
        let mut rule = RuleMessage::default();
        rule.header.family = family(of_family.all_addresses().addr());
        OverrideRule(rule)
    }

    fn with(mut self, attribute: RuleAttribute) -> OverrideRule {
        self.0.attributes.push(attribute);
        self
    }

    fn from(mut self, source: IpAddr) -> OverrideRule {
        self.0.header.src_len = IpNet::from(source).prefix_len();
        self.with(RuleAttribute::Source(source))
    }

    fn to(mut self, destination: IpAddr) -> OverrideRule {
        self.0.header.dst_len = IpNet::from(destination).prefix_len();
        self.with(RuleAttribute::Destination(destination))
    }

    fn with_source_ports(mut self, ports: &ReplyPorts) -> OverrideRule {
        match_source_ports(&mut self.0, ports);
        self
    }

    fn lookup(mut self, table: u32) -> OverrideRule {
        self.0.header.action = RuleAction::ToTable;
        self.with(RuleAttribute::Table(table))
    }

    fn prohibited(mut self) -> OverrideRule {
        self.0.header.action = RuleAction::Prohibit;
        self
    }
}

/// Whether a rule that the kernel lists is the wanted one, and has no further condition.
fn is_same_override(listed: &RuleMessage, wanted: &RuleMessage) -> bool {
    let is_condition = |attribute: &&RuleAttribute| {
        use RuleAttribute::{Destination, FwMark, Source, SourcePortRange, SuppressIfGroup, SuppressPrefixLen};
        let is_match = matches!(attribute, Source(_) | Destination(_) | SourcePortRange(_) | FwMark(_));
        is_match || matches!(attribute, SuppressIfGroup(BRIDGE_GROUP) | SuppressPrefixLen(0))
    };
    listed.header.action == wanted.header.action
        && wanted.attributes.iter().all(|attribute| listed.attributes.contains(attribute))
        && listed.attributes.iter().filter(is_condition).all(|condition| wanted.attributes.contains(condition))
}

fn unreachable_route(family: IpFamily) -> RouteMessage {
    let route = route_to(family.all_addresses()).table_id(WAY_OUT_TABLE);
    route.kind(RouteType::Unreachable).priority(UNREACHABLE_METRIC).build()
}
