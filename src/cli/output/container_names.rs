//! Docker's names for containers whose endpoints are named after their ids.
//!
//! A name is unique on its network, but Compose gives replicas on two hosts the same one. The later endpoint is then
//! named after its id, and has Docker's name as its first alias. Only tables and the web UI show that name: JSON and
//! quiet output keep the one that selects the endpoint.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::api::{Endpoint, EndpointFilter, Holder};
use crate::cli::output;
use crate::client::Client;

/// The names that containers have in their engine, by the ids of those endpoints that could not get them.
///
/// A name above 63 characters is no alias either. The first alias is then one that all replicas share, such as their
/// service's, so containers that would look alike on one host are left out.
pub(in crate::cli) fn engine_names(endpoints: &[Endpoint]) -> BTreeMap<&str, &str> {
    let mut containers: BTreeMap<_, BTreeSet<&String>> = BTreeMap::new();
    for endpoint in endpoints {
        let name = first_alias_for_id(endpoint).unwrap_or(&endpoint.name);
        let container = endpoint.container.as_ref().unwrap_or(&endpoint.id);
        containers.entry((name, remote_host(endpoint))).or_default().insert(container);
    }

    let mut names = BTreeMap::new();
    for endpoint in endpoints {
        if let Some(name) = first_alias_for_id(endpoint)
            && containers[&(name, remote_host(endpoint))].len() == 1
        {
            names.insert(endpoint.id.as_str(), name);
        }
    }
    names
}

fn first_alias_for_id(endpoint: &Endpoint) -> Option<&str> {
    endpoint.aliases.first().filter(|_| endpoint.name == output::short(&endpoint.id)).map(String::as_str)
}

/// The name of the endpoint's host, unless that is the one that has listed it.
pub(in crate::cli) fn remote_host(endpoint: &Endpoint) -> Option<&str> {
    match &endpoint.holder {
        Holder::Remote { node, .. } => Some(node),
        _ => None,
    }
}

#[derive(Debug, Serialize)]
struct ContainerName {
    name: String,
    host: String,
}

/// The containers that have one of the [`engine_names`], by the names of their endpoints.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub(in crate::cli) struct ContainerNames {
    known: BTreeMap<String, ContainerName>,
    /// Ids that are gone or are shown as they are, so that `flows --follow` does not ask for them again.
    #[serde(skip)]
    without_name: BTreeSet<String>,
}

impl ContainerNames {
    /// Looks up the containers behind these names of endpoints.
    pub(in crate::cli) fn of<'a>(client: &Client, names: impl IntoIterator<Item = &'a str>) -> ContainerNames {
        let mut found = ContainerNames::default();
        found.look_up(client, names.into_iter().collect());
        found
    }

    /// The containers among all endpoints of the cluster. `own_host` is the one that has listed them.
    pub(in crate::cli) fn among(endpoints: &[Endpoint], own_host: &str) -> ContainerNames {
        let mut found = ContainerNames::default();
        found.add(endpoints, own_host);
        found
    }

    /// Adds the containers behind these names. A large cluster's list of endpoints is long, so this asks for it only if
    /// a name is a new id. If the daemon does not answer, the table shows the ids.
    pub(in crate::cli) fn look_up(&mut self, client: &Client, mut names: Vec<&str>) {
        names.retain(|name| {
            output::is_short_id(name) && !self.known.contains_key(*name) && !self.without_name.contains(*name)
        });
        if names.is_empty() {
            return;
        }
        let Ok(endpoints) = client.endpoints(&EndpointFilter { away: true, ..Default::default() }) else { return };
        let Ok(status) = client.status() else { return };

        self.without_name.extend(names.into_iter().map(str::to_owned));
        self.add(&endpoints, &status.details.status.name);
    }

    fn add(&mut self, endpoints: &[Endpoint], own_host: &str) {
        let engine_names = engine_names(endpoints);
        for endpoint in endpoints {
            if let Some(name) = engine_names.get(endpoint.id.as_str()) {
                let host = remote_host(endpoint).unwrap_or(own_host).to_owned();
                self.known.insert(endpoint.name.clone(), ContainerName { name: (*name).to_owned(), host });
            } else if endpoint.aliases.is_empty() {
                // A container that has just started gets its aliases a moment later.
                self.without_name.remove(&endpoint.name);
            }
        }
    }

    /// What a table with a column for the host shows for an endpoint's name.
    pub(in crate::cli) fn name<'a>(&'a self, endpoint: &'a str) -> &'a str {
        self.known.get(endpoint).map_or(endpoint, |container| &container.name)
    }

    /// What other tables show: `shop-web-1(host-b)`. It has no space, so that `awk` finds the same columns in each row.
    pub(in crate::cli) fn name_with_host(&self, endpoint: &str) -> String {
        match self.known.get(endpoint) {
            Some(ContainerName { name, host }) => format!("{name}({host})"),
            None => endpoint.to_owned(),
        }
    }
}
