//! The settings in force, and how the configuration file differs from them.
//!
//! A job reads the file, because `status` never waits for a disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use vxmesh_controlplane::compact::CollectBTree;

use crate::daemon::monitor::problem::ProblemSource;
use crate::daemon::monitor::supervisor::Job;
use crate::daemon::shared::state::{ConfigFileState, DaemonShared};
use crate::host::config::DaemonOptions;
use crate::host::error::Error;
use crate::host::os::redact::without_tokens;

/// The keys that decide how other hosts reach this one.
const ADDRESS_KEYS: [&str; 3] = ["advertise", "behind-nat", "listen"];

/// Reads the daemon's options again. May block.
pub type LoadOptions = Arc<dyn Fn() -> Result<DaemonOptions, Error> + Send + Sync>;

/// A configuration file that can be read again and again.
pub(crate) struct ConfigFile {
    /// Absolute, since clients have other working directories.
    pub path: PathBuf,
    /// The options that a start would have now. Logs and applies nothing.
    pub read: LoadOptions,
}

impl std::fmt::Debug for ConfigFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConfigFile").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Starts the job that follows the file. Call this on the runtime.
pub(in crate::daemon) fn watch(shared: &Arc<DaemonShared>, file: ConfigFile) -> Result<(), Error> {
    shared.lock().config_file = Some(ConfigFileState { path: file.path.clone(), options: Ok(shared.options.clone()) });

    let owner = shared.clone();
    let read_again = Box::new(move || {
        let options = (file.read)().map_err(|e| e.to_string());
        owner.lock().config_file = Some(ConfigFileState { path: file.path.clone(), options });
        Ok(())
    });
    shared.supervisor.spawn_thread(Job::CONFIG, read_again)
}

impl DaemonShared {
    /// The options of the start, with what reloads have changed.
    fn options_in_force(&self) -> DaemonOptions {
        let dns = self.dns.resolvers();
        let state = self.lock();
        DaemonOptions {
            allow_egress: state.allow_egress.clone(),
            allow_privileged_ports: state.allow_privileged_ports.clone(),
            dns,
            log_level: state.log_level,
            uplink: state.uplink,
            ..self.options.clone()
        }
    }

    /// The settings in force, by the keys of the file.
    pub(in crate::daemon) fn settings_in_force(&self) -> BTreeMap<String, Value> {
        self.options_in_force().by_key().into_iter().map(|(key, value)| (key, redacted(value))).into_map()
    }

    /// A sentence for each thing that must happen before the file is in force.
    pub(in crate::daemon) fn settings_notes(&self) -> Vec<String> {
        let Some(ConfigFileState { path, options }) = self.lock().config_file.clone() else { return Vec::new() };
        let changed = match options {
            Ok(options) => self.options_in_force().changed_keys(&options),
            // A reload has made a problem of it.
            Err(_) if !self.lock().problems.of(ProblemSource::Config).is_empty() => return Vec::new(),
            Err(why) => {
                return vec![without_tokens(&format!("the next reload or restart of the daemon would fail: {why}"))];
            }
        };

        let mut notes = Vec::new();
        if !changed.for_restart.is_empty() {
            notes.push(note(&path, &changed.for_restart, "restart the daemon"));
        }
        if !changed.for_reload.is_empty() {
            notes.push(note(&path, &changed.for_reload, "reload the daemon (SIGHUP)"));
        }
        notes
    }

    /// Advice for a host that others do not reach, if its file already changes how they would.
    pub(in crate::daemon) fn pending_address_change(&self) -> Option<String> {
        let ConfigFileState { path, options } = self.lock().config_file.clone()?;
        let mut keys = self.options.changed_keys(&options.ok()?).for_restart;
        keys.retain(|key| ADDRESS_KEYS.contains(&key.as_str()));
        if keys.is_empty() {
            return None;
        }
        Some(note(&path, &keys, "restart the daemon"))
    }
}

fn note(file: &Path, keys: &[String], remedy: &str) -> String {
    format!("the change to {} in {} has not been applied: {remedy}", keys.join(", "), file.display())
}

/// No key takes a token, but `token-file` and `join` look as if they did.
fn redacted(value: Value) -> Value {
    match value {
        Value::String(text) => without_tokens(&text).into(),
        Value::Array(items) => items.into_iter().map(redacted).collect(),
        other => other,
    }
}
