//! The lists of the other hosts on the readers' networks: when to ask for one, and which of its containers count.
//!
//! A list stays until a newer one comes. The tables decide whether a container of it is shown, and at which address,
//! so a stale list cannot lead to a container that has taken over the address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::rotation::Rotation;
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::limits::abridge::abridge;

use super::replicas::rotation_for_readers;
use crate::api::container_list::{ContainerAnswer, ContainerDetails, ContainerQuery, MAX_CONTAINER_LIST_SIZE};
use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, codes};

/// Hosts announce their changes, so this only makes up for a lost announcement, and keeps this host known as an asker.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How long a reader waits for a host that is up but gives no list. After that, the host is a problem.
pub(super) const ANSWER_TIME_LIMIT: Duration = Duration::from_secs(15);
/// The pause after a failure is a quarter of the time for which the host has failed, within these bounds.
const MIN_RETRY_PAUSE: Duration = Duration::from_millis(200);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The result of a query for a host's containers.
struct PeerReply {
    host: NodeId,
    /// Those that it was asked about.
    networks: BTreeSet<Id>,
    answer: Result<ContainerAnswer, String>,
}

#[derive(Default)]
pub(super) struct Peers {
    lists: BTreeMap<NodeId, PeerList>,
    queries: JoinSet<PeerReply>,
}

/// A host with an endpoint on a reader's network, as the tables show it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PeerFacts {
    pub(super) name: String,
    /// Changes with each start of its daemon, which forgets who has asked.
    pub(super) start: u64,
    /// The readers' networks on which it has endpoints, unless it is down for them.
    pub(super) networks: BTreeSet<Id>,
}

pub(super) struct PeerList {
    facts: PeerFacts,
    /// Each with its endpoints.
    containers: Vec<(Arc<ContainerDetails>, Vec<Id>)>,
    digest: Option<u64>,
    left_out: usize,
    /// The networks that `containers` cover.
    listed_networks: BTreeSet<Id>,
    ask_at: Instant,
    is_asked: bool,
    /// Since when no query has succeeded, and the last reason.
    failure: Option<(Instant, String)>,
}

/// Another host's container, with its endpoints that are in the tables.
pub(super) struct RemoteContainer {
    pub(super) details: Arc<ContainerDetails>,
    /// The host's name in the tables, so that its list cannot claim another.
    pub(super) host: Arc<str>,
    pub(super) endpoints: Vec<RemoteEndpoint>,
}

pub(super) struct RemoteEndpoint {
    pub(super) id: Id,
    pub(super) network: Id,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) rotation: Rotation,
}

impl Peers {
    /// Follows the hosts that have endpoints on `networks`, and asks those that are due.
    pub(super) fn follow(&mut self, control: &Arc<Control>, networks: &BTreeSet<Id>) {
        if networks.is_empty() {
            return self.lists.clear();
        }
        let hosts = control.read_node(|node, now| hosts_on(node, now, networks));
        self.lists.retain(|id, _| hosts.contains_key(id));

        let now = Instant::now();
        for (id, facts) in hosts {
            let list = self.lists.entry(id).or_insert_with(|| PeerList::new(facts.clone(), now));
            list.update_facts(facts, now);
            if let Some(query) = list.begin_query(now) {
                let control = control.clone();
                let networks = query.networks.clone();
                self.queries.spawn(async move {
                    PeerReply { host: id, networks, answer: control.ask_for_containers(&id, query).await }
                });
            }
        }
    }

    /// Waits for the next reply, and takes it. May be cancelled.
    pub(super) async fn receive(&mut self) {
        let Some(Ok(PeerReply { host, networks, answer })) = self.queries.join_next().await else {
            return std::future::pending().await;
        };
        if let Some(list) = self.lists.get_mut(&host) {
            list.end_query(networks, answer, Instant::now());
        }
    }

    pub(super) fn note_change(&mut self, id: &NodeId) {
        if let Some(list) = self.lists.get_mut(id) {
            list.ask_at = Instant::now();
        }
    }

    /// Whether each host that can list its containers has done so.
    pub(super) fn have_answered(&self) -> bool {
        self.lists.values().all(PeerList::has_answered)
    }

    /// The listed containers that still have an endpoint, on a host that is not down.
    pub(super) fn containers(&self, node: &NodeState) -> Vec<RemoteContainer> {
        let mut found = Vec::new();
        for (host, list) in &self.lists {
            let name: Arc<str> = list.facts.name.as_str().into();
            for (details, ids) in &list.containers {
                let records = ids.iter().filter_map(|id| node.tables.get_endpoint(id));
                let endpoints: Vec<RemoteEndpoint> = records
                    .filter(|it| node.other_node_of(it) == Some(*host) && list.facts.networks.contains(&it.network))
                    .map(|it| RemoteEndpoint {
                        id: it.id,
                        network: it.network,
                        addresses: it.addresses.clone(),
                        rotation: rotation_for_readers(node, it, details),
                    })
                    .collect();
                if !endpoints.is_empty() {
                    found.push(RemoteContainer { details: details.clone(), host: name.clone(), endpoints });
                }
            }
        }
        found
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = ActiveProblem> {
        self.lists.values().filter_map(|list| list.problem(Instant::now()))
    }
}

/// The other hosts with endpoints on `networks`, also silent ones.
fn hosts_on(node: &NodeState, now: Now, networks: &BTreeSet<Id>) -> BTreeMap<NodeId, PeerFacts> {
    let placements = node.machine.endpoints().map(|(host, network, ..)| (host, network));
    let placements = placements.filter(|(host, network)| *host != node.machine.me() && networks.contains(network));

    let mut hosts = BTreeMap::new();
    for (id, network) in placements.into_set() {
        let facts = hosts.entry(id).or_insert_with(|| PeerFacts {
            name: node.machine.name_of(&id),
            start: node.machine.replica().node(&id).map_or(0, |body| body.start),
            networks: BTreeSet::new(),
        });
        if !node.peer_state(now, &id).on_network(network.is_encrypted()).has_failed() {
            facts.networks.insert(network);
        }
    }
    hosts
}

impl PeerFacts {
    fn can_answer(&self) -> bool {
        !self.networks.is_empty()
    }
}

impl PeerList {
    pub(super) fn new(facts: PeerFacts, now: Instant) -> PeerList {
        PeerList {
            facts,
            containers: Vec::new(),
            digest: None,
            left_out: 0,
            listed_networks: BTreeSet::new(),
            ask_at: now,
            is_asked: false,
            failure: None,
        }
    }

    /// A host is asked again when it restarts, returns, or has other networks.
    pub(super) fn update_facts(&mut self, facts: PeerFacts, now: Instant) {
        if facts != self.facts {
            self.facts = facts;
            self.ask_at = now;
            self.failure = None;
        }
    }

    /// The query to send, if one is due.
    pub(super) fn begin_query(&mut self, now: Instant) -> Option<ContainerQuery> {
        if self.is_asked || now < self.ask_at || !self.facts.can_answer() {
            return None;
        }
        self.is_asked = true;
        self.ask_at = now + POLL_INTERVAL;
        Some(ContainerQuery { networks: self.facts.networks.clone(), known: self.digest })
    }

    /// Takes the result of a query about `networks`. After a failure, the old list stays.
    pub(super) fn end_query(&mut self, networks: BTreeSet<Id>, answer: Result<ContainerAnswer, String>, now: Instant) {
        self.is_asked = false;
        match answer {
            Ok(ContainerAnswer::Listed(list)) => {
                self.containers = list.containers.into_iter().map(|it| (Arc::new(it.details), it.endpoints)).collect();
                self.digest = Some(list.digest);
                self.left_out = list.left_out;
            }
            Ok(ContainerAnswer::Unchanged) => {}
            Ok(ContainerAnswer::NotReady) => return self.retry("its dockerd has not listed them".to_owned(), now),
            Err(why) => return self.retry(abridge(&why), now),
        }
        self.listed_networks = networks;
        self.failure = None;
    }

    fn retry(&mut self, why: String, now: Instant) {
        let since = self.failure.take().map_or(now, |(since, _)| since);
        self.failure = Some((since, why));
        self.ask_at = self.ask_at.min(now + ((now - since) / 4).clamp(MIN_RETRY_PAUSE, MAX_RETRY_PAUSE));
    }

    pub(super) fn has_answered(&self) -> bool {
        !self.facts.can_answer() || self.facts.networks.is_subset(&self.listed_networks)
    }

    /// None for a host that is down, which has a problem of its own.
    pub(super) fn problem(&self, now: Instant) -> Option<ActiveProblem> {
        let PeerFacts { name, networks, .. } = &self.facts;
        if networks.is_empty() {
            return None;
        }
        if let Some((_, why)) = self.failure.as_ref().filter(|(since, _)| now - *since >= ANSWER_TIME_LIMIT) {
            return Some(codes::containers_unlisted(name, why, "run `vxmesh status` on that host"));
        }

        let limit = MAX_CONTAINER_LIST_SIZE >> 20;
        let why = format!("their labels and ports exceed {limit} MiB, so it leaves out the largest {}", self.left_out);
        (self.left_out > 0).then(|| codes::containers_unlisted(name, why, "shorten their labels"))
    }
}
