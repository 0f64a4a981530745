//! Lists that only grow: each line that was recorded of a release must go on being true.
//!
//! | file | one line for each |
//! | --- | --- |
//! | `bytes` | kind of value on disk or network, see [`crate::bytes`] |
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
use std::fs::{self, OpenOptions};
use std::io::Write;

use crate::{RELEASED, recorded as path};

/// `tests/released/record` names the release here.
const RECORD: &str = "VXMESH_RECORD";

/// Returns the lines of all releases, each with the version in which it came.
pub(crate) fn recorded(list: &str) -> Vec<(String, String)> {
    let lines = |version: &&str| {
        let text = fs::read_to_string(path(version, list)).unwrap_or_default();
        text.lines().map(|line| ((*version).to_owned(), line.to_owned())).collect::<Vec<_>>()
    };
    RELEASED.iter().flat_map(lines).collect()
}

/// Adds today's lines to a release that is being recorded, except those of earlier releases.
pub(crate) fn record(list: &str, today: &[String]) {
    let Ok(version) = std::env::var(RECORD) else { return };
    let known: BTreeSet<String> = recorded(list).into_iter().map(|(_, line)| line).collect();
    let mut file = OpenOptions::new().create(true).append(true).open(path(&version, list)).unwrap();
    for line in today.iter().filter(|line| !known.contains(*line)) {
        writeln!(file, "{line}").unwrap();
    }
}

/// Returns the recorded lines that today's list lacks.
fn lost(list: &str, today: &BTreeSet<String>) -> Vec<String> {
    let recorded = recorded(list);
    assert!(!recorded.is_empty(), "{list} was never recorded");
    let is_lost = |(_, line): &(String, String)| !today.contains(line);
    let lost = recorded.into_iter().filter(is_lost);
    lost.map(|(version, line)| format!("{version}: {line}")).collect()
}
