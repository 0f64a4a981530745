//! What the Docker plug-in needs to tell whether a container's rules are its own, or only a neighbour's.

use std::path::Path;

use vxmesh_controlplane::node::{NeighbourEffect, Sandbox};
use vxmesh_controlplane::tables::{EndpointRecord, Id, NetworkRecord};

use crate::daemon::Control;
use crate::host::error::Error;

impl Control {
    /// Whether this host keeps rules for an engine's container, or enforces some on one of its endpoints. After a
    /// crash, the rules can still be on the endpoints of its last run.
    pub(crate) fn container_has_rules(&self, engine_id: &str) -> bool {
        let node = &self.lock().node;
        let is_its_own = |endpoint: &&EndpointRecord| endpoint.container.as_deref() == Some(engine_id);
        let mut endpoints = node.attachments.keys().filter_map(|id| node.tables.get_endpoint(id)).filter(is_its_own);
        node.has_parked_rules(engine_id) || endpoints.any(|endpoint| node.tables.has_rules(endpoint))
    }

    /// Whether a container that its engine has not described yet has an endpoint with [`NeighbourEffect::KeptBridge`].
    /// `path` is that of its namespace.
    pub(crate) fn has_just_kept_bridge(&self, path: &Path) -> bool {
        let node = &self.lock().node;
        let sandbox = Sandbox::Netns(path.to_string_lossy().into_owned());
        node.attachments.iter().any(|(id, attachment)| {
            let is_undescribed = || node.tables.get_endpoint(id).is_some_and(|endpoint| endpoint.container.is_none());
            attachment.sandbox == sandbox
                && attachment.neighbour_effect == NeighbourEffect::KeptBridge
                && is_undescribed()
        })
    }

    /// The network of a local endpoint in the state [`NeighbourEffect::MayHaveLostBridge`].
    pub(crate) fn network_with_suspected_loss(&self, id: &Id) -> Option<NetworkRecord> {
        let node = &self.lock().node;
        node.attachments
            .get(id)
            .filter(|attachment| attachment.neighbour_effect == NeighbourEffect::MayHaveLostBridge)?;
        node.tables.network_of(node.tables.get_endpoint(id)?).cloned()
    }

    pub(crate) fn set_neighbour_effect(&self, id: &Id, effect: NeighbourEffect) -> Result<(), Error> {
        self.change(|state| {
            state.node.change_attachment(id, |attachment| attachment.neighbour_effect = effect);
            Ok(())
        })
    }
}
