//! A host with three workers, beside a host of the last release.

use std::net::UdpSocket;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};

use crate::{host_of, released};
use support::cluster::{Container, container, wait_agreement};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{wait_members, wait_network};
use support::numbered::Numbered;
use support::transfer::Transfer;
use support::{CONVERGENCE_WAIT, SHORT_WAIT, holds_within, holds_within_no_backoff, wait_until};

/// Numbered datagrams from the first container of each host to all four of the other.
fn numbered([ours, theirs]: &[[Container; 4]; 2], patience: Duration) -> [Numbered; 2] {
    let socket = |at: &Container| at.ns.enter(|| UdpSocket::bind((at.ip, 0)).unwrap());
    [(ours, theirs), (theirs, ours)]
        .map(|(from, to)| Numbered::start(socket(&from[0]), to.iter().map(socket).collect(), patience))
}

fn wait_more(datagrams: &[Numbered]) {
    for numbered in datagrams {
        let before = numbered.arrived();
        assert!(holds_within(CONVERGENCE_WAIT, || numbered.arrived() > before + 1000), "no datagrams arrive");
    }
}

/// Stops a daemon for a moment, until groups have moved. A worker that is stopped in a turn counts as held up.
fn move_groups(host: &Host) {
    let moved = || host.status().counters["groups_moved"];
    let before = moved();
    let have_moved = holds_within_no_backoff(CONVERGENCE_WAIT, || {
        kill(host.pid(), Signal::SIGSTOP).unwrap();
        std::thread::sleep(Duration::from_millis(15));
        kill(host.pid(), Signal::SIGCONT).unwrap();
        moved() > before
    });
    assert!(have_moved, "no group has moved");
}

fn flows_keep_their_order(released: &Path, options: &str) {
    let fabric = Fabric::new();
    let ours = Host::start(fabric.plug(1), Fabric::vtep(1), &["--workers", "3"]);
    let mut hosts = [ours, host_of(released, &fabric, 2)];
    hosts[0].join(&hosts[1]);
    wait_members(&hosts.each_ref());
    hosts[0].ok(&format!("network create red --subnet 10.1.0.0/24 {options}"));
    wait_network("red", &hosts.each_ref());
    let containers = hosts.each_ref().map(|host| [(); 4].map(|()| container(host, "red", "")));
    wait_agreement(&hosts.each_ref());
    let [near, far] = containers.each_ref().map(|of_host| &of_host[0]);
    near.ns.ping(far.ip);
    // While ARP is under way, a container's kernel changes the order.
    for (from, others) in [(near, &containers[1]), (far, &containers[0])] {
        for to in others {
            from.ns.ip(&format!("neigh replace {} lladdr {} dev eth0", to.ip, to.endpoint.mac));
        }
    }

    let datagrams = numbered(&containers, SHORT_WAIT);
    wait_more(&datagrams);
    move_groups(&hosts[0]);
    wait_more(&datagrams);
    assert_eq!(datagrams.map(Numbered::finish), [0, 0], "lost: {:?}", hosts.each_ref().map(|h| h.status().drops));

    // Datagrams to a host without a daemon are lost. Beside a stream, the unoptimized release may also take a container
    // for a slow one, and loses frames while it opens the TAP anew. All other datagrams keep their order.
    let streams = [(near, far), (far, near)].map(|(a, b)| Transfer::start(&a.ns, &b.ns, b.ip, 100 << 20));
    let datagrams = numbered(&containers, Duration::from_millis(200));
    move_groups(&hosts[0]);
    for host in &mut hosts {
        wait_more(&datagrams);
        assert!(host.terminate().success());
        host.restart();
    }
    wait_more(&datagrams);
    let lost = datagrams.map(Numbered::finish);
    println!("lost while a daemon was away: {lost:?}");
    wait_until("the workers are shown", || hosts[0].ok("status --all").contains("% busy"));
    streams.into_iter().for_each(Transfer::finish);
}

#[test]
fn plain_flows_keep_their_order_while_groups_move_and_hosts_restart() {
    flows_keep_their_order(&released!(), "");
}

#[test]
fn encrypted_flows_keep_their_order_while_groups_move_and_hosts_restart() {
    flows_keep_their_order(&released!(), "--opt encrypted");
}
