//! CNI errors: the specification's error codes, and the JSON that reports one to the engine.

use std::os::unix::net::UnixStream;
use std::path::Path;

use serde_json::{Value, json};

use crate::core::abridge::abridge;

// Error codes that the CNI specification reserves.
pub(super) const VERSION: u32 = 1;
pub(super) const UNKNOWN_CONTAINER: u32 = 3;
pub(super) const ENVIRONMENT: u32 = 4;
pub(super) const IO: u32 = 5;
pub(super) const UNREADABLE: u32 = 6;
pub(super) const CONFIG: u32 = 7;
const TRY_AGAIN: u32 = 11;
pub(super) const NOT_AVAILABLE: u32 = 50;
/// Codes from 100 on belong to the plug-in.
pub(super) const OTHER: u32 = 100;

/// An error for the engine, which shows it to people.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Problem {
    code: u32,
    why: String,
}

impl Problem {
    pub(super) fn new(code: u32, why: impl Into<String>) -> Problem {
        Problem { code, why: why.into() }
    }

    /// A request to the daemon at `socket` failed. If no daemon listens there, the code tells the engine to retry.
    pub(super) fn failed(socket: &Path, why: &anyhow::Error) -> Problem {
        let runs = UnixStream::connect(socket).is_ok();
        Problem::new(if runs { OTHER } else { TRY_AGAIN }, why.to_string())
    }

    pub(super) fn page(&self, version: &str) -> Value {
        json!({ "cniVersion": version, "code": self.code, "msg": abridge(&self.why) })
    }
}
