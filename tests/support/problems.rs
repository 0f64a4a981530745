//! Checks the problems that `vxmesh status` and the log name.

use std::time::Instant;

use serde_json::Value;
use vxmesh::api::ClusterStatus;

use crate::host::Host;
use crate::wait_until;

/// Waits until `vxmesh status` and the log name a problem. With `--nocapture`, tests print how long
/// this took.
pub fn wait_named(host: &Host, words: &str) {
    let begin = Instant::now();
    let has_problem = || host.status().problems.iter().any(|problem| problem.what.contains(words));
    wait_until(&format!("status says {words:?}"), has_problem);
    wait_until(&format!("the log says {words:?}"), || {
        host.log().lines().any(|line| line.contains("WARN") && line.contains(words))
    });
    println!("named after {:.1} s: {words}", begin.elapsed().as_secs_f64());
    assert!(!host.vx(&["status", "--check"]).ok());
}

/// Waits until the host has no problem, and the log says that the named one is over. That line has the problem's last
/// wording, so `words` must hold at each step of the repair.
pub fn wait_over(host: &Host, words: &str) {
    let begin = Instant::now();
    wait_until("status is ok", || host.vx(&["status", "--check"]).ok());
    assert!(host.ok("status").starts_with("ok\n"));
    wait_until(&format!("the log says that {words:?} is over"), || {
        host.log().lines().any(|line| line.contains("over: ") && line.contains(words))
    });
    println!("over after {:.1} s: {words}", begin.elapsed().as_secs_f64());
}

/// What `status --cluster` says on a host.
pub fn cluster_status(host: &Host) -> ClusterStatus {
    serde_json::from_value(host.api("GET", "/v1/cluster/status", &Value::Null).body).unwrap()
}
