//! Configuration reload on SIGHUP: applies the settings that can change at run time, and reopens the flow log.

use std::sync::Arc;

use tokio::signal::unix::Signal;

use crate::daemon::Control;
use crate::daemon::components::settings::LoadOptions;
use crate::daemon::monitor::problem::{ProblemSource, codes};
use crate::daemon::monitor::supervisor::Job;

/// Reloads at each signal, until the runtime ends.
pub(in crate::daemon) async fn run(control: Arc<Control>, mut hangup: Signal, load: LoadOptions) {
    while hangup.recv().await.is_some() {
        let control = control.clone();
        let load = load.clone();
        if tokio::task::spawn_blocking(move || reload(&control, &load)).await.is_err() {
            return; // the daemon ends
        }
    }
}

/// Handles SIGHUP: reads the configuration again, applies the settings that can change at run time, and logs those that
/// need a restart. If the configuration is invalid, the old settings stay, and `status` shows a problem.
fn reload(control: &Control, load: &LoadOptions) {
    // Reopen the flow log first, so that logrotate's SIGHUP works even if the configuration file is broken.
    control.observer.reopen_log();

    // This job reads the file too, so that `status` can say how it differs from the settings in force.
    control.supervisor.wake(Job::CONFIG);

    let new = match load() {
        Ok(new) => new,
        Err(e) => {
            tracing::error!("SIGHUP: keeping the previous settings: {e}");
            return control.report_problems(ProblemSource::Config, vec![codes::config_refused(e)]);
        }
    };

    let fixed = control.options.changed_keys(&new).for_restart;
    control.dns.set_resolvers(&new.dns);
    {
        let mut state = control.lock();
        state.problems.report(ProblemSource::Config, Vec::new());
        state.allow_egress = new.allow_egress;
        state.allow_privileged_ports = new.allow_privileged_ports;
        state.log_level = new.log_level;
        state.uplink = new.uplink;
    }
    control.apply_uplink();
    control.edge.reconcile();

    if !fixed.is_empty() {
        let keys = fixed.join(", ");
        tracing::warn!("a reload (SIGHUP) cannot change {keys}: restart the daemon to apply the change");
    }
    tracing::info!("SIGHUP: reloaded allow-egress, allow-privileged-ports, uplink, dns and log-level");
}
