//! Keeps a followed container's labels, rules and rate for its return.

use vxmesh_controlplane::node::{DepartedEndpoint, EndpointPolicy, OwnRuleChange};
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::policy::Subject;

use super::Reattacher;
use crate::api;
use crate::daemon::shared::state::{DaemonState, locked};
use crate::host::error::{Error, failed};

impl Reattacher {
    /// Stores the labels and rules that have changed.
    pub(in crate::daemon) fn keep_policies(&self) -> Result<(), Error> {
        let ids = Vec::from_iter(locked(&self.all).keys().copied());
        let mut kept = Ok(());
        for id in ids {
            kept = kept.and(self.keep_policy(&id));
        }
        kept.map_err(failed("cannot save the rules for the container's next start"))
    }

    /// Gives stopped containers the rules that have arrived for their former endpoints.
    pub(in crate::daemon) fn pass_on_late_rules(&self) -> Result<(), Error> {
        let shared = &self.shared;
        let late = shared.lock().node.late_rules();

        let mut result = Ok(());
        for (departed, change) in late {
            let kept = self.change_rules(&departed, &change);
            match kept.and_then(|()| shared.change(|state| Ok(state.node.pass_on_rules(shared.now(), &change)?))) {
                Ok(()) => tracing::info!(endpoint = departed.name, "rules carried over from a previous endpoint"),
                // A member that is too old for rules is a problem of its own.
                Err(Error::Refused(_)) => {}
                Err(e) => result = Err(failed(format!("cannot carry over the rules of {}", departed.name))(e)),
            }
        }
        result
    }

    /// Stores the present labels and rules of an endpoint, so that a restart does not open its container.
    pub(in crate::daemon) fn keep_policy(&self, id: &Id) -> Result<(), Error> {
        let EndpointPolicy { labels, rules } = {
            let state = self.shared.lock();
            let all = locked(&self.all);
            let tables = &state.node.tables;
            let Some(known) = all.get(id) else { return Ok(()) };
            if tables.get_endpoint(id).is_none() {
                return Ok(());
            }

            let has_changed = known.seen_rules.as_deref() != Some(tables.rules_of(&Subject::Endpoint(*id)));
            if !has_changed && !known.is_unsaved {
                return Ok(());
            }
            state.node.policy_of(id)
        };

        let specs = rules.iter().map(api::RuleSpec::from).collect();
        self.update(id, |known| {
            known.labels = labels;
            known.rules = specs;
            known.seen_rules = Some(rules);
        })
    }

    /// Whether a followed endpoint's rules have changed since [`Reattacher::keep_policy`].
    pub(in crate::daemon) fn lags_behind(&self, state: &DaemonState, id: &Id) -> bool {
        let all = locked(&self.all);
        let seen = all.get(id).and_then(|known| known.seen_rules.as_deref());
        seen.is_some_and(|seen| seen != state.node.tables.rules_of(&Subject::Endpoint(*id)))
    }

    /// Changes the rules with which a stopped container will return.
    fn change_rules(&self, departed: &DepartedEndpoint, change: &OwnRuleChange) -> Result<(), Error> {
        let found = self.away().into_iter().find(|(_, followed)| followed.is_for(departed.identity()));
        let Some((id, followed)) = found else { return Ok(()) };

        let rules = change.applied_to(self.shared.lock().node.resolve_rules(&followed.rules)?);
        self.update(&id, |known| known.rules = rules.iter().map(api::RuleSpec::from).collect())
    }
}
