//! The option `workers`: a number, or `auto`.

use std::str::FromStr;
use std::thread::available_parallelism;

use serde::Deserialize;

use vxmesh_datapath::core::shard::{MAX_WORKERS, workers_for};

/// How many threads carry frames of containers. The default is `auto`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "toml::Value")]
pub struct WorkerCount(Option<usize>);

impl WorkerCount {
    /// The number. `auto` follows the cores that this process may use, also within a cgroup's quota.
    pub fn count(self) -> usize {
        self.0.unwrap_or_else(|| workers_for(available_parallelism().map_or(1, usize::from)))
    }
}

impl FromStr for WorkerCount {
    type Err = String;

    fn from_str(text: &str) -> Result<WorkerCount, String> {
        match text.trim().parse() {
            Ok(count @ 1..=MAX_WORKERS) => Ok(WorkerCount(Some(count))),
            _ if text.trim().eq_ignore_ascii_case("auto") => Ok(WorkerCount(None)),
            _ => Err(refusal(&format!("{text:?}"))),
        }
    }
}

impl TryFrom<toml::Value> for WorkerCount {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<WorkerCount, String> {
        match value {
            toml::Value::Integer(count) => count.to_string().parse(),
            toml::Value::String(text) => text.parse(),
            other => Err(refusal(&format!("this {}", other.type_str()))),
        }
    }
}

fn refusal(what: &str) -> String {
    format!("{what} is not a valid number of workers: write 1 to {MAX_WORKERS}, or \"auto\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(value: &str) -> Result<WorkerCount, String> {
        let mut table: toml::Table = toml::from_str(&format!("workers = {value}")).unwrap();
        WorkerCount::try_from(table.remove("workers").unwrap())
    }

    #[test]
    fn a_number_may_have_quotes() {
        for (value, count) in [("1", Some(1)), ("'15'", Some(15)), ("'auto'", None), ("'Auto'", None)] {
            assert_eq!(read(value), Ok(WorkerCount(count)));
        }
    }

    #[test]
    fn a_refusal_names_the_range() {
        for value in ["0", "16", "-1", "'all'", "2.5", "true"] {
            assert!(read(value).unwrap_err().ends_with("write 1 to 15, or \"auto\""), "{value}");
        }
    }
}
