//! Services: load balancing over virtual IPs, backends and published ports.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use vxmesh_controlplane::tables::{Health, Mode, Published};
use vxmesh_datapath::core::balance::Scheduler;
use vxmesh_datapath::core::named;

use super::KnownOrLater;

/// A named group of backends, with DNS records and, in mode `vip`, a virtual IP on each of its networks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Service {
    /// 64 hexadecimal digits.
    pub id: String,
    /// The service's name.
    pub name: String,
    /// RFC 3339, UTC.
    pub created: String,
    /// The records that DNS has for the service's name.
    pub mode: KnownOrLater<Mode>,
    /// The load-balancing algorithm, which picks a backend for each new flow.
    pub scheduler: KnownOrLater<Scheduler>,
    /// Session affinity: for how long a client sticks to its backend, in seconds.
    pub affinity: Option<u32>,
    /// The same as `affinity`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity_seconds: Option<u32>,
    /// The health check.
    pub health: Option<KnownOrLater<Health>>,
    /// The drain timeout: how long a detach waits for existing flows to end, in seconds.
    pub drain: u32,
    /// The same as `drain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_seconds: Option<u32>,
    /// Additional DNS names.
    pub aliases: Vec<String>,
    /// Published ports.
    pub published: Vec<KnownOrLater<Published>>,
    /// Published ports that are not open on this host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed: Vec<ClosedPort>,
    /// The service's networks.
    pub networks: Vec<ServiceNetwork>,
    /// The number of backends that accept new flows.
    pub ready: usize,
    /// The endpoints on all hosts, by network and name.
    pub backends: Vec<Backend>,
    /// Problems that need attention, a sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A service, with all of its settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ServiceDetails {
    /// The service's basic fields.
    #[serde(flatten)]
    pub service: Service,
    /// Whether each host prefers its own ready backends for new flows.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prefer_local: bool,
    /// Published ports that Docker opens itself, with the kernel's ip_vs. Their clients bypass vxmesh.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub opened_by_docker: Vec<KnownOrLater<Published>>,
}

/// A published port that is not open on a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ClosedPort {
    /// The port.
    pub port: KnownOrLater<Published>,
    /// The reason, in a few words.
    pub reason: String,
}

/// A network of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ServiceNetwork {
    /// The network's name.
    pub name: String,
    /// The network's id.
    pub id: String,
    /// The service's virtual IPs there, one for each family; none in mode `dnsrr`.
    pub vips: Vec<IpAddr>,
}

/// An endpoint of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Backend {
    /// The endpoint's name.
    pub name: String,
    /// The endpoint's id.
    pub id: String,
    /// The network's name.
    pub network: String,
    /// The endpoint's addresses.
    pub addresses: Vec<IpAddr>,
    /// The name of the endpoint's host.
    pub node: String,
    /// The load-balancing weight; 0 means no new flows.
    pub weight: u16,
    /// The endpoint's state.
    pub state: BackendState,
    /// Why the endpoint gets no new flows, and what to do: one sentence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

named! {
    /// The state of an endpoint as a backend of its service.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
    #[serde(rename_all = "snake_case")]
    pub enum BackendState {
        /// The endpoint accepts new flows, unless its weight is 0.
        Ready = "ready",
        /// The first health check has not finished.
        Starting = "starting",
        /// The endpoint has failed its health checks.
        Unhealthy = "unhealthy",
        /// The endpoint accepts no new flows, and is about to be detached.
        Draining = "draining",
        /// The endpoint's host is down, or the data path between it and the queried host does not work.
        Away = "host away",
        /// The service is not on the endpoint's network.
        OffNetwork = "off network",
        /// A state of a later version.
        #[serde(other)]
        Unknown = "unknown",
    }
}

/// The service of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Membership {
    /// The service's name.
    pub name: String,
    /// The service's id.
    pub id: String,
    /// The load-balancing weight; 0 means no new flows.
    pub weight: u16,
    /// The endpoint's state.
    pub state: BackendState,
}
