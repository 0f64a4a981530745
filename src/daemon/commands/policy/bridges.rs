//! Asks the hosts how far rules hold in their containers that are also on Docker's bridges.

use std::collections::{BTreeMap, BTreeSet};

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, Id, listed};
use vxmesh_datapath::core::policy::{Direction, Subject};
use vxmesh_datapath::core::release::Release;

use crate::api::EnforcementReport;
use crate::daemon::Control;
use crate::daemon::shared::docker_bridge::bridged_endpoints;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::host::sandbox::scope::SandboxScope;

/// What the hosts say of some containers.
#[derive(Default)]
pub(super) struct Enforcement {
    reports: Vec<EnforcementReport>,
    /// The hosts that were asked, and have not answered.
    silent_hosts: Vec<NodeId>,
}

impl Enforcement {
    /// The report on an endpoint's container.
    pub(super) fn of(&self, endpoint: &Id) -> Option<&EnforcementReport> {
        self.reports.iter().find(|report| report.endpoints.contains(endpoint))
    }

    /// Whether an endpoint's rules for a direction apply to its container's traffic on Docker's bridges.
    pub(super) fn holds(&self, endpoint: &Id, direction: Direction) -> bool {
        self.of(endpoint).is_some_and(|report| match direction {
            Direction::Egress => report.holds_egress,
            Direction::Ingress => report.holds_ingress,
        })
    }
}

impl Control {
    /// Puts this host's rules in force in its containers' namespaces, and reports on the containers that have any.
    /// Blocks.
    pub(in crate::daemon) fn enforce_rules_here(&self) -> Vec<EnforcementReport> {
        self.sandboxes.sync(SandboxScope::All);

        // Ingress rules also close a container on a bridge to our containers, which reach it through the edge process.
        let has_guarded = {
            let state = self.lock();
            !state.guarded_bridge_addresses.is_empty()
                || state.node.attachments.values().any(|it| !it.bridge_ports.is_empty())
        };
        if has_guarded {
            self.edge.reconcile();
        }
        self.sandboxes.reports()
    }

    /// Waits until the changed rules of `subjects` are in force beside Docker's bridges, on all hosts that answer.
    /// Without subjects, any rule may have changed. Returns a warning for each place where they do not hold. Blocks.
    pub(in crate::daemon) fn await_enforcement(&self, subjects: &[Subject]) -> Vec<String> {
        let endpoints: BTreeSet<Id> = {
            let node = &self.lock().node;
            match subjects.is_empty() {
                true => node.tables.endpoints().map(|endpoint| endpoint.id).into_set(),
                false => subjects.iter().flat_map(|it| node.endpoints_obeying(it)).map(|it| it.id).into_set(),
            }
        };
        let enforcement = self.enforcement_of(&endpoints);

        let concerned = enforcement.reports.iter().filter(|it| it.endpoints.iter().any(|id| endpoints.contains(id)));
        let mut warnings: Vec<String> = concerned.flat_map(|report| report.problems.iter().cloned()).collect();
        warnings.extend(unconfirmed_hosts(&self.lock().node, &endpoints, &enforcement));
        warnings
    }

    /// As [`Control::enforcement_of`], for the containers of `subjects` that have rules. Blocks.
    pub(super) fn enforcement_for(&self, subjects: &[Subject]) -> Enforcement {
        let endpoints = {
            let node = &self.lock().node;
            let obeying = subjects.iter().flat_map(|subject| node.endpoints_obeying(subject));
            obeying.filter(|endpoint| node.tables.has_rules(endpoint)).map(|endpoint| endpoint.id).into_set()
        };
        self.enforcement_of(&endpoints)
    }

    /// The name of a network of Docker's own on which both containers of one of these pairs of endpoints are. Blocks.
    pub(super) fn shared_bridge(&self, pairs: &BTreeSet<[Id; 2]>) -> Option<String> {
        let mut by_host: BTreeMap<Option<NodeId>, Vec<[Id; 2]>> = BTreeMap::new();
        {
            let node = &self.lock().node;
            for pair in pairs {
                let endpoints = pair.map(|id| node.tables.get_endpoint(&id).filter(|it| it.container.is_some()));
                if let [Some(first), Some(second)] = endpoints
                    && first.holder == second.holder
                {
                    by_host.entry(node.other_node_of(first)).or_default().push(*pair);
                }
            }
            by_host.retain(|host, _| host.is_none_or(|host| can_enforce(node, &host)));
        }

        let here = by_host.remove(&None).and_then(|pairs| self.engine_names().shared_bridge(&pairs));
        here.or_else(|| {
            let asked =
                by_host.into_iter().filter_map(|(host, pairs)| Some((host?, PeerQuery::SharedBridge { pairs })));
            let asked = Vec::from_iter(asked);
            let queries = asked.iter().map(|(host, query)| self.query_peer::<Option<String>>(host, query)).collect();
            self.runtime.block_on(self.query_cluster(queries)).into_iter().flatten().flatten().next()
        })
    }

    /// Has the hosts of `endpoints` put their rules in force, and collects their reports. Blocks.
    fn enforcement_of(&self, endpoints: &BTreeSet<Id>) -> Enforcement {
        let hosts: BTreeSet<NodeId> = {
            let node = &self.lock().node;
            let of_engines = endpoints.iter().filter_map(|id| node.tables.get_endpoint(id));
            let hosts = of_engines.filter(|it| it.container.is_some()).filter_map(|it| node.other_node_of(it));
            hosts.filter(|host| can_enforce(node, host) && node.machine.is_visible(self.now(), host)).into_set()
        };

        let query = PeerQuery::EnforceRules;
        let queries = hosts.iter().map(|host| self.query_peer::<Vec<EnforcementReport>>(host, &query)).collect();
        let answers = self.runtime.block_on(self.query_cluster(queries));

        let mut enforcement = Enforcement { reports: self.enforce_rules_here(), silent_hosts: Vec::new() };
        for (host, answer) in hosts.into_iter().zip(answers) {
            match answer {
                Ok(reports) => enforcement.reports.extend(reports),
                Err(_) => enforcement.silent_hosts.push(host),
            }
        }
        enforcement
    }
}

fn can_enforce(node: &NodeState, host: &NodeId) -> bool {
    node.machine.release_of(host) >= Release::WITH_BRIDGE_GUARDS
}

/// Names the hosts on which the rules of `endpoints` do not hold on Docker's bridge, or not yet. The command's notes
/// already name the hosts that are away.
fn unconfirmed_hosts(node: &NodeState, endpoints: &BTreeSet<Id>, enforcement: &Enforcement) -> Vec<String> {
    let is_restricted =
        |endpoint: &&EndpointRecord| endpoints.contains(&endpoint.id) && node.tables.restricts_any(endpoint);
    let hosts =
        bridged_endpoints(node).into_iter().filter(is_restricted).filter_map(|it| node.other_node_of(it)).into_set();
    let names = |is_meant: &dyn Fn(&NodeId) -> bool| {
        listed(hosts.iter().filter(|host| is_meant(host)).map(|host| node.machine.name_of(host)).into_set())
    };

    let mut warnings = Vec::new();
    let old = names(&|host| !can_enforce(node, host));
    if !old.is_empty() {
        warnings.push(format!(
            "containers on {old} can bypass the rules through Docker's bridge, because vxmesh 0.10 runs there: \
             upgrade it"
        ));
    }
    let silent = names(&|host| enforcement.silent_hosts.contains(host));
    if !silent.is_empty() {
        warnings.push(format!(
            "it is not confirmed that the rules hold on Docker's bridge on {silent}: check `vxmesh status` there"
        ));
    }
    warnings
}
