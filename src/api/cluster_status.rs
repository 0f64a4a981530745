//! The problems of all hosts: what a member answers, and how the answers become one list.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_datapath::core::limits::abridge::abridge;

use super::problem::ProblemDetails;

/// The limits on a member's answer: its problems, and the bytes of their JSON.
const MAX_HOST_PROBLEMS: usize = 100;
const MAX_HOST_PROBLEM_BYTES: usize = 64 << 10;
/// What an answer needs besides its problems.
const ANSWER_FRAME_BYTES: usize = 64;

/// The problems of all hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The names of the hosts that reported their problems, starting with this one.
    pub checked: Vec<String>,
    /// The ids of `checked`, in the same order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub checked_ids: Vec<String>,
    /// The names of the other hosts. A problem or a note says why.
    pub unchecked: Vec<String>,
    /// The ids of `unchecked`, in the same order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unchecked_ids: Vec<String>,
    /// Each problem once, however many hosts report it.
    pub problems: Vec<ClusterProblem>,
    /// What is missing from the list, one sentence each.
    pub notes: Vec<String>,
}

/// A problem and the hosts that report it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ClusterProblem {
    /// The problem, as one of `hosts` has it.
    #[serde(flatten)]
    pub details: ProblemDetails,
    /// The names of the hosts that report it. "This host" in its texts means each of them.
    pub hosts: Vec<String>,
    /// The ids of `hosts`, in the same order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ids: Vec<String>,
}

/// A member. Its name alone does not identify it: two hosts can have the same one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ClusterHost {
    pub(crate) name: String,
    pub(crate) id: String,
}

impl ClusterHost {
    /// Pairs a list of names with its list of ids.
    pub(crate) fn zip(names: &[String], ids: &[String]) -> Vec<ClusterHost> {
        names.iter().zip(ids).map(|(name, id)| ClusterHost { name: name.clone(), id: id.clone() }).collect()
    }
}

/// A member's answer to [`PeerQuery::Problems`](super::PeerQuery::Problems).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HostProblems {
    pub(crate) problems: Vec<ProblemDetails>,
    /// How many more it has.
    pub(crate) left_out: usize,
}

impl HostProblems {
    /// The first problems, as many as an answer has room for.
    pub(crate) fn bounded(all: Vec<ProblemDetails>) -> HostProblems {
        let count = all.len();
        let mut bytes = ANSWER_FRAME_BYTES;
        let mut problems = Vec::new();
        for mut problem in all.into_iter().take(MAX_HOST_PROBLEMS) {
            problem.edit_texts(abridge);
            bytes += serde_json::to_string(&problem).map_or(0, |json| json.len() + ",".len());
            if bytes > MAX_HOST_PROBLEM_BYTES {
                break;
            }
            problems.push(problem);
        }
        HostProblems { left_out: count - problems.len(), problems }
    }

    /// Reads the answer of a member, which may not have kept to the limits.
    pub(crate) fn read(json: &str) -> Result<HostProblems, String> {
        if json.len() > MAX_HOST_PROBLEM_BYTES {
            return Err(format!("its answer is larger than {MAX_HOST_PROBLEM_BYTES} bytes"));
        }
        let sent: HostProblems =
            serde_json::from_slice(json.as_bytes()).map_err(|e| format!("its answer cannot be decoded: {e}"))?;

        let kept = HostProblems::bounded(sent.problems);
        Ok(HostProblems { left_out: kept.left_out.saturating_add(sent.left_out), ..kept })
    }
}

impl ClusterStatus {
    /// Joins the answers of hosts.
    pub(crate) fn merge(answers: Vec<(ClusterHost, HostProblems)>) -> ClusterStatus {
        let mut status = ClusterStatus::default();
        let mut places: BTreeMap<String, usize> = BTreeMap::new();

        for (host, HostProblems { problems, left_out }) in answers {
            for details in problems {
                let place = *places.entry(cause_of(&details)).or_insert(status.problems.len());
                match status.problems.get_mut(place) {
                    Some(known) => known.add_report(&host, details),
                    None => status.problems.push(ClusterProblem::new(details, &host)),
                }
            }
            if left_out > 0 {
                let name = &host.name;
                status.notes.push(format!("{name} has {left_out} more problems: run `vxmesh status` on that host"));
            }
            status.checked.push(host.name);
            status.checked_ids.push(host.id);
        }

        // "9 more problems like the last one" must follow one of its code.
        status.problems.order_by(|a, b| a.details.code.cmp(&b.details.code));
        status
    }

    /// Whether a problem says that this host is out of reach, which explains why it has not answered.
    pub(crate) fn explains_silence_of(&self, host: &str) -> bool {
        self.problems.iter().any(|ClusterProblem { details, .. }| {
            details.problem.object.as_deref() == Some(host)
                && (details.has_code("silent_") || details.has_code("unreached_"))
        })
    }
}

impl ClusterProblem {
    pub(crate) fn new(details: ProblemDetails, reporter: &ClusterHost) -> ClusterProblem {
        ClusterProblem { details, hosts: vec![reporter.name.clone()], host_ids: vec![reporter.id.clone()] }
    }

    /// The first host's words stay, unless it has no advice yet because its tests have not ended.
    fn add_report(&mut self, host: &ClusterHost, details: ProblemDetails) {
        if self.details.parts.remedies.is_empty() && !details.parts.remedies.is_empty() {
            self.details = details;
        }
        if self.host_ids.last() != Some(&host.id) {
            self.hosts.push(host.name.clone());
            self.host_ids.push(host.id.clone());
        }
    }
}

/// What the reports of one cause have in common. That is all of their text, except for a silent host, about which the
/// advice depends on who gives it.
fn cause_of(details: &ProblemDetails) -> String {
    if details.has_code("silent_") {
        return format!("silent: {}", details.summary());
    }
    // With the parts, so that a member cannot put its own in place of those that another one reports.
    format!("{:?}", (&details.problem.kind, &details.problem.what, &details.parts))
}
