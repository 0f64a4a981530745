//! Answers other hosts' queries for `status`, `top`, `flows`, `explain`, `capture` and `node drain`.

use std::net::IpAddr;
use std::sync::Arc;

use serde::Serialize;
use tokio::sync::Semaphore;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::rpc::RpcResponse;
use vxmesh_controlplane::tables::check_list_lengths;

use crate::daemon::Control;
use crate::daemon::components::direct_clients::{backend_clients, directly_used};
use crate::daemon::shared::peer_query::{PeerQuery, UnderlayAnswer};
use crate::host::error::{Error, failed};
use crate::host::thread_pools::blocking;

/// Limits concurrent queries, which share the blocking thread pool with users' commands.
static PEER_QUERY_PERMITS: Semaphore = Semaphore::const_new(16);

impl Control {
    /// Answers a query that the member `peer` has sent to this host for a command such as `explain` or `node drain`.
    /// Query and answer are JSON. Refuses if too many queries are running, or if this one cannot be parsed, which means
    /// that the sender runs a later version of vxmesh.
    pub(super) async fn answer_question(self: &Arc<Self>, peer: NodeId, query: &str) -> RpcResponse {
        let name = &self.options.name;
        let Ok(_permit) = PEER_QUERY_PERMITS.try_acquire() else {
            return RpcResponse::Refused(format!("host {name} is handling too many requests: try again"));
        };
        let Ok(query) = serde_json::from_slice(query.as_bytes()) else {
            let version = env!("CARGO_PKG_VERSION");
            return RpcResponse::Refused(format!(
                "host {name} runs vxmesh {version}, which does not support this request: upgrade it"
            ));
        };

        let control = self.clone();
        let answer = match query {
            // Diagnosis.
            PeerQuery::Problems => self.own_problems().await.and_then(json),
            PeerQuery::ServesDocker => json(self.options.docker.is_some()),
            PeerQuery::Bridged => json(self.bridged_here()),
            PeerQuery::WithoutLinkLocal { endpoints } => {
                blocking(move || json(control.without_link_local_here(&endpoints))).await
            }
            PeerQuery::Explain(request) => self.explain_here(&request).await.and_then(json),
            PeerQuery::Probe(query) => self.answer_probe_query(peer, query).await,
            PeerQuery::Underlay { call_back } => json(self.tell_underlay(&peer, call_back).await),

            // Rules.
            PeerQuery::SharedBridge { pairs } => json(self.engine_names().shared_bridge(&pairs)),
            PeerQuery::EnforceRules => blocking(move || json(control.enforce_rules_here())).await,

            // Traffic.
            PeerQuery::TrafficReport { query, max_links } => {
                blocking(move || json(control.observer.traffic(&query, max_links))).await
            }
            PeerQuery::FlowList { query, after } => {
                blocking(move || json(control.observer.flows(&query, after)?)).await
            }
            PeerQuery::DnsQueries { query, after } => {
                blocking(move || json(control.observer.dns_queries(&query, after)?)).await
            }
            PeerQuery::Calls(query) => blocking(move || json(control.observer.calls(&query)?)).await,
            PeerQuery::Capture { endpoint, request, options } => {
                blocking(move || json(control.capture_here(endpoint, request, &options, Some(peer))?)).await
            }

            // Readers of Docker's API.
            PeerQuery::Containers(query) => json(self.answer_container_query(peer, query).await),
            PeerQuery::ContainersChanged => self.note_changed_containers(peer).and_then(json),

            // The names of databases.
            PeerQuery::NameClaims { keys } => check_list_lengths([("claims", keys.len())])
                .map_err(Error::from)
                .and_then(|()| json(self.lock().node.known_claims(&keys))),

            // Draining.
            PeerQuery::SetDrained { drained } => blocking(move || control.set_drained(drained).and_then(json)).await,
            PeerQuery::SetEndpointsDrained { endpoints, drained } => {
                blocking(move || control.set_own_endpoints_drained(&endpoints, drained).and_then(json)).await
            }
            PeerQuery::ContainerRoles { networks } => self.roles_here(networks).await.and_then(json),
            PeerQuery::ReaderStates { replaced } => self.readers_here(replaced).await.and_then(json),
            PeerQuery::BusyBackends { backends, reset } => {
                blocking(move || json(control.busy_backends(&backends, &reset)?)).await
            }
            PeerQuery::BackendClients { backends, skip_idle_of } => {
                blocking(move || json(backend_clients(&control, &backends, &skip_idle_of)?)).await
            }
            PeerQuery::DirectlyUsed { backends } => blocking(move || json(directly_used(&control, &backends)?)).await,
        };

        match answer {
            Ok(json) => RpcResponse::Answer(json),
            Err(error) => RpcResponse::Refused(error.to_string()),
        }
    }

    /// Answers a host that has the token, and has not joined yet.
    pub(super) fn answer_newcomer(&self, query: &str, source: IpAddr) -> Option<RpcResponse> {
        let Ok(PeerQuery::Underlay { .. }) = serde_json::from_slice(query.as_bytes()) else {
            return None;
        };
        let answer = UnderlayAnswer { data_port: self.options.data_port, source: Some(source), unreached: None };
        json(answer).ok().map(RpcResponse::Answer)
    }

    async fn tell_underlay(&self, peer: &NodeId, call_back: bool) -> UnderlayAnswer {
        let (source, node) = {
            let state = self.lock();
            let source = state.cluster.diagnoses.last_requests.get(peer).map(|(source, _)| *source);
            (source, state.node.machine.replica().node(peer).filter(|_| call_back).cloned())
        };
        let unreached = match node {
            Some(node) if self.ping_by_tcp(&node).await.is_none() => Some(node.control),
            _ => None,
        };
        UnderlayAnswer { data_port: self.options.data_port, source, unreached }
    }
}

fn json(answer: impl Serialize) -> Result<String, Error> {
    serde_json::to_string(&answer).map_err(failed("cannot encode the response as JSON"))
}
