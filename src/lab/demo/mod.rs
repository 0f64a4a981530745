//! `vxmesh demo`: a guided end-to-end run on one machine, with real daemons.
//!
//! | module | what it has |
//! | --- | --- |
//! | `cast` | the hosts, networks and containers |
//! | `world` | creates and changes the hosts and containers |
//! | `story` | the steps |
//! | `network` | the step that creates a network; it runs once for each |
//! | `service` | the load-balancing step; `calls` has TCP servers and a client |
//! | `outside` | the step with egress and published ports |
//! | `report` | the output |

mod calls;
mod cast;
mod network;
mod outside;
mod report;
mod service;
mod story;
mod world;

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use anyhow::anyhow;

use super::custody::Custody;
use super::interrupt::Interrupt;
use super::privilege::{self, Standing};
use report::Checks;
use world::World;

/// 128 + SIGINT, as shells report it.
const INTERRUPTED: i32 = 130;

/// Runs the demo. With `keep`, the lab stays up until Ctrl-C. Must be called from the main thread,
/// before there are others. Fails if a check failed, or if the lab could not be created.
///
/// SIGINT, SIGTERM and SIGHUP take the lab down and exit the process.
pub fn run(keep: bool) -> anyhow::Result<()> {
    let standing = privilege::obtain()?;
    let interrupt = Interrupt::hold()?;
    let custody = Custody::new()?;
    let mut report = Checks::new();

    let exit_code = Arc::new(AtomicI32::new(INTERRUPTED));
    interrupt.on_arrival({
        let (custody, code, silent) = (custody.clone(), exit_code.clone(), report.silencer());
        move || {
            silent.store(true, Ordering::Relaxed);
            custody.clean_and_exit(code.load(Ordering::Relaxed))
        }
    });

    if standing == Standing::UserNamespace {
        report.remark("not root: the lab is in a user namespace of its own");
    }
    let outcome = perform(&custody, &mut report, standing, keep, &exit_code);
    custody.clean();
    outcome?;
    let left = custody.directory();
    let saw = if left.exists() { Err(anyhow!("{} is left", left.display())) } else { Ok("gone") };
    report.check("the lab's directory and processes", saw);
    report.summary();
    report.verdict()
}

/// Runs the demo in a new lab. With `keep`, it does not return.
fn perform(
    custody: &Custody,
    report: &mut Checks,
    standing: Standing,
    keep: bool,
    exit_code: &AtomicI32,
) -> anyhow::Result<()> {
    let mut world = World::new(custody)?;
    if let Err(error) = story::play(&mut world, report, keep) {
        report.check("the demo runs to its end", Err::<&str, _>(error));
        show_logs(&world, report);
    }
    if keep {
        report.summary();
        // This must happen before the output mentions Ctrl-C.
        exit_code.store(i32::from(report.verdict().is_err()), Ordering::Relaxed);
        story::explore(&world, report, standing);
        loop {
            std::thread::park();
        }
    }
    Ok(())
}

fn show_logs(world: &World, report: &Checks) {
    for host in &world.hosts {
        report.remark(format_args!("the end of {}'s log:", host.name));
        for line in host.log_tail(15) {
            report.text(format_args!("     {line}"));
        }
    }
}
