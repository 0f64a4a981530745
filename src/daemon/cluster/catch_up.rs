//! Looks up networks and services by name, with anti-entropy on demand. An unknown network may be new on another host,
//! and a service may have changed there. This host therefore syncs with others before it reports that there is none,
//! and before it changes a service.

use std::time::Duration;

use tokio::task::JoinSet;
use vxmesh_controlplane::cluster::entry::{IpamResource, NodeId};
use vxmesh_controlplane::cluster::rpc::{RpcRequest, RpcResponse};
use vxmesh_controlplane::cluster::state::{ClusterState, DemandSync, DemandSyncStep};
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::{Id, NetworkRecord, Refusal, ServiceRecord};

use crate::daemon::Control;
use crate::daemon::shared::fan_out::fan_out;
use crate::daemon::shared::state::{DaemonState, DaemonStateGuard};
use crate::host::error::Error;

/// The most members that are asked. In larger clusters, gossip has reached most members before a
/// user types the next command there.
const CATCH_UP_FAN_OUT: usize = 32;
/// How long to wait for answers: a busy host may give a daemon no CPU time for a second. Members that do not answer at
/// all are soon declared down, and are then not asked.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers, each with its sync.
type CatchUpResponses = JoinSet<(DemandSync, Option<RpcResponse>)>;

impl Control {
    /// Finds a network by name, id or prefix of an id. Returns also the lock under which it was
    /// found. If the network is unknown, this host first compares tables with others, for a few
    /// seconds at most.
    pub(in crate::daemon) fn find_network(
        &self,
        reference: &str,
    ) -> Result<(DaemonStateGuard<'_>, NetworkRecord), Error> {
        let state = self.lock_caught_up(|state| is_known(state, reference));
        let network = state.node.tables.network(reference)?.clone();
        Ok((state, network))
    }

    /// Finds a service by name or id, and returns also the lock under which it was found. This host first compares
    /// tables with others if the service is unknown, or not known to be on the network `on`.
    pub(in crate::daemon) fn find_service(
        &self,
        reference: &str,
        on: Option<&Id>,
    ) -> Result<(DaemonStateGuard<'_>, ServiceRecord), Error> {
        let state = self.lock_caught_up(|state| match state.node.tables.service(reference) {
            Ok(service) => on.is_none_or(|network| service.is_on(network)),
            Err(refusal) => !matches!(refusal, Refusal::NotFound(_)),
        });
        let service = state.node.tables.service(reference)?.clone();
        Ok((state, service))
    }

    /// Finds a service's id, after comparing tables with others. A change must start from the
    /// latest record, or it would undo another host's change.
    pub(in crate::daemon) fn latest_service(&self, reference: &str) -> Result<Id, Error> {
        let state = self.lock_caught_up(|_| false);
        Ok(state.node.tables.service(reference)?.id)
    }

    /// Locks the state. If `known` is false, compares tables with other hosts first.
    pub(in crate::daemon) fn lock_caught_up(&self, known: impl Fn(&DaemonState) -> bool) -> DaemonStateGuard<'_> {
        let state = self.lock();
        if known(&state) {
            return state;
        }
        drop(state);
        self.runtime.block_on(async {
            // After the timeout, go on with what has arrived.
            let _ = tokio::time::timeout(CATCH_UP_TIMEOUT + self.max_request_slack(), self.catch_up(known)).await;
        });
        self.lock()
    }

    /// Compares tables with others until `known` is true, or no host has anything new.
    async fn catch_up(&self, known: impl Fn(&DaemonState) -> bool) {
        let mut answers = CatchUpResponses::new();
        for node in self.whom_to_ask() {
            let sync = DemandSync::new(node);
            let request = sync.request(&self.lock().node.machine);
            self.ask_for_answers(&mut answers, sync, request);
        }
        while let Some(answer) = answers.join_next().await {
            let Ok((mut sync, Some(response))) = answer else { continue };
            let step = self.with_machine(|machine, now| sync.on_response(machine, now, response));
            if let DemandSyncStep::Ask(request) = step {
                self.ask_for_answers(&mut answers, sync, request);
            }
            if known(&self.lock()) {
                return;
            }
        }
    }

    /// The members to ask, beginning with the next higher id than this host's. In a large cluster,
    /// each host therefore asks others. A host that has just joined does not know yet who is up, but for its admitter.
    fn whom_to_ask(&self) -> Vec<NodeId> {
        let state = self.lock();
        let machine = &state.node.machine;
        let me = machine.me();
        let now = self.now();
        let mut others: Vec<NodeId> = machine.replica().others().collect();
        others.retain(|id| machine.is_visible(now, id));
        let first = others.partition_point(|id| *id < me);
        others.rotate_left(first);
        if machine.counters().syncs == 0 {
            let admitter = machine.replica().admission(me).nth(1);
            others.order_by_key(|id| Some(*id) != admitter);
        }
        others.truncate(CATCH_UP_FAN_OUT);
        others
    }

    fn ask_for_answers(&self, answers: &mut CatchUpResponses, sync: DemandSync, request: RpcRequest) {
        let state = self.lock();
        let Some((exchange, at)) = state.node.machine.contact(&sync.node) else { return };
        // This host must not send entries that it could not store.
        if state.node.machine.store_failed() {
            return;
        }
        drop(state);
        let shared = self.shared.clone();
        answers.spawn(async move { (sync, shared.ask(&exchange, at, &request).await.ok()) });
    }

    /// Syncs with all reachable members at once after a change of firewall rules, and blocks until they confirm or time
    /// out. Gossip would take a moment, and the user's next step may be to start a container on another host. Returns
    /// warnings for the user that name the members on which the old rules may still apply.
    pub(in crate::daemon) fn spread_rules(&self) -> Vec<String> {
        let (asked, away): (Vec<NodeId>, Vec<NodeId>) = {
            let machine = &self.lock().node.machine;
            machine.replica().others().partition(|node| machine.is_visible(self.now(), node))
        };

        let syncs = asked.iter().map(|node| self.is_sync_confirmed(*node)).collect();
        let results = self.runtime.block_on(fan_out(syncs, CATCH_UP_TIMEOUT + self.max_request_slack()));
        // There is one result for each member in `asked`, in the same order. It is `None` after a timeout.
        let unconfirmed = asked.iter().zip(results).filter(|(_, result)| *result != Some(true));
        let unconfirmed: Vec<NodeId> = unconfirmed.map(|(node, _)| *node).collect();

        let machine = &self.lock().node.machine;
        let mut notes = Vec::new();
        if !away.is_empty() {
            notes.push(format!(
                "the change will not take effect on {} until contact is restored",
                sorted_names(machine, &away)
            ));
        }
        if !unconfirmed.is_empty() {
            notes.push(format!(
                "the change was not confirmed by {}, where the old rules may still apply: check `vxmesh status` on \
                 this host and on each host listed",
                sorted_names(machine, &unconfirmed)
            ));
        }
        notes
    }

    async fn is_sync_confirmed(&self, node: NodeId) -> bool {
        let mut sync = DemandSync::new(node);
        let Some((exchange, at)) = self.lock().node.machine.contact(&node) else { return false };
        let mut request = sync.request(&self.lock().node.machine);
        while let Ok(response) = self.ask(&exchange, at, &request).await {
            match self.with_machine(|machine, now| sync.on_response(machine, now, response)) {
                DemandSyncStep::Ask(next) => request = next,
                DemandSyncStep::Confirmed => return true,
                DemandSyncStep::Unconfirmed => break,
            }
        }
        false
    }
}

/// Whether a network is known, with the owners of its addresses, which have entries of their own.
/// An ambiguous reference counts as known.
fn is_known(state: &DaemonState, reference: &str) -> bool {
    let network = match state.node.tables.network(reference) {
        Ok(network) => network,
        Err(refusal) => return !matches!(refusal, Refusal::NotFound(_)),
    };
    let machine = &state.node.machine;
    let mut pools = (0..network.pools.len()).map(|index| IpamResource::Pool(network.id, index as u8));
    pools.all(|pool| machine.owned_ranges(pool).next().is_some())
}

fn sorted_names(machine: &ClusterState, nodes: &[NodeId]) -> String {
    let mut names: Vec<String> = nodes.iter().map(|node| machine.name_of(node)).collect();
    names.sort_unstable();
    names.join(", ")
}
