//! The gate cannot pass without its tests. Its scripts run in a copy, with a stand-in for cargo.

#![allow(clippy::unwrap_used)] // a helper's failed unwrap fails the test, as it should

use std::process::Command;

use support::netns::Output;

/// Copies the scripts into the current directory. As nextest does, the stand-in reports a skipped test as passed.
const COPY: &str = r#"
mkdir -p tests/released .cargo/bin
cp "$ROOT"/tests/{run,steps.sh,refuse-skips,allowed-skips} tests/
ln -s /bin/true tests/install
ln -s /bin/true tests/released/program
printf '%s\n' '#!/bin/sh' \
    'echo "SKIPPED: namespaces dns::works: $REASON" >>"$VXMESH_SKIP_FILE"' \
    'echo "Summary [ 1.000s] 2 tests run: 2 passed"' | install /dev/stdin .cargo/bin/cargo
source tests/steps.sh
"#;

/// Each way to skip: a test, a step, and the demo of `cargo test`.
const GATES: [&str; 3] = [
    "step tests tests/run --tier gate; summarize",
    r#"step format true; in_background lints sh -c 'echo "$REASON"; exit 77'; collect lints; summarize"#,
    r#"step units printf '%s\n' "SKIPPED: the demo: $REASON" "1 passed, 0 failed, 1 skipped"; summarize"#,
];
const WITHOUT_ROOT: &str = "it makes network namespaces, which needs root";

/// Runs a script in a copy in which something is skipped for this reason.
fn run_with_skip(script: &str, reason: &str) -> Output {
    let copy = tempfile::tempdir().unwrap();
    let mut bash = Command::new("bash");
    bash.args(["-uo", "pipefail", "-c", &format!("{COPY}{script}")]).current_dir(&copy);
    bash.env("ROOT", support::ROOT).env("HOME", copy.path()).env("REASON", reason).env_remove("VXMESH_ACCEPT_SKIPS");
    Output::of(&mut bash)
}

#[track_caller]
fn assert_passes_with_a_skip(output: &Output) {
    assert!(output.ok() && output.out.ends_with("\n1 passed, 0 failed, 1 skipped\n"), "{output:?}");
}

#[test]
fn a_missing_root_or_package_of_debian_12_fails_the_gate_and_is_named() {
    let without_package = support::tool("no-such-program").unwrap_err();
    let without_file = support::installed("/usr/local/lib/vxmesh-tests/vmlinuz.missing").unwrap_err();

    for reason in [WITHOUT_ROOT, &without_package, &without_file] {
        for gate in GATES {
            let output = run_with_skip(gate, reason);

            assert!(!output.ok() && output.out.ends_with("\n1 passed, 1 failed, 0 skipped\n"), "{output:?}");
            let names_reason = |line: &str| line.starts_with("FAILED, NOT RUN: ") && line.ends_with(reason);
            assert!(output.out.lines().any(names_reason), "{output:?}");
        }
    }
}

#[test]
fn a_missing_kernel_feature_or_later_program_is_only_a_skip() {
    let without_compose = support::installed(format!("{}.missing", support::engines::COMPOSE)).unwrap_err();

    for reason in ["the kernel has no policy routing", &without_compose] {
        for gate in GATES {
            assert_passes_with_a_skip(&run_with_skip(gate, reason));
        }
    }
}

#[test]
fn a_contributor_can_accept_all_skips() {
    for gate in GATES {
        assert_passes_with_a_skip(&run_with_skip(&format!("export VXMESH_ACCEPT_SKIPS=1; {gate}"), WITHOUT_ROOT));
    }
}

#[test]
fn the_other_tiers_pass_with_any_skip() {
    for script in ["tests/run", "tests/run --tier long"] {
        assert_passes_with_a_skip(&run_with_skip(script, WITHOUT_ROOT));
    }
}

#[test]
fn the_summary_names_a_program_that_could_not_be_installed() {
    let gate = "step tools echo 'MISSING: Compose' >/dev/null; summarize";

    let output = run_with_skip(gate, "");

    assert!(output.ok() && output.out.contains("MISSING: Compose\n"), "{output:?}");
}
