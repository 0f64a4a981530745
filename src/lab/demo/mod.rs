//! `vxmesh demo`: the story of a small shop, as an end-to-end run on one machine with real daemons.
//!
//! | module | what it has |
//! | --- | --- |
//! | `topology` | the hosts, networks and containers |
//! | `world` | creates and changes the hosts and containers |
//! | `steps` | the chapters of the story, and most of their steps |
//! | `network` | the step that creates a network; it runs once for each |
//! | `service` | the load-balancing step; `sockets` has TCP servers and a client |
//! | `outside` | the step with egress and published ports |
//! | `policy` | the step with rules and `explain` |
//! | `dns` | the resolver outside the cluster, and the containers' resolv.conf |
//! | `traffic`, `explore` | for `--keep`: steady traffic, and the commands to look at it |
//! | `report` | the output |

mod dns;
mod explore;
mod network;
mod outside;
mod policy;
mod report;
mod service;
mod sockets;
mod steps;
mod topology;
mod traffic;
mod world;

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use anyhow::anyhow;

use super::cleanup::LabGuard;
use super::interrupt::BlockedSignals;
use super::privilege::{self, LabPrivilege};
pub(crate) use report::DemoDetail;
use report::DemoReport;
use world::DemoLab;

/// 128 + SIGINT, as shells report it.
const DEMO_EXIT_SIGINT: i32 = 130;

/// Runs the demo. With `keep`, the lab stays up until Ctrl-C. Must be called from the main thread,
/// before there are others. Fails if a check failed, or if the lab could not be created.
///
/// SIGINT, SIGTERM and SIGHUP take the lab down and exit the process.
pub fn run(keep: bool) -> anyhow::Result<()> {
    run_with(keep, DemoDetail::Full)
}

/// As [`run`], with a choice of how much is printed.
pub(crate) fn run_with(keep: bool, detail: DemoDetail) -> anyhow::Result<()> {
    let privilege = privilege::obtain()?;
    let interrupt = BlockedSignals::hold()?;
    let guard = LabGuard::new()?;
    let mut report = DemoReport::new(detail);

    let exit_code = Arc::new(AtomicI32::new(DEMO_EXIT_SIGINT));
    interrupt.on_arrival({
        let guard = guard.clone();
        let code = exit_code.clone();
        let silent = report.silencer();
        move || {
            silent.store(true, Ordering::Relaxed);
            guard.clean_and_exit(code.load(Ordering::Relaxed))
        }
    });

    if privilege == LabPrivilege::UserNamespace {
        report.remark("not running as root: the lab uses its own user namespace");
    }
    let outcome = perform(&guard, &mut report, privilege, keep, &exit_code);
    guard.clean();
    outcome?;

    let left = guard.directory();
    let saw = if left.exists() { Err(anyhow!("{} is left", left.display())) } else { Ok("gone") };
    report.check("the lab's directory and processes", saw);
    report.summary();
    report.verdict()?;
    explore::suggest_keep(&report, privilege);
    Ok(())
}

/// Runs the demo in a new lab. With `keep`, it does not return.
fn perform(
    guard: &LabGuard,
    report: &mut DemoReport,
    privilege: LabPrivilege,
    keep: bool,
    exit_code: &AtomicI32,
) -> anyhow::Result<()> {
    let mut world = DemoLab::new(guard)?;
    if let Err(error) = steps::play(&mut world, report, keep) {
        report.check("the demo runs to completion", Err::<&str, _>(error));
        show_logs(&world, report);
    }
    if keep {
        let _servers = traffic::start(&world)
            .map_err(|error| report.check("the containers exchange traffic", Err::<&str, _>(error)));
        report.summary();
        // This must happen before the output mentions Ctrl-C.
        exit_code.store(i32::from(report.verdict().is_err()), Ordering::Relaxed);
        explore::print(&world, report, privilege);
        loop {
            std::thread::park();
        }
    }
    Ok(())
}

fn show_logs(world: &DemoLab, report: &DemoReport) {
    for host in &world.hosts {
        report.text(format_args!("   the end of {}'s log:", host.name));
        for line in host.log_tail(15) {
            report.text(format_args!("     {line}"));
        }
    }
}
