//! What a name means to `explain`, `ping` and `capture`, which need one container.
//!
//! A service stands for one of its backends here. Commands that change something must not use this.

use vxmesh_controlplane::tables::{EndpointRecord, Refusal, ServiceRecord};

use crate::api;
use crate::daemon::Control;
use crate::daemon::commands::service::view::ServiceIndex;
use crate::daemon::shared::state::DaemonState;
use crate::host::error::Error;

/// The endpoint that a name stands for.
pub(super) struct NamedEndpoint<'a> {
    pub(super) endpoint: &'a EndpointRecord,
    /// Set if the name is a service's.
    service: Option<&'a ServiceRecord>,
}

impl NamedEndpoint<'_> {
    fn show(&self) -> api::ChosenEndpoint {
        api::ChosenEndpoint {
            id: self.endpoint.id.to_string(),
            name: self.endpoint.name.clone(),
            service: self.service.map(|service| service.name.clone()),
        }
    }
}

impl Control {
    /// The response of `GET /v1/names/{name}`.
    pub(in crate::daemon) fn choose_endpoint(&self, reference: &str) -> Result<api::ChosenEndpoint, Error> {
        Ok(resolve(self, &self.lock(), reference)?.show())
    }
}

/// Finds the endpoint that the user means in a diagnostic command. For a service, that is one of its backends. Takes
/// `reference` for a container's name, then for a service's, and last for an id: `db` also begins some ids.
pub(super) fn resolve<'a>(
    control: &Control,
    state: &'a DaemonState,
    reference: &str,
) -> Result<NamedEndpoint<'a>, Refusal> {
    let node = &state.node;
    let is_meant = |name: &str| name.eq_ignore_ascii_case(reference);

    // A name that one container has on several networks is not ambiguous here.
    let named = node.tables.endpoints_named(reference);
    if let [endpoint, _, ..] = named[..]
        && named.iter().all(|other| other.name == endpoint.name && node.counts_as_one_container(endpoint, other))
    {
        return Ok(NamedEndpoint { endpoint, service: None });
    }

    // A container's name wins over a service's, even if the tables omit the container because its host is silent.
    if named.is_empty()
        && node.tables.services().any(|service| is_meant(&service.name))
        && !node.endpoints_of_silent_nodes(control.now()).any(|(_, endpoint)| is_meant(&endpoint.name))
    {
        let service = node.tables.service(reference)?;
        return Ok(NamedEndpoint { endpoint: backend_of(control, state, service)?, service: Some(service) });
    }
    Ok(NamedEndpoint { endpoint: node.endpoints_meant(control.now(), reference)?[0], service: None })
}

/// Prefers a backend that is ready, and then one on this host, where `capture` works also on an encrypted network.
fn backend_of<'a>(
    control: &Control,
    state: &'a DaemonState,
    service: &ServiceRecord,
) -> Result<&'a EndpointRecord, Refusal> {
    let backends = ServiceIndex::new(control, state).show(service).backends;
    let in_reach = backends.iter().filter(|backend| backend.state != api::BackendState::Away);

    let name = &service.name;
    match in_reach.min_by_key(|backend| (backend.reason.is_some(), backend.node != control.options.name)) {
        Some(backend) => state.node.tables.endpoint(&backend.id),
        None => {
            Err(Refusal::Conflict(format!("service {name} has no reachable container: see `vxmesh service ps {name}`")))
        }
    }
}
