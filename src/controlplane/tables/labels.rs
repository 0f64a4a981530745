//! The labels of all endpoints.

use std::sync::Arc;

use vxmesh_datapath::core::collections::cow_map::CowMap;
use vxmesh_datapath::core::policy::Labels;

use super::Id;

/// The label that makes a container of Docker or Podman a backend of a service.
pub const SERVICE_LABEL: &str = "vxmesh.service";
/// An endpoint gets this label from its host, which will make it a backend of that service, and give up the service's
/// names. [`SERVICE_LABEL`] does not tell that: it may be an image's.
pub const BACKEND_OF_LABEL: &str = "vxmesh.backend-of";

/// With the project's label, it tells which containers of Compose are replicas.
pub const COMPOSE_SERVICE_LABEL: &str = "com.docker.compose.service";

/// A clone shares all labels, so the observer of traffic can take one after each change.
#[derive(Clone, Debug)]
pub struct EndpointLabels(CowMap<Id, Arc<Labels>>);

impl Default for EndpointLabels {
    fn default() -> EndpointLabels {
        EndpointLabels::new(0)
    }
}

impl EndpointLabels {
    pub(super) fn new(seed: u64) -> EndpointLabels {
        EndpointLabels(CowMap::new(seed))
    }

    pub(super) fn get(&self, endpoint: &Id) -> Option<&Labels> {
        self.0.get(endpoint).map(Arc::as_ref)
    }

    pub fn shared(&self, endpoint: &Id) -> Option<Arc<Labels>> {
        self.0.get(endpoint).cloned()
    }

    pub(super) fn insert(&mut self, endpoint: Id, labels: Labels) {
        self.0.insert(endpoint, Arc::new(labels));
    }

    pub(super) fn remove(&mut self, endpoint: &Id) {
        self.0.remove(endpoint);
    }
}
