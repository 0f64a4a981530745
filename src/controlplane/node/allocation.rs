//! IPAM: allocates addresses, virtual IPs, subnets and VNIs from the ranges that this node owns.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::{IpNet, Ipv4Net};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::wire::vxlan::Vni;

use super::{IpamError, IpamResult, NodeState};
use crate::cluster::allocate::{IpamView, subnets_to_own, unique_local_subnet};
use crate::cluster::entry::IpamResource;
use crate::cluster::owned::NumberRange;
use crate::tables::{AddressAllocator, EndpointRecord, Id, NetworkRecord, NewNetwork, Refusal, shell_word};

/// How long an address stays reserved for an endpoint that an engine is about to create.
const ADDRESS_RESERVATION_TIME: Duration = Duration::from_secs(60);

/// Beyond this, the oldest drawn subnet is forgotten: an engine does not always go on to create its network.
const MAX_DRAWN_SUBNETS: usize = 64;

/// Swarm's default address pool, which is also ours.
const SWARM_DEFAULT_POOL: IpNet = within_10(0, 8);
/// The parts of that pool that other programs use without asking vxmesh.
const SUBNETS_OF_OTHERS: [IpNet; 7] = [
    // Swarm counts up from 10.0.0.0/24. k3s has 10.42.0.0/15.
    within_10(0, 10),
    // Mullvad's resolver is 10.64.0.1, and its clients follow. A VPN container would ask our gateway instead.
    within_10(64, 12),
    // CRI-O has 10.85.0.0/16.
    within_10(80, 13),
    // Podman has 10.88.0.0/15, and goes on with these.
    within_10(88, 14),
    within_10(92, 16),
    // Kubernetes' services and pods.
    within_10(96, 12),
    within_10(244, 16),
];

const fn within_10(second_byte: u8, prefix_len: u8) -> IpNet {
    IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(10, second_byte, 0, 0), prefix_len))
}

impl NodeState {
    /// A snapshot of a resource, from which to choose a VNI or a subnet.
    pub(crate) fn ipam_view(&self, now: Now, resource: IpamResource) -> IpamView {
        let mut view = self.machine.view(now, resource);
        if self.must_use_own_ranges {
            for peer in view.peers.values_mut() {
                peer.alive = false;
            }
        }
        view
    }

    /// Chooses a subnet for a network that an engine is about to create here. The subnet overlaps none of `taken`.
    pub fn find_subnet(&self, now: Now, taken: &[IpNet]) -> IpamResult<IpNet> {
        self.find_subnet_in(&self.ipam_view(now, IpamResource::Ipv4), taken)
    }

    /// Chooses an automatic subnet among the free ones of `view`.
    pub(crate) fn find_subnet_in(&self, view: &IpamView, taken: &[IpNet]) -> IpamResult<IpNet> {
        let Some(pools) = self.machine.pools() else {
            let why = "the cluster has no address pools: see `vxmesh cluster init`";
            return Err(Refusal::Conflict(why.to_owned()).into());
        };
        let nets: Vec<IpNet> = pools.pools.iter().map(|p| (*p).into()).collect();

        // Swarm does not know our subnets, and starts no task on a network that gets one of them.
        if self.serves_docker && nets == [SWARM_DEFAULT_POOL] {
            let preferred = view.subnet(&nets, pools.length, &[taken, &SUBNETS_OF_OTHERS].concat());
            if !matches!(preferred, Err(IpamError::Refused(_))) {
                return preferred;
            }
        }
        view.subnet(&nets, pools.length, taken)
    }

    /// Reserves an address for an endpoint that an engine is about to create here: the one asked for, or the
    /// lowest free one of the pool. No other endpoint gets the address for a while.
    pub fn reserve_address(&mut self, now: Now, pool: IpNet, wanted: Option<IpAddr>) -> IpamResult<IpAddr> {
        let mut networks = self.tables.networks();
        let Some(network) = networks.find(|network| network.pools.iter().any(|own| own.net == pool)) else {
            return Err(Refusal::NotFound(format!("no network has subnet {pool}")).into());
        };
        let index = network.pools.iter().position(|own| own.net == pool).unwrap_or_default();

        let ip = match wanted {
            Some(ip) => {
                self.tables.check_addresses(network, &[ip])?;
                self.claim_address(now, network, index, ip)?;
                ip
            }
            None => self.choose_of_pool(now, network, index)?,
        };
        self.machine.reserve(network.id, ip, now + ADDRESS_RESERVATION_TIME);
        Ok(ip)
    }

    /// Releases an address that an engine does not need any more.
    pub fn release_address(&mut self, ip: IpAddr) {
        for network in self.tables.networks().filter(|n| n.pools.iter().any(|p| p.net.contains(&ip))) {
            self.machine.release(network.id, ip);
        }
    }

    /// Completes the request for a dual-stack network whose id will be made from `seed`. An automatic IPv4 subnet
    /// overlaps none of `taken`.
    pub fn with_both_families(
        &self,
        now: Now,
        new: &NewNetwork,
        seed: [u8; 32],
        taken: &[IpNet],
    ) -> IpamResult<NewNetwork> {
        let mut new = new.clone();
        if !new.subnets.iter().any(|net| net.addr().is_ipv4()) {
            new.subnets.insert(0, self.find_subnet(now, taken)?);
        }
        if !new.subnets.iter().any(|net| net.addr().is_ipv6()) {
            new.subnets.push(unique_local_subnet(&Id::of_network(seed, new.encrypted())));
        }
        Ok(new)
    }

    /// Chooses an IPv6 subnet for a network that an engine is about to create here, and whose id is not known yet.
    /// It is as random as one that comes from an id, so this node need not own it either.
    pub fn draw_ipv6_subnet(&mut self, random: [u8; 32]) -> IpNet {
        let subnet = unique_local_subnet(&Id(random));
        if self.drawn_subnets.len() >= MAX_DRAWN_SUBNETS {
            self.drawn_subnets.remove(0);
        }
        self.drawn_subnets.push(subnet);
        subnet
    }

    /// Chooses the VNI and the subnets of the new network `id`.
    pub(super) fn choose_for_network(
        &self,
        now: Now,
        id: &Id,
        new: &NewNetwork,
        routes: &[IpNet],
    ) -> IpamResult<(NewNetwork, Vni)> {
        let mut new = new.clone();
        let vnis = self.ipam_view(now, IpamResource::Vni);
        let vni = match new.vni {
            Some(vni) => {
                let number = u128::from(vni.get());
                let wanted = NumberRange { first: number, last: number };
                vnis.exactly(wanted, &format!("VNI {vni}"))?;
                vni
            }
            None => vnis.vni()?,
        };
        let mut named = subnets_to_own(id, &new.subnets);
        named.retain(|subnet| !self.drawn_subnets.contains(subnet));
        self.claim_subnets(now, &named)?;
        if new.subnets.is_empty() {
            new.subnets = vec![self.find_subnet(now, routes)?];
        }
        Ok((new, vni))
    }

    /// Fails if this node does not own the subnets, or if a network has one already.
    pub(super) fn claim_subnets(&self, now: Now, subnets: &[IpNet]) -> IpamResult<()> {
        for net in subnets {
            let resource = if net.addr().is_ipv4() { IpamResource::Ipv4 } else { IpamResource::Ipv6 };
            self.machine.view(now, resource).exactly((*net).into(), &format!("subnet {net}"))?;
        }
        Ok(())
    }

    /// Fails unless a new endpoint can have the addresses that it has asked for.
    pub(super) fn claim_addresses(
        &self,
        now: Now,
        network: &NetworkRecord,
        asked: &[IpAddr],
        held_by_orphans: &[IpAddr],
    ) -> IpamResult<()> {
        self.tables.check_addresses(network, asked)?;
        if network.allocator == AddressAllocator::Engine {
            return Ok(());
        }
        for ip in asked.iter().filter(|ip| !held_by_orphans.contains(ip)) {
            if let Some(index) = network.pools.iter().position(|p| p.net.contains(ip)) {
                self.claim_address(now, network, index, *ip)?;
            }
        }
        Ok(())
    }

    /// The addresses of a new endpoint: those `asked` for, and the lowest free one for each other family.
    pub(super) fn choose_addresses(
        &self,
        now: Now,
        network: &NetworkRecord,
        asked: &[IpAddr],
    ) -> IpamResult<Vec<IpAddr>> {
        let mut ips = asked.to_vec();
        if network.allocator == AddressAllocator::Engine {
            return Ok(ips);
        }
        for ipv4 in [true, false] {
            if !ips.iter().any(|ip| ip.is_ipv4() == ipv4) {
                ips.extend(self.choose_lowest(now, network, ipv4)?);
            }
        }
        Ok(ips)
    }

    /// Keeps IPAM on all nodes from allocating an endpoint's allowed addresses. The first endpoint that may use an
    /// address moves its ownership to this node, and all nodes then skip it.
    pub(super) fn claim_shared_addresses(
        &self,
        now: Now,
        network: &NetworkRecord,
        endpoint: &EndpointRecord,
    ) -> IpamResult<()> {
        if network.allocator == AddressAllocator::Engine {
            return Ok(());
        }

        for ip in endpoint.shared_addresses(network) {
            let mut others = self.tables.endpoints_of(&network.id).filter(|other| other.id != endpoint.id);
            if others.any(|other| other.allowed.iter().any(|prefix| prefix.contains(&ip))) {
                continue;
            }
            if let Some(index) = network.pools.iter().position(|p| p.net.contains(&ip)) {
                self.claim_address(now, network, index, ip)?;
            }
        }
        Ok(())
    }

    /// This node's virtual IPs for a service on a network: those allocated before, and a new one for each family
    /// that has none.
    pub(super) fn choose_vips(&self, now: Now, service: &Id, network: &Id) -> IpamResult<BTreeSet<IpAddr>> {
        let mut own = self.machine.own_vips(network, service);
        let Some(network) = self.tables.get_network(network) else { return Ok(own) };
        if network.allocator == AddressAllocator::Engine {
            return Ok(own);
        }
        for ipv4 in [true, false] {
            if !self.tables.vips(service, &network.id).any(|ip| ip.is_ipv4() == ipv4) {
                own.extend(self.choose_lowest(now, network, ipv4)?);
            }
        }
        Ok(own)
    }

    fn choose_lowest(&self, now: Now, network: &NetworkRecord, ipv4: bool) -> IpamResult<Option<IpAddr>> {
        Ok(lowest_address(network, ipv4, &|resource| self.machine.view(now, resource))?.map(|(_, ip)| ip))
    }

    fn choose_of_pool(&self, now: Now, network: &NetworkRecord, index: usize) -> IpamResult<IpAddr> {
        self.machine.view(now, resource_of(network, index)).address(&network.pools[index])
    }

    /// Fails if this node does not own an address of a pool, or if the address is in use.
    fn claim_address(&self, now: Now, network: &NetworkRecord, index: usize, ip: IpAddr) -> IpamResult<()> {
        self.check_not_away(now, network, ip)?;
        let known = self.machine.view(now, resource_of(network, index));
        known.exactly(IpNet::from(ip).into(), &format!("address {ip}")).map(drop)
    }

    /// Refuses the address of an endpoint on an unresponsive node, because the container may still run.
    fn check_not_away(&self, now: Now, network: &NetworkRecord, ip: IpAddr) -> Result<(), Refusal> {
        let mut away = self.endpoints_of_silent_nodes(now).filter(|(_, e)| e.network == network.id);
        let Some((host, endpoint)) = away.find(|(_, e)| e.addresses.contains(&ip)) else {
            return Ok(());
        };
        Err(Refusal::Conflict(format!(
            "address {ip} is taken by endpoint {} on host {host}, which does not answer: choose another address, or \
             remove the host with `vxmesh node rm {}` if it is permanently lost",
            endpoint.name,
            shell_word(&host)
        )))
    }
}

/// The lowest free address in the first pool of a family that is not exhausted; `None` if the network has no pool of
/// that family.
pub(crate) fn lowest_address(
    network: &NetworkRecord,
    ipv4: bool,
    view: &dyn Fn(IpamResource) -> IpamView,
) -> IpamResult<Option<(IpamResource, IpAddr)>> {
    let mut full = Ok(None);
    for (index, pool) in network.pools.iter().enumerate().filter(|(_, pool)| pool.net.addr().is_ipv4() == ipv4) {
        let resource = resource_of(network, index);
        match view(resource).address(pool) {
            Ok(ip) => return Ok(Some((resource, ip))),
            // Ask peers for a range of this pool before falling back to the next pool.
            Err(missing @ IpamError::Share(_)) => return Err(missing),
            Err(refused) => full = full.and(Err(refused)),
        }
    }
    full
}

/// The addresses of a network's pool.
fn resource_of(network: &NetworkRecord, index: usize) -> IpamResource {
    IpamResource::Pool(network.id, index as u8)
}
