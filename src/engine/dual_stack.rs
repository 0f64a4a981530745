//! Dual-stack networks: `network create --ipv6`, for Podman and for vxmesh's own command line.

use crate::api::{self, NetworkCreate};
use crate::client::Client;

/// Creates a dual-stack network, for `--ipv6`. If `request` has no IPv4 subnet, the daemon chooses one. If it has no
/// IPv6 subnet, the network gets a unique local /64.
pub(crate) fn create(daemon: &Client, request: NetworkCreate, rules: &[api::RuleSpec]) -> anyhow::Result<api::Network> {
    let has_ipv4 = request.subnets.iter().any(|net| net.addr().is_ipv4());
    let has_ipv6 = request.subnets.iter().any(|net| net.addr().is_ipv6());
    if has_ipv4 && has_ipv6 {
        return Ok(daemon.create_network_with_rules(&request, rules)?);
    }
    Ok(daemon.create_dual_stack_network(&request, rules)?)
}
