//! `podman network create`. The first host's Podman creates the network for all hosts, and the others take it over.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::{Context, bail};
use ipnet::{IpNet, Ipv6Net};

use super::request::Network;
use crate::api::{self, NetworkCreate, NetworkUpdate};
use crate::client::{Client, path};

/// Docker's name for the option `mtu`.
const MTU: &str = "com.docker.network.driver.mtu";

/// Returns the network that Podman asks for. Another host may have created it.
pub(super) fn provide(daemon: &Client, asked: &Network) -> anyhow::Result<api::Network> {
    let request = asked.request()?;
    let known = daemon.get::<Vec<api::Network>>(&path(&["networks"]))?;
    let Some(network) = known.into_iter().find(|network| network.name == asked.name) else {
        return create(daemon, request, asked.ipv6_enabled);
    };
    if let Some((is, option)) = difference(asked, &request, &network) {
        bail!(
            "network {} exists already, {is}: leave {option} out, or choose another name",
            asked.name
        );
    }
    Ok(network)
}

/// Finds an option that an existing network does not have. Returns how the network is, and the option.
fn difference(
    asked: &Network,
    request: &NetworkCreate,
    network: &api::Network,
) -> Option<(String, String)> {
    for subnet in asked.subnets.iter().flatten() {
        let net = subnet.subnet;
        let Some(pool) = network.ipam.config.iter().find(|pool| pool.subnet == net) else {
            return Some((format!("without subnet {net}"), "the subnet".to_owned()));
        };
        if subnet.gateway.is_some_and(|gateway| gateway != pool.gateway) {
            return Some((format!("with gateway {}", pool.gateway), "--gateway".to_owned()));
        }
    }
    if request.vni.is_some_and(|vni| vni != network.vni) {
        return Some((format!("with VNI {}", network.vni), "--opt vni".to_owned()));
    }
    if request.mtu.is_some_and(|mtu| mtu != network.mtu) {
        return Some((format!("with an MTU of {}", network.mtu), "--opt mtu".to_owned()));
    }
    if asked.internal && !network.internal {
        return Some(("with a way out".to_owned(), "--internal".to_owned()));
    }
    if asked.ipv6_enabled && !network.enable_ipv6 {
        return Some(("without IPv6".to_owned(), "--ipv6".to_owned()));
    }
    let other = request.options.iter().find(|(key, value)| !has(network, key, value));
    other.map(|(key, value)| (format!("without {key}={value}"), format!("--opt {key}")))
}

/// Whether a network has this value of an option.
fn has(network: &api::Network, key: &str, value: &str) -> bool {
    let is_on = |value: &str| match value {
        "" | "true" => Some(true),
        "false" => Some(false),
        _ => None,
    };
    let own = network.options.get(key).map_or("false", String::as_str);
    match key {
        MTU => value == network.mtu.to_string(),
        "encrypted" | "multicast" => is_on(value).is_some_and(|on| is_on(own) == Some(on)),
        _ => false,
    }
}

/// Creates a network. With `--ipv6`, the network has subnets of both families, also if the user names none.
fn create(daemon: &Client, mut request: NetworkCreate, ipv6: bool) -> anyhow::Result<api::Network> {
    let of_ipv6 = |ip: &IpAddr| ip.is_ipv6();
    let missing = !request.subnets.iter().any(|net| net.addr().is_ipv4())
        || !request.subnets.iter().any(|net| net.addr().is_ipv6());
    if !ipv6 || !missing {
        return daemon.post(&path(&["networks"]), &request);
    }
    // The daemon chooses an IPv4 subnet if it is given none at all.
    let (subnets_add, subnets) = request.subnets.drain(..).partition(|net| net.addr().is_ipv6());
    let (gateways_add, gateways) = request.gateways.drain(..).partition(of_ipv6);
    (request.subnets, request.gateways) = (subnets, gateways);
    let network: api::Network = daemon.post(&path(&["networks"]), &request)?;
    let mut update =
        NetworkUpdate { subnets_add, gateways: gateways_add, ..NetworkUpdate::default() };
    if update.subnets_add.is_empty() {
        update.subnets_add.push(own_subnet(&network.id));
    }
    let added = daemon.post(&path(&["networks", &network.id, "update"]), &update);
    added.inspect_err(|_| drop(daemon.delete(&path(&["networks", &network.id])))).context("--ipv6")
}

/// An IPv6 subnet that no other network has (RFC 4193), made of the network's random id.
fn own_subnet(id: &str) -> IpNet {
    let random = u64::from_str_radix(id.get(..14).unwrap_or_default(), 16).unwrap_or_default();
    let prefix = 0xfd << 56 | random;
    Ipv6Net::new_assert(Ipv6Addr::from(u128::from(prefix) << 64), 64).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_network_has_an_ipv6_subnet_of_its_own() {
        let subnet = own_subnet("0123456789abcdef0123456789abcdef");
        assert_eq!(subnet.to_string(), "fd01:2345:6789:abcd::/64");
    }
}
