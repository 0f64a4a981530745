//! Commands for services. A change starts from the service's latest record; `edits` merges concurrent ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Deserializer, Serialize};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::balance::Scheduler;

use super::endpoint_references::SHORT_ID_DIGITS;
use super::{IpamResult, NodeState, records};
use crate::cluster::entry::EntryKey;
use crate::compact::CollectBTree;
use crate::tables::{Health, Id, Mode, Protocol, Published, Refusal, ServiceRecord, check_list_lengths, listed};

/// Changes to a service. Omitted fields are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ServiceUpdate {
    /// Networks to add the service to, by name or id.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks_add: Vec<String>,
    /// Networks to remove the service from, by name or id.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks_rm: Vec<String>,
    /// What the service's name resolves to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<Mode>,
    /// How an endpoint is chosen for a new flow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduler: Option<Scheduler>,
    /// The client affinity timeout, in seconds; `null` disables affinity.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "given")]
    pub affinity: Option<Option<u32>>,
    /// The health check; `null` disables it.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "given")]
    pub health: Option<Option<Health>>,
    /// How long a detach waits for open flows to finish, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<u32>,
    /// Aliases to add.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases_add: Vec<String>,
    /// Aliases to remove.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases_rm: Vec<String>,
    /// Ports to publish.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub published_add: Vec<Published>,
    /// Ports to unpublish, by target port.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub published_rm: Vec<Target>,
    /// Load-balancing weights, by endpoint name or id. The endpoints can be on any host.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub weights: BTreeMap<String, u16>,
}

impl ServiceUpdate {
    /// Refuses a request that is too large for any service.
    #[doc(hidden)]
    pub fn check_size(&self) -> Result<(), Refusal> {
        Published::check_count(self.published_add.len().max(self.published_rm.len()))?;
        check_list_lengths([
            ("networks", self.networks_add.len().max(self.networks_rm.len())),
            ("aliases", self.aliases_add.len().max(self.aliases_rm.len())),
            ("weights", self.weights.len()),
        ])
    }
}

/// Changes to a service, with the settings that [`ServiceUpdate`] lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceUpdateDetails {
    /// The other changes.
    #[serde(flatten)]
    pub update: ServiceUpdate,
    /// Whether each host sends new flows to its local backends, if any are ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefer_local: Option<bool>,
}

impl From<ServiceUpdate> for ServiceUpdateDetails {
    fn from(update: ServiceUpdate) -> ServiceUpdateDetails {
        ServiceUpdateDetails { update, prefer_local: None }
    }
}

impl ServiceUpdateDetails {
    /// The refusal for a service of Swarm, with the command that has a lasting effect.
    fn refusal_for_swarm(&self, service: &str) -> Refusal {
        let ServiceUpdate { scheduler, affinity, drain, .. } = &self.update;
        let labels = [
            scheduler.map(|scheduler| format!("scheduler={}", scheduler.name())),
            affinity.map(|time| time.map_or("affinity=none".to_owned(), |time| format!("affinity=client-ip:{time}"))),
            drain.map(|seconds| format!("drain={seconds}")),
            self.prefer_local.map(|is_on| format!("prefer-local={is_on}")),
        ];
        let labels: String = labels.into_iter().flatten().map(|label| format!("--label-add vxmesh.{label} ")).collect();
        Refusal::Conflict(format!(
            "service {service} belongs to Docker's Swarm, which would undo the change: use `docker service update \
             {labels}{service}` on a manager"
        ))
    }
}

/// Distinguishes `null` from a missing field.
pub(crate) fn given<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

/// A target (container) port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Target {
    /// The port number.
    pub target: u16,
    /// The port's protocol.
    #[serde(default)]
    pub protocol: Protocol,
}

/// The networks that a [`ServiceUpdate`] names.
#[derive(Clone, Debug, Default)]
pub struct ServiceNetworkChange {
    pub add: Vec<Id>,
    pub rm: Vec<Id>,
}

impl NodeState {
    /// Creates a service, with a virtual IP on each network.
    pub fn create_service(&mut self, now: Now, service: &ServiceRecord) -> IpamResult<ServiceRecord> {
        check_list_lengths([("networks", service.networks.len()), ("aliases", service.aliases.len())])?;
        let mut service = service.clone();
        Published::check_list(&service.published)?;
        self.tables.assign_ports(&service.id, &mut service.published)?;
        self.tables.check_service(&service)?;
        for network in &service.networks {
            self.tables.network(&network.to_string())?;
        }
        self.publish_service(now, service)
    }

    pub fn update_service(
        &mut self,
        now: Now,
        id: &Id,
        networks: &ServiceNetworkChange,
        update: &ServiceUpdate,
    ) -> IpamResult<ServiceRecord> {
        self.update_service_details(now, id, networks, &update.clone().into())
    }

    pub fn update_service_details(
        &mut self,
        now: Now,
        id: &Id,
        networks: &ServiceNetworkChange,
        details: &ServiceUpdateDetails,
    ) -> IpamResult<ServiceRecord> {
        let ServiceUpdateDetails { update, prefer_local } = details;
        update.check_size()?;
        let mut service = self.tables.service(&id.to_string())?.clone();
        if service.is_of_swarm() {
            return Err(details.refusal_for_swarm(&service.name).into());
        }
        service.prefer_local = prefer_local.unwrap_or(service.prefer_local);
        service.networks.retain(|id| !self.machine.replica().is_deleted(&EntryKey::Network(*id)));
        apply(self, now, &mut service, networks, update)?;
        Published::check_list(&service.published)?;
        self.tables.assign_ports(&service.id, &mut service.published)?;
        self.tables.check_service(&service)?;
        self.publish_service(now, service)
    }

    /// Publishes a service, with the virtual IPs that it lacks.
    fn publish_service(&mut self, now: Now, service: ServiceRecord) -> IpamResult<ServiceRecord> {
        let balanced = service.networks.iter().filter(|_| service.mode == Mode::Vip);
        let vips = balanced.map(|id| Ok((id, self.choose_vips(now, &service.id, id)?)));
        let vips = vips.collect::<IpamResult<Vec<_>>>()?;
        records::update_service(&mut self.machine, now, &service);
        for (network, vips) in vips {
            self.machine.publish_vips(now, network, &service.id, vips);
        }
        Ok(service)
    }

    /// Adds or updates a service of a container engine, which chooses the id, virtual IPs and ports.
    pub fn provide_service(
        &mut self,
        now: Now,
        service: &ServiceRecord,
        vips: &BTreeMap<Id, BTreeSet<IpAddr>>,
    ) -> Result<(), Refusal> {
        self.check_not_removed()?;
        let mut service = service.clone();
        Published::check_list(&service.published)?;
        self.tables.assign_ports(&service.id, &mut service.published)?;
        service.entry().check()?;
        records::write_service(&mut self.machine, now, service.id, Some(&service));
        for network in &service.networks {
            let vips = vips.get(network).cloned().unwrap_or_default();
            self.machine.publish_vips(now, network, &service.id, vips);
        }
        Ok(())
    }

    /// Removes a service. The service's endpoints stay attached.
    pub fn remove_service(&mut self, now: Now, id: &Id) -> Result<(), Refusal> {
        self.check_not_removed()?;
        records::write_service(&mut self.machine, now, *id, None);
        Ok(())
    }
}

/// Applies a `service update` to the service's record. Settings that `request` omits stay as they are. The caller
/// checks the result.
fn apply(
    node: &NodeState,
    now: Now,
    service: &mut ServiceRecord,
    networks: &ServiceNetworkChange,
    request: &ServiceUpdate,
) -> Result<(), Refusal> {
    leave(node, service, &networks.rm)?;
    join(node, service, &networks.add)?;
    if service.networks.is_empty() {
        return Err(Refusal::Invalid(format!(
            "service {} would be left without a network: add another network first, or remove the service with `vxmesh \
             service rm {0}`",
            service.name
        )));
    }

    service.mode = request.mode.unwrap_or(service.mode);
    service.scheduler = request.scheduler.unwrap_or(service.scheduler);
    service.affinity = request.affinity.unwrap_or(service.affinity);
    if let Some(health) = &request.health {
        service.health.clone_from(health);
    }
    service.drain = request.drain.unwrap_or(service.drain);

    change_aliases(service, request)?;
    change_ports(service, request)?;
    change_weights(node, now, service, request)
}

fn leave(node: &NodeState, service: &mut ServiceRecord, networks: &[Id]) -> Result<(), Refusal> {
    for network in networks {
        let Some(index) = service.networks.iter().position(|id| id == network) else {
            let network = node.tables.network(&network.to_string())?;
            return Err(Refusal::Conflict(format!("service {} is not on network {}", service.name, network.name)));
        };
        service.networks.remove(index);
    }
    Ok(())
}

fn join(node: &NodeState, service: &mut ServiceRecord, networks: &[Id]) -> Result<(), Refusal> {
    for network in networks {
        // The network may have been removed while others were asked.
        node.tables.network(&network.to_string())?;
        if !service.is_on(network) {
            service.networks.push(*network);
        }
    }
    Ok(())
}

fn change_aliases(service: &mut ServiceRecord, request: &ServiceUpdate) -> Result<(), Refusal> {
    for alias in &request.aliases_rm {
        let before = service.aliases.len();
        service.aliases.retain(|a| !a.eq_ignore_ascii_case(alias));
        if service.aliases.len() == before {
            return Err(Refusal::Conflict(format!("service {} has no alias {alias:?}", service.name)));
        }
    }

    let mut known: BTreeSet<String> = service.aliases.iter().map(|alias| alias.to_ascii_lowercase()).into_set();
    for alias in &request.aliases_add {
        if known.insert(alias.to_ascii_lowercase()) {
            service.aliases.push(alias.clone());
        }
    }
    Ok(())
}

fn change_ports(service: &mut ServiceRecord, request: &ServiceUpdate) -> Result<(), Refusal> {
    let published: BTreeSet<(u16, Protocol)> = service.published.iter().map(|p| (p.target, p.protocol)).into_set();
    let removed: BTreeSet<(u16, Protocol)> = request.published_rm.iter().map(|t| (t.target, t.protocol)).into_set();
    if let Some((target, protocol)) = removed.difference(&published).next() {
        // As in Docker, a port is removed by its target, although `service ls` shows the published number first.
        if let Some(port) = service.published.iter().find(|p| p.published == Some(*target) && p.protocol == *protocol) {
            return Err(Refusal::Conflict(format!(
                "service {} publishes {port}, but ports are removed by their target port: specify {}/{protocol}",
                service.name, port.target
            )));
        }
        return Err(Refusal::Conflict(format!(
            "service {} does not publish port {target}/{protocol}: specify the target (container) port",
            service.name
        )));
    }
    service.published.retain(|p| !removed.contains(&(p.target, p.protocol)));
    service.published.extend_from_slice(&request.published_add);
    Ok(())
}

fn change_weights(
    node: &NodeState,
    now: Now,
    service: &mut ServiceRecord,
    request: &ServiceUpdate,
) -> Result<(), Refusal> {
    if request.weights.is_empty() {
        return Ok(());
    }
    // Drop the weights of endpoints that are gone. Endpoints of silent hosts may come back, and
    // keep theirs.
    service.weights.retain(|id, _| !node.endpoint_owners.of(id).is_empty());
    for (reference, weight) in &request.weights {
        for id in backends(node, now, service, reference)? {
            service.weights.insert(id, *weight);
        }
        // Each reference costs a search, so the first weight too many ends them.
        service.entry().check()?;
    }
    Ok(())
}

/// The endpoints of a service with this name or container id, at most one on each network; or else the endpoint with
/// this id or unambiguous prefix of an id. Compose gives the replicas of two hosts the same names.
fn backends(node: &NodeState, now: Now, service: &ServiceRecord, reference: &str) -> Result<Vec<Id>, Refusal> {
    let is_its_id = |id: &String| reference.len() >= SHORT_ID_DIGITS && id.starts_with(reference);
    let by_name = node.tables.backends_of(&service.id).filter(|backend| {
        backend.name.eq_ignore_ascii_case(reference) || backend.container.as_ref().is_some_and(is_its_id)
    });
    let named: Vec<Id> = by_name.map(|backend| backend.id).collect();
    if !named.is_empty() {
        return Ok(named);
    }

    let ids = node.tables.backends_of(&service.id).map(|backend| backend.id);
    let begun: Vec<Id> =
        ids.filter(|id| id.begins_with(reference) && node.may_be_endpoint_id(now, reference)).collect();
    match begun.len() {
        1 => Ok(begun),
        0 => Err(Refusal::NotFound(format!(
            "service {} has no endpoint {reference:?}: `vxmesh service ps {}` lists its endpoints",
            service.name, service.name
        ))),
        _ => Err(Refusal::Conflict(format!(
            "the id prefix {reference:?} matches several endpoints: {}; use a longer prefix",
            listed(begun.iter().map(Id::short))
        ))),
    }
}
