//! Services: a DNS name with backends behind it, and a load-balanced virtual IP on each network.

pub(super) mod check;
mod engine;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::balance::{BackendHealth, Scheduler};
use vxmesh_datapath::core::named;

pub use self::engine::{EngineServiceState, FormerTarget};
pub use self::engine::{MAX_NETWORK_ALIASES, SWARM_SERVICE_ID_SUFFIX};
use super::{Id, Published, SERVICE_LABEL};

/// The default weight of an endpoint in its service.
pub(crate) const DEFAULT_BACKEND_WEIGHT: u16 = 1;

/// The record of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceRecord {
    /// Never changes.
    pub id: Id,
    /// Unique, unless both sides of a partition created a service with this name.
    pub name: String,
    /// RFC 3339, UTC.
    pub created: String,
    /// The DNS answer for the service's name.
    pub mode: Mode,
    /// The load-balancing algorithm.
    pub scheduler: Scheduler,
    /// The client affinity timeout, in seconds; `None` for no affinity.
    pub affinity: Option<u32>,
    /// `None` if attached backends count as healthy without a health check.
    pub health: Option<Health>,
    /// How long a detach waits for running flows to end, in seconds.
    pub drain: u32,
    /// Additional DNS names.
    pub aliases: Vec<String>,
    pub published: Vec<Published>,
    /// The networks that the service is on.
    pub networks: Vec<Id>,
    /// Load-balancing weights that users have changed after the attach, by endpoint id. They override
    /// [`ServiceMembership::weight`].
    pub weights: BTreeMap<Id, u16>,
    /// Whether each host sends new flows to its local backends, if any are ready.
    pub prefer_local: bool,
    /// Empty for vxmesh's own services.
    pub engine: EngineServiceState,
}

/// A service to create. Only the name and one network are required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ServiceCreate {
    /// Up to 63 letters, digits, `_` and `-`, beginning and ending with a letter or digit.
    pub name: String,
    /// Network names or ids; at least one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
    /// What the service's name resolves to.
    pub mode: Mode,
    /// How an endpoint is chosen for a new flow.
    pub scheduler: Scheduler,
    /// The client affinity timeout, in seconds; 1 to 86,400. `null` for no affinity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affinity: Option<u32>,
    /// The health check; `null` for none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// How long a detach waits for open flows to finish, in seconds. Defaults to 10.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drain: Option<u32>,
    /// Additional DNS names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// Published ports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<Published>,
}

/// A service to create, with the settings that [`ServiceCreate`] lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceCreateDetails {
    /// The fields that every daemon version accepts.
    #[serde(flatten)]
    pub service: ServiceCreate,
    /// Whether each host sends new flows to its local backends, if any are ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prefer_local: bool,
}

impl From<ServiceCreate> for ServiceCreateDetails {
    fn from(service: ServiceCreate) -> ServiceCreateDetails {
        ServiceCreateDetails { service, prefer_local: false }
    }
}

impl ServiceCreateDetails {
    /// As [`ServiceCreate::record`].
    #[doc(hidden)]
    pub fn record(self, id: Id, created: String, networks: Vec<Id>) -> ServiceRecord {
        ServiceRecord { prefer_local: self.prefer_local, ..self.service.record(id, created, networks) }
    }
}

/// The default timeout of session affinity, in seconds.
const DEFAULT_AFFINITY_SECS: u32 = 10_800;

/// Parses `90`, `90s` or `1m30s`.
pub fn parse_seconds(text: &str) -> Result<u32, String> {
    if let Ok(seconds) = text.parse() {
        return Ok(seconds);
    }
    let time = humantime::parse_duration(text).ok().filter(|time| time.subsec_nanos() == 0);
    let seconds = time.and_then(|time| u32::try_from(time.as_secs()).ok());
    seconds.ok_or_else(|| "not a valid duration: use whole seconds, such as 30, 30s or 5m".to_owned())
}

/// Parses `client-ip`, `client-ip:600` or `client-ip:10m`, as seconds.
pub fn parse_affinity(text: &str) -> Result<u32, String> {
    let (what, seconds) = match text.split_once(':') {
        Some((what, seconds)) => (what, parse_seconds(seconds).ok().filter(|n| (1..=86_400).contains(n))),
        None => (text, Some(DEFAULT_AFFINITY_SECS)),
    };
    match seconds {
        Some(seconds) if what == "client-ip" => Ok(seconds),
        _ => Err("not a valid affinity: use client-ip or client-ip:SECONDS, where SECONDS is 1 to 86400".into()),
    }
}

/// The default drain timeout, in seconds: as long as Docker waits between SIGTERM and SIGKILL.
const DEFAULT_DRAIN_SECS: u32 = 10;

impl ServiceCreate {
    /// Makes the record, without checks. `networks` are the ids of the service's networks.
    pub fn record(self, id: Id, created: String, networks: Vec<Id>) -> ServiceRecord {
        ServiceRecord {
            id,
            name: self.name,
            created,
            mode: self.mode,
            scheduler: self.scheduler,
            affinity: self.affinity,
            health: self.health,
            drain: self.drain.unwrap_or(DEFAULT_DRAIN_SECS),
            aliases: self.aliases,
            published: self.published,
            networks,
            weights: BTreeMap::new(),
            prefer_local: false,
            engine: EngineServiceState::default(),
        }
    }
}

named! {
    /// The DNS answer for a service's name.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    #[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
    #[serde(rename_all = "lowercase")]
    pub enum Mode {
        /// One virtual IP per network and address family.
        #[default]
        Vip = "vip",
        /// The addresses of all healthy endpoints.
        Dnsrr = "dnsrr",
    }
}

#[cfg(feature = "clap")]
impl clap::ValueEnum for Mode {
    fn value_variants<'a>() -> &'a [Mode] {
        &[Mode::Vip, Mode::Dnsrr]
    }

    fn to_possible_value(&self) -> Option<clap::builder::PossibleValue> {
        Some(self.name().into())
    }
}

/// A health check, which runs on each endpoint's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Health {
    /// The probe to send.
    pub probe: Probe,
    /// The interval between probes, in milliseconds; 100 to 3,600,000.
    #[serde(default = "Health::interval")]
    pub interval_ms: u32,
    /// The probe timeout, in milliseconds; 10 to 60,000.
    #[serde(default = "Health::timeout")]
    pub timeout_ms: u32,
    /// The number of consecutive failures that make an endpoint unhealthy; at least 1.
    #[serde(default = "Health::retries")]
    pub retries: u8,
}

impl Health {
    /// A health check with the default times.
    pub fn new(probe: Probe) -> Health {
        let interval_ms = Health::interval();
        let timeout_ms = Health::timeout();
        Health { probe, interval_ms, timeout_ms, retries: Health::retries() }
    }

    fn interval() -> u32 {
        5000
    }

    fn timeout() -> u32 {
        2000
    }

    fn retries() -> u8 {
        3
    }
}

/// The probe of a health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Probe {
    /// A TCP connection to this port.
    Tcp(u16),
    /// An HTTP GET. A status from 200 to 399 is a success.
    Http {
        /// The port.
        port: u16,
        /// The path.
        path: String,
    },
}

/// The membership of an endpoint in a service. If the service was removed or is not known yet, the
/// endpoint belongs to none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceMembership {
    pub service: Id,
    /// The load-balancing weight, unless [`ServiceRecord::weights`] overrides it; 0 means no new flows.
    pub weight: u16,
    pub standing: BackendHealth,
}

impl ServiceRecord {
    /// Whether the user has changed how a new flow's backend is chosen.
    pub fn has_balancing_options(&self) -> bool {
        self.affinity.is_some() || self.prefer_local || self.scheduler != Scheduler::default()
    }

    /// Whether the service is on a network.
    pub fn is_on(&self, network: &Id) -> bool {
        self.networks.contains(network)
    }

    /// Whether Swarm's leader writes the service.
    pub fn is_of_swarm(&self) -> bool {
        self.id.0.ends_with(&SWARM_SERVICE_ID_SUFFIX)
    }

    /// What to do about a service without backends, in the commands of its owner. `serves_docker` is this host's.
    pub fn remedy_for_no_backend(&self, serves_docker: bool) -> String {
        let name = &self.name;
        if self.is_of_swarm() {
            format!("run `docker service ps {name}` on a manager to see its tasks")
        } else if serves_docker {
            format!("start a container with the label {SERVICE_LABEL}={name}, or attach one with --service {name}")
        } else {
            format!("attach one with --service {name}")
        }
    }

    /// The command that puts the service on a network.
    pub fn command_to_join(&self, network: &str) -> String {
        let owner = if self.is_of_swarm() { "docker" } else { "vxmesh" };
        format!("`{owner} service update --network-add {network} {}`", self.name)
    }

    /// An endpoint's effective weight; 0 means no new flows.
    pub fn weight_of(&self, endpoint: &Id, membership: &ServiceMembership) -> u16 {
        if self.engine.stopping.contains(&EngineServiceState::key(endpoint)) {
            return 0;
        }
        self.weights.get(endpoint).copied().unwrap_or(membership.weight)
    }

    /// The aliases on one network.
    pub fn aliases_on(&self, network: &Id) -> &[String] {
        self.engine.aliases.get(network).unwrap_or(&self.aliases)
    }

    /// Whether an endpoint takes new flows.
    pub fn can_use(&self, endpoint: &Id, membership: &ServiceMembership) -> bool {
        membership.standing.is_usable(self.weight_of(endpoint, membership))
    }

    /// The first state of a newly attached endpoint.
    pub(crate) fn initial_health(&self) -> BackendHealth {
        if self.health.is_some() { BackendHealth::Starting } else { BackendHealth::Ready }
    }
}
