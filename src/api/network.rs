//! Networks, in the format of `docker network inspect`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::tables::{self, AddressAllocator, EndpointLocation, EndpointRecord, Tables};
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::wire::vxlan::Vni;

/// A network, in the shape of `docker network inspect`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Network {
    /// The network's name.
    pub name: String,
    /// 64 hexadecimal digits.
    pub id: String,
    /// RFC 3339, UTC.
    pub created: String,
    /// Always `swarm`: the network spans hosts.
    pub scope: String,
    /// Always `vxmesh`.
    pub driver: String,
    /// Whether the network has an IPv6 subnet.
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    /// IP address management.
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    /// Whether the network is isolated from external networks and the hosts.
    pub internal: bool,
    /// The VXLAN network identifier.
    #[serde(rename = "VNI")]
    pub vni: Vni,
    /// The largest IP packet on the network, in bytes.
    #[serde(rename = "MTU")]
    pub mtu: u16,
    /// The endpoints on this host, by id.
    pub containers: BTreeMap<String, Container>,
    /// As given at creation.
    pub options: BTreeMap<String, String>,
    /// As given at creation.
    pub labels: BTreeMap<String, String>,
    /// The hosts with endpoints on this network, and its foreign VTEPs.
    pub peers: Vec<NetworkVtep>,
    /// Anything that may need attention, one sentence each. Only returned on creation and after an update.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Address management of a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Ipam {
    /// Always `default`.
    pub driver: String,
    /// `vxmesh`, or `engine` if the container engine allocates addresses.
    pub allocator: String,
    /// The subnets.
    pub config: Vec<IpamConfig>,
}

/// A subnet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct IpamConfig {
    /// The subnet.
    #[cfg_attr(feature = "testing", schemars(with = "String"))]
    pub subnet: IpNet,
    /// The part of the subnet from which addresses are allocated, if limited.
    #[serde(rename = "IPRange", skip_serializing_if = "Option::is_none", default)]
    #[cfg_attr(feature = "testing", schemars(with = "Option<String>"))]
    pub ip_range: Option<IpNet>,
    /// The gateway address.
    pub gateway: IpAddr,
}

/// An endpoint on this host, as Docker shows it inside a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct Container {
    /// The endpoint's name.
    pub name: String,
    /// The endpoint's id.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The endpoint's MAC.
    pub mac_address: Mac,
    /// The IPv4 address with its prefix length; empty if there is none.
    #[serde(rename = "IPv4Address")]
    pub ipv4_address: String,
    /// The IPv6 address with its prefix length; empty if there is none.
    #[serde(rename = "IPv6Address")]
    pub ipv6_address: String,
}

/// A VTEP of a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "PascalCase")]
pub struct NetworkVtep {
    /// The host's name, or the address of a foreign VTEP.
    pub name: String,
    /// The underlay address.
    #[serde(rename = "IP")]
    pub ip: IpAddr,
}

/// Networks that were removed because they were unused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Pruned {
    /// The names of these networks.
    pub networks: Vec<String>,
}

impl Network {
    /// Builds the API view of a network in `tables`.
    pub fn new(tables: &Tables, network: &tables::NetworkRecord, peers: Vec<NetworkVtep>) -> Network {
        let pools = network.pools.iter();
        let config = pools.map(|pool| IpamConfig { subnet: pool.net, ip_range: pool.range, gateway: pool.gateway });
        let local = tables.endpoints_of(&network.id).filter(|endpoint| endpoint.holder == EndpointLocation::Here);
        let allocator = match network.allocator {
            AddressAllocator::Vxmesh => "vxmesh",
            AddressAllocator::Engine => "engine",
        };

        Network {
            name: network.name.clone(),
            id: network.id.to_string(),
            created: network.created.clone(),
            scope: "swarm".to_owned(),
            driver: "vxmesh".to_owned(),
            enable_ipv6: network.has_ipv6(),
            ipam: Ipam { driver: "default".to_owned(), allocator: allocator.to_owned(), config: config.collect() },
            internal: network.internal,
            vni: network.vni,
            mtu: tables.mtu(network),
            containers: local.map(|endpoint| (endpoint.id.to_string(), container(network, endpoint))).into_map(),
            options: network.options.clone(),
            labels: network.labels.clone(),
            peers,
            warnings: Vec::new(),
        }
    }
}

fn container(network: &tables::NetworkRecord, endpoint: &EndpointRecord) -> Container {
    let prefixes = endpoint.prefixes(network);
    let ipv4 = prefixes.iter().find(|prefix| prefix.addr().is_ipv4());
    let ipv6 = prefixes.iter().find(|prefix| prefix.addr().is_ipv6());
    Container {
        name: endpoint.name.clone(),
        endpoint_id: endpoint.id.to_string(),
        mac_address: endpoint.mac,
        ipv4_address: ipv4.map(IpNet::to_string).unwrap_or_default(),
        ipv6_address: ipv6.map(IpNet::to_string).unwrap_or_default(),
    }
}
