//! Several machines with virtual time. Messages arrive at once, except from and to hosts that are cut off.

mod absent;
mod addresses;
mod clone_detection;
mod extensions;
mod fleet;
mod level;
mod members;
mod mesh;
mod parts;
mod paths;
mod removal;
mod scale;
mod shares;
mod spare_ranges;
mod stored;
mod strangers;
mod vips;

use std::collections::BTreeMap;
use std::net::IpAddr;

use proptest::prelude::*;
use vxmesh_datapath::core::ipam::IpamPool;
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::wire::vxlan::Vni;

use self::mesh::Mesh;
use super::changes::MIN_GOSSIP_GAP;
use super::*;
use crate::cluster::entry::{
    ClusterSecret, EndpointBody, EntryBody, EntryVersion, IpamResource, MemberBody, SignedEntry,
};
use crate::cluster::owned::{NumberRange, OwnedRanges, RangeRequest};
use crate::cluster::replica::EntryRefusal;
use crate::cluster::rpc::{RpcRequest, RpcResponse};
use crate::cluster::secret::identity::NodeIdentity;
use crate::tables::{Id, NetworkBody};

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

fn identity(n: usize) -> NodeIdentity {
    NodeIdentity::from_seed(&[n as u8 + 1; 32])
}

fn id(n: usize) -> NodeId {
    identity(n).id()
}

fn control(n: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, n as u8], 7946))
}

/// Returns a request for a share without the sender's own ranges.
fn share(resource: IpamResource, want: RangeRequest) -> RpcRequest {
    RpcRequest::Share { resource, want, entries: Vec::new() }
}

fn node(n: usize) -> NodeBody {
    NodeBody {
        name: format!("n{n}"),
        vtep: control(n).ip(),
        control: control(n),
        mtu: 1500,
        program: env!("CARGO_PKG_VERSION").into(),
        floor: EntryVersion(0),
        exchange: [0; 32],
        start: 0,
        leaving: false,
        settled: 0,
        vote: None,
        vouches: Default::default(),
    }
}

fn network(n: u8) -> NetworkBody {
    let net = format!("10.{n}.0.0/24").parse().unwrap();
    NetworkBody {
        id: Id([n; 32]),
        name: format!("net{n}"),
        created: String::new(),
        vni: Vni::new(4096 + u32::from(n)).unwrap(),
        mtu: None,
        pools: vec![IpamPool { net, gateway: IpAddr::from([10, n, 0, 1]), range: None }],
        allocator: Default::default(),
        internal: false,
        options: Default::default(),
        labels: Default::default(),
    }
}

impl ClusterState {
    /// Writes an endpoint of this node on network 1, or deletes it.
    fn write_endpoint(&mut self, now: Now, id: Id, body: Option<EndpointBody>) {
        let key = EntryKey::Endpoint(self.me(), network(1).id, id);
        self.write(now, key, body.map(EntryBody::Endpoint));
    }
}

const POOL: IpamResource = IpamResource::Pool(Id([1; 32]), 0);

/// Addresses of network 1, as numbers.
fn addresses(first: u128, last: u128) -> NumberRange {
    let base = u128::from(u32::from_be_bytes([10, 1, 0, 0]));
    NumberRange { first: base + first, last: base + last }
}

#[test]
fn a_network_is_known_to_all_within_a_second() {
    let mut mesh = Mesh::new(3);
    let now = mesh.now;
    mesh.hosts[2].publish_network(now, &network(1));
    let body = EndpointBody {
        name: "c".into(),
        mac: Mac([2, 0, 0, 0, 0, 1]),
        addresses: vec![IpAddr::from([10, 1, 0, 2])],
        aliases: Vec::new(),
        service: None,
        default_route: false,
        container: None,
        published: Vec::new(),
        created: String::new(),
    };
    mesh.hosts[2].write_endpoint(now, Id([5; 32]), Some(body));
    mesh.run(1000);
    for host in &mesh.hosts {
        assert_eq!(host.networks().collect::<Vec<_>>(), [&network(1)]);
        assert_eq!(host.endpoints().count(), 1);
        assert_eq!(host.used(IpamResource::Vni).count(), 1);
        assert_eq!(host.used(POOL).count(), 4, "the endpoint's, and three reserved");
    }
    mesh.run(10_000);
    assert_eq!(mesh.digests(0), mesh.digests(1));
    assert_eq!(mesh.digests(1), mesh.digests(2));
    let now = mesh.now;
    mesh.hosts[2].write_endpoint(now, Id([5; 32]), None);
    mesh.hosts[0].write(now, EntryKey::Network(network(1).id), None);
    mesh.run(1000);
    for (n, host) in mesh.hosts.iter().enumerate() {
        assert_eq!((host.networks().count(), host.endpoints().count()), (0, 0));
        assert!(mesh.owned(n, 2, POOL).is_none(), "its owner lets go of the addresses");
        assert_eq!(mesh.refused(n), 0, "{:?}", host.counters());
    }
}

/// Host 1 has all keys of the cluster, and writes any entry.
#[test]
fn a_hostile_member_cannot_bring_an_encrypted_network_into_the_open() {
    let mut mesh = Mesh::new(2);
    let now = mesh.now;
    let options = BTreeMap::from([("encrypted".to_owned(), String::new())]);
    let sealed = NetworkBody { id: Id::of_network([1; 32], true), options, ..network(1) };
    mesh.hosts[0].publish_network(now, &sealed);
    mesh.run(1000);
    let opened = NetworkBody { options: BTreeMap::new(), ..sealed.clone() };
    mesh.hosts[1].publish_network(now, &opened);
    mesh.run(10_000);
    assert_eq!(mesh.hosts[1].networks().collect::<Vec<_>>(), [&opened], "so it was told");
    assert_eq!(mesh.hosts[0].networks().collect::<Vec<_>>(), [&sealed]);
    let refused = mesh.hosts[0].replica().refused();
    assert!(refused[&(id(1), EntryRefusal::EncryptionChanged)] > 0, "{refused:?}");
    // Deleting the network first does not help.
    let now = mesh.now;
    mesh.hosts[1].write(now, EntryKey::Network(sealed.id), None);
    mesh.run(1000);
    assert_eq!(mesh.hosts[0].networks().count(), 0);
    let now = mesh.now;
    mesh.hosts[1].publish_network(now, &opened);
    mesh.run(10_000);
    assert_eq!(mesh.hosts[0].networks().count(), 0);
}

#[test]
fn keys_turn_without_a_refused_datagram() {
    let mut mesh = Mesh::new(3);
    let now = mesh.now;
    mesh.hosts[1].rotate_key(now);
    assert_eq!(mesh.hosts[1].next_key_number(), Some(2));
    // Rotate again before the first new key is in use: no host may be two keys behind.
    mesh.hosts[1].rotate_key(now);
    assert_eq!(mesh.hosts[1].next_key_number(), Some(3));
    mesh.run(8000);
    assert!(mesh.hosts.iter().all(|h| h.key_number() == 1), "known to all before it is used");
    mesh.run(10_000);
    assert!(mesh.hosts.iter().all(|h| h.key_number() == 2));
    mesh.run(17_000);
    assert!(mesh.hosts.iter().all(|h| h.key_number() == 3 && h.next_key_number().is_none()));
    for n in 0..3 {
        assert_eq!(mesh.refused(n), 0, "{:?}", mesh.hosts[n].counters());
        assert_eq!(mesh.hosts[n].up().len(), 2);
    }
}

#[test]
fn a_host_that_missed_two_keys_comes_back() {
    let mut mesh = Mesh::new(3);
    mesh.cut.insert(2);
    for _ in 0..4 {
        let now = mesh.now;
        mesh.hosts[0].rotate_key(now);
        mesh.run(20_000);
    }
    let keys: Vec<u32> = mesh.hosts.iter().map(ClusterState::key_number).collect();
    assert_eq!(keys, [5, 5, 1]);
    assert_eq!(mesh.hosts[0].up(), [id(1)]);
    mesh.cut.clear();
    mesh.run(20_000);
    for host in &mesh.hosts {
        assert_eq!(host.up().len(), 2, "{host:?}");
    }
    mesh.run(20_000);
    assert_eq!(mesh.hosts[2].key_number(), 5);
    assert_eq!(mesh.digests(0), mesh.digests(2));
}

#[test]
#[ignore = "slow: the gate runs it"]
fn islands_whose_keys_differ_find_each_other_soon() {
    for seed in 0..4 {
        let mut mesh = Mesh::seeded(6, 10 * seed);
        mesh.apart = [3, 4, 5].into();
        for _ in 0..3 {
            let now = mesh.now;
            mesh.hosts[0].rotate_key(now);
            mesh.run(20_000);
        }
        let keys: Vec<u32> = mesh.hosts.iter().map(ClusterState::key_number).collect();
        assert_eq!(keys, [4, 4, 4, 1, 1, 1]);
        assert!(mesh.hosts.iter().all(|host| host.up().len() == 2));
        mesh.apart.clear();
        mesh.run(6000);
        for (n, host) in mesh.hosts.iter().enumerate() {
            assert_eq!(host.up().len(), 5, "{n}: {:?}", host.counters());
            assert_eq!(mesh.digests(n), mesh.digests(0), "{n}");
        }
    }
}

/// Most lost hosts never come back. Each one is asked once before any is asked again.
#[test]
#[ignore = "slow: the gate runs it"]
fn islands_find_each_other_among_the_dead() {
    for seed in 0..4 {
        let mut mesh = Mesh::seeded(10, 10 * seed);
        mesh.cut = (6..10).collect();
        mesh.apart = [3, 4, 5].into();
        for _ in 0..3 {
            let now = mesh.now;
            mesh.hosts[0].rotate_key(now);
            mesh.run(20_000);
        }
        assert!(mesh.hosts[..6].iter().all(|host| host.up().len() == 2));
        mesh.apart.clear();
        mesh.run(9000);
        for (n, host) in mesh.hosts[..6].iter().enumerate() {
            assert_eq!(host.up().len(), 5, "{n}: {:?}", host.counters());
        }
    }
}

#[test]
fn news_is_told_on_at_once() {
    let mut mesh = Mesh::new(10);
    mesh.run(10_000);
    let now = mesh.now;
    mesh.hosts[0].publish_network(now, &network(1));
    mesh.run(50);
    let know = mesh.hosts.iter().filter(|host| host.networks().count() == 1).count();
    assert!(know >= 8, "{know}");
}

#[test]
fn between_two_tellings_is_a_pause() {
    let mut mesh = Mesh::new(2);
    mesh.run(10_000);
    let (now, pause) = (mesh.now, MIN_GOSSIP_GAP);
    let host = &mut mesh.hosts[0];
    host.publish_network(now, &network(1));
    assert!(host.due() <= now);
    host.tick(now);
    host.publish_network(now, &network(2));
    assert_eq!(host.next_gossip, now + pause);
}

#[test]
fn a_new_token_is_everybodys() {
    let mut mesh = Mesh::new(2);
    let old = mesh.hosts[0].token().cloned();
    assert_eq!(mesh.hosts[1].token().cloned(), old);
    let now = mesh.now;
    mesh.hosts[1].rotate_token(now);
    mesh.run(1000);
    assert_ne!(mesh.hosts[0].token().cloned(), old);
    assert_eq!(mesh.hosts[0].token(), mesh.hosts[1].token());
}

#[test]
fn a_mute_host_tells_nothing_new() {
    let mut mesh = Mesh::new(2);
    mesh.run(10_000);
    mesh.hosts[0].set_store_failed(true);
    let now = mesh.now;
    mesh.hosts[0].publish_network(now, &network(1));
    mesh.run(20_000);
    assert_eq!(mesh.hosts[1].networks().count(), 0);
    assert!(mesh.hosts[1].is_up(&id(0)), "it still answers probes");
    let request = mesh.hosts[1].replica().begin_sync(None);
    let now = mesh.now;
    assert!(matches!(mesh.hosts[0].request(now, id(1), request), RpcResponse::Refused(_)));
    let own = identity(7).sign_entry(EntryKey::Node(id(7)), EntryVersion(1), Some(EntryBody::Node(node(7))));
    let join = RpcRequest::Join { exchange: [0; 32], entries: vec![own] };
    assert!(matches!(mesh.hosts[0].admit(now, id(7), join), RpcResponse::Refused(_)));
    assert!(mesh.hosts[0].remove(now, vec![id(1)]).is_err());
    assert!(mesh.hosts[0].leave_request(now).is_err());
    mesh.hosts[0].set_store_failed(false);
    mesh.run(6000);
    assert_eq!(mesh.hosts[1].networks().count(), 1);
}

#[test]
fn a_failed_sync_is_followed_by_another_soon_but_not_by_many() {
    let mut mesh = Mesh::new(2);
    mesh.run(10_000);
    let failed = |mesh: &Mesh| mesh.hosts[0].counters().failed_syncs;
    assert_eq!(failed(&mesh), 0);
    // Host 1 is up, and refuses to sync.
    mesh.hosts[1].set_store_failed(true);
    mesh.run(30_000);
    let refused = failed(&mesh);
    assert!((20..=50).contains(&refused), "{refused}");
    // Host 1 is gone. Host 0's pauses between its calls grow from 5 to 16 s in this minute.
    mesh.cut.insert(1);
    mesh.run(20_000);
    let before = failed(&mesh);
    mesh.run(60_000);
    let lost = failed(&mesh) - before;
    assert!((4..=12).contains(&lost), "{lost}");
}

#[test]
fn strangers_change_nothing_and_are_counted() {
    let mut mesh = Mesh::new(2);
    let mut other = Mesh::seeded(2, 100);
    let before = (mesh.digests(0), mesh.hosts[0].up());
    let sent: Vec<Vec<u8>> = mesh.sent.iter().filter(|(to, _)| *to == 0).map(|(_, bytes)| bytes.clone()).collect();
    let taken = mesh.hosts[0].counters().datagrams;
    let (now, mut tried) = (mesh.now, 0);
    let mut send = |bytes: &[u8]| {
        mesh.hosts[0].datagram(now, &mut bytes.to_vec());
        assert!(mesh.hosts[0].output().is_none(), "no answer");
        tried += 1;
    };
    sent.iter().for_each(|bytes| send(bytes));
    for bytes in sent.iter().take(20) {
        send(&bytes[..bytes.len() / 2]);
        let mut flipped = bytes.clone();
        flipped[bytes.len() / 3] ^= 1;
        send(&flipped);
    }
    other.sent.drain(..).for_each(|(_, bytes)| send(&bytes));
    (0..200).for_each(|n| send(&vec![n as u8; n]));
    assert_eq!(mesh.refused(0), tried);
    assert_eq!(mesh.hosts[0].counters().datagrams, taken);
    assert_eq!((mesh.digests(0), mesh.hosts[0].up()), before);
    // Over a connection, a stranger is refused too.
    let now = mesh.now;
    let answer = mesh.hosts[0].request(now, NodeId([9; 32]), RpcRequest::Ping);
    assert!(matches!(answer, RpcResponse::Refused(_)));
}

#[test]
fn only_who_says_who_it_is_is_admitted() {
    let mut mesh = Mesh::new(2);
    let now = mesh.now;
    // The same `exchange` as in `node`.
    let (exchange, newcomer) = ([0; 32], id(7));
    let of = |n: usize, name: usize| {
        identity(n).sign_entry(EntryKey::Node(id(n)), EntryVersion(1), Some(EntryBody::Node(node(name))))
    };
    let forged = SignedEntry { author: newcomer, key: EntryKey::Node(newcomer), ..of(8, 8) };
    for (entries, part) in [
        (Vec::new(), "is missing the sender's node entry"),
        (vec![of(8, 8)], "is missing the sender's node entry"),
        (vec![forged], "is invalid"),
        (vec![of(7, 1)], "n1 is already a member"),
    ] {
        let join = RpcRequest::Join { exchange, entries };
        let RpcResponse::Refused(why) = mesh.hosts[0].admit(now, newcomer, join) else { panic!() };
        assert!(why.contains(part), "{why}");
        assert!(!mesh.hosts[0].replica().is_member(&newcomer), "{part}");
    }
    let RpcResponse::Refused(_) = mesh.hosts[0].admit(now, newcomer, RpcRequest::Ping) else { panic!() };
    let member = mesh.hosts[0].request(now, id(1), RpcRequest::Join { exchange, entries: Vec::new() });
    assert!(matches!(member, RpcResponse::Refused(_)));
    let join = RpcRequest::Join { exchange, entries: vec![of(7, 7)] };
    assert!(matches!(mesh.hosts[0].admit(now, newcomer, join), RpcResponse::Entries(_)));
    let admitted = EntryBody::Member(MemberBody { exchange });
    assert_eq!(mesh.hosts[0].replica().get(&EntryKey::Member(newcomer)), Some(&admitted));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]
    #[test]
    #[ignore = "slow: the gate runs it"]
    fn addresses_are_never_owned_twice(
        steps in proptest::collection::vec((0usize..3, 0usize..3, 0u128..256, any::<bool>()), 1..20),
    ) {
        let mut mesh = Mesh::new(3);
        let now = mesh.now;
        mesh.hosts[0].publish_network(now, &network(1));
        mesh.run(1000);
        for (giver, taker, at, lost) in steps {
            if giver == taker {
                // Cut the host off, or connect it again.
                if !mesh.cut.remove(&giver) {
                    mesh.cut.insert(giver);
                }
                mesh.run(300);
                continue;
            }
            let want = RangeRequest::Exactly(addresses(at, at));
            let now = mesh.now;
            let answer = mesh.hosts[giver].request(now, id(taker), share(POOL, want));
            if !lost {
                let _ = mesh.hosts[taker].merge_entries(now, id(giver), answer);
            }
            mesh.run(100);
            mesh.check(POOL);
        }
        mesh.cut.clear();
        mesh.run(20_000);
        prop_assert_eq!(mesh.check(POOL), 256);
    }
}

#[test]
fn the_same_run_is_the_same() {
    let run = || {
        let mut mesh = Mesh::new(3);
        let now = mesh.now;
        mesh.hosts[1].publish_network(now, &network(1));
        mesh.run(5000);
        mesh.sent
    };
    let sent = run();
    assert!(sent == run());
    let mut count: BTreeMap<usize, usize> = BTreeMap::new();
    sent.iter().for_each(|(to, _)| *count.entry(*to).or_default() += 1);
    assert_eq!(count.len(), 3);
}
