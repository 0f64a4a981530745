//! Holds the promises of released versions: their states open, their bytes are read, their command line and API go
//! on working, and their hosts form one cluster with today's.
//!
//! | file | what it has |
//! | --- | --- |
//! | `program` | prints the path of a released program, and builds it if necessary |
//! | `record` | records the state of a small cluster, once for each release |
//! | `record-library` | its part for the Rust library |
//! | `VERSION/` | what was recorded of a release |
//! | [`bytes`] | everything on disk and network is read and written as before |
//! | [`lists`] | command line, API, schemas, metrics and configuration only grow |
//! | [`library`] | programs for each release's Rust library compile |
//! | [`new_types`] | the library's new types can grow |
//! | [`states`] | today's daemons start on recorded states |
//! | [`docker_state`] | the same for a host that serves Docker |
//! | [`mixed`] | hosts of all versions in one cluster |
//! | [`drain`] | direct clients of a backend that drains, on a host of the release |
//! | [`nat`] | hosts behind NAT beside a host of the release |
//! | [`verbs`] | each version's command line at the other's daemon |
//! | [`upgrade`] | one host after the other is upgraded, under connections |
//! | [`edge_process`] | the edge process of before the upgrade, and the way back |
//! | [`workers`] | a host with several workers, and one of the release |
//! | [`checksums`] | a host of the release gets complete TCP checksums |
//! | [`plugins`] | today's plug-ins at an earlier daemon |
//! | [`costs`] | a host pays no more than with the last release |

#![allow(clippy::unwrap_used, reason = "what a test cannot have it should stop at")]

#[macro_use]
extern crate support;

mod bytes;
mod checksums;
mod costs;
mod docker_state;
mod drain;
mod edge_process;
mod lists;
mod mixed;
mod nat;
mod new_types;
mod plugins;
mod states;
mod tables;
mod upgrade;
mod verbs;
mod workers;

use std::path::{Path, PathBuf};

use support::fabric::Fabric;
use support::host::Host;

support::ignore_without_root!();

/// All released versions, each a directory beside this file.
const RELEASED: &[&str] = &["0.1", "0.2", "0.3", "0.4", "0.5", "0.6", "0.7", "0.8", "0.9"];

/// Returns today's version without its last number.
fn release() -> &'static str {
    let version = env!("CARGO_PKG_VERSION");
    version.rsplit_once('.').map_or(version, |(release, _)| release)
}

/// Returns a file that was recorded of a release.
fn recorded(version: &str, name: &str) -> PathBuf {
    Path::new(support::ROOT).join("tests/released").join(version).join(name)
}

/// Starts a host that runs this version of the program.
fn host_of(program: &Path, fabric: &Fabric, number: u8) -> Host {
    Host::start_program(program, fabric.plug(number), Fabric::vtep(number), &[], None)
}

/// Returns the program of the last release, or skips the test.
macro_rules! released {
    () => {
        match support::released_program() {
            Ok(program) => program,
            Err(why) => return support::skip(&why),
        }
    };
}
use released;
