//! `vxmesh bench`: benchmarks throughput, latency and CPU time against the kernel's VXLAN on this machine.
//!
//! A lane is a path from one container to another. All lanes exist during the whole run. For each
//! row, the lanes are measured in turn, in several rounds. If the machine is slow for a while, it
//! is slow for all lanes. Ratios compare values of the same round.
//!
//! | module | what it has |
//! | --- | --- |
//! | [`rows`] | the measurements, with their lanes and targets |
//! | [`lanes`] | the kinds of lanes |
//! | `setup` | builds a lane of any kind, by `kernel`, `mesh`, `edges` or `vpns` |
//! | `edges` | the egress and ingress lanes |
//! | `vpns` | the lanes through WireGuard and Nebula |
//! | `third_party` | runs the third-party binaries |
//! | `measure` | runs one load on one lane; `sample` is its result |
//! | `load` | the traffic generator |
//! | `idle` | the memory of idle connections |
//! | `queued` | a daemon alone, with filled queues |
//! | `noisy_neighbour` | a container's latency beside a noisy neighbour |
//! | `uplink` | a container's latency and share on a line that its neighbour fills |
//! | `busy_host` | traffic beside threads that want all cores |
//! | `steady_stream` | CPU time at a fixed rate |
//! | `search` | the highest packet rate with under 1 % loss |
//! | `process` | CPU time and memory, of the daemons and of the machine |
//! | [`stats`] | medians, spreads and ratios |
//! | [`report`] | the result, as `--format json` shows it |
//! | [`plot`] | the result as an SVG file |

mod busy_host;
mod edges;
mod idle;
mod kernel;
pub mod lanes;
mod load;
mod measure;
mod mesh;
mod noisy_neighbour;
mod options;
pub mod plot;
mod process;
mod queued;
pub mod report;
pub mod rows;
mod sample;
mod search;
mod setup;
pub mod stats;
mod steady_stream;
mod third_party;
mod uplink;
mod vpns;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use anyhow::Context;
use vxmesh_controlplane::compact::CollectBTree;

use super::cleanup::LabGuard;
use super::interrupt::BlockedSignals;
use super::privilege::{self, LabPrivilege};
use crate::host::os::progress::ProgressLine;
use lanes::{BenchLane, BenchLaneKind, UnderlayOffload};
use measure::LoadMeter;
pub use options::BenchOptions;
use report::{BenchLaneResult, BenchReport, BenchRowResult};
use rows::BenchRow;
use sample::BenchSample;

/// 128 + SIGINT, as shells report it.
const BENCH_EXIT_SIGINT: i32 = 130;

/// Runs all measurements. Must be called from the main thread, before there are others. Fails if
/// the lab cannot be created, or if a lane of vxmesh does not work. Lanes that this machine does
/// not support are left out with a remark.
///
/// SIGINT, SIGTERM and SIGHUP take the lab down and exit with status 130.
pub fn run(options: &BenchOptions) -> anyhow::Result<BenchReport> {
    let standing = privilege::obtain()?;
    let interrupt = BlockedSignals::hold()?;
    let guard = LabGuard::new()?;
    let progress = ProgressLine::new();
    interrupt.on_arrival({
        let guard = guard.clone();
        move || {
            progress.clear();
            guard.clean_and_exit(BENCH_EXIT_SIGINT)
        }
    });
    let mut report = BenchReport::new(options);
    if standing == LabPrivilege::UserNamespace {
        report.remarks.push("not running as root: the lab uses its own user namespace".into());
    }
    let result = perform(options, &guard, progress, &mut report);
    progress.clear();
    guard.clean();
    result.map(|()| report)
}

type BenchLanes = BTreeMap<(BenchLaneKind, UnderlayOffload), BenchLane>;

/// Runs the benchmark, and adds the results to `report`. A row is one kind of measurement, such as TCP throughput. It
/// is taken on several lanes, which are the setups to compare, such as vxmesh and the kernel's VXLAN.
fn perform(
    options: &BenchOptions,
    guard: &LabGuard,
    progress: ProgressLine,
    report: &mut BenchReport,
) -> anyhow::Result<()> {
    // Each lane is built once for each kind of underlay link (`wire`), and shared by the rows that need it.
    let kinds = options.rows.iter().flat_map(|row| row.kinds.iter().map(|kind| (*kind, row.wire)));
    let lanes = build(kinds.into_set(), guard, progress, report)?;
    report.peer_versions.extend(lanes.keys().filter_map(|(kind, _)| Some((*kind, third_party::version(*kind)?))));

    // `--baseline` names another vxmesh binary to compare with. Each row's subject, the vxmesh lane that the row
    // judges, is built a second time with that binary.
    let baselines = match &options.baseline {
        Some(binary) => {
            let subjects = options.rows.iter().filter_map(|row| Some((row.subject()?, row.wire))).into_set();
            build(subjects, &guard.with_binary(binary), progress, report)
                .with_context(|| format!("cannot measure the baseline {}", binary.display()))?
        }
        None => BenchLanes::new(),
    };

    for (index, row) in options.rows.iter().enumerate() {
        let step = format!("{}/{} {}", index + 1, options.rows.len(), row.title);
        let measured = rounds(row, &lanes_of(row, &lanes, &baselines), options, |round, kind| {
            progress.show(&format!("{step}: round {round} of {}, {kind}", options.rounds));
        })?;
        report.rows.push(BenchRowResult::new(row, measured));
    }
    Ok(())
}

/// Those of a row's lanes that could be built, and last its baseline.
fn lanes_of<'a>(
    row: &BenchRow,
    lanes: &'a BenchLanes,
    baselines: &'a BenchLanes,
) -> Vec<(BenchLaneKind, &'a BenchLane)> {
    let mut found = Vec::new();
    for kind in row.kinds {
        if let Some(lane) = lanes.get(&(*kind, row.wire)) {
            found.push((*kind, lane));
        }
    }

    if let Some(subject) = row.subject()
        && let Some(baseline) = baselines.get(&(subject, row.wire))
    {
        found.push((BenchLaneKind::Baseline, baseline));
    }
    found
}

/// Builds those of the lanes that this machine supports.
fn build(
    wanted: BTreeSet<(BenchLaneKind, UnderlayOffload)>,
    guard: &LabGuard,
    progress: ProgressLine,
    report: &mut BenchReport,
) -> anyhow::Result<BenchLanes> {
    let mut lanes = BenchLanes::new();
    for (kind, wire) in wanted {
        progress.show(&format!("building the lab: {kind}, {wire}"));
        match setup::build(kind, wire, guard) {
            Ok(lane) => drop(lanes.insert((kind, wire), lane)),
            Err(e) if is_unsupported(&e) => report
                .remarks
                .push(format!("skipping \"{kind}\" ({wire}), which this machine cannot run: {}", e.root_cause())),
            Err(e) => return Err(e),
        }
    }
    Ok(lanes)
}

fn is_unsupported(error: &anyhow::Error) -> bool {
    error.chain().filter_map(|e| e.downcast_ref::<io::Error>()).any(|e| e.kind() == io::ErrorKind::Unsupported)
}

/// Measures a row on its lanes, in turn.
fn rounds(
    row: &BenchRow,
    lanes: &[(BenchLaneKind, &BenchLane)],
    options: &BenchOptions,
    mut progress: impl FnMut(u32, BenchLaneKind),
) -> anyhow::Result<Vec<BenchLaneResult>> {
    let mut meters: Vec<LoadMeter> = lanes.iter().map(|_| LoadMeter::new(row.load, options.time)).collect();
    let mut samples: Vec<Vec<BenchSample>> = lanes.iter().map(|_| Vec::new()).collect();
    for round in 1..=options.rounds {
        for (((kind, lane), meter), samples) in lanes.iter().zip(&mut meters).zip(&mut samples) {
            progress(round, *kind);
            let sample = meter.sample(lane).with_context(|| format!("\"{}\" on \"{kind}\" failed", row.title))?;
            samples.push(sample);
        }
    }
    Ok(report::measured(row, lanes.iter().map(|(kind, _)| *kind).zip(samples).collect()))
}
