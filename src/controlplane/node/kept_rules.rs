//! Lists and removes the rules that wait for Compose to bring their container or network back.

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::policy::{Rule, Subject};

use super::NodeState;
use super::compose_table::ComposeRole;
use crate::tables::Id;

/// The rules of a stopped or removed replica on this host, or of a removed network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeptRules {
    /// An endpoint or a network, with an id that none has.
    pub subject: Subject,
    /// `container:NAME` or `network:NAME`.
    pub name: String,
    /// Without those that this version cannot read.
    pub rules: Vec<Rule>,
}

impl KeptRules {
    /// Whether a user means these rules by `text`, a name with or without its kind.
    pub fn is_named(&self, text: &str) -> bool {
        let bare = self.name.split_once(':').map_or("", |(_, name)| name);
        [self.name.as_str(), bare].iter().any(|name| name.eq_ignore_ascii_case(text.trim()))
    }
}

impl NodeState {
    pub fn kept_rules(&self) -> Vec<KeptRules> {
        let running = self.running_row_ids();
        let mut kept = Vec::new();
        for (id, row) in self.compose.rows.iter().filter(|(id, _)| !running.contains(id)) {
            if row.member.role == ComposeRole::Replica && !row.rules.is_empty() {
                let name = format!("container:{}", row.name);
                kept.push(KeptRules { subject: Subject::Endpoint(*id), name, rules: readable(&row.rules) });
            }
        }

        for (id, network) in self.kept_networks() {
            let name = format!("network:{}", network.origin.name);
            kept.push(KeptRules { subject: Subject::Network(id), name, rules: readable(&network.rules) });
        }
        kept
    }

    /// The notes of `status` on containers and networks that have not got the `host` rules of their predecessors.
    pub fn withheld_rule_notes(&self) -> Vec<String> {
        [self.withheld_container_notes(), self.withheld_network_notes()].concat()
    }

    /// Leaves `kept` with only the rules `remaining`.
    pub fn reduce_kept_rules(&mut self, now: Now, kept: &KeptRules, remaining: &[Rule]) {
        let stays = |text: &String| text.parse().is_ok_and(|rule| remaining.contains(&rule));
        match kept.subject {
            Subject::Endpoint(id) => self.reduce_replica_rules(now, id, &stays),
            Subject::Network(id) => {
                let Some(mut network) = self.kept_networks().remove(&id) else { return };
                network.rules.retain(stays);
                self.write_kept_network(now, id, network);
            }
            Subject::Service(_) | Subject::Label(..) => {}
        }
    }

    fn reduce_replica_rules(&mut self, now: Now, id: Id, stays: &dyn Fn(&String) -> bool) {
        let Some(mut row) = self.compose.row(&id).cloned() else { return };
        let removed: Vec<String> = row.rules.extract_if(.., |text| !stays(text)).collect();

        // A container that is only stopped would get them back at its next start.
        if let Ok(mut parked) = self.parked_rules(&row.container) {
            parked.retain(|rule| !removed.contains(&rule.to_string()));
            self.park_rules(now, &row.container, None, &parked);
        }
        self.update_compose_row(id, row);
    }
}

fn readable<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<Rule> {
    texts.into_iter().filter_map(|text| text.parse().ok()).collect()
}
