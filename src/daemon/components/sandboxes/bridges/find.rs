//! Finds a container's interfaces on Docker's bridges: veths whose other end is a port of a bridge of the host. dockerd
//! could tell too, but not during a container's start, and never about `docker_gwbridge`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_datapath::core::family::IpFamily;
use vxmesh_datapath::core::ipam::{address, number};

use super::needs::RuleReach;
use crate::daemon::shared::docker_bridge::GATEWAY_BRIDGE;
use crate::host::error::Error;
use crate::host::net::netlink::{BridgeLink, KernelAddress, KernelLink, Netlink};
use crate::host::sandbox::netns::Namespace;

#[derive(Clone, Debug)]
pub(super) struct DockerBridge {
    pub(super) attached: BridgeLink,
    /// Those in which the container has any address there.
    pub(super) families: BTreeSet<IpFamily>,
    is_gateway_bridge: bool,
}

impl DockerBridge {
    pub(super) fn is_within(&self, reach: RuleReach) -> bool {
        reach == RuleReach::AllBridges || (reach == RuleReach::GatewayBridge && self.is_gateway_bridge)
    }

    /// The addresses of the other containers in each of the bridge's subnets. `docker_gwbridge` has none: its
    /// containers share no network. The host also answers at a subnet's first and last address.
    pub(super) fn neighbours(&self) -> Vec<Vec<RangeInclusive<IpAddr>>> {
        let subnets = self.attached.addresses.iter().filter(|_| !self.is_gateway_bridge);
        subnets.map(|subnet| addresses_between(*subnet, &self.attached.host_addresses)).collect()
    }
}

/// The addresses of a subnet, without its first, its last and the `taken` ones.
fn addresses_between(subnet: IpNet, taken: &[IpAddr]) -> Vec<RangeInclusive<IpAddr>> {
    let inside = taken.iter().copied().filter(|ip| subnet.contains(ip));
    let mut gaps: Vec<u128> = inside.chain([subnet.network(), subnet.broadcast()]).map(number).collect();
    gaps.sort_unstable();

    let between = gaps.array_windows().filter(|[before, after]| after - before > 1);
    between.map(|[before, after]| address(before + 1, subnet)..=address(after - 1, subnet)).collect()
}

/// Remembers a container's bridges, so that the host's namespace is entered only when its veths change.
#[derive(Debug, Default)]
pub(super) struct BridgeFinder {
    veths: Vec<(KernelLink, Vec<KernelAddress>)>,
    pub(super) bridges: Vec<DockerBridge>,
}

impl BridgeFinder {
    /// Updates `bridges`, and returns whether they may have changed. `netlink` is the container's.
    pub(super) fn look(&mut self, netlink: &Netlink, host: &Namespace) -> Result<bool, Error> {
        let mut links = netlink.links()?;
        links.retain(|link| link.veth_or_tap && link.peer.is_some());
        let addresses = if links.is_empty() { Vec::new() } else { netlink.addresses()? };
        let own = |link: &KernelLink| on_link(&addresses, link).copied().collect();
        let mut veths: Vec<(KernelLink, Vec<KernelAddress>)> =
            links.into_iter().map(|link| (link.clone(), own(&link))).collect();
        // Those of Docker in Docker are ports of an inner bridge, and have no address.
        veths.retain(|(_, addresses)| addresses.iter().any(|it| it.global));

        if veths == self.veths {
            return Ok(false);
        }
        self.bridges = if veths.is_empty() { Vec::new() } else { host.run(|| bridges_behind(&veths))? };
        self.veths = veths;
        Ok(true)
    }
}

/// The bridges to which a container's `veths` lead. Call this in the host's namespace.
fn bridges_behind(veths: &[(KernelLink, Vec<KernelAddress>)]) -> Result<Vec<DockerBridge>, Error> {
    let netlink = Netlink::open()?;
    let link_at = |index: Option<u32>| index.map_or(Ok(None), |index| netlink.link_at(index));
    let host_addresses = netlink.addresses()?;

    let mut bridges = Vec::new();
    for (link, addresses) in veths {
        // The other end of a veth on Swarm's overlay is in a third namespace, whose indexes mean nothing here.
        let Some(port) = link_at(link.peer)?.filter(|port| port.peer == Some(link.index)) else { continue };
        let Some(bridge) = link_at(port.master)?.filter(|master| master.bridge) else { continue };

        let host_addresses = on_link(&host_addresses, &bridge).map(|it| it.net.addr()).collect();
        let families = addresses.iter().map(|it| IpFamily::of(it.net.addr())).into_set();
        let addresses = addresses.iter().filter(|it| it.global).map(|it| it.net).collect();
        let attached = BridgeLink { link: link.clone(), addresses, host_addresses };
        bridges.push(DockerBridge { attached, families, is_gateway_bridge: bridge.name == GATEWAY_BRIDGE });
    }
    Ok(bridges)
}

fn on_link<'a>(addresses: &'a [KernelAddress], link: &KernelLink) -> impl Iterator<Item = &'a KernelAddress> + use<'a> {
    let index = link.index;
    addresses.iter().filter(move |address| address.index == index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_are_all_addresses_at_which_the_host_does_not_answer() {
        let between = |subnet: &str, taken: &str| {
            format!(
                "{:?}",
                addresses_between(subnet.parse().unwrap(), &[taken.parse().unwrap(), "fe80::1".parse().unwrap()])
            )
        };

        assert_eq!(between("172.19.0.2/16", "172.19.0.1"), "[172.19.0.2..=172.19.255.254]");
        assert_eq!(between("10.0.0.2/24", "10.0.0.9"), "[10.0.0.1..=10.0.0.8, 10.0.0.10..=10.0.0.254]");
        assert_eq!(between("fd00::2/120", "fd00::1"), "[fd00::2..=fd00::fe]");
        assert_eq!(between("10.0.0.2/32", "10.0.0.1"), "[]");
    }
}
