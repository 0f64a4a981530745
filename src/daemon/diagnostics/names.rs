//! What a name means to `explain`, `ping` and `capture`, which need one container.
//!
//! A service stands for one of its backends here, and an alias for one of its containers. Commands that change
//! something must not use this.

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::NodeState;
use vxmesh_controlplane::tables::{EndpointLocation, EndpointRecord, Id, Refusal, ServiceRecord, listed};

use crate::api;
use crate::daemon::Control;
use crate::daemon::commands::service::view::ServiceIndex;
use crate::daemon::shared::state::DaemonState;
use crate::host::error::Error;

/// The endpoint that a name stands for.
pub(super) struct NamedEndpoint<'a> {
    pub(super) endpoint: &'a EndpointRecord,
    /// Set if the name is a service's.
    pub(super) service: Option<&'a ServiceRecord>,
    /// Set if the name is an alias.
    alias: Option<String>,
}

impl NamedEndpoint<'_> {
    fn show(&self) -> api::ChosenEndpoint {
        api::ChosenEndpoint {
            id: self.endpoint.id.to_string(),
            name: self.endpoint.name.clone(),
            service: self.service.map(|service| service.name.clone()),
            alias: self.alias.clone(),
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
/// `reference` for a container's name, then for a service's, then for an alias, and last for an id: `db` also begins
/// some ids.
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
        return Ok(NamedEndpoint { endpoint, service: None, alias: None });
    }

    // A container's name wins over a service's, even if the tables omit the container because its host is silent.
    let is_container = !named.is_empty()
        || node.endpoints_of_silent_nodes(control.now()).any(|(_, endpoint)| is_meant(&endpoint.name));
    if !is_container && node.tables.services().any(|service| is_meant(&service.name)) {
        let service = node.tables.service(reference)?;
        return Ok(NamedEndpoint {
            endpoint: backend_of(control, state, service)?,
            service: Some(service),
            alias: None,
        });
    }

    let refusal = match node.endpoints_meant(control.now(), reference) {
        Ok(endpoints) => return Ok(NamedEndpoint { endpoint: endpoints[0], service: None, alias: None }),
        Err(refusal) => refusal,
    };
    let aliased = node.endpoints_with_alias(control.now(), reference);
    if is_container || aliased.is_empty() {
        return Err(refusal);
    }
    let endpoint = replica_for_alias(node, reference, &aliased)?;
    Ok(NamedEndpoint { endpoint, service: None, alias: Some(reference.to_owned()) })
}

/// Chooses one of the endpoints that have `alias`, as [`backend_of`] does. Fails unless their containers are replicas:
/// two Compose projects may each have a `db`.
fn replica_for_alias<'a>(
    node: &'a NodeState,
    alias: &str,
    aliased: &[EndpointRecord],
) -> Result<&'a EndpointRecord, Refusal> {
    let tables = &node.tables;
    let networks = aliased.iter().map(|endpoint| endpoint.network).into_set();
    if !networks
        .iter()
        .any(|network| aliased.iter().all(|endpoint| is_among_those_on(node, endpoint, aliased, network)))
    {
        let choices = aliased.iter().filter_map(|it| Some(format!("{} on {}", it.name, tables.network_of(it)?.name)));
        return Err(Refusal::Conflict(format!(
            "{alias} is an alias on several networks: {}; use a container's own name, or {alias}.NETWORK",
            listed(choices)
        )));
    }

    let in_reach = aliased.iter().filter_map(|endpoint| tables.get_endpoint(&endpoint.id)).filter(|it| !it.silent);
    let chosen = in_reach.min_by_key(|&endpoint| {
        let service = endpoint.service.as_ref().and_then(|membership| tables.get_service(&membership.service));
        let is_ready = service.is_none_or(|service| endpoint.takes_flows(service));
        (!is_ready, tables.rotation(endpoint), endpoint.holder != EndpointLocation::Here, &endpoint.name)
    });
    chosen.ok_or_else(|| {
        let names = listed(aliased.iter().map(|endpoint| &endpoint.name).into_set());
        Refusal::Conflict(format!("{alias} is an alias of {names}, whose host does not answer: see `vxmesh status`"))
    })
}

/// Whether the container of `endpoint`, one of `namesakes`, has their name on `network` too.
pub(super) fn is_among_those_on(
    node: &NodeState,
    endpoint: &EndpointRecord,
    namesakes: &[EndpointRecord],
    network: &Id,
) -> bool {
    endpoint.network == *network
        || namesakes.iter().any(|other| other.network == *network && node.counts_as_one_container(endpoint, other))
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
