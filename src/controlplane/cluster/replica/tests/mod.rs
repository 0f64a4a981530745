mod full;
mod large;
mod lists;
mod members;
mod services;
mod shares;

use std::net::IpAddr;

use proptest::prelude::*;
use vxmesh_datapath::core::ipam::IpamPool;
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::wire::vxlan::Vni;

use super::super::entry::{ClusterSecret, DefaultPools, EndpointBody, IpamResource, MemberBody};
use super::super::owned::{NumberRange, OwnedRanges};
use super::super::rpc::{MAX_RPC_MESSAGE_LEN, RpcRequest, RpcResponse};
use super::super::voting::{Ballot, MembershipChange, QuorumDecision, RemovalReason};
use super::accept::MAX_VERSION_JUMP;
use super::write::OWN_TOMBSTONE_THRESHOLD;
use super::*;
use crate::tables::{Id, NetworkBody};

fn identity(n: u8) -> NodeIdentity {
    NodeIdentity::from_seed(&[n; 32])
}

fn id(n: u8) -> NodeId {
    identity(n).id()
}

fn node(name: &str) -> EntryBody {
    EntryBody::Node(NodeBody {
        name: name.into(),
        vtep: IpAddr::from([192, 0, 2, 1]),
        control: "192.0.2.1:7946".parse().unwrap(),
        mtu: 1500,
        program: env!("CARGO_PKG_VERSION").into(),
        floor: EntryVersion(0),
        exchange: [0; 32],
        start: 0,
        leaving: false,
        settled: 0,
        vote: None,
        vouches: Default::default(),
    })
}

fn admitted(n: u8) -> EntryBody {
    EntryBody::Member(MemberBody { exchange: identity(n).x25519_public() })
}

fn network(n: u8, name: &str) -> EntryBody {
    let net = format!("10.{n}.0.0/24").parse().unwrap();
    EntryBody::Network(NetworkBody {
        id: Id([n; 32]),
        name: name.into(),
        created: "2024-05-01T00:00:00Z".into(),
        vni: Vni::new(4096).unwrap(),
        mtu: None,
        pools: vec![IpamPool { net, gateway: IpAddr::from([10, n, 0, 1]), range: None }],
        allocator: Default::default(),
        internal: false,
        options: Default::default(),
        labels: Default::default(),
    })
}

fn endpoint(host: u8) -> EntryBody {
    EntryBody::Endpoint(EndpointBody {
        name: "c".into(),
        mac: Mac([2, 0, 0, 0, 0, host]),
        addresses: vec![IpAddr::from([10, 0, 0, host])],
        aliases: Vec::new(),
        service: None,
        default_route: false,
        container: None,
        published: Vec::new(),
        created: String::new(),
    })
}

fn owned(first: u128) -> EntryBody {
    EntryBody::OwnedRanges(OwnedRanges::whole(NumberRange { first, last: first + 9 }))
}

fn endpoint_key(n: u8, which: u16) -> EntryKey {
    let mut key = [0; 32];
    key[..2].copy_from_slice(&which.to_be_bytes());
    EntryKey::Endpoint(id(n), Id([1; 32]), Id(key))
}

fn all(replica: &Replica) -> Vec<SignedEntry> {
    replica.entries().cloned().collect()
}

fn digests(replica: &Replica) -> Vec<(Realm, u64)> {
    replica.digests().collect()
}

/// The first decision: hosts 1 to `n` vote.
fn founding(n: u8) -> EntryBody {
    let ballot = Ballot { round: 0, by: id(1), nonce: 0 };
    let voters = (1..=n.min(7)).map(id).collect();
    let change =
        MembershipChange { removed: BTreeSet::new(), reason: RemovalReason::Command, successor: id(1), voters };
    EntryBody::Decision(QuorumDecision { ballot, change, votes: BTreeMap::new() })
}

/// Replicas of hosts 1 to `n`, all members, that know each other.
fn cluster(n: u8) -> Vec<Replica> {
    let mut replicas: Vec<Replica> = (1..=n).map(|i| Replica::new(identity(i))).collect();
    for i in 1..=n {
        replicas[0].write(EntryKey::Member(id(i)), Some(admitted(i)));
    }
    replicas[0].write(EntryKey::Decision(0), Some(founding(n)));
    for i in 0..replicas.len() {
        let members = all(&replicas[0]);
        replicas[i].restore(members);
        replicas[i].write(EntryKey::Node(id(i as u8 + 1)), Some(node("n")));
        let told = all(&replicas[i]);
        replicas[0].accept(id(i as u8 + 1), told);
    }
    let known = all(&replicas[0]);
    for replica in &mut replicas[1..] {
        replica.accept(id(1), known.clone());
    }
    replicas
}

fn node_of_release(program: &str) -> EntryBody {
    let EntryBody::Node(node) = node("n") else { panic!() };
    EntryBody::Node(NodeBody { program: program.into(), ..node })
}

/// Runs a whole sync. Returns in how many rounds entries were exchanged.
fn sync(a: &mut Replica, b: &mut Replica) -> usize {
    let (me, to) = (a.me(), b.me());
    let (mut rounds, mut before, mut behind) = (0, 0, None);
    loop {
        let mut query = a.begin_sync(behind);
        let (exchange, end) = loop {
            fits(&query);
            let answer = match query {
                RpcRequest::GroupDigests { digests, .. } => b.answer_group_digests(&digests, behind),
                RpcRequest::BucketKeys { buckets, .. } => b.answer_bucket_keys(buckets, behind),
                other => panic!("{other:?}"),
            };
            fits(&answer);
            match a.continue_sync(behind, &answer).unwrap() {
                SyncStep::Narrow(next) => query = next,
                SyncStep::Compared { exchange, end, .. } => break (exchange, end),
            }
        };
        assert!(end.is_none() || end != behind, "it goes on");
        if let Some((query, _)) = exchange {
            fits(&query);
            let RpcRequest::Exchange { entries, want } = query else { panic!() };
            let answer = b.answer_exchange(me, entries, &want);
            fits(&answer);
            let RpcResponse::Entries(entries) = answer else { panic!() };
            a.accept(to, entries);
            rounds += 1;
            assert!(rounds < 64, "no end");
        }
        behind = end;
        if behind.is_none() {
            if rounds == before {
                return rounds;
            }
            before = rounds;
        }
    }
}

fn fits<T: serde::Serialize>(message: &T) {
    let len = postcard::serialized_size(message).unwrap();
    assert!(len < MAX_RPC_MESSAGE_LEN, "{len} bytes");
}

fn refusals(replica: &Replica, from: u8, refusal: EntryRefusal) -> u64 {
    replica.refused().get(&(id(from), refusal)).copied().unwrap_or(0)
}

/// A step between replicas.
#[derive(Clone, Debug)]
enum Step {
    Write {
        who: usize,
        what: u8,
        value: Option<u8>,
    },
    /// Gossip from one replica to another. The entries may get lost. Otherwise they arrive once or twice, the
    /// last one first.
    Tell {
        from: usize,
        to: usize,
        lost: bool,
        twice: bool,
    },
    Sync {
        from: usize,
        to: usize,
    },
    /// A replica replaces its tombstones by lists.
    List(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let who = || 0usize..3;
    prop_oneof![
        4 => (who(), 0u8..7, any::<Option<u8>>())
            .prop_map(|(who, what, value)| Step::Write { who, what, value }),
        4 => (who(), who(), any::<bool>(), any::<bool>())
            .prop_map(|(from, to, lost, twice)| Step::Tell { from, to, lost, twice }),
        1 => (who(), who()).prop_map(|(from, to)| Step::Sync { from, to }),
        1 => who().prop_map(Step::List),
    ]
}

fn write(replica: &mut Replica, who: u8, what: u8, value: Option<u8>) {
    let some = value.unwrap_or(1);
    let (key, body) = match what {
        0 => (EntryKey::Network(Id([1; 32])), value.map(|v| network(1, &format!("n{v}")))),
        1 => (EntryKey::Token, Some(EntryBody::Secret(ClusterSecret([some; 32])))),
        2 => (EntryKey::Secret(some.into()), value.map(|v| EntryBody::Secret(ClusterSecret([v; 32])))),
        3 => (EntryKey::OwnedRanges(id(who), IpamResource::Pool(Id([1; 32]), 0)), value.map(|v| owned(v.into()))),
        4 => (EntryKey::Member(id(9)), Some(admitted(some))),
        5 => (
            EntryKey::Pools,
            Some(EntryBody::Pools(DefaultPools { pools: vec!["10.0.0.0/8".parse().unwrap()], length: 8 + some % 20 })),
        ),
        _ => (endpoint_key(who, u16::from(some % 4)), value.map(endpoint)),
    };
    replica.write(key, body);
}

fn pair<T>(all: &mut [T], a: usize, b: usize) -> Option<(&mut T, &mut T)> {
    let [a, b] = all.get_disjoint_mut([a, b]).ok()?;
    Some((a, b))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn replicas_converge_whatever_is_lost_doubled_or_late(steps in proptest::collection::vec(step(), 1..60)) {
        let mut replicas = cluster(3);
        for step in steps {
            match step {
                Step::List(who) => {
                    replicas[who].list_live_keys();
                    replicas[who].list_deleted_keys();
                }
                Step::Write { who, what, value } => {
                    write(&mut replicas[who], who as u8 + 1, what, value);
                }
                Step::Tell { from, to, lost, twice } => {
                    let mut told = replicas[from].take_gossip(1200, 2, 1).0.concat();
                    if lost || from == to {
                        continue;
                    }
                    told.reverse();
                    for _ in 0..1 + u8::from(twice) {
                        replicas[to].accept(id(from as u8 + 1), told.clone());
                    }
                }
                Step::Sync { from, to } => {
                    if let Some((a, b)) = pair(&mut replicas, from, to) {
                        sync(a, b);
                    }
                }
            }
        }
        for (from, to) in [(0, 1), (1, 2), (0, 1)] {
            let (a, b) = pair(&mut replicas, from, to).unwrap();
            sync(a, b);
            prop_assert_eq!(digests(a), digests(b));
        }
        prop_assert_eq!(all(&replicas[0]), all(&replicas[1]));
        prop_assert_eq!(all(&replicas[1]), all(&replicas[2]));
        for replica in &replicas {
            prop_assert!(replica.refused().is_empty(), "{:?}", replica.refused());
        }
    }

    #[test]
    fn digests_are_equal_exactly_where_contents_are(
        a in proptest::collection::vec((0u8..7, any::<Option<u8>>()), 0..12),
        undo in 0usize..12,
    ) {
        let mut base = cluster(2);
        let (first, second) = pair(&mut base, 0, 1).unwrap();
        sync(first, second);
        for (what, value) in &a {
            write(first, 1, *what, *value);
        }
        // Some of the entries arrive, in another order.
        let some: Vec<SignedEntry> = all(first).into_iter().rev().skip(undo).collect();
        second.accept(id(1), some);
        prop_assert_eq!(digests(first) == digests(second), all(first) == all(second));
        let realms: BTreeSet<Realm> = all(first).iter().map(|e| e.key.realm()).collect();
        prop_assert_eq!(digests(first).into_iter().map(|(r, _)| r).collect::<BTreeSet<_>>(), realms);
    }
}

#[test]
fn every_body_can_be_read_back() {
    let me = identity(1);
    for (key, body) in [
        (EntryKey::Member(id(2)), admitted(2)),
        (EntryKey::Decision(1), founding(2)),
        (EntryKey::Network(Id([1; 32])), network(1, "web")),
        (EntryKey::Node(id(1)), node("n")),
        (endpoint_key(1, 3), endpoint(7)),
        (EntryKey::OwnedRanges(id(1), IpamResource::Ipv6), owned(u128::MAX - 9)),
    ] {
        let entry = me.sign_entry(key, EntryVersion(7), Some(body));
        assert_eq!(rules::shape(&entry), Ok(()));
        let bytes = postcard::to_vec(&entry).unwrap();
        assert_eq!(postcard::from_bytes::<SignedEntry>(&bytes).unwrap(), entry);
    }
}

#[test]
fn only_its_owner_writes_what_it_owns() {
    let mut replicas = cluster(3);
    write(&mut replicas[0], 1, 6, Some(1));
    let (victim, evil) = (endpoint_key(1, 1), identity(3));
    let before = replicas[1].entries().count();
    for key in [victim, EntryKey::Node(id(1)), EntryKey::OwnedRanges(id(1), IpamResource::Vni)] {
        let body = match key {
            EntryKey::Node(_) => node("evil"),
            EntryKey::OwnedRanges(..) => owned(1),
            _ => endpoint(66),
        };
        let own = evil.sign_entry(key, EntryVersion(100), Some(body));
        let gone = SignedEntry { body: None, ..own.clone() };
        let claimed = SignedEntry { author: id(1), ..own.clone() };
        let genuine = replicas[0].entry(&victim).unwrap().signature;
        let copied = SignedEntry { author: id(1), signature: genuine, ..own.clone() };
        replicas[1].accept(id(3), vec![own, claimed, copied, gone]);
    }
    assert_eq!(replicas[1].entries().count(), before);
    assert_eq!(refusals(&replicas[1], 3, EntryRefusal::NotTheOwner), 5, "a node's own entry has no tombstone");
    assert_eq!(refusals(&replicas[1], 3, EntryRefusal::Malformed), 1);
    assert_eq!(refusals(&replicas[1], 3, EntryRefusal::Forged), 6);
    assert_eq!(replicas[1].refused().len(), 3, "nobody else is blamed");
    // The owner itself does not believe forged entries either.
    let forged = SignedEntry { author: id(1), ..evil.sign_entry(victim, EntryVersion(100), None) };
    replicas[0].accept(id(3), vec![forged]);
    assert!(replicas[0].get(&victim).is_some());
}

#[test]
fn versions_from_the_future_do_not_move_the_clock() {
    let mut replicas = cluster(2);
    let clock = replicas[0].clock;
    for version in [clock + MAX_VERSION_JUMP + 1, u64::MAX] {
        let network =
            identity(2).sign_entry(EntryKey::Network(Id([1; 32])), EntryVersion(version), Some(network(1, "web")));
        assert_eq!(replicas[0].accept(id(2), vec![network]), 0);
    }
    assert_eq!(replicas[0].clock, clock);
    assert_eq!(refusals(&replicas[0], 2, EntryRefusal::Future), 2);
    let edge = EntryVersion(clock + MAX_VERSION_JUMP);
    let network = identity(2).sign_entry(EntryKey::Network(Id([1; 32])), edge, None);
    assert_eq!(replicas[0].accept(id(2), vec![network]), 1);
}

#[test]
fn what_no_entry_may_be_is_refused_and_counted() {
    let mut replicas = cluster(2);
    let evil = identity(2);
    let sign = |key, body| evil.sign_entry(key, EntryVersion(50), body);
    let mut long = match network(1, "web") {
        EntryBody::Network(network) => network,
        _ => panic!(),
    };
    long.labels.insert("l".into(), "x".repeat(MAX_ENTRY_LEN));
    let swapped = match network(2, "web") {
        EntryBody::Network(network) => EntryBody::Network(NetworkBody { id: Id([1; 32]), ..network }),
        _ => panic!(),
    };
    let control = match node("n\u{1b}[2J") {
        EntryBody::Node(node) => EntryBody::Node(NodeBody { floor: EntryVersion(9), ..node }),
        _ => panic!(),
    };
    let floor = match node("n") {
        EntryBody::Node(node) => EntryBody::Node(NodeBody { floor: EntryVersion(50), ..node }),
        _ => panic!(),
    };
    let entries = vec![
        sign(EntryKey::Network(Id([1; 32])), Some(EntryBody::Network(long))),
        sign(EntryKey::Network(Id([2; 32])), Some(swapped)),
        sign(EntryKey::Network(Id([1; 32])), Some(endpoint(1))),
        sign(EntryKey::Node(id(2)), Some(control)),
        sign(EntryKey::Node(id(2)), Some(floor)),
        sign(EntryKey::Token, None),
        sign(EntryKey::Member(id(1)), None),
        sign(EntryKey::OwnedRanges(id(2), IpamResource::Vni), Some(owned(1 << 24))),
    ];
    let before = all(&replicas[0]);
    assert_eq!(replicas[0].accept(id(2), entries), 0);
    assert_eq!(all(&replicas[0]), before);
    assert_eq!(refusals(&replicas[0], 2, EntryRefusal::Oversize), 1);
    assert_eq!(refusals(&replicas[0], 2, EntryRefusal::Malformed), 7);
}

/// The network's id says whether it is encrypted, so even the creator cannot change that.
#[test]
fn no_member_changes_whether_a_network_is_encrypted() {
    let (plain, sealed) = (Id::of_network([1; 32], false), Id::of_network([1; 32], true));
    let told = |id: &Id, options: &[&str], version| {
        let EntryBody::Network(network) = network(1, "web") else { panic!() };
        let options = options.iter().map(|value| ("encrypted".to_owned(), (*value).to_owned()));
        let body = NetworkBody { id: *id, options: options.collect(), ..network };
        let key = EntryKey::Network(*id);
        identity(2).sign_entry(key, EntryVersion(version), Some(EntryBody::Network(body)))
    };
    let mut replicas = cluster(2);
    let honest = vec![told(&plain, &["false"], 50), told(&sealed, &[""], 50)];
    assert_eq!(replicas[0].accept(id(2), honest), 2);
    let before = all(&replicas[0]);
    let lies = [
        told(&sealed, &[], 51),
        told(&sealed, &["false"], 51),
        told(&sealed, &["no"], 51),
        told(&plain, &[""], 51),
        told(&plain, &["true"], 51),
    ];
    for lie in lies.clone() {
        assert_eq!(replicas[0].accept(id(2), vec![lie]), 0);
    }
    assert_eq!(refusals(&replicas[0], 2, EntryRefusal::EncryptionChanged), 5);
    assert_eq!(all(&replicas[0]), before);
    // Such entries are refused from the disk, too, and from the member that admits this host.
    let mut fresh = cluster(2).swap_remove(0);
    fresh.restore(lies);
    assert_eq!(fresh.get(&EntryKey::Network(sealed)), None);
    let again = vec![told(&plain, &[], 51), told(&sealed, &["true"], 51)];
    assert_eq!(replicas[0].accept(id(2), again), 2, "the same in other words");
}

#[test]
fn two_entries_of_one_version_converge() {
    for order in [[0, 1], [1, 0]] {
        let mut replicas = cluster(3);
        let two = ["a", "b"].map(|name| {
            identity(3).sign_entry(EntryKey::Network(Id([1; 32])), EntryVersion(40), Some(network(1, name)))
        });
        replicas[0].accept(id(3), vec![two[order[0]].clone()]);
        replicas[1].accept(id(3), vec![two[order[1]].clone()]);
        let (a, b) = pair(&mut replicas, 0, 1).unwrap();
        assert_ne!(digests(a), digests(b));
        sync(a, b);
        assert_eq!(all(a), all(b));
        assert_eq!(digests(a), digests(b));
    }
}

#[test]
fn a_joiner_may_be_told_of_after_what_it_says() {
    let mut replicas = cluster(2);
    let mut third = Replica::new(identity(3));
    third.write(EntryKey::Node(id(3)), Some(node("third")));
    let own = all(&third);
    assert_eq!(replicas[1].accept(id(1), own.clone()), 0);
    assert_eq!(refusals(&replicas[1], 1, EntryRefusal::Stranger), 1);
    replicas[0].write(EntryKey::Member(id(3)), Some(admitted(3)));
    let admission = replicas[0].entry(&EntryKey::Member(id(3))).unwrap().clone();
    // Host 3 admits a fourth, whose id sorts before or after its own.
    for fourth in [4, 5, 6, 7] {
        let mut replica = Replica::new(identity(2));
        replica.restore(all(&replicas[1]));
        let chained = identity(3).sign_entry(EntryKey::Member(id(fourth)), EntryVersion(30), Some(admitted(fourth)));
        let name = identity(fourth).sign_entry(EntryKey::Node(id(fourth)), EntryVersion(31), Some(node("x")));
        let batch = vec![name, chained, own[0].clone(), admission.clone()];
        assert_eq!(replica.accept(id(1), batch), 4);
        assert!(replica.refused().is_empty());
    }
}

/// Host 1 has more live entries than a list of keys holds, so its floor replaces the tombstones.
#[test]
#[ignore = "slow: the gate runs it"]
fn what_was_deleted_long_ago_does_not_come_back() {
    let mut replicas = cluster(3);
    let old = 20;
    let kept = u16::MAX - key_lists::MAX_LISTED_KEYS as u16..=u16::MAX;
    kept.clone().for_each(|n| write_endpoint(&mut replicas[0], n, true));
    (0..old).for_each(|n| write_endpoint(&mut replicas[0], n, true));
    // Host 3 receives all entries so far, and goes away.
    let early = all(&replicas[0]);
    replicas[1].accept(id(1), early.clone());
    replicas[2].accept(id(1), early.clone());
    for n in 0..3 * OWN_TOMBSTONE_THRESHOLD as u16 {
        if n >= old {
            write_endpoint(&mut replicas[0], n, true);
        }
        write_endpoint(&mut replicas[0], n, false);
        loop {
            let told = replicas[0].take_gossip(1200, 2, 1).0.concat();
            if told.is_empty() {
                break;
            }
            replicas[1].accept(id(1), told);
            assert!(replicas[1].endpoints().count() >= kept.len(), "never hidden");
        }
    }
    let own = |r: &Replica| r.entries().filter(|e| matches!(e.key, EntryKey::Endpoint(..))).count();
    assert!(own(&replicas[0]) <= 2 * OWN_TOMBSTONE_THRESHOLD + kept.len(), "{}", own(&replicas[0]));
    assert!(replicas[0].node(&id(1)).unwrap().floor > EntryVersion(0));
    assert_eq!(all(&replicas[0]), all(&replicas[1]));
    assert_eq!(replicas[1].accept(id(3), early), 0, "old copies are nothing new");

    for other in [0, 1] {
        let (back, other) = pair(&mut replicas, 2, other).unwrap();
        sync(back, other);
        assert_eq!(all(back), all(other));
    }
    for replica in &replicas {
        assert_eq!(replica.endpoints().count(), kept.len());
        assert!(replica.refused().is_empty(), "{:?}", replica.refused());
    }
}

fn write_endpoint(replica: &mut Replica, n: u16, there: bool) {
    replica.write(endpoint_key(1, n), there.then(|| endpoint(7)));
}

#[test]
fn a_host_with_nothing_left_still_forgets_its_tombstones() {
    let mut replica = cluster(1).remove(0);
    for n in 0..1000 {
        write_endpoint(&mut replica, n, true);
        write_endpoint(&mut replica, n, false);
        assert!(replica.entries().count() <= OWN_TOMBSTONE_THRESHOLD + 3);
    }
}

#[test]
fn a_host_takes_back_what_it_wrote_before_it_lost_its_state() {
    let mut replicas = cluster(2);
    write(&mut replicas[0], 1, 6, Some(1));
    let (first, second) = pair(&mut replicas, 0, 1).unwrap();
    sync(first, second);
    let mut again = Replica::new(identity(1));
    let first_of_all = |e: &SignedEntry| matches!(e.key, EntryKey::Member(_) | EntryKey::Decision(_));
    again.restore(all(second).into_iter().filter(first_of_all));
    sync(&mut again, second);
    assert_eq!(all(&again), all(first));
    again.write(endpoint_key(1, 1), None);
    assert!(again.entry(&endpoint_key(1, 1)).unwrap().version > EntryVersion(first.clock));
}

/// A member that could replace another's key could impersonate that member on TCP connections.
#[test]
fn nobody_can_give_a_member_another_key() {
    let mut replica = Replica::new(identity(1));
    let own = NodeBody {
        exchange: [2; 32],
        ..match node("b") {
            EntryBody::Node(node) => node,
            _ => unreachable!("it is one"),
        }
    };
    let (second, third) = (identity(2), identity(3));
    replica.restore([
        identity(1).sign_entry(EntryKey::Member(id(1)), EntryVersion(1), Some(admitted(1))),
        identity(1).sign_entry(EntryKey::Member(id(2)), EntryVersion(2), Some(admitted(2))),
        identity(1).sign_entry(EntryKey::Member(id(3)), EntryVersion(3), Some(admitted(3))),
        second.sign_entry(EntryKey::Node(id(2)), EntryVersion(4), Some(EntryBody::Node(own))),
    ]);
    let posing = EntryBody::Member(MemberBody { exchange: third.x25519_public() });
    replica.accept(id(3), vec![third.sign_entry(EntryKey::Member(id(2)), EntryVersion(9), Some(posing))]);
    let key = replica.x25519_key_of(&id(2));
    assert_eq!(key, Some([2; 32]));
}
