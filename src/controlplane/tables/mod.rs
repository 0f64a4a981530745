//! The records of networks, endpoints and services, their validation, and the [`plan`] that is derived from them.
//!
//! Records hold only what every host may know. The daemon knows where an interface of this
//! host is (sandbox, name, TAP). [`Tables::bind`] sets the data plane's number of a local endpoint,
//! which is never stored.
//!
//! # Contracts
//!
//! * `put_*` and `remove_*` check nothing. They take the cluster's records in any order, so an endpoint's
//!   network or service may be unknown.
//! * [`Tables::create_network`] and [`Tables::add_endpoint`] check a user's request, and change nothing if they
//!   return a [`Refusal`]. The caller allocates the VNI and the addresses before.
//! * A local endpoint is in plans and zones from [`Tables::bind`] to [`Tables::unbind`]. Take its number from
//!   [`Tables::free_port`], which may panic after a number below `PortId::FIRST` was bound.
//! * A change reaches the data plane with the next [`Tables::plan`], and DNS with the next [`Tables::zones`].
//!   Both build only the networks that have changed, and share the tables of endpoints with their last result: an
//!   endpoint's change costs as much as its service has backends, and its network services and local endpoints.
//!
//! # Layers
//!
//! No file uses one of a later row.
//!
//! | files | contents |
//! | --- | --- |
//! | `refusal`, `limits`, `name`, `port`, `network_option`, `network`, `service`, `endpoint` | requests and records |
//! | `frozen` | the records' form in entries |
//! | `underlay`, `index`, `lookups`, `cache`, `policy_state` | the parts of the state |
//! | `state`, `reference`, `case_conflicts` | [`Tables`] and its lookups |
//! | `change`, `absent`, `isolation`, `known_names`, `mtu`, `rotation`, `peer_states` | mutations |
//! | `vips`, `published`, `policy_plan`, `projection` | virtual IPs, listening ports, the plan and the DNS zones |
//! | `policy`, `peer_names` | rules and labels, and the names in rules |
//! | `policy_draft` | the rules after changes that are only tried |
//! | `check` | validation of users' requests |
//!
//! [`plan`]: vxmesh_datapath::core::plan

mod absent;
mod cache;
mod case_conflicts;
mod change;
mod check;
mod clients;
mod endpoint;
mod frozen;
mod index;
mod isolation;
mod known_names;
mod labels;
mod limits;
mod lookups;
mod mtu;
mod name;
mod network;
mod network_option;
mod peer_names;
mod peer_states;
mod policy;
mod policy_draft;
mod policy_plan;
mod policy_state;
mod port;
mod projection;
mod published;
mod reference;
mod refusal;
mod rotation;
mod service;
pub mod shown_name;
mod state;
#[cfg(test)]
mod tests;
mod underlay;
mod vips;

pub use case_conflicts::pairs as namesakes;
pub use check::{MAX_ENGINE_ALIASES, MissingName};
pub use clients::ClientShards;
pub use endpoint::MAX_ALLOWED_PREFIXES;
pub use endpoint::{EndpointLocation, EndpointRecord, NewEndpoint, Origin, Sandbox};
pub use frozen::{EndpointBody, NetworkBody, ServiceBody};
pub use index::EndpointsByAddress;
pub use isolation::{ENCRYPTED_INGRESS_NETWORK, INGRESS_NETWORK};
pub use labels::{BACKEND_OF_LABEL, COMPOSE_SERVICE_LABEL, EndpointLabels, SERVICE_LABEL};
pub use limits::check_list_lengths;
pub use name::{MAX_NAME_LEN, check_ifname, check_name, check_node_name};
pub use network::{
    AddressAllocator, COMPOSE_HASH_LABEL, COMPOSE_PROJECT_LABEL, NetworkRecord, NewNetwork, PLACEHOLDER_LABEL,
    STAND_IN_LABEL,
};
pub(crate) use network::{FIRST_VNI, MAX_NETWORK_SUBNETS};
pub use network_option::{NetworkOption, check_options, parse_switch};
pub(crate) use peer_names::PeerNames;
pub use policy_draft::PolicyDraft;
pub use port::{AUTO_PORT_RANGE, Bind, MAX_PUBLISHED_PORTS, PORTS_PER_ENTRY, PortRange, PublishMode, Published};
pub use published::{InterfaceAddress, ListenSocket, LocalPorts, PortClosedReason, PublishedPortState};
pub use refusal::{Refusal, listed, shell_word};
pub(crate) use service::DEFAULT_BACKEND_WEIGHT;
pub use service::check::check_service_name;
pub use service::{
    EngineServiceState, FormerTarget, Health, Mode, Probe, ServiceCreate, ServiceMembership, ServiceRecord,
};
pub use service::{MAX_NETWORK_ALIASES, SWARM_SERVICE_ID_SUFFIX, ServiceCreateDetails, parse_affinity, parse_seconds};
pub use state::Tables;
pub use underlay::LocalUnderlay;
pub use vxmesh_datapath::core::id::Id;
pub use vxmesh_datapath::wire::protocol::Protocol;
