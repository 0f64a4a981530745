//! Keeps the routing rules and the filter of one container.

mod problems;

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use vxmesh_controlplane::node::BridgePorts;
use vxmesh_controlplane::tables::{Id, Protocol};
use vxmesh_datapath::core::policy::RefusedClients;

use super::super::reply_routes::ranges;
use super::filters;
use super::find::{BridgeFinder, DockerBridge};
use super::needs::{BridgeNeeds, IngressRules, RuleReach};
use crate::host::error::Error;
use crate::host::helper::filter_rules::{AddressFilter, AddressRule, FilterHook};
use crate::host::net::address_filter::{KeptFilter, has_filter_here, remove_filter_here};
use crate::host::net::netlink::{MovedTraffic, Netlink, ReplyPorts, RouteOverride, WayOut, can_route_by_port};
use crate::host::sandbox::netns::Namespace;
use crate::host::sandbox::sockets::has_connection_here;

/// Reading a namespace's sockets takes milliseconds, and a connection may last as long as its container.
const SOCKET_SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// What is in force in one container.
#[derive(Debug, Default)]
pub(in crate::daemon) struct BridgeGuard {
    finder: BridgeFinder,
    refused: ClientVerdicts,
    /// What `refused` was made from.
    judged_by: Option<IngressRules>,
    moved: MovedTraffic,
    /// When to look again whether [`MovedTraffic::OpenConnections`] has any.
    next_socket_scan: Option<Instant>,
    /// Whether a VPN, a gateway container or another driver carries the container's egress.
    has_own_way_out: bool,
    /// The interface on a bridge that has a default route.
    bridge_with_default_route: Option<String>,
    filter: KeptFilter,
    /// The container's part of the host's filter, and why that is not in force.
    host_rules: Vec<AddressRule>,
    host_filter_error: Option<String>,
    /// The ports that answer no outside client, because their clients cannot be filtered.
    closed_ports: Vec<ReplyPorts>,
    /// Whether the namespace may have routing rules or a filter, also from an earlier daemon.
    is_installed: bool,
}

/// Whom the ingress rules refuse.
#[derive(Debug)]
enum ClientVerdicts {
    Refused(Vec<RefusedClients>),
    TooMany,
}

impl Default for ClientVerdicts {
    fn default() -> ClientVerdicts {
        ClientVerdicts::Refused(Vec::new())
    }
}

/// Whether the calling thread's namespace has routing rules or a filter of a guard.
pub(in crate::daemon) fn is_guarded_here() -> Result<bool, Error> {
    Ok(Netlink::open()?.has_route_override()? || has_filter_here())
}

impl BridgeGuard {
    /// Takes charge of what an earlier daemon has left in the namespace.
    pub(in crate::daemon) fn inherit(&mut self) {
        self.is_installed = true;
        self.filter.inherit();
        if self.moved == MovedTraffic::Nothing {
            self.moved = MovedTraffic::OpenConnections;
        }
    }

    pub(in crate::daemon) fn is_installed(&self) -> bool {
        self.is_installed
    }

    /// Derives what follows from new `needs`, or from new bridges, without entering the namespace.
    pub(in crate::daemon) fn prepare(&mut self, needs: Option<&BridgeNeeds>) {
        // Most containers with rules have no bridge, and a blocklist takes a while to judge.
        let is_on_bridge = |needs: &&BridgeNeeds| needs.has_docker_ports() || !self.finder.bridges.is_empty();
        let rules = needs.filter(is_on_bridge).and_then(|needs| needs.ingress_rules.as_ref());
        if rules != self.judged_by.as_ref() {
            let refused = rules.map_or(Some(Vec::new()), IngressRules::refused_clients);
            self.refused = refused.map_or(ClientVerdicts::TooMany, ClientVerdicts::Refused);
            self.judged_by = rules.cloned();
        }
        self.derive_host_rules(needs);
    }

    /// Brings the calling thread's namespace in line with `needs`. `ways_out` has the addresses of each endpoint with
    /// egress, and `ours` the indexes of all of vxmesh's interfaces.
    pub(in crate::daemon) fn sync(
        &mut self,
        netlink: &Netlink,
        host: &Namespace,
        needs: Option<&BridgeNeeds>,
        mut ways_out: Vec<(Id, WayOut)>,
        ours: &[u32],
    ) -> Result<(), Error> {
        if self.finder.look(netlink, host)? {
            self.prepare(needs);
        }
        if self.finder.bridges.is_empty() && !self.is_installed {
            self.bridge_with_default_route = None;
            return Ok(());
        }
        self.read_routes(netlink, ours)?;

        ways_out.sort_by_key(|(id, _)| needs.and_then(|needs| needs.ways_out.iter().position(|way| way == id)));
        let ways_out: Vec<WayOut> = ways_out.into_iter().map(|(_, way)| way).collect();
        let may_move = !self.has_own_way_out && needs.is_some_and(|needs| !needs.ways_out.is_empty());
        let egress = needs.filter(|_| may_move).map_or(RuleReach::Nowhere, |needs| needs.egress);
        let was_moved = self.moved != MovedTraffic::Nothing && !self.has_own_way_out;

        // The filter comes first: it must be gone before the routes lead to the bridge again.
        self.is_installed = true;
        self.sync_filter(needs, egress);
        self.closed_ports = needs.map(|needs| self.unfiltered_ports(needs)).unwrap_or_default();

        self.moved = if self.has_bridge_within(egress) {
            MovedTraffic::All
        } else if was_moved {
            MovedTraffic::OpenConnections
        } else {
            MovedTraffic::Nothing
        };
        netlink.sync_route_override(&self.route_override(needs, egress, &ways_out))?;

        // Look only now, when new connections take the bridge again.
        if self.take_socket_scan() && !has_connection_by(&ways_out, netlink)? {
            self.moved = MovedTraffic::Nothing;
            netlink.sync_route_override(&self.route_override(needs, egress, &ways_out))?;
        }

        let has_filter = !self.filter.filter().is_empty() || self.filter.error().is_some();
        self.is_installed = has_filter || self.moved != MovedTraffic::Nothing || !self.closed_ports.is_empty();
        Ok(())
    }

    /// Removes all from the calling thread's namespace, whose container has left its last network of ours.
    pub(in crate::daemon) fn withdraw() -> Result<(), Error> {
        let unfiltered = remove_filter_here();
        Netlink::open()?.sync_route_override(&RouteOverride::default()).and(unfiltered)
    }

    /// Whether it is time to look for the connections that keep the routing rules.
    fn take_socket_scan(&mut self) -> bool {
        if self.moved != MovedTraffic::OpenConnections {
            self.next_socket_scan = None;
            return false;
        }
        let is_due = self.next_socket_scan.is_none_or(|at| at <= Instant::now());
        if is_due {
            self.next_socket_scan = Some(Instant::now() + SOCKET_SCAN_INTERVAL);
        }
        is_due
    }

    fn bridges_within(&self, reach: RuleReach) -> impl Iterator<Item = &DockerBridge> {
        self.finder.bridges.iter().filter(move |bridge| bridge.is_within(reach))
    }

    fn has_bridge_within(&self, reach: RuleReach) -> bool {
        self.bridges_within(reach).next().is_some()
    }

    fn read_routes(&mut self, netlink: &Netlink, ours: &[u32]) -> Result<(), Error> {
        let links: Vec<_> = self.finder.bridges.iter().map(|bridge| bridge.attached.clone()).collect();
        self.has_own_way_out = netlink.has_own_way_out(&links, ours)?;

        let routes = netlink.routes()?;
        let has_default_route = |index| routes.iter().any(|route| route.is_catch_all() && route.index == Some(index));
        let with_route = links.into_iter().find(|bridge| has_default_route(bridge.link.index));
        self.bridge_with_default_route = with_route.map(|bridge| bridge.link.name);
        Ok(())
    }

    /// Installs the filter that closes the bridges within `egress`, and judges clients as `needs` say.
    fn sync_filter(&mut self, needs: Option<&BridgeNeeds>, egress: RuleReach) {
        let mut rules = Vec::new();
        for bridge in self.bridges_within(egress) {
            rules.extend(filters::neighbours_only(bridge, FilterHook::Output));
        }
        for bridge in self.bridges_within(needs.map_or(RuleReach::Nowhere, |needs| needs.ingress)) {
            rules.extend(match (&self.refused, needs.filter(|needs| !needs.is_paused)) {
                (ClientVerdicts::Refused(refused), Some(needs)) => {
                    filters::inbound(bridge, refused, &needs.host_addresses)
                }
                _ => filters::neighbours_only(bridge, FilterHook::Input),
            });
        }

        let addresses = self.bridges_within(egress).flat_map(|bridge| &bridge.attached.addresses);
        let marks_replies_from = addresses.map(|address| address.addr()).collect();
        self.filter.sync(AddressFilter { rules, marks_replies_from });
    }

    /// The published ports at which the rules refuse somebody, if there is no filter to do that.
    fn unfiltered_ports(&self, needs: &BridgeNeeds) -> Vec<ReplyPorts> {
        let must_close = self.filter_error().is_some() && self.has_bridge_within(needs.ingress);
        if !must_close || !can_route_by_port() {
            return Vec::new();
        }

        let mut ports = Vec::new();
        for run in &needs.ports {
            match &self.refused {
                ClientVerdicts::Refused(refused) if !needs.is_paused => {
                    let targets = filters::refusals_at(run, refused).flat_map(|(_, targets)| targets);
                    ports.extend(targets.map(|target| (run.protocol, target)));
                }
                _ => ports.extend(targets_of(run)),
            }
        }
        ranges(&ports)
    }

    fn route_override<'a>(
        &'a self,
        needs: Option<&BridgeNeeds>,
        egress: RuleReach,
        ways_out: &'a [WayOut],
    ) -> RouteOverride<'a> {
        let runs = needs.iter().flat_map(|needs| &needs.ports);
        let udp = runs.filter(|run| run.protocol == Protocol::Udp && can_route_by_port());
        let reach = if self.moved == MovedTraffic::All { egress } else { RuleReach::AllBridges };
        RouteOverride {
            moved: self.moved,
            bridges: self.bridges_within(reach).map(|bridge| &bridge.attached).collect(),
            ways_out,
            udp_ports: ranges(&Vec::from_iter(udp.flat_map(targets_of))),
            closed_ports: self.closed_ports.clone(),
        }
    }

    /// Derives the container's part of the host's filter. Its own rules need no visit for that, so the filter can be in
    /// force before a pause ends.
    fn derive_host_rules(&mut self, needs: Option<&BridgeNeeds>) {
        let mut rules = Vec::new();
        if let (ClientVerdicts::Refused(refused), Some(needs)) = (&self.refused, needs) {
            if needs.ingress == RuleReach::AllBridges || self.has_bridge_within(needs.ingress) {
                rules = filters::at_docker_proxy(&needs.ports, refused);
            }
            for bridge in self.bridges_within(needs.ingress) {
                rules.extend(filters::before_masquerading(bridge, &needs.ports, refused));
            }
        }
        self.host_rules = rules;
    }

    pub(in crate::daemon) fn host_rules(&self) -> &[AddressRule] {
        &self.host_rules
    }

    /// Records why the host's filter is not in force, if the container needs it. Its next visit then closes its ports.
    pub(in crate::daemon) fn note_host_filter(&mut self, error: Option<&String>) {
        self.host_filter_error = error.filter(|_| !self.host_rules.is_empty()).cloned();
    }

    /// Why one of the two filters is not in force.
    fn filter_error(&self) -> Option<&String> {
        self.filter.error().or(self.host_filter_error.as_ref())
    }

    /// Whether the container's egress leads through vxmesh, and through no bridge.
    pub(in crate::daemon) fn holds_egress(&self, needs: &BridgeNeeds) -> bool {
        self.moved == MovedTraffic::All && self.uncovered_default_route(needs).is_none()
    }

    /// Whether the container's ingress rules apply to the ports that Docker has opened.
    pub(in crate::daemon) fn holds_ingress(&self, needs: &BridgeNeeds) -> bool {
        let is_enforced = self.filter_error().is_none() || can_route_by_port();
        is_enforced && self.has_bridge_within(needs.ingress)
    }

    /// The addresses of the other containers on the bridges, to which no rule applies.
    pub(in crate::daemon) fn neighbours(&self) -> Vec<RangeInclusive<IpAddr>> {
        self.finder.bridges.iter().flat_map(DockerBridge::neighbours).flatten().collect()
    }

    /// The host's addresses on the bridges that the container's egress rules leave open.
    pub(in crate::daemon) fn open_gateways(&self, needs: &BridgeNeeds) -> Vec<IpAddr> {
        let is_closed = |bridge: &&DockerBridge| self.moved == MovedTraffic::All && bridge.is_within(needs.egress);
        let open = self.finder.bridges.iter().filter(|bridge| !is_closed(bridge));
        open.flat_map(|bridge| &bridge.attached.host_addresses).copied().collect()
    }

    /// The container's addresses on the bridges where its ingress rules apply.
    pub(in crate::daemon) fn guarded_addresses(&self, needs: &BridgeNeeds) -> Vec<IpAddr> {
        let bridges = self.bridges_within(needs.ingress);
        bridges.flat_map(|bridge| &bridge.attached.addresses).map(|address| address.addr()).collect()
    }

    /// The indexes of the container's interfaces on bridges.
    pub(in crate::daemon) fn ifindexes(&self) -> Vec<u32> {
        self.finder.bridges.iter().map(|bridge| bridge.attached.link.index).collect()
    }

    /// The interface on a bridge whose default route the container's connections still take.
    fn uncovered_default_route(&self, needs: &BridgeNeeds) -> Option<&String> {
        let is_covered = |name: &String| {
            let mut covered = self.bridges_within(needs.egress).filter(|_| self.moved == MovedTraffic::All);
            covered.any(|bridge| bridge.attached.link.name == *name)
        };
        self.bridge_with_default_route.as_ref().filter(|name| !is_covered(name))
    }
}

fn targets_of(run: &BridgePorts) -> impl Iterator<Item = (Protocol, u16)> {
    run.targets().map(|target| (run.protocol, target))
}

/// Whether the calling thread's namespace has a connected socket that sends through the gateway of one of `ways_out`.
fn has_connection_by(ways_out: &[WayOut], netlink: &Netlink) -> Result<bool, Error> {
    let routes = netlink.routes()?;
    has_connection_here(&|own, peer| {
        let mut ways = ways_out.iter().filter(|way| way.address == own);
        ways.any(|way| !routes.iter().any(|it| it.index == Some(way.link.index) && it.destination.contains(&peer)))
    })
}
