//! A hidden host takes another line, and its old one goes on answering.

use super::stranger::replay;
use super::world::Captured;
use super::*;

/// Less than a peer waits without an announcement.
const ANNOUNCED_MOVE: Duration = Duration::from_secs(4);

/// How a daemon learns of its move.
#[derive(Clone, Copy, Debug)]
enum MoveNotice {
    /// Its own address changes, so it renews all sessions.
    Renewal,
    /// Only the list of its addresses changes, as with `--listen`.
    Addresses,
    /// A router further out has taken another line.
    Unnoticed,
}

fn take_line(world: &mut NatWorld, host: usize, router: usize, last: u8, notice: MoveNotice) {
    world.change_line(host, router, last);
    match notice {
        MoveNotice::Renewal => world.start(host),
        MoveNotice::Addresses => world.tell_address(host),
        MoveNotice::Unnoticed => {}
    }
}

/// Checks for longer than the interval of an idle path that all flows pass, and nothing takes the host's old line.
fn assert_followed(world: &mut NatWorld, host: usize, flows: &[(usize, usize)], case: &str) {
    world.hosts[host].second_line_datagrams = 0;
    let gap = world.longest_gap(flows, seconds(11));
    assert_eq!(world.hosts[host].second_line_datagrams, 0, "{case}: datagrams by the old line");
    assert!(gap <= NO_GAP, "{case}: {gap:?}");
}

/// Three public hosts, and a hidden one that has been running for a while.
fn servers_and_laptop(seed: u64, kind: NatKind) -> (NatWorld, usize) {
    let mut world = NatWorld::new(seed, 3);
    let laptop = world.add_home(kind);
    world.start_all();
    let wait = world.dice.millis(5000, 15_000);
    world.run(wait);
    (world, laptop)
}

#[test]
fn servers_follow_to_another_line_and_back_without_a_loss() {
    for seed in seeds(6) {
        for notice in [MoveNotice::Renewal, MoveNotice::Addresses] {
            let kind = KINDS[1 + seed as usize % 4];
            let (mut world, laptop) = servers_and_laptop(seed, kind);
            let flows = [(0, laptop), (1, laptop), (2, laptop)];
            let other_router = world.add_router(kind);

            // The last step is from Wi-Fi to a cable at the same router.
            for (router, last) in [(other_router, 3), (0, 2), (0, 4)] {
                let case = format!("seed {seed}, {notice:?}, to address {last}");
                take_line(&mut world, laptop, router, last, notice);
                let gap = world.longest_gap(&flows, ANNOUNCED_MOVE);
                // A renewal loses what is sealed for the old session.
                assert!(gap <= NO_GAP || matches!(notice, MoveNotice::Renewal), "{case}: {gap:?}");
                assert_followed(&mut world, laptop, &flows, &case);
                assert_eq!(world.hosts[laptop].seen.last().unwrap().ip(), world.routers[router].address, "{case}");
            }
        }
    }
}

#[test]
fn servers_follow_a_host_that_has_not_noticed_its_move() {
    for seed in seeds(3) {
        let (mut world, laptop) = servers_and_laptop(seed, Home);
        let router = world.add_router(Home);
        take_line(&mut world, laptop, router, 2, MoveNotice::Unnoticed);

        let flows = [(0, laptop), (1, laptop), (2, laptop)];
        assert!(world.longest_gap(&flows, seconds(13)) <= NO_GAP, "seed {seed}");
        assert_followed(&mut world, laptop, &flows, &format!("seed {seed}"));
    }
}

#[test]
fn hidden_peers_follow_on_direct_and_on_relayed_paths() {
    for seed in seeds(3) {
        for kinds in [[Home, Cloud], [Home, Cone], [Home, Home], [Symmetric, Cone], [Home, Symmetric]] {
            for notice in [MoveNotice::Renewal, MoveNotice::Addresses, MoveNotice::Unnoticed] {
                let case = format!("seed {seed}, {kinds:?}, {notice:?}");
                let (mut world, laptop, peer) = two_homes(seed, 2, kinds);
                world.longest_gap(&both_ways(laptop, peer), seconds(5));
                let was_direct = is_direct(&mut world, laptop, peer);

                let router = world.add_router(kinds[0]);
                take_line(&mut world, laptop, router, 3, notice);
                // The host that has moved need not send anything itself.
                let gap = world.longest_gap(&[(peer, laptop)], seconds(20));
                assert!(gap <= RECOVERY, "{case}: {gap:?}");
                assert_followed(&mut world, laptop, &both_ways(laptop, peer), &case);
                assert_eq!(is_direct(&mut world, laptop, peer), was_direct, "{case}");
            }
        }
    }
}

#[test]
fn a_neighbour_in_the_lan_follows_from_wifi_to_the_cable() {
    for seed in seeds(6) {
        for notice in [MoveNotice::Renewal, MoveNotice::Addresses] {
            let case = format!("seed {seed}, {notice:?}");
            let mut world = NatWorld::new(seed, 1);
            let router = world.add_router(Home);
            let [laptop, peer] = [2, 3].map(|last| world.add_hidden(router, last));
            world.start_all();
            let flows = both_ways(laptop, peer);
            world.longest_gap(&flows, seconds(8));

            take_line(&mut world, laptop, router, 4, notice);
            world.longest_gap(&flows, seconds(8));
            assert_followed(&mut world, laptop, &flows, &case);
            let cable = SocketAddr::new(world.private_address(4), PORT);
            assert_eq!(world.path(peer, laptop), PeerPath::Direct(cable), "{case}");
        }
    }
}

#[test]
fn lost_announcements_are_repeated() {
    for seed in seeds(3) {
        let (mut world, laptop) = servers_and_laptop(seed, Home);
        let router = world.add_router(Home);
        // A new line passes nothing at first, as while a switch's port is learning.
        world.cut.insert((world.routers[router].address, world.hosts[0].address));
        take_line(&mut world, laptop, router, 3, MoveNotice::Addresses);
        world.run(Duration::from_millis(400));
        world.cut.clear();

        world.run(ANNOUNCED_MOVE);
        assert_followed(&mut world, laptop, &[(0, laptop)], &format!("seed {seed}"));
    }
}

#[test]
fn a_move_is_followed_on_a_line_that_loses_and_duplicates() {
    for seed in seeds(6) {
        let (mut world, laptop, peer) = two_homes(seed, 1, [Home, Cloud]);
        let flows = [(0, laptop), (peer, laptop)];
        world.network.weather.loss = 100;
        world.network.weather.duplicates = 20;
        let router = world.add_router(Home);
        take_line(&mut world, laptop, router, 3, MoveNotice::Addresses);
        world.longest_gap(&flows, seconds(10));

        world.network.heal();
        world.longest_gap(&flows, seconds(15));
        assert_followed(&mut world, laptop, &flows, &format!("seed {seed}"));
    }
}

#[test]
fn a_stranger_who_races_and_replays_announcements_gets_no_challenge() {
    for seed in seeds(6) {
        let mut world = NatWorld::new(seed, 1);
        world.capture = Some(Vec::new());
        let [laptop, peer] = [Cone, Cloud].map(|kind| world.add_home(kind));
        world.start_all();
        let flows = [both_ways(0, laptop), both_ways(peer, laptop)].concat();
        world.longest_gap(&flows, seconds(8));

        let stranger = SocketAddr::new(world.public_address(), PORT);
        // Of a thousand datagrams, his copy arrives first for most, or for all.
        world.racer = Some((stranger, [700, 1000][seed as usize % 2]));
        let router = world.add_router(Cone);
        take_line(&mut world, laptop, router, 3, MoveNotice::Addresses);
        for _ in 0..40 {
            replay(&mut world, stranger);
            assert!(world.longest_gap(&flows, Duration::from_millis(500)) <= NO_GAP, "seed {seed}");
        }
        assert!(!world.destinations.contains_key(&stranger.ip()), "seed {seed}: the stranger got a datagram");

        // He has only delayed the move.
        world.racer = None;
        world.longest_gap(&flows, seconds(12));
        assert_followed(&mut world, laptop, &flows, &format!("seed {seed}"));
    }
}

/// The originals never arrive, so no copy is a duplicate.
#[test]
fn announcements_that_were_lost_are_of_no_use_to_a_stranger() {
    for seed in seeds(3) {
        let (mut world, laptop) = servers_and_laptop(seed, Home);
        let server = world.hosts[0].vtep;
        let stranger = SocketAddr::new(world.public_address(), PORT);
        // An echo with the flag of a move, and its token.
        let announcement = [6, 2, 1, 1, 1, 1, 1, 1, 1, 1];

        for _ in 0..40 {
            world.hosts[laptop].send(world.now, server, message_vni(), &announcement);
            let lost = world.hosts[laptop].output.pop().unwrap();
            world.inject(Captured { from: stranger, to: lost.to, bytes: lost.bytes });
            world.run(Duration::from_millis(300));
        }
        assert!(!world.destinations.contains_key(&stranger.ip()), "seed {seed}: the stranger got a datagram");
    }
}
