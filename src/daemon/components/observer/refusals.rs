//! Refusals by rules: their texts, and one line for a refusal that two hosts have seen.
//!
//! An ingress rule is judged on the server's host. The client's host sees only a reset, and would blame a closed port.
//! Both report the connection, and the host that has asked puts the server's rule on the client's line.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;
use std::sync::Arc;

use vxmesh_datapath::core::connections::Denial;
use vxmesh_datapath::core::policy::Direction;

use crate::api::{Fate, FlowReport, LinkReport, PartyKind, RefusingRule, Verdict};

/// Beyond this many texts, those that are not needed at the moment go.
const MAX_RULE_TEXTS: usize = 4096;

/// The rules' texts as they were at their first refusal, since a rule may be gone when its flows are read.
#[derive(Debug, Default)]
pub(super) struct RuleTexts(HashMap<Denial, Arc<RefusingRule>>);

impl RuleTexts {
    /// Those of `needed` that must be [learned](RuleTexts::learn).
    pub(super) fn lacking(&mut self, needed: HashSet<Denial>) -> Vec<Denial> {
        if self.0.len() > MAX_RULE_TEXTS {
            self.0.retain(|denial, _| needed.contains(denial));
        }
        needed.into_iter().filter(|denial| !self.0.contains_key(denial)).collect()
    }

    pub(super) fn learn(&mut self, denial: Denial, text: String) {
        self.0.insert(denial, refusing_rule(denial, text));
    }

    pub(super) fn of(&self, denial: Denial) -> Arc<RefusingRule> {
        self.0.get(&denial).cloned().unwrap_or_else(|| refusing_rule(denial, "see `vxmesh policy ls`".to_owned()))
    }
}

fn refusing_rule(denial: Denial, text: String) -> Arc<RefusingRule> {
    Arc::new(RefusingRule {
        rule: Some(text),
        rule_id: denial.rule().map(|id| id.to_string()),
        dry_run: denial.dry_run,
        ingress: denial.direction == Direction::Ingress,
    })
}

pub(in crate::daemon) fn join_refused_flows(flows: &mut Vec<FlowReport>) {
    let is_of_server = |report: &FlowReport| report.flow.traffic_direction == "INGRESS";
    join(
        flows,
        |FlowReport { flow, .. }: &FlowReport| {
            let (protocol, ports) = flow.l4.first_key_value().filter(|_| flow.source.kind == PartyKind::Container)?;
            let server = flow.ip.backend.unwrap_or(flow.ip.destination);
            Some((flow.ip.source, ports.source_port, server, protocol.clone()))
        },
        is_of_server,
        |report| (&mut report.flow.fate, &mut report.refusal),
    );
}

pub(in crate::daemon) fn join_refused_links(links: &mut Vec<LinkReport>) {
    join(
        links,
        |LinkReport { link, .. }: &LinkReport| {
            Some((link.source.id.clone()?, link.destination.id.clone()?, link.protocol.clone()?, link.destination_port))
        },
        |report| report.link.destination_ip.is_none(),
        |report| (&mut report.link.fate, &mut report.refusal),
    );
}

/// A refusal by a rule, as the server's host has reported it.
struct ServerRefusal {
    fate: Fate,
    rule: RefusingRule,
    /// Whether a client's item has taken it.
    is_copied: bool,
}

impl ServerRefusal {
    /// Makes this refusal the outcome of the client's item, unless a rule of the client has refused first.
    fn copy_to_client(&mut self, fate: &mut Fate, refused_by: &mut RefusingRule) {
        if refused_by.rule.is_some() {
            return;
        }

        // A dry run lets the connection pass, so the client's fate stays as it is. A real refusal cannot be about a
        // connection that has worked.
        if !self.rule.dry_run {
            if fate.verdict == Verdict::Forwarded {
                return;
            }
            fate.clone_from(&self.fate);
        }
        *refused_by = self.rule.clone();
        self.is_copied = true;
    }
}

/// Merges the two reports of a connection that the server's firewall rule has refused. The client's host sees only a
/// reset, and the server's host knows the rule. So the client's item gets the server's rule, and the server's item is
/// removed.
///
/// `key` is equal for the two items of one connection. `verdict` gives access to an item's outcome (its `Fate`) and to
/// the rule that has refused it.
fn join<T, K: Eq + Hash>(
    items: &mut Vec<T>,
    key: impl Fn(&T) -> Option<K>,
    is_of_server: impl Fn(&T) -> bool,
    verdict: impl Fn(&mut T) -> (&mut Fate, &mut RefusingRule),
) {
    // Collect the refusals that the servers' hosts have reported.
    let mut refusals: HashMap<K, ServerRefusal> = HashMap::new();
    for item in items.iter_mut().filter(|item| is_of_server(item)) {
        let (fate, refused_by) = verdict(item);
        if refused_by.rule.is_none() {
            continue;
        }
        let refusal = ServerRefusal { fate: fate.clone(), rule: refused_by.clone(), is_copied: false };
        if let Some(key) = key(item) {
            refusals.insert(key, refusal);
        }
    }
    if refusals.is_empty() {
        return;
    }

    // Copy each of them to the clients' items with the same key.
    for item in items.iter_mut().filter(|item| !is_of_server(item)) {
        let Some(server) = key(item).and_then(|key| refusals.get_mut(&key)) else { continue };
        let (fate, refused_by) = verdict(item);
        server.copy_to_client(fate, refused_by);
    }

    // Remove the servers' items whose rule was copied.
    items.retain(|item| {
        if !is_of_server(item) {
            return true;
        }
        let refusal = key(item).and_then(|key| refusals.get(&key));
        refusal.is_none_or(|refusal| !refusal.is_copied)
    });
}
