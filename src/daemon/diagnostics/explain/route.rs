//! The `route` step: looks an address up in the tables and the plan, as the switch would. It leads to a container, a
//! service, or egress.

use std::net::{IpAddr, SocketAddr};

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointLocation, EndpointRecord, Id, NetworkRecord};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::plan::{Egress, EgressDenyList, Plan};
use vxmesh_datapath::core::policy::Direction;
use vxmesh_datapath::wire::protocol::Protocol;

use super::name::other_network;
use super::owners::{silent_host_of, silent_host_of_port, silent_host_of_service};
use super::rivals;
use super::rule_fix::{Passage, PassageKind, RuleFix, attempt};
use super::source::TraceSource;
use super::steps::{StepFailed, StepKind, StepLog};
use crate::daemon::shared::docker_bridge::{REGAIN_BRIDGE, cause_of_lost_bridge};
use crate::daemon::shared::policy_view::guarded_destination;

/// A container that may get the connection.
#[derive(Clone, Debug)]
pub(super) struct TraceTarget {
    pub(super) id: Id,
    pub(super) name: String,
    pub(super) network: Id,
    /// The port is 0 if the user has named none.
    pub(super) at: SocketAddr,
    /// `None` for a local container.
    pub(super) node: Option<NodeId>,
    /// The name of its host.
    pub(super) host: String,
    /// Whether this host would give it new connections.
    pub(super) is_ready: bool,
}

impl TraceTarget {
    pub(super) fn new(node: &NodeState, endpoint: &EndpointRecord, at: SocketAddr) -> TraceTarget {
        let me = node.machine.me();
        let peer = match endpoint.holder {
            EndpointLocation::Here => None,
            EndpointLocation::Vtep(_) => {
                node.other_node_of(endpoint).or_else(|| author_of(node, endpoint)).filter(|peer| *peer != me)
            }
        };

        TraceTarget {
            id: endpoint.id,
            name: endpoint.name.clone(),
            network: endpoint.network,
            at,
            node: peer,
            host: node.machine.name_of(&peer.unwrap_or(me)),
            is_ready: true,
        }
    }
}

/// The node that has the entry of an endpoint.
fn author_of(node: &NodeState, endpoint: &EndpointRecord) -> Option<NodeId> {
    node.machine.endpoints().find(|(_, _, id, _)| *id == endpoint.id).map(|(author, ..)| author)
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ServiceOnNetwork {
    pub(super) service: Id,
    pub(super) network: Id,
}

#[derive(Clone, Debug)]
pub(super) enum NextHop {
    Container(TraceTarget),
    /// A service, and its virtual IP with the backends' port. The address is unspecified if DNS has given none.
    Service(ServiceOnNetwork, SocketAddr),
    /// An external address, a shared address, or one behind a foreign VTEP.
    Elsewhere,
}

/// The state that a route lookup reads.
pub(super) struct RouteLookup<'a> {
    pub(super) node: &'a NodeState,
    pub(super) plan: &'a Plan,
    pub(super) now: Now,
    pub(super) source: &'a TraceSource,
}

impl RouteLookup<'_> {
    /// Where the container's packets to `to` go.
    pub(super) fn route(&self, steps: &mut StepLog, to: SocketAddr, protocol: Protocol) -> Result<NextHop, StepFailed> {
        let tables = &self.node.tables;
        let ip = to.ip();

        if let Some((_, network)) = self.source.interfaces.iter().find(|(_, network)| self.is_on_link(network, ip)) {
            if tables.is_isolated(network) {
                let name = &network.name;
                let problem = format!(
                    "network {name} only carries traffic for published ports: attach both containers to another network"
                );
                return Err(steps.fail(StepKind::Route, format!("{ip} is on network {name}"), problem));
            }
            return self.within(steps, network, to, "");
        }

        if let Some(network) = tables.networks().find(|network| network.pool_of(ip).is_some()) {
            let problem = other_network(self.source, &ip.to_string(), network);
            return Err(steps.fail(StepKind::Route, format!("{ip} is on network {}", network.name), problem));
        }

        self.outside(steps, to, protocol)
    }

    fn is_on_link(&self, network: &NetworkRecord, ip: IpAddr) -> bool {
        network.pool_of(ip).is_some() || self.plan.network(network.vni).is_some_and(|planned| planned.is_shared(ip))
    }

    /// The `route` step of `explain` for an address that is on no overlay network: finds where the source container's
    /// packets to `to` go. A published port leads back into a network. All else leaves the overlay (`Elsewhere`), and
    /// the step fails if the egress rules forbid that.
    fn outside(&self, steps: &mut StepLog, to: SocketAddr, protocol: Protocol) -> Result<NextHop, StepFailed> {
        let tables = &self.node.tables;
        let ip = to.ip();
        let egress = self.egress_of_default_route(steps, ip)?;
        if egress.rules.is_guarded(to, protocol.number()) {
            return Err(steps.fail(StepKind::Route, format!("{to} is closed to containers"), guarded_destination(to)));
        }

        // A binding maps a published port to an address on a network.
        if let Some(binding) = egress.binding(to, protocol.number())
            && let Some(network) = tables.networks().find(|network| network.vni == binding.vni)
        {
            if let Some(owner) = self.endpoint_at(network, binding.to.ip()) {
                rivals::report_for_port(steps, self.node, self.now, &[&owner], (to.port(), protocol));
            }
            return self.within(steps, network, binding.to, &format!("{to} is a published port; "));
        }

        if egress.rules.is_host_service(to) && self.own_rule_opens_host_port(to.port(), protocol) {
            steps.ok(StepKind::Route, format!("on this host, {to} is a port that is allowed by a rule"));
            return Ok(NextHop::Elsewhere);
        }

        let is_allowed = self.source.addresses().any(|from| egress.rules.allow_from(from, to, protocol.number()));

        // A published port has no binding while its container's host is lost. `allow-egress` would not bring it back.
        let is_to_host = egress.hosts.contains(&ip) || egress.rules.own.contains(&ip);
        if is_to_host && let Some(host) = silent_host_of_port(self.node, self.now, to.port(), protocol) {
            let found =
                format!("port {}/{protocol} belongs to a container on {host}, which does not answer", to.port());
            steps.record_silent_owner(Some(host));
            if !is_allowed {
                return Err(steps.fail_with_remedy(StepKind::Route, found, "start its daemon"));
            }
        }

        if !is_allowed {
            return Err(self.fail_for_blocked_address(steps, &egress.rules, to, protocol));
        }
        let mut addresses = self.source.addresses().filter(|from| from.is_ipv6() == ip.is_ipv6());
        if let Some(rule) = addresses.find_map(|from| egress.rules.refusing_docker_rule(from, to, protocol.number())) {
            let problem = format!("the firewall of host {} has the rule `{rule}`: change or delete it", steps.here);
            return Err(steps.fail(StepKind::Route, format!("{ip} is blocked for Docker's containers"), problem));
        }
        steps.ok(StepKind::Route, format!("{ip} is an external address that containers may reach"));
        Ok(NextHop::Elsewhere)
    }

    /// Fails the `route` step for a destination that this host keeps closed to containers.
    fn fail_for_blocked_address(
        &self,
        steps: &mut StepLog,
        rules: &EgressDenyList,
        to: SocketAddr,
        protocol: Protocol,
    ) -> StepFailed {
        let found = format!("{} is blocked for containers", to.ip());
        let is_host_service = rules.is_host_service(to);
        if is_host_service && let Some(problem) = self.lost_bridge_problem(to) {
            return steps.fail(StepKind::Route, found, problem);
        }

        let mut fix = None;
        if is_host_service && to.port() > 0 {
            let endpoint = self.source.sending_interface(to.ip());
            let attempt = attempt(Direction::Egress, to, protocol.number());
            fix = RuleFix::find(self.node, self.now, &[Passage::new(endpoint, attempt, PassageKind::HostPort)]);
        }
        let here = steps.here.clone();
        steps.refuse(StepKind::Route, &here, found, closed_address_problem(&here, rules, to), fix)
    }

    /// The problem of a container that would reach its host at `to` through Docker's bridge, but for a neighbour.
    fn lost_bridge_problem(&self, to: SocketAddr) -> Option<String> {
        let TraceSource { name, interfaces, .. } = self.source;
        let cause = interfaces.iter().find_map(|(endpoint, _)| cause_of_lost_bridge(self.node, endpoint))?;
        // The bridge has no IPv6.
        to.is_ipv4().then(|| format!("{name} started without Docker's bridge because {cause}: {REGAIN_BRIDGE}"))
    }

    /// Whether a rule of the source container opens `port` of its own host, whatever the general egress rules say.
    fn own_rule_opens_host_port(&self, port: u16, protocol: Protocol) -> bool {
        let tables = &self.node.tables;
        let mut policies =
            self.source.interfaces.iter().filter_map(|(endpoint, _)| tables.endpoint_policy(&endpoint.id));
        policies.any(|policy| policy.opens_host_port(protocol.number(), port))
    }

    /// The `route` step of `explain` for an address on the overlay network `network`: finds the service or container
    /// that has it, and adds a row to `steps`. `via` starts that row's text if a published port has led here, and is
    /// empty otherwise.
    fn within(
        &self,
        steps: &mut StepLog,
        network: &NetworkRecord,
        to: SocketAddr,
        via: &str,
    ) -> Result<NextHop, StepFailed> {
        let name = &network.name;
        let ip = to.ip();

        if let Some(service) = self.node.tables.vip_holders(&network.id).get(&ip) {
            steps.ok(StepKind::Route, format!("{via}{ip} is the virtual IP of {} on {name}", service.name));
            steps.record_silent_owner(silent_host_of_service(self.node, self.now, &service.id));
            return Ok(NextHop::Service(ServiceOnNetwork { service: service.id, network: network.id }, to));
        }

        if let Some(endpoint) = self.endpoint_at(network, ip) {
            steps.ok(StepKind::Route, format!("{via}{ip} is {} on {name}", endpoint.name));
            steps.record_silent_owner(silent_host_of(self.node, self.now, |silent| silent.id == endpoint.id));
            return Ok(NextHop::Container(TraceTarget::new(self.node, &endpoint, to)));
        }

        let planned = self.plan.network(network.vni);
        if planned.is_some_and(|planned| planned.is_gateway(ip)) {
            let problem = format!(
                "{ip} is the gateway of network {name}, which only answers pings and DNS: connect to a container or a \
                 host address instead"
            );
            return Err(steps.fail(StepKind::Route, format!("{ip} is the gateway"), problem));
        }
        // Two kinds of address have no known owner, and may still answer: a shared one, which containers may take
        // besides their own, and one behind a foreign VTEP, such as a Linux vxlan device.
        if planned.is_some_and(|planned| planned.is_shared(ip) || !planned.foreign.is_empty()) {
            steps.ok(StepKind::Route, format!("{ip} is a shared address on {name}, or is behind a foreign VTEP"));
            return Ok(NextHop::Elsewhere);
        }

        let problem =
            format!("no container on network {name} has the address {ip}: `vxmesh endpoint ls` shows the addresses");
        Err(steps.fail(StepKind::Route, format!("no container has {ip}"), problem))
    }

    /// The endpoint that has `ip`, even if its node is down.
    fn endpoint_at(&self, network: &NetworkRecord, ip: IpAddr) -> Option<EndpointRecord> {
        if let Some(endpoint) = self.node.tables.endpoints().find(|endpoint| has_address(endpoint, network, ip)) {
            return Some(endpoint.clone());
        }
        let mut on_silent_nodes = self.node.endpoints_of_silent_nodes(self.now).map(|(_, endpoint)| endpoint);
        on_silent_nodes.find(|endpoint| has_address(endpoint, network, ip))
    }

    /// Finds for `explain` the egress by which the source container reaches the outside address `ip`: that of the
    /// network with its default route for this address family. Without one, fails the `route` step with the reason.
    fn egress_of_default_route(&self, steps: &mut StepLog, ip: IpAddr) -> Result<&Egress, StepFailed> {
        let TraceSource { name, interfaces, .. } = self.source;

        // `false` sorts first, so the interface with the default route wins.
        let chosen = interfaces
            .iter()
            .filter(|(_, network)| !network.internal)
            .filter(|(endpoint, _)| endpoint.addresses.iter().any(|address| address.is_ipv4() == ip.is_ipv4()))
            .min_by_key(|(endpoint, _)| !endpoint.default_route);
        if let Some(egress) = chosen.and_then(|(_, network)| self.plan.network(network.vni)?.exit.as_deref()) {
            return Ok(egress);
        }

        let problem = if interfaces.iter().all(|(_, network)| network.internal) {
            format!(
                "{name} is only on internal networks ({}), which have no egress: attach it to another network too",
                self.source.networks()
            )
        } else if chosen.is_none() {
            format!(
                "{name} has no address in the same IP family as {ip}: add a subnet of that family with `vxmesh network \
                 update NETWORK --subnet CIDR`, and reattach the container"
            )
        } else {
            format!("host {} currently has no egress: run `vxmesh status` there to see why", steps.here)
        };
        Err(steps.fail(StepKind::Route, format!("no route to {ip}"), problem))
    }
}

fn has_address(endpoint: &EndpointRecord, network: &NetworkRecord, ip: IpAddr) -> bool {
    endpoint.network == network.id && endpoint.addresses.contains(&ip)
}

/// The problem of an address that the host `here` keeps closed. The remedy depends on whether `allow-egress` would
/// help.
fn closed_address_problem(here: &str, rules: &EgressDenyList, to: SocketAddr) -> String {
    let ip = to.ip();
    let with_allow_egress = EgressDenyList { allowed: vec![ip.into()], ..rules.clone() };

    match with_allow_egress.allow(to) {
        true if rules.is_host_service(to) && to.port() > 0 => format!(
            "host {here} blocks containers from reaching {ip}: add the address to `allow-egress` on that host and \
             reload the daemon, or allow host:{} for this container",
            to.port()
        ),
        true => format!(
            "host {here} blocks containers from reaching {ip}: add the address to `allow-egress` on that host and \
             reload the daemon"
        ),
        false => format!(
            "host {here} always blocks containers from reaching {to}: it is one of vxmesh's own ports, or is not a \
             unicast address"
        ),
    }
}
