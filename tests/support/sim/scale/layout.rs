//! The entries of a large cluster, made directly: each host has 100 endpoints in four networks, and a network has about
//! 1,000 endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net};
use vxmesh::wire::mac::Mac;
use vxmesh::wire::vxlan::Vni;
use vxmesh_controlplane::cluster::entry::{
    ClusterSecret, EndpointBody, EntryBody, EntryKey, EntryVersion, IpamResource, MemberBody, NodeBody, NodeId,
    SignedEntry,
};
use vxmesh_controlplane::cluster::owned::{NumberRange, OwnedRanges};
use vxmesh_controlplane::cluster::secret::identity::NodeIdentity;
use vxmesh_controlplane::cluster::state::{ClusterStart, IdentityOrigin};
use vxmesh_controlplane::cluster::voting::{Ballot, MembershipChange, QuorumDecision, RemovalReason};
use vxmesh_controlplane::tables::{Id, NetworkBody};
use vxmesh_datapath::core::ipam::IpamPool;

use super::super::network::Dice;

pub(super) const ENDPOINTS_PER_HOST: usize = 100;
pub(super) const NETWORKS_PER_HOST: usize = 4;
/// A host's range in a network. The network's /18 has room for 255 of them.
const ADDRESSES_PER_HOST: u32 = 64;
const SUBNET_PREFIX_LEN: u8 = 18;
const CREATED: &str = "2024-05-01T00:00:00Z";

struct HostLayout {
    seed: [u8; 32],
    id: NodeId,
    /// The host's networks, each with the first address of the host's range.
    ranges: Vec<(Id, u32)>,
    /// The numbers of the host's live endpoints.
    endpoints: std::ops::Range<usize>,
}

pub(super) struct Layout {
    /// The members, and the host that joins later.
    hosts: Vec<HostLayout>,
    networks: Vec<NetworkBody>,
}

/// The control address of a host.
pub(super) fn address(host: usize) -> SocketAddr {
    SocketAddr::from(([172, 16, (host >> 8) as u8, host as u8], 7946))
}

/// The host with an address.
pub(super) fn host_at(ip: IpAddr) -> Option<usize> {
    let IpAddr::V4(ip) = ip else { return None };
    Some(u32::from(ip) as usize & 0xffff)
}

impl Layout {
    pub(super) fn new(hosts: usize, dice: &mut Dice) -> Layout {
        let networks: Vec<NetworkBody> = (0..NETWORKS_PER_HOST.max(hosts / 10)).map(|n| network(n, dice)).collect();
        let mut ranges_given = vec![0; networks.len()];
        let mut host = || {
            let mut chosen = BTreeSet::new();
            while chosen.len() < NETWORKS_PER_HOST {
                chosen.insert(dice.below(networks.len()));
            }
            let range = |n: usize| {
                ranges_given[n] += 1;
                (networks[n].id, subnet_start(n) + ranges_given[n] * ADDRESSES_PER_HOST)
            };
            let (seed, ranges) = (dice.bytes(), chosen.into_iter().map(range).collect());
            HostLayout { seed, id: NodeIdentity::from_seed(&seed).id(), ranges, endpoints: 0..ENDPOINTS_PER_HOST }
        };
        let hosts = (0..=hosts).map(|_| host()).collect();
        Layout { hosts, networks }
    }

    /// The number of members at the start.
    pub(super) fn hosts(&self) -> usize {
        self.hosts.len() - 1
    }

    pub(super) fn start(&self, host: usize, entries: Vec<SignedEntry>) -> ClusterStart {
        let identity = NodeIdentity::from_seed(&self.hosts[host].seed);
        let node = NodeBody {
            name: format!("host-{host}"),
            vtep: address(host).ip(),
            control: address(host),
            mtu: 1500,
            program: env!("CARGO_PKG_VERSION").to_owned(),
            floor: EntryVersion::default(),
            exchange: identity.x25519_public(),
            start: u64::MAX - host as u64,
            leaving: false,
            settled: 0,
            vote: None,
            vouches: BTreeSet::new(),
        };
        ClusterStart { identity, origin: IdentityOrigin::Made, node, generation: 1, entries }
    }

    /// Builds the signed entries of a complete cluster, so that a simulation can start without playing each join. The
    /// first host has admitted the others, and has created the networks.
    pub(super) fn entries(&self) -> Vec<SignedEntry> {
        let mut entries: Vec<SignedEntry> = Vec::new();
        let mut sign = |by: &NodeIdentity, key, body| {
            entries.push(by.sign_entry(key, EntryVersion(entries.len() as u64 + 1), Some(body)));
        };

        // What the founder writes once: the first decision, which names the voters, the secrets and the networks.
        let founder = NodeIdentity::from_seed(&self.hosts[0].seed);
        let members = &self.hosts[..self.hosts()];
        let (by, voters) = (founder.id(), members.iter().take(7).map(|host| host.id).collect());
        let change = MembershipChange { removed: [].into(), reason: RemovalReason::Command, successor: by, voters };
        let decision = QuorumDecision { ballot: Ballot { round: 0, by, nonce: 0 }, change, votes: BTreeMap::new() };
        sign(&founder, EntryKey::Decision(0), EntryBody::Decision(decision));
        sign(&founder, EntryKey::Secret(1), EntryBody::Secret(ClusterSecret([1; 32])));
        sign(&founder, EntryKey::Token, EntryBody::Secret(ClusterSecret([2; 32])));
        for network in &self.networks {
            sign(&founder, EntryKey::Network(network.id), EntryBody::Network(network.clone()));
        }

        // Each member's admission, and its own entries: its node, its address ranges and its endpoints.
        for (n, host) in members.iter().enumerate() {
            let ClusterStart { identity, node, .. } = self.start(n, Vec::new());
            sign(&founder, EntryKey::Member(host.id), EntryBody::Member(MemberBody { exchange: node.exchange }));
            sign(&identity, EntryKey::Node(host.id), EntryBody::Node(node));
            for (network, first) in &host.ranges {
                let range = NumberRange { first: (*first).into(), last: (first + ADDRESSES_PER_HOST - 1).into() };
                let key = EntryKey::OwnedRanges(host.id, IpamResource::Pool(*network, 0));
                sign(&identity, key, EntryBody::OwnedRanges(OwnedRanges::whole(range)));
            }
            for (key, body) in (0..ENDPOINTS_PER_HOST).map(|number| host.endpoint(number)) {
                sign(&identity, key, body);
            }
        }
        entries
    }

    pub(super) fn next_endpoint(&mut self, host: usize) -> (EntryKey, EntryBody) {
        let host = &mut self.hosts[host];
        host.endpoints.end += 1;
        host.endpoint(host.endpoints.end - 1)
    }

    pub(super) fn take_oldest_endpoint(&mut self, host: usize) -> EntryKey {
        let host = &mut self.hosts[host];
        host.endpoints.start += 1;
        host.endpoint(host.endpoints.start - 1).0
    }
}

impl HostLayout {
    /// An endpoint as Docker's containers have them: with the container's id, and an alias.
    fn endpoint(&self, number: usize) -> (EntryKey, EntryBody) {
        let (network, first) = self.ranges[number % NETWORKS_PER_HOST];
        let ip = Ipv4Addr::from(first + (number / NETWORKS_PER_HOST) as u32 % ADDRESSES_PER_HOST);
        let mut id = Id(self.id.0);
        id.0[4..6].copy_from_slice(&(number as u16).to_be_bytes());
        let [a, b, c, d] = ip.octets();
        let body = EndpointBody {
            name: format!("sandbox-{}", id.short()),
            mac: Mac([2, 0x42, a, b, c, d]),
            addresses: vec![ip.into()],
            aliases: vec![id.short()],
            service: None,
            default_route: true,
            container: Some(id.to_string()),
            published: Vec::new(),
            created: CREATED.to_owned(),
        };
        (EntryKey::Endpoint(self.id, network, id), EntryBody::Endpoint(body))
    }
}

fn subnet_start(network: usize) -> u32 {
    (10 << 24) + ((network as u32) << (32 - SUBNET_PREFIX_LEN))
}

fn network(n: usize, dice: &mut Dice) -> NetworkBody {
    let net = IpNet::V4(Ipv4Net::new_assert(subnet_start(n).into(), SUBNET_PREFIX_LEN));
    NetworkBody {
        id: Id::of_network(dice.bytes(), false),
        name: format!("net-{n}"),
        created: CREATED.to_owned(),
        vni: Vni::new(4096 + n as u32).expect("there are few networks"),
        mtu: None,
        pools: vec![IpamPool { net, gateway: Ipv4Addr::from(subnet_start(n) + 1).into(), range: None }],
        allocator: Default::default(),
        internal: false,
        options: Default::default(),
        labels: Default::default(),
    }
}
