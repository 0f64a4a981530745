//! The command that makes a service as a manifest says.

use std::collections::{BTreeMap, BTreeSet};

use super::networks;
use super::spec::{Manifest, ServiceSpec};
use super::step::ManifestStep;
use crate::compact::CollectBTree;
use crate::node::{ServiceUpdate, ServiceUpdateDetails, Target};
use crate::tables::{
    AUTO_PORT_RANGE, AddressAllocator, Id, PortRange, Protocol, Published, Refusal, ServiceCreate,
    ServiceCreateDetails, ServiceRecord, Tables,
};

/// A service as it is, and as it should be.
pub(super) struct ServiceChange {
    old: Option<ServiceRecord>,
    new: ServiceRecord,
}

/// The service with this name. Unlike on the command line, a name never stands for the prefix of an id.
pub(super) fn named<'a>(tables: &'a Tables, name: &str) -> Result<Option<&'a ServiceRecord>, Refusal> {
    let exists = tables.services_called(name).any(|service| service.name.eq_ignore_ascii_case(name));
    if exists { tables.service(name).map(Some) } else { Ok(None) }
}

/// Whether Swarm's leader writes the service. It would undo a change, and create the service again after a removal.
pub(super) fn is_of_swarm(tables: &Tables, service: &ServiceRecord) -> bool {
    let mut networks = service.networks.iter().filter_map(|id| tables.get_network(id));
    service.networks.is_empty() || networks.any(|network| network.allocator == AddressAllocator::Engine)
}

/// A service without name and networks.
pub(super) fn default_service() -> ServiceRecord {
    ServiceCreate::default().record(Id([0; 32]), String::new(), Vec::new())
}

/// Skips a network that was removed while another host added it to the service.
pub(super) fn network_names<'a>(tables: &Tables, ids: impl IntoIterator<Item = &'a Id>) -> Vec<String> {
    ids.into_iter().filter_map(|id| tables.get_network(id)).map(|network| network.name.clone()).collect()
}

impl ServiceChange {
    /// Pairs the existing service called `name`, if any, with the record that it should have according to `spec`, its
    /// description in a manifest. `free_ports` chooses a host port for each published port that specifies none. Fails
    /// if the manifest may not change the service, or names an unknown network.
    pub(super) fn new(
        tables: &Tables,
        (name, spec): (&str, &ServiceSpec),
        prune: bool,
        free_ports: &mut FreePorts,
    ) -> Result<ServiceChange, Refusal> {
        let old = named(tables, name)?;
        // The lookup ignores case, but the manifest must spell the name exactly.
        if let Some(old) = old.filter(|old| old.name != name) {
            return Err(Refusal::Conflict(format!("it already exists as {}: use exactly that spelling", old.name)));
        }
        if old.is_some_and(|old| is_of_swarm(tables, old)) {
            return Err(Refusal::Conflict("it belongs to Docker's Swarm: use `docker service update`".to_owned()));
        }

        // A field that the manifest leaves out keeps its value, or with `prune` returns to its default.
        let base = match old {
            Some(old) if !prune => old.clone(),
            _ => default_service(),
        };
        let old_ports = old.map_or(&[][..], |old| &old.published);
        let published = match &spec.published {
            Some(ranges) => free_ports.assign(ranges, old_ports)?,
            None => base.published,
        };

        // Aliases are DNS names, so those that differ only in case are duplicates.
        let mut aliases = spec.aliases.clone().unwrap_or(base.aliases);
        let mut seen = BTreeSet::new();
        aliases.retain(|alias| seen.insert(alias.to_ascii_lowercase()));

        let new = ServiceRecord {
            name: name.to_owned(),
            networks: network_ids(tables, &spec.networks)?,
            mode: spec.mode.unwrap_or(base.mode),
            scheduler: spec.scheduler.unwrap_or(base.scheduler),
            affinity: spec.affinity.unwrap_or(base.affinity),
            health: spec.health.clone().unwrap_or(base.health),
            drain: spec.drain.unwrap_or(base.drain),
            prefer_local: spec.prefer_local.unwrap_or(base.prefer_local),
            aliases,
            published,
            ..base
        };
        Ok(ServiceChange { old: old.cloned(), new })
    }

    /// `None` if the service is as it should be.
    pub(super) fn step(&self, tables: &Tables) -> Option<ManifestStep> {
        let Some(old) = &self.old else {
            let new = self.new.clone();
            let service = ServiceCreate {
                name: new.name,
                networks: network_names(tables, &new.networks),
                mode: new.mode,
                scheduler: new.scheduler,
                affinity: new.affinity,
                health: new.health,
                drain: Some(new.drain),
                aliases: new.aliases,
                published: new.published,
            };
            return Some(ManifestStep::CreateService(ServiceCreateDetails { service, prefer_local: new.prefer_local }));
        };
        update(tables, old, &self.new)
    }

    /// Splits off a step that only gives up ports and aliases, so that two services can swap them.
    pub(super) fn release(&mut self, tables: &Tables) -> Option<ManifestStep> {
        let old = self.old.as_mut()?;
        let before = old.clone();
        let kept = BTreeSet::from_iter(&self.new.published);
        old.aliases.retain(|alias| self.new.aliases.contains(alias));
        old.published.retain(|port| kept.contains(port));
        update(tables, &before, old)
    }
}

fn network_ids(tables: &Tables, names: &[String]) -> Result<Vec<Id>, Refusal> {
    let mut ids = Vec::new();
    for name in names {
        let Some(network) = networks::named(tables, name) else {
            return Err(Refusal::NotFound(format!("there is no network {name:?}: add it, or use a different network")));
        };
        if network.allocator == AddressAllocator::Engine {
            return Err(Refusal::Conflict(format!(
                "network {name} belongs to Docker's Swarm: use a different network"
            )));
        }
        if !ids.contains(&network.id) {
            ids.push(network.id);
        }
    }
    if ids.is_empty() {
        return Err(Refusal::Invalid("a service needs at least one network: list one in `networks`".to_owned()));
    }
    Ok(ids)
}

/// Returns the step of a manifest's plan that updates a service from `old` to `new`, or `None` if there is nothing to
/// update. The step has only the fields that differ, so that it does not undo a concurrent update of the others.
fn update(tables: &Tables, old: &ServiceRecord, new: &ServiceRecord) -> Option<ManifestStep> {
    let (published_add, published_rm) = port_changes(&old.published, &new.published);
    let joined = new.networks.iter().filter(|id| !old.is_on(id));
    // A network that no longer exists need not be left.
    let left = old.networks.iter().filter(|id| !new.is_on(id) && tables.get_network(id).is_some());

    let update = ServiceUpdate {
        networks_add: network_names(tables, joined),
        networks_rm: left.map(Id::to_string).collect(),
        mode: changed(&old.mode, &new.mode),
        scheduler: changed(&old.scheduler, &new.scheduler),
        affinity: changed(&old.affinity, &new.affinity),
        health: changed(&old.health, &new.health),
        drain: changed(&old.drain, &new.drain),
        aliases_add: new.aliases.iter().filter(|alias| !old.aliases.contains(alias)).cloned().collect(),
        aliases_rm: old.aliases.iter().filter(|alias| !new.aliases.contains(alias)).cloned().collect(),
        published_add,
        published_rm,
        weights: BTreeMap::new(),
    };

    let update = ServiceUpdateDetails { update, prefer_local: changed(&old.prefer_local, &new.prefer_local) };
    if update == ServiceUpdateDetails::default() {
        return None;
    }
    Some(ManifestStep::UpdateService(old.id, update))
}

/// The ports to publish, and the targets to close. An update closes all ports with one target, so those that stay are
/// added again.
fn port_changes(old: &[Published], new: &[Published]) -> (Vec<Published>, Vec<Target>) {
    let had = BTreeSet::from_iter(old);
    let wanted = BTreeSet::from_iter(new);
    let closed: BTreeSet<(u16, Protocol)> = had.difference(&wanted).map(|port| (port.target, port.protocol)).into_set();

    let opened = new.iter().filter(|port| !had.contains(port) || closed.contains(&(port.target, port.protocol)));
    let targets = closed.iter().map(|&(target, protocol)| Target { target, protocol });
    (opened.cloned().collect(), targets.collect())
}

fn changed<T: Clone + PartialEq>(old: &T, new: &T) -> Option<T> {
    if old == new { None } else { Some(new.clone()) }
}

/// Chooses the numbers of published ports. The daemon's own choice could take one that a later service names.
pub(super) struct FreePorts {
    /// The ports of [`AUTO_PORT_RANGE`] that the manifest names.
    named: BTreeSet<(Protocol, u16)>,
    taken: BTreeSet<(Protocol, u16)>,
}

impl FreePorts {
    pub(super) fn new(tables: &Tables, manifest: &Manifest) -> FreePorts {
        let lists = manifest.services.values().filter_map(|spec| expand(spec.published.as_ref()?).ok());
        let named = lists.flatten().filter_map(|port| number_in_auto_range(&port)).into_set();

        let of_services = tables.services().flat_map(|service| &service.published);
        let of_endpoints = tables.endpoints().flat_map(|endpoint| &endpoint.published);
        let published = of_services.chain(of_endpoints).filter_map(number_in_auto_range);
        FreePorts { taken: published.chain(named.iter().copied()).into_set(), named }
    }

    /// The single ports, each with a number. A port without one keeps that of the same port in `old`.
    fn assign(&mut self, ranges: &[PortRange], old: &[Published]) -> Result<Vec<Published>, Refusal> {
        let mut ports = expand(ranges)?;

        let mut reusable: BTreeMap<Published, Vec<u16>> = BTreeMap::new();
        let given: BTreeSet<&Published> = ports.iter().into_set();
        for port in old.iter().rev().filter(|port| !given.contains(port)) {
            let number = port.published.filter(|number| !self.named.contains(&(port.protocol, *number)));
            reusable.entry(Published { published: None, ..port.clone() }).or_default().extend(number);
        }

        let mut unseen = BTreeMap::new();
        for port in ports.iter_mut().filter(|port| port.published.is_none()) {
            let protocol = port.protocol;
            let kept = reusable.get_mut(&*port).and_then(Vec::pop);
            let numbers = unseen.entry(protocol).or_insert(AUTO_PORT_RANGE);
            // If none is left, the command says so.
            port.published = kept.or_else(|| numbers.find(|number| self.taken.insert((protocol, *number))));
        }
        Ok(ports)
    }
}

fn number_in_auto_range(port: &Published) -> Option<(Protocol, u16)> {
    let number = port.published.filter(|number| AUTO_PORT_RANGE.contains(number))?;
    Some((port.protocol, number))
}

/// The single ports of the ranges.
fn expand(ranges: &[PortRange]) -> Result<Vec<Published>, Refusal> {
    Published::check_count(ranges.iter().map(|range| usize::from(range.count)).sum())?;
    let ports = ranges.iter().flat_map(|range| (0..range.count).map(move |offset| shifted(&range.first, offset)));
    ports.collect::<Option<_>>().ok_or_else(|| Refusal::Invalid("a port range goes past 65535".to_owned()))
}

/// The port `offset` after `first`. `None` if a number overflows.
fn shifted(first: &Published, offset: u16) -> Option<Published> {
    let published = match first.published {
        Some(number) => Some(number.checked_add(offset)?),
        None => None,
    };
    Some(Published { published, target: first.target.checked_add(offset)?, ..first.clone() })
}
