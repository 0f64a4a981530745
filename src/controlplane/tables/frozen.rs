//! The frozen entry formats.
//!
//! No field of these types, or of the types in them, ever changes: hosts store, send and sign their bytes.
//! A later field of a record is an extension beside the entry. `controlplane::node::records` joins the two.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::balance::Scheduler;
use vxmesh_datapath::core::ipam::IpamPool;
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::wire::vxlan::Vni;

use super::endpoint::EndpointRecord;
use super::network::{AddressAllocator, NetworkRecord};
use super::network_option::NetworkOption;
use super::{Health, Id, Mode, PORTS_PER_ENTRY, Published, ServiceMembership, ServiceRecord};

/// The entry of a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkBody {
    /// Never changes.
    pub id: Id,
    /// Unique, unless both sides of a partition created a network with this name.
    pub name: String,
    /// RFC 3339, UTC.
    pub created: String,
    /// The network's identifier on the wire.
    pub vni: Vni,
    /// The requested MTU; `None` for the largest that fits the underlay.
    pub mtu: Option<u16>,
    /// The subnets; at least one.
    pub pools: Vec<IpamPool>,
    /// The IPAM that allocates its addresses.
    pub allocator: AddressAllocator,
    /// Whether the network is closed to the outside and to the hosts.
    pub internal: bool,
    /// As given.
    pub options: BTreeMap<String, String>,
    /// As given.
    pub labels: BTreeMap<String, String>,
}

impl NetworkBody {
    /// Whether the options ask for encryption.
    pub fn encrypted(&self) -> bool {
        NetworkOption::Encrypted.is_on(&self.options)
    }
}

/// The entry of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceBody {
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
    /// The timeout of client affinity, in seconds; `None` for no affinity.
    pub affinity: Option<u32>,
    /// `None` if attached backends count as healthy without a health check.
    pub health: Option<Health>,
    /// How long a detach waits for running flows to end, in seconds.
    pub drain: u32,
    /// Further names.
    pub aliases: Vec<String>,
    pub published: Vec<Published>,
    /// The networks that the service is on.
    pub networks: Vec<Id>,
    /// Load-balancing weights that users have changed after the attach, by endpoint id. They override
    /// [`ServiceMembership::weight`].
    pub weights: BTreeMap<Id, u16>,
}

/// An endpoint as other nodes need it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointBody {
    /// The endpoint's name, unique on its network.
    pub name: String,
    /// The endpoint's only MAC.
    pub mac: Mac,
    /// The endpoint's only addresses.
    pub addresses: Vec<IpAddr>,
    /// Further names.
    pub aliases: Vec<String>,
    /// The time of creation: RFC 3339, UTC.
    pub created: String,
    /// The service that the endpoint belongs to.
    pub service: Option<ServiceMembership>,
    /// Whether the container has its default route through this endpoint's network. A container has at most
    /// one such endpoint.
    pub default_route: bool,
    /// The container's id in its engine.
    pub container: Option<String>,
    pub published: Vec<Published>,
}

impl NetworkRecord {
    /// The network as its own entry has it.
    pub fn entry(&self) -> NetworkBody {
        let NetworkRecord { id, name, created, vni, mtu, pools, allocator, internal, options, labels, .. } =
            self.clone();
        NetworkBody { id, name, created, vni, mtu, pools, allocator, internal, options, labels }
    }
}

impl ServiceRecord {
    /// The service as its own entry has it, with the first [`PORTS_PER_ENTRY`] published ports.
    pub fn entry(&self) -> ServiceBody {
        ServiceBody {
            id: self.id,
            name: self.name.clone(),
            created: self.created.clone(),
            mode: self.mode,
            scheduler: self.scheduler,
            affinity: self.affinity,
            health: self.health.clone(),
            drain: self.drain,
            aliases: self.aliases.clone(),
            published: self.published.iter().take(PORTS_PER_ENTRY).cloned().collect(),
            networks: self.networks.clone(),
            weights: self.weights.clone(),
        }
    }
}

impl EndpointRecord {
    /// The endpoint as its own entry has it, with the first [`PORTS_PER_ENTRY`] published ports.
    ///
    /// A standby's has no names, so that a host which knows no standbys gives them out neither.
    pub fn entry(&self) -> EndpointBody {
        let (name, aliases) = match self.marks.stands_by {
            true => (self.id.short(), Vec::new()),
            false => (self.name.clone(), self.aliases.clone()),
        };
        EndpointBody {
            name,
            mac: self.mac,
            addresses: self.addresses.clone(),
            aliases,
            created: self.created.clone(),
            service: self.service.clone(),
            default_route: self.default_route,
            container: self.container.clone(),
            published: self.published.iter().take(PORTS_PER_ENTRY).cloned().collect(),
        }
    }
}
