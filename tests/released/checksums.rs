//! Only nodes that have announced it get TCP segments with partial checksums.

use vxmesh_controlplane::node::TapKind;
use vxmesh_datapath::core::release::Release;

use crate::{for_each_release, released};
use support::faulty_cable::FaultyCable;
use support::host::{Host, binary};
use support::lab::{Family, Pair, wait_members};
use support::netns::Netns;
use support::transfer::transfer;
use support::wait_until;

fn checksums_are_complete_until_the_receiver_is_upgraded(version: &str) {
    let program = released!(version);
    let (cable, a, b) = FaultyCable::underlay(TapKind::Plain);
    let a = Host::start(a, Family::V4.vtep(1), &[]);
    let mut pair = Pair { a, b: Host::start_program(&program, b, Family::V4.vtep(2), &[], None) };
    pair.a.join(&pair.b);
    wait_members(&[&pair.a, &pair.b]);
    pair.create("red", 7, "--subnet 10.1.0.0/24");
    let [web, db] = ["web", "db"].map(Netns::new);
    pair.on_a("red", &web, "");
    let address = pair.on_b("red", &db, "").addresses[0].addr();
    // A host of 0.3 or later needs no upgrade.
    if Release::of(version) < Release::of("0.3") {
        transfer(&web, &db, address, 1 << 20);
        assert_eq!(cable.partial_checksums(), 0);
        pair.b.terminate();
        pair.b.program = binary().into();
        pair.b.restart();
    }
    wait_until("segments have partial checksums", || {
        transfer(&web, &db, address, 1 << 20);
        cable.partial_checksums() > 500
    });
}

for_each_release!(checksums_are_complete_until_the_receiver_is_upgraded);
