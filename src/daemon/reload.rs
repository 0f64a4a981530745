//! Configuration reload on SIGHUP: applies the settings that can change at run time, and reopens the flow log.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;
use tokio::signal::unix::Signal;

use super::Control;
use super::problem::{ProblemSource, codes};
use crate::host::config::DaemonOptions;
use crate::host::error::Error;

/// Reads the daemon's options again, and applies their log level. May block.
pub type LoadOptions = Arc<dyn Fn() -> Result<DaemonOptions, Error> + Send + Sync>;

/// Reloads at each signal, until the runtime ends.
pub(super) async fn run(control: Arc<Control>, mut hangup: Signal, load: LoadOptions) {
    while hangup.recv().await.is_some() {
        let (control, load) = (control.clone(), load.clone());
        if tokio::task::spawn_blocking(move || reload(&control, &load)).await.is_err() {
            return; // the daemon ends
        }
    }
}

/// The configuration in effect, by the keys of the file: that of the start, with what reloads have changed.
pub(super) fn in_effect(control: &Control) -> Result<BTreeMap<String, Value>, Error> {
    let state = control.lock();
    let options = DaemonOptions {
        allow_egress: state.allow_egress.clone(),
        allow_privileged_ports: state.allow_privileged_ports.clone(),
        dns: control.dns.resolvers(),
        log_level: state.log_level,
        uplink: state.uplink,
        ..control.options.clone()
    };
    Ok(options.by_key())
}

fn reload(control: &Control, load: &LoadOptions) {
    // First, so that logrotate's SIGHUP works even if the configuration file is broken.
    control.observer.reopen_log();
    let new = match load() {
        Ok(new) => new,
        Err(e) => {
            tracing::error!("SIGHUP: the old settings stay: {e}");
            return control.report_problems(ProblemSource::Config, vec![codes::config_refused(e)]);
        }
    };
    let fixed = control.options.keys_needing_restart(&new);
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
        tracing::warn!("SIGHUP cannot change {keys}: restart the daemon for that");
    }
    tracing::info!("SIGHUP: allow-egress, allow-privileged-ports, uplink, dns and log-level are applied");
}
