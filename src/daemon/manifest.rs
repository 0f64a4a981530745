//! `apply` and `export`: carries out the commands that [`crate::core::manifest`] has rehearsed.

use ipnet::IpNet;

use super::Control;
use super::cluster::bootstrap::check_settled;
use super::state::locked;
use crate::api::{ManifestExport, ManifestOutcome, ManifestRefusal, ManifestRequest, NetworkWithRules};
use crate::core::manifest::{ManifestPlan, ManifestStep, RangeForecast, change_rules, export};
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
            // A full disk, or another user's command in between.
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
        if plan.outcome.refusals.is_empty() {
            plan.outcome.refusals.extend(self.get_ranges(&plan.steps, &routes).err());
        }
        Ok(plan)
    }

    /// Gets the address ranges of all steps from other hosts. A check does so too: only asking shows who answers.
    fn get_ranges(&self, steps: &[(String, ManifestStep)], routes: &[IpNet]) -> Result<(), ManifestRefusal> {
        if self.lock().host.machine.replica().others().next().is_none() {
            return Ok(());
        }
        let mut forecast = RangeForecast::default();
        for (object, step) in steps {
            let claims = self.decide(|host, now| forecast.claims(host, now, step, routes));
            let claims = claims.map_err(|e| ManifestRefusal::new(object, e.to_string()))?;
            forecast.record(&self.lock().host, step, claims);
        }
        Ok(())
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
            ManifestStep::ChangeRules(changes) => {
                self.change(|state| Ok(change_rules(&mut state.host, self.now(), &changes)?))?;
                // Gossip keeps no order, so other hosts must have this round before the next.
                drop(self.lock_knowing(|_| false));
            }
        }
        Ok(Vec::new())
    }
}
