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

/// The name of an endpoint's container in its engine, if the endpoint could not get that name.
pub(in crate::cli) fn engine_name(endpoint: &Endpoint) -> Option<&String> {
    endpoint.aliases.first().filter(|_| endpoint.name == output::short(&endpoint.id))
}

#[derive(Debug, Serialize)]
struct ContainerName {
    name: String,
    host: String,
}

/// The containers that have an [`engine_name`], by the names of their endpoints.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub(in crate::cli) struct ContainerNames {
    known: BTreeMap<String, ContainerName>,
    /// Ids that no endpoint has any more, so that `flows --follow` does not ask for them again.
    #[serde(skip)]
    gone: BTreeSet<String>,
}

impl ContainerNames {
    /// Looks up the containers behind these names of endpoints.
    pub(in crate::cli) fn of<'a>(client: &Client, names: impl IntoIterator<Item = &'a str>) -> ContainerNames {
        let mut found = ContainerNames::default();
        found.look_up(client, names.into_iter().collect());
        found
    }

    /// Adds the containers behind these names. A large cluster's list of endpoints is long, so this asks for it only if
    /// a name is a new id. If the daemon does not answer, the table shows the ids.
    pub(in crate::cli) fn look_up(&mut self, client: &Client, mut names: Vec<&str>) {
        names.retain(|name| output::is_short_id(name) && !self.known.contains_key(*name) && !self.gone.contains(*name));
        if names.is_empty() {
            return;
        }
        let Ok(endpoints) = client.endpoints(&EndpointFilter { away: true, ..Default::default() }) else { return };
        let Ok(status) = client.status() else { return };

        self.gone.extend(names.into_iter().map(str::to_owned));
        for endpoint in &endpoints {
            // A container that has just started gets its aliases a moment later.
            self.gone.remove(&endpoint.name);

            let Some(name) = engine_name(endpoint) else { continue };
            let host = match &endpoint.holder {
                Holder::Remote { node, .. } => node,
                _ => &status.details.status.name,
            };
            self.known.insert(endpoint.name.clone(), ContainerName { name: name.clone(), host: host.clone() });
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
