//! Runs iptables and ip6tables, in the network namespace of the calling thread.

use std::path::Path;
use std::process::Command;

use super::error::{Error, failed};
use super::helper;

const LOCK_DIRECTORY: &str = "/run/vxmesh";

/// Returns what `program` prints. `arguments` are separated by spaces.
pub(crate) fn run(program: &str, table: &str, arguments: &str) -> Result<String, Error> {
    let mut command = Command::new(program);
    command.args(["--wait", "--table", table]).args(arguments.split(' '));
    // The default lock file may be read-only for a systemd service. Ours needs a directory of the daemon.
    let directory = helper::client().map_or(Path::new(LOCK_DIRECTORY), |helper| &helper.setup.data_dir);
    if directory.is_dir() {
        command.env("XTABLES_LOCKFILE", directory.join("xtables.lock"));
    }
    let output = command.output().map_err(failed(format!("cannot run {program}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(Error::Failed(format!("{program} {arguments}: {}", why.trim())))
}
