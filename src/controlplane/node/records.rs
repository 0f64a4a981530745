//! Converts between records and the cluster's entries. A record is its frozen entry, plus later
//! fields from extensions. Each type of record has one function that reads it, and one that writes it.
//!
//! A new field needs a type of [`ExtensionContent`], an arm in [`subject`], and a line in both functions.
//! Networks and services also have [`edits`], which merge concurrent updates.

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::limits::bandwidth::{Bandwidth, BitRate};
use vxmesh_datapath::core::policy::Subject;
use vxmesh_datapath::core::release::Release;

use super::network_edits::{AddedSubnet, LabelEdit};
use super::rule_entries::{EndpointLabels, HAS_RULES_OPTION, RulesKey};
use super::service_edits::{self, ServiceEdit};
use super::{edits, network_edits};
use crate::cluster::entry::{EntryBody, EntryKey, ExtensionKey, NodeId, Realm};
use crate::cluster::extensions::{AllowedAddresses, ExtensionContent};
use crate::cluster::state::ClusterState;
use crate::rotation::RotationMarks;
use crate::tables::{
    EndpointBody, EndpointLocation, EndpointRecord, EngineServiceState, Id, MAX_ENGINE_ALIASES, MAX_PUBLISHED_PORTS,
    NetworkBody, NetworkRecord, PORTS_PER_ENTRY, PortRange, Published, ServiceBody, ServiceRecord, check_name,
};

/// The key of the entry that an extension adds to. Any other key stands for itself.
pub(super) fn subject(key: EntryKey) -> EntryKey {
    let EntryKey::Extension(ExtensionKey { kind, owner, realm, id }) = key else { return key };
    match (kind, owner, realm) {
        (
            AllowedAddresses::KIND | OverflowPorts::KIND | EndpointLabels::KIND | EndpointRotation::KIND,
            Some(node),
            Realm::Network(network),
        ) => EntryKey::Endpoint(node, network, id),
        (OverflowPorts::KIND | EngineServiceState::KIND | PreferLocal::KIND, None, Realm::Cluster) => {
            EntryKey::Service(id)
        }
        _ => key,
    }
}

/// The key of the network or the service that an edit belongs to. `None` for other keys, and for unknown services.
pub(super) fn edited(machine: &ClusterState, key: EntryKey) -> Option<EntryKey> {
    let EntryKey::Extension(ExtensionKey { kind, owner: None, realm, id }) = key else { return None };
    match (kind, realm) {
        (LabelEdit::KIND | AddedSubnet::KIND, Realm::Network(network)) => Some(EntryKey::Network(network)),
        (ServiceEdit::KIND, Realm::Cluster) => {
            let [first, last] = edits::ids_like(id).map(EntryKey::Service);
            machine.replica().contents::<ServiceBody>(first..=last).next().map(|(key, _)| key)
        }
        _ => None,
    }
}

/// The record of a network. `None` if the network is unknown or deleted.
pub(super) fn network(machine: &ClusterState, id: Id) -> Option<NetworkRecord> {
    let body = network_edits::merged(machine, id)?;
    let NetworkBody { id, name, created, vni, mtu, pools, allocator, internal, mut options, labels } = body;
    options.remove(HAS_RULES_OPTION);
    Some(NetworkRecord { id, name, created, vni, mtu, pools, allocator, internal, options, labels })
}

/// Writes a network. The extensions of a network go when the network is deleted.
pub(super) fn write_network(machine: &mut ClusterState, now: Now, network: &NetworkRecord) {
    let mut entry = network.entry();
    if RulesKey::of(&Subject::Network(network.id)).is_announced(machine) {
        entry.options.insert(HAS_RULES_OPTION.to_owned(), String::new());
    }
    network_edits::write(machine, now, &entry);
    machine.publish_network(now, &entry);
}

/// Says in the entry of a network that it has rules. A host that lacks them keeps the network's containers closed.
pub(super) fn mark_rules(machine: &mut ClusterState, now: Now, id: Id) {
    let entry = machine.replica().content::<NetworkBody>(&EntryKey::Network(id));
    if entry.is_some_and(|entry| !entry.options.contains_key(HAS_RULES_OPTION))
        && let Some(network) = network(machine, id)
    {
        write_network(machine, now, &network);
    }
}

/// The record of a service. `None` if the service is unknown or deleted.
pub(super) fn service(machine: &ClusterState, id: Id) -> Option<ServiceRecord> {
    let body: &ServiceBody = machine.replica().content(&EntryKey::Service(id))?;
    let further = overflow_ports(machine, None, Realm::Cluster, id);
    let service = ServiceRecord {
        id: body.id,
        name: body.name.clone(),
        created: body.created.clone(),
        mode: body.mode,
        scheduler: body.scheduler,
        affinity: body.affinity,
        health: body.health.clone(),
        drain: body.drain,
        aliases: body.aliases.clone(),
        published: body.published.iter().cloned().chain(further).collect(),
        networks: body.networks.clone(),
        weights: body.weights.clone(),
        prefer_local: machine.addition::<PreferLocal>(None, Realm::Cluster, id).is_some(),
        engine: machine.addition::<EngineServiceState>(None, Realm::Cluster, id).unwrap_or_default().bounded(),
    };
    Some(service_edits::merge(machine, service))
}

/// Writes a user's new or changed service. Concurrent updates of other things hold too.
pub(super) fn update_service(machine: &mut ClusterState, now: Now, new: &ServiceRecord) {
    if let Some(old) = service(machine, new.id) {
        edits::write(machine, now, new.id, &service_edits::between(&old, new));
    }
    write_service_entries(machine, now, new.id, Some(new));
}

/// Replaces a service whole. `None` deletes the service.
pub(super) fn write_service(machine: &mut ClusterState, now: Now, id: Id, service: Option<&ServiceRecord>) {
    edits::delete::<ServiceEdit>(machine, now, id, |_, _| true);
    write_service_entries(machine, now, id, service);
    if service.is_none() {
        RulesKey::of(&Subject::Service(id)).delete(machine, now);
    }
}

fn write_service_entries(machine: &mut ClusterState, now: Now, id: Id, service: Option<&ServiceRecord>) {
    machine.write(now, EntryKey::Service(id), service.map(|s| EntryBody::Service(s.entry())));
    let further = service.and_then(|s| OverflowPorts::of(&s.published));
    machine.write_addition(now, (None, Realm::Cluster, id), further);
    let engine = service.map(|s| s.engine.clone()).filter(|engine| *engine != EngineServiceState::default());
    machine.write_addition(now, (None, Realm::Cluster, id), engine);
    machine.write_addition(now, (None, Realm::Cluster, id), service.filter(|s| s.prefer_local).map(|_| PreferLocal {}));
}

/// The extension has the service's id. It needs no edit: an update of other things leaves it alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PreferLocal {}

impl ExtensionContent for PreferLocal {
    const KIND: u16 = 42;
}

impl ExtensionContent for EngineServiceState {
    const KIND: u16 = 26;
}

/// The record of an endpoint, with `silent` unset.
pub(super) fn endpoint(
    machine: &ClusterState,
    (node, network, id): (NodeId, Id, Id),
    body: &EndpointBody,
    holder: EndpointLocation,
) -> EndpointRecord {
    let further = overflow_ports(machine, Some(node), Realm::Network(network), id);
    let EndpointRotation { is_stopping, is_drained, claim, withheld } =
        EndpointRotation::read(machine, node, network, id);
    let marks = RotationMarks { is_stopping, is_drained, claim, stands_by: withheld.is_some() };
    let (name, aliases) = withheld.unwrap_or_else(|| (body.name.clone(), body.aliases.clone()));
    EndpointRecord {
        id,
        network,
        name,
        mac: body.mac,
        addresses: body.addresses.clone(),
        aliases,
        created: body.created.clone(),
        service: body.service.clone(),
        default_route: body.default_route,
        container: body.container.clone(),
        published: body.published.iter().cloned().chain(further).collect(),
        allowed: machine.allowed(node, network, id),
        marks,
        holder,
        silent: false,
    }
}

/// Writes the fields of this host's endpoint that its entry lacks. `None` deletes all its extensions.
pub(super) fn write_endpoint_extensions(
    machine: &mut ClusterState,
    now: Now,
    network: Id,
    id: Id,
    endpoint: Option<&EndpointRecord>,
) {
    let place = (Some(machine.me()), Realm::Network(network), id);
    let prefixes = endpoint.map(|endpoint| endpoint.allowed.clone()).filter(|allowed| !allowed.is_empty());
    machine.write_addition(now, place, prefixes.map(|prefixes| AllowedAddresses { prefixes }));
    machine.write_addition(now, place, endpoint.and_then(|endpoint| OverflowPorts::of(&endpoint.published)));
    machine.write_addition(now, place, endpoint.and_then(EndpointRotation::of));

    if endpoint.is_none() {
        EndpointLabels::delete(machine, now, network, id);
        machine.write_addition(now, place, None::<EndpointRate>);
        RulesKey::of(&Subject::Endpoint(id)).delete(machine, now);
    }
}

/// The extension has the endpoint's owner and id. An endpoint with the default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EndpointRotation {
    is_stopping: bool,
    is_drained: bool,
    claim: Option<Id>,
    /// The name and the aliases of a standby, which its entry lacks.
    withheld: Option<(String, Vec<String>)>,
}

impl ExtensionContent for EndpointRotation {
    const KIND: u16 = 37;
}

impl EndpointRotation {
    fn of(endpoint: &EndpointRecord) -> Option<EndpointRotation> {
        let RotationMarks { is_stopping, is_drained, claim, stands_by } = endpoint.marks;
        let withheld = stands_by.then(|| (endpoint.name.clone(), endpoint.aliases.clone()));
        Some(EndpointRotation { is_stopping, is_drained, claim, withheld })
            .filter(|it| *it != EndpointRotation::default())
    }

    /// A host that has gone back to an earlier release leaves its extensions behind, and cannot end what they say.
    fn read(machine: &ClusterState, node: NodeId, network: Id, id: Id) -> EndpointRotation {
        let found = machine.addition(Some(node), Realm::Network(network), id);
        found
            .filter(|it: &EndpointRotation| it.is_valid() && machine.release_of(&node) >= Release::WITH_ROTATION)
            .unwrap_or_default()
    }

    /// Nobody has checked the names, as each host does for those of an entry.
    fn is_valid(&self) -> bool {
        self.withheld.as_ref().is_none_or(|(name, aliases)| {
            aliases.len() <= MAX_ENGINE_ALIASES + 1 && aliases.iter().chain([name]).all(|it| check_name("", it).is_ok())
        })
    }
}

/// The extension has the endpoint's owner and id. [`Bandwidth`] leaves out fields, which postcard cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EndpointRate {
    egress: Option<BitRate>,
    ingress: Option<BitRate>,
}

impl ExtensionContent for EndpointRate {
    const KIND: u16 = 60;
}

impl EndpointRate {
    /// `None` without a limit.
    pub(super) fn of(rate: Bandwidth) -> Option<EndpointRate> {
        if rate.is_unlimited() {
            return None;
        }
        Some(EndpointRate { egress: rate.egress, ingress: rate.ingress })
    }

    pub(super) fn bandwidth(self) -> Bandwidth {
        Bandwidth::new(self.egress, self.ingress)
    }
}

/// The published ports of a service or an endpoint that overflow its own entry. The extension has the id of the
/// service or endpoint, and the endpoint's owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OverflowPorts {
    ranges: Vec<PortRange>,
}

impl ExtensionContent for OverflowPorts {
    const KIND: u16 = 2;
}

impl OverflowPorts {
    /// The ports behind the first [`PORTS_PER_ENTRY`] ones. `None` if there are no more.
    fn of(ports: &[Published]) -> Option<OverflowPorts> {
        let mut further = ports.get(PORTS_PER_ENTRY..).filter(|further| !further.is_empty())?.to_vec();
        PortRange::sort(&mut further);
        Some(OverflowPorts { ranges: PortRange::join(further) })
    }

    /// Expands the ranges. They are untrusted input from other nodes, so they are validated and capped.
    fn ports(&self) -> impl Iterator<Item = Published> {
        let all = self.ranges.iter().flat_map(PortRange::ports);
        all.filter(|port| port.check().is_ok()).take(MAX_PUBLISHED_PORTS - PORTS_PER_ENTRY)
    }
}

/// The published ports of a service or an endpoint that its own entry does not have.
pub(super) fn overflow_ports(machine: &ClusterState, owner: Option<NodeId>, realm: Realm, id: Id) -> Vec<Published> {
    let further = machine.addition::<OverflowPorts>(owner, realm, id);
    further.map(|further| further.ports().collect()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::extensions::{body, read};
    use crate::tables::{FormerTarget, Protocol};

    #[test]
    fn the_bytes_of_each_type_stay() {
        let mut first = Published::tcp(30_000, 80);
        first.protocol = Protocol::Udp;
        let ports = OverflowPorts { ranges: vec![PortRange { first, count: 2000 }] };
        assert_eq!(body(&ports), EntryBody::Extension(vec![1, 1, 0xb0, 0xea, 1, 80, 1, 0, 0, 0xd0, 15]));
        let rate = EndpointRate { egress: None, ingress: "1kbit".parse().ok() };
        assert_eq!(body(&rate), EntryBody::Extension(vec![0, 1, 0xe8, 7]));
        let withheld = Some(("a".to_owned(), vec!["b".to_owned()]));
        let rotation = EndpointRotation { is_stopping: false, is_drained: true, claim: None, withheld };
        assert_eq!(body(&rotation), EntryBody::Extension(vec![0, 1, 0, 1, 1, b'a', 1, 1, b'b']));
        let engine = EngineServiceState { is_dormant: true, stopping: [[7; 8]].into(), ..Default::default() };
        let of_0_3 = [1, 0, 0, 1, 7, 7, 7, 7, 7, 7, 7, 7];
        assert_eq!(read(&of_0_3), Some(engine.clone()));
        let engine = EngineServiceState { swarm: "s".to_owned(), ..engine };
        let of_0_4 = [&of_0_3[..], &[1, b's']].concat();
        assert_eq!(read(&of_0_4), Some(engine.clone()));
        let engine = EngineServiceState { opened_by_docker: PortRange::join([Published::tcp(81, 80)]), ..engine };
        let former = FormerTarget { protocol: Protocol::Udp, target: 81, former: 80, endpoints: [[6; 8]].into() };
        let engine = EngineServiceState { former_targets: vec![former], ..engine };
        let of_0_5 = [&of_0_4[..], &[1, 1, 81, 80, 0, 0, 0, 1], &[1, 1, 81, 80, 1], &[6; 8]].concat();
        assert_eq!(body(&engine), EntryBody::Extension(of_0_5));
    }
}
