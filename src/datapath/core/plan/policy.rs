//! The rules of the local endpoints, and what they need to know of other endpoints.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::core::collections::map::SeededMap;
use crate::core::collections::ranked_map::RankedMap;
use crate::core::policy::{EndpointPolicy, PeerTag};
use crate::wire::mac::Mac;
use crate::wire::vxlan::Vni;

#[derive(Clone, Debug, Default)]
pub struct PlannedPolicy {
    /// Rises whenever a verdict may change.
    pub version: u64,
    /// By the number of the TAP. Empty if no endpoint has rules.
    pub ports: Vec<Option<Arc<EndpointPolicy>>>,
    /// The server by a host's address, a port that it publishes with `mode=host`, and the protocol.
    pub remote_host_ports: BTreeMap<(SocketAddr, u8), (Vni, SocketAddr)>,
    /// Sorted by VNI. Empty unless a local endpoint has a rule that names containers.
    pub networks: Vec<(Vni, Arc<NetworkTags>)>,
}

/// The tags of all that is on one network.
#[derive(Debug)]
pub struct NetworkTags {
    /// Of its name in the cluster, and of the one that its containers know, which is mostly the same.
    pub network: [PeerTag; 2],
    /// By MAC and not by address, which `--allow-address` moves between endpoints without a new plan.
    pub endpoints: RankedMap<Mac, Arc<EndpointTags>>,
    /// By the service's id.
    pub services: SeededMap<[u8; 32], Arc<[PeerTag]>>,
    pub vips: SeededMap<IpAddr, Arc<[PeerTag]>>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct EndpointTags {
    /// Of its name, aliases and labels.
    pub own: Box<[PeerTag]>,
    pub service: Option<[u8; 32]>,
}

impl PlannedPolicy {
    pub(super) fn tags(&self, vni: Vni) -> Option<&NetworkTags> {
        let at = self.networks.binary_search_by_key(&vni, |(vni, _)| *vni).ok()?;
        Some(&self.networks[at].1)
    }
}
