//! The command that makes a network as a manifest says.

use std::fmt::Display;

use ipnet::IpNet;

use super::spec::NetworkSpec;
use super::step::ManifestStep;
use crate::compact::CollectBTree;
use crate::node::NetworkUpdate;
use crate::tables::{NetworkOption, NetworkRecord, NewNetwork, Refusal, Tables};

/// The network with this name. Unlike on the command line, a name such as `db` never stands for the prefix of an id.
pub(super) fn named<'a>(tables: &'a Tables, name: &str) -> Option<&'a NetworkRecord> {
    tables.network(name).ok().filter(|network| network.name.eq_ignore_ascii_case(name))
}

/// The command that creates or updates a network to match `spec`. `None` if the network is as it should be.
pub(super) fn step(
    tables: &Tables,
    name: &str,
    spec: &NetworkSpec,
    prune: bool,
) -> Result<Option<ManifestStep>, Refusal> {
    let Some(old) = named(tables, name) else {
        return Ok(Some(ManifestStep::CreateNetwork(request(name, spec), Vec::new())));
    };
    if old.name != name {
        return Err(Refusal::Conflict(format!("it already exists as {}: use exactly that spelling", old.name)));
    }
    check_immutable(tables, old, spec)?;

    let update = network_update(old, spec, prune);
    if update == NetworkUpdate::default() {
        return Ok(None);
    }
    Ok(Some(ManifestStep::UpdateNetwork(old.id, update)))
}

/// The subnets and labels in which `spec` differs from a network.
fn network_update(old: &NetworkRecord, spec: &NetworkSpec, prune: bool) -> NetworkUpdate {
    let labels = match &spec.labels {
        Some(labels) => labels.clone(),
        None if prune => Default::default(),
        None => old.labels.clone(),
    };

    NetworkUpdate {
        subnets_add: spec.subnets.iter().filter(|net| !has_subnet(old, net)).copied().collect(),
        gateways: spec.gateways.iter().filter(|ip| old.pool_of(**ip).is_none()).copied().collect(),
        labels_rm: old.labels.keys().filter(|key| !labels.contains_key(*key)).cloned().collect(),
        labels_add: labels.into_iter().filter(|(key, value)| old.labels.get(key) != Some(value)).into_map(),
    }
}

fn request(name: &str, spec: &NetworkSpec) -> NewNetwork {
    let options = NetworkOption::ALL.into_iter().filter(|option| match option {
        NetworkOption::Encrypted => spec.encrypted == Some(true),
        NetworkOption::Multicast => spec.multicast == Some(true),
        // The request has a field for it.
        NetworkOption::Mtu => false,
    });
    NewNetwork {
        name: name.to_owned(),
        subnets: spec.subnets.clone(),
        gateways: spec.gateways.clone(),
        ip_range: spec.ip_range,
        vni: spec.vni,
        mtu: spec.mtu,
        internal: spec.internal.unwrap_or_default(),
        options: options.map(|option| (option.key().to_owned(), "true".to_owned())).into_map(),
        labels: spec.labels.clone().unwrap_or_default(),
        ..NewNetwork::default()
    }
}

fn has_subnet(network: &NetworkRecord, net: &IpNet) -> bool {
    network.pools.iter().any(|pool| pool.net == *net)
}

/// Fails if `spec`, a network as a manifest describes it, differs from the existing network `old` in a setting that is
/// fixed at creation. The error lists all such differences.
fn check_immutable(tables: &Tables, old: &NetworkRecord, spec: &NetworkSpec) -> Result<(), Refusal> {
    // Name all fields, so that a new one does not compile without a decision here.
    let NetworkSpec { vni, mtu, internal, encrypted, multicast, ip_range, gateways: _, subnets: _, labels: _ } = *spec;
    let range = old.pools.iter().find_map(|pool| pool.range).map_or("none".to_owned(), |range| range.to_string());
    // A network without `--mtu` also has the MTU from before a path or a seal lowered it.
    let other_mtu = mtu.filter(|mtu| old.mtu.is_some() || !tables.has_mtu(old, *mtu));

    // `change` describes a difference as text. It returns `None` if the values are equal, or if the manifest leaves the
    // setting out.
    let fields = [
        change("vni", old.vni, vni),
        change("mtu", old.mtu.unwrap_or_else(|| tables.mtu(old)), other_mtu),
        change("internal", old.internal, internal),
        change("encrypted", old.encrypted(), encrypted),
        change("multicast", old.multicast(), multicast),
        change("ip-range", range, ip_range.map(|range| range.to_string())),
    ];
    let mut changes: Vec<String> = fields.into_iter().flatten().collect();

    for &gateway in &spec.gateways {
        if let Some(pool) = old.pool_of(gateway) {
            changes.extend(change("gateway", pool.gateway, Some(gateway)));
        }
    }

    // A manifest without subnets keeps those that the network has.
    for pool in &old.pools {
        if !spec.subnets.is_empty() && !spec.subnets.contains(&pool.net) {
            changes.push(format!("the removal of subnet {}", pool.net));
        }
    }

    if changes.is_empty() {
        return Ok(());
    }
    Err(Refusal::Conflict(format!(
        "cannot be changed in place: {}; keep the current settings, or remove the network first with `vxmesh network \
         rm {}`",
        changes.join(", "),
        old.name
    )))
}

fn change<T: PartialEq + Display>(key: &str, old: T, new: Option<T>) -> Option<String> {
    new.filter(|new| *new != old).map(|new| format!("{key} from {old} to {new}"))
}
