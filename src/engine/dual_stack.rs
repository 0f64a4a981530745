//! Dual-stack networks: `network create --ipv6`, for Podman and for vxmesh's own command line.

use std::net::IpAddr;

use vxmesh_controlplane::cluster::allocate::unique_local_subnet;
use vxmesh_controlplane::tables::Id;

use crate::api::{self, NetworkCreate, NetworkUpdate};
use crate::client::{Client, ClientError};

/// Creates a dual-stack network, for `--ipv6`. If `request` has no IPv4 subnet, the daemon chooses one. If it has no
/// IPv6 subnet, the network gets a unique local /64.
pub(crate) fn create(daemon: &Client, request: NetworkCreate, rules: &[api::RuleSpec]) -> anyhow::Result<api::Network> {
    let has_ipv4 = request.subnets.iter().any(|net| net.addr().is_ipv4());
    let has_ipv6 = request.subnets.iter().any(|net| net.addr().is_ipv6());
    if has_ipv4 && has_ipv6 {
        return Ok(daemon.create_network_with_rules(&request, rules)?);
    }

    match daemon.create_dual_stack_network(&request, rules) {
        Err(ClientError::Unknown(_)) => create_in_two_steps(daemon, request, rules),
        // The daemon's version may be unknown, or a development build's may equal ours.
        Err(error) if error.code() == Some(api::ErrorCode::UnknownRequest) => {
            create_in_two_steps(daemon, request, rules)
        }
        created => Ok(created?),
    }
}

/// For a daemon before 0.10, which chooses an IPv4 subnet only for a request without any subnet. Docker is likely to
/// get the network between the two steps, and so without IPv6.
fn create_in_two_steps(
    daemon: &Client,
    mut request: NetworkCreate,
    rules: &[api::RuleSpec],
) -> anyhow::Result<api::Network> {
    let (ipv6_subnets, ipv4_subnets) = request.subnets.drain(..).partition(|net| net.addr().is_ipv6());
    let (ipv6_gateways, ipv4_gateways) = request.gateways.drain(..).partition(IpAddr::is_ipv6);
    request.subnets = ipv4_subnets;
    request.gateways = ipv4_gateways;
    let network = daemon.create_network_with_rules(&request, rules)?;

    let mut update = NetworkUpdate { subnets_add: ipv6_subnets, gateways: ipv6_gateways, ..NetworkUpdate::default() };
    if update.subnets_add.is_empty() {
        let id: Id = serde_json::from_value(network.id.as_str().into())?;
        update.subnets_add.push(unique_local_subnet(&id));
    }

    match daemon.update_network(&network.id, &update) {
        Ok(updated) => Ok(api::Network { warnings: network.warnings, ..updated }),
        Err(error) => {
            // The command fails as a whole, and leaves no network of one family behind.
            let _ = daemon.remove_network(&network.id);
            Err(anyhow::Error::from(error).context("--ipv6"))
        }
    }
}
