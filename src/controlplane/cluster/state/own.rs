//! The entries that this node writes: itself, networks, services, endpoints, ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use vxmesh_datapath::core::Now;

use super::ClusterState;
use super::upkeep::is_either_deleted;
use crate::cluster::allocate::{self, IpamView, RangeOwner};
use crate::cluster::entry::{DefaultPools, EntryBody, EntryKey, IpamResource, MemberBody, NodeBody};
use crate::cluster::owned::{NumberRange, OwnedRanges, RangeRequest, RangeSet};
use crate::cluster::rpc::RpcRequest;
use crate::cluster::voting::{Ballot, MembershipChange, QuorumDecision};
use crate::compact::CollectBTree;
use crate::tables::{AddressAllocator, Id, NetworkBody};

/// The default pool of automatic subnets, as with Docker.
const DEFAULT_SUBNET_POOL: ([u8; 4], u8) = ([10, 0, 0, 0], 8);
const DEFAULT_SUBNET_PREFIX_LEN: u8 = 24;

impl ClusterState {
    /// Founds a new cluster by writing its first entries: this node is the only member and the only voter, and owns all
    /// VNIs and all IPv4 and IPv6 address space.
    pub(super) fn found(&mut self) {
        let me = self.me();
        let exchange = self.local.replica.identity().x25519_public();
        self.local.replica.write(EntryKey::Member(me), Some(EntryBody::Member(MemberBody { exchange })));

        // Voters are the members whose majority decides on removals. The first decision needs no votes, and makes the
        // founder the only voter.
        let ballot = Ballot { round: 0, by: me, nonce: 0 };
        let change = MembershipChange::of_voters(me, [me].into());
        let decision = QuorumDecision { ballot, change, votes: BTreeMap::new() };
        self.local.replica.write(EntryKey::Decision(0), Some(EntryBody::Decision(decision)));

        // Generate the first key that encrypts control traffic, and the secret of the join token.
        for key in [EntryKey::Secret(1), EntryKey::Token] {
            let secret = self.local.secret();
            self.local.replica.write(key, Some(EntryBody::Secret(secret)));
        }

        // Networks that name no subnet get one from this pool.
        let (address, prefix_len) = DEFAULT_SUBNET_POOL;
        let pool = ipnet::Ipv4Net::new(address.into(), prefix_len);
        let pools = DefaultPools { pools: pool.into_iter().collect(), length: DEFAULT_SUBNET_PREFIX_LEN };
        self.local.replica.write(EntryKey::Pools, Some(EntryBody::Pools(pools)));

        for (resource, extent) in allocate::CLUSTER_RESOURCES {
            let whole = OwnedRanges::whole(extent);
            self.local.replica.write(EntryKey::OwnedRanges(me, resource), Some(EntryBody::OwnedRanges(whole)));
        }
    }

    /// Writes this node's own entry, if it has changed.
    pub fn describe(&mut self, node: NodeBody) {
        self.local.describe(node);
    }

    /// Tells others of a new MTU of this host's underlay.
    pub fn set_mtu(&mut self, now: Now, mtu: u16) {
        self.local.own.mtu = mtu;
        // Otherwise the node's entry may be another host's, and is written when this one takes part.
        if self.local.takes_part {
            self.local.rewrite_node(|node| node.mtu = mtu);
            self.after_changes(now);
        }
    }

    /// The pools of automatic subnets.
    pub fn pools(&self) -> Option<&DefaultPools> {
        self.local.replica.content(&EntryKey::Pools)
    }

    /// Publishes a network that was created or changed here. This node hands out the addresses of new subnets,
    /// unless a container engine does.
    pub(crate) fn publish_network(&mut self, now: Now, network: &NetworkBody) {
        let id = network.id;
        if network.allocator == AddressAllocator::Vxmesh {
            let known: Option<&NetworkBody> = self.local.replica.content(&EntryKey::Network(id));
            let known_pools = known.map_or(0, |known| known.pools.len());
            for (index, pool) in network.pools.iter().enumerate().skip(known_pools) {
                let whole = OwnedRanges::whole(pool.net.into());
                let key = EntryKey::OwnedRanges(self.me(), IpamResource::Pool(id, index as u8));
                self.local.replica.write(key, Some(EntryBody::OwnedRanges(whole)));
            }
        }

        self.write(now, EntryKey::Network(id), Some(EntryBody::Network(network.clone())));
    }

    /// Keeps an address for an endpoint to come. No other endpoint or host gets the address before `until`.
    pub fn reserve(&mut self, network: Id, ip: IpAddr, until: Now) {
        self.reserved.insert((network, ip), until);
    }

    /// Releases a reserved address. If the endpoint has its entry, the address is in use.
    pub fn release(&mut self, network: Id, ip: IpAddr) {
        self.reserved.remove(&(network, ip));
    }

    /// All numbers of a resource that are in use or reserved.
    pub fn used(&self, resource: IpamResource) -> RangeSet {
        match resource {
            IpamResource::Vni => {
                let vnis = self.networks().map(|network| u128::from(network.vni.get()));
                vnis.map(|vni| NumberRange { first: vni, last: vni }).collect()
            }
            IpamResource::Ipv4 | IpamResource::Ipv6 => {
                let is_ipv4 = resource == IpamResource::Ipv4;
                let subnets = self.networks().flat_map(|network| &network.pools).map(|pool| pool.net);
                subnets.filter(|subnet| subnet.addr().is_ipv4() == is_ipv4).map(NumberRange::from).collect()
            }
            IpamResource::Pool(network, index) => self.used_addresses(network, index),
        }
    }

    /// Returns the addresses that IPAM must not give to a new endpoint from one pool (subnet) of a network: those of
    /// endpoints, the virtual IPs of services, and reserved ones.
    fn used_addresses(&self, network: Id, pool_index: u8) -> RangeSet {
        let of_endpoints = self.endpoints_on(network).flat_map(|(.., endpoint)| endpoint.addresses.iter().copied());
        let all_services = [Id::FIRST, Id::LAST];
        let vips = self.local.replica.vips_on(network, all_services);
        let reserved = self.reserved.keys().filter(|(id, _)| *id == network).map(|(_, ip)| *ip);
        let taken = of_endpoints.chain(vips).chain(reserved);

        let body = self.local.replica.content::<NetworkBody>(&EntryKey::Network(network));
        let Some(pool) = body.and_then(|body| body.pools.get(usize::from(pool_index))) else {
            // A concurrent update has dropped this pool from the network's entry. Without its subnet to filter by,
            // report all addresses that are taken on the network.
            return taken.map(|ip| IpNet::from(ip).into()).collect();
        };

        // An endpoint may be allowed to use prefixes besides its own addresses, and those inside the pool count as
        // used. A prefix that covers the whole subnet, as a router's may, does not count: it would leave no address for
        // new endpoints.
        let allowed: RangeSet = self
            .endpoints_on(network)
            .flat_map(|(node, network, id, _)| self.allowed(node, network, id))
            .filter(|net| pool.net.contains(net) && *net != pool.net)
            .map(NumberRange::from)
            .collect();
        allocate::used_of_pool(pool, taken).union(&allowed)
    }

    /// A snapshot of a resource for IPAM.
    pub fn view(&self, now: Now, resource: IpamResource) -> IpamView {
        let mut peers = BTreeMap::new();
        for id in self.local.replica.members() {
            peers.insert(id, RangeOwner { name: self.name_of(&id), alive: self.is_visible(now, &id) });
        }

        IpamView {
            resource,
            me: self.me(),
            used: self.used(resource),
            peers,
            owned_ranges: self.owned_ranges(resource).map(|(id, ranges)| (id, ranges.clone())).into_map(),
        }
    }

    /// Returns a request for a part of a resource, with this node's own ranges. Fails while these may not be
    /// on the disk, or while another host may allocate as this node.
    pub(crate) fn request_range(&self, resource: IpamResource, want: RangeRequest) -> Result<RpcRequest, String> {
        self.local.check_disk()?;
        self.check_not_cloned()?;
        let held = self.local.replica.entry(&EntryKey::OwnedRanges(self.me(), resource));
        Ok(RpcRequest::Share { resource, want, entries: held.cloned().into_iter().collect() })
    }

    /// The virtual IPs that this node has given to a service on a network.
    pub fn own_vips(&self, network: &Id, service: &Id) -> BTreeSet<IpAddr> {
        let vips = self.local.replica.content(&EntryKey::Vips(self.me(), *network, *service));
        vips.cloned().unwrap_or_default()
    }

    /// Replaces the virtual IPs that this node has given to a service on a network.
    pub(crate) fn publish_vips(&mut self, now: Now, network: &Id, service: &Id, vips: BTreeSet<IpAddr>) {
        // An engine repeats its services, and each write would be deleted at once.
        if is_either_deleted(&self.local.replica, *network, *service) {
            return;
        }
        let body = Some(vips).filter(|vips| !vips.is_empty()).map(EntryBody::Vips);
        self.write(now, EntryKey::Vips(self.me(), *network, *service), body);
    }
}
