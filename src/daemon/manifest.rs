//! `apply` and `export`: carries out the commands that [`crate::core::manifest`] has rehearsed.

use super::Control;
use super::cluster::bootstrap::check_settled;
use super::state::locked;
use crate::api::{ManifestExport, ManifestOutcome, ManifestRequest, NetworkWithRules};
use crate::core::manifest::{ManifestPlan, ManifestStep, export, find_subject};
use crate::host::error::Error;

impl Control {
    /// Compares tables with other hosts first: the command before may have been given there.
    pub(super) fn export_manifest(&self) -> ManifestExport {
        export(&self.lock_knowing(|_| false).host.tables)
    }

    pub(super) fn check_manifest(&self, request: &ManifestRequest) -> Result<ManifestOutcome, Error> {
        Ok(self.plan_manifest(request)?.outcome)
    }

    /// Changes nothing if the rehearsal finds a fault.
    pub(super) fn apply_manifest(&self, request: &ManifestRequest) -> Result<ManifestOutcome, Error> {
        let _turn = locked(&self.applying);
        let ManifestPlan { steps, mut outcome } = self.plan_manifest(request)?;
        if let Some(first) = outcome.refusals.first() {
            return Err(Error::conflict(format!("nothing was changed: {}: {}", first.object, first.message)));
        }
        let (count, before) = (steps.len(), self.lock().host.rules_snapshot());
        for (done, (object, step)) in steps.into_iter().enumerate() {
            // A full disk, a peer that does not give its range, or another user's command in between.
            let warnings = self.run_step(step).map_err(|e| {
                let sentence = format!("{object}: {e}; {done} of {count} changes are made: apply the file again");
                if matches!(e, Error::Refused(_)) { Error::conflict(sentence) } else { Error::Failed(sentence) }
            })?;
            outcome.warnings.extend(warnings.into_iter().map(|warning| format!("{object}: {warning}")));
        }
        let host = &self.lock().host;
        outcome.after = export(&host.tables).manifest;
        outcome.notes.extend(host.rule_difference(&before));
        Ok(outcome)
    }

    fn plan_manifest(&self, request: &ManifestRequest) -> Result<ManifestPlan, Error> {
        let routes = self.host_routes()?;
        let records = {
            let state = self.lock_knowing(|_| false);
            check_settled(&state)?;
            ManifestPlan::prepare(&state.host, request)?
        };
        let mut plan = ManifestPlan::rehearse(self.now(), records, request, &routes);
        plan.check_members(&self.lock().host, self.now());
        Ok(plan)
    }

    /// Returns warnings.
    fn run_step(&self, step: ManifestStep) -> Result<Vec<String>, Error> {
        match step {
            ManifestStep::CreateNetwork(network, rules) => {
                return Ok(self.create_seeded_network(&NetworkWithRules { network, rules })?.1.into_iter().collect());
            }
            ManifestStep::UpdateNetwork(id, update) => drop(self.update_network(&id.to_string(), &update)?),
            ManifestStep::RemoveNetwork(id) => self.remove_network(&id.to_string())?,
            ManifestStep::CreateService(new) => drop(self.create_service(&new)?),
            ManifestStep::UpdateService(id, update) => drop(self.update_service(&id.to_string(), &update)?),
            ManifestStep::RemoveService(id) => self.remove_service(&id.to_string())?,
            ManifestStep::ChangeRules { subject, add, remove } => self.change(|state| {
                let subject = find_subject(&state.host.tables, &subject)?;
                Ok(state.host.change_rules(self.now(), &subject, &add, &remove)?)
            })?,
        }
        Ok(Vec::new())
    }
}
