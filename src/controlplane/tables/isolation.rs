//! The networks that stand in for Swarm's `ingress`. Services that have nothing else in common meet there, so they
//! carry published ports only: their members have no names, and do not reach each other.
//!
//! They are known by their names, which dockerd has stored, and by which users create them beforehand.

use super::{AddressAllocator, NetworkRecord, ServiceRecord, Tables};
use crate::dns::ZoneRole;

pub const INGRESS_NETWORK: &str = "vxmesh-ingress";
/// The network that stands in for an encrypted `ingress`.
pub const ENCRYPTED_INGRESS_NETWORK: &str = "vxmesh-ingress-encrypted";

impl Tables {
    /// Whether a network's members are kept apart.
    pub fn is_isolated(&self, network: &NetworkRecord) -> bool {
        network.allocator == AddressAllocator::Engine
            && [INGRESS_NETWORK, ENCRYPTED_INGRESS_NETWORK].contains(&network.name.as_str())
    }

    pub(super) fn zone_role(&self, network: &NetworkRecord) -> ZoneRole {
        match network.allocator {
            _ if self.is_isolated(network) => ZoneRole::Ingress,
            AddressAllocator::Engine => ZoneRole::Swarm,
            AddressAllocator::Vxmesh => ZoneRole::Own,
        }
    }

    /// Sorts a container's networks as its DNS view does: if several have a name, the lowest one answers.
    pub fn lookup_order(&self, network: &NetworkRecord, is_of_engine: bool) -> impl Ord + use<> {
        let role = self.zone_role(network);
        let in_engine = role.order_in_engine(network.internal).filter(|_| is_of_engine);
        (role == ZoneRole::Ingress, in_engine, network.zone_name().to_ascii_lowercase())
    }

    /// Whether a network's zone has the names of a service and its endpoints. The names in an ingress zone are hidden
    /// from Docker's resolver, which must still answer for a service that is on another driver's network too.
    pub(super) fn is_in_zone(&self, network: &NetworkRecord, service: &ServiceRecord) -> bool {
        !(self.is_isolated(network) && service.engine.has_foreign_networks)
    }
}
