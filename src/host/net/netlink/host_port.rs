//! The host's routes to `vxmesh0`, which let the switch tell the host's own packets from forwarded ones.
//!
//! Each subnet has two routes. That of the main table sets [`HOST_TTL`], and works on every kernel. The other is in a
//! table that only locally generated packets use (`ip rule … iif lo`), and leads to [`HOST_NEXT_HOP_MAC`]. If that rule
//! is missing, nothing opens: only programs with a TTL of their own, such as traceroute, are shut out.
//!
//! A VPN may have a default route in a table of its own, as Tailscale has for an exit node. The rule then stands before
//! the VPN's, or the host's packets to its containers would go into the tunnel.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteMetric};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use vxmesh_datapath::core::edge::{HOST_NEXT_HOP_MAC, HOST_TTL};

use super::reply_routes::priority_of;
use super::routes::{family, metrics, route, to_switch, via};
use super::{KernelLink, KernelRoute, Netlink, RouteExcerpt, neighbour, refused, usable};
use crate::host::error::Error;

/// The routing table for the host's own packets.
const HOST_TABLE: u32 = 4789;
/// Just before the kernel's rule for the main table, which has 32766. Beside a VPN, the rule may get a lower one.
const HOST_RULE_PRIORITY: u32 = 32_690;
/// The next hops in that table. No host has these addresses.
const HOST_TABLE_NEXT_HOPS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 0, 11)), IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 2))];

/// The subnets that are routed to the switch, in each of our two tables.
#[derive(Default)]
struct SubnetsByTable {
    main_table: BTreeSet<IpNet>,
    host_table: BTreeSet<IpNet>,
}

/// The routes of all tables but the main one and [`HOST_TABLE`].
struct ForeignTables(Vec<ForeignRoute>);

struct ForeignRoute {
    table: u32,
    route: KernelRoute,
}

impl ForeignTables {
    fn of(messages: &[RouteMessage]) -> ForeignTables {
        let mut routes = Vec::new();
        for message in messages {
            let table = message.attributes.iter().find_map(|attribute| match attribute {
                RouteAttribute::Table(table) => Some(*table),
                _ => None,
            });
            let Some(table) = table else { continue };

            let is_foreign = table != HOST_TABLE && table != u32::from(RouteHeader::RT_TABLE_MAIN);
            if is_foreign && let Some(route) = route(message) {
                routes.push(ForeignRoute { table, route });
            }
        }
        ForeignTables(routes)
    }

    /// Whether a route names addresses of the subnet, as one to a Tailscale subnet router does. Any member can create a
    /// network, and must not take such addresses from the VPN.
    fn overlap(&self, net: IpNet) -> bool {
        let mut specific = self.0.iter().map(|foreign| foreign.route).filter(|route| !route.is_catch_all());
        specific.any(|route| route.destination.contains(&net) || net.contains(&route.destination))
    }

    /// Whether the rule leads to a table that has a route for all addresses.
    fn leads_to_default_route(&self, rule: &RuleMessage) -> bool {
        self.0.iter().any(|ForeignRoute { table, route }| {
            route.is_catch_all()
                && family(route.destination.addr()) == rule.header.family
                && rule.attributes.contains(&RuleAttribute::Table(*table))
        })
    }
}

impl Netlink {
    /// Routes exactly these container subnets to `link`, the host's interface `vxmesh0` to our switch, and removes our
    /// routes to other subnets. The routes limit IPv4 packets to `mtu` bytes.
    ///
    /// Each subnet gets two routes, by which the switch tells the host's own packets from forwarded ones. The route in
    /// the main table marks them with a special TTL. The route in `HOST_TABLE`, which only locally generated packets
    /// use, marks them with a special next hop, and so also serves programs that set their own TTL, as traceroute does.
    pub(crate) fn route_to_containers(
        &self,
        link: &KernelLink,
        subnets: &BTreeSet<IpNet>,
        mtu: u16,
        routes: &RouteExcerpt,
    ) -> Result<(), Error> {
        let foreign = ForeignTables::of(&routes.messages);
        // `HOST_TABLE` is consulted before other software's tables, such as a VPN's, so it must leave out the subnets
        // that those route.
        let mut wanted = SubnetsByTable { main_table: subnets.clone(), host_table: subnets.clone() };
        wanted.host_table.retain(|net| !foreign.overlap(*net));

        let present = self.remove_unwanted_routes(link, &routes.messages, &wanted, mtu)?;
        for net in wanted.main_table.difference(&present.main_table) {
            self.replace_main_route(link, *net, mtu)?;
        }

        // `HOST_TABLE` is optional, since a kernel may have no policy routing.
        let missing = wanted.host_table.difference(&present.host_table);
        if let Err(e) = self.add_to_host_table(link, missing, &foreign, mtu) {
            tracing::trace!("programs that set a TTL cannot reach containers: {e}");
        }
        Ok(())
    }

    /// Removes the host's routes to container subnets that are no longer `wanted`. Returns the subnets whose routes can
    /// stay. `messages` are the kernel's routes, of which ours are those through a gateway on `link`.
    ///
    /// A subnet has up to two routes: `own_route` builds the one in `HOST_TABLE`, for locally generated packets, and
    /// `to_switch` the one in the main table. The latter also sets a special TTL, which marks the host's own packets.
    fn remove_unwanted_routes(
        &self,
        link: &KernelLink,
        messages: &[RouteMessage],
        wanted: &SubnetsByTable,
        mtu: u16,
    ) -> Result<SubnetsByTable, Error> {
        let mut kept = SubnetsByTable::default();
        for message in messages {
            let Some(net) = subnet_behind(link, message) else { continue };
            if message.attributes.contains(&RouteAttribute::Table(HOST_TABLE)) {
                if wanted.host_table.contains(&net) {
                    kept.host_table.insert(net);
                } else {
                    self.remove_subnet_route(own_route(link, net, mtu), net)?;
                }
            } else if message.header.table == RouteHeader::RT_TABLE_MAIN {
                if !wanted.main_table.contains(&net) {
                    self.remove_subnet_route(to_switch(link, net), net)?;
                } else if has_host_ttl(message) {
                    // A route without the TTL counts as missing, and so gets replaced.
                    kept.main_table.insert(net);
                }
            }
        }
        Ok(kept)
    }

    fn remove_subnet_route(&self, route: RouteMessage, net: IpNet) -> Result<(), Error> {
        self.wait(self.handle.route().del(route).execute())
            .map_err(refused(format!("cannot remove the route to {net}")))
    }

    fn replace_main_route(&self, link: &KernelLink, net: IpNet, mtu: u16) -> Result<(), Error> {
        let mut route = to_switch(link, net);
        let ttl = RouteMetric::HopLimit(HOST_TTL.into());
        route.attributes.extend(metrics(net, mtu, Some(ttl)));

        let request = self.handle.route().replace(route);
        self.wait(request.execute()).map_err(refused(format!("cannot route {net} to {}", link.name)))
    }

    /// Removes the rules for the host's own packets. The routes go with the interface.
    pub(crate) fn remove_own_rules(&self) {
        for next_hop in HOST_TABLE_NEXT_HOPS {
            // The kernel may have no policy routing, or no IPv6. A rule without a priority matches any.
            let _ = self.wait(self.handle.rule().del(own_rule(next_hop)).execute());
        }
    }

    fn add_to_host_table<'a>(
        &self,
        link: &KernelLink,
        missing: impl Iterator<Item = &'a IpNet> + Clone,
        foreign: &ForeignTables,
        mtu: u16,
    ) -> Result<(), Error> {
        for next_hop in usable(HOST_TABLE_NEXT_HOPS).iter().map(IpNet::addr) {
            // The rule comes first: a kernel without policy routing would put the routes into its only table.
            self.keep_own_rule(next_hop, foreign)?;
            for net in missing.clone().filter(|net| net.addr().is_ipv6() == next_hop.is_ipv6()) {
                self.wait(self.handle.neighbour().replace(neighbour(link, next_hop, HOST_NEXT_HOP_MAC)).execute())
                    .map_err(refused(format!("cannot add the neighbour {next_hop}")))?;
                self.wait(self.handle.route().add(own_route(link, *net, mtu)).execute())
                    .map_err(refused(format!("cannot add {net} to table {HOST_TABLE}")))?;
            }
        }
        Ok(())
    }

    /// Ensures that exactly one routing rule sends locally generated packets to `HOST_TABLE`, in the address family of
    /// `next_hop`. The rule must come before any that leads to a default route in a `foreign` table, such as a VPN's,
    /// or the host's packets to its containers would go into the tunnel.
    ///
    /// It lists the rules first: systemd-networkd removes ours when it starts, but adding it blindly would duplicate it
    /// on kernels before 4.8.
    fn keep_own_rule(&self, next_hop: IpAddr, foreign: &ForeignTables) -> Result<(), Error> {
        let mut wanted_priority = HOST_RULE_PRIORITY;
        let mut own_priorities = Vec::new();
        for rule in self.list_rules(next_hop)? {
            let Some(priority) = priority_of(&rule) else { continue };
            if rule.attributes.contains(&RuleAttribute::Table(HOST_TABLE)) {
                own_priorities.push(priority);
            } else if foreign.leads_to_default_route(&rule) {
                // Take the priority just before this rule's, but at least 1: priority 0 is that of the local table.
                let just_before = priority.saturating_sub(1).max(1);
                wanted_priority = wanted_priority.min(just_before);
            }
        }

        if !own_priorities.contains(&wanted_priority) {
            let request = self.handle.rule().add(own_rule_at(next_hop, wanted_priority));
            self.wait(request.execute()).map_err(refused("cannot add a routing rule"))?;
        }
        for stale in own_priorities.into_iter().filter(|priority| *priority != wanted_priority) {
            self.wait(self.handle.rule().del(own_rule_at(next_hop, stale)).execute())
                .map_err(refused("cannot remove a routing rule"))?;
        }
        Ok(())
    }
}

/// The subnet of a route that the daemon has made. The kernel's routes for the interface's addresses have no gateway.
fn subnet_behind(link: &KernelLink, message: &RouteMessage) -> Option<IpNet> {
    let has_gateway = message.attributes.iter().any(|a| matches!(a, RouteAttribute::Gateway(_)));
    let route = route(message).filter(|route| has_gateway && route.index == Some(link.index))?;
    Some(route.destination)
}

fn has_host_ttl(message: &RouteMessage) -> bool {
    let ttl = RouteMetric::HopLimit(HOST_TTL.into());
    message.attributes.iter().any(|a| matches!(a, RouteAttribute::Metrics(m) if m.contains(&ttl)))
}

fn own_route(link: &KernelLink, to: IpNet, mtu: u16) -> RouteMessage {
    let next_hop = HOST_TABLE_NEXT_HOPS[usize::from(to.addr().is_ipv6())];
    let mut route = via(link, to, next_hop).onlink().table_id(HOST_TABLE).build();
    route.attributes.extend(metrics(to, mtu, None));
    route
}

/// To the kernel's rules, locally generated packets come from `lo`.
fn own_rule(of_family: IpAddr) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = family(of_family);
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![RuleAttribute::IifName("lo".to_owned()), RuleAttribute::Table(HOST_TABLE)];
    rule
}

fn own_rule_at(of_family: IpAddr, priority: u32) -> RuleMessage {
    let mut rule = own_rule(of_family);
    rule.attributes.push(RuleAttribute::Priority(priority));
    rule
}
