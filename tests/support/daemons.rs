//! Records whether a test's daemons run with `--user` or as root, for the last lines of `tests/run`.
//!
//! The record follows the processes, not the choice of `tests/wrapper`: tests override that choice, and a lab could
//! fail to pass it on.

use std::os::unix::fs::MetadataExt;
use std::{env, fs, iter, process};

use crate::ability::append_to_report;

const REPORT_VARIABLE: &str = "VXMESH_DAEMONS_FILE";

/// Records the daemons that run below this test's process now. A rootless daemon is of neither kind.
pub(crate) fn record_running() {
    if env::var_os(REPORT_VARIABLE).is_none() {
        return;
    }

    let entries = fs::read_dir("/proc").unwrap().flatten();
    for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        match vxmesh_verb(pid).as_deref() {
            // Only a daemon with --user has a root helper.
            Some("helper") if is_descendant(pid) => record("user"),
            Some("daemon") if is_root(pid) && is_descendant(pid) => record("root"),
            _ => {}
        }
    }
}

/// Records a test in which one command, such as `vxmesh demo`, both starts and ends daemons as root.
pub fn record_root() {
    record("root");
}

fn record(kind: &str) {
    if let Some(file) = env::var_os(REPORT_VARIABLE) {
        append_to_report(&file, |test| format!("{test} {kind}"));
    }
}

/// Returns the first argument of a process, if it runs any version of vxmesh.
fn vxmesh_verb(pid: u32) -> Option<String> {
    let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
    let mut arguments = command_line.split('\0');
    let program = arguments.next()?.rsplit('/').next()?;
    let verb = arguments.next()?;

    program.starts_with("vxmesh").then(|| verb.to_owned())
}

fn is_root(pid: u32) -> bool {
    fs::metadata(format!("/proc/{pid}")).is_ok_and(|process| process.uid() == 0)
}

/// Also holds after setsid(1) on a host with a PID namespace, whose first process adopts the daemon.
fn is_descendant(pid: u32) -> bool {
    iter::successors(parent(pid), |pid| parent(*pid)).any(|ancestor| ancestor == process::id())
}

fn parent(pid: u32) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}
