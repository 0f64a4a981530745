//! Keeps one container's label from taking Docker's bridge from its neighbours.
//!
//! A *plain* container has no settings and no service among its labels, no stored or inherited rules, and none from
//! its other networks.
//!
//! Join names no container, so by default [`super::join_candidates`] treats each as if it were the one with the label.
//! But since Docker 28, the container's process is in its namespace before Join, and its cgroup has the id. A container
//! that is known to be plain is the exception. In any doubt the default applies.

use std::collections::BTreeSet;
use std::path::Path;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NeighbourEffect;
use vxmesh_controlplane::tables::{Id, NetworkRecord};

use crate::engine::docker::containers::inspect::{ContainerInspect, RESTART_PROMISE, lists_network};
use crate::engine::docker::containers::list::ContainerSelection;
use crate::engine::docker::containers::tracker::{ContainerKind, NetworkMix, TrackerInput};
use crate::engine::docker::ids::{ContainerId, DockerNetworkId};
use crate::engine::docker::networks::network_list::is_provisional;
use crate::engine::docker::state::DockerDriver;
use crate::host::Error;
use crate::host::sandbox::container_id;
use crate::host::thread_pools::blocking;

impl DockerDriver {
    /// Whether the container with this namespace, which is joining the network `joining`, is known to be plain. Blocks.
    pub(crate) fn is_plain_sandbox(&self, sandbox: &Path, joining: &Id) -> bool {
        // Such a Docker shows the process only at `network connect`, so the next restart would take the bridge away.
        if self.api.is_before_docker_28() {
            return false;
        }
        container_id::find(sandbox).is_some_and(|id| self.is_plain(&ContainerId::new(id), joining))
    }

    /// Whether the container with this namespace is identified, is only starting, and may be on further networks.
    /// Blocks.
    pub(crate) fn may_start_on_bridge(&self, sandbox: &Path) -> bool {
        let identified = if self.api.is_before_docker_28() { None } else { container_id::find(sandbox) };
        identified.is_some_and(|id| {
            let listed = self.listed_container(&ContainerId::new(id));
            listed.is_none_or(|listed| !listed.runs() && listed.next_networks().len() > 1)
        })
    }

    /// Whether a container is known to be plain, apart from what the network `joining` gives it. Blocks.
    pub(crate) fn is_plain(&self, id: &ContainerId, joining: &Id) -> bool {
        if self.control.container_has_rules(id) {
            return false;
        }

        let inspected = match self.containers().record(id).map(|record| &record.stored.kind) {
            Some(ContainerKind::Plain { networks }) => Some(networks.clone()),
            _ => None,
        };
        let networks = match (self.listed_container(id), &inspected) {
            (Some(listed), _) if listed.has_plain_labels() => listed.next_networks(),
            (None, Some(inspected)) => inspected.clone(),
            _ => return false,
        };
        // Only that list may have told the tracker of the container's labels.
        if self.heirs().contains(id) {
            return false;
        }

        // Its other networks may join later, and bring rules: their own, or those of a `driver-opt`. Only an inspection
        // shows these options, and dockerd answers none during Join.
        let uninspected = &networks - &inspected.unwrap_or_default();
        let may_bring_rules = |other: &NetworkRecord| {
            self.may_be_among(other, &uninspected)
                || (self.control.network_has_rules(&other.id) && self.may_be_among(other, &networks))
        };
        networks.len() == 1 || !self.control.all_networks().iter().filter(|it| it.id != *joining).any(may_bring_rules)
    }

    /// Asks dockerd for its list's entry of a container. `None` if that fails, or while dockerd is starting. Blocks.
    fn listed_container(&self, id: &ContainerId) -> Option<ContainerInspect> {
        let can_ask = self.containers().is_connected();
        can_ask.then(|| self.list_for_join(ContainerSelection::Ids(vec![id.clone()])))?.ok()?.pop()
    }

    /// Refuses the start of a container that was taken for plain, and has rules at a later Join. The bridge cannot be
    /// taken back.
    ///
    /// No event tells when a stopped container is connected or disconnected, so what is stored of it can be outdated.
    /// Its next start is right. After a boot, `containers::revive` makes that start. Blocks.
    pub(crate) fn refuse_if_taken_for_plain(&self, sandbox: &Path, network: &NetworkRecord) -> Result<(), Error> {
        if !self.control.has_just_kept_bridge(sandbox) {
            return Ok(());
        }

        if let Some(id) = container_id::find(sandbox).map(ContainerId::new) {
            // A running container that gets rules keeps the bridge until its restart, and obeys them there too.
            if self.listed_container(&id).is_some_and(|listed| listed.runs()) {
                return Ok(());
            }
            self.tell(TrackerInput::NotPlain(id));
        }

        // A user who sees the error decides, and may not want another start.
        let is_boot = !self.containers().is_connected();
        let next_step = if is_boot { RESTART_PROMISE } else { "start it again" };
        Err(Error::invalid(format!(
            "the container has new rules on network {}, so it must start without Docker's bridge: {next_step}",
            network.name
        )))
    }

    /// Whether one of a container's `networks`, as dockerd lists them, may be this network of the cluster.
    fn may_be_among(&self, network: &NetworkRecord, networks: &BTreeSet<String>) -> bool {
        let name = &self.name_in_docker(network);
        let known = self.known();
        // A network that this dockerd has just created may have any name: the cluster learns it a moment later.
        let may_have_any_name = is_provisional(name) && !networks.is_empty();
        let mut docker_ids = known.networks.iter().filter(|(_, id)| **id == network.id);
        networks.contains(name)
            || docker_ids.any(|(docker_id, _)| may_have_any_name || lists_network(networks, docker_id, name))
    }

    /// Whether a container is on our networks, on Docker's own, or on both.
    pub(crate) fn network_mix(&self, container: &ContainerInspect) -> NetworkMix {
        // Compare the names, because a container that has never run lacks its networks' ids.
        let names: BTreeSet<String> = container.network_settings.networks.keys().cloned().into_set();
        if !self.control.all_networks().iter().any(|network| self.may_be_among(network, &names)) {
            return NetworkMix::Foreign;
        }

        let foreign = container.networks().filter(|id| self.find_network(id).is_none()).cloned().into_set();
        if foreign.is_empty() { NetworkMix::Ours } else { NetworkMix::Mixed { foreign } }
    }

    /// A container that Join could not tell from a neighbour with settings gets no bridge. If it turns out to be plain,
    /// this records the neighbour's name for `status` and `explain`. `docker_id` is that of the endpoint's network.
    pub(crate) async fn record_bridge_loss(
        &self,
        container: &ContainerInspect,
        docker_id: &DockerNetworkId,
        endpoint: Id,
    ) {
        let Some(network) = self.control.network_with_suspected_loss(&endpoint) else { return };
        if !container.has_plain_settings() || self.control.container_has_rules(&container.id) {
            return;
        }

        // After a failure, the loss stays suspected, and the container's next description tries again.
        let Ok(neighbour) = self.neighbour_with_settings(docker_id, &network.name).await else { return };
        let service = || self.control.read_node(|node, _| node.service_with_rules_on(&network.id).map(str::to_owned));
        let neighbour = match neighbour {
            Some(name) => format!("container {name}"),
            // If no service with rules is the cause either, the neighbour has been removed since, or is Podman's.
            None => service().map_or("an earlier container".to_owned(), |name| format!("service {name}")),
        };

        let control = self.control.clone();
        if let Err(e) =
            blocking(move || control.set_neighbour_effect(&endpoint, NeighbourEffect::LostBridgeTo(neighbour))).await
        {
            tracing::warn!("cannot record why container {:.12} is not on Docker's bridge: {e}", container.id);
        }
    }
}
