//! All hosts attach their first container in the same moment, while the founder still owns all addresses.

use std::collections::BTreeSet;
use std::time::Duration;

use support::sim::scenario::{state, storm};
use support::sim::work::Command;
use support::sim::world::World;

/// More than the founder has ranges for.
const HOSTS: usize = 40;

#[test]
fn of_hosts_that_attach_at_once_all_succeed() {
    check(crate::number("VXMESH_SIM_NODES").map_or(HOSTS, |hosts| hosts as usize));
}

pub(crate) fn check(hosts: usize) {
    let mut world = World::new(hosts, 1);
    storm(&mut world).unwrap();
    let (step, limit) = (Duration::from_millis(100), Duration::from_secs(60));
    for subnet in ["10.1.0.0/24", "10.2.0.0/25", "10.128.0.0/16"] {
        world.command(0, Command::Create(None, subnet.parse().ok()));
        world.until(step, limit, World::agree).expect("all know the network");
        let mut networks = world.hosts[0].machine().unwrap().networks();
        let network = networks.find(|network| network.pools[0].net.to_string() == subnet).unwrap().id;
        drop(networks);
        let before = world.jobs.shares;
        (0..hosts).for_each(|host| world.command(host, Command::Attach(network, None)));
        let ended = world.until(step, limit, |world| world.jobs.is_idle() && world.agree());
        let ended = ended.unwrap_or_else(|| panic!("{subnet}: {}", state(&world)));
        println!(
            "{subnet}: {hosts} hosts have attached and agree after {ended:?} and {} requests",
            world.jobs.shares - before
        );
        assert_eq!((world.jobs.repeated, world.jobs.refused), (0, 0), "{subnet}: commands were refused");
        let endpoints = world.hosts[0].machine().unwrap().endpoints().filter(|(_, on, ..)| *on == network);
        let addresses: BTreeSet<_> = endpoints.map(|(.., body)| body.addresses[0]).collect();
        assert_eq!(addresses.len(), hosts, "{subnet}");
    }
}
