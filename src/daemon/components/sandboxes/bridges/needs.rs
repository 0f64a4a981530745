//! What a container's rules ask of its interfaces on Docker's bridges.

use std::net::IpAddr;
use std::sync::Arc;

use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::node::{Attachment, BridgePorts, EngineLabels, NodeState};
use vxmesh_controlplane::tables::{EndpointRecord, Id};
use vxmesh_datapath::core::policy::{Direction, EndpointPolicy, LanSubnets, RefusedClients, Subject, refused_clients};

/// The bridges on which the rules of one direction apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RuleReach {
    /// The rules close nothing.
    Nowhere,
    /// Only a network has rules. `docker_gwbridge` stands in for that network's gateway, but any other bridge is a
    /// network of its own.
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
    /// `None` unless the rules restrict ingress.
    pub(super) ingress_rules: Option<IngressRules>,
    /// Empty without `ingress_rules`, since each new bridge of Docker adds one.
    pub(super) host_addresses: Vec<IpAddr>,
    pub(super) ports: Vec<BridgePorts>,
}

/// What decides about outside clients. Equal to another if it was compiled from the same rules.
#[derive(Clone, Debug)]
pub(super) struct IngressRules {
    /// Those of the endpoints that such clients could use.
    policies: Vec<Arc<EndpointPolicy>>,
    lan: LanSubnets,
}

impl PartialEq for IngressRules {
    fn eq(&self, other: &IngressRules) -> bool {
        let mut pairs = self.policies.iter().zip(&other.policies);
        self.lan == other.lan
            && self.policies.len() == other.policies.len()
            && pairs.all(|(own, other)| own.is_same(other))
    }
}

impl Eq for IngressRules {}

impl IngressRules {
    /// `None` if they are too many to list.
    pub(super) fn refused_clients(&self) -> Option<Vec<RefusedClients>> {
        refused_clients(&Vec::from_iter(self.policies.iter().map(Arc::as_ref)), &self.lan)
    }
}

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

        let ingress_rules = (ingress != RuleReach::Nowhere).then(|| IngressRules {
            policies: deciding.iter().filter_map(|endpoint| tables.compile_policy(endpoint)).map(Arc::new).collect(),
            lan: tables.lan().clone(),
        });
        let vtep = tables.underlay().vtep;
        let host_addresses = tables.own_addresses().iter().chain([&vtep]).filter(|_| ingress != RuleReach::Nowhere);
        Some(BridgeNeeds {
            egress: if is_paused { RuleReach::AllBridges } else { egress },
            ingress: if is_paused { RuleReach::AllBridges } else { ingress },
            is_paused,
            ways_out: ways_out.iter().map(|(endpoint, _)| endpoint.id).collect(),
            ingress_rules,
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
