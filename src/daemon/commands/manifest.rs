//! `apply` and `export`: carries out the commands that [`vxmesh_controlplane::manifest`] has rehearsed.

use ipnet::IpNet;
use vxmesh_controlplane::manifest::{ManifestPlan, ManifestStep, RangeForecast, change_rules, export};
use vxmesh_controlplane::tables::listed;

use crate::api::{ManifestExport, ManifestOutcome, ManifestRefusal, ManifestRequest, NetworkWithRules};
use crate::daemon::Control;
use crate::daemon::cluster::bootstrap::check_settled;
use crate::daemon::shared::state::locked;
use crate::host::error::Error;

/// Each change costs a write, and a plan of all services. One change holds the state's lock.
const MAX_STEPS_PER_CHANGE: usize = 256;

impl Control {
    /// Compares tables with other hosts first: the command before may have been given there.
    pub(in crate::daemon) fn export_manifest(&self) -> ManifestExport {
        export(&self.lock_caught_up(|_| false).node.tables)
    }

    pub(in crate::daemon) fn check_manifest(&self, request: &ManifestRequest) -> Result<ManifestOutcome, Error> {
        Ok(self.plan_manifest(request)?.outcome)
    }

    /// Rehearses a manifest, and then runs its steps in order. Changes nothing if the rehearsal finds a fault.
    pub(in crate::daemon) fn apply_manifest(&self, request: &ManifestRequest) -> Result<ManifestOutcome, Error> {
        let _turn = locked(&self.applying);
        let ManifestPlan { steps, mut outcome } = self.plan_manifest(request)?;
        if let Some(first) = outcome.refusals.first() {
            return Err(Error::conflict(format!("nothing was changed: {}: {}", first.object, first.message)));
        }

        let rules_before = self.lock().node.rules_snapshot();
        outcome.warnings.extend(self.run_steps(&steps)?);
        if steps.iter().any(|(_, step)| matches!(step, ManifestStep::ChangeRules(_))) {
            outcome.notes.extend(self.spread_rules());
            outcome.warnings.extend(self.await_enforcement(&[]));
        }

        let node = &self.lock().node;
        outcome.after = export(&node.tables).manifest;
        outcome.notes.extend(node.rule_difference(&rules_before));
        Ok(outcome)
    }

    /// Runs the steps in batches, and returns their warnings. An error says how many steps are done.
    fn run_steps(&self, steps: &[(String, ManifestStep)]) -> Result<Vec<String>, Error> {
        let count = steps.len();
        let mut done = 0;
        let mut all_warnings = Vec::new();

        let runs = steps.chunk_by(|(_, a), (_, b)| share_change(a, b));
        for batch in runs.flat_map(|run| run.chunks(MAX_STEPS_PER_CHANGE)) {
            let object = listed(batch.iter().map(|(object, _)| object.clone()));
            // A full disk, or another user's command in between.
            let warning = self.run_batch(batch).map_err(|e| {
                let sentence = format!("{object}: {e}; {done} of {count} changes were applied: apply the file again");
                if matches!(e, Error::Refused(_)) { Error::conflict(sentence) } else { Error::Failed(sentence) }
            })?;

            if let Some(warning) = warning {
                all_warnings.push(format!("{object}: {warning}"));
            }
            done += batch.len();
        }
        Ok(all_warnings)
    }

    fn plan_manifest(&self, request: &ManifestRequest) -> Result<ManifestPlan, Error> {
        let routes = self.host_routes()?;
        let records = {
            let state = self.lock_caught_up(|_| false);
            check_settled(&state)?;
            ManifestPlan::prepare(&state.node, request)?
        };

        let mut plan = ManifestPlan::rehearse(self.now(), records, request, &routes);
        plan.check_members(&self.lock().node, self.now());
        plan.check_label_rules(&self.lock().node);
        if plan.outcome.refusals.is_empty() {
            plan.outcome.refusals.extend(self.get_ranges(&plan.steps, &routes).err());
        }
        Ok(plan)
    }

    /// Gets the address ranges of all steps from other hosts. A check does so too: only asking shows who answers.
    fn get_ranges(&self, steps: &[(String, ManifestStep)], routes: &[IpNet]) -> Result<(), ManifestRefusal> {
        if self.lock().node.machine.replica().others().next().is_none() {
            return Ok(());
        }
        let mut forecast = RangeForecast::default();
        for (object, step) in steps {
            let claims = self.decide(|node, now| forecast.claims(node, now, step, routes));
            let claims = claims.map_err(|e| ManifestRefusal::new(object, e.to_string()))?;
            forecast.record(&self.lock().node, step, claims);
        }
        Ok(())
    }

    /// Executes one batch of the steps that apply a manifest, a file that declares networks, services and rules. A
    /// batch is a single step, or several `CreateService` steps that are committed together, so its first step tells
    /// its kind. Each step comes with the name of its object, which is not used here.
    ///
    /// Returns the warning about a network's new subnet, if any.
    fn run_batch(&self, batch: &[(String, ManifestStep)]) -> Result<Option<String>, Error> {
        let Some((_, first)) = batch.first() else { return Ok(None) };
        match first.clone() {
            ManifestStep::CreateNetwork(network, rules) => {
                let (_, warning) = self.create_seeded_network(&NetworkWithRules { network, rules, ipv6: false })?;
                return Ok(warning);
            }
            ManifestStep::UpdateNetwork(id, update) => {
                return Ok(self.update_network(&id.to_string(), &update)?.warnings.pop());
            }
            ManifestStep::RemoveNetwork(id) => self.remove_network(&id.to_string())?,

            ManifestStep::CreateService(_) => {
                let services = batch.iter().filter_map(|(_, step)| match step {
                    ManifestStep::CreateService(new) => Some(new),
                    _ => None,
                });
                self.create_services(&services.collect::<Vec<_>>())?;
            }
            ManifestStep::UpdateService(id, update) => {
                self.change_service(&id.to_string(), &update)?;
            }
            ManifestStep::RemoveService(id) => self.remove_service(&id.to_string())?,

            ManifestStep::ChangeRules(changes) => {
                self.change(|state| Ok(change_rules(&mut state.node, self.now(), &changes)?))?;
                // A manifest's rule changes are split into steps that must take effect in order, but gossip keeps no
                // order. So sync with the other hosts before the next step. The condition `|_| false` never ends the
                // sync early, and the lock that it returns is not needed.
                drop(self.lock_caught_up(|_| false));
            }
        }
        Ok(None)
    }
}

/// New services do not depend on each other, and the rehearsal has checked them against each other.
fn share_change(a: &ManifestStep, b: &ManifestStep) -> bool {
    matches!((a, b), (ManifestStep::CreateService(_), ManifestStep::CreateService(_)))
}
