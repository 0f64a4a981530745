//! The differential test of egress and published ports: the same clients and servers run behind nftables and behind
//! vxmesh, and say what they observe. The observations must be equal, or be a row in docs/reference/kernel-nat.md.
//!
//! A situation is a function that plays both ends, and returns a few words. It never waits for a timer: that
//! something does not arrive is shown by a later marker on the same path. Most situations come from RFC 4787 (UDP),
//! RFC 5382 (TCP) and RFC 5508 (ICMP).
//!
//! | file | what is in it |
//! | --- | --- |
//! | [`lab`] | the two labs |
//! | [`scene`] | a situation's addresses and ports in one lab |
//! | [`sockets`] | what the ends do and see |
//! | [`manual`] | the manual's table, and the comparison |
//! | [`tcp`], [`udp`], [`icmp`] | the situations |

mod icmp;
mod lab;
mod manual;
mod scene;
mod sockets;
mod tcp;
mod udp;

use std::thread::{Builder, scope};

use lab::{NatKind, NatLab};
use manual::Comparison;
use scene::{Scene, Situation, Variant};

use support::{root, tool};

#[test]
fn programs_observe_only_the_differences_that_the_manual_lists() {
    need!(root().and(tool("nft")).and(tool("ss")));
    let situations = [tcp::SITUATIONS, udp::SITUATIONS, icmp::SITUATIONS].concat();
    let runs = situations
        .iter()
        .zip(0..)
        .flat_map(|(situation, number)| situation.variants().map(move |variant| (situation, number, variant)));
    let mut runs: Vec<Run<'_>> = runs.collect();
    runs.sort_by_key(|(situation, ..)| situation.is_alone);
    let [kernel, vxmesh] = scope(|scope| {
        let (runs, ports) = (&runs, situations.len() as u16);
        let labs = [NatKind::Kernel, NatKind::Vxmesh].map(|kind| scope.spawn(move || observe(kind, ports, runs)));
        labs.map(|lab| lab.join().unwrap())
    });
    let compared = runs.iter().zip(kernel).zip(vxmesh).map(|(((situation, _, variant), kernel), vxmesh)| {
        println!("{} ({variant}): {kernel:?}, {vxmesh:?}", situation.name);
        Comparison { situation: situation.name, variant: *variant, kernel, vxmesh }
    });
    let faults =
        manual::faults(include_str!("../../../../docs/reference/kernel-nat.md"), &compared.collect::<Vec<_>>());
    assert!(faults.is_empty(), "docs/reference/kernel-nat.md does not tell the truth:\n{}", faults.join("\n"));
}

/// A situation, its number, and where it is played.
type Run<'a> = (&'a Situation, u16, Variant);

/// Plays all runs in a new lab. `None` for one that has panicked.
fn observe(kind: NatKind, ports: u16, runs: &[Run<'_>]) -> Vec<Option<String>> {
    let lab = &NatLab::new(kind, ports);
    let play_together = |runs: &[Run<'_>]| {
        scope(|scope| {
            let playing = runs.iter().map(|&(situation, number, variant)| {
                let thread = Builder::new().name(format!("{kind:?}: {} ({variant})", situation.name));
                thread.spawn_scoped(scope, move || (situation.play)(&Scene::new(lab, variant, number))).unwrap()
            });
            let playing: Vec<_> = playing.collect();
            playing.into_iter().map(|run| run.join().ok()).collect::<Vec<_>>()
        })
    };
    runs.chunk_by(|a, b| !a.0.is_alone && !b.0.is_alone).flat_map(play_together).collect()
}
