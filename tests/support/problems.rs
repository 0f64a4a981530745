//! Finds the problems of `vxmesh status` by their codes, so that a change of wording cannot make a check pass.
//!
//! A code that ends in `*` stands for all that begin so. `values` must all be in the problem's sentence: names,
//! addresses and commands, or words that tell two causes with one code apart.

use std::sync::LazyLock;
use std::time::Instant;

use serde_json::Value;
use vxmesh::api::{ClusterStatus, ProblemDetails};

use crate::host::Host;
use crate::{ROOT, SHORT_WAIT, holds_within, wait_until};

/// The problems in the JSON of `status`.
pub fn of_status(status: &Value) -> Vec<ProblemDetails> {
    serde_json::from_value(status["problems"].clone()).unwrap()
}

/// Panics if vxmesh has no such code, since a check for its absence would always hold.
#[track_caller]
pub fn find(problems: Vec<ProblemDetails>, code: &str, values: &[&str]) -> Option<ProblemDetails> {
    static REFERENCE: LazyLock<String> =
        LazyLock::new(|| std::fs::read_to_string(format!("{ROOT}/docs/reference/problem-codes.md")).unwrap());
    let is_meant = |other: &str| code.strip_suffix('*').map_or(other == code, |start| other.starts_with(start));
    let mut codes = REFERENCE.lines().filter_map(|row| row.strip_prefix("| ")?.split(' ').next());
    assert!(codes.any(is_meant), "no problem has the code {code}");

    problems.into_iter().find(|it| it.code.as_deref().is_some_and(is_meant) && has_all(&it.problem.what, values))
}

fn has_all(text: &str, values: &[&str]) -> bool {
    values.iter().all(|value| text.contains(value))
}

/// Waits until `vxmesh status` and the log name a problem. With `--nocapture`, tests print how long this took.
#[track_caller]
pub fn wait_named(host: &Host, code: &str, values: &[&str]) -> ProblemDetails {
    let begin = Instant::now();
    let mut latest = None;
    holds_within(SHORT_WAIT, || {
        latest = find(host.problems(), code, values);
        latest.is_some()
    });
    let Some(mut problem) = latest else { panic!("status lacks {code} with {values:?}: {:#?}", host.problems()) };

    wait_until(&format!("the log names {code} with {values:?}"), || {
        // The cause may become clearer before the problem is logged.
        if let Some(latest) = find(host.problems(), code, values) {
            problem = latest;
        }
        host.log().lines().any(|line| line.contains("WARN") && is_about(line, &problem) && has_all(line, values))
    });
    println!("named after {:.1} s: {code}", begin.elapsed().as_secs_f64());
    assert!(!host.vx(&["status", "--check"]).ok());
    problem
}

/// Waits until the host has no problem, and the log says that this one is over.
#[track_caller]
pub fn wait_over(host: &Host, problem: &ProblemDetails) {
    let begin = Instant::now();
    // One look: right after a fault, a second one can meet another member's late news of it.
    wait_until("status is ok", || {
        let status = host.vx(&["status", "--check"]);
        assert_eq!(status.ok(), status.out.starts_with("ok\n"), "{status:?}");
        status.ok()
    });
    wait_until(&format!("the log says that this is over: {}", problem.problem.what), || {
        host.log().lines().any(|line| line.contains("over: ") && is_about(line, problem))
    });
    println!("over after {:.1} s: {}", begin.elapsed().as_secs_f64(), problem.parts.summary);
}

/// Causes and counts change while a problem lasts, but the words of its first clause stay.
fn is_about(log_line: &str, problem: &ProblemDetails) -> bool {
    let words = |text: &str| Vec::from_iter(text.split(' ').filter(|word| word.parse::<u64>().is_err())).join(" ");
    let sentence = words(&problem.problem.what);
    let end = [", ", ": ", " ("].iter().filter_map(|mark| sentence.find(mark)).min();
    words(log_line).contains(&sentence[..end.unwrap_or(sentence.len())])
}

/// What `status --cluster` says on a host.
pub fn cluster_status(host: &Host) -> ClusterStatus {
    serde_json::from_value(host.api("GET", "/v1/cluster/status", &Value::Null).body).unwrap()
}
