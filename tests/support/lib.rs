//! The labs of the tests: namespaces, daemons in them, checked transfers, raw frames.
//!
//! | module | its hosts are |
//! | --- | --- |
//! | [`lab`], [`host`], [`fabric`] | network namespaces with a daemon each |
//! | [`engines`] | sets of namespaces with their own /run and /var, for Docker and Podman |
//! | [`docs`] | root shells that read the commands of a page |
//! | [`systemd`] | sets of namespaces in which systemd boots |
//! | [`machine`] | virtual machines |
//! | [`sim`] | the cluster's core on a virtual clock and a virtual network |
//!
//! [`profile`] gives a host the traits of real machines, such as a VPN or a full disk.
//!
//! All names contain the process id and a number, so that tests can run in parallel. Everything is
//! removed when its owner is dropped, also while a failed test unwinds.

#![allow(clippy::new_without_default, reason = "`new` starts processes and creates namespaces")]

mod ability;
pub mod capture;
pub mod client_hello;
pub mod cluster;
pub mod daemons;
pub mod dns;
pub mod docs;
pub mod edge;
pub mod engines;
pub mod fabric;
pub mod faulty_cable;
pub mod frames;
pub mod host;
pub mod http;
pub mod internet;
pub mod lab;
pub mod machine;
pub mod mock_docker;
pub mod netns;
pub mod numbered;
pub mod on_wire;
pub mod pages;
mod poll;
pub mod problems;
pub mod profile;
pub mod raw;
pub mod restart_lab;
pub mod sim;
pub mod slow_disk;
pub mod systemd;
pub mod transfer;
pub mod zone_server;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use vxmesh_datapath::core::release::Release;

pub use ability::{installed, restart_to_ignore_tests, root, skip, tool};
pub use poll::{holds_within, holds_within_no_backoff, wait_until, wait_until_no_backoff};

/// The top of the repository.
pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Long enough for anything that should happen at once, on a busy machine.
pub const SHORT_WAIT: Duration = Duration::from_secs(20);

/// Long enough for probes, suspicions and repairs.
pub const CONVERGENCE_WAIT: Duration = Duration::from_secs(60);

/// Calls `receive` again if it was interrupted. The kernel does not resume receives with a timeout after this process
/// was stopped, as a paused machine or container does.
pub fn resumed<T>(mut receive: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match receive() {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            received => return received,
        }
    }
}

/// The only release whose program runs beside today's. `tests/released/` has a directory of that name.
pub const LAST_RELEASE: Release = Release::OLDEST_SUPPORTED;

/// Returns the path of the last release's program, or why there is none.
pub fn released_program() -> Result<PathBuf, String> {
    build_release(&[])
}

/// As [`released_program`], for measurements.
pub fn optimized_released_program() -> Result<PathBuf, String> {
    build_release(&["--optimized"])
}

fn build_release(options: &[&str]) -> Result<PathBuf, String> {
    root()?;
    let script = Path::new(ROOT).join("tests/released/program");
    let output = netns::Output::of(Command::new(script).arg(LAST_RELEASE.to_string()).args(options));
    match output.code {
        Some(0) => Ok(output.out.trim().into()),
        Some(77) => Err(output.err.trim().to_owned()),
        _ => panic!("{}", output.err),
    }
}

/// Skips the test unless `$check` is `Ok`.
#[macro_export]
macro_rules! need {
    ($check:expr) => {
        if let Err(why) = $check {
            return $crate::skip(&why);
        }
    };
}
