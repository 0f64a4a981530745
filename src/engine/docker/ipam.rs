//! The IPAM driver for standalone Docker. Docker's built-in IPAM knows only its own host, and would assign the same
//! address on several hosts.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Value, json};
use vxmesh_controlplane::tables::Refusal;
use vxmesh_datapath::core::ipam::default_gateway;

use super::messages::{IpamAddressRequest, IpamPoolRequest, read};
use super::state::{DockerDriver, PendingPool};
use crate::host::Error;

/// The name of this allocator's address space in Docker.
pub(super) const IPAM_ADDRESS_SPACE: &str = "vxmesh";
/// The option and value that mark a RequestAddress as one for the gateway.
const ADDRESS_TYPE_OPTION: &str = "RequestAddressType";
const ADDRESS_TYPE_GATEWAY: &str = "com.docker.network.gateway";
/// How many allocated pools are remembered until their networks are created.
const MAX_PENDING_POOLS: usize = 64;

impl DockerDriver {
    pub(super) fn answer_ipam(&self, path: &str, body: &[u8]) -> Result<Value, Error> {
        match path {
            "IpamDriver.GetCapabilities" => Ok(json!({ "RequiresMACAddress": false, "RequiresRequestReplay": false })),
            "IpamDriver.GetDefaultAddressSpaces" => Ok(json!({
                "LocalDefaultAddressSpace": IPAM_ADDRESS_SPACE,
                "GlobalDefaultAddressSpace": IPAM_ADDRESS_SPACE,
            })),
            "IpamDriver.RequestPool" => self.request_pool(&read(body)?),
            "IpamDriver.ReleasePool" => {
                let request: IpamAddressRequest = read(body)?;
                self.known().subnets.retain(|pending| pending.net != request.pool);
                Ok(json!({}))
            }
            "IpamDriver.RequestAddress" => self.request_address(&read(body)?),
            "IpamDriver.ReleaseAddress" => {
                let request: IpamAddressRequest = read(body)?;
                if let Ok(ip) = request.address.parse() {
                    self.control.take_back_address(ip);
                }
                Ok(json!({}))
            }
            _ => Err(Refusal::NotFound(format!("vxmesh does not support the call {path:?}")).into()),
        }
    }

    /// Answers RequestPool of Docker's IPAM protocol with the subnet for the network that dockerd creates next: the one
    /// that the user has given, or else a free one. The request has no network name.
    fn request_pool(&self, request: &IpamPoolRequest) -> Result<Value, Error> {
        let pool: IpNet = match request.pool.as_str() {
            "" if request.ipv6 => {
                return Err(Error::invalid(
                    "vxmesh cannot allocate an IPv6 subnet automatically: choose one with --subnet",
                ));
            }
            "" => {
                let taken: Vec<IpNet> = self.known().subnets.iter().map(|pending| pending.net).collect();
                self.control.offer_subnet(&taken)?
            }
            pool => pool.parse().map_err(|_| {
                Error::invalid(format!("{pool:?} is not a valid subnet: use a form such as 10.1.0.0/24"))
            })?,
        };

        let range = match request.sub_pool.parse::<IpNet>() {
            _ if request.sub_pool.is_empty() => None,
            Ok(range) if pool.contains(&range) => Some(range.trunc()),
            _ => {
                return Err(Error::invalid(format!(
                    "address range {} is outside subnet {pool}: specify a range within the subnet",
                    request.sub_pool
                )));
            }
        };

        // Pending until the network is created, so that no other request is offered this subnet.
        let mut known = self.known();
        if known.subnets.len() >= MAX_PENDING_POOLS {
            known.subnets.remove(0);
        }
        known.subnets.push(PendingPool { net: pool, range, is_named: !request.pool.is_empty() });
        Ok(json!({ "PoolID": pool, "Pool": pool, "Data": {} }))
    }

    fn request_address(&self, request: &IpamAddressRequest) -> Result<Value, Error> {
        let pool = request.pool;
        let wanted: Option<IpAddr> = request.address.parse().ok();
        let is_gateway = request.options.get(ADDRESS_TYPE_OPTION).is_some_and(|kind| kind == ADDRESS_TYPE_GATEWAY);
        let has_network = self.control.all_networks().iter().any(|n| n.pools.iter().any(|p| p.net == pool));
        let ip = match (is_gateway, wanted) {
            (true, wanted) => wanted.unwrap_or_else(|| default_gateway(pool)),
            // The network is still being created.
            (false, Some(wanted)) if !has_network => wanted,
            (false, wanted) => self.control.offer_address(pool, wanted)?,
        };
        Ok(json!({ "Address": format!("{ip}/{}", pool.prefix_len()), "Data": {} }))
    }
}
