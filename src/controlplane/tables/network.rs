//! A network: the request and the record.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::SystemTime;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::ipam::IpamPool;
use vxmesh_datapath::core::plan::{self, RoutedSubnet};
use vxmesh_datapath::wire::frame;
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::wire::vxlan::Vni;

use super::name::check_name;
use super::{Id, NetworkOption};

/// The lowest VNI that is chosen, as in Docker.
pub(crate) const FIRST_VNI: u32 = 4096;
pub(crate) const MAX_NETWORK_SUBNETS: usize = 64;
/// The label that Compose gives a project's networks and containers.
pub const COMPOSE_PROJECT_LABEL: &str = "com.docker.compose.project";
/// Compose recreates a network or a container if this label differs from its file's hash.
pub const COMPOSE_HASH_LABEL: &str = "com.docker.compose.config-hash";
/// The label of a placeholder. Its value names the network that is used instead.
pub const PLACEHOLDER_LABEL: &str = "vxmesh.placeholder-for";
/// The label of a stand-in: a network that one host's Docker has in place of a bridge. Its value is Docker's name.
pub const STAND_IN_LABEL: &str = "vxmesh.stand-in-for";

/// The IPAM that allocates the addresses of a network's endpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressAllocator {
    /// The hosts of the cluster.
    #[default]
    Vxmesh,
    /// The container engine.
    Engine,
}

/// The record of a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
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
    /// Whether the network is isolated from external networks and from the hosts.
    pub internal: bool,
    /// As given.
    pub options: BTreeMap<String, String>,
    /// As given.
    pub labels: BTreeMap<String, String>,
}

impl NetworkRecord {
    /// Whether the record only reserves the subnet by which one dockerd knows another network. It never has endpoints,
    /// and yet that dockerd needs it to start containers.
    pub fn is_placeholder(&self) -> bool {
        self.labels.contains_key(PLACEHOLDER_LABEL)
    }

    /// Whether one host's Docker has the network in place of a bridge.
    pub fn is_stand_in(&self) -> bool {
        self.labels.contains_key(STAND_IN_LABEL)
    }

    /// Whether the record comes and goes with a network of one dockerd. `prune`, `apply` and `export` leave it alone.
    pub fn belongs_to_one_dockerd(&self) -> bool {
        self.is_placeholder() || self.is_stand_in()
    }

    /// The name that the network's containers know, as in `db.shop_default`. Several stand-ins can have the same.
    pub fn zone_name(&self) -> &str {
        // Docker allows names that DNS cannot carry.
        self.labels.get(STAND_IN_LABEL).filter(|name| check_name("a network", name).is_ok()).unwrap_or(&self.name)
    }

    /// The names by which a rule can refer to the network's containers. Only those of a stand-in differ.
    pub(super) fn names_in_rules(&self) -> [&str; 2] {
        [&self.name, self.zone_name()]
    }

    /// The pool that an address lies in.
    pub fn pool_of(&self, ip: IpAddr) -> Option<&IpamPool> {
        self.pools.iter().find(|p| p.net.contains(&ip))
    }

    /// The subnets in the data plane's form.
    pub fn subnets(&self) -> Vec<RoutedSubnet> {
        self.pools.iter().map(|p| RoutedSubnet { net: p.net, gateway: p.gateway }).collect()
    }

    /// The MAC of the network's router.
    pub fn router_mac(&self) -> Mac {
        plan::router_mac(&self.subnets())
    }

    /// Whether the network has an IPv6 subnet.
    pub fn has_ipv6(&self) -> bool {
        self.pools.iter().any(|p| p.gateway.is_ipv6())
    }

    /// Whether broadcast and multicast are flooded.
    pub fn multicast(&self) -> bool {
        NetworkOption::Multicast.is_on(&self.options)
    }

    /// Whether frames leave a host only encrypted. The network's id says the same.
    pub fn encrypted(&self) -> bool {
        NetworkOption::Encrypted.is_on(&self.options)
    }
}

/// A network to create. Only the name is required.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default, expecting = "struct NetworkCreate")]
pub struct NewNetwork {
    /// Up to 63 letters, digits, `_`, `.` and `-`, beginning with a letter or digit.
    pub name: String,
    /// The subnets. Defaults to an IPv4 /24 from the default pool.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "testing", schemars(with = "Vec<String>"))]
    pub subnets: Vec<IpNet>,
    /// The gateway address of each subnet. Defaults to the subnet's first address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
    /// The part of a subnet from which addresses are allocated.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "testing", schemars(with = "Option<String>"))]
    pub ip_range: Option<IpNet>,
    /// The VNI. By default, the daemon chooses one, starting at 4096.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vni: Option<Vni>,
    /// The MTU. Defaults to the largest that fits the underlay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Whether the network is isolated from external networks and from the hosts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// `encrypted=true|false`, `multicast=true|false` and Docker's
    /// `com.docker.network.driver.mtu`. An empty value means `true`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// User-defined metadata.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The IPAM that allocates the addresses. The API does not have this field.
    #[serde(skip)]
    pub allocator: AddressAllocator,
}

impl NewNetwork {
    /// Whether the network will be encrypted.
    pub fn encrypted(&self) -> bool {
        NetworkOption::Encrypted.is_on(&self.options)
    }

    /// The bytes from which the network's id is made, unless a container engine's own id dictates them. Those of an
    /// encrypted network ask for an MTU of whole AES blocks.
    #[doc(hidden)]
    pub fn seed(&self, mut random: [u8; 32]) -> [u8; 32] {
        if self.encrypted() {
            Id::mark_block_mtu(&mut random);
        }
        random
    }
}

/// The packet size that every IP host must accept (RFC 8200, RFC 791).
pub(super) fn smallest_mtu(ipv6: bool) -> u16 {
    if ipv6 { frame::SMALLEST_MTU_V6 } else { 576 }
}

/// Writes a time as Docker does. Times before 1970 count as 1970.
pub(super) fn rfc3339(now: SystemTime) -> String {
    humantime::format_rfc3339_seconds(now.max(SystemTime::UNIX_EPOCH)).to_string()
}
