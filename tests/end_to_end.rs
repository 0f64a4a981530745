//! The end-to-end test of `cargo test`: the demo's checks, as whoever runs it. `demo.rs` tests the demo itself.
//!
//! Rust's own harness cannot ignore a test at run time, and would count one that returns early as passed.

use std::env;
use std::process::{Command, ExitCode};

use libtest_mimic::{Arguments, Completion, Failed, Trial};
use vxmesh::host::sandbox::netns::Namespace;
use vxmesh::lab::privilege;

/// With this argument, the program prints what the machine lacks. That enters a user namespace, and so takes a process.
const PROBE: &str = "--probe";

fn main() -> ExitCode {
    if env::args().any(|argument| argument == PROBE) {
        if let Err(lack) = probe() {
            print!("{lack:#}");
        }
        return ExitCode::SUCCESS;
    }

    let test = Trial::ignorable_test("the_demo_passes_its_checks", the_demo_passes_its_checks);
    libtest_mimic::run(&Arguments::from_args(), vec![test]).exit_code()
}

fn probe() -> anyhow::Result<()> {
    privilege::obtain()?;
    Namespace::new().map_err(|e| anyhow::anyhow!("cannot create a network namespace: {e}"))?;
    Ok(())
}

fn the_demo_passes_its_checks() -> Result<Completion, Failed> {
    let lack = Command::new(env::current_exe()?).arg(PROBE).output()?.stdout;
    if !lack.is_empty() {
        return Ok(Completion::ignored_with(String::from_utf8(lack)?));
    }

    let demo = Command::new(env!("CARGO_BIN_EXE_vxmesh")).arg("demo").output()?;
    let output = String::from_utf8([demo.stdout, demo.stderr].concat())?;
    if !demo.status.success() || !output.contains(" checks passed, 0 failed") {
        return Err(output.into());
    }
    Ok(Completion::Completed)
}
