//! Conflicts between the names of services and other names.

use crate::tables::name::check_not_localhost;
use crate::tables::service::check::strip_tasks;
use crate::tables::{BACKEND_OF_LABEL, EndpointRecord, Id, Refusal, ServiceRecord, Tables};

impl Tables {
    /// Checks a new or changed service, and its names against all others. `Tables::assign_ports`
    /// checks the ports.
    pub fn check_service(&self, service: &ServiceRecord) -> Result<(), Refusal> {
        service.entry().check()?;
        service.check_consistent()?;
        check_not_localhost(&service.name)?;
        for alias in &service.aliases {
            check_not_localhost(alias)?;
        }

        // It would keep `docker compose down` from removing the network, and the next `up` from creating it.
        if let Some(network) = service.networks.iter().filter_map(|id| self.get_network(id)).find(|it| it.is_stand_in())
        {
            return Err(Refusal::Conflict(format!(
                "network {} stands in for a bridge of Docker, so it cannot have services: create a network with \
                 `vxmesh network create NAME`, and use it as an external one",
                network.name
            )));
        }

        let others = self.services_sharing_names(service);
        if let Some(other) = others.iter().find(|other| other.name.eq_ignore_ascii_case(&service.name)) {
            return Err(Refusal::Conflict(format!(
                "service {} already exists ({}): choose another name, or remove it first",
                other.name,
                other.id.short()
            )));
        }
        for other in others {
            check_beside(service, other)?;
        }

        service.networks.iter().try_for_each(|network| self.check_endpoints(service, network))
    }

    /// The other services that have one of a service's names, also without its prefix `tasks.`.
    fn services_sharing_names(&self, service: &ServiceRecord) -> Vec<&ServiceRecord> {
        let mut others = Vec::new();
        for name in service.aliases.iter().chain([&service.name]) {
            others.extend(self.services_called(name));
            if let Some(name) = strip_tasks(name) {
                others.extend(self.services_called(name));
            }
        }
        others.retain(|other| other.id != service.id);
        others
    }

    /// Checks that no endpoint of a network has a name of the service.
    fn check_endpoints(&self, service: &ServiceRecord, network: &Id) -> Result<(), Refusal> {
        let mut others = self.endpoints_of(network).filter(|endpoint| !self.is_labelled_for(endpoint, service));
        let clash = others.find_map(|endpoint| {
            if service.excludes_endpoint_name(&endpoint.name) {
                return Some((endpoint, "name", &endpoint.name));
            }
            let alias = endpoint.aliases.iter().find(|alias| service.is_called(alias))?;
            Some((endpoint, "alias", alias))
        });
        let Some((endpoint, what, name)) = clash else { return Ok(()) };
        let network = self.network_name(network);
        Err(Refusal::Conflict(format!(
            "{name} is already the {what} of endpoint {} on network {network}, so service {} cannot use it: choose \
             another name, or detach that endpoint",
            endpoint.name, service.name
        )))
    }

    /// Whether a label will make a container a backend. Its host then gives up the names that the service needs.
    fn is_labelled_for(&self, endpoint: &EndpointRecord, service: &ServiceRecord) -> bool {
        let label = self.labels_of(&endpoint.id).and_then(|labels| labels.get(BACKEND_OF_LABEL));
        endpoint.container.is_some() && label.is_some_and(|name| name.eq_ignore_ascii_case(&service.name))
    }
}

/// Checks that two services on one network have no name in common.
fn check_beside(service: &ServiceRecord, other: &ServiceRecord) -> Result<(), Refusal> {
    if !service.networks.iter().any(|network| other.is_on(network)) {
        return Ok(());
    }
    let alias = service.aliases.iter().find(|alias| other.is_called(alias));
    let name = if other.has_alias(&service.name) { Some(&service.name) } else { alias };
    match name {
        Some(name) => Err(Refusal::Conflict(format!(
            "the name {name} is already used by service {} on the same network: choose another",
            other.name
        ))),
        None => Ok(()),
    }
}
