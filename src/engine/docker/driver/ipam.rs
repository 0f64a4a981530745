//! The IPAM driver for standalone Docker. Docker's built-in IPAM knows only its own host, and would assign the same
//! address on several hosts.

use std::net::IpAddr;
use std::time::Instant;

use ipnet::IpNet;
use serde_json::{Value, json};
use vxmesh_controlplane::tables::Refusal;
use vxmesh_datapath::core::ipam::default_gateway;

use super::messages::{IpamAddressRequest, IpamPoolRequest, read};
use super::pending_pools::PendingPool;
use crate::engine::docker::networks::network_settings::has_subnet;
use crate::engine::docker::state::DockerDriver;
use crate::host::Error;

/// The name of this allocator's address space in Docker.
pub(crate) const IPAM_ADDRESS_SPACE: &str = "vxmesh";
/// The option and value that mark a RequestAddress as one for the gateway.
const ADDRESS_TYPE_OPTION: &str = "RequestAddressType";
const ADDRESS_TYPE_GATEWAY: &str = "com.docker.network.gateway";

impl DockerDriver {
    pub(crate) fn answer_ipam(&self, path: &str, body: &[u8]) -> Result<Value, Error> {
        match path {
            "IpamDriver.GetCapabilities" => Ok(json!({ "RequiresMACAddress": false, "RequiresRequestReplay": false })),
            "IpamDriver.GetDefaultAddressSpaces" => Ok(json!({
                "LocalDefaultAddressSpace": IPAM_ADDRESS_SPACE,
                "GlobalDefaultAddressSpace": IPAM_ADDRESS_SPACE,
            })),
            "IpamDriver.RequestPool" => self.request_pool(&read(body)?),
            "IpamDriver.ReleasePool" => {
                let request: IpamAddressRequest = read(body)?;
                self.pending_pools.remove(request.pool);
                Ok(json!({}))
            }
            "IpamDriver.RequestAddress" => self.request_address(&read(body)?),
            "IpamDriver.ReleaseAddress" => {
                let request: IpamAddressRequest = read(body)?;
                if let Ok(ip) = request.address.parse() {
                    self.release_address(ip);
                }
                Ok(json!({}))
            }
            _ => Err(Refusal::NotFound(format!("vxmesh does not support the call {path:?}")).into()),
        }
    }

    /// Answers RequestPool of Docker's IPAM protocol with the subnet for the network that dockerd creates next: the one
    /// that the user has given, or else a free one. The request has no network name.
    fn request_pool(&self, request: &IpamPoolRequest) -> Result<Value, Error> {
        let pool = match request.pool.as_str() {
            "" if request.sub_pool.is_empty() && request.ipv6 => {
                self.known().user_created_at = Some(Instant::now());
                let net = self.control.draw_ipv6_subnet()?;
                self.pending_pools.add(PendingPool { net, range: None, is_named: false });
                net
            }
            "" if request.sub_pool.is_empty() => {
                self.known().user_created_at = Some(Instant::now());
                let reserve = |net| self.pending_pools.add(PendingPool { net, range: None, is_named: false });
                self.control.reserve_subnet(&|| self.pending_pools.subnets(), &reserve)?
            }
            _ => self.reserve_named_pool(request)?,
        };
        Ok(json!({ "PoolID": pool, "Pool": pool, "Data": {} }))
    }

    fn reserve_named_pool(&self, request: &IpamPoolRequest) -> Result<IpNet, Error> {
        let pool: IpNet = request.pool.parse().map_err(|_| {
            Error::invalid(format!("{:?} is not a valid subnet: use a form such as 10.1.0.0/24", request.pool))
        })?;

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
        self.pending_pools.add(PendingPool { net: pool, range, is_named: true });
        Ok(pool)
    }

    /// Ends the reservation for an endpoint that has never joined. The address of one that has left is free already,
    /// and may be reserved for another container by now, as when Compose restarts two replicas.
    fn release_address(&self, ip: IpAddr) {
        let has_left = self.known().left_addresses.remove(&ip);
        if !has_left {
            self.control.take_back_address(ip);
        }
    }

    fn request_address(&self, request: &IpamAddressRequest) -> Result<Value, Error> {
        let pool = request.pool;
        let wanted: Option<IpAddr> = request.address.parse().ok();
        let is_gateway = request.options.get(ADDRESS_TYPE_OPTION).is_some_and(|kind| kind == ADDRESS_TYPE_GATEWAY);
        let owner = self.control.all_networks().into_iter().find(|network| has_subnet(network, pool));
        let is_being_created = owner.is_none() || self.pending_pools.get(pool).is_some();
        let (ip, subnet) = match (is_gateway, wanted) {
            (true, wanted) => (wanted.unwrap_or_else(|| default_gateway(pool)), pool),
            // An auxiliary address.
            (false, Some(wanted)) if is_being_created => (wanted, pool),
            (false, wanted) => {
                let subnet = self.subnet_for_container(pool, owner.as_ref())?;
                (self.control.offer_address(subnet, wanted)?, subnet)
            }
        };
        Ok(json!({ "Address": format!("{ip}/{}", subnet.prefix_len()), "Data": {} }))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::{Arc, Barrier};

    use futures_util::future::join_all;

    use super::*;
    use crate::host::thread_pools::blocking;

    #[tokio::test]
    async fn networks_that_are_created_together_get_different_subnets() {
        const NETWORKS: usize = 16;
        let dir = tempfile::tempdir().unwrap();
        let (control, _events) = crate::daemon::tests::control(dir.path());
        let docker = Arc::new(DockerDriver::new(control, &dir.path().join("docker.sock")).unwrap());
        let start = Arc::new(Barrier::new(NETWORKS));

        let requests = (0..NETWORKS).map(|_| {
            let (docker, start) = (docker.clone(), start.clone());
            blocking(move || {
                start.wait();
                docker.request_pool(&IpamPoolRequest::default())
            })
        });

        let pools = BTreeSet::from_iter(join_all(requests).await.into_iter().map(|reply| reply.unwrap().to_string()));
        assert_eq!(pools.len(), NETWORKS);
    }
}
