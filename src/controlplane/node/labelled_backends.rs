//! Docker containers that the label `vxmesh.service` makes backends.
//!
//! The service may be created after the container, on any host, and while dockerd is down. So the attachment keeps what
//! dockerd has told, and the endpoint's names and membership are derived from that whenever the service changes.

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::balance::BackendHealth;

use super::{EngineLabels, LabelledBackend, NodeState};
use crate::tables::{DEFAULT_BACKEND_WEIGHT, EndpointRecord, Id, ServiceMembership, ServiceRecord};

impl NodeState {
    pub fn labelled_backend(&self, endpoint: &Id) -> Option<&LabelledBackend> {
        self.attachments.get(endpoint)?.backend.as_deref()
    }

    /// The state of a local backend whose engine reports `health`. While its traffic waits for its labels, it is not
    /// ready: clients would hang, and other hosts could not know its rules.
    pub fn health_unless_paused(&self, endpoint: &Id, health: BackendHealth) -> BackendHealth {
        let is_paused = self.attachments.get(endpoint).is_some_and(|it| it.labels == EngineLabels::Awaited);
        if is_paused && health == BackendHealth::Ready { BackendHealth::Starting } else { health }
    }

    /// Lets this host's labelled containers join or leave a service that was created, changed or removed. Publishes
    /// only the endpoints that change.
    pub(super) fn update_labelled_backends(&mut self, now: Now, service_id: Id) {
        // `None` if the service was removed.
        let service = self.tables.get_service(&service_id);

        let mut changed_endpoints = Vec::new();
        for (id, attachment) in &self.attachments {
            let Some(labelled) = &attachment.backend else { continue };
            let Some(endpoint) = self.tables.get_endpoint(id) else { continue };

            // A member may have to leave the service, and a container whose label names it may have to join.
            let is_member = endpoint.service.as_ref().is_some_and(|membership| membership.service == service_id);
            let label_names_service =
                service.is_some_and(|service| service.name.eq_ignore_ascii_case(&labelled.service));
            if !is_member && !label_names_service {
                continue;
            }

            let updated = self.derive_labelled_backend(endpoint, labelled);
            if updated != *endpoint {
                changed_endpoints.push(updated);
            }
        }

        for endpoint in changed_endpoints {
            self.publish_endpoint(now, &endpoint);
        }
    }

    /// The endpoint with its membership, and without the names that its service has.
    pub(super) fn derive_labelled_backend(&self, old: &EndpointRecord, labelled: &LabelledBackend) -> EndpointRecord {
        let mut namesakes = self.tables.services_named(&labelled.service);
        let service = namesakes.find(|service| service.is_on(&old.network) && !service.is_of_swarm());
        let membership = service.map(|service| ServiceMembership {
            service: service.id,
            weight: DEFAULT_BACKEND_WEIGHT,
            standing: self.labelled_backend_health(old, labelled, service),
        });

        let mut endpoint = EndpointRecord { service: membership, ..old.clone() };
        if service.is_some_and(|service| service.excludes_endpoint_name(&old.name)) {
            endpoint.name = old.id.short();
        }
        self.tables.with_engine_names(endpoint, &labelled.name, &labelled.aliases)
    }

    /// A backend must pass Docker's health check first, and then the service's own.
    fn labelled_backend_health(
        &self,
        old: &EndpointRecord,
        labelled: &LabelledBackend,
        service: &ServiceRecord,
    ) -> BackendHealth {
        let was_ready = self.labelled_backend(&old.id).is_some_and(|known| known.health == BackendHealth::Ready);
        let health = self.health_unless_paused(&old.id, labelled.health);
        match old.service.as_ref().filter(|membership| was_ready && membership.service == service.id) {
            _ if health != BackendHealth::Ready => health,
            // Keep the result of the service's check, and the drain of a `detach`.
            Some(membership) if membership.standing != BackendHealth::Starting => membership.standing,
            _ => service.initial_health(),
        }
    }
}
