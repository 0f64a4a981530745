//! Containers of several hosts share ports, names and services at random. Then one host dies or stalls.
//!
//! [`guarantees`] checks docs/reference/host-failures.md with packets, and [`restarts`] adds restarted daemons and
//! replaced containers. The tests in this file read the tables:
//!
//! 1. 12 s after a host's death, nothing leads to it if a replica could answer.
//! 2. All that is shared moves in one step, so nothing is slower than a service's backend.
//! 3. During a stall below 10 s, no client is refused. Afterwards, all is as before.
//! 4. A host behind a loss of 10 to 30 % never counts as down, so it keeps its ports and names.
//! 5. A loss of 85 % is not taken for a series of stalls, which UDP sessions would wait out for good.

mod clients;
mod guarantees;
pub(crate) mod lab;
mod restarts;

use std::collections::BTreeMap;
use std::time::Duration;

use support::sim::world::World;

use lab::{Destinations, HOSTS, Offer, SharedOffersLab, others_than};

const FAILOVER_SECONDS: u64 = 12;
/// Longer than clients wait for a host without a replica.
const WATCHED_SECONDS: u64 = 40;

/// `VXMESH_SIM_SEEDS` runs more seeds, and `VXMESH_SIM_SEED` is the first of them.
fn seeds() -> impl Iterator<Item = u64> {
    let first = crate::number("VXMESH_SIM_SEED").unwrap_or(0);
    first..first + crate::number("VXMESH_SIM_SEEDS").unwrap_or(8)
}

#[test]
fn nothing_leads_to_a_dead_host_if_a_replica_could_answer() {
    for seed in seeds() {
        let mut lab = SharedOffersLab::new(seed);
        let dead = seed as usize % HOSTS;
        let mut must_move: BTreeMap<usize, Destinations> = BTreeMap::new();
        for client in others_than(dead) {
            let mut before = lab.destinations(client);
            before.retain(|offer, servers| {
                servers.iter().any(|it| it.host == dead && lab.replicas(offer, it.network).len() > 1)
            });
            must_move.insert(client, before);
        }

        lab.world.kill(dead);
        lab.cut_off(dead);

        for second in 1..=WATCHED_SECONDS {
            lab.run_a_second();
            for (client, offers) in &must_move {
                let now = lab.destinations(*client);
                let has_moved =
                    |offer: &Offer| now.get(offer).is_some_and(|servers| servers.iter().all(|it| it.host != dead));
                let stuck: Vec<&Offer> = offers.keys().filter(|offer| !has_moved(offer)).collect();
                let is_unnoticed = second < FAILOVER_SECONDS && stuck.len() == offers.len();
                assert!(stuck.is_empty() || is_unnoticed, "seed {seed}, host {client}, after {second} s: {stuck:?}");
            }
        }
    }
}

#[test]
fn a_short_stall_refuses_no_client_of_a_port_or_a_name() {
    for seed in seeds() {
        let mut lab = SharedOffersLab::new(seed);
        let before: Vec<Destinations> = (0..HOSTS).map(|client| lab.destinations(client)).collect();

        lab.cut_off(seed as usize % HOSTS);
        for second in 1..=WATCHED_SECONDS {
            lab.run_a_second();
            if second == 9 {
                lab.world.network.heal();
            }
            for (client, before) in before.iter().enumerate() {
                assert!(lab.destinations(client).keys().eq(before.keys()), "seed {seed}, host {client}, {second} s");
            }
        }

        assert_eq!(Vec::from_iter((0..HOSTS).map(|client| lab.destinations(client))), before, "seed {seed}");
    }
}

#[test]
fn a_lossy_host_never_counts_as_down() {
    for seed in seeds() {
        let mut lab = SharedOffersLab::new(seed);
        let lossy = seed as usize % HOSTS;
        let id = lab.world.hosts[lossy].id();
        let permille = 100 + lab.world.dice.below(200) as u32;

        lab.world.network.lossy = others_than(lossy).map(|other| ((other, lossy), permille)).collect();
        for second in 1..=WATCHED_SECONDS {
            lab.run_a_second();
            for client in others_than(lossy) {
                let now = lab.world.hosts[client].clock(lab.world.now);
                let state = lab.node(client).peer_state(now, &id);
                assert!(!state.is_down(), "seed {seed}, host {client}, after {second} s: {state:?}");
            }
        }
    }
}

#[test]
fn heavy_loss_is_not_taken_for_stalls() {
    let mut states = Vec::new();
    for seed in seeds() {
        let mut lab = SharedOffersLab::new(seed);
        let lossy = seed as usize % HOSTS;
        let id = lab.world.hosts[lossy].id();

        lab.world.network.lossy = others_than(lossy).map(|other| ((other, lossy), 850)).collect();
        (0..20).for_each(|_| lab.run_a_second());
        for _ in 0..WATCHED_SECONDS {
            lab.run_a_second();
            for client in others_than(lossy) {
                let now = lab.world.hosts[client].clock(lab.world.now);
                states.push(lab.node(client).peer_state(now, &id));
            }
        }
    }

    let down = states.iter().filter(|state| state.is_down()).count();
    let failed = states.iter().filter(|state| state.has_failed()).count();
    assert!(2 * failed > down, "down for {down} s in all, but failed for only {failed} s");
}

#[test]
fn a_host_that_comes_back_has_no_healthy_one_declared_dead() {
    for seed in seeds() {
        let mut lab = SharedOffersLab::new(seed);
        let away = seed as usize % HOSTS;

        // The host takes the others for dead one by one, so each length leaves it with other news to tell.
        for seconds in (2..30).step_by(3) {
            lab.cut_off(away);
            (0..seconds).for_each(|_| lab.run_a_second());
            lab.world.network.heal();

            // A false death may be refuted within a round trip, so the steps are shorter than that.
            let healthy = Vec::from_iter(others_than(away).map(|host| lab.world.hosts[host].id()));
            let sees_a_death = |world: &World| {
                let mut machines = others_than(away).map(|host| world.hosts[host].machine().unwrap());
                machines.any(|machine| healthy.iter().any(|id| machine.down_since(id).is_some()))
            };
            let seen = lab.world.until(Duration::from_micros(250), Duration::from_secs(5), sees_a_death);
            assert_eq!(seen, None, "seed {seed}, after an outage of {seconds} s");
            (0..15).for_each(|_| lab.run_a_second());
        }
    }
}
