//! Runs the third-party binaries that vxmesh is compared with. Any of them may be missing.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};

use super::lanes::BenchLaneKind;
use crate::host::sandbox::netns::Namespace;
use crate::lab::cleanup::LabGuard;

/// Starts a process that runs until the lab ends. Returns its process ID.
pub(super) fn start(program: &mut Command, host: &Namespace, guard: &LabGuard) -> io::Result<u32> {
    let name = Path::new(program.get_program()).display().to_string();
    program.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    guard.spawn(program, host.as_fd()).map_err(|e| missing(&name, e))
}

/// Runs a tool of a Debian package to completion, in the calling thread's namespace.
pub(super) fn run(tool: &mut Command, package: &str) -> io::Result<()> {
    let output = tool.output().map_err(|e| missing(package, e))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(unsupported(format!("{package}: {}", stderr.lines().next().unwrap_or(""))))
}

/// The version of the third-party program that a lane runs, if it runs one.
pub(super) fn version(kind: BenchLaneKind) -> Option<String> {
    let (program, flag) = match kind {
        BenchLaneKind::WireguardGo => ("wireguard-go", "--version"),
        BenchLaneKind::Gotatun => ("gotatun", "--version"),
        BenchLaneKind::Nebula => ("nebula", "-version"),
        BenchLaneKind::Slirp4netns => ("slirp4netns", "--version"),
        BenchLaneKind::Haproxy => ("haproxy", "-v"),
        _ => return None,
    };

    // Each has its own words around the number, as in "Version: 1.11.0" and "wireguard-go v0.0.20250522".
    let output = String::from_utf8(Command::new(program).arg(flag).output().ok()?.stdout).ok()?;
    let mut words = output.split_whitespace().map(|word| word.trim_start_matches('v'));
    words.find(|word| word.starts_with(|first: char| first.is_ascii_digit())).map(str::to_owned)
}

/// Names the Debian package of a binary that is not installed.
fn missing(package: &str, e: io::Error) -> io::Error {
    match e.kind() {
        io::ErrorKind::NotFound => unsupported(format!("{package} is not installed")),
        _ => e,
    }
}

/// Errors of this kind leave out the lane, and the others are measured.
pub(super) fn unsupported(problem: String) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, problem)
}
