//! `vxmesh endpoint drain` and `vxmesh endpoint undrain`. They never reset a connection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{EndpointRecord, Id, check_list_lengths, listed};
use vxmesh_datapath::core::release::Release;

use super::replicas::ReplicaSurvey;
use super::wait::{ClientWait, DrainedEndpoint, container_timeout, wait_for_gossip};
use crate::api;
use crate::daemon::Control;
use crate::daemon::components::drain::DRAIN_POLL_INTERVAL;
use crate::daemon::shared::peer_query::PeerQuery;
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

/// `docker compose up --wait` can return before the daemon has heard that the new replicas are healthy.
const REPLICA_NEWS_TIMEOUT: Duration = Duration::from_secs(2);

/// A container that a command names.
struct NamedContainer {
    name: String,
    node: NodeId,
    endpoints: Vec<EndpointRecord>,
}

impl NamedContainer {
    fn ids(&self) -> impl Iterator<Item = Id> {
        self.endpoints.iter().map(|endpoint| endpoint.id)
    }

    /// Whether its drain would leave clients without a server. A network without a replica, such as one that only its
    /// host has, does not count unless the container is a backend there.
    fn is_last_replica(&self, survey: &ReplicaSurvey) -> bool {
        let is_needed = |it: &&EndpointRecord| survey.ready.contains(&it.id) && !survey.replaced.contains(&it.id);
        let has_replica = self.ids().any(|id| survey.replaced.contains(&id));
        self.endpoints.iter().filter(is_needed).any(|endpoint| endpoint.service.is_some() || !has_replica)
    }
}

impl Control {
    /// Takes containers out of rotation, and waits until they have no request under way, or for the timeout.
    pub(in crate::daemon) async fn drain_containers(
        self: Arc<Self>,
        request: api::ContainerDrain,
    ) -> Result<api::DrainedContainers, Error> {
        let containers = self.find_containers(&request.containers)?;
        let survey = self.check_replicas(&containers, request.force).await?;
        self.set_containers_drained(&containers, true).await?;

        let began = Instant::now();
        let deadline = began + container_timeout(request.drain);
        let mut endpoints = BTreeMap::new();
        for container @ NamedContainer { name, node, .. } in &containers {
            let awaited =
                || DrainedEndpoint { name: name.clone(), node: *node, deadline, is_reset_when_overdue: false };
            endpoints.extend(container.ids().map(|id| (id, awaited())));
        }
        let wait = ClientWait {
            endpoints,
            began,
            hosts: self.live_hosts().into_iter().filter(|host| self.has_rotation(host)).into_set(),
            replaced_for_readers: survey.replaced_for_readers.iter().copied().collect(),
        };
        let left = self.wait_for_clients(&wait, &|| self.check_containers_still_drained(&containers)).await?;

        let late_readers = left.late_readers.into_iter().map(|node_name| api::MissingNode {
            node_name,
            reason: "a proxy there may still route to them".to_owned(),
        });
        Ok(api::DrainedContainers {
            warnings: self.undrainable_clients(&containers, &survey),
            containers: containers.into_iter().map(|container| container.name).collect(),
            direct: left.direct,
            busy: left.busy.into_iter().collect(),
            missing: left.missing.into_iter().chain(late_readers).collect(),
        })
    }

    /// Puts drained containers back into rotation. Returns their names.
    pub(in crate::daemon) async fn undrain_containers(
        self: Arc<Self>,
        request: api::ContainerUndrain,
    ) -> Result<Vec<String>, Error> {
        let containers = self.find_containers(&request.containers)?;
        self.set_containers_drained(&containers, false).await?;
        Ok(containers.into_iter().map(|container| container.name).collect())
    }

    /// Each container once. Fails if one is unknown, or on a host that cannot drain it.
    fn find_containers(&self, references: &[String]) -> Result<Vec<NamedContainer>, Error> {
        check_list_lengths([("containers", references.len())])?;
        let node = &self.lock().node;

        let mut containers: Vec<NamedContainer> = Vec::new();
        for reference in references {
            let endpoints = node.container_meant(self.now(), reference)?;
            let first = endpoints[0];
            let name = node.container_name(first).to_owned();

            let host = node.other_node_of(first).unwrap_or(node.machine.me());
            let release = node.machine.release_of(&host);
            if release < Release::WITH_ROTATION {
                return Err(Error::conflict(format!(
                    "container {name} is on host {}, whose vxmesh {release} cannot drain it: upgrade that host",
                    node.machine.name_of(&host)
                )));
            }
            if !containers.iter().any(|known| known.ids().any(|id| id == first.id)) {
                containers.push(NamedContainer {
                    name,
                    node: host,
                    endpoints: endpoints.into_iter().cloned().collect(),
                });
            }
        }
        Ok(containers)
    }

    /// Unless the drain `is_forced`, fails if a container is the last ready replica, or if that cannot be told.
    async fn check_replicas(&self, containers: &[NamedContainer], is_forced: bool) -> Result<ReplicaSurvey, Error> {
        let endpoints: Vec<EndpointRecord> = containers.iter().flat_map(|it| it.endpoints.clone()).collect();
        let deadline = Instant::now() + REPLICA_NEWS_TIMEOUT;
        loop {
            let survey = self.survey_replicas(&endpoints).await;
            match objection(containers, &survey).filter(|_| !is_forced) {
                None => return Ok(survey),
                Some(why) if Instant::now() >= deadline => return Err(Error::conflict(why)),
                Some(_) => sleep(DRAIN_POLL_INTERVAL).await,
            }
        }
    }

    /// Has each container's host drain it, or end that, and waits until this host has heard of the change.
    async fn set_containers_drained(
        self: &Arc<Self>,
        containers: &[NamedContainer],
        drained: bool,
    ) -> Result<(), Error> {
        let mut by_node: BTreeMap<NodeId, Vec<Id>> = BTreeMap::new();
        for container in containers {
            by_node.entry(container.node).or_default().extend(container.ids());
        }
        for (node, endpoints) in by_node {
            if self.is_own_node(node) {
                let control = self.clone();
                blocking(move || control.set_own_endpoints_drained(&endpoints, drained)).await?;
            } else {
                self.query_peer::<()>(&node, &PeerQuery::SetEndpointsDrained { endpoints, drained }).await?;
            }
        }

        let find_late = || self.first_with_drain(containers, !drained).map(|late| format!("container {}", late.name));
        wait_for_gossip(find_late).await
    }

    /// Drains endpoints of this host, or ends that. Waits for the disk.
    pub(in crate::daemon) fn set_own_endpoints_drained(&self, endpoints: &[Id], drained: bool) -> Result<(), Error> {
        check_list_lengths([("endpoints", endpoints.len())])?;
        self.change(|state| Ok(state.node.set_endpoints_drained(self.now(), endpoints, drained)?))?;
        // Ports with `mode=host` are closed, or open, when the command returns.
        self.edge.reconcile();
        Ok(())
    }

    fn check_containers_still_drained(&self, containers: &[NamedContainer]) -> Result<(), Error> {
        match self.first_with_drain(containers, false) {
            Some(NamedContainer { name, .. }) => {
                Err(Error::conflict(format!("container {name} was undrained while it was being drained: try again")))
            }
            None => Ok(()),
        }
    }

    /// The first of `containers` with an endpoint that the tables show as `drained`, or as not.
    fn first_with_drain<'a>(&self, containers: &'a [NamedContainer], drained: bool) -> Option<&'a NamedContainer> {
        let tables = &self.lock().node.tables;
        let has_mark = |id: Id| tables.get_endpoint(&id).is_some_and(|endpoint| endpoint.marks.is_drained == drained);
        containers.iter().find(|container| container.ids().any(has_mark))
    }

    /// One sentence for each kind of client that goes on reaching the drained containers.
    fn undrainable_clients(&self, containers: &[NamedContainer], survey: &ReplicaSurvey) -> Vec<String> {
        let mut warnings = Vec::new();
        if !survey.bridges.is_empty() {
            warnings.push(format!(
                "clients on Docker's own network {} cannot be drained, and may still connect",
                listed(&survey.bridges)
            ));
        }

        let endpoints = || containers.iter().flat_map(|container| &container.endpoints);
        let networks = endpoints().map(|endpoint| endpoint.network).into_set();
        // A service's published ports let clients enter at any host.
        let has_service = endpoints().any(|endpoint| endpoint.service.is_some());
        let mut old_hosts = if has_service { self.live_hosts() } else { self.hosts_on(&networks) };
        old_hosts.retain(|host| !self.has_rotation(host));

        let node = &self.lock().node;
        let mut bridge_ports =
            endpoints().filter_map(|it| node.attachments.get(&it.id)).flat_map(|it| &it.bridge_ports);
        if let Some(ports) = bridge_ports.next() {
            warnings.push(format!(
                "clients of port {}, which Docker's bridge publishes, cannot be drained, and may still connect",
                ports.published
            ));
        }
        if !old_hosts.is_empty() {
            let names: BTreeSet<String> = old_hosts.iter().map(|host| node.machine.name_of(host)).into_set();
            warnings.push(format!(
                "clients on {} cannot be drained, and may still connect: upgrade vxmesh there to {} or later",
                listed(names),
                Release::WITH_ROTATION
            ));
        }
        warnings
    }
}

/// Why the containers must not be drained without `--force`.
fn objection(containers: &[NamedContainer], survey: &ReplicaSurvey) -> Option<String> {
    if let Some(why) = &survey.failure {
        return Some(format!("cannot tell whether a ready replica would be left, because {why}"));
    }

    let last = containers.iter().find(|container| container.is_last_replica(survey))?;
    let has_routes = last.ids().any(|id| survey.routed.contains(&id));
    let kind = if has_routes { " with the same traefik.* labels" } else { "" };
    Some(format!(
        "no ready replica{kind} would be left for the clients of {}: start one first, or use --force",
        last.name
    ))
}
