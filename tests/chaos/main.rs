//! A model test on real daemons: seeded operations on three hosts, and after each one probes of every path.
//!
//! Each host has IP forwarding enabled and a masquerading bridge, like Docker's. A separate LAN host has routes to the
//! containers' addresses through these hosts. The test covers plain, encrypted, IPv4-only and internal networks.
//!
//! - Traits of `support::profile`: about five per host.
//! - Operations: attach, detach; create, update and remove a service; publish and close a port; add a subnet; deny a
//!   container a protocol, and remove that rule; change a host's address.
//! - Restarts, with 1 or 3 workers afterwards: clean, `kill -9`, after a failed start, after a killed start.
//! - Faults lasting several steps: a stopped daemon, an isolated host, the data port closed in one direction, the
//!   control port closed entirely or only for TCP, 5 to 50 % loss on the data port in one direction.
//! - Stalls, which must not break traffic: during a fault, syncs hang on one host, or a mock of dockerd stops
//!   answering.
//! - Clients: containers, processes on the hosts, containers on the bridges, the LAN host.
//! - Destinations: containers, virtual IPs, published ports of each host, hosts, the LAN host.
//!
//! After each step, the test probes one network path of each kind, with TCP and UDP, over IPv4 and IPv6. It also keeps
//! about a hundred long-lived connections open. On half of them, the server sends first. The test checks that:
//!
//! - **Blocked paths stay blocked.** Nothing ever passes between networks, or from the LAN or a bridge into a network.
//!   Removed ports and addresses close.
//! - **Open paths work, or `status` reports a problem.** A path may be broken only if the test injected a fault there,
//!   and the host at one end reports a problem with the host at the other. A service must use its reachable backends.
//! - **A UDP session keeps its backend** across any outage or restart of up to 6 s. Every seed begins with such an
//!   outage.
//! - **`explain` agrees with the probes.** It runs for each probed path that starts at a container or ends at a
//!   published port. Runs with fixed seeds check only some of these paths. `explain` may answer `untried` only during a
//!   fault, or when a UDP probe gets no reply. If `explain` reports an open path as closed, the test retries, because a
//!   busy machine can cause timeouts.
//! - **`status`, `node ls`, `service ls` and `explain` agree** on each path between hosts, once that path has settled.
//! - **`status --cluster` on any host shows every persistent problem** of the reachable hosts, and lists the
//!   unreachable ones.
//! - Without a fault, all hosts have the same tables, and `status` reports only stalls, full disks and services without
//!   containers.
//!
//! Failed checks are retried, and a step fails after a minute without progress. The test therefore finds paths that
//! stay broken, not the loss of single packets.
//!
//! `tests/run --release --test chaos` runs fixed seeds, in under a minute. With `-- --ignored --nocapture long::`, it
//! runs new seeds of 40 steps, for half an hour or `VXMESH_CHAOS_SECONDS`.
//!
//! A failure prints the daemons' logs, the hosts' traits, the steps, and the differences from the model. It also prints
//! a command that reproduces the failure with `VXMESH_CHAOS_SEED` and `VXMESH_CHAOS_STEPS`. A seed fixes the traits and
//! the steps, but not the daemons' timing.
//!
//! | file | what it has |
//! | --- | --- |
//! | [`model`] | what exists, and what follows from it for each path |
//! | [`operations`] | the steps that a seed stands for, and their effect on the model |
//! | [`keys`] | the settings that change at a restart |
//! | [`lab`] | the namespaces and daemons, and the steps' effect on them |
//! | [`sockets`] | clients and echo servers |
//! | [`probes`] | new connections after a step |
//! | [`lasting`] | connections that stay open over steps |
//! | [`explain`] | what `vxmesh explain` says of the probed paths |
//! | [`agreement`] | what all commands say of the paths between hosts |
//! | [`status`] | the problems of `status`, and what they excuse |
//! | [`cluster_status`] | what each host says of the problems of all |
//! | [`run`] | one seed from its first step to its report |
//! | [`rules`] | a second model: which rules a container obeys |

#![allow(clippy::unwrap_used, reason = "what a test cannot have it should stop at")]

#[macro_use]
extern crate support;

mod agreement;
mod cluster_status;
mod deadline;
mod dice;
mod explain;
mod keys;
mod lab;
mod lasting;
mod model;
mod operations;
mod probes;
mod rules;
mod run;
mod sockets;
mod status;

use std::collections::HashSet;
use std::mem::discriminant;

use explain::ExplainedPaths;
use model::{DISK_HOST, ENGINE_HOST, InjectedFault, Stall};
use operations::{ChaosOperation, ChaosScript};

support::ignore_without_root!();

const FIXED_SEEDS: [u64; 3] = [57, 58, 59];
const FIXED_STEPS: usize = 16;

fn can_run() -> Result<(), String> {
    support::profile::can_run()?;
    support::tool("ss")
}

#[test]
fn the_first_fixed_seed_keeps_to_the_model() {
    need!(can_run());
    run::seed(FIXED_SEEDS[0], FIXED_STEPS, ExplainedPaths::Sample);
}

#[test]
fn the_second_fixed_seed_keeps_to_the_model() {
    need!(can_run());
    run::seed(FIXED_SEEDS[1], FIXED_STEPS, ExplainedPaths::Sample);
}

#[test]
fn the_third_fixed_seed_keeps_to_the_model() {
    need!(can_run());
    run::seed(FIXED_SEEDS[2], FIXED_STEPS, ExplainedPaths::Sample);
}

/// Closes the data port of a host that waits for something else, and opens it again.
fn data_port_closes_during(stall: Stall, host: usize) {
    need!(can_run());
    let fault = InjectedFault::DataPortClosed { from: host, to: 0 };
    let steps = vec![
        ChaosOperation::Hang { stall },
        ChaosOperation::Break { fault, writer: 0 },
        ChaosOperation::Heal { fault },
        ChaosOperation::Resume { stall, once_named: true },
    ];
    let script = ChaosScript { steps, ..ChaosScript::new(FIXED_SEEDS[0], 0) };
    run::script(FIXED_SEEDS[0], 0, &script, ExplainedPaths::Sample);
}

#[test]
fn traffic_follows_the_paths_while_a_disk_hangs() {
    data_port_closes_during(Stall::Disk, DISK_HOST);
}

#[test]
fn traffic_follows_the_paths_while_an_engine_hangs() {
    data_port_closes_during(Stall::Engine, ENGINE_HOST);
}

#[test]
fn traffic_goes_on_or_is_named_over_restarts_during_partial_faults() {
    need!(can_run());
    let faults = [InjectedFault::ControlTcpClosed, InjectedFault::DataLoss { from: 0, to: 1, percent: 40 }];
    let steps = faults.into_iter().flat_map(|fault| {
        [
            ChaosOperation::Break { fault, writer: 0 },
            ChaosOperation::Restart {
                host: 1,
                how: operations::RestartKind::Orderly,
                workers: 1,
                keys: Default::default(),
            },
            ChaosOperation::Heal { fault },
        ]
    });
    let script = ChaosScript { steps: steps.collect(), ..ChaosScript::new(FIXED_SEEDS[0], 0) };
    run::script(FIXED_SEEDS[0], 0, &script, ExplainedPaths::Sample);
}

/// Whether these seeds have every kind of operation, fault and restart between them.
fn have_everything(seeds: &[u64]) -> bool {
    let (mut operations, mut faults, mut restarts) = (HashSet::new(), HashSet::new(), HashSet::new());
    for operation in seeds.iter().flat_map(|seed| ChaosScript::new(*seed, FIXED_STEPS).steps) {
        operations.insert(discriminant(&operation));
        match operation {
            ChaosOperation::Break { fault, .. } => faults.insert(discriminant(&fault)),
            ChaosOperation::Restart { how, .. } => restarts.insert(discriminant(&how)),
            _ => false,
        };
    }
    (operations.len(), faults.len(), restarts.len()) == (16, 4, 4)
}

/// A change to the choice of operations gives each seed other steps.
#[test]
fn the_fixed_seeds_have_every_operation() {
    let better = || (0..).map(|n| [n, n + 1, n + 2]).find(|seeds| have_everything(seeds));
    assert!(have_everything(&FIXED_SEEDS), "these seeds have: {:?}", better().unwrap());
}

mod long {
    use std::time::{Duration, Instant};

    use super::*;

    fn variable(name: &str) -> Option<u64> {
        let text = std::env::var(name).ok()?;
        Some(text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}: give a number")))
    }

    /// Runs new seeds for `VXMESH_CHAOS_SECONDS`, or only `VXMESH_CHAOS_SEED`.
    #[test]
    #[ignore = "tests/long runs it"]
    fn new_seeds_keep_to_the_model() {
        need!(can_run());
        let steps = variable("VXMESH_CHAOS_STEPS").map_or(40, |steps| steps as usize);
        if let Some(seed) = variable("VXMESH_CHAOS_SEED") {
            return run::seed(seed, steps, ExplainedPaths::All);
        }
        let seconds = variable("VXMESH_CHAOS_SECONDS").unwrap_or(30 * 60);
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            run::seed(getrandom::u32().unwrap().into(), steps, ExplainedPaths::All);
        }
    }

    /// As above, for a fifth of the time.
    #[test]
    #[ignore = "tests/long runs it"]
    fn new_seeds_of_rules_keep_to_the_model() {
        need!(support::root());
        if let Some(seed) = variable("VXMESH_CHAOS_SEED") {
            return rules::run(seed);
        }
        let end = Instant::now() + Duration::from_secs(variable("VXMESH_CHAOS_SECONDS").unwrap_or(30 * 60) / 5);
        while Instant::now() < end {
            rules::run(getrandom::u32().unwrap().into());
        }
    }
}
