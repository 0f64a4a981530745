//! Sends peer queries about traffic and paths. Queries and responses are JSON, so they can grow as the API does.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::de::DeserializeOwned;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::compact::CollectBTree;

use super::fan_out::fan_out;
use super::state::DaemonShared;
use crate::api::probe::ProbeQuery;
pub(in crate::daemon) use crate::api::{PeerQuery, UnderlayAnswer};
use crate::host::error::Error;

/// How long all hosts together have to answer. Each query has a shorter timeout of its own.
const CLUSTER_QUERY_TIMEOUT: Duration = Duration::from_secs(6);

impl UnderlayAnswer {
    pub(in crate::daemon) fn of(response: &RpcResponse) -> Option<UnderlayAnswer> {
        let RpcResponse::Answer(json) = response else { return None };
        serde_json::from_slice(json.as_bytes()).ok()
    }
}

impl PeerQuery {
    pub(in crate::daemon) fn underlay(call_back: bool) -> RpcRequest {
        // Serializing a variant with one bool cannot fail.
        RpcRequest::Question(serde_json::to_string(&PeerQuery::Underlay { call_back }).unwrap_or_default())
    }

    /// The query's timeout. A slow node must not delay the results of all others.
    fn timeout(&self) -> Duration {
        Duration::from_secs(match self {
            PeerQuery::TrafficReport { .. } => 2,
            PeerQuery::Explain(_) | PeerQuery::Probe(ProbeQuery::CallBack { .. }) => 25,
            _ => 5,
        })
    }
}

impl DaemonShared {
    /// The hosts that are up, this one included.
    pub(in crate::daemon) fn live_hosts(&self) -> BTreeSet<NodeId> {
        let machine = &self.lock().node.machine;
        machine.up().into_iter().chain([machine.me()]).into_set()
    }

    /// Queries another node. The error is that node's refusal, or says briefly why it did not answer.
    pub(in crate::daemon) async fn query_peer<T: DeserializeOwned>(
        &self,
        node: &NodeId,
        query: &PeerQuery,
    ) -> Result<T, Error> {
        let json = self.query_peer_json(node, query).await.map_err(Error::Failed)?;
        serde_json::from_slice(json.as_bytes())
            .map_err(|e| Error::Failed(format!("cannot decode the host's response: {e}")))
    }

    /// Runs a query for each of many nodes, and returns the results in the same order.
    pub(in crate::daemon) async fn query_cluster<T>(
        &self,
        queries: Vec<impl Future<Output = Result<T, Error>>>,
    ) -> Vec<Result<T, Error>> {
        let answers = fan_out(queries, CLUSTER_QUERY_TIMEOUT + self.max_request_slack()).await;
        let seconds = CLUSTER_QUERY_TIMEOUT.as_secs();
        let too_late = || Err(Error::Failed(format!("the host did not answer within {seconds} s: try again")));
        answers.into_iter().map(|answer| answer.unwrap_or_else(too_late)).collect()
    }

    /// As [`DaemonShared::query_peer`], for a caller that decodes the answer itself.
    pub(in crate::daemon) async fn query_peer_json(&self, node: &NodeId, query: &PeerQuery) -> Result<String, String> {
        let (name, contact, is_away) = {
            let machine = &self.lock().node.machine;
            let contact = machine.contact(node).filter(|_| machine.down_since(node).is_none());
            (machine.name_of(node), contact, machine.is_excused(node))
        };
        let (exchange, at) = contact.ok_or_else(|| no_answer(&name, is_away))?;

        let request = RpcRequest::Question(serde_json::to_string(query).map_err(|e| e.to_string())?);
        match self.ask_within(&exchange, at, &request, query.timeout()).await {
            Some(RpcResponse::Answer(json)) => Ok(json),
            Some(RpcResponse::Refused(why)) => Err(why),
            _ => Err(no_answer(&name, is_away)),
        }
    }
}

fn no_answer(name: &str, is_away: bool) -> String {
    if is_away {
        format!("host {name} is offline: try again when `vxmesh node ls` shows it as up")
    } else {
        format!("host {name} does not answer: see `vxmesh status`")
    }
}
