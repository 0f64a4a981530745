//! A host in a cluster of two, whose other member is hostile.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::core::cluster::entry::{Body, Key, Member, Node, Secret, Version};
use crate::core::cluster::machine::{Machine, Origin, Start};
use crate::core::cluster::secret::identity::Identity;
use crate::core::cluster::voting::{Ballot, Change, Decision, Reason};
use crate::core::node::Host;
use crate::core::tables::{Tables, Underlay};

/// The cluster's key.
pub const KEY: [u8; 32] = [42; 32];

/// The host, and the other member's identity.
pub fn cluster() -> (Host, Identity) {
    let (me, peer) = (Identity::from_seed(&[1; 32]), Identity::from_seed(&[2; 32]));
    let underlay = Underlay { vtep: [192, 0, 2, 1].into(), mtu: 1500 };
    let mut host = Host::new(machine(me, &peer), Tables::new(7, underlay), BTreeMap::new());
    host.follow_all(Duration::ZERO);
    (host, peer)
}

/// Lets the host do what follows from the content.
pub fn go_on(host: &mut Host) {
    let now = Duration::from_secs(2);
    host.machine.tick(now);
    while host.machine.output().is_some() {}
    host.follow(now);
    host.show_nodes(now);
    host.tables.plan();
    host.tables.zones();
}

fn machine(me: Identity, peer: &Identity) -> Machine {
    let admit = |who: &Identity| {
        let member = Member { exchange: who.exchange_public() };
        me.sign_entry(Key::Member(who.id()), Version(1), Some(Body::Member(member)))
    };
    let ballot = Ballot { round: 0, by: me.id(), nonce: 0 };
    let voters = [me.id(), peer.id()].into();
    let change = Change { removed: [].into(), reason: Reason::Command, successor: me.id(), voters };
    let first = Body::Decision(Decision { ballot, change, votes: [].into() });
    let entries = vec![
        me.sign_entry(Key::Decision(0), Version(1), Some(first)),
        admit(&me),
        admit(peer),
        me.sign_entry(Key::Secret(1), Version(2), Some(Body::Secret(Secret(KEY)))),
        peer.sign_entry(Key::Node(peer.id()), Version(2), Some(Body::Node(node("b", 2)))),
    ];
    let start = Start { identity: me, origin: Origin::Made, node: node("a", 1), generation: 1, entries };
    Machine::new(Duration::ZERO, start, [3; 32], [4; 16])
}

fn node(name: &str, last: u8) -> Node {
    let ip = [192, 0, 2, last].into();
    Node {
        name: name.to_owned(),
        vtep: ip,
        control: (ip, 7946).into(),
        mtu: 1500,
        program: "0.2.0".to_owned(),
        floor: Version::default(),
        exchange: [0; 32],
        start: 0,
        leaving: false,
        settled: 0,
        vote: None,
        vouches: Default::default(),
    }
}
