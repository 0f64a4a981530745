//! The note on services that still serve, although some of their backends have failed.

use vxmesh_controlplane::tables::listed;

use crate::api::{BackendState, Service};
use crate::daemon::Control;

impl Control {
    /// A note and not a problem: clients notice nothing, so `status --check` must pass. One sentence names all such
    /// services, because there may be many.
    pub(super) fn degraded_services_note(&self) -> Option<String> {
        let mut services = self.services();
        services.retain(is_degraded);

        let first = &services.first()?.name;
        let noun = if services.len() == 1 { "service" } else { "services" };
        let names = listed(services.iter().map(with_readiness));
        Some(format!("some backends of {noun} {names} are failing: run `vxmesh service ps {first}` for details"))
    }
}

/// A backend that starts or drains is part of an ordinary update. A host that does not answer, and a service without
/// any ready backend, are reported as problems.
fn is_degraded(service: &Service) -> bool {
    let mut states = service.backends.iter().map(|backend| backend.state);
    service.ready > 0 && states.any(|state| matches!(state, BackendState::Unhealthy | BackendState::OffNetwork))
}

fn with_readiness(service: &Service) -> String {
    format!("{} ({} of {} ready)", service.name, service.ready, service.backends.len())
}
