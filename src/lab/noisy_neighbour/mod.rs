//! Noisy-neighbour tests of tenant isolation: one tenant loads its host, and another tenant's container measures its
//! latency.
//!
//! Every attack runs inside the attacker's containers and sends only what they may send.
//!
//! | module | what it has |
//! | --- | --- |
//! | [`victim`] | a UDP echo client that measures latency from each packet's scheduled time |
//! | `attack` | the workloads, as [`Attack`] |
//! | `receivers` | containers that are slow to receive |
//! | `floods` | containers that send as fast as they can |
//! | `threads` | the attackers' threads, which end when the attack is dropped |

mod attack;
mod floods;
mod receivers;
mod threads;
pub mod victim;

use std::net::Ipv4Addr;

use crate::host::sandbox::netns::Namespace;
pub use attack::{Attack, RunningAttack};

/// A container on a network.
#[derive(Debug)]
pub struct TenantContainer {
    /// The container's network namespace.
    pub namespace: Namespace,
    /// The container's address on the network.
    pub ip: Ipv4Addr,
}

/// The noisy tenant: three containers on one network, which has `--opt multicast`.
#[derive(Debug)]
pub struct NoisyTenant {
    /// Sends, on the victim's host.
    pub sender: TenantContainer,
    /// Receives, on the victim's host.
    pub receiver: TenantContainer,
    /// Receives on another host, and is the only endpoint of a service.
    pub remote: TenantContainer,
    /// The service's virtual IP.
    pub vip: Ipv4Addr,
}
