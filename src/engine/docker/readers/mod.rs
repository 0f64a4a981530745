//! A read-only part of Docker's API for *readers*: containers with the label `vxmesh.docker-api=read-only`, such as
//! Traefik. It has the containers of their own host, and those of other hosts on their networks.
//!
//! | module | what it does |
//! | --- | --- |
//! | `label` | why a container is no reader |
//! | `listener` | one reader's socket, and its view |
//! | `server`, `request` | HTTP with a reader, and the calls that it may make |
//! | `view` | what a reader sees, in Docker's JSON |
//! | `replicas`, `progress` | which containers it sees as out of rotation, and since when it knows that |
//! | `changes` | the events that tell a reader of a new view |
//! | `peers` | asks other hosts for their containers |
//! | `sharing` | answers them |
//!
//! One task owns all of this, and builds each reader's view anew when something has changed. Requests only read the
//! view, so no reader can cause a call to dockerd or to another host.

mod changes;
mod label;
mod listener;
mod peers;
mod progress;
mod replicas;
mod request;
mod server;
mod sharing;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::Id;

use self::listener::{ReaderListener, local_containers};
use self::peers::Peers;
use self::sharing::Subscribers;
use self::view::NetworkSummary;
use super::containers::summary::ContainerSummary;
use super::containers::tracker::ReaderLabel;
use super::ids::{ContainerId, DockerNetworkId};
use super::state::DockerDriver;
use crate::api::drain::{ContainerRole, ReaderState};
use crate::daemon::ContainerMessage;
use crate::daemon::monitor::problem::{ActiveProblem, ProblemSource, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::engine::settings::READER_LABEL;
use crate::host::error::Error;

const READERS_JOB: Job = Job::new("docker-readers", "readers of Docker's API, such as Traefik, may have stale routes");
/// Changes within this time share one round.
const CHANGE_DELAY: Duration = Duration::from_millis(50);
const LOOKUP_RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The host's networks, as dockerd has listed them.
struct ListedNetworks {
    all: Arc<[NetworkSummary]>,
    /// Those that were in use when dockerd was asked.
    asked_for: BTreeSet<DockerNetworkId>,
}

struct Readers {
    docker: Arc<DockerDriver>,
    /// By the readers' ids.
    listeners: BTreeMap<String, ReaderListener>,
    peers: Peers,
    subscribers: Subscribers,
    /// Whether this host's containers have changed since the last round.
    has_local_change: bool,
    networks: Option<ListedNetworks>,
    /// At most one task, so that a slow dockerd delays no round.
    lookup: JoinSet<Option<ListedNetworks>>,
}

/// Serves readers and other hosts until the runtime shuts down.
pub(super) async fn run(docker: Arc<DockerDriver>) {
    let control = docker.control.clone();
    let mut job = control.supervisor.runner(READERS_JOB);
    let mut messages = control.subscribe_to_container_messages();
    let mut readers = Readers {
        docker: docker.clone(),
        listeners: BTreeMap::new(),
        peers: Peers::default(),
        subscribers: Subscribers::default(),
        has_local_change: false,
        networks: None,
        lookup: JoinSet::new(),
    };

    loop {
        job.run(readers.refresh()).await;
        loop {
            tokio::select! {
                () = job.pause() => break,
                () = docker.summaries_changed.notified() => readers.has_local_change = true,
                () = control.endpoints_changed.notified(), if !readers.listeners.is_empty() => {}
                () = readers.peers.receive() => {}
                Some(Ok(networks)) = readers.lookup.join_next() => readers.networks = networks.or(readers.networks),
                Some(message) = messages.recv() => match message {
                    ContainerMessage::Changed(peer) => readers.peers.note_change(&peer),
                    ContainerMessage::Query(peer, query, reply) => {
                        _ = reply.send(readers.subscribers.answer(&docker, peer, query));
                    }
                    // These change nothing, so no round follows.
                    ContainerMessage::Roles(networks, reply) => {
                        _ = reply.send(readers.roles(&networks));
                        continue;
                    }
                    ContainerMessage::Readers(replaced, reply) => {
                        _ = reply.send(readers.states(&replaced));
                        continue;
                    }
                },
            }
            job.run_within(CHANGE_DELAY);
        }
    }
}

impl Readers {
    /// One round: brings the listeners, their views, the other hosts and `status` up to date.
    async fn refresh(&mut self) -> Result<(), Error> {
        let control = self.docker.control.clone();
        if std::mem::take(&mut self.has_local_change) {
            self.subscribers.announce_changes(&self.docker);
        }

        let failures = self.sync_listeners().await;
        self.peers.follow(&control, &self.listeners.values().flat_map(ReaderListener::networks).into_set());

        let summaries = self.docker.containers().summaries();
        self.start_lookup(&summaries);
        self.publish_views(&summaries);

        let mut problems = self.unserved(&summaries, &failures);
        problems.extend(self.peers.problems());
        control.report_problems(ProblemSource::DockerReaders, problems);
        Ok(())
    }

    /// Listens in the namespace of each reader, and in no other. Returns the failures, by the readers' ids. It needs
    /// only what is stored, so it works before dockerd answers.
    async fn sync_listeners(&mut self) -> BTreeMap<String, Error> {
        let ids = self.docker.containers().ids_where(|record| record.stored.reader_label == ReaderLabel::Own);
        let ids = ids.iter().map(ContainerId::to_string).into_set();
        let wanted = if ids.is_empty() { BTreeMap::new() } else { self.docker.control.own_namespaces(&ids) };
        self.listeners.retain(|id, listener| wanted.get(id).is_some_and(|it| it.id == listener.namespace.id));

        let mut failures = BTreeMap::new();
        for (id, namespace) in wanted {
            if let Some(listener) = self.listeners.get_mut(&id) {
                listener.namespace = namespace;
                continue;
            }
            match ReaderListener::open(namespace).await {
                Ok(listener) => _ = self.listeners.insert(id, listener),
                Err(e) => _ = failures.insert(id, e),
            }
        }

        self.docker.control.exempt_docker_api_in(self.listeners.values().map(|it| it.namespace.id).into_set());
        failures
    }

    /// Asks dockerd for the details of its networks, if there is a reader and a container is on a new one.
    fn start_lookup(&mut self, summaries: &[Arc<ContainerSummary>]) {
        let networks = || summaries.iter().flat_map(|it| it.networks.values());
        let in_use = || networks().filter(|network| network.endpoint.is_some()).map(|network| &network.id);
        let has_all_networks = self.listeners.is_empty()
            || self.networks.as_ref().is_some_and(|listed| in_use().all(|id| listed.asked_for.contains(id)));
        if self.lookup.is_empty() && !has_all_networks {
            self.lookup.spawn(list_networks(self.docker.clone(), in_use().cloned().into_set()));
        }
    }

    fn publish_views(&mut self, summaries: &[Arc<ContainerSummary>]) {
        let has_listed_dockerd = {
            let containers = self.docker.containers();
            containers.has_caught_up_once() && containers.has_all_containers()
        };
        let is_complete = self.networks.is_some() && self.peers.have_answered();
        let ready: Vec<_> =
            self.listeners.iter().filter(|(_, it)| it.is_ready(has_listed_dockerd, is_complete)).collect();
        if ready.is_empty() {
            return;
        }

        let summaries: Vec<_> = summaries.iter().map(|summary| self.without_lost_endpoints(summary)).collect();
        let local = self.docker.control.read_node(|node, _| {
            let host = node.machine.name_of(&node.machine.me());
            local_containers(&summaries, &host, |summary, id| {
                let endpoint = node.tables.get_endpoint(&id).filter(|_| node.attachments.contains_key(&id))?;
                Some(replicas::rotation_for_readers(node, endpoint, &summary.details))
            })
        });
        let remote = self.docker.control.read_node(|node, _| self.peers.containers(node));
        let networks = self.networks.as_ref().map(|listed| listed.all.clone()).unwrap_or_default();
        for (id, listener) in ready {
            listener.publish(id, &local, &remote, networks.clone());
        }
    }

    /// A local container without the endpoints that the tables have lost. No event tells of that while dockerd is away,
    /// and the next container may get the address.
    fn without_lost_endpoints(&self, summary: &Arc<ContainerSummary>) -> Arc<ContainerSummary> {
        let mut kept = summary.clone();
        for (name, network) in &summary.networks {
            let Some(endpoint) = network.endpoint else { continue };
            let is_in_tables = self.docker.control.read_node(|node, _| node.attachments.contains_key(&endpoint));
            if !is_in_tables && self.docker.find_network(&network.id).is_some() {
                Arc::make_mut(&mut kept).networks.remove(name);
            }
        }
        kept
    }

    /// Whether each reader has stopped using the `replaced` endpoints.
    fn states(&self, replaced: &[Id]) -> Vec<ReaderState> {
        let networks = self.docker.control.read_node(|node, _| {
            replaced.iter().filter_map(|id| Some((*id, node.tables.get_endpoint(id)?.network))).into_map()
        });
        self.listeners.values().map(|listener| listener.state(&networks)).collect()
    }

    /// What a drain needs to know of this host's containers that have an endpoint on one of `networks`.
    fn roles(&self, networks: &BTreeSet<Id>) -> Vec<ContainerRole> {
        let summaries = self.docker.containers().summaries();
        let mut roles = Vec::new();
        for summary in summaries {
            let (mut endpoints, mut bridges, mut is_meant) = (Vec::new(), Vec::new(), false);
            for (name, connected) in &summary.networks {
                let Some(endpoint) = connected.endpoint else { continue };
                match self.docker.find_network(&connected.id) {
                    Some(network) => {
                        is_meant |= networks.contains(&network);
                        endpoints.push(endpoint);
                    }
                    None => bridges.push(name.clone()),
                }
            }
            if is_meant {
                roles.push(replicas::role(&summary.details, endpoints, bridges));
            }
        }
        roles
    }

    /// The problems of the running containers that have the label, but no listener.
    fn unserved(&self, summaries: &[Arc<ContainerSummary>], failures: &BTreeMap<String, Error>) -> Vec<ActiveProblem> {
        let mut problems = Vec::new();
        for container in summaries {
            let details = &container.details;
            if !details.is_running() || !details.labels.contains_key(READER_LABEL) {
                continue;
            }
            if let Some(why) = failures.get(&details.id) {
                let remedy = "stop any program that listens on that port in the container";
                problems.push(codes::docker_api_unserved(&details.name, why, remedy));
                continue;
            }

            let label =
                self.docker.containers().record(&ContainerId::new(&details.id)).map(|it| it.stored.reader_label);
            let is_served = |id: &str| self.listeners.contains_key(id);
            problems.extend(label::why_unserved(container, label.unwrap_or_default(), summaries, is_served));
        }
        problems
    }
}

/// After a failure, it pauses before it returns, since the next round would ask again at once.
async fn list_networks(docker: Arc<DockerDriver>, in_use: BTreeSet<DockerNetworkId>) -> Option<ListedNetworks> {
    match docker.api.get::<Vec<NetworkSummary>>("/networks").await {
        Ok(all) => Some(ListedNetworks { all: all.into(), asked_for: in_use }),
        Err(e) => {
            tracing::debug!("cannot list Docker's networks for its readers: {e}");
            sleep(LOOKUP_RETRY_PAUSE).await;
            None
        }
    }
}
