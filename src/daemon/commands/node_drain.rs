//! `vxmesh node drain` and `vxmesh node update`, from any node.
//!
//! The node itself writes that it is drained. The host with the command then polls all hosts for their flows to the
//! node's backends, with one query for all backends. Flows that outlast their service's drain timeout are reset.
//! Direct connections are awaited too, but never reset: the containers stay attached, and can go on serving them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{Id, check_list_lengths};

use crate::api;
use crate::daemon::Control;
use crate::daemon::cluster::verbs::find_node;
use crate::daemon::components::direct_clients::DirectDrain;
use crate::daemon::components::drain::{DRAIN_POLL_INTERVAL, drain_timeout};
use crate::daemon::shared::fan_out::fan_out;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

/// How long gossip may take to bring a node's new availability. A lost datagram is made up for by the next sync.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(15);
const AVAILABILITY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long hosts have to answer a round of queries, and to reset their flows after the last drain timeout.
const NODE_DRAIN_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A backend of the node that is being drained.
struct DrainedBackend {
    name: String,
    /// When its flows are reset.
    deadline: Instant,
}

/// What the polls of a node's drain have found so far.
#[derive(Default)]
struct NodeDrainProgress {
    /// The backends to which each host may still have flows.
    busy_by_host: BTreeMap<NodeId, Vec<Id>>,
    /// The names of the backends whose flows had to be reset.
    reset: BTreeSet<String>,
    /// Why a host's last poll has failed.
    errors: BTreeMap<NodeId, String>,
}

impl Control {
    /// Drains a node, or makes it active again, without waiting for flows.
    pub(in crate::daemon) fn update_node(&self, reference: &str, update: &api::NodeUpdate) -> Result<api::Node, Error> {
        if let Some(drained) = update.drained {
            self.set_availability(reference, drained)?;
        }
        self.node(reference)
    }

    /// Drains the node that `reference` names: its service backends get no new flows, and this waits until no host has
    /// flows to them. Flows that outlast their backend's drain timeout are reset. Hosts that have not confirmed the end
    /// of their flows soon after the last timeout are reported as `missing`.
    pub(in crate::daemon) async fn drain_node(
        self: Arc<Self>,
        reference: String,
        request: api::NodeDrain,
    ) -> Result<api::DrainedNodeDetails, Error> {
        let control = self.clone();
        let drained = true;
        let node = blocking(move || control.set_availability(&reference, drained)).await?;
        let began = Instant::now();
        let backends = self.backends_at(node, request.drain);

        let progress = self.wait_for_flows_to_end(node, &backends).await?;

        let deadlines = backends.iter().map(|(id, backend)| (*id, backend.deadline)).into_map();
        let mut direct = DirectDrain::begin(&self.shared, node, deadlines, began).await;
        while !direct.poll().await {
            self.check_still_drained(node)?;
            sleep(DRAIN_POLL_INTERVAL).await;
        }
        Ok(api::DrainedNodeDetails {
            node: self.drain_report(node, backends.len(), progress),
            direct: direct.remaining(),
        })
    }

    /// Polls the hosts until none has flows to the `backends` of the drained `node`, or until they have had time to
    /// answer after the last backend's deadline.
    async fn wait_for_flows_to_end(
        self: &Arc<Self>,
        node: NodeId,
        backends: &BTreeMap<Id, DrainedBackend>,
    ) -> Result<NodeDrainProgress, Error> {
        let last_deadline = backends.values().map(|backend| backend.deadline).max().unwrap_or_else(Instant::now);

        // Until it answers, each host that is up may have flows to every backend.
        let mut progress = NodeDrainProgress::default();
        if !backends.is_empty() {
            let machine = &self.lock().node.machine;
            for host in machine.up().into_iter().chain([machine.me()]) {
                progress.busy_by_host.insert(host, backends.keys().copied().collect());
            }
        }

        while !progress.busy_by_host.is_empty() && Instant::now() < last_deadline + NODE_DRAIN_ANSWER_TIMEOUT {
            self.poll_hosts(backends, &mut progress).await;
            self.forget_finished_hosts(&mut progress.busy_by_host);
            self.check_still_drained(node)?;
            if !progress.busy_by_host.is_empty() {
                sleep(DRAIN_POLL_INTERVAL).await;
            }
        }
        Ok(progress)
    }

    /// The outcome of a drain. A host that may still have flows is `missing`.
    fn drain_report(&self, node: NodeId, backend_count: usize, progress: NodeDrainProgress) -> api::DrainedNode {
        let NodeDrainProgress { busy_by_host, reset, mut errors } = progress;
        let machine = &self.lock().node.machine;
        let missing = busy_by_host.into_keys().map(|host| api::MissingNode {
            node_name: machine.name_of(&host),
            reason: errors
                .remove(&host)
                .unwrap_or_else(|| "it did not confirm that its connections have closed".to_owned()),
        });
        api::DrainedNode {
            name: machine.name_of(&node),
            backends: backend_count,
            reset: reset.into_iter().collect(),
            missing: missing.collect(),
        }
    }

    /// Polls the hosts once during a node's drain, and records their answers in `progress`. Each host reports the
    /// `backends` to which it still has flows, the *busy* ones. If a backend's deadline has passed, the host aborts
    /// those flows.
    async fn poll_hosts(self: &Arc<Self>, backends: &BTreeMap<Id, DrainedBackend>, progress: &mut NodeDrainProgress) {
        let now = Instant::now();
        let overdue = backends.iter().filter(|(_, backend)| backend.deadline <= now);
        let overdue: Vec<Id> = overdue.map(|(id, _)| *id).collect();
        debug_assert!(overdue.is_sorted(), "it is searched by bisection");

        let hosts: Vec<NodeId> = progress.busy_by_host.keys().copied().collect();
        let polls = progress
            .busy_by_host
            .iter()
            .map(|(host, ids)| self.poll_host(*host, ids.clone(), overdue.clone()))
            .collect();
        let answers = fan_out(polls, NODE_DRAIN_ANSWER_TIMEOUT + self.max_request_slack()).await;

        for (host, answer) in hosts.into_iter().zip(answers) {
            match answer {
                Some(Ok(busy)) => {
                    // A backend that was both busy and overdue counts as reset.
                    let was_reset = busy.iter().filter(|id| overdue.binary_search(id).is_ok());
                    progress.reset.extend(was_reset.filter_map(|id| Some(backends.get(id)?.name.clone())));
                    progress.busy_by_host.insert(host, busy);
                    progress.errors.remove(&host);
                }
                Some(Err(why)) => {
                    progress.errors.insert(host, why.to_string());
                }
                // The host has not answered in time, and is asked again in the next poll.
                None => {}
            }
        }
    }

    /// Forgets the hosts that have no flows left, or have gone down.
    fn forget_finished_hosts(&self, open: &mut BTreeMap<NodeId, Vec<Id>>) {
        let node = &self.lock().node;
        open.retain(|id, busy| !busy.is_empty() && (*id == node.machine.me() || node.machine.is_up(id)));
    }

    fn check_still_drained(&self, drained: NodeId) -> Result<(), Error> {
        let node = &self.lock().node;
        if !node.is_drained(drained) {
            return Err(Error::conflict(format!(
                "host {} was reactivated or removed while it was being drained: see `vxmesh node ls`",
                node.machine.name_of(&drained)
            )));
        }
        Ok(())
    }

    fn backends_at(&self, node: NodeId, drain: Option<u32>) -> BTreeMap<Id, DrainedBackend> {
        let state = self.lock();
        let now = Instant::now();

        let mut backends = BTreeMap::new();
        for (_, _, id, body) in state.node.machine.endpoints_at(node) {
            if body.service.is_some() {
                let deadline = now + drain_timeout(&state, &id, drain);
                backends.insert(id, DrainedBackend { name: body.name.clone(), deadline });
            }
        }
        backends
    }

    async fn poll_host(self: &Arc<Self>, host: NodeId, backends: Vec<Id>, reset: Vec<Id>) -> Result<Vec<Id>, Error> {
        let is_here = self.lock().node.machine.me() == host;
        if !is_here {
            return self.query_peer(&host, &PeerQuery::BusyBackends { backends, reset }).await;
        }
        let control = self.clone();
        blocking(move || control.busy_backends(&backends, &reset)).await
    }

    /// Those `backends` to which this host has flows, or may still open some. Resets the flows to those in `reset`, if
    /// their node is drained. Waits for the workers.
    pub(in crate::daemon) fn busy_backends(&self, backends: &[Id], reset: &[Id]) -> Result<Vec<Id>, Error> {
        check_list_lengths([("backends", backends.len().max(reset.len()))])?;

        let mut busy = Vec::new();
        for id in backends {
            let (vni, addresses, is_drained) = {
                let tables = &self.lock().node.tables;
                // This host sends nothing to an endpoint that it does not know.
                let Some(endpoint) = tables.get_endpoint(id) else { continue };
                let Some(network) = tables.network_of(endpoint) else { continue };
                (network.vni, endpoint.addresses.clone(), tables.is_drained(endpoint))
            };

            if !is_drained {
                // This host has not heard of the drain yet, and may still open flows.
                busy.push(*id);
            } else if self.dataplane.flows(vni, &addresses) > 0 {
                busy.push(*id);
                if reset.contains(id) {
                    self.dataplane.reset_flows(vni, &addresses);
                }
            }
        }
        Ok(busy)
    }

    /// Drains this host, or makes it active again. Waits for the disk.
    pub(in crate::daemon) fn set_drained(&self, drained: bool) -> Result<(), Error> {
        let was_drained = self.change(|state| {
            let was_drained = state.node.is_drained(state.node.machine.me());
            state.node.set_drained(self.now(), drained)?;
            Ok(was_drained)
        })?;
        // Ports with `mode=host` are closed, or open, when the command returns.
        self.edge.reconcile();
        if was_drained != drained {
            tracing::info!("{}", if drained { "node drained" } else { "node active again" });
        }
        Ok(())
    }

    /// Drains a node, or makes it active again, and returns its id. Another node is asked to do so itself. Blocks until
    /// this host has heard of the change.
    fn set_availability(&self, reference: &str, drained: bool) -> Result<NodeId, Error> {
        let (node, is_here) = {
            let state = self.lock();
            let node = find_node(&state, reference)?;
            (node, node == state.node.machine.me())
        };

        match is_here {
            true => self.set_drained(drained)?,
            false => self.runtime.block_on(self.query_peer::<()>(&node, &PeerQuery::SetDrained { drained }))?,
        }

        let deadline = Instant::now() + AVAILABILITY_TIMEOUT;
        while self.lock().node.is_drained(node) != drained {
            if Instant::now() >= deadline {
                return Err(Error::Failed(format!(
                    "host {reference} changed its availability, but this host has not received the update yet: check \
                     `vxmesh status` and try again"
                )));
            }
            std::thread::sleep(AVAILABILITY_POLL_INTERVAL);
        }
        Ok(node)
    }
}
