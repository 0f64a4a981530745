//! `policy check`: judges a connection by the tables, at both of its ends, so any host can answer. Only a domain is
//! looked up, and hosts are asked what the tables cannot tell about their containers.
//!
//! | file | contents |
//! | --- | --- |
//! | `paths` | the interfaces and addresses that a subject and a target stand for |
//! | `ruling` | what the rules of both ends make of those |
//! | `obstacles` | other reasons why a connection fails |
//! | `answer` | the sentence for the user |

mod answer;
mod obstacles;
mod paths;
mod ruling;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::dns::stub::StubConfig;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointRecord, Id};
use vxmesh_datapath::core::policy::{Action, Direction, Peer, Rule, RuleSpec, Subject, Target};

use self::answer::{bridge_decision, bypass_decision, decision, shared_bridge_decision};
use self::paths::{containers_of, paths_to_peer};
use self::ruling::judge_paths;
use super::bridges::Enforcement;
use crate::api;
use crate::daemon::Control;
use crate::host::dns::{host_resolvers, look_up_within};
use crate::host::error::Error;

impl Control {
    /// Answers `policy check`: whether the firewall rules allow a connection between the containers of `check.subject`
    /// (such as a service or a label) and one target, and why. It only evaluates the rules, and opens no connection to
    /// the target. Blocks, since a domain is resolved.
    pub(in crate::daemon) fn check_policy(&self, check: &api::PolicyCheck) -> Result<api::PolicyDecision, Error> {
        let subjects = self.find_subjects(&check.subject)?;
        let Target { peer, ports } = one_target(&self.lock().node, check)?;
        let timeout = check.lookup_timeout_ms.map_or(Duration::MAX, Duration::from_millis);
        let domain_addresses = self.resolve_if_domain(&subjects, &peer, timeout);
        // For a container as the peer, only a bridge that both are on matters, and only after a refusal.
        let is_container = matches!(peer, Peer::Name(_) | Peer::Label(..));
        let enforcement = if is_container { Enforcement::default() } else { self.enforcement_for(&subjects) };
        let mut bridged = self.bridged_among(&subjects);
        bridged.retain(|id| !enforcement.holds(id, check.direction));
        let without_link_local = self.ends_without_link_local(&subjects, &peer, check);

        let state = self.lock();
        let containers = containers_of(&state.node, &subjects);
        if containers.is_empty() {
            return Err(Error::conflict(format!(
                "{} has no container to check: attach a container first",
                check.subject
            )));
        }

        let tables = &state.node.tables;
        let mut paths = paths_to_peer(&state.node, &containers, &peer, &domain_addresses, check)?;
        paths.remove_link_local(&without_link_local);
        let (mut judged_ports, mut ruling) = judge_paths(&state, &paths, &peer, ports, check)?;

        // Only the containers whose traffic passes vxmesh can be refused.
        if let Some(on_bridge) = paths.remove_bridged(tables, &bridged, check.direction, judged_ports) {
            if !paths.groups.is_empty() {
                (judged_ports, ruling) = judge_paths(&state, &paths, &peer, ports, check)?;
            }
            if paths.groups.is_empty() || ruling.passes() {
                return Ok(bridge_decision(tables, check, &Target { peer, ports: judged_ports }, &on_bridge));
            }
        }
        let target = Target { peer, ports: judged_ports };

        if paths.leave_overlay
            && !ruling.passes()
            && let Some(report) = enforcement.of(&ruling.by.id)
            && let Some(bypass) = bypass_decision(tables, check, &target, &ruling, report)
        {
            return Ok(bypass);
        }

        let mut decision = decision(tables, check, &target, &ruling);
        if check.direction == Direction::Ingress {
            let warnings = subjects.iter().flat_map(|it| state.node.warnings_on_ingress_ports(it, vec![ports]));
            decision.warnings.extend(warnings.into_set());
        }

        let refused_pairs = if is_container && !decision.allowed { paths.container_pairs() } else { BTreeSet::new() };
        drop(state);
        Ok(self
            .shared_bridge(&refused_pairs)
            .map_or(decision, |bridge| shared_bridge_decision(check, &target, &bridge)))
    }

    /// The endpoints at either end of a check whose link-local addresses do not count. Blocks.
    fn ends_without_link_local(&self, subjects: &[Subject], peer: &Peer, check: &api::PolicyCheck) -> BTreeSet<Id> {
        let state = self.lock();
        let node = &state.node;
        let containers = containers_of(node, subjects);
        let Ok(paths) = paths_to_peer(node, &containers, peer, &[], check) else { return BTreeSet::new() };
        let ends = paths.link_local_ends();

        // Only a rule for a subnet tells a container's addresses apart, so most checks need not ask any host.
        let interfaces = containers.iter().flatten();
        let mut endpoints = interfaces.clone().chain(ends.iter().filter_map(|id| node.tables.get_endpoint(id)));
        if !endpoints.any(|endpoint| has_subnet_rule(node, endpoint)) {
            return ends;
        }

        // All newcomers have one id, and no host to ask.
        let is_new_without_ipv6 = |it: &&EndpointRecord| it.is_newcomer() && !it.addresses.iter().any(IpAddr::is_ipv6);
        let mut without = interfaces.filter(is_new_without_ipv6).map(|newcomer| newcomer.id).into_set();
        drop(state);

        without.extend(self.without_link_local(&ends));
        without
    }

    /// A domain's addresses at this host's resolvers. A name that the subjects may not ask for is not asked. Blocks.
    fn resolve_if_domain(&self, subjects: &[Subject], peer: &Peer, timeout: Duration) -> Vec<IpAddr> {
        let Peer::Domain(name) = peer else { return Vec::new() };
        let may_ask = {
            let node = &self.lock().node;
            containers_of(node, subjects).iter().flatten().any(|endpoint| {
                node.tables.compile_policy(endpoint).is_none_or(|policy| policy.judge_query(name).passes())
            })
        };

        let resolvers = self.dns.resolvers();
        let mut config = StubConfig::parse("");
        config.servers = if resolvers.is_empty() { host_resolvers() } else { resolvers };
        if may_ask { look_up_within(&config, name, timeout).addresses } else { Vec::new() }
    }
}

fn has_subnet_rule(node: &NodeState, endpoint: &EndpointRecord) -> bool {
    let mut rules = node.tables.rule_sets_of(endpoint).flat_map(|(_, set)| set.rules());
    rules.any(|rule| matches!(rule.target.peer, Peer::Prefix(_)))
}

fn one_target(node: &NodeState, check: &api::PolicyCheck) -> Result<Target, Error> {
    match node.resolve_rules(&[RuleSpec::new(Action::Allow, check.direction, &check.target)])?.as_slice() {
        [Rule { target, .. }] if target.ports.range.is_none_or(|(first, last)| first == last) => Ok(target.clone()),
        _ => Err(Error::invalid(format!(
            "{:?} covers more than one connection: specify a single target and port",
            check.target
        ))),
    }
}
