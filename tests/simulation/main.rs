//! Runs the cluster's production core in a simulated world with random work and random faults, and
//! checks what must always hold. A failed seed prints the command that repeats exactly the same
//! run.

#![allow(clippy::unwrap_used)] // a helper's failed unwrap fails the test, as it should

mod attach_at_once;
mod databases;
mod failover;
mod hidden_copies;
mod idle;
mod nat;
mod newcomer;
mod partial;
mod paths;
mod rules;
mod uneven_loss;
mod upgrade;

use std::env;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use support::sim;
use support::sim::measure::{Figures, measure, seconds};
use support::sim::scale::{ScaleFigures, measure_scale};
use support::sim::scenario::{self, Size};

/// Without optimization, signatures take most of the time.
const SEEDS: u64 = if cfg!(debug_assertions) { 10 } else { 60 };

fn number(variable: &str) -> Option<u64> {
    let text = env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text} is no number")))
}

fn trouble(hosts: usize, seconds: u64, rounds: usize) -> Size {
    Size { hosts, trouble: Duration::from_secs(seconds), rounds }
}

/// Returns the size from `VXMESH_SIM_NODES`, or the seed's default size.
fn size_of(seed: u64) -> Size {
    match number("VXMESH_SIM_NODES") {
        Some(hosts) => trouble(hosts as usize, 20, 1),
        None => Size::small(seed),
    }
}

/// Runs seeds in parallel, and reports all failed ones together.
fn all(seeds: impl Iterator<Item = u64>, size: impl Fn(u64) -> Size + Sync) {
    let seeds: Vec<u64> = seeds.collect();
    let (next, failed) = (AtomicU64::new(0), Mutex::new(Vec::new()));
    let workers = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                    if let Err(why) = scenario::run(*seed, size(*seed)) {
                        let nodes = match size(*seed).rounds {
                            1 => format!("VXMESH_SIM_NODES={} ", size(*seed).hosts),
                            _ => String::new(),
                        };
                        let what = format!(
                            "seed {seed}: {why}\nagain: {nodes}VXMESH_SIM_SEED={seed} tests/run --release --test \
                             simulation replay"
                        );
                        println!("{what}"); // a long run shows its failures at once with --nocapture
                        failed.lock().unwrap().push(what);
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{} of {} failed\n{}", failed.len(), seeds.len(), failed.join("\n"));
}

/// `VXMESH_SIM_SEEDS=5000` runs more seeds, and `VXMESH_SIM_SEED` is the first of them.
#[test]
fn small_clusters_stay_whole_whatever_happens() {
    let first = number("VXMESH_SIM_SEED").unwrap_or(0);
    all(first..first + number("VXMESH_SIM_SEEDS").unwrap_or(SEEDS), Size::small);
}

#[test]
fn large_clusters_stay_whole_whatever_happens() {
    all(0..2, |_| trouble(32, 20, 1));
}

/// Runs the seed of `VXMESH_SIM_SEED`, or a default seed, twice. Both runs must be equal, byte by
/// byte.
#[test]
fn replay() {
    let seed = number("VXMESH_SIM_SEED").unwrap_or(7);
    let first = scenario::run(seed, size_of(seed));
    println!("seed {seed}: {first:#?}");
    assert_eq!(first, scenario::run(seed, size_of(seed)));
    first.unwrap();
}

#[test]
fn other_seeds_make_other_runs() {
    let traces: Vec<u64> = (1..4).map(|seed| scenario::run(seed, trouble(3, 5, 1)).unwrap().trace).collect();
    assert!(traces[0] != traces[1] && traces[1] != traces[2]);
}

#[test]
fn hosts_of_one_configuration_become_exactly_one_cluster() {
    for seed in 0..number("VXMESH_SIM_SEEDS").unwrap_or(SEEDS) {
        let hosts = 2 + seed as usize % 8;
        let founded = sim::fleet::founding(seed, hosts);
        founded.unwrap_or_else(|why| panic!("seed {seed}, {hosts} hosts: {why}"));
    }
}

/// The first eight seeds have each combination of lists and of hosts that are installed anew.
#[test]
fn hosts_with_one_token_end_in_one_cluster_or_each_says_that_they_have_not() {
    let run = |seed| sim::reinstalls::run(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    let splits: Vec<bool> = (0..number("VXMESH_SIM_SEEDS").unwrap_or(SEEDS.min(16))).map(run).collect();
    assert!(splits.contains(&true) && splits.contains(&false), "{splits:?}");
}

/// The first eight seeds have each combination of servers, `--intermittent` and direct paths.
#[test]
fn the_advice_of_status_heals_a_server_a_home_and_a_laptop() {
    let first = number("VXMESH_SIM_SEED").unwrap_or(0);
    for seed in first..first + number("VXMESH_SIM_SEEDS").unwrap_or(SEEDS.min(16)) {
        sim::household::run(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

#[test]
fn hidden_hosts_without_a_relay_make_one_recovery() {
    sim::household::recovery_without_a_relay(1).unwrap();
}

#[test]
fn hosts_that_leave_beside_a_dead_one_take_no_address_along() {
    for seed in 0..if cfg!(debug_assertions) { 1 } else { 3 } {
        sim::churn::departures_beside_a_dead_host(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

/// `examples/simulate` runs thousands of replacements.
#[test]
fn a_fleet_whose_hosts_are_replaced_costs_no_more_with_time() {
    let costs = sim::churn::replacements(1, 8, &[50, 110]).unwrap();
    println!("{costs:#?}");
    costs[1].check_against(&costs[0]).unwrap();
}

#[test]
fn no_healthy_node_is_declared_dead_beside_a_slow_one() {
    for seed in 0..if cfg!(debug_assertions) { 1 } else { 5 } {
        scenario::slow_member(seed, 32, Duration::from_secs(120)).unwrap();
    }
}

#[test]
fn copies_of_a_disk_become_different_nodes() {
    for seed in 0..number("VXMESH_SIM_SEEDS").unwrap_or(SEEDS / 2) {
        scenario::copies(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

#[test]
fn the_level_follows_an_upgrade_host_by_host_and_the_way_back() {
    for seed in 0..if cfg!(debug_assertions) { 5 } else { 40 } {
        upgrade::host_by_host(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

#[test]
fn a_stopped_cluster_of_an_unsupported_release_comes_up_whole() {
    for seed in 0..if cfg!(debug_assertions) { 2 } else { 20 } {
        upgrade::all_stopped(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

#[test]
fn live_endpoints_stay_and_deleted_ones_stay_away_after_many_deletions() {
    let (seeds, deletions) = if cfg!(debug_assertions) { (2, 40) } else { (4, 450) };
    for seed in 0..number("VXMESH_SIM_SEEDS").map_or(seeds, |all| all / 10) {
        sim::deletions::many_deletions(seed, deletions).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
}

/// `simulate --scale 1000` is the same at its full size.
#[test]
fn a_cluster_with_many_endpoints_converges_at_a_bounded_cost() {
    let hosts = number("VXMESH_SIM_NODES").map_or(if cfg!(debug_assertions) { 30 } else { 60 }, |n| n as usize);
    let figures = measure_scale(hosts, 20, 1).unwrap();
    let row = figures.row();
    println!("{}{row}", ScaleFigures::HEAD);
    assert!(seconds(&figures.spread, 99) <= 1.0, "{row}");
    assert!(figures.idle.sync < 200 && figures.busy.sync < 2000, "{row}");
    assert!(figures.catch_up < figures.entries / 4, "{row}");
    // About eight members send a new one their first megabyte at once. Then one goes on, with keys and entries.
    assert!(figures.first_sync < 12_000_000 + 3 * figures.entries, "{row}");
}

#[test]
fn news_and_deaths_are_known_in_time() {
    check_times(if cfg!(debug_assertions) { 10 } else { 32 }, 16);
}

fn check_times(hosts: usize, samples: usize) {
    let figures = measure(hosts, 1, samples).unwrap();
    print!("{}{}", Figures::HEAD, figures.row());
    assert!(seconds(&figures.known, 50) <= 1.0, "{}", figures.row());
    assert!(seconds(&figures.known, 99) <= 2.0, "{}", figures.row());
    // The time until somebody probes a given node has a long tail. One or two of a hundred deaths
    // are known to all other nodes only after 5 s.
    assert!(seconds(&figures.first, 99) <= 5.0, "{}", figures.row());
    assert!(seconds(&figures.all, 90) <= 5.0, "{}", figures.row());
    assert!(seconds(&figures.healed, 99) <= 30.0, "{}", figures.row());
}

/// Each of these takes a minute or two of CPU time.
mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_hundred_hosts_stay_whole_whatever_happens() {
        all(0..1, |_| trouble(100, 20, 1));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn news_and_deaths_are_known_in_time_among_a_hundred_hosts() {
        // With fewer samples, the p99 would be the worst one.
        check_times(100, 101);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn of_a_hundred_hosts_that_attach_at_once_all_succeed() {
        attach_at_once::check(100);
    }
}
