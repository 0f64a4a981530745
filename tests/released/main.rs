//! Checks the promises to users of released versions:
//!
//! - What any release has stored still opens.
//! - The last release's command line, API and library still work.
//! - The last release forms a cluster with today's version, and a host can go back to it.
//!
//! | file | what it has |
//! | --- | --- |
//! | `program` | prints the path of a released program, and builds it if necessary |
//! | `record` | records a release: its lists, its library, and the state of a small cluster |
//! | `record-library` | its part for the Rust library |
//! | `VERSION/` | each release's commit, state and bytes, and the last release's lists and library |
//! | [`bytes`] | everything on disk and network is read and written as before |
//! | [`lists`] | the last release's command line, API, schemas, metrics and configuration are still there |
//! | [`library`] | a program for the last release's Rust library compiles |
//! | [`new_types`] | the library's new types can grow |
//! | [`states`] | today's daemons start on recorded states |
//! | [`docker_state`] | the same for a host that serves Docker |
//! | [`migrations`] | old forms of stored data are migrated when they are opened |
//! | [`stopped_cluster`] | a whole cluster of 0.3 with a swarm starts with today's version |
//!
//! The others run the last release's program:
//!
//! | file | what it has |
//! | --- | --- |
//! | [`mixed`] | hosts of both versions in one cluster |
//! | [`drain`] | direct clients of a backend that drains, on a host of the release |
//! | [`nat`] | hosts behind NAT beside a host of the release |
//! | [`protection`] | which pairs of hosts seal or tag their frames, also over an upgrade and back |
//! | [`verbs`] | each version's command line at the other's daemon |
//! | [`upgrade`] | one host after the other is upgraded and goes back, under connections |
//! | [`edge_process`] | the edge process of before the upgrade, and the way back |
//! | [`workers`] | a host with several workers, and one of the release |
//! | [`checksums`] | a host of the release gets partial TCP checksums |
//! | [`plugins`] | today's plug-ins at the release's daemon |
//! | [`costs`] | a host pays no more than with the release |

#![allow(clippy::unwrap_used, reason = "what a test cannot have it should stop at")]

#[macro_use]
extern crate support;

mod bytes;
mod checksums;
mod costs;
mod docker_state;
mod drain;
mod edge_process;
mod library;
mod lists;
mod migrations;
mod mixed;
mod nat;
mod new_types;
mod plugins;
mod protection;
mod states;
mod stopped_cluster;
mod tables;
mod upgrade;
mod verbs;
mod workers;

use std::path::{Path, PathBuf};

use support::fabric::Fabric;
use support::host::Host;

support::ignore_without_root!();

/// All released versions, each a directory beside this file.
const RELEASED: &[&str] = &["0.1", "0.2", "0.3", "0.4", "0.5", "0.6", "0.7", "0.8", "0.9", "0.10"];

/// Returns today's version without its last number.
fn release() -> &'static str {
    let version = env!("CARGO_PKG_VERSION");
    version.rsplit_once('.').map_or(version, |(release, _)| release)
}

/// Returns a file that was recorded of a release.
fn recorded(version: &str, name: &str) -> PathBuf {
    Path::new(support::ROOT).join("tests/released").join(version).join(name)
}

/// Returns a file that only the latest record has.
fn last_recorded(name: &str) -> PathBuf {
    recorded(RELEASED[RELEASED.len() - 1], name)
}

/// Whether `tests/released/record` runs the tests, so that they write the latest record.
fn is_recording() -> bool {
    std::env::var_os("VXMESH_RECORD").is_some()
}

#[test]
fn the_oldest_supported_release_is_the_one_before_todays() {
    // At a release, today's version is recorded before the number moves on.
    let previous = RELEASED.iter().rfind(|version| **version != release()).unwrap();
    assert_eq!(support::LAST_RELEASE.to_string(), *previous, "move Release::OLDEST_SUPPORTED");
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
