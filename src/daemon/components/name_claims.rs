//! Asks the other hosts for their claims to the names of this host's databases, and reports conflicts.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{ClaimAnswers, ClaimRound, NameConflict, NameConflictKind, NodeState};
use vxmesh_controlplane::tables::{COMPOSE_SERVICE_LABEL, listed, shell_word};

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::fan_out::fan_out;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::daemon::shared::state::DaemonShared;

/// Short, because a host that has just died must not delay a database's names for long.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// Only some hosts are asked at a time.
const ROUND_TIMEOUT_PER_HOST: Duration = Duration::from_millis(10);
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// Holds rounds while a claim needs a verdict. Never returns.
pub(in crate::daemon) async fn run(shared: Arc<DaemonShared>) {
    loop {
        let round = shared.lock().node.begin_claim_round(shared.now());
        let Some(round) = round else {
            shared.claims_changed.notified().await;
            continue;
        };

        let answers = ask_hosts(&shared, &round).await;
        shared.change_nowait(|state| state.node.end_claim_round(shared.now(), &round, &answers));
        if shared.lock().node.has_open_claims() {
            sleep(ROUND_PAUSE).await;
        }
    }
}

async fn ask_hosts(shared: &DaemonShared, round: &ClaimRound) -> ClaimAnswers {
    let query = PeerQuery::NameClaims { keys: round.keys() };
    let queries = round.hosts.iter().map(|host| shared.query_peer(host, &query)).collect();
    let timeout = ROUND_TIMEOUT + ROUND_TIMEOUT_PER_HOST * round.hosts.len() as u32 + shared.max_request_slack();

    let answers = fan_out(queries, timeout).await;
    round.hosts.iter().zip(answers).filter_map(|(host, answer)| Some((*host, answer?.ok()?))).into_map()
}

/// A container has one problem, on however many networks it has the conflict.
pub(in crate::daemon) fn problems(node: &NodeState) -> Vec<ActiveProblem> {
    let problems = node.name_conflicts().into_iter().map(|conflict| problem(node, conflict));
    problems.map(|problem| (problem.what.clone(), problem)).into_map().into_values().collect()
}

fn problem(node: &NodeState, NameConflict { endpoint, node: host, kind }: NameConflict<'_>) -> ActiveProblem {
    let container = node.container_name(endpoint);
    let host = node.machine.name_of(&host);
    let service = node.tables.labels_of(&endpoint.id).and_then(|labels| labels.get(COMPOSE_SERVICE_LABEL));
    let service = shell_word(service.map_or("SERVICE", String::as_str));

    match kind {
        NameConflictKind::Undecided => codes::names_undecided(container),
        NameConflictKind::StandsBy(Some(holder)) => {
            codes::container_stands_by(container, host, node.machine.name_of(&holder), service)
        }
        NameConflictKind::StandsBy(None) => codes::standby_without_holder(container, host, service),
        NameConflictKind::SharedWith(others) => {
            codes::names_split(container, host, listed(others.iter().map(|other| node.machine.name_of(other))), service)
        }
    }
}
