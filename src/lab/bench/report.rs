//! The result of a run. `vxmesh bench --format json` prints a [`BenchReport`].

use std::collections::BTreeMap;
use std::fs;
use std::thread;
use std::time::SystemTime;

use serde::Serialize;
use vxmesh_controlplane::compact::CollectBTree;

use super::lanes::{BenchLaneKind, UnderlayOffload};
use super::options::BenchOptions;
use super::rows::{BenchRow, BenchTarget};
use super::sample::BenchSample;
use super::stats::{SampleSummary, ratios};
use crate::host::os::build_profile::{UNOPTIMIZED_NOTE, is_unoptimized};

/// The result of a run.
#[derive(Debug, Serialize)]
pub struct BenchReport {
    /// vxmesh's version.
    pub version: &'static str,
    /// `release`, or `debug` for a build that says nothing about speed.
    pub build: &'static str,
    /// When the run began: RFC 3339, UTC.
    pub date: String,
    /// The machine that ran it.
    pub machine: BenchMachine,
    /// How often each lane was measured for each row.
    pub rounds: u32,
    /// How long one measurement took, about.
    pub seconds: f64,
    /// Remarks about the run, one sentence each.
    pub remarks: Vec<String>,
    /// The versions of the other programs that were measured, as these report them.
    pub peer_versions: BTreeMap<BenchLaneKind, String>,
    /// In the order in which they were measured.
    pub rows: Vec<BenchRowResult>,
}

/// The machine that all this ran on.
#[derive(Debug, Serialize)]
pub struct BenchMachine {
    /// The CPU model.
    pub cpu: String,
    /// Cores that this process may use.
    pub cores: usize,
    /// The kernel's release.
    pub kernel: String,
}

/// The result of a row.
#[derive(Debug, Serialize)]
pub struct BenchRowResult {
    /// As in `--row`.
    pub id: &'static str,
    /// A description for people.
    pub title: &'static str,
    /// The unit of all values.
    pub unit: &'static str,
    /// Whether super-frames crossed the underlay whole, or its rate.
    pub underlay: UnderlayOffload,
    /// The target for vxmesh.
    pub target: BenchTarget,
    /// The most that the subject's details may be; above them the floor is not reached.
    pub limits: BTreeMap<&'static str, f64>,
    /// The lane that the target is about.
    pub subject: Option<BenchLaneKind>,
    /// The lane that ratios are made against.
    pub reference: Option<BenchLaneKind>,
    /// Whether vxmesh reached it; nothing where there is no target.
    pub verdict: Option<BenchVerdict>,
    /// In the order in which they were measured.
    pub lanes: Vec<BenchLaneResult>,
    /// The subject's values divided by the baseline's, round by round. Only with `--baseline`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ratio_to_baseline: Option<SampleSummary>,
}

/// A lane in a row.
#[derive(Debug, Serialize)]
pub struct BenchLaneResult {
    /// Which lane.
    pub lane: BenchLaneKind,
    /// One value a round, in the row's unit.
    pub samples: Vec<f64>,
    /// The summary of the samples.
    pub value: SampleSummary,
    /// Ratios to the reference's values, round by round.
    pub ratio: Option<SampleSummary>,
    /// Medians of what else was measured: `p50_us`, `p99_us` (microseconds), `daemons_cpu_s_per_gb` (CPU seconds of all
    /// daemons per 10⁹ bytes), `daemon_cpu_us_per_packet`, `stream_gbit_per_second` (of the stream beside pings);
    /// `goodput_mbit_per_second` (of a full line); `first_per_second` and `last_per_second` (of many short
    /// connections); beside an attacker `p50_ms`, `lost_percent`, `silence_ms` (the longest time without an answer) and
    /// `attack_per_second` (packets that the attacker sent); `sender_cpu_percent` (at a fixed rate).
    pub details: BTreeMap<&'static str, f64>,
}

/// Whether a target was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum BenchVerdict {
    /// The goal is reached.
    Goal,
    /// The floor is reached, the goal is not.
    Floor,
    /// Not even the floor.
    Below,
    /// The machine was too noisy: half of the reference's samples, or of the
    /// ratios, are spread over more than a quarter of their median.
    Noisy,
}

/// The widest spread (see [`SampleSummary::spread`]) that allows a verdict.
const MAX_SPREAD_FOR_VERDICT: f64 = 0.25;

impl BenchReport {
    pub(super) fn new(options: &BenchOptions) -> BenchReport {
        let mut report = BenchReport {
            version: env!("CARGO_PKG_VERSION"),
            build: if is_unoptimized() { "debug" } else { "release" },
            date: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
            machine: BenchMachine::here(),
            rounds: options.rounds,
            seconds: options.time.as_secs_f64(),
            remarks: Vec::new(),
            peer_versions: BTreeMap::new(),
            rows: Vec::new(),
        };
        if is_unoptimized() {
            report.remarks.push(UNOPTIMIZED_NOTE.to_owned());
        }
        report
    }
}

impl BenchMachine {
    fn here() -> BenchMachine {
        let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        BenchMachine {
            cpu: cpu_model(&info).unwrap_or("unknown CPU").to_owned(),
            cores: thread::available_parallelism().map_or(1, usize::from),
            kernel: kernel.trim().to_owned(),
        }
    }
}

/// The name in the text of /proc/cpuinfo; not every architecture has one.
fn cpu_model(info: &str) -> Option<&str> {
    let line = info.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim())
}

impl BenchRowResult {
    /// Evaluates a row's measured `lanes`: judges its subject by the row's target, and compares it with the baseline if
    /// one was measured. A subject that exceeds one of the row's limits is `Below`, however good its main value is.
    pub(super) fn new(row: &BenchRow, lanes: Vec<BenchLaneResult>) -> BenchRowResult {
        let subject = find_lane(&lanes, row.subject());
        let reference = find_lane(&lanes, row.reference());
        let baseline = find_lane(&lanes, Some(BenchLaneKind::Baseline));

        let verdict = subject.and_then(|subject| match verdict(row.target, subject, reference) {
            Some(_) if exceeds(row.limits, subject) => Some(BenchVerdict::Below),
            verdict => verdict,
        });
        let ratio_to_baseline = subject
            .zip(baseline)
            .and_then(|(subject, baseline)| SampleSummary::of(&ratios(&subject.samples, &baseline.samples)));

        BenchRowResult {
            id: row.id,
            title: row.title,
            unit: row.unit,
            underlay: row.wire,
            target: row.target,
            limits: row.limits.iter().copied().into_map(),
            subject: row.subject(),
            reference: reference.map(|reference| reference.lane),
            verdict,
            lanes,
            ratio_to_baseline,
        }
    }
}

fn find_lane(lanes: &[BenchLaneResult], kind: Option<BenchLaneKind>) -> Option<&BenchLaneResult> {
    lanes.iter().find(|lane| Some(lane.lane) == kind)
}

fn judge(reaches_goal: bool, reaches_floor: bool) -> BenchVerdict {
    match (reaches_goal, reaches_floor) {
        (true, _) => BenchVerdict::Goal,
        (_, true) => BenchVerdict::Floor,
        _ => BenchVerdict::Below,
    }
}

/// Whether a detail is above its limit.
fn exceeds(limits: &[(&str, f64)], subject: &BenchLaneResult) -> bool {
    limits.iter().any(|(name, limit)| subject.details.get(name).is_some_and(|v| v > limit))
}

/// Judges whether the median of `subject` reaches the target's goal, only its floor, or neither. A ratio is `Noisy` if
/// the rounds differ too much to tell. `None` if there is no target, or if it needs a reference that is missing.
fn verdict(
    target: BenchTarget,
    subject: &BenchLaneResult,
    reference: Option<&BenchLaneResult>,
) -> Option<BenchVerdict> {
    match target {
        BenchTarget::None => None,
        BenchTarget::AtMost { floor, goal } => {
            let value = subject.value.median;
            Some(judge(value <= goal, value <= floor))
        }
        BenchTarget::AtMostMore { floor, goal } => {
            let more = subject.value.median - reference?.value.median;
            Some(judge(more <= goal, more <= floor))
        }
        BenchTarget::AtLeast { floor, goal } => {
            let value = subject.value.median;
            Some(judge(value >= goal, value >= floor))
        }
        BenchTarget::Ratio { floor, goal } => {
            let ratio = subject.ratio?;
            if ratio.spread() > MAX_SPREAD_FOR_VERDICT || reference?.value.spread() > MAX_SPREAD_FOR_VERDICT {
                return Some(BenchVerdict::Noisy);
            }
            Some(judge(ratio.median >= goal, ratio.median >= floor))
        }
    }
}

/// Summarizes what was measured on each lane of a row.
pub(super) fn measured(row: &BenchRow, lanes: Vec<(BenchLaneKind, Vec<BenchSample>)>) -> Vec<BenchLaneResult> {
    let reference = lanes.iter().find(|(kind, _)| Some(*kind) == row.reference());
    let reference_values = reference.map(|(_, samples)| scaled_values(row, samples));

    let mut results = Vec::new();
    for (kind, samples) in &lanes {
        let values = scaled_values(row, samples);
        let Some(value) = SampleSummary::of(&values) else { continue };
        let ratio = reference_values.as_ref().and_then(|reference| SampleSummary::of(&ratios(&values, reference)));
        results.push(BenchLaneResult { lane: *kind, value, ratio, samples: values, details: details(samples) });
    }
    results
}

/// The samples' values in the row's unit.
fn scaled_values(row: &BenchRow, samples: &[BenchSample]) -> Vec<f64> {
    samples.iter().map(|sample| sample.value / row.scale).collect()
}

/// The median of each detail.
fn details(samples: &[BenchSample]) -> BTreeMap<&'static str, f64> {
    let mut all: BTreeMap<&'static str, Vec<f64>> = BTreeMap::new();
    for (name, value) in samples.iter().flat_map(|sample| &sample.details) {
        all.entry(name).or_default().push(*value);
    }
    all.into_iter().filter_map(|(name, values)| Some((name, SampleSummary::of(&values)?.median))).into_map()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::super::rows;
    use super::*;

    /// One row with two lanes, five rounds, 2 to 1, and one without a ratio.
    pub(crate) fn example() -> BenchReport {
        let machine = BenchMachine { cpu: "A & B <CPU>".into(), cores: 2, kernel: "6.1".into() };
        let sample = |value| BenchSample { value, details: vec![("p50_us", value)] };
        let mut report = BenchReport {
            version: "1.2.3",
            build: "release",
            date: "2026-01-01T00:00:00Z".into(),
            machine,
            rounds: 5,
            seconds: 1.0,
            remarks: Vec::new(),
            peer_versions: BTreeMap::new(),
            rows: Vec::new(),
        };
        let lanes = |values: [f64; 5], kind| (kind, values.map(sample).to_vec());
        let [tcp, idle] = ["tcp-1", "idle-cpu"].map(|id| rows::BENCH_ROWS.iter().find(|row| row.id == id).unwrap());
        let kernel = lanes([10.0, 11.0, 10.0, 9.0, 10.0], BenchLaneKind::Vxlan);
        let ours = lanes([20.0, 22.0, 20.0, 18.0, 20.0], BenchLaneKind::Vxmesh);
        report.rows.push(BenchRowResult::new(tcp, measured(tcp, vec![kernel, ours])));
        let quiet = lanes([0.1; 5], BenchLaneKind::VxmeshIdle);
        report.rows.push(BenchRowResult::new(idle, measured(idle, vec![quiet])));
        report
    }

    #[test]
    fn ratios_and_verdicts_follow_from_the_samples() {
        let report = example();
        let [tcp, idle] = &report.rows[..] else { panic!("two rows") };
        let ratio = tcp.lanes[1].ratio.unwrap();
        assert_eq!((ratio.min, ratio.median, ratio.max), (2.0, 2.0, 2.0));
        assert_eq!(tcp.lanes[1].details["p50_us"], 20.0);
        assert_eq!(tcp.verdict, Some(BenchVerdict::Goal));
        assert_eq!((idle.verdict, idle.reference), (Some(BenchVerdict::Floor), None));
    }

    #[test]
    fn the_verdict_is_withheld_when_the_reference_is_all_over_the_place() {
        let target = BenchTarget::Ratio { floor: 0.5, goal: 3.0 };
        let [mut kernel, mut ours] = [0, 1].map(|n| {
            let lane = example().rows.remove(0).lanes.remove(n);
            assert_eq!(lane.samples.len(), 5);
            lane
        });
        assert_eq!(verdict(target, &ours, Some(&kernel)), Some(BenchVerdict::Floor));
        kernel.value = SampleSummary::of(&[10.0, 20.0, 10.0, 5.0, 30.0]).unwrap();
        assert_eq!(verdict(target, &ours, Some(&kernel)), Some(BenchVerdict::Noisy));
        ours.ratio = None;
        assert_eq!(verdict(target, &ours, Some(&kernel)), None);
        assert_eq!(verdict(BenchTarget::None, &ours, Some(&kernel)), None);
    }

    #[test]
    fn a_detail_above_its_limit_is_below_the_floor() {
        let row = rows::BENCH_ROWS.iter().find(|row| row.id == "neighbour-none").unwrap();
        let verdict = |silence| {
            let details = vec![("lost_percent", 0.5), ("silence_ms", silence)];
            let samples = vec![(BenchLaneKind::VxmeshShared, vec![BenchSample { value: 19.0, details }])];
            BenchRowResult::new(row, measured(row, samples)).verdict
        };
        assert_eq!(verdict(49.0), Some(BenchVerdict::Goal));
        assert_eq!(verdict(51.0), Some(BenchVerdict::Below));
    }

    #[test]
    fn the_subject_is_compared_with_the_baseline_round_by_round() {
        let row = rows::BENCH_ROWS.iter().find(|row| row.id == "tcp-1-cpu").unwrap();
        let lane =
            |kind, values: [f64; 3]| (kind, values.map(|value| BenchSample { value, details: Vec::new() }).to_vec());
        let lanes = vec![lane(BenchLaneKind::Vxmesh, [1.0, 2.0, 9.0]), lane(BenchLaneKind::Baseline, [2.0, 8.0, 12.0])];
        let ratio = BenchRowResult::new(row, measured(row, lanes)).ratio_to_baseline.unwrap();
        assert_eq!((ratio.min, ratio.median, ratio.max), (0.25, 0.5, 0.75));
        assert!(example().rows[0].ratio_to_baseline.is_none());
    }

    #[test]
    fn json_has_the_machine_and_the_rows() {
        let json = serde_json::to_value(example()).unwrap();
        assert_eq!(json["machine"]["cores"], 2);
        assert_eq!(json["rows"][0]["id"], "tcp-1");
        assert_eq!(json["rows"][0]["lanes"][1]["lane"], "vxmesh");
        assert_eq!(json["rows"][0]["lanes"][1]["ratio"]["median"], 2.0);
        assert_eq!(json["rows"][0]["target"]["of"], "ratio");
        assert_eq!(json["rows"][1]["target"]["of"], "at-most");
        assert_eq!(json["rows"][0]["verdict"], "goal");
    }

    #[test]
    fn finds_the_cpu_model() {
        assert_eq!(cpu_model("processor\t: 0\nmodel name\t: X 1: Y\n"), Some("X 1: Y"));
        assert_eq!(cpu_model("processor\t: 0\n"), None);
    }
}
