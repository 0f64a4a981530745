//! `vxmesh bench`: options and text report of the benchmark in [`crate::lab::bench`].

use std::fs;
use std::path::{self, PathBuf};
use std::time::Duration;

use anyhow::Context;
use clap::Args;

use crate::cli::output::{self, FormatArg, OutputFormat};
use crate::lab::bench::report::{BenchLaneResult, BenchMachine, BenchReport, BenchVerdict};
use crate::lab::bench::rows::{self, BenchRow};
use crate::lab::bench::stats::three_digits;
use crate::lab::bench::{self, BenchOptions, plot};

/// Benchmark vxmesh against the kernel's VXLAN, on this machine
///
/// Simulates hosts and containers with network namespaces. Kernel VXLAN, vxmesh and the other setups are measured
/// alternately, so the ratios stay valid on a noisy machine. Nothing outside the namespaces is touched or left behind,
/// even after Ctrl-C. A full run takes several minutes.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  sudo vxmesh bench
  sudo vxmesh bench --quick --row tcp-1 --row rr
  sudo vxmesh bench --format json --plot bench.svg > bench.json")]
pub(in crate::cli) struct BenchArgs {
    /// Run only the benchmark rows whose id contains this text (repeatable)
    #[arg(long = "row", value_name = "PATTERN")]
    rows: Vec<String>,
    /// List the benchmark rows without running them
    #[arg(long)]
    list: bool,
    /// The number of rounds per row [default: 5]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: Option<u32>,
    /// The approximate duration of each measurement [default: 1]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    seconds: Option<Duration>,
    /// Run two short rounds as a smoke test, not a measurement
    #[arg(long)]
    quick: bool,
    /// Also measure another vxmesh binary for comparison
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Plot the ratios to an SVG file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    output: FormatArg,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let range = 0.05..=3600.0;
    let with_unit = humantime::parse_duration(text).map(|time| time.as_secs_f64());
    match with_unit.or_else(|_| text.parse()) {
        Ok(seconds) if range.contains(&seconds) => Ok(Duration::from_secs_f64(seconds)),
        _ => Err("expected a number of seconds from 0.05 to 3600".into()),
    }
}

impl BenchArgs {
    pub(in crate::cli) fn run(self) -> anyhow::Result<()> {
        let rows = rows::select(&self.rows)?;
        if self.list {
            return list(&rows, self.output.format);
        }

        let (rounds, time) = if self.quick { (2, Duration::from_millis(200)) } else { (5, Duration::from_secs(1)) };
        let options = BenchOptions {
            rows,
            rounds: self.rounds.unwrap_or(rounds),
            time: self.seconds.unwrap_or(time),
            baseline: self.baseline.map(path::absolute).transpose()?,
        };
        let report = bench::run(&options)?;

        if let Some(file) = &self.plot {
            fs::write(file, plot::svg(&report)).with_context(|| format!("cannot write {}", file.display()))?;
        }
        self.output.show(&report, &page(&report))
    }
}

fn list(rows: &[&BenchRow], format: OutputFormat) -> anyhow::Result<()> {
    if format == OutputFormat::Json {
        let ids: Vec<String> = rows.iter().map(|row| row.id.to_owned()).collect();
        return output::names(&ids, format);
    }
    let lines = rows.iter().map(|row| vec![row.id.into(), row.title.into(), row.unit.into()]);
    output::print(&output::table(&["ROW", "WHAT", "UNIT"], lines))
}

/// The text report fits a terminal of this width.
const BENCH_REPORT_COLUMNS: usize = 80;

fn page(report: &BenchReport) -> String {
    let BenchReport { version, machine, date, rounds, seconds, .. } = report;
    let BenchMachine { cpu, cores, kernel } = machine;
    let mut page = wrapped("", &format!("vxmesh {version} on {cpu} ({cores} cores), Linux {kernel}, {date}"));
    page += &format!("Medians of {rounds} rounds of {seconds} s, with the lowest and highest values.\n");
    for row in &report.rows {
        page += "\n";
        page += &wrapped("", &format!("{}: {} [{}]", row.id, row.title, row.unit));
        page.extend(row.lanes.iter().map(lines));
        if let Some(ratio) = row.ratio_to_baseline {
            page += &format!("  This binary's result is {:.2} times the baseline's.\n", ratio.median);
        }
        if row.verdict == Some(BenchVerdict::Noisy) {
            page += "  The results vary widely between rounds: is the machine busy?\n";
        }
    }

    let peers: Vec<String> = report.peer_versions.iter().map(|(peer, version)| format!("{peer} {version}")).collect();
    if !peers.is_empty() {
        page += &format!("\n{}", wrapped("", &format!("Compared with {}.", peers.join(", "))));
    }
    page.extend(report.remarks.iter().map(|remark| format!("\n{}", wrapped("", remark))));
    page
}

/// A lane's line, and another one with its details.
fn lines(BenchLaneResult { lane, value, ratio, details, .. }: &BenchLaneResult) -> String {
    let range = format!("{}-{}", three_digits(value.min), three_digits(value.max));
    let ratio = ratio.map_or(String::new(), |ratio| format!("{:5.2} times", ratio.median));
    let line = format!("  {:37}{:>7}  {range:15}{ratio}", lane.to_string(), three_digits(value.median));
    let details: Vec<String> = details.iter().map(|(name, value)| detail(name, *value)).collect();
    format!("{}\n{}", line.trim_end(), wrapped("      ", &details.join(", ")))
}

/// Breaks a text into lines.
fn wrapped(indent: &str, text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut().filter(|line| line.chars().chain(word.chars()).count() < BENCH_REPORT_COLUMNS) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(format!("{indent}{word}")),
        }
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

fn detail(name: &str, value: f64) -> String {
    match name {
        "p50_us" => format!("p50 {value:.0} µs"),
        "p99_us" => format!("p99 {value:.0} µs"),
        "p50_ms" => format!("p50 {value:.1} ms"),
        "lost_percent" => format!("{value:.1} % lost"),
        "silence_ms" => format!("silent for {value:.0} ms"),
        "attack_per_second" => format!("under attack at {value:.0} packets/s"),
        "stream_gbit_per_second" => format!("stream at {value:.1} Gbit/s"),
        "daemons_cpu_s_per_gb" => format!("daemons {value:.2} CPU s/GB"),
        "goodput_mbit_per_second" => format!("{value:.1} Mbit/s arrive"),
        "sender_cpu_percent" => format!("the sender uses {value:.1} %"),
        "daemon_cpu_us_per_packet" => format!("{value:.2} µs of CPU time per packet"),
        name => format!("{name} {value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::bench::report::tests::example;

    #[test]
    fn the_page_has_a_line_for_each_lane_with_its_ratio() {
        let page = page(&example());
        let words = page.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.starts_with("vxmesh 1.2.3 on A & B <CPU> (2 cores), Linux 6.1, 2026-"));
        assert!(words.contains("tcp-1: TCP, 1 stream [Gbit/s] kernel VXLAN 10.0 9.00-11.0 1.00 times"), "{page}");
        assert!(words.contains("vxmesh 20.0 18.0-22.0 2.00 times p50 20 µs"), "{page}");
        assert!(words.contains("vxmesh, idle 0.10 0.10-0.10 p50"), "{page}");
    }

    #[test]
    fn the_page_fits_80_columns() {
        let mut report = example();
        report.remarks.push("a long remark ".repeat(20));
        for row in rows::BENCH_ROWS {
            (report.rows[0].id, report.rows[0].title, report.rows[0].unit) = (row.id, row.title, row.unit);
            let page = page(&report);
            assert!(page.lines().all(|line| line.chars().count() <= 80), "{page}");
        }
    }

    #[test]
    fn seconds_are_bounded() {
        assert_eq!(seconds("0.5"), Ok(Duration::from_millis(500)));
        for bad in ["0", "-1", "1e9", "NaN", "inf", "", "2h"] {
            assert!(seconds(bad).is_err(), "{bad}");
        }
    }
}
