//! Validates new networks and subnets, and fills in defaults.

use std::net::IpAddr;
use std::time::SystemTime;

use ipnet::IpNet;
use vxmesh_datapath::core::ipam::{IpamPool, default_gateway, overlap};
use vxmesh_datapath::wire::vxlan::Vni;

use crate::tables::name::{check_name, check_not_dockers};
use crate::tables::network::{MAX_NETWORK_SUBNETS, rfc3339, smallest_mtu};
use crate::tables::network_option::check_options;
use crate::tables::{AddressAllocator, Id, NetworkRecord, NewNetwork, Refusal, Tables, check_list_lengths, listed};

impl Tables {
    /// Checks a new network before anything is allocated for it. `host_routes` are the destinations
    /// of this host's own routes, without default routes.
    pub fn check_network(&self, new: &NewNetwork, host_routes: &[IpNet]) -> Result<(), Refusal> {
        check_list_lengths([("gateways", new.gateways.len()), ("labels", new.labels.len())])?;
        self.check_free_name(&new.name, None)?;
        if new.allocator == AddressAllocator::Vxmesh {
            check_not_dockers(&new.name)?;
        }
        check_options(&new.options)?;
        if new.subnets.is_empty() && (!new.gateways.is_empty() || new.ip_range.is_some()) {
            return Err(Refusal::Invalid(
                "a gateway or an address range requires a subnet: specify --subnet too".to_owned(),
            ));
        }
        if let Some(vni) = new.vni {
            self.check_vni(vni)?;
        }
        check_count(&new.name, new.subnets.len())?;
        self.pools(new, host_routes)?;
        self.underlay.requested_mtu(new)?;
        Ok(())
    }

    /// Checks that a network's name is unique.
    pub(crate) fn check_network_name(&self, network: &NetworkRecord) -> Result<(), Refusal> {
        self.check_free_name(&network.name, Some(&network.id))
    }

    fn check_free_name(&self, name: &str, of: Option<&Id>) -> Result<(), Refusal> {
        check_name("a network", name)?;
        match self.networks.values().find(|other| other.name.eq_ignore_ascii_case(name) && Some(&other.id) != of) {
            None => Ok(()),
            Some(old) => Err(Refusal::Conflict(format!(
                "network {} already exists ({}): choose another name, or remove it first",
                old.name,
                old.id.short()
            ))),
        }
    }

    /// Creates a network with a VNI and at least one subnet. The id is made from `random`, and says
    /// whether the network is encrypted.
    pub fn create_network(
        &mut self,
        new: NewNetwork,
        vni: Vni,
        random: [u8; 32],
        now: SystemTime,
        host_routes: &[IpNet],
    ) -> Result<NetworkRecord, Refusal> {
        self.check_network(&new, host_routes)?;
        self.check_vni(vni)?;
        let pools = self.pools(&new, host_routes)?;
        let mtu = self.underlay.requested_mtu(&new)?;
        let id = Id::of_network(random, new.encrypted());
        let created = rfc3339(now);
        let NewNetwork { name, allocator, internal, options, labels, .. } = new;
        let network = NetworkRecord { id, name, created, vni, mtu, pools, allocator, internal, options, labels };
        self.networks.insert(network.id, network.clone());
        Ok(network)
    }

    /// Checks that a network is unused, so that [`Tables::remove_network`] can remove it.
    pub fn check_unused(&self, network: &NetworkRecord) -> Result<(), Refusal> {
        let name = &network.name;
        let held: Vec<_> = self.endpoints_of(&network.id).map(|e| &e.name).collect();
        let services = self.services_on(&network.id);
        let users = match (held.len(), services.len()) {
            (0, 0) => return Ok(()),
            (0, count) => format!(
                "{} {}: remove each with `vxmesh service rm SERVICE`, or disconnect it with `vxmesh service update \
                 SERVICE --network-rm {name}`",
                if count == 1 { "service" } else { "services" },
                listed(services.iter().map(|s| &s.name))
            ),
            _ => format!("{}: detach them first", listed(held)),
        };
        Err(Refusal::Conflict(format!("network {name} is in use by {users}")))
    }

    fn check_vni(&self, vni: Vni) -> Result<(), Refusal> {
        if vni.get() == 0 {
            return Err(Refusal::Invalid(format!("VNI 0 is reserved: choose one from 1 to {}", Vni::MAX)));
        }
        match self.networks.values().find(|n| n.vni == vni) {
            Some(other) => Err(Refusal::Conflict(format!(
                "VNI {vni} is taken by network {}: choose another, or leave it out",
                other.name
            ))),
            None => Ok(()),
        }
    }

    /// The pools of subnets that are added to a network.
    pub(crate) fn further_pools(
        &self,
        network: &NetworkRecord,
        subnets: &[IpNet],
        gateways: &[IpAddr],
        host_routes: &[IpNet],
    ) -> Result<Vec<IpamPool>, Refusal> {
        check_count(&network.name, network.pools.len() + subnets.len())?;
        let subnets = subnets.to_vec();
        let gateways = gateways.to_vec();
        let pools = self.pools(&NewNetwork { subnets, gateways, ..NewNetwork::default() }, host_routes)?;
        // Running containers keep the MTU that they have.
        let mtu = self.underlay.configured_mtu(network);
        let smallest = smallest_mtu(pools.iter().any(|p| p.gateway.is_ipv6()));
        if mtu < smallest {
            return Err(Refusal::Conflict(format!(
                "network {} has an MTU of {mtu}, but IPv6 needs at least {smallest}: create a separate network for \
                 IPv6",
                network.name
            )));
        }
        Ok(pools)
    }

    fn pools(&self, new: &NewNetwork, host_routes: &[IpNet]) -> Result<Vec<IpamPool>, Refusal> {
        let mut pools: Vec<IpamPool> = Vec::new();
        for &net in &new.subnets {
            check_subnet(net)?;
            if let Some(other) = pools.iter().find(|p| overlap(p.net, net)) {
                return Err(Refusal::Invalid(format!("subnets {} and {net} overlap: change one of them", other.net)));
            }
            self.check_overlap(net, host_routes)?;
            pools.push(IpamPool { net, gateway: default_gateway(net), range: None });
        }
        place_gateways(&mut pools, &new.gateways)?;
        place_range(&mut pools, new.ip_range)?;
        Ok(pools)
    }

    /// Refuses a subnet that overlaps another network, or a route of this host.
    fn check_overlap(&self, net: IpNet, host_routes: &[IpNet]) -> Result<(), Refusal> {
        for other in self.networks.values() {
            if let Some(pool) = other.pools.iter().find(|p| overlap(p.net, net)) {
                return Err(Refusal::Conflict(format!(
                    "subnet {net} overlaps {} of network {}: choose another subnet",
                    pool.net, other.name
                )));
            }
        }
        match host_routes.iter().find(|r| overlap(**r, net)) {
            Some(route) => Err(Refusal::Conflict(format!(
                "subnet {net} overlaps this host's route to {route}: choose another subnet"
            ))),
            None => Ok(()),
        }
    }
}

fn check_count(network: &str, subnets: usize) -> Result<(), Refusal> {
    if subnets > MAX_NETWORK_SUBNETS {
        return Err(Refusal::Invalid(format!(
            "network {network} would have more than {MAX_NETWORK_SUBNETS} subnets: create another network"
        )));
    }
    Ok(())
}

fn check_subnet(net: IpNet) -> Result<(), Refusal> {
    if net != net.trunc() {
        return Err(Refusal::Invalid(format!("subnet {net} has host bits set: did you mean {}?", net.trunc())));
    }
    if net.max_prefix_len() - net.prefix_len() < 2 {
        return Err(Refusal::Invalid(format!(
            "subnet {net} has no room for a gateway and an endpoint: use /{} or larger",
            net.max_prefix_len() - 2
        )));
    }
    // "This network", loopback, link-local and multicast and above: RFC 6890, RFC 4291.
    let special = ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3"]
        .into_iter()
        .chain(["::/127", "fe80::/10", "ff00::/8"])
        .filter_map(|s| s.parse::<IpNet>().ok())
        .find(|s| overlap(*s, net));
    match special {
        Some(special) => Err(Refusal::Invalid(format!(
            "subnet {net} overlaps {special}, which is a special-purpose range: use a private range such as \
             10.0.0.0/24 or fd00::/64"
        ))),
        None => Ok(()),
    }
}

/// Replaces the default gateways of pools.
fn place_gateways(pools: &mut [IpamPool], gateways: &[IpAddr]) -> Result<(), Refusal> {
    let mut placed: Vec<IpAddr> = Vec::new();
    for &gateway in gateways {
        let Some(pool) = pools.iter_mut().find(|p| p.net.contains(&gateway)) else {
            return Err(Refusal::Invalid(format!(
                "gateway {gateway} is outside the network's subnets ({})",
                listed(pools.iter().map(|p| p.net.to_string()))
            )));
        };
        if placed.iter().any(|g| pool.net.contains(g)) {
            return Err(Refusal::Invalid(format!("subnet {} has two gateways: specify only one", pool.net)));
        }
        if gateway != pool.gateway
            && let Some(what) = pool.reserved(gateway)
        {
            return Err(Refusal::Invalid(format!("gateway {gateway} is {what} ({}): choose another", pool.net)));
        }
        pool.gateway = gateway;
        placed.push(gateway);
    }
    Ok(())
}

fn place_range(pools: &mut [IpamPool], range: Option<IpNet>) -> Result<(), Refusal> {
    let Some(range) = range else { return Ok(()) };
    if range != range.trunc() {
        return Err(Refusal::Invalid(format!(
            "address range {range} has host bits set: did you mean {}?",
            range.trunc()
        )));
    }
    match pools.iter_mut().find(|p| p.net.contains(&range)) {
        Some(pool) => {
            pool.range = Some(range);
            Ok(())
        }
        None => Err(Refusal::Invalid(format!(
            "address range {range} is outside the network's subnets: specify a range within one of them"
        ))),
    }
}
