//! A machine with systemd, made of namespaces. See `boot` beside this file.

use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use crate::daemons;

/// Printed behind the output of each script.
const END: &str = "--- end of the script ---";

/// A failed command ends the shell.
const SETUP: &str = r#"
exec 2>&1
trap 'echo "failed with status $?: $BASH_COMMAND"; tail -n 25 /run/vxmesh.log' ERR
set -eEo pipefail
eventually() {
    for _ in {1..200}; do if "$@" &>/dev/null; then return; fi; sleep 0.05; done
    echo "not in time: $*"
    "$@"
}
# "!" would hide a failure.
not() { if "$@"; then return 1; fi; }
eventually systemctl is-system-running
"#;

/// The machine. Dropping it removes all its processes and files.
pub struct Machine {
    process: Child,
    /// The machine runs until this is closed. `None` afterwards.
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
}

impl Machine {
    /// Boots the machine, or says why systemd cannot run here.
    pub fn boot() -> Result<Machine, String> {
        let mut boot = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/systemd/boot"));
        boot.env_remove("VXMESH_SOCKET");
        let mut process = boot.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let input = process.stdin.take();
        let output = BufReader::new(process.stdout.take().unwrap());
        let mut machine = Machine { process, input, output };
        match machine.try_run(SETUP) {
            Ok(_) => Ok(machine),
            Err(printed) => {
                let why = printed.lines().last().unwrap_or("no output");
                Err(format!("systemd does not run in namespaces here: {why}"))
            }
        }
    }

    /// Runs a script, whose commands must succeed. Returns what they print.
    pub fn run(&mut self, script: &str) -> String {
        self.try_run(script).unwrap_or_else(|printed| panic!("{script}\nprinted:\n{printed}"))
    }

    fn try_run(&mut self, script: &str) -> Result<String, String> {
        // If the shell has ended, this write fails, and the output below shows why.
        let _ = writeln!(self.input.as_mut().unwrap(), "{script}\necho '{END}'");
        let mut printed = String::new();
        for line in self.output.by_ref().lines().map_while(Result::ok) {
            if line == END {
                daemons::record_running();
                return Ok(printed);
            }
            writeln!(printed, "{line}").unwrap();
        }
        Err(printed)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        drop(self.input.take());
        let _ = self.process.wait();
    }
}
