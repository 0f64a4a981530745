//! `ls --filter`, by Docker's rules: conditions with one key are alternatives, and those with
//! different keys must all hold. Labels are the exception: each must be there.

use anyhow::ensure;

use crate::api;

/// An object that `ls` lists.
pub(super) trait Filterable {
    /// The keys of `--filter` besides `name` and `id`.
    const FILTER_KEYS: &[&str] = &[];

    fn id(&self) -> &str;
    fn name(&self) -> &str;

    /// Tests a condition whose key is one of [`Filterable::FILTER_KEYS`].
    fn matches(&self, _key: &str, _value: &str) -> bool {
        false
    }
}

/// Keeps the objects that pass the conditions.
pub(super) fn apply<T: Filterable>(conditions: &[(String, String)], mut objects: Vec<T>) -> anyhow::Result<Vec<T>> {
    let keys = [&["name", "id"], T::FILTER_KEYS].concat();
    for (key, _) in conditions {
        ensure!(keys.contains(&&**key), "there is no filter {key:?}: use {}", keys.join(", "));
    }
    objects.retain(|object| {
        let holds = |key: &str, value: &str| match key {
            "name" => object.name().contains(value),
            "id" => object.id().starts_with(value),
            _ => object.matches(key, value),
        };
        conditions.iter().all(|(key, value)| match &**key {
            "label" => holds(key, value),
            _ => conditions.iter().any(|(other, value)| other == key && holds(key, value)),
        })
    });
    Ok(objects)
}

/// The names of the one driver: its own, its plug-in's for Swarm, and the one that it stands in for.
pub(super) const DRIVER_NAMES: [&str; 3] = ["vxmesh", "vxmesh:swarm", "overlay"];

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

impl Filterable for api::Endpoint {
    const FILTER_KEYS: &[&str] = &["network", "service"];

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn matches(&self, key: &str, value: &str) -> bool {
        match key {
            "network" => self.network == value,
            _ => self.service.as_ref().is_some_and(|service| service.name == value),
        }
    }
}

impl Filterable for api::Service {
    const FILTER_KEYS: &[&str] = &["network"];

    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn matches(&self, _key: &str, value: &str) -> bool {
        self.networks.iter().any(|network| network.name == value)
    }
}

impl Filterable for api::Node {
    fn id(&self) -> &str {
        &self.id
    }

    fn name(&self) -> &str {
        &self.name
    }
}
