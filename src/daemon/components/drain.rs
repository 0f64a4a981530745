//! Connection draining: lets a backend's flows finish before it is detached.
//!
//! Flows are tracked on the clients' nodes. The backend's node therefore sends its entry, marked as draining, to all
//! live nodes, which stop opening flows to it. It then polls them for their flow counts until all are zero. Flows that
//! outlast the drain timeout are reset. `direct_clients` covers the connections that pass no virtual IP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use vxmesh_controlplane::cluster::entry::{EntryKey, NodeId};
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::tables::{EndpointRecord, Id};
use vxmesh_datapath::core::balance::BackendHealth;

use super::direct_clients::DirectDrain;
use super::health::set_backend_health;
use crate::daemon::shared::fan_out::fan_out;
use crate::daemon::shared::state::{DaemonShared, DaemonState, locked};
use crate::host::thread_pools::blocking;

/// How often peers are polled for their remaining flows.
pub(in crate::daemon) const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long peers have to confirm that they have reset their flows.
const DRAIN_RESET_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a round of polls may take. Hosts that have not answered are asked in the next one.
const DRAIN_ROUND_TIMEOUT: Duration = Duration::from_secs(10);

/// Drains local backends, and answers peers that drain theirs.
#[derive(Debug)]
pub(in crate::daemon) struct Drains {
    shared: Arc<DaemonShared>,
    /// The drains that peers have requested here, by endpoint.
    tasks: Mutex<BTreeMap<Id, AbortHandle>>,
}

impl Drains {
    pub(in crate::daemon) fn new(shared: Arc<DaemonShared>) -> Drains {
        Drains { shared, tasks: Mutex::default() }
    }

    /// Marks a local endpoint as draining. Returns the drain timeout, or `None` if that is zero.
    pub(in crate::daemon) fn begin(&self, id: &Id, drain: Option<u32>) -> Option<Duration> {
        let timeout = drain_timeout(&self.shared.lock(), id, drain);
        if timeout.is_zero() {
            return None;
        }
        set_backend_health(&self.shared, id, BackendHealth::Draining);
        Some(timeout)
    }

    /// Registers the task that completes a drain for a peer, and aborts the endpoint's previous one.
    pub(in crate::daemon) fn replace_task(&self, id: Id, task: AbortHandle) {
        let mut tasks = locked(&self.tasks);
        tasks.retain(|_, task| !task.is_finished());
        if let Some(before) = tasks.insert(id, task) {
            before.abort();
        }
    }

    /// Waits until no node has flows to the endpoint, and its direct clients are done. Resets the remaining flows
    /// after `time_limit`.
    pub(in crate::daemon) async fn finish(&self, id: &Id, time_limit: Duration) {
        let began = Instant::now();
        let deadline = began + time_limit;
        if timeout_at(deadline, self.drained(id)).await.is_err() {
            // A node that misses this resets its flows when the endpoint disappears.
            let _ = timeout(DRAIN_RESET_TIMEOUT, self.poll_flows(id, true, &mut BTreeSet::new())).await;
            return;
        }

        let me = self.shared.lock().node.machine.me();
        let mut direct = DirectDrain::begin(&self.shared, me, BTreeMap::from([(*id, deadline)]), began).await;
        while timeout_at(deadline, direct.poll()).await == Ok(false) {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Waits until no live node has flows to the endpoint. A node that reported zero is not asked again: it knows that
    /// the endpoint is draining, and opens no new flows.
    async fn drained(&self, id: &Id) {
        let mut done = BTreeSet::new();
        while !self.poll_flows(id, false, &mut done).await {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    /// Asks each live node that is not in `done` to count its flows to a local endpoint, or to `reset` them. Adds nodes
    /// without flows to `done`. Returns whether no flows are left, here or elsewhere.
    async fn poll_flows(&self, id: &Id, reset: bool, done: &mut BTreeSet<NodeId>) -> bool {
        let (request, contacts) = {
            let state = self.shared.lock();
            let Some(endpoint) = state.node.tables.get_endpoint(id) else { return true };
            let Some(request) = request(&state, endpoint, reset) else { return false };
            (request, contacts(&state, done))
        };
        let mut is_drained = self.flows_to(id, reset).await == 0;

        let ask = async |(node, exchange, at)| (node, self.shared.ask(&exchange, at, &request).await);
        let calls = contacts.into_iter().map(ask).collect();
        for answer in fan_out(calls, DRAIN_ROUND_TIMEOUT + self.shared.max_request_slack()).await {
            match answer {
                Some((node, Ok(RpcResponse::Flows(0)))) => {
                    done.insert(node);
                }
                _ => is_drained = false,
            }
        }
        is_drained
    }

    /// The number of this host's flows to an endpoint. With `reset`, ends them and returns 0.
    async fn flows_to(&self, id: &Id, reset: bool) -> u64 {
        let (vni, addresses) = {
            let tables = &self.shared.lock().node.tables;
            let Some(endpoint) = tables.get_endpoint(id) else { return 0 };
            let Some(network) = tables.network_of(endpoint) else { return 0 };
            (network.vni, endpoint.addresses.clone())
        };

        let shared = self.shared.clone();
        let count = blocking(move || {
            if reset {
                shared.dataplane.reset_flows(vni, &addresses);
                return Ok(0);
            }
            Ok(shared.dataplane.flows(vni, &addresses))
        });
        count.await.unwrap_or_default()
    }

    /// Handles a peer's [`RpcRequest::Drain`]. The request's entries have already been applied to the tables.
    pub(in crate::daemon) async fn answer(&self, peer: NodeId, id: Id, reset: bool) -> RpcResponse {
        let holder = self.shared.lock().node.remote_nodes.get(&id).copied();
        match holder {
            Some(holder) if holder == peer => RpcResponse::Flows(self.flows_to(&id, reset).await),
            Some(_) => RpcResponse::Refused("that endpoint is on another host".to_owned()),
            // The endpoint is unknown here, or hidden, so this host sends nothing to it.
            None => RpcResponse::Flows(0),
        }
    }
}

/// The drain timeout: `drain` if given, else the service's. Zero for an endpoint without a service.
pub(in crate::daemon) fn drain_timeout(state: &DaemonState, id: &Id, drain: Option<u32>) -> Duration {
    let membership = state.node.tables.get_endpoint(id).and_then(|endpoint| endpoint.service.as_ref());
    let service = membership.and_then(|membership| state.node.tables.get_service(&membership.service));
    let seconds = service.map_or(0, |service| drain.unwrap_or(service.drain));
    Duration::from_secs(seconds.into())
}

/// `None` while writes to the disk fail, since the request carries an entry that may not be stored.
fn request(state: &DaemonState, endpoint: &EndpointRecord, reset: bool) -> Option<RpcRequest> {
    let machine = &state.node.machine;
    if machine.store_failed() {
        return None;
    }
    let network = endpoint.network;
    let id = endpoint.id;
    let entry = machine.replica().entry(&EntryKey::Endpoint(machine.me(), network, id))?.clone();
    Some(RpcRequest::Drain { entries: vec![entry], endpoint: id, reset })
}

/// The other live members but those in `done`, each with its public key and address.
fn contacts(state: &DaemonState, done: &BTreeSet<NodeId>) -> Vec<(NodeId, [u8; 32], SocketAddr)> {
    let machine = &state.node.machine;
    let others = machine.up().into_iter().filter(|id| *id != machine.me() && !done.contains(id));
    others.filter_map(|id| machine.contact(&id).map(|(exchange, at)| (id, exchange, at))).collect()
}
