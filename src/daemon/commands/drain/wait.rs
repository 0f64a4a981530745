//! Waits for the clients of drained endpoints.
//!
//! Flows through a virtual IP or a published port are tracked on the clients' hosts, so the host with the command polls
//! all hosts for them, with one query for all endpoints. Then it waits for the readers of Docker's API to follow, and
//! for the direct connections, which the endpoints' own hosts count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{Id, check_list_lengths};
use vxmesh_datapath::core::release::Release;

use crate::api;
use crate::api::drain::ReaderState;
use crate::daemon::Control;
use crate::daemon::components::direct_clients::DirectDrain;
use crate::daemon::components::drain::DRAIN_POLL_INTERVAL;
use crate::daemon::shared::fan_out::fan_out;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

/// How long gossip may take to bring the news of a drain. A lost datagram is made up for by the next sync.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(15);
const GOSSIP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long hosts have to answer a round of queries, and to reset their flows after the last drain timeout.
const DRAIN_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Even with a timeout of 0, hosts have this long to hear of the drain. Until then, they count as busy.
const MIN_FLOW_WAIT: Duration = Duration::from_secs(1);
const DEFAULT_CONTAINER_DRAIN_SECONDS: u32 = 10;

/// Fails if the wait has lost its point.
pub(super) type DrainCheck<'a> = &'a (dyn Fn() -> Result<(), Error> + Sync);

pub(super) struct DrainedEndpoint {
    pub(super) name: String,
    pub(super) node: NodeId,
    /// When the wait for its clients ends.
    pub(super) deadline: Instant,
    /// Whether its flows through a virtual IP or a published port are reset then.
    pub(super) is_reset_when_overdue: bool,
}

pub(super) struct ClientWait {
    pub(super) endpoints: BTreeMap<Id, DrainedEndpoint>,
    /// When they were drained.
    pub(super) began: Instant,
    /// The hosts that obey the drain.
    pub(super) hosts: BTreeSet<NodeId>,
    /// The endpoints that readers will stop using.
    pub(super) replaced_for_readers: Vec<Id>,
}

/// What was left at the end of a wait.
#[derive(Default)]
pub(super) struct RemainingClients {
    /// The names of the endpoints whose flows had to be reset.
    pub(super) reset: BTreeSet<String>,
    /// The names of those whose flows have outlasted the wait, and go on.
    pub(super) busy: BTreeSet<String>,
    pub(super) direct: Vec<api::DirectConnections>,
    pub(super) missing: Vec<api::MissingNode>,
    /// The names of the hosts with a reader that may still use the endpoints.
    pub(super) late_readers: Vec<String>,
}

/// What the polls have found so far.
#[derive(Default)]
struct DrainProgress {
    /// The endpoints to which each host may still have flows.
    busy_by_host: BTreeMap<NodeId, Vec<Id>>,
    /// The hosts that may have a reader which still uses the endpoints.
    hosts_with_readers: BTreeSet<NodeId>,
    /// The endpoints of the readers that no longer do.
    readers_moved_on: BTreeSet<Id>,
    /// Why a host's last poll has failed.
    errors: BTreeMap<NodeId, String>,
    remaining: RemainingClients,
}

/// The drain timeout of a container where no service's applies.
pub(super) fn container_timeout(seconds: Option<u32>) -> Duration {
    Duration::from_secs(seconds.unwrap_or(DEFAULT_CONTAINER_DRAIN_SECONDS).into())
}

/// Waits until this host has heard of a drain, or of its end. `find_late` names a host or a container, with its kind,
/// whose news is still missing.
pub(super) async fn wait_for_gossip(find_late: impl Fn() -> Option<String>) -> Result<(), Error> {
    let deadline = Instant::now() + GOSSIP_TIMEOUT;
    while let Some(late) = find_late() {
        if Instant::now() >= deadline {
            return Err(Error::Failed(format!(
                "{late} changed its availability, but this host has not received the update yet: check \
                 `vxmesh status` and try again"
            )));
        }
        sleep(GOSSIP_POLL_INTERVAL).await;
    }
    Ok(())
}

impl ClientWait {
    fn last_deadline(&self) -> Instant {
        self.endpoints.values().map(|endpoint| endpoint.deadline).max().unwrap_or(self.began)
    }
}

impl Control {
    /// Waits until the drained endpoints have no request under way, or their deadlines have passed. Hosts that have not
    /// confirmed the end of their flows soon after the last deadline are `missing`.
    pub(super) async fn wait_for_clients(
        self: &Arc<Self>,
        wait: &ClientWait,
        check: DrainCheck<'_>,
    ) -> Result<RemainingClients, Error> {
        let mut progress = DrainProgress::default();
        if !wait.endpoints.is_empty() {
            self.wait_for_flows(wait, &mut progress, check).await?;
            self.wait_for_direct_clients(wait, &mut progress, check).await?;
        }

        let DrainProgress { busy_by_host, hosts_with_readers, mut errors, remaining, .. } = progress;
        for host in busy_by_host.into_keys() {
            errors.entry(host).or_insert_with(|| "it did not confirm that its connections have closed".to_owned());
        }
        let machine = &self.lock().node.machine;
        let missing = errors.into_iter().filter(|(host, _)| *host == machine.me() || machine.is_up(host));
        let missing = missing.map(|(host, reason)| api::MissingNode { node_name: machine.name_of(&host), reason });
        let late_readers = hosts_with_readers.iter().map(|host| machine.name_of(host)).collect();
        Ok(RemainingClients { missing: missing.collect(), late_readers, ..remaining })
    }

    /// Polls the hosts until none has flows to the endpoints, or until they have had time to answer after the last
    /// deadline.
    async fn wait_for_flows(
        self: &Arc<Self>,
        wait: &ClientWait,
        progress: &mut DrainProgress,
        check: DrainCheck<'_>,
    ) -> Result<(), Error> {
        // Until it answers, each host may have flows to every endpoint.
        let all: Vec<Id> = wait.endpoints.keys().copied().collect();
        progress.busy_by_host = wait.hosts.iter().map(|host| (*host, all.clone())).into_map();

        while !progress.busy_by_host.is_empty() && Instant::now() < wait.last_deadline() + DRAIN_ANSWER_TIMEOUT {
            self.poll_flows(wait, progress).await;
            let live = self.live_hosts();
            progress.busy_by_host.retain(|host, busy| !busy.is_empty() && live.contains(host));
            check()?;
            if !progress.busy_by_host.is_empty() {
                sleep(DRAIN_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Asks each host once to which endpoints it still has flows. If such a *busy* endpoint is overdue, the host resets
    /// those flows, or they are given up on.
    async fn poll_flows(self: &Arc<Self>, wait: &ClientWait, progress: &mut DrainProgress) {
        let now = Instant::now();
        let overdue = wait.endpoints.iter().filter(|(_, endpoint)| endpoint.deadline <= now).into_map();
        let to_reset: Vec<Id> = overdue.iter().filter(|(_, it)| it.is_reset_when_overdue).map(|(id, _)| **id).collect();
        let may_give_up = now >= wait.began + MIN_FLOW_WAIT;

        let hosts: Vec<NodeId> = progress.busy_by_host.keys().copied().collect();
        let polls =
            progress.busy_by_host.iter().map(|(host, ids)| self.poll_host(*host, ids.clone(), to_reset.clone()));
        let answers = fan_out(polls.collect(), DRAIN_ANSWER_TIMEOUT + self.max_request_slack()).await;

        for (host, answer) in hosts.into_iter().zip(answers) {
            match answer {
                Some(Ok(mut busy)) => {
                    busy.retain(|id| match overdue.get(id) {
                        Some(endpoint) if endpoint.is_reset_when_overdue => {
                            progress.remaining.reset.insert(endpoint.name.clone());
                            true
                        }
                        Some(endpoint) if may_give_up => {
                            progress.remaining.busy.insert(endpoint.name.clone());
                            false
                        }
                        _ => true,
                    });
                    progress.busy_by_host.insert(host, busy);
                    progress.errors.remove(&host);
                }
                Some(Err(why)) => _ = progress.errors.insert(host, why.to_string()),
                // The host has not answered in time, and is asked again in the next poll.
                None => {}
            }
        }
    }

    async fn poll_host(self: &Arc<Self>, host: NodeId, backends: Vec<Id>, reset: Vec<Id>) -> Result<Vec<Id>, Error> {
        if !self.is_own_node(host) {
            return self.query_peer(&host, &PeerQuery::BusyBackends { backends, reset }).await;
        }
        let control = self.clone();
        blocking(move || control.busy_backends(&backends, &reset)).await
    }

    /// Waits until the readers have stopped using the endpoints, and then for the connections at their TAPs. A reader
    /// is awaited even if it has no connection, since its next request would open one.
    async fn wait_for_direct_clients(
        self: &Arc<Self>,
        wait: &ClientWait,
        progress: &mut DrainProgress,
        check: DrainCheck<'_>,
    ) -> Result<(), Error> {
        let mut deadlines_by_node: BTreeMap<NodeId, BTreeMap<Id, Instant>> = BTreeMap::new();
        for (id, endpoint) in &wait.endpoints {
            deadlines_by_node.entry(endpoint.node).or_default().insert(*id, endpoint.deadline);
        }
        let mut drains = Vec::new();
        for (node, deadlines) in deadlines_by_node {
            drains.push(DirectDrain::begin(&self.shared, node, deadlines, wait.began).await);
        }

        progress.hosts_with_readers = wait.hosts.iter().copied().filter(|host| self.has_rotation(host)).into_set();
        loop {
            self.poll_readers(wait, progress).await;
            let mut is_over = progress.hosts_with_readers.is_empty() || Instant::now() >= wait.last_deadline();
            for drain in &mut drains {
                drain.skip_idle_of(&progress.readers_moved_on);
                is_over &= drain.poll().await;
            }
            if is_over {
                break;
            }
            check()?;
            sleep(DRAIN_POLL_INTERVAL).await;
        }

        progress.errors.extend(drains.iter().filter_map(DirectDrain::failure));
        progress.remaining.direct = drains.into_iter().flat_map(DirectDrain::remaining).collect();
        Ok(())
    }

    /// Asks the hosts whose readers may still use the endpoints. A host that fails is asked again in the next poll.
    async fn poll_readers(&self, wait: &ClientWait, progress: &mut DrainProgress) {
        let live = self.live_hosts();
        progress.hosts_with_readers.retain(|host| live.contains(host));

        let hosts: Vec<NodeId> = progress.hosts_with_readers.iter().copied().collect();
        let polls = hosts.iter().map(|host| self.readers_of(*host, wait.replaced_for_readers.clone())).collect();
        let answers = self.query_cluster(polls).await;
        for (host, readers) in hosts.iter().zip(answers) {
            let Ok(readers) = readers else { continue };
            if readers.iter().all(|reader| reader.has_moved_on) {
                progress.hosts_with_readers.remove(host);
            }
            let moved_on = readers.into_iter().filter(|reader| reader.has_moved_on);
            progress.readers_moved_on.extend(moved_on.flat_map(|reader| reader.endpoints));
        }
    }

    async fn readers_of(&self, host: NodeId, replaced: Vec<Id>) -> Result<Vec<ReaderState>, Error> {
        match self.is_own_node(host) {
            true => self.readers_here(replaced).await,
            false => self.query_peer(&host, &PeerQuery::ReaderStates { replaced }).await,
        }
    }

    pub(super) fn is_own_node(&self, host: NodeId) -> bool {
        self.lock().node.machine.me() == host
    }

    /// Whether a host's release knows more of drains than those of a service's backends.
    pub(super) fn has_rotation(&self, host: &NodeId) -> bool {
        self.lock().node.machine.release_of(host) >= Release::WITH_ROTATION
    }

    /// Those `backends` to which this host has flows, or may still open some. Resets the flows to those in `reset`, if
    /// their node is drained. Waits for the workers.
    pub(in crate::daemon) fn busy_backends(&self, backends: &[Id], reset: &[Id]) -> Result<Vec<Id>, Error> {
        check_list_lengths([("backends", backends.len().max(reset.len()))])?;

        let mut busy = Vec::new();
        for id in backends {
            let (vni, addresses, is_active, may_reset) = {
                let tables = &self.lock().node.tables;
                // This host sends nothing to an endpoint that it does not know.
                let Some(endpoint) = tables.get_endpoint(id) else { continue };
                let Some(network) = tables.network_of(endpoint) else { continue };
                let may_reset = reset.contains(id) && tables.is_on_drained_host(endpoint);
                (network.vni, endpoint.addresses.clone(), tables.takes_new_clients(endpoint), may_reset)
            };

            if is_active {
                // This host has not heard of the drain yet, and may still open flows.
                busy.push(*id);
            } else if self.dataplane.flows(vni, &addresses) > 0 {
                busy.push(*id);
                if may_reset {
                    self.dataplane.reset_flows(vni, &addresses);
                }
            }
        }
        Ok(busy)
    }
}
