//! The backends of a service, and the load-balancing algorithms.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How a backend is chosen for a new flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Scheduler {
    /// Weighted round robin.
    #[default]
    #[serde(rename = "rr")]
    RoundRobin,
    /// Consistent hashing. Every host chooses the same backend, and changing the backends moves few
    /// flows (Eisenbud et al., NSDI 2016, section 3.4).
    Maglev,
    /// The backend with the fewest flows from this host, relative to its weight.
    LeastConn,
}

impl Scheduler {
    /// The name that users see.
    #[doc(hidden)]
    pub fn name(self) -> &'static str {
        match self {
            Scheduler::RoundRobin => "rr",
            Scheduler::Maglev => "maglev",
            Scheduler::LeastConn => "least-conn",
        }
    }
}

#[cfg(feature = "clap")]
impl clap::ValueEnum for Scheduler {
    fn value_variants<'a>() -> &'a [Scheduler] {
        &[Scheduler::RoundRobin, Scheduler::Maglev, Scheduler::LeastConn]
    }

    fn to_possible_value(&self) -> Option<clap::builder::PossibleValue> {
        Some(self.name().into())
    }
}

/// The state of an endpoint as a backend of its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum BackendHealth {
    /// The first health check has not ended: the endpoint takes no flows yet.
    Starting,
    /// The endpoint takes flows.
    Ready,
    /// The endpoint has failed its health checks, or its host has failed and another's is up: it takes no new flows,
    /// and keeps only its connections.
    Unhealthy,
    /// The endpoint is about to be detached: it takes no new flows, and keeps its old ones.
    Draining,
    /// The endpoint's host is unresponsive or unreachable, and may soon be back: the endpoint takes no new flows,
    /// and keeps its connections. Datagram flows stay over a stall, and then for 30 seconds after the last reply.
    Silent,
}

impl BackendHealth {
    /// Whether an endpoint with this weight takes new flows.
    pub fn is_usable(self, weight: u16) -> bool {
        self == BackendHealth::Ready && weight > 0
    }
}

/// How long a node's answers may be overdue before it counts as failed: a stall of 6 s, as in a VM's snapshot, a second
/// until the next probe, and time for its answer.
pub const STALL_LIMIT: Duration = Duration::from_millis(7500);

/// How long another host has been unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostOutage {
    /// For a few seconds. UDP flows that have had a reply wait for it, because their server may have a session.
    Stalled,
    /// For longer. They move to a replica.
    Failed,
}

/// A backend's address, of the same family as the virtual IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VipBackend {
    pub ip: IpAddr,
    /// Relative to the other backends' weights. 0 means no new flows.
    pub weight: u16,
    pub standing: BackendHealth,
}
