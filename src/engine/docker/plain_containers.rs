//! Keeps one container's label from taking Docker's bridge from its neighbours.
//!
//! A *plain* container has no settings and no service among its labels, and no stored rules. Join names no container,
//! so by default [`super::labelled`] treats each as if it were the one with the label. But since Docker 28, the
//! container's process is in its namespace before Join, and its cgroup has the id. A container that is known to be
//! plain is the exception. In any doubt the default applies, so that none gains a way around its rules.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use vxmesh_controlplane::node::BridgeLoss;
use vxmesh_controlplane::tables::Id;

use super::inspect::{ContainerInspect, SERVICE_ID_LABEL};
use super::labelled::has_settings;
use super::state::DockerDriver;
use crate::host::error::blocking;
use crate::host::sandbox::container_id;

/// A task of Swarm joins its service without a label of vxmesh.
fn are_plain(labels: &BTreeMap<String, String>) -> bool {
    !has_settings(labels) && !labels.contains_key(SERVICE_ID_LABEL)
}

impl DockerDriver {
    /// Whether the container that is joining with this namespace is known to be plain. Blocks.
    pub(super) fn is_plain_sandbox(&self, sandbox: &Path) -> bool {
        // Such a Docker shows the process only at `network connect`, so the next restart would take the bridge away.
        if self.api.is_before_docker_28() {
            return false;
        }
        container_id::find(sandbox).is_some_and(|id| self.is_plain(&id))
    }

    /// Whether a container is known to be plain. Blocks.
    pub(super) fn is_plain(&self, id: &str) -> bool {
        !self.control.container_has_rules(id) && self.has_plain_labels(id)
    }

    fn has_plain_labels(&self, id: &str) -> bool {
        if self.known().plain_labels.contains(id) {
            return true;
        }
        // A dockerd that is starting answers only after it has started its containers.
        let can_ask = self.known().containers.is_some();
        can_ask && self.labels_for_join(id).is_some_and(|labels| are_plain(&labels))
    }

    /// Stores the id of a container on our networks if its labels are plain, for dockerd's next start. Labels never
    /// change, and Docker never uses an id again, so a stored id cannot become wrong.
    pub(super) fn remember_if_plain(self: &Arc<DockerDriver>, container: &ContainerInspect) {
        let is_new = are_plain(&container.config.labels) && self.known().plain_labels.insert(container.id.clone());
        if is_new {
            self.store_labelled_later();
        }
    }

    /// If a plain container has lost Docker's bridge all the same, records to whom, for `status` and `explain`.
    /// `docker_id` is Docker's id of the endpoint's network.
    pub(super) async fn record_bridge_loss(&self, container: &ContainerInspect, docker_id: &str, endpoint: Id) {
        let Some(network) = self.control.network_with_suspected_loss(&endpoint) else { return };
        if !are_plain(&container.config.labels) || self.control.container_has_rules(&container.id) {
            return;
        }

        let neighbour = match self.neighbour_with_settings(docker_id, &network.name).await {
            Some(name) => format!("container {name}"),
            None => match self.control.service_with_rules_on(&network.id) {
                Some(name) => format!("service {name}"),
                // It has been removed since, or is Podman's.
                None => "an earlier container".to_owned(),
            },
        };
        let control = self.control.clone();
        if let Err(e) = blocking(move || control.set_bridge_loss(&endpoint, BridgeLoss::To(neighbour))).await {
            tracing::warn!("cannot record why container {:.12} is not on Docker's bridge: {e}", container.id);
        }
    }
}
