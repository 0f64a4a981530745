//! Hosts behind NAT, and the paths to them.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The state of a host that runs with `--behind-nat`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct BehindNat {
    /// This host's address as seen by a public member; `None` until one has answered.
    pub public_address: Option<SocketAddr>,
    /// The members through which requests reach this host.
    pub relays: Vec<String>,
}

/// The path between two hosts when at least one is behind NAT. Without `address` and `relay`, no path exists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct NatPath {
    /// The other end of a direct path.
    pub address: Option<SocketAddr>,
    /// The name of the member that relays the frames.
    pub relay: Option<String>,
    /// Why the path is not direct, as a keyword for programs, such as `punching` or `unreachable`.
    pub reason: Option<String>,
    /// The reason in human-readable form.
    pub explanation: Option<String>,
}

impl NatPath {
    /// `direct`, `via NAME` or `none`.
    pub fn brief(&self) -> String {
        match (&self.address, &self.relay) {
            (Some(_), _) => "direct".to_owned(),
            (None, Some(relay)) => format!("via {relay}"),
            (None, None) => "none".to_owned(),
        }
    }
}

/// The path with its address or reason.
impl fmt::Display for NatPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.brief())?;
        match (&self.address, &self.explanation) {
            (Some(address), _) => write!(f, ", to {address}"),
            (None, Some(why)) => write!(f, ": {why}"),
            (None, None) => Ok(()),
        }
    }
}
