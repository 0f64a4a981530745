use std::net::{Ipv4Addr, Ipv6Addr};

use proptest::prelude::*;
use vxmesh_datapath::core::ipam::default_gateway;

use super::*;

const A: NodeId = NodeId([1; 32]);
const B: NodeId = NodeId([2; 32]);
const C: NodeId = NodeId([3; 32]);

/// The hosts a (this one), b and c. Host c cannot be reached.
fn cluster(a: &[NumberRange], b: &[NumberRange], c: &[NumberRange]) -> IpamView {
    let owned =
        |ranges: &[NumberRange]| OwnedRanges { ranges: ranges.iter().copied().collect(), ..OwnedRanges::default() };
    let peer = |name: &str, alive| RangeOwner { name: name.to_owned(), alive };
    IpamView {
        resource: IpamResource::Ipv4,
        me: A,
        owned_ranges: [(A, owned(a)), (B, owned(b)), (C, owned(c))].into(),
        used: RangeSet::default(),
        peers: [(A, peer("a", true)), (B, peer("b", true)), (C, peer("c", false))].into(),
    }
}

fn r(first: u128, last: u128) -> NumberRange {
    NumberRange { first, last }
}

fn net(net: &str) -> IpNet {
    net.parse().unwrap()
}

fn nets(net: &str) -> NumberRange {
    net.parse::<IpNet>().unwrap().into()
}

fn pool(subnet: &str, range: Option<&str>) -> IpamPool {
    IpamPool { net: net(subnet), gateway: default_gateway(net(subnet)), range: range.map(net) }
}

fn ask<T>(nodes: &[NodeId], want: RangeRequest) -> IpamResult<T> {
    let nodes = nodes.iter().copied().collect();
    Err(IpamError::Share(Box::new(RangeShortage { resource: IpamResource::Ipv4, nodes, want })))
}

fn why<T: std::fmt::Debug>(found: IpamResult<T>) -> String {
    match found {
        Err(IpamError::Refused(Refusal::Conflict(why))) => why,
        other => panic!("{other:?}"),
    }
}

/// Takes addresses until none is free. Returns them, and why there are no more.
fn drain(pool: &IpamPool, taken: &[IpAddr]) -> (Vec<IpAddr>, String) {
    let mut view = cluster(&[pool.net.into()], &[], &[]);
    let mut order = Vec::new();
    loop {
        let held = taken.iter().chain(&order).copied();
        view.used = used_of_pool(pool, held);
        match view.address(pool) {
            Ok(ip) => {
                assert!(!order.contains(&ip) && !taken.contains(&ip), "{ip} was given twice");
                order.push(ip);
            }
            other => return (order, why(other)),
        }
    }
}

#[test]
fn a_former_static_address_is_given_out_last() {
    let pool = pool("10.0.0.0/24", None);
    let (statics, upper_half) = (nets("10.0.0.10/31"), nets("10.0.0.128/25"));
    for (own, expected) in [
        (&[statics, upper_half][..], "10.0.0.128"),
        (&[statics], "10.0.0.10"),
        // As on Docker's bridge, the host that has the first addresses begins with them.
        (&[nets("10.0.0.0/30"), upper_half], "10.0.0.2"),
        (&[nets("10.0.0.0/31"), nets("10.0.0.4/30"), upper_half], "10.0.0.4"),
    ] {
        let view = IpamView { used: used_of_pool(&pool, []), ..cluster(own, &[], &[]) };
        assert_eq!(view.address(&pool), Ok(expected.parse().unwrap()));
    }
}

#[test]
fn a_small_subnet_is_used_to_the_last_address() {
    let (order, full) = drain(&pool("10.0.0.0/29", None), &[]);
    let expected: Vec<IpAddr> = (2..=6).map(|n| IpAddr::from([10, 0, 0, n])).collect();
    assert_eq!(order, expected);
    assert!(full.contains("10.0.0.0/29") && full.contains("detach"), "{full}");
}

#[test]
fn the_range_limits_and_keeps_the_subnets_reserved_addresses() {
    let (order, full) = drain(&pool("10.0.0.0/24", Some("10.0.0.252/30")), &[]);
    assert_eq!(order.len(), 3, "252, 253, 254, but not the broadcast address");
    assert!(full.contains("10.0.0.252/30"), "{full}");
}

#[test]
fn the_end_of_the_address_space_does_not_overflow() {
    let p = pool("ffff:ffff:ffff:ffff:ffff:ffff:ffff:fffc/126", None);
    assert_eq!(drain(&p, &[]).0.len(), 2, "IPv6 has no broadcast address");
    assert_eq!(drain(&pool("255.255.255.252/30", None), &[]).0.len(), 1);
}

proptest! {
    #[test]
    fn never_twice_never_reserved_and_always_the_lowest(
        bits in any::<u128>(), v6: bool, small in 0u8..6, gateway in any::<u8>(),
        taken in proptest::collection::btree_set(any::<u8>(), 0..40),
    ) {
        let net: IpNet = if v6 {
            IpNet::new(Ipv6Addr::from_bits(bits).into(), 128 - 2 - small).unwrap()
        } else {
            IpNet::new(Ipv4Addr::from_bits(bits as u32).into(), 32 - 2 - small).unwrap()
        }.trunc();
        let (first, size) = (ipam::number(net.network()), 1u128 << (2 + small));
        let nth = |n: u8| ipam::address(first + u128::from(n) % size, net);
        let pool = IpamPool { net, gateway: nth(gateway), range: None };
        let taken: Vec<IpAddr> = taken.into_iter().map(nth).collect();
        let expected: Vec<IpAddr> = (0..size)
            .map(|n| ipam::address(first + n, net))
            .filter(|ip| pool.reserved(*ip).is_none() && !taken.contains(ip))
            .collect();
        prop_assert_eq!(drain(&pool, &taken).0, expected);
    }
}

#[test]
fn who_has_most_is_asked_first_and_the_dead_are_not() {
    let pool = pool("10.0.0.0/24", None);
    let at = |n: u128| nets("10.0.0.0/24").first + n;
    let d = NodeId([4; 32]);
    let mut view = cluster(&[], &[r(at(0), at(9))], &[r(at(100), at(255))]);
    view.owned_ranges.insert(d, OwnedRanges::whole(r(at(10), at(99))));
    view.peers.insert(d, RangeOwner { name: "d".to_owned(), alive: true });
    view.used = used_of_pool(&pool, []);
    let want = RangeRequest::Within(nets("10.0.0.0/24"), 0);
    assert_eq!(view.address(&pool), ask(&[d, B], want));

    view.used = used_of_pool(&pool, (2..=99).map(|n| ipam::address(at(n), pool.net)));
    assert_eq!(
        why(view.address(&pool)),
        "no address is free in 10.0.0.0/24: 256 are held, 10 by b, 156 by c (unreachable, with 155 free), 90 by d; \
         detach an endpoint, or create a network with a larger subnet, or wait for c, or remove permanently lost hosts \
         with `vxmesh node rm NODE`"
    );
}

#[test]
fn numbers_of_removed_nodes_say_whom_they_wait_for() {
    let mut view = cluster(&[r(4096, 4096)], &[], &[]);
    view.used = r(4096, 4096).into();
    let exhausted = why(view.vni());
    assert!(exhausted.contains("16773119 more have no owner: start or remove c, because"), "{exhausted}");
    let wanted = why(view.exactly(r(7, 7), "VNI 7"));
    assert!(wanted.contains("start or remove c, because a removed host's ranges"), "{wanted}");
}

#[test]
fn vnis_begin_at_4096() {
    let mut view = cluster(&[ALL_VNIS], &[], &[]);
    view.used = [r(4096, 4098)].into_iter().collect();
    assert_eq!(view.vni(), Ok(Vni::new(4099).unwrap()));
    view.used = ALL_VNIS.into();
    assert!(why(view.vni()).contains("remove a network"));
    let low = cluster(&[r(1, 4095)], &[r(4096, ALL_VNIS.last)], &[]);
    assert_eq!(low.vni(), ask(&[B], RangeRequest::Within(r(4096, ALL_VNIS.last), 0)));
}

#[test]
fn a_spare_subnet_is_chosen_only_if_nobody_can_give_a_lower_one() {
    let pools = [net("10.0.0.0/8")];
    let (own, other, low) = (nets("10.248.0.0/20"), nets("10.248.16.0/20"), nets("10.0.0.0/9"));

    let beside_founder = cluster(&[own], &[low], &[other]);
    assert_eq!(beside_founder.subnet(&pools, 24, &[]), ask(&[B], RangeRequest::Within(nets("10.0.0.0/8"), 8)));

    let founder_away = cluster(&[own], &[other], &[low]);
    assert_eq!(founder_away.subnet(&pools, 24, &[]), Ok(net("10.248.0.0/24")));
}

#[test]
fn subnets_are_aligned_and_overlap_nothing() {
    let mut view = cluster(&[ALL_IPV4], &[], &[]);
    let pools = [net("10.0.0.0/8")];
    view.used = [nets("10.0.0.0/24"), nets("10.0.1.128/25"), nets("192.168.0.0/16")].into_iter().collect();
    let routes = [net("10.0.2.7/32"), net("::/0"), net("10.0.3.0/24")];
    let found = view.subnet(&pools, 24, &routes);
    assert_eq!(found, Ok(net("10.0.4.0/24")));
    let everything = why(view.subnet(&pools, 24, &[net("8.0.0.0/5")]));
    assert!(everything.contains("10.0.0.0/8") && everything.contains("--subnet"), "{everything}");
    assert!(why(view.subnet(&pools, 7, &[])).contains("no /7"));
    assert!(why(view.subnet(&[], 24, &[])).contains("no /24"));

    let six = cluster(&[ALL_IPV6], &[], &[]);
    let found = six.subnet(&[net("fd00::/48")], 64, &[net("fd00::/64")]);
    assert_eq!(found, Ok(net("fd00:0:0:1::/64")));
    assert!(why(six.subnet(&[net("fd00::/48")], 0, &[])).contains("no /0"));
}

#[test]
fn subnets_are_asked_for_where_no_route_is_in_the_way() {
    let view = cluster(&[], &[ALL_IPV4], &[]);
    let found = view.subnet(&[net("10.0.0.0/8")], 24, &[net("10.0.0.0/9")]);
    assert_eq!(found, ask(&[B], RangeRequest::Within(nets("10.128.0.0/9"), 8)));
}

#[test]
fn what_is_asked_for_is_had_from_its_owner() {
    let mut view = cluster(&[r(0, 9)], &[r(10, 19), r(30, 39)], &[r(20, 29)]);
    let exactly = |view: &IpamView, range| view.exactly(range, "VNI 7");
    assert_eq!(exactly(&view, r(3, 9)), Ok(r(3, 9)));
    assert_eq!(exactly(&view, r(30, 30)), ask(&[B], RangeRequest::Exactly(r(30, 30))));
    assert_eq!(exactly(&view, r(8, 12)), ask(&[B], RangeRequest::Exactly(r(10, 12))));
    let away = why(exactly(&view, r(15, 25)));
    assert!(away.starts_with("VNI 7 belongs to c, which cannot be reached"), "{away}");
    assert!(why(exactly(&view, r(39, 40))).contains("no known host"));
    view.used = r(4, 4).into();
    assert!(why(exactly(&view, r(3, 9))).contains("in use"));

    let c = view.owned_ranges.get_mut(&C).unwrap();
    c.grant(B, RangeRequest::Exactly(r(22, 23)), &RangeSet::default()).unwrap();
    c.grant(view.me, RangeRequest::Exactly(r(25, 25)), &RangeSet::default()).unwrap();
    assert_eq!(exactly(&view, r(23, 23)), ask(&[B], RangeRequest::Exactly(r(23, 23))), "from its taker");
    assert!(why(exactly(&view, r(25, 25))).contains("being transferred from c to "));
}

#[test]
fn several_owners_are_asked_one_after_the_other() {
    let none = RangeSet::default();
    let mut view = cluster(&[r(0, 9)], &[r(10, 19), r(30, 39)], &[r(20, 29)]);
    view.peers.insert(C, RangeOwner { name: "c".to_owned(), alive: true });
    for _ in 0..3 {
        let Err(IpamError::Share(share)) = view.exactly(r(5, 35), "this") else { panic!("not yet") };
        let RangeShortage { nodes, want, .. } = *share;
        let giver = view.owned_ranges.get_mut(&nodes[0]).unwrap();
        giver.grant(A, want, &none).unwrap();
        let giver = giver.clone();
        assert!(view.owned_ranges.get_mut(&A).unwrap().take(A, nodes[0], &giver));
    }
    assert_eq!(view.exactly(r(5, 35), "this"), Ok(r(5, 35)));
}
