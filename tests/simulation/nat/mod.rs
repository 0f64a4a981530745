//! Hosts behind NAT: the shipped links, relays and hole punching, between simulated routers.
//!
//! The routers are modelled on Linux's conntrack. The router types are 1:1, full cone, a home router, a router without
//! a firewall, symmetric, and a router that blocks UDP. All hosts behind these routers have the same private address.
//! Half of the hosts have several workers, and every third seed uses IPv6. The test checks that:
//!
//! - all 15 pairings of the first five router types connect, 12 of them directly, and no relay can read a frame
//! - traffic resumes within 6.2 s when a host changes its public address or network, or loses a relay or direct path
//! - peers follow a host to a new uplink while the old one stays up, even if its announcements are lost, or an attacker
//!   races or replays them
//! - NAT mappings with a 20 s idle timeout stay open
//! - all hosts reconnect within 15 s after random restarts, moves and losses
//! - an attacker without keys cannot redirect a path or get an answer by replaying, reflecting or racing datagrams
//!
//! `tests/namespaces/nat` also covers gossip, TCP requests and real kernel NAT.
//!
//! In the `household` scenario, a laptop sleeps, servers move, and arbitrary members are replaced. The test then
//! follows the advice that `status` prints, and checks that the cluster recovers.

mod host;
mod loss;
mod moves;
mod router;
mod stranger;
mod world;

use std::net::SocketAddr;
use std::time::Duration;

use router::NatKind::{self, Careless, Cloud, Cone, Home, Symmetric, TcpOnly};
use vxmesh::wire::vxlan::{PORT, Vni};
use vxmesh_datapath::core::hidden::{LINK_GOSSIP_OVERHEAD, relay_overhead};
use vxmesh_datapath::core::seal::{CandidateOffer, LinkMessage, PeerPath, RelayReason, message_vni};
use world::NatWorld;

const KINDS: [NatKind; 5] = [Cloud, Cone, Home, Careless, Symmetric];
/// TCP retransmits after 6.2 s, and then not before 12.6 s.
const RECOVERY: Duration = Duration::from_millis(6200);
/// Two frames in a row may arrive between two looks.
const NO_GAP: Duration = Duration::from_millis(200);

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// `VXMESH_SIM_SEEDS` asks for more: a tenth of its number.
fn seeds(usual: u64) -> std::ops::Range<u64> {
    0..crate::number("VXMESH_SIM_SEEDS").map_or(usual, |all| usual.max(all / 10))
}

fn both_ways(a: usize, b: usize) -> [(usize, usize); 2] {
    [(a, b), (b, a)]
}

/// Two hidden hosts with the same private address, whose frames have flowed for a while.
fn two_homes(seed: u64, public: usize, kinds: [NatKind; 2]) -> (NatWorld, usize, usize) {
    let mut world = NatWorld::new(seed, public);
    let [a, b] = kinds.map(|kind| world.add_home(kind));
    world.start_all();
    let gap = world.longest_gap(&both_ways(a, b), seconds(3));
    assert!(gap <= NO_GAP, "seed {seed}, {kinds:?}: {gap:?}");
    (world, a, b)
}

fn is_direct(world: &mut NatWorld, a: usize, b: usize) -> bool {
    both_ways(a, b).iter().all(|(of, to)| matches!(world.path(*of, *to), PeerPath::Direct(_)))
}

/// The relay of two hosts, and why the first takes it.
fn relay_of(world: &mut NatWorld, of: usize, to: usize) -> (usize, RelayReason) {
    let PeerPath::Relayed { relay, why } = world.path(of, to) else { panic!("{:?}", world.report(of, to)) };
    (world.hosts.iter().position(|host| host.identity.id() == relay).unwrap(), why)
}

fn tell(world: &mut NatWorld, from: usize, to: usize, message: &LinkMessage<'_>) {
    let mut bytes = Vec::new();
    message.write(world.hosts[to].vtep, &mut bytes);
    world.send(from, to, message_vni(), &bytes);
}

#[test]
fn all_fifteen_pairs_of_routers_talk_and_twelve_do_so_directly() {
    for seed in seeds(3) {
        let mut relayed = Vec::new();
        for kinds in (0..5).flat_map(|a| (a..5).map(move |b| [KINDS[a], KINDS[b]])) {
            let (mut world, a, b) = two_homes(seed, 2, kinds);
            if !is_direct(&mut world, a, b) {
                relayed.push(kinds);
                assert_eq!(relay_of(&mut world, b, a).1, RelayReason::SymmetricHere);
                let why = if kinds[0] == Symmetric { RelayReason::SymmetricHere } else { RelayReason::SymmetricThere };
                assert_eq!(relay_of(&mut world, a, b).1, why);
                continue;
            }
            (0..2).for_each(|relay| world.hosts[relay].stop());
            assert!(world.longest_gap(&both_ways(a, b), seconds(8)) <= NO_GAP, "seed {seed}, {kinds:?}");
        }
        assert_eq!(relayed, [[Home, Symmetric], [Careless, Symmetric], [Symmetric, Symmetric]], "seed {seed}");
    }
}

#[test]
fn two_hosts_behind_one_router_meet_in_their_lan() {
    for seed in seeds(3) {
        let mut world = NatWorld::new(seed, 1);
        let router = world.add_router(Home);
        let [a, b] = [2, 3].map(|last| world.add_hidden(router, last));
        world.start_all();
        assert_eq!(relay_of(&mut world, a, b), (0, RelayReason::Idle));
        assert!(world.longest_gap(&both_ways(a, b), seconds(2)) <= NO_GAP);
        assert_eq!(world.path(a, b), PeerPath::Direct(SocketAddr::new(world.private_address(3), PORT)));
    }
}

#[test]
fn frames_go_on_after_a_new_public_address_or_another_network() {
    // In seeds 18 and 43, the host learns of its move before the pair's relay has found it.
    for seed in seeds(12).chain([18, 43]) {
        let kinds = [[Home, Careless], [Symmetric, Home], [Symmetric, Cone], [Careless, Home]][seed as usize % 4];
        let (mut world, a, b) = two_homes(seed, 3, kinds);
        let was_direct = is_direct(&mut world, a, b);
        for step in 0..4 {
            let wait = world.dice.millis(0, 10_000);
            world.run(wait);
            let address = world.public_address();
            if step % 2 == 0 {
                world.router_of(a).readdress(address);
            } else {
                let router = world.add_router(kinds[0]);
                world.move_host(a, router, 10 + step);
            }
            // The host that has moved need not send anything itself.
            let flows: &[_] = if step < 2 { &[(b, a), (0, a), (1, a), (2, a)] } else { &[(a, b), (b, a), (a, 0)] };
            let gap = world.longest_gap(flows, seconds(8));
            assert!(gap <= RECOVERY, "seed {seed}, step {step}: {gap:?}");
            // Datagrams that the host has sent before it knew of its move take a careless router's port for 30 s.
            assert!(is_direct(&mut world, a, b) == was_direct || kinds[1] == Careless, "seed {seed}, step {step}");
            let (news, address) = (world.hosts[a].seen.clone(), world.router_of(a).address);
            assert_eq!((news.len(), news.last().unwrap().ip()), (2 + usize::from(step), address), "seed {seed}");
        }
    }
}

#[test]
fn short_lived_mappings_stay_open_without_traffic_and_over_rekeys() {
    for (seed, kinds) in (0..).zip([[Home, Careless], [Symmetric, Symmetric], [Symmetric, Cloud]]) {
        let (mut world, a, b) = two_homes(seed, 3, kinds);
        world.routers.iter_mut().for_each(|router| router.timeout = seconds(20));
        let before = (world.path(a, b), world.path(b, a));
        world.run(seconds(400));
        assert_eq!((world.path(a, b), world.path(b, a)), before);
        assert!(world.longest_gap(&[(a, b), (b, a), (0, a), (1, a), (2, a)], seconds(1)) <= NO_GAP, "{kinds:?}");
        assert!(world.report(a, b).session.unwrap().handshakes >= 4);
        assert_eq!(world.hosts[a].seen.len(), 1);
    }
}

#[test]
fn the_next_relay_takes_over() {
    for seed in seeds(6) {
        let (mut world, a, b) = two_homes(seed, 4, [Home, Symmetric]);
        for step in 0..3 {
            let (relay, _) = relay_of(&mut world, a, b);
            if step == 1 {
                // Only the other host loses it.
                let pair = (world.hosts[relay].address, world.router_of(b).address);
                world.cut.insert(pair);
            } else {
                world.hosts[relay].stop();
            }
            let gap = world.longest_gap(&both_ways(a, b), seconds(15));
            assert!(gap <= if step < 2 { RECOVERY } else { seconds(12) }, "seed {seed}, step {step}: {gap:?}");
        }
    }
}

#[test]
fn a_direct_path_that_ends_falls_back_to_the_relay_and_is_found_again() {
    for seed in seeds(3) {
        let (mut world, a, b) = two_homes(seed, 1, [Home, Home]);
        world.cut.insert((world.routers[0].address, world.routers[1].address));
        assert!(world.longest_gap(&both_ways(a, b), seconds(30)) <= RECOVERY);
        assert_eq!(relay_of(&mut world, a, b), (0, RelayReason::NoAnswer));
        world.cut.clear();
        assert!(world.longest_gap(&both_ways(a, b), seconds(60)) <= NO_GAP);
        assert!(is_direct(&mut world, a, b));
    }
}

#[test]
fn any_host_may_restart() {
    for seed in seeds(4) {
        let (mut world, a, b) = two_homes(seed, 3, [Home, Symmetric]);
        for host in 0..world.hosts.len() {
            world.start(host);
            let gap = world.longest_gap(&[(a, b), (b, a), (0, a), (1, a), (2, a), (0, b), (1, b), (2, b)], seconds(12));
            assert!(gap <= RECOVERY, "seed {seed}, host {host}: {gap:?}");
        }
        // The only public host cannot call anybody.
        let (mut world, a, _) = two_homes(seed, 1, [Home, Symmetric]);
        world.run(seconds(7));
        world.start(0);
        assert!(world.longest_gap(&[(0, a)], seconds(8)) <= seconds(4), "seed {seed}");
    }
}

#[test]
fn a_hidden_host_may_come_back_elsewhere_with_an_earlier_clock() {
    for seed in seeds(2) {
        let (mut world, a, b) = two_homes(seed, 1, [Home, Symmetric]);
        world.run(seconds(10));
        let router = world.add_router(Home);
        world.move_host(a, router, 2);
        world.hosts[a].generation = 0;
        world.start(a);
        let flows = [(0, a), (a, 0), (a, b), (b, a)];
        world.longest_gap(&flows, seconds(20));
        assert!(world.longest_gap(&flows, seconds(2)) <= NO_GAP, "seed {seed}");
    }
}

#[test]
fn gossip_takes_the_links_and_probes_have_one_size_on_both_paths() {
    for (seed, kinds) in (0..6).zip([[Home, Home], [Home, Symmetric]].into_iter().cycle()) {
        let mut world = NatWorld::new(seed, 1);
        let [a, b] = kinds.map(|kind| world.add_home(kind));
        (0..3).for_each(|host| world.start(host));
        world.send_gossip(a, 0, b"before the handshake", false);
        world.run(seconds(3));
        assert_eq!(world.hosts[0].gossip, [b"before the handshake"]);
        world.send_gossip(a, b, b"news", false);
        world.run(seconds(3));
        assert_eq!(is_direct(&mut world, a, b), kinds[1] == Home);
        world.send_gossip(a, b, &[7; 1000], true);
        world.run(seconds(1));
        assert_eq!(world.hosts[b].gossip, [&b"news"[..], &[7; 1000]]);
        assert_eq!(world.longest, 1000 + LINK_GOSSIP_OVERHEAD + relay_overhead(world.hosts[a].vtep));
    }
}

#[test]
fn a_network_without_udp_is_named() {
    let mut world = NatWorld::new(0, 1);
    let [a, b] = [TcpOnly, Home].map(|kind| world.add_home(kind));
    world.start_all();
    for (of, on, words) in
        [(a, 0, "has not answered"), (a, b, "no public member"), (0, a, "allows outbound UDP"), (b, a, "UDP")]
    {
        let report = world.report(of, on);
        assert_eq!(report.path, Some(PeerPath::Unreachable));
        assert!(report.trouble.as_ref().is_some_and(|trouble| trouble.contains(words)), "{report:?}");
    }
    assert!(world.hosts[a].seen.is_empty());
}

#[test]
fn a_relay_carries_its_limit_and_the_link_survives() {
    let (mut world, a, b) = two_homes(0, 1, [Symmetric, Symmetric]);
    world.hosts[0].budget.set_limit(400_000);
    world.hosts[b].frames.clear();
    for _ in 0..2000 {
        world.send(a, b, Vni::new(4096).unwrap(), &[0; 1000 - 73]);
        world.run(Duration::from_millis(5));
        assert_eq!(relay_of(&mut world, a, b).0, 0);
    }
    let passed = world.hosts[b].frames.len();
    assert!((480..=510).contains(&passed), "{passed} of 50 a second");
    assert!(world.hosts[0].drops["relay-limit"] > 1400);
}

#[test]
fn a_member_cannot_use_others_to_reach_what_it_likes() {
    let (mut world, a, b) = two_homes(0, 2, [Symmetric, Symmetric]);
    let vteps: Vec<_> = world.hosts.iter().map(|host| host.vtep).collect();
    let (stranger, datagram) = (world.public_address(), &[4; 40][..]);
    world.hosts.iter_mut().for_each(|host| host.drops.clear());
    for (from, by, message) in [
        (a, 0, LinkMessage::ToRelay { to: stranger, datagram }),
        (a, 0, LinkMessage::ToRelay { to: vteps[1], datagram }),
        (a, 0, LinkMessage::ToRelay { to: vteps[a], datagram }),
        (a, 0, LinkMessage::FromRelay { from: vteps[b], datagram }),
        (0, a, LinkMessage::ToRelay { to: vteps[b], datagram }),
        (b, a, LinkMessage::FromRelay { from: vteps[1], datagram }),
    ] {
        tell(&mut world, from, by, &message);
        world.run(seconds(1));
        assert_eq!(world.hosts[by].drops.remove("relay-refused"), Some(1), "{message:?}");
    }

    let special = ["127.0.0.1:53", "169.254.0.9:80", "224.0.0.1:9", "0.0.0.0:9"].map(|text| text.parse().unwrap());
    let addresses: Vec<SocketAddr> = special.into_iter().chain([SocketAddr::new(stranger, 53)]).collect();
    let offer = LinkMessage::Candidates(CandidateOffer { is_answer: false, is_symmetric: false, addresses });
    for _ in 0..100 {
        tell(&mut world, a, b, &offer);
        world.run(Duration::from_millis(10));
    }
    world.run(seconds(2));
    assert!(special.iter().all(|address| !world.destinations.contains_key(&address.ip())));
    assert_eq!(world.destinations[&stranger], 5, "one round");

    // A reply with a guessed token, from another address.
    let before = world.path(0, a);
    let mut bytes = Vec::new();
    LinkMessage::EchoReply { token: [0; 8], seen: None }.write(stranger, &mut bytes);
    world.hosts[a].send(world.now, vteps[0], message_vni(), &bytes);
    let mut reply = world.hosts[a].output.pop().unwrap().bytes;
    world.hosts[0].receive(world.now, SocketAddr::new(stranger, 53), &mut reply);
    world.hosts[0].tick(world.now);
    assert_eq!(world.path(0, a), before);
}

#[test]
fn all_talk_within_fifteen_seconds_after_random_faults() {
    for seed in seeds(10) {
        let mut world = NatWorld::new(seed, 1 + seed as usize % 4);
        let public = world.hosts.len();
        for _ in 0..3 {
            let kind = world.dice.pick(&KINDS).unwrap();
            world.add_home(kind);
        }
        world.start_all();
        let all = world.hosts.len();
        let flows: Vec<_> = (public..all).flat_map(|a| (0..a).flat_map(move |b| both_ways(a, b))).collect();
        (world.network.weather.loss, world.network.weather.duplicates) = (100, 20);
        (world.network.weather.spikes, world.network.weather.corruption) = (20, 10);
        for _ in 0..8 {
            let (host, hidden) = (world.dice.below(all), public + world.dice.below(3));
            match world.dice.below(5) {
                0 => world.hosts[host].stop(),
                1 => world.start(host),
                2 => {
                    let same = world.router_of(hidden).address;
                    world.router_of(hidden).readdress(same);
                }
                3 => {
                    let other = world.public_address();
                    world.router_of(hidden).readdress(other);
                }
                _ => {
                    let kind = world.dice.pick(&KINDS).unwrap();
                    let router = world.add_router(kind);
                    world.move_host(hidden, router, 2);
                }
            }
            let (flow, time) = (world.dice.pick(&flows).unwrap(), world.dice.millis(0, 8000));
            world.longest_gap(&[flow], time);
        }
        world.network.heal();
        for host in 0..all {
            if world.hosts[host].seal().is_none() {
                world.start(host);
            }
        }
        world.longest_gap(&flows, seconds(12));
        let gap = world.longest_gap(&flows, seconds(3));
        assert!(gap <= NO_GAP, "seed {seed}: {gap:?}");
    }
}
