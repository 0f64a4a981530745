//! A rule that was accepted holds, and lasts: what `policy check` refuses does not pass, and what it allows does.
//!
//! The table has a [`Cell`] for each way in which rules come, each kind of bridge beside the vxmesh network, and each
//! thing that can follow. A cell is a Compose project of its own, and many share a host. A network's rules are not for
//! a user's bridge, so there `policy check` must report the bypass.
//!
//! `VXMESH_RULE_CELLS=label-before,reboot` chooses the cells of the long tests: see [`Cell::matching`].

mod app;
mod cell;
mod lab;
mod probes;
mod project;

use std::time::Duration;

use support::engines::serve::{self, Protocol};
use support::engines::{self, Docker};
use support::holds_within;

use self::app::RunningApp;
use self::cell::{Cell, Others, Sequel, Source};
use self::lab::{ALLOWED_OUTSIDER, HOST_ADDRESS, OutsidersLab, SERVER_PORT};
use self::probes::{Fault, Prober};
use self::project::{Project, run};
use crate::policy_names::within;

/// Each source, kind of bridge and sequel at least once.
const GATE_CELLS: &str = "container-gwbridge-nothing,network-gwbridge-nothing,service-before-nothing,\
    label-before-nothing,networkopts-after-nothing,container-before-restart,label-alone-connect,\
    container-gwbridge-connect,driveropts-after-reconnect,container-after-edit,network-alone-downup,\
    container-gwbridge-daemon,label-before-reboot";

/// Docker's default address pools have room for 31 bridges.
const CELLS_PER_HOST: usize = 20;

/// How long a container may take until it runs and vxmesh knows it, on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long allowed traffic and `policy check` may take to follow a change.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);

/// What may still be wrong for a moment.
#[derive(Clone, Copy, PartialEq)]
enum Grace {
    /// Anything but a leak.
    FailsClosed,
    /// Anything, because vxmesh hears of the change only after Docker has made it.
    Late,
}

/// Runs the cells that `patterns` match, and fails with the list of all that are wrong.
fn run_table(docker: Docker, patterns: &str) {
    let mut remaining = Cell::matching(patterns).into_iter().peekable();
    let mut outcomes = Vec::new();
    while remaining.peek().is_some() {
        let mut lab = OutsidersLab::start(docker);
        let has_compose_1 = lab.host.compose() == engines::COMPOSE_1;
        let possible = remaining.by_ref().filter(|cell| cell.impossibility(has_compose_1).is_none());
        outcomes.extend(run_cells(&mut lab, possible.take(CELLS_PER_HOST).collect()));
    }

    assert!(!outcomes.is_empty(), "no possible cell matches {patterns:?}");
    let failures = outcomes.iter().filter_map(|(cell, outcome)| Some(format!("{cell}: {}", outcome.as_ref().err()?)));
    let failures = Vec::from_iter(failures);
    assert!(failures.is_empty(), "{} of {} cells fail:\n{}", failures.len(), outcomes.len(), failures.join("\n"));
}

/// Runs cells on one host. They share one restart of the daemon, and one reboot.
fn run_cells(lab: &mut OutsidersLab, cells: Vec<Cell>) -> Vec<(Cell, Result<(), String>)> {
    let projects = Vec::from_iter(cells.into_iter().enumerate().map(|(index, cell)| Project::new(cell, index)));
    let mut outcomes = Vec::new();

    for group in projects.chunk_by(|a, b| a.cell.sequel == b.cell.sequel) {
        let prepared = Vec::from_iter(group.iter().map(|project| prepare(lab, project)));
        match group[0].cell.sequel {
            Sequel::Daemon => lab.restart_daemon(),
            Sequel::Reboot => lab.reboot(),
            _ => {}
        }

        for (project, prepared) in group.iter().zip(prepared) {
            let outcome = prepared.and_then(|()| follow_and_check(lab, project));
            println!("{}: {}", project.cell, if outcome.is_ok() { "ok" } else { "FAILED" });
            outcomes.push((project.cell, outcome));
        }
    }
    outcomes
}

/// Starts the project and gives it its rules. If nothing follows, a command's rules must hold when it returns.
fn prepare(lab: &OutsidersLab, project: &Project) -> Result<(), String> {
    let Cell { source, others, sequel } = project.cell;
    project.deploy(&lab.host)?;
    let app = wait_until_running(lab, project)?;

    // Otherwise, the cell would only repeat another one.
    let bridges = Vec::from_iter(app.bridges.iter().map(|bridge| bridge.is_users));
    let is_as_named = match others {
        Others::Alone => bridges.is_empty(),
        Others::Gwbridge => bridges == [false],
        Others::Before | Others::After => bridges == [true],
    };
    if !is_as_named {
        return Err("the container does not have the bridges that the cell is about".to_owned());
    }

    if source.is_command() {
        wait_until_reachable(lab, project, &app)?;
        project.command_rules(&lab.host)?;
    }
    if source.is_command() && sequel == Sequel::Nothing {
        let prober = Prober { lab, project, app: &app };
        let mut faults = prober.faults();
        // A bypass takes a moment to be reported.
        faults.retain(|fault| fault.is_leak || !prober.is_exempt());
        report("when the command has returned", &faults)?;
    }
    Ok(())
}

/// Does what follows in the cell, unless that has happened to the whole host, and checks the rules.
fn follow_and_check(lab: &OutsidersLab, project: &Project) -> Result<(), String> {
    let host = &lab.host;
    match project.cell.sequel {
        Sequel::Nothing | Sequel::Daemon | Sequel::Reboot => {}
        Sequel::Restart => project.restart(host)?,
        Sequel::Connect => {
            project.connect_further_bridge(host)?;
            check(lab, project, "on the further bridge", Grace::Late)?;
            project.disconnect_further_bridge(host)?;
        }
        Sequel::Reconnect => project.reconnect(host)?,
        Sequel::Edit => project.edit(host)?,
        Sequel::DownUp => project.down_and_up(host)?,
    }

    let grace = match project.cell.sequel {
        Sequel::Connect | Sequel::Reconnect => Grace::Late,
        _ if has_started_with_rules(project.cell) && !lab.holds_from_first_packet => Grace::Late,
        _ => Grace::FailsClosed,
    };
    check(lab, project, "in the end", grace)
}

/// Whether the rules were there at the container's last start.
fn has_started_with_rules(cell: Cell) -> bool {
    !cell.source.is_command() || cell.sequel.starts_container()
}

/// Probes until nothing is wrong, or the `grace` is over.
fn check(lab: &OutsidersLab, project: &Project, when: &str, grace: Grace) -> Result<(), String> {
    let host = &lab.host;
    let app = wait_until_running(lab, project)?;
    let prober = Prober { lab, project, app: &app };

    let mut faults = Vec::new();
    holds_within(SETTLE_TIMEOUT, || {
        faults = prober.faults();
        // Some cells have a rate, to stay off `docker_gwbridge`. The clients of Docker's ports do bypass that.
        let limit: &[&str] = if app.has_dockers_ports { &["rules"] } else { &[] };
        if !prober.is_exempt() && host.has_problem("bypass_by_interface", &[&[&*app.name], limit].concat()) {
            faults.push(Fault::other("status reports bypass_by_interface".to_owned()));
        }
        faults.is_empty() || (grace == Grace::FailsClosed && faults.iter().any(|fault| fault.is_leak))
    });

    let is_start_covered = lab.holds_from_first_packet && has_started_with_rules(project.cell);
    if is_start_covered && !prober.keeps_users_route() && app.has_leaked_at_start(host) {
        faults.push(Fault { text: "its first connection has reached the refused server".to_owned(), is_leak: true });
    }
    report(when, &faults)
}

fn report(when: &str, faults: &[Fault]) -> Result<(), String> {
    let lines = String::from_iter(faults.iter().map(|fault| format!("\n    {}", fault.text)));
    if faults.is_empty() { Ok(()) } else { Err(format!("{when}{lines}")) }
}

/// Waits until `app` runs, and vxmesh knows it by its name.
fn wait_until_running(lab: &OutsidersLab, project: &Project) -> Result<RunningApp, String> {
    let host = &lab.host;
    let mut found = Err(String::new());
    holds_within(START_TIMEOUT, || {
        let named = run(host, &format!("vxmesh endpoint inspect {}", project.app(host)));
        found = RunningApp::inspect(host, project).and_then(|app| named.map(|()| app));
        found.is_ok()
    });
    found
}

/// Waits until a container without rules has traffic in both directions, and has joined its service.
fn wait_until_reachable(lab: &OutsidersLab, project: &Project, app: &RunningApp) -> Result<(), String> {
    let answers = |client, server| within(client, || serve::ask(Protocol::Tcp, server, Duration::from_secs(1)).is_ok());
    let backends = format!("vxmesh service ps {} | grep {}", project.cell, app.name);

    let is_reachable = holds_within(START_TIMEOUT, || {
        answers(lab.refused_outsider.namespace(), (HOST_ADDRESS, project.host_port).into())
            && answers(app.namespace.try_clone().unwrap(), (ALLOWED_OUTSIDER, SERVER_PORT).into())
            && (project.cell.source != Source::Service || run(&lab.host, &backends).is_ok())
    });
    if is_reachable { Ok(()) } else { Err("the container has no traffic even before its rules".to_owned()) }
}

#[test]
fn rules_hold_and_last_in_a_sample_of_cells() {
    need!(engines::can_run().and_then(|()| engines::has_compose()));
    run_table(Docker::Current, GATE_CELLS);
}

mod long {
    use super::*;

    fn chosen_cells() -> String {
        std::env::var("VXMESH_RULE_CELLS").unwrap_or_default()
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn rules_hold_and_last_in_each_cell_with_docker_28() {
        need!(engines::can_run().and_then(|()| engines::has_compose()));
        run_table(Docker::Current, &chosen_cells());
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn rules_hold_and_last_in_each_cell_with_docker_20() {
        need!(engines::can_run().and_then(|()| support::tool(engines::COMPOSE_1)));
        run_table(Docker::Oldest, &chosen_cells());
    }
}
