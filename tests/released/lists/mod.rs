//! What the last release offers to programs: each line that was recorded of it must go on being true. Delete a line
//! only together with an upgrade step in the changelog.
//!
//! | file | one line for each |
//! | --- | --- |
//! | `command-line` | verb, flag, argument and choice, and example from the help |
//! | `configuration` | key and choice of `vxmesh.toml` |
//! | `api` | route, and field of a request or an answer, with its type |
//! | `schemas` | name of a schema in `docs/reference/openapi.json` |
//! | `metrics` | metric with its labels |

mod api;
mod command_line;
mod configuration;
mod schemas;

use std::collections::BTreeSet;
use std::fs;

use crate::{is_recording, last_recorded};

/// Returns the lines of the last release.
fn recorded(list: &str) -> Vec<String> {
    let text = fs::read_to_string(last_recorded(list)).unwrap();
    assert!(!text.is_empty(), "{list} was never recorded");
    text.lines().map(str::to_owned).collect()
}

/// Stores today's lines, if a release is being recorded.
fn record(list: &str, today: &BTreeSet<String>) {
    if is_recording() {
        let text: String = today.iter().map(|line| format!("{line}\n")).collect();
        fs::write(last_recorded(list), text).unwrap();
    }
}

/// Returns the recorded lines that today's list lacks.
fn lost(list: &str, today: &BTreeSet<String>) -> Vec<String> {
    recorded(list).into_iter().filter(|line| !today.contains(line)).collect()
}
