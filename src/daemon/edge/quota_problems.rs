//! Problems about the edge's flow quotas, which name the container or published port that uses them up.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::core::edge::message::EdgeQuotaReached;

/// How long `status` names a limit after it was reached.
const QUOTA_PROBLEM_DURATION: Duration = Duration::from_secs(10);

/// The sentences about limits that were reached lately.
pub(super) fn recent(full: &mut BTreeMap<String, Instant>) -> Vec<String> {
    full.retain(|_, at| at.elapsed() < QUOTA_PROBLEM_DURATION);
    full.keys().cloned().collect()
}

/// A container that has begun too many connections.
pub(super) fn of_container(name: &str) -> String {
    format!(
        "container {name} has too many connections with the outside, so its new ones are dropped: see what it \
         connects to"
    )
}

/// A limit of the edge process that was reached. `by` has most of the connections.
pub(super) fn of_process(by: &str, EdgeQuotaReached { udp, most: max, .. }: &EdgeQuotaReached) -> String {
    match udp {
        true => format!(
            "{by} has most of the {max} UDP flows with the outside that this host's memory allows, so the longest \
             silent ones end early"
        ),
        false => format!(
            "{by} has most of the {max} connections with the outside that this host allows, so new ones are refused: \
             more memory or open files (LimitNOFILE) allow more"
        ),
    }
}
