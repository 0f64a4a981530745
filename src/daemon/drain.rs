//! Drains backends, so that they can be detached without losing a request.
//!
//! First, no live host makes new flows to the endpoint: each host confirms that its data plane
//! knows. Then running flows may end, as long as the drain allows. Each host reports the number of
//! its own flows. At the end, the remaining flows are reset.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::health::set_standing;
use super::state::{Shared, State, locked};
use crate::core::balance::Standing;
use crate::core::cluster::entry::{Key, NodeId};
use crate::core::cluster::rpc::{Request, Response};
use crate::core::tables::{Endpoint, Id};
use crate::host::error::blocking;

/// How often hosts are asked for their remaining flows.
const PACE: Duration = Duration::from_millis(200);
/// How long hosts have to answer the order to reset flows.
const RESET: Duration = Duration::from_secs(2);

/// The drains of this host's backends, and this host's part in the drains of others.
#[derive(Debug)]
pub(super) struct Drains {
    shared: Arc<Shared>,
    /// The drains that other hosts have started here, by endpoint.
    tasks: Mutex<BTreeMap<Id, AbortHandle>>,
}

impl Drains {
    pub(super) fn new(shared: Arc<Shared>) -> Drains {
        Drains { shared, tasks: Mutex::default() }
    }

    /// Marks an endpoint of this host as draining. Returns how long its flows may go on, or
    /// `None` if nothing can be waited for.
    pub(super) fn begin(&self, id: &Id, drain: Option<u32>) -> Option<Duration> {
        let patience = patience(&self.shared.lock(), id, drain);
        if patience.is_zero() {
            return None;
        }
        set_standing(&self.shared, id, Standing::Draining);
        Some(patience)
    }

    /// Notes the task that ends a drain for another host, and stops the endpoint's task before.
    pub(super) fn replace_task(&self, id: Id, task: AbortHandle) {
        let mut tasks = locked(&self.tasks);
        tasks.retain(|_, task| !task.is_finished());
        if let Some(before) = tasks.insert(id, task) {
            before.abort();
        }
    }

    /// Returns when no host has flows to an endpoint any more. Resets the flows when `patience` is over.
    pub(super) async fn finish(&self, id: &Id, patience: Duration) {
        if timeout(patience, self.drained(id)).await.is_err() {
            // Hosts that miss the order reset their flows when the endpoint is gone.
            let _ = timeout(RESET, self.ask_about(id, true, &mut BTreeSet::new())).await;
        }
    }

    /// Returns when no live host has a flow to this endpoint any more. Hosts that know the
    /// endpoint's state and have no flows make no new ones.
    async fn drained(&self, id: &Id) {
        let mut done = BTreeSet::new();
        while !self.ask_about(id, false, &mut done).await {
            sleep(PACE).await;
        }
    }

    /// Asks all live hosts but those in `done` for their flows to an endpoint of this host, or
    /// orders them to end the flows (`reset`). Hosts without flows join `done`. Returns whether no
    /// host has flows, this one included.
    async fn ask_about(&self, id: &Id, reset: bool, done: &mut BTreeSet<NodeId>) -> bool {
        let (request, contacts) = {
            let state = self.shared.lock();
            let Some(endpoint) = state.host.tables.get_endpoint(id) else { return true };
            let Some(request) = request(&state, endpoint, reset) else { return false };
            (request, contacts(&state, done))
        };
        let mut all = self.flows_to(id, reset).await == 0;
        let ask = async |(node, exchange, at)| (node, self.shared.ask(&exchange, at, &request).await);
        for (node, answer) in join_all(contacts.into_iter().map(ask)).await {
            match answer {
                Ok(Response::Flows(0)) => {
                    done.insert(node);
                }
                _ => all = false,
            }
        }
        all
    }

    /// The number of this host's flows to an endpoint. With `reset`, ends them and returns 0.
    async fn flows_to(&self, id: &Id, reset: bool) -> u64 {
        let found = {
            let state = self.shared.lock();
            let endpoint = state.host.tables.get_endpoint(id);
            endpoint.and_then(|e| Some((state.host.tables.network_of(e)?.vni, e.addresses.clone())))
        };
        let Some((vni, addresses)) = found else { return 0 };
        let shared = self.shared.clone();
        let ask_workers = move || {
            if reset {
                shared.dataplane.reset_flows(vni, &addresses);
                return Ok(0);
            }
            Ok(shared.dataplane.flows(vni, &addresses))
        };
        blocking(ask_workers).await.unwrap_or_default()
    }

    /// Answers the request of a host that drains an endpoint. The tables already have the request's
    /// entries.
    pub(super) async fn answer(&self, peer: NodeId, id: Id, reset: bool) -> Response {
        let holder = self.shared.lock().host.remote_nodes.get(&id).copied();
        match holder {
            Some(holder) if holder == peer => Response::Flows(self.flows_to(&id, reset).await),
            Some(_) => Response::Refused("another host holds that endpoint".to_owned()),
            // The endpoint is unknown here, or hidden, so this host sends nothing to it.
            None => Response::Flows(0),
        }
    }
}

/// How long flows to an endpoint may continue: as the user says, or else as the service says.
pub(super) fn patience(state: &State, id: &Id, drain: Option<u32>) -> Duration {
    let backing = state.host.tables.get_endpoint(id).and_then(|e| e.service.as_ref());
    let service = backing.and_then(|b| state.host.tables.get_service(&b.service));
    let seconds = service.map_or(0, |s| drain.unwrap_or(s.drain));
    Duration::from_secs(seconds.into())
}

/// The request to other hosts. `None` while this host cannot store the entry in it.
fn request(state: &State, endpoint: &Endpoint, reset: bool) -> Option<Request> {
    let machine = &state.host.machine;
    if machine.store_failed() {
        return None;
    }
    let (network, id) = (endpoint.network, endpoint.id);
    let entry = machine.replica().entry(&Key::Endpoint(machine.me(), network, id))?.clone();
    Some(Request::Drain { entries: vec![entry], endpoint: id, reset })
}

/// The other live members but those in `done`, each with its public key and address.
fn contacts(state: &State, done: &BTreeSet<NodeId>) -> Vec<(NodeId, [u8; 32], SocketAddr)> {
    let machine = &state.host.machine;
    let others = machine.up().into_iter().filter(|id| *id != machine.me() && !done.contains(id));
    let contact = |id: NodeId| machine.contact(&id).map(|(exchange, at)| (id, exchange, at));
    others.filter_map(contact).collect()
}
