//! `vxmesh status --cluster`: asks all members for their problems. Nothing of it is gossiped or stored.

use std::sync::Arc;
use std::time::Duration;

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::listed;
use vxmesh_datapath::core::limits::abridge::abridge;

use super::problem_scan;
use crate::api::{ClusterHost, ClusterProblem, ClusterStatus, HostProblems, PeerQuery};
use crate::daemon::Control;
use crate::daemon::monitor::problem::codes;
use crate::host::error::Error;
use crate::host::thread_pools::{STATUS_THREADS, blocking_reserved};

impl Control {
    /// This host's part of the cluster's status.
    pub(in crate::daemon) async fn own_problems(self: &Arc<Self>) -> Result<HostProblems, Error> {
        let control = self.clone();
        let all = blocking_reserved(&STATUS_THREADS, move || problem_scan::present(&control, &control.lock())).await?;
        Ok(HostProblems::bounded(all))
    }

    /// The response of `GET /v1/cluster/status`.
    pub(in crate::daemon) async fn cluster_status(self: &Arc<Self>) -> Result<ClusterStatus, Error> {
        let mut peers: Vec<(NodeId, String)> = {
            let machine = &self.lock().node.machine;
            machine.replica().others().map(|node| (node, machine.name_of(&node))).collect()
        };
        peers.order_by(|a, b| a.1.cmp(&b.1));
        let queries = Vec::from_iter(peers.iter().map(|(node, _)| self.problems_of(*node)));
        let results = self.query_cluster(queries).await;

        // This host is asked last: while it has waited for a dead one, it may have found that out.
        let mut answers = vec![(self.own_cluster_host(), self.own_problems().await?)];
        let mut failures = Vec::new();
        for ((node, name), result) in peers.into_iter().zip(results) {
            match result {
                Ok(answer) => answers.push((ClusterHost { name, id: node.to_string() }, answer)),
                Err(why) => failures.push(UncheckedNode { node, name, why }),
            }
        }

        let control = self.clone();
        blocking_reserved(&STATUS_THREADS, move || {
            let mut status = control.with_unchecked(ClusterStatus::merge(answers), failures);
            status.notes.extend(control.degraded_services_note());
            status
        })
        .await
    }

    fn own_cluster_host(&self) -> ClusterHost {
        ClusterHost { name: self.options.name.clone(), id: self.lock().node.machine.me().to_string() }
    }

    async fn problems_of(&self, node: NodeId) -> Result<HostProblems, Error> {
        let answer = self.query_peer_json(&node, &PeerQuery::Problems).await;
        // A refusal is the member's own text, and the decoder's error quotes it.
        answer.and_then(|json| HostProblems::read(&json)).map_err(|why| Error::Failed(abridge(&why)))
    }

    /// Completes `status --cluster` with the hosts that have not told their problems. Adds a problem for each host that
    /// should have answered, and a note for the intermittent ones that are away.
    fn with_unchecked(&self, mut status: ClusterStatus, failures: Vec<UncheckedNode>) -> ClusterStatus {
        let this_host = self.own_cluster_host();
        let mut away = Vec::new();
        for UncheckedNode { node, name, why } in failures {
            status.unchecked.push(name.clone());
            status.unchecked_ids.push(node.to_string());

            // Another problem already says that this host is unreachable.
            if status.explains_silence_of(&name) {
                continue;
            }

            let machine = &self.lock().node.machine;
            if machine.is_excused(&node) {
                away.push(name);
            } else {
                let details = codes::node_unchecked(name, why).into_details(Duration::ZERO);
                status.problems.push(ClusterProblem::new(details, &this_host));
            }
        }

        if !away.is_empty() {
            status.notes.push(format!("intermittent hosts that are offline were not checked: {}", listed(&away)));
        }
        status
    }
}

/// A member that has not told its problems.
struct UncheckedNode {
    node: NodeId,
    name: String,
    why: Error,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::daemon::monitor::problem::ActiveProblem;

    fn host(name: &str) -> ClusterHost {
        ClusterHost { name: name.into(), id: name.into() }
    }

    fn answer(problems: impl IntoIterator<Item = ActiveProblem>) -> HostProblems {
        HostProblems::bounded(problems.into_iter().map(|problem| problem.into_details(Duration::ZERO)).collect())
    }

    #[test]
    fn one_cause_stands_once_and_different_causes_stay_apart() {
        let of_a = [
            codes::silent_untested("c"),
            codes::port_closed("80/tcp", "nginx has it"),
            codes::data_port_closed_to("b", 4789, "a", ""),
        ];
        let of_b = [
            codes::silent_public("c", "", 7946, "`vxmesh node rm c`"),
            codes::port_closed("80/tcp", "caddy has it"),
            codes::data_port_closed_from("a", 4789, "b", ""),
        ];
        let status = ClusterStatus::merge(vec![(host("a"), answer(of_a)), (host("b"), answer(of_b))]);

        let line = |it: &ClusterProblem| format!("{} {}", it.details.code.as_ref().unwrap(), it.hosts.join(","));
        let lines = Vec::from_iter(status.problems.iter().map(line));
        assert_eq!(lines, ["data_port_closed_to a,b", "port_closed a", "port_closed b", "silent_public a,b"]);
        assert!(status.explains_silence_of("c") && !status.explains_silence_of("b"));
    }

    #[test]
    fn two_hosts_with_the_same_name_are_both_listed() {
        let report = |id: &str| {
            (ClusterHost { name: "nuc".into(), id: id.into() }, answer([codes::port_closed("80/tcp", "nginx has it")]))
        };
        let status = ClusterStatus::merge(vec![report("1"), report("2")]);

        assert_eq!(status.problems[0].hosts, ["nuc", "nuc"]);
        assert_eq!(status.problems[0].host_ids, ["1", "2"]);
    }

    #[test]
    fn a_host_with_too_many_problems_says_how_many_are_left_out() {
        for why in ["taken".to_owned(), "\u{1}".repeat(200)] {
            let sent = answer((0..150).map(|port| codes::port_closed(port, &why)));
            let read = HostProblems::read(&serde_json::to_string(&sent).unwrap()).unwrap();

            let status = ClusterStatus::merge(vec![(host("a"), read)]);
            assert!((1..=100).contains(&status.problems.len()));
            assert!(status.notes[0].starts_with(&format!("a has {} more", 150 - status.problems.len())));
        }
    }

    #[test]
    fn a_member_that_ignores_the_limits_is_held_to_them() {
        let read = |count| {
            let problems = vec![json!({"what": "", "seconds": u64::MAX}); count];
            HostProblems::read(&json!({"problems": problems, "left_out": usize::MAX}).to_string())
        };
        assert_eq!(read(1000).unwrap().problems.len(), 100);
        assert!(read(2000).unwrap_err().contains("larger than 65536 bytes"));
    }
}
