//! Lists this host's containers for the readers on other hosts, and tells those hosts when their list has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blake2::{Blake2s256, Digest};
use tokio::time::sleep;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::{CollectBTree, OrderBy};
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::Id;

use super::peers::POLL_INTERVAL;
use crate::api::container_list::{
    ContainerAnswer, ContainerList, ContainerQuery, MAX_CONTAINER_LIST_SIZE, SharedContainer,
};
use crate::daemon::Control;
use crate::engine::docker::containers::inspect::SERVICE_ID_LABEL;
use crate::engine::docker::containers::summary::ContainerSummary;
use crate::engine::docker::state::DockerDriver;

/// A host that has not asked for so long has no reader any more.
const SUBSCRIBER_LIFETIME: Duration = POLL_INTERVAL.saturating_mul(3);
/// After these, the subscriber learns of the change by its next poll.
const ANNOUNCEMENT_ATTEMPTS: usize = 4;
const ANNOUNCEMENT_RETRY_PAUSE: Duration = Duration::from_millis(400);

/// The hosts that have asked lately, and have not been told of a change since.
#[derive(Default)]
pub(super) struct Subscribers(BTreeMap<NodeId, Subscriber>);

struct Subscriber {
    networks: BTreeSet<Id>,
    /// Of the list that it has got. `None` if this host was not ready.
    digest: Option<u64>,
    asked_at: Instant,
}

impl Subscribers {
    pub(super) fn answer(&mut self, docker: &DockerDriver, peer: NodeId, query: ContainerQuery) -> ContainerAnswer {
        // The entry of the peer's endpoint may still be on its way. A list without that network would look complete.
        let ContainerQuery { networks, known } = query;
        if !docker.control.read_node(|node, _| networks.is_subset(&networks_of(node, &peer))) {
            return ContainerAnswer::NotReady;
        }

        let list = shared_list(docker, &networks);
        let digest = list.as_ref().map(|list| list.digest);
        self.0.insert(peer, Subscriber { networks, digest, asked_at: Instant::now() });
        match list {
            Some(_) if digest == known => ContainerAnswer::Unchanged,
            Some(list) => ContainerAnswer::Listed(list),
            None => ContainerAnswer::NotReady,
        }
    }

    /// Tells each host whose list is outdated, once. It then asks again.
    pub(super) fn announce_changes(&mut self, docker: &DockerDriver) {
        self.0.retain(|_, subscriber| subscriber.asked_at.elapsed() < SUBSCRIBER_LIFETIME);

        let asked_about = self.0.values().map(|subscriber| subscriber.networks.clone()).into_set();
        let digests: BTreeMap<&BTreeSet<Id>, Option<u64>> =
            asked_about.iter().map(|networks| (networks, shared_list(docker, networks).map(|it| it.digest))).into_map();
        for (peer, _) in
            self.0.extract_if(.., |_, subscriber| digests.get(&subscriber.networks) != Some(&subscriber.digest))
        {
            tokio::spawn(announce(docker.control.clone(), peer));
        }
    }
}

async fn announce(control: Arc<Control>, peer: NodeId) {
    for _ in 0..ANNOUNCEMENT_ATTEMPTS {
        match control.announce_changed_containers(&peer).await {
            Ok(()) => return,
            Err(e) => tracing::debug!("cannot announce a change of this host's containers: {e}"),
        }
        sleep(ANNOUNCEMENT_RETRY_PAUSE).await;
    }
}

fn networks_of(node: &NodeState, peer: &NodeId) -> BTreeSet<Id> {
    node.machine.endpoints().filter(|(host, ..)| host == peer).map(|(_, network, ..)| network).into_set()
}

/// This host's running containers on `networks`. `None` until dockerd has described them.
fn shared_list(docker: &DockerDriver, networks: &BTreeSet<Id>) -> Option<ContainerList> {
    let endpoints = docker.control.read_node(|node, _| {
        let on_networks = node.tables.endpoints_here().filter(|endpoint| networks.contains(&endpoint.network));
        on_networks.map(|it| it.id).filter(|id| node.attachments.get(id).is_some_and(|it| it.engine)).into_set()
    });
    // A host whose dockerd is stopped may have other endpoints there, such as VMs, and nothing to tell.
    let is_ready = endpoints.is_empty() || docker.containers().has_caught_up_once();
    let summaries = is_ready.then(|| docker.containers().summaries())?;
    Some(list_with_endpoints(&summaries, &endpoints))
}

/// The running containers that use one of `endpoints`, without Swarm's tasks. If not all fit, the largest are left out,
/// so that one container with huge labels cannot cost the others their routes.
pub(super) fn list_with_endpoints(all: &[Arc<ContainerSummary>], endpoints: &BTreeSet<Id>) -> ContainerList {
    let mut encoded = Vec::new();
    for container in all {
        let used: Vec<Id> = container.network_owner(all).endpoints().filter(|id| endpoints.contains(id)).collect();
        let details = &container.details;
        if !used.is_empty() && details.is_running() && !details.labels.contains_key(SERVICE_ID_LABEL) {
            let shared = SharedContainer { details: (**details).clone(), endpoints: used };
            // Texts, numbers and maps with texts as keys cannot fail.
            encoded.push((serde_json::to_vec(&shared).unwrap_or_default(), shared));
        }
    }
    encoded.order_by_key(|(json, _)| json.len());

    let mut list = ContainerList { digest: 0, containers: Vec::new(), left_out: 0 };
    let mut hash = Blake2s256::new();
    let mut size = 0;
    for (json, container) in encoded {
        size += json.len() + ",".len();
        hash.update(&json);
        if size <= MAX_CONTAINER_LIST_SIZE {
            list.containers.push(container);
        } else {
            list.left_out += 1;
        }
    }
    let hash: [u8; 32] = hash.finalize().into();
    list.digest = u64::from_be_bytes(std::array::from_fn(|at| hash[at]));
    list
}
