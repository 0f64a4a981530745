//! A stranger without keys, who reads all datagrams and sends copies of them. He cannot drop any.

use vxmesh::wire::sealed::DATA;

use super::world::Captured;
use super::*;

const STEP: Duration = Duration::from_millis(200);

/// Two public hosts, and two hidden ones whose routers let anybody in. Each has restarted once, so the capture has
/// initiations that their receivers cannot tell from new ones.
fn watched_cluster(seed: u64) -> NatWorld {
    let mut world = NatWorld::new(seed, 2);
    world.capture = Some(Vec::new());
    let [a, b] = [Cloud, Cone].map(|kind| world.add_home(kind));
    world.start_all();
    for host in 0..world.hosts.len() {
        world.start(host);
        world.longest_gap(&both_ways(a, b), seconds(8));
    }
    assert!(is_direct(&mut world, a, b), "seed {seed}");
    world
}

/// Replays or reflects a captured datagram, or sends it to a third host. Every other one is a handshake.
pub(super) fn replay(world: &mut NatWorld, stranger: SocketAddr) {
    let capture = world.capture.as_ref().unwrap();
    let (at, other) = (world.dice.below(capture.len()), &capture[world.dice.below(capture.len())]);
    let wants_handshake = world.dice.chance(500);
    let mut earlier = capture[..=at].iter().rev();
    let Captured { from, to, bytes } = earlier.find(|seen| !wants_handshake || seen.bytes[0] != DATA).unwrap().clone();
    let to = world.dice.pick(&[to, to, from, other.to]).unwrap();
    let from = world.dice.pick(&[stranger, stranger, from, other.from]).unwrap();
    world.inject(Captured { from, to, bytes });
}

#[test]
fn a_stranger_who_replays_reflects_and_races_moves_no_path_and_gets_no_answer() {
    for seed in seeds(3) {
        let mut world = watched_cluster(seed);
        let stranger = SocketAddr::new(world.public_address(), PORT);
        // Of a thousand datagrams, his copy arrives first for none, for some, or for all.
        world.racer = Some((stranger, [0, 300, 1000][seed as usize % 3]));
        let flows = [both_ways(0, 1), both_ways(0, 2), both_ways(2, 3)].concat();
        // Until all sessions have been renewed.
        let end = world.now + seconds(140);
        while world.now < end {
            (0..4).for_each(|_| replay(&mut world, stranger));
            assert!(world.longest_gap(&flows, STEP) < STEP, "seed {seed}: frames are lost");
            assert!(!world.destinations.contains_key(&stranger.ip()), "seed {seed}: the stranger got a datagram");
        }
        assert!(is_direct(&mut world, 2, 3), "seed {seed}");
        for (of, on) in flows {
            let report = world.report(of, on);
            assert!(report.session.is_some_and(|session| session.handshake < seconds(140)), "seed {seed}: {report:?}");
        }
        assert!(world.hosts.iter().flat_map(|host| &host.seen).all(|seen| *seen != stranger), "seed {seed}");
    }
}

/// The member that answers is honest here. One that forges its source looks the same.
#[test]
fn the_source_of_a_response_to_a_restarted_host_gets_no_frame() {
    for (seed, restarted, peer) in [(0, 0, 1), (1, 2, 0)] {
        let mut world = watched_cluster(seed);
        let stranger = SocketAddr::new(world.public_address(), PORT);
        world.racer = Some((stranger, 1000));
        world.start(restarted);
        world.run(seconds(1));
        assert!(world.longest_gap(&[(restarted, peer)], seconds(2)) <= NO_GAP, "seed {seed}");
    }
}
