//! A host of the last release accepts TCP segments with partial checksums.

use vxmesh_controlplane::node::TapKind;

use crate::released;
use support::faulty_cable::FaultyCable;
use support::host::Host;
use support::lab::{Family, Pair, wait_members};
use support::netns::Netns;
use support::transfer::transfer;
use support::wait_until;

#[test]
fn a_released_host_gets_partial_checksums() {
    let program = released!();
    let (cable, a, b) = FaultyCable::underlay(TapKind::Plain);
    let a = Host::start(a, Family::V4.vtep(1), &[]);
    let pair = Pair { a, b: Host::start_program(&program, b, Family::V4.vtep(2), &[], None) };
    pair.a.join(&pair.b);
    wait_members(&[&pair.a, &pair.b]);
    pair.create("red", 7, "--subnet 10.1.0.0/24");
    let [web, db] = ["web", "db"].map(Netns::new);
    pair.on_a("red", &web, "");
    let address = pair.on_b("red", &db, "").addresses[0].addr();

    wait_until("segments have partial checksums", || {
        transfer(&web, &db, address, 1 << 20);
        cable.partial_checksums() > 500
    });
}
