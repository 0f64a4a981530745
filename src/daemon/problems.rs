//! Collects the problems that need an operator's attention, one sentence each, for `status` and the log.

use std::time::Instant;

use super::state::{ActiveProblem, DaemonState};
use super::{Control, cluster, restore, seal, service, view};
use crate::api;

impl Control {
    /// Logs the problems that have begun or ended.
    pub(super) fn follow_problems(&self) {
        let now = Instant::now();
        let news = {
            let mut state = self.lock();
            if !state.problems.is_due(now) {
                return;
            }
            state.problems.served = service::view::served(&state, self.now());
            let found = find(self, &state).into_iter().map(|fault| fault.what).collect();
            state.problems.follow(found, now)
        };
        news.begun.iter().for_each(|problem| tracing::warn!("{problem}"));
        news.ended.iter().for_each(|problem| tracing::info!("over: {problem}"));
    }
}

/// The current problems.
pub(super) fn present(control: &Control, state: &DaemonState) -> Vec<api::Problem> {
    let now = Instant::now();
    let found = find(control, state).into_iter();
    let found = found.map(|ActiveProblem { kind, object, what }| api::Problem {
        seconds: state.problems.seconds(&what, now),
        what,
        kind: kind.to_owned(),
        object,
    });
    // These have changing numbers in their text, so they bypass `find`, whose results are logged whenever the text
    // changes.
    let changing = [cluster::bootstrap::problem(state), control.edge.old_process()];
    changing.into_iter().flatten().chain(found).collect()
}

fn find(control: &Control, state: &DaemonState) -> Vec<ActiveProblem> {
    let mut found: Vec<ActiveProblem> = stalled_workers(control).collect();
    found.extend(cluster::problems::find(control, state));
    found.extend(of_disk(control, state));
    let vtep = state.underlay.vtep.to_string();
    found.extend(state.problems.address.clone().map(|what| ActiveProblem::of("address", &vtep, what)));
    found.extend(ActiveProblem::about("cluster", state.problems.resolved(Instant::now())));
    found.extend(restore::unopened(state));
    found.extend(super::duplicate_ids::problems(state));
    found.extend(super::reachability::problems(state, control.now()));
    found.extend(state.problems.unseen.iter().chain(&state.problems.subnet_routes).cloned());
    found.extend(state.problems.other_interfaces.iter().cloned());
    found.extend(super::rootless::problems(control, state));
    found.extend(view::network_problems(state));
    found.extend(seal::view::warnings(&state.host.tables));
    found.extend(ActiveProblem::about("outside", control.edge.problems()));
    found.extend(ActiveProblem::about("engine", state.problems.engine.iter().cloned()));
    found.extend(ActiveProblem::about("metrics", state.problems.metrics.clone()));
    found.extend(state.problems.losses.iter().chain(&state.problems.tap_queue_losses).cloned());
    found.extend(control.observer.problems());
    found.extend(super::policy::view::problems(&state.host));
    found.extend(control.reattacher.problems());
    found.extend(ActiveProblem::about("config", state.problems.config.clone()));
    found.extend(service::view::all_warnings(control, state));
    found.extend(view::without_labels(state));
    found.extend(view::without_names(control, state));
    found
}

fn of_disk(control: &Control, state: &DaemonState) -> impl Iterator<Item = ActiveProblem> {
    let data = control.options.data_dir.display().to_string();
    let unwritten = match (state.problems.is_disk_full, state.host.machine.store_failed()) {
        (true, _) => Some(format!(
            "the disk of {data} is full, so changes are refused, and other hosts hear nothing new of this one: \
             make room there"
        )),
        (false, true) => Some(format!(
            "changes cannot be written to {data}, so other hosts hear nothing new of this one: \
             see whether the disk is read-only or broken"
        )),
        (false, false) => None,
    };
    let exposed = state.problems.exposure.as_ref().map(|command| {
        format!(
            "other users of this host can write to {data}, which has the keys of this host and the cluster: \
             run `{command}`"
        )
    });
    let lost = control.store.has_lost_commit().then(|| {
        format!(
            "the last change before this start was damaged in {data}, and is lost unless another host has it: check \
             the disk and your latest changes, such as `vxmesh policy ls`, and restart the daemon to end this notice"
        )
    });
    unwritten.into_iter().chain(exposed).chain(lost).map(move |what| ActiveProblem::of("disk", &data, what))
}

fn stalled_workers(control: &Control) -> impl Iterator<Item = ActiveProblem> {
    control.dataplane.stalled_workers().into_iter().map(|number| {
        let (name, victims) = match number {
            Some(number) => (number.to_string(), "its containers have no network"),
            None => ("common".to_owned(), "egress, published ports and gateways do not work"),
        };
        let what = format!(
            "worker {name} stands still, so {victims}: restart the daemon unless systemd's watchdog does, and see \
             `dmesg` if it happens again"
        );
        ActiveProblem::of("worker", &name, what)
    })
}
