//! `vxmesh network verify`: tests that a network's traffic is encrypted, and that replays and forgeries are dropped.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The options of `network verify`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Verify {
    /// The only host to verify the network with; all hosts with endpoints on it if not given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// What `network verify` found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Verification {
    /// The network's name.
    pub network: String,
    /// Whether every check with every host passed.
    pub passed: bool,
    /// The results by host.
    pub peers: Vec<PeerVerification>,
}

/// The result between this host and another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct PeerVerification {
    /// The other host's name.
    pub node: String,
    /// The other host's VTEP.
    pub vtep: IpAddr,
    /// The checks in the order in which they ran.
    pub checks: Vec<Check>,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Check {
    /// The condition that is checked.
    pub name: String,
    /// Whether the condition holds.
    pub passed: bool,
    /// The observed numbers.
    pub found: String,
}
