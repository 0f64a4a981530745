//! `ls --filter`, by Docker's rules: conditions with one key are alternatives, and those with
//! different keys must all hold. Labels are the exception: each must be there.

use std::net::IpAddr;

use anyhow::{Context, ensure};
use ipnet::IpNet;

use crate::api;

/// An object that `ls` lists.
pub(in crate::cli) trait Filterable {
    /// The keys of `--filter` besides `name` and `id`.
    const FILTER_KEYS: &[&str] = &[];

    fn id(&self) -> &str;
    fn name(&self) -> &str;

    /// Tests a condition whose key is one of [`Filterable::FILTER_KEYS`].
    fn matches(&self, _key: &str, _value: &str) -> bool {
        false
    }

    /// Refuses a value that no object can have. A typing error would otherwise look like an empty list.
    fn check_value(_key: &str, _value: &str) -> anyhow::Result<()> {
        Ok(())
    }
}

fn check_one_of(key: &str, value: &str, values: &[&str]) -> anyhow::Result<()> {
    ensure!(values.contains(&value), "unknown {key} {value:?}: use one of {}", values.join(", "));
    Ok(())
}

/// A subnet, or a single address.
fn subnet(value: &str) -> Option<IpNet> {
    value.parse().ok().or_else(|| value.parse::<IpAddr>().ok().map(IpNet::from))
}

/// Keeps the objects that pass the conditions. Of the values of one key, any will do, but all labels must match.
pub(in crate::cli) fn apply<T: Filterable>(
    conditions: &[(String, String)],
    mut objects: Vec<T>,
) -> anyhow::Result<Vec<T>> {
    let keys = [&["name", "id"], T::FILTER_KEYS].concat();
    for (key, value) in conditions {
        ensure!(keys.contains(&&**key), "unknown filter {key:?}: use one of {}", keys.join(", "));
        T::check_value(key, value)?;
    }

    objects.retain(|object| {
        conditions.iter().all(|(key, value)| match &**key {
            "label" => holds(object, key, value),
            _ => conditions.iter().any(|(other, value)| other == key && holds(object, key, value)),
        })
    });
    Ok(objects)
}

fn holds(object: &impl Filterable, key: &str, value: &str) -> bool {
    match key {
        "name" => object.name().contains(value),
        "id" => object.id().starts_with(value),
        _ => object.matches(key, value),
    }
}

/// The names of the one driver: its own, its plug-in's for Swarm, and the one that it stands in for.
pub(in crate::cli) const DRIVER_NAMES: [&str; 3] = ["vxmesh", "vxmesh:swarm", "overlay"];

impl Filterable for api::Network {
    const FILTER_KEYS: &[&str] = &["label", "driver"];

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn matches(&self, key: &str, value: &str) -> bool {
        match (key, value.split_once('=')) {
            ("driver", _) => DRIVER_NAMES.contains(&value),
            (_, Some((label, wanted))) => self.labels.get(label).is_some_and(|has| has == wanted),
            (_, None) => self.labels.contains_key(value),
        }
    }
}

/// Stands for this host in `node=`, as in Docker.
pub(in crate::cli) const OWN_NODE: &str = "self";

/// Whether a value is an object's name, or its id as `ls` prints it. A shorter prefix could be another object's name.
fn is_meant(name: &str, id: &str, value: &str) -> bool {
    name == value || value.len() >= 12 && id.starts_with(value)
}

/// Replaces each `node=` by the name that endpoints have for that node.
pub(in crate::cli) fn resolve_nodes(conditions: &mut [(String, String)], nodes: &[api::Node]) -> anyhow::Result<()> {
    for (_, value) in conditions.iter_mut().filter(|(key, value)| key == "node" && value != OWN_NODE) {
        let node = nodes.iter().find(|node| is_meant(&node.name, &node.id, value));
        let node = node.with_context(|| format!("there is no host {value:?}: `vxmesh node ls` lists the hosts"))?;
        *value = if node.this { OWN_NODE.to_owned() } else { node.name.clone() };
    }
    Ok(())
}

impl Filterable for api::Endpoint {
    const FILTER_KEYS: &[&str] = &["network", "service", "node", "ip", "container"];

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn matches(&self, key: &str, value: &str) -> bool {
        match key {
            "network" => is_meant(&self.network, &self.network_id, value),
            "node" => match &self.holder {
                api::Holder::Remote { node, .. } => node == value,
                holder => matches!(holder, api::Holder::Local { .. }) && value == OWN_NODE,
            },
            "ip" => subnet(value).is_some_and(|net| self.addresses.iter().any(|ip| net.contains(&ip.addr()))),
            "container" => self.container.as_ref().is_some_and(|id| id.starts_with(value)),
            _ => self.service.as_ref().is_some_and(|service| is_meant(&service.name, &service.id, value)),
        }
    }

    fn check_value(key: &str, value: &str) -> anyhow::Result<()> {
        ensure!(
            key != "ip" || subnet(value).is_some(),
            "{value:?} is not an address or subnet: use a form such as 10.1.0.0/24"
        );
        Ok(())
    }
}

impl Filterable for api::ServiceDetails {
    const FILTER_KEYS: &[&str] = &["network"];

    fn id(&self) -> &str {
        &self.service.id
    }

    fn name(&self) -> &str {
        &self.service.name
    }

    fn matches(&self, _key: &str, value: &str) -> bool {
        self.service.networks.iter().any(|network| network.name == value)
    }
}

impl Filterable for api::NodeDetails {
    const FILTER_KEYS: &[&str] = &["state", "availability", "role", "version"];

    fn id(&self) -> &str {
        &self.node.id
    }

    fn name(&self) -> &str {
        &self.node.name
    }

    fn matches(&self, key: &str, value: &str) -> bool {
        match key {
            "state" if value == "away" => self.away,
            "state" => match self.node.state {
                api::NodeState::Up => value == "up",
                api::NodeState::Down { .. } => value == "down",
                api::NodeState::Removed { .. } => value == "removed",
                api::NodeState::Unknown | api::NodeState::Later(_) => value == "unknown",
            },
            "availability" => self.node.drained == (value == "drain"),
            // Swarm's managers are those whose quorum decides.
            "role" => self.node.votes == (value == "manager"),
            _ => self.node.version.strip_prefix(value).is_some_and(|rest| rest.is_empty() || rest.starts_with('.')),
        }
    }

    fn check_value(key: &str, value: &str) -> anyhow::Result<()> {
        match key {
            "state" => check_one_of(key, value, &["up", "down", "away", "unknown", "removed"]),
            "availability" => check_one_of(key, value, &["active", "drain"]),
            "role" => check_one_of(key, value, &["manager", "worker"]),
            _ => Ok(()),
        }
    }
}
