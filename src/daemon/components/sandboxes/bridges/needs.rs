//! What a container's rules ask of its interfaces on Docker's bridges.

use std::net::IpAddr;
use std::sync::Arc;

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::node::{Attachment, BridgePorts, EngineLabels, NodeState};
use vxmesh_controlplane::tables::{EndpointRecord, Id};
use vxmesh_datapath::core::policy::{Direction, EndpointPolicy, LanSubnets, Subject};

/// The bridges on which the rules of one direction apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RuleReach {
    /// The rules close nothing.
    Nowhere,
    /// Only a network has rules. `docker_gwbridge` stands in for that network's gateway, but any other bridge is a network
    /// of its own.
    GatewayBridge,
    AllBridges,
}

#[derive(Debug, PartialEq, Eq)]
pub(in crate::daemon) struct BridgeNeeds {
    pub(super) egress: RuleReach,
    pub(super) ingress: RuleReach,
    /// Whether the container waits for its labels, or they are refused. Any rule may apply then.
    pub(super) is_paused: bool,
    /// The endpoints with egress, the preferred one first.
    pub(super) ways_out: Vec<Id>,
    /// Those of the endpoints that outside clients could use. Empty unless each of them restricts ingress.
    pub(super) ingress_policies: Vec<ComparedPolicy>,
    pub(super) lan: LanSubnets,
    /// Empty without `ingress_policies`, since each new bridge of Docker adds one.
    pub(super) host_addresses: Vec<IpAddr>,
    pub(super) ports: Vec<BridgePorts>,
}

/// Equal to another if it was compiled from the same rules.
#[derive(Debug)]
pub(super) struct ComparedPolicy(pub(super) Arc<EndpointPolicy>);

impl PartialEq for ComparedPolicy {
    fn eq(&self, other: &ComparedPolicy) -> bool {
        self.0.is_same(&other.0)
    }
}

impl Eq for ComparedPolicy {}

impl BridgeNeeds {
    pub(in crate::daemon) fn has_docker_ports(&self) -> bool {
        !self.ports.is_empty()
    }

    /// `all` are the endpoints of one container. `None` unless it is Docker's, and has rules, a rate or a pause.
    pub(in crate::daemon) fn of(node: &NodeState, all: &[(&EndpointRecord, &Attachment)]) -> Option<BridgeNeeds> {
        let tables = &node.tables;
        let (_, of_docker) = all.iter().find(|(_, attachment)| attachment.engine)?;
        let is_paused = all.iter().any(|(endpoint, attachment)| {
            attachment.labels == EngineLabels::Awaited && (attachment.pauses_bridges || endpoint.container.is_some())
        });
        let is_limited = |(endpoint, attachment): &(&EndpointRecord, &Attachment)| {
            tables.has_rules(endpoint) || !attachment.rate.is_unlimited()
        };
        if !is_paused && !all.iter().any(is_limited) {
            return None;
        }

        // Docker's own choice among our networks comes first. Beside its bridge, that mark means only IPv6.
        let mut ways_out: Vec<_> = all.iter().filter(|(endpoint, _)| node.has_egress(endpoint)).collect();
        ways_out.order_by_key(|(endpoint, attachment)| {
            let is_dockers_choice = endpoint.default_route && !attachment.engine_bridge;
            let network = tables.network_of(endpoint).map(|network| &network.name);
            (!is_dockers_choice, std::cmp::Reverse(reach_of(node, endpoint, Direction::Egress)), network)
        });

        // With only internal networks, their rules are all that the container has.
        let deciding: Vec<&EndpointRecord> = match ways_out.is_empty() {
            true => all.iter().map(|(endpoint, _)| *endpoint).collect(),
            false => ways_out.iter().map(|(endpoint, _)| *endpoint).collect(),
        };
        let reaches = |direction| deciding.iter().map(move |endpoint| reach_of(node, endpoint, direction));
        let egress =
            if ways_out.is_empty() { reaches(Direction::Egress).max() } else { reaches(Direction::Egress).next() }?;
        // As in `policy check`, a client is admitted if any of the networks admits it.
        let ingress = reaches(Direction::Ingress).min()?;

        let restricting = deciding.iter().filter(|_| ingress != RuleReach::Nowhere);
        let policies = restricting.filter_map(|endpoint| tables.compile_policy(endpoint));
        let vtep = tables.underlay().vtep;
        let host_addresses = tables.own_addresses().iter().chain([&vtep]).filter(|_| ingress != RuleReach::Nowhere);
        Some(BridgeNeeds {
            egress: if is_paused { RuleReach::AllBridges } else { egress },
            ingress: if is_paused { RuleReach::AllBridges } else { ingress },
            is_paused,
            ways_out: ways_out.iter().map(|(endpoint, _)| endpoint.id).collect(),
            ingress_policies: policies.map(|policy| ComparedPolicy(Arc::new(policy))).collect(),
            lan: tables.lan().clone(),
            host_addresses: host_addresses.copied().collect(),
            // An endpoint that has just joined knows none yet.
            ports: all
                .iter()
                .map(|(_, it)| it)
                .find(|it| !it.bridge_ports.is_empty())
                .unwrap_or(of_docker)
                .bridge_ports
                .clone(),
        })
    }
}

fn reach_of(node: &NodeState, endpoint: &EndpointRecord, direction: Direction) -> RuleReach {
    let tables = &node.tables;
    if !tables.restricts(endpoint, direction) {
        return RuleReach::Nowhere;
    }
    let mut own_sets = tables.rule_sets_of(endpoint).filter(|(subject, _)| !matches!(subject, Subject::Network(_)));
    if own_sets.any(|(_, set)| set.restricts(direction)) { RuleReach::AllBridges } else { RuleReach::GatewayBridge }
}
