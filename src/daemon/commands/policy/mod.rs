//! The commands of `vxmesh policy`.
//!
//! | file | contents |
//! | --- | --- |
//! | `mod` | lists rules and labels |
//! | `change` | adds and removes rules, and says what follows |
//! | `bridges` | asks the hosts how far rules hold on Docker's bridges |
//! | `check` | judges a connection by the tables |
//! | `static_hosts` | names from a container's /etc/hosts |
//! | `suggest` | the targets that a subject has called |

mod bridges;
mod change;
mod check;
mod static_hosts;
mod suggest;

use std::collections::BTreeMap;

use vxmesh_controlplane::compact::{CollectBTree, OrderBy};
use vxmesh_controlplane::tables::Tables;
use vxmesh_datapath::core::policy::{Labels, RuleSet, Subject};

use crate::api;
use crate::daemon::Control;
use crate::daemon::monitor::problem::ProblemSource;
use crate::daemon::shared::state::DaemonState;
use crate::host::error::Error;

impl Control {
    /// Lists all rules, or those that hold for the filter's subject, by the subject's name.
    pub(in crate::daemon) fn policy(&self, filter: &api::PolicyFilter) -> Result<api::Policy, Error> {
        let subjects = filter.subject.as_deref().map(|text| self.find_subjects_or_kept(text)).transpose()?;
        let state = self.lock();
        let tables = &state.node.tables;
        let sets = match &subjects {
            Some(subjects) => rule_sets_for(tables, subjects),
            None => tables.rule_sets().into_map(),
        };

        let mut rules = Vec::new();
        for (subject, set) in &sets {
            let name = tables.subject_name(subject);
            rules.extend(set.with_ids().map(|(id, rule)| crate::daemon::shared::policy_view::rule(&name, id, rule)));
        }
        for kept in state.node.kept_rules() {
            if filter.subject.as_ref().is_none_or(|text| kept.is_named(text)) {
                rules.extend(crate::daemon::shared::policy_view::kept_rules(&kept, &kept.rules));
            }
        }
        rules.order_by(|a, b| a.subject.cmp(&b.subject));

        let mut warnings = self.policy_warnings(&state);
        warnings.extend(
            sets.iter().flat_map(|(subject, set)| state.node.warnings_on_rules(subject, set.rules())).into_set(),
        );
        Ok(api::Policy { rules, warnings })
    }

    /// Where rules do not hold as they seem to.
    fn policy_warnings(&self, state: &DaemonState) -> Vec<String> {
        let bypasses = state.problems.of(ProblemSource::Bypasses).iter().cloned();
        crate::daemon::shared::policy_view::problems(&state.node)
            .into_iter()
            .chain(bypasses)
            .map(|problem| problem.what)
            .collect()
    }

    /// The labels of all endpoints that have any, by the endpoint's id.
    pub(in crate::daemon) fn endpoint_labels(&self) -> BTreeMap<String, Labels> {
        let state = self.lock();
        let tables = &state.node.tables;
        let labelled = tables.endpoints().filter_map(|endpoint| Some((endpoint.id, tables.labels_of(&endpoint.id)?)));
        labelled.map(|(id, labels)| (id.to_string(), labels.clone())).into_map()
    }
}

/// Collects the rule sets that apply to `subjects`, each under its owner. Besides their own, these are all sets that an
/// endpoint obeys, and those of a service's networks.
fn rule_sets_for<'a>(tables: &'a Tables, subjects: &'a [Subject]) -> BTreeMap<&'a Subject, &'a RuleSet> {
    let mut sets = BTreeMap::new();
    for subject in subjects {
        if let Some(set) = tables.rule_set(subject) {
            sets.insert(subject, set);
        }

        match subject {
            Subject::Endpoint(id) => {
                let Some(endpoint) = tables.get_endpoint(id) else { continue };
                sets.extend(tables.rule_sets_of(endpoint));
            }
            Subject::Service(id) => {
                let Some(service) = tables.get_service(id) else { continue };
                for (owner, set) in tables.rule_sets() {
                    if matches!(owner, Subject::Network(network) if service.is_on(network)) {
                        sets.insert(owner, set);
                    }
                }
            }
            // For any other subject, only its own set counts, which was added above.
            _ => {}
        }
    }
    sets
}
