//! A node's control plane. Commands, messages and time go in; changed records and RPCs to other nodes come out. The
//! daemon and the simulator run the same code.
//!
//! | file | contents |
//! | --- | --- |
//! | `mod` | [`NodeState`]: the cluster's state machine, and the tables derived from its entries |
//! | `reconcile` | reconciles the tables with changed entries |
//! | `records` | converts between records and entries with their extensions |
//! | `edits`, `network_edits`, `service_edits` | merge concurrent updates of a network or a service |
//! | `endpoint_owners` | which entry wins if several name one endpoint id |
//! | `endpoint_references` | which endpoint a name, an alias or an id means in a command |
//! | `container_references` | the same for a container, by its engine's name or id |
//! | `peer_guards` | with which members frames are tagged or sealed |
//! | `peer_states` | the verdict on each other node |
//! | `undo` | rollback of changes that the disk has refused |
//! | `range_request` | retries commands that need address ranges from other nodes |
//! | `allocation` | IPAM: addresses, virtual IPs, subnets and VNIs |
//! | `availability` | drained nodes and endpoints |
//! | `claim_table`, `claims`, `claim_rounds`, `claim_effects`, `claim_conflicts` | databases' names |
//! | `swarms` | which swarm of Docker has a network, and which nodes manage it |
//! | `stand_ins` | the names and hosts of the networks that stand in for Docker's bridges |
//! | `scratch` | a copy of the records, on which commands are tried |
//! | `departure` | leaving the cluster |
//! | `networks`, `endpoints`, `services`, `rules` | the commands |
//! | `rule_entries`, `rule_follower`, `rule_subjects` | rules and labels in entries; the tables follow; subjects |
//! | `rule_notes`, `rule_families` | what a command has closed and opened, in words; what a `deny` of a subnet misses |
//! | `container_identity` | which endpoints and records are one container's |
//! | `container_rules` | publishes each endpoint with its container's own rules |
//! | `first_rules` | lets other hosts wait for the rules of a new backend |
//! | `parked_rules`, `parked_table` | the rules of an engine's stopped containers |
//! | `compose_rules`, `compose_table` | the rules that a container of Compose inherits from those before it |
//! | `kept_networks`, `kept_rules` | the same for networks; lists and removes all that is kept |
//! | `allowlist` | what makes rules an allowlist |
//! | `declared_rules` | which rules come from an engine's labels and options |
//! | `orphans` | endpoints that a restore has left without their interfaces |
//! | `default_route` | which of a container's networks has the default route |
//! | [`health`] | when local backends are probed, and which state follows |
//! | `labelled_backends` | Docker containers that a label makes backends of a service |
//! | `attachment` | the namespace and interface of a local endpoint |
//! | `given_settings` | what it got from its container's labels |

mod allocation;
mod allowlist;
mod attachment;
mod availability;
mod claim_conflicts;
mod claim_effects;
mod claim_rounds;
mod claim_table;
mod claims;
mod compose_rules;
mod compose_table;
mod container_identity;
mod container_references;
mod container_rules;
mod declared_rules;
mod default_route;
mod departure;
mod edits;
mod endpoint_owners;
mod endpoint_references;
mod endpoints;
mod first_rules;
mod given_settings;
pub mod health;
mod kept_networks;
mod kept_rules;
mod labelled_backends;
mod network_edits;
mod networks;
mod orphans;
mod parked_rules;
mod parked_table;
mod peer_guards;
mod peer_states;
mod range_request;
mod reconcile;
mod records;
mod rule_entries;
mod rule_families;
mod rule_follower;
mod rule_notes;
mod rule_subjects;
mod rules;
mod scratch;
mod service_edits;
mod services;
mod stand_ins;
mod swarms;
#[cfg(test)]
mod tests;
mod undo;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::peer_guard::TagLock;

pub(crate) use self::allocation::lowest_address;
pub use self::attachment::{Attachment, BridgePorts, EngineLabels, LabelledBackend, NamespaceId, NeighbourEffect};
pub use self::claim_conflicts::{NameConflict, NameConflictKind};
pub use self::claim_rounds::{ClaimAnswers, ClaimRound, KnownClaim};
use self::claim_table::ClaimTable;
pub use self::claim_table::{ClaimKey, ClaimStanding, NameClaim, REPLICAS_LABEL, claim_id, declares_replicas};
pub use self::claims::ClaimRequest;
pub use self::compose_rules::ComposeContainer;
pub use self::compose_table::{ComposeMember, ComposeRole, ComposeRow, ComposeTable};
pub use self::container_identity::ContainerIdentity;
pub use self::container_rules::EndpointPolicy;
pub use self::declared_rules::{OPTION_LABEL_PREFIX, RULE_KEYS, bare_target, rule_spelling};
pub use self::departure::LeaveAttempt;
pub use self::endpoint_owners::{EndpointOwner, EndpointOwners};
pub use self::endpoints::interface_exists;
pub use self::given_settings::GivenSettings;
pub use self::kept_rules::KeptRules;
pub use self::networks::NetworkUpdate;
pub use self::parked_table::{ParkedContainer, ParkedTable};
pub use self::range_request::{Allocation, AllocationStep, PeerRpc};
use self::rule_follower::RuleFollower;
pub use self::rule_follower::{DepartedEndpoint, OwnRuleChange};
pub use self::rule_notes::RulesSnapshot;
pub(crate) use self::scratch::RecordsCopy;
pub(crate) use self::services::given;
pub use self::services::{ServiceNetworkChange, ServiceUpdate, ServiceUpdateDetails, Target};
pub use crate::cluster::allocate::{IpamError, IpamResult};
use crate::cluster::entry::{EntryKey, NodeId};
use crate::cluster::replica::ReplacedEntries;
use crate::cluster::state::ClusterState;
use crate::tables::{EndpointLocation, EndpointRecord, Id, Refusal, Tables};
pub use crate::tables::{Origin, Sandbox};
pub use vxmesh_datapath::core::tap_kind::TapKind;

/// The control-plane state of one node. Each command is a method.
#[derive(Debug)]
pub struct NodeState {
    /// Membership and the replicated entries.
    pub machine: ClusterState,
    /// The records of networks, endpoints and services, derived from the cluster's entries.
    pub tables: Tables,
    /// The node of each remote endpoint.
    pub remote_nodes: BTreeMap<Id, NodeId>,
    /// The nodes that have an entry for each endpoint id.
    pub endpoint_owners: EndpointOwners,
    /// The interfaces of this host's endpoints.
    pub attachments: BTreeMap<Id, Attachment>,
    /// This host's latest former endpoints whose containers may come back.
    pub departed: BTreeMap<Id, DepartedEndpoint>,
    /// The rules of an engine's containers that have left a network.
    pub parked: ParkedTable,
    /// Compose's containers, with the rules that their successors inherit.
    pub compose: ComposeTable,
    /// Whether the daemon serves Docker. Automatic subnets then keep away from Swarm's.
    pub serves_docker: bool,
    /// Whether the data plane needs a new plan.
    pub stale: bool,
    /// Whether an endpoint of another node has changed. That needs a new plan only if this host uses its network.
    pub has_remote_endpoint_changes: bool,
    /// Live nodes that lack a needed encrypted session, and since when.
    no_session_since: BTreeMap<NodeId, Now>,
    /// Nodes that are down, whatever the fault, and since when.
    faulty_since: BTreeMap<NodeId, Now>,
    pair_tags: BTreeMap<NodeId, MemberTag>,
    /// How each member's endpoints are in the tables. `None` if they may differ.
    shown: BTreeMap<NodeId, Option<NodePresence>>,
    /// Networks, services, and this node's ranges, endpoints and claims, that have changed and may need further writes.
    unsettled: BTreeSet<EntryKey>,
    rules: RuleFollower,
    claims: ClaimTable,
    /// The running command has asked its peers for VNIs or subnets in vain.
    must_use_own_ranges: bool,
    /// The results of [`NodeState::draw_ipv6_subnet`] that no network has yet.
    drawn_subnets: Vec<ipnet::IpNet>,
    /// The undo log of the current change.
    before: UndoLog,
    /// Records that have changed, without the cluster's entries.
    changes: DirtyRecords,
}

/// The tag of this node and a member. It is kept across plans, because it counts the guesses.
#[derive(Debug)]
struct MemberTag {
    /// The X25519 keys from which the tag is derived.
    own_key: [u8; 32],
    member_key: [u8; 32],
    lock: Arc<TagLock>,
}

/// What the records of another node's endpoints take from that node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct NodePresence {
    /// `None` if this host carries no frames to the node.
    vtep: Option<IpAddr>,
    /// Stands for the health of backends that the node has reported without an entry.
    disk_report: Option<u64>,
}

/// Dirty records, which must be written to disk.
#[derive(Debug, Default)]
pub struct DirtyRecords {
    pub entries: BTreeSet<EntryKey>,
    /// Endpoints whose interfaces have changed.
    pub attachments: BTreeSet<Id>,
    /// Networks whose foreign VTEPs have changed.
    pub vteps: BTreeSet<Id>,
    /// Endpoint ids that have, or had, several owners.
    pub endpoint_owners: BTreeSet<Id>,
    /// Changed keys of [`NodeState::departed`].
    pub departed: BTreeSet<Id>,
    /// Containers whose [`ParkedTable::stored`] rows have changed.
    pub parked: BTreeSet<Id>,
    /// Containers whose [`ComposeTable::row`]s have changed.
    pub compose: BTreeSet<Id>,
}

/// An undo log: the old values of everything that a change has touched.
#[derive(Debug, Default)]
pub struct UndoLog {
    entries: ReplacedEntries,
    attachments: BTreeMap<Id, Option<Attachment>>,
    parked: BTreeMap<Id, Option<ParkedContainer>>,
    compose: BTreeMap<Id, Option<ComposeRow>>,
    /// Foreign VTEPs by network.
    vteps: BTreeMap<Id, BTreeSet<IpAddr>>,
    /// The cluster's state before this host joined or left a cluster.
    machine: Option<Box<ClusterState>>,
}

impl NodeState {
    /// A host with an empty list of endpoints, networks and services. Call [`NodeState::rebuild_tables`] to fill the
    /// tables.
    pub fn new(machine: ClusterState, tables: Tables, attachments: BTreeMap<Id, Attachment>) -> NodeState {
        NodeState {
            machine,
            tables,
            remote_nodes: BTreeMap::new(),
            endpoint_owners: EndpointOwners::default(),
            must_use_own_ranges: false,
            drawn_subnets: Vec::new(),
            attachments,
            departed: BTreeMap::new(),
            parked: ParkedTable::default(),
            compose: ComposeTable::default(),
            serves_docker: false,
            stale: false,
            has_remote_endpoint_changes: false,
            no_session_since: BTreeMap::new(),
            faulty_since: BTreeMap::new(),
            pair_tags: BTreeMap::new(),
            shown: BTreeMap::new(),
            unsettled: BTreeSet::new(),
            rules: RuleFollower::default(),
            claims: ClaimTable::default(),
            before: UndoLog::default(),
            changes: DirtyRecords::default(),
        }
    }

    /// The name of a remote endpoint's node.
    pub fn node_of(&self, endpoint: &EndpointRecord) -> String {
        let node = self.remote_nodes.get(&endpoint.id);
        node.map(|id| self.machine.name_of(id)).unwrap_or_default()
    }

    /// An endpoint's node; `None` for a local endpoint.
    pub fn other_node_of(&self, endpoint: &EndpointRecord) -> Option<NodeId> {
        self.remote_nodes.get(&endpoint.id).copied().filter(|_| endpoint.holder != EndpointLocation::Here)
    }

    /// Fails if the cluster has removed this host.
    pub fn check_not_removed(&self) -> Result<(), Refusal> {
        match self.removed_by() {
            Some(by) => Err(Refusal::Conflict(removal_notice(&by))),
            None => Ok(()),
        }
    }

    /// The name of the node that has removed this host from the cluster.
    pub fn removed_by(&self) -> Option<String> {
        self.machine.removed_by().map(|by| self.machine.name_of(&by))
    }
}

/// The message on a host that the node `by` has removed from the cluster.
pub fn removal_notice(by: &str) -> String {
    format!("this host was removed from the cluster by {by}: run `vxmesh cluster leave` to start over")
}
