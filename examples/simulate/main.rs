//! Runs the cluster's core in a simulated world, and reports how fast it is.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Parser;
use support::sim;
use support::sim::churn::Costs;
use support::sim::measure::{Figures, measure, seconds};
use support::sim::scale::{ScaleFigures, measure_scale};
use support::sim::scenario::{self, Size};

/// What a host's tables may take with `--scale`.
const MAX_TABLE_BYTES: usize = 200_000_000;

/// Runs the cluster's core in a simulated world, with random work and random faults, and checks
/// what must always hold.
#[derive(Parser)]
#[command(after_help = "\
Examples:
  # A thousand seeds of small clusters
  cargo simulate --seeds 1000
  # Ten seeds of 500 nodes
  cargo simulate --nodes 500 --seeds 10
  # One seed again
  cargo simulate --first 17 --seeds 1
  # The costs of 1,000 nodes with 100,000 endpoints
  cargo simulate --scale 1000
  # A fleet of 20 hosts, of which 5,000 are replaced
  cargo simulate --replacements 5000
  # The figures of docs/internals/simulation.md, written anew
  cargo simulate --report docs/internals/simulation.md")]
struct Arguments {
    /// Nodes of each cluster [default: 3 to 7, depending on the seed]
    #[arg(long)]
    nodes: Option<usize>,
    /// The number of seeds
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// The first seed
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// Seconds with faults
    #[arg(long, default_value_t = 20)]
    trouble: u64,
    /// Measures how fast clusters are instead, and writes the figures to this page
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Replaces this many hosts of a fleet instead, and compares its costs with those after 100 [default nodes: 20]
    #[arg(long, value_name = "COUNT", conflicts_with = "report")]
    replacements: Option<usize>,
    /// Sizes of the measured clusters, in nodes
    #[arg(long, value_delimiter = ',', default_value = "3,5,10,32,100")]
    sizes: Vec<usize>,
    /// Measures the costs of one cluster of so many nodes instead, each with 100 endpoints
    #[arg(long, value_name = "NODES", value_parser = clap::value_parser!(u16).range(3..4096))]
    scale: Option<u16>,
    /// With --scale: how many new endpoints are timed
    #[arg(long, default_value_t = 100)]
    attaches: usize,
}

fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    if let Some(hosts) = arguments.scale {
        return scale(hosts.into(), arguments.attaches, arguments.first);
    }
    if let Some(count) = arguments.replacements {
        return replace(arguments.first, arguments.nodes.unwrap_or(20), count);
    }
    match &arguments.report {
        Some(page) => report(page, &arguments.sizes),
        None => run(&arguments),
    }
}

fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let trouble = Duration::from_secs(arguments.trouble);
    let mut failed = 0;
    let mut equal = Vec::new();
    for seed in arguments.first..arguments.first + arguments.seeds {
        let size = match arguments.nodes {
            Some(hosts) => Size { hosts, trouble, rounds: 1 },
            None => Size { trouble, ..Size::small(seed) },
        };
        match scenario::run(seed, size) {
            Ok(outcome) => equal.extend(outcome.equal),
            Err(why) => {
                failed += 1;
                let nodes = arguments.nodes.map_or_else(String::new, |n| format!(" --nodes {n}"));
                println!(
                    "seed {seed}: {why}\nagain: cargo simulate --first {seed} --seeds 1 \
                     --trouble {}{nodes}",
                    arguments.trouble
                );
            }
        }
    }
    println!(
        "{} seeds, {failed} failed; tables equal after healing: median {:.1} s, p99 {:.1} s",
        arguments.seeds,
        seconds(&equal, 50),
        seconds(&equal, 99)
    );
    if failed > 0 {
        bail!("{failed} of {} seeds failed", arguments.seeds);
    }
    for seed in 0..3 {
        scenario::slow_member(seed, 32, trouble).map_err(anyhow::Error::msg)?;
        scenario::copies(seed).map_err(anyhow::Error::msg)?;
        sim::deletions::many_deletions(seed, 100).map_err(anyhow::Error::msg)?;
        sim::fleet::founding(seed, 8).map_err(anyhow::Error::msg)?;
        sim::churn::departures_beside_a_dead_host(seed).map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

fn scale(hosts: usize, attaches: usize, seed: u64) -> anyhow::Result<()> {
    let figures = measure_scale(hosts, attaches, seed).map_err(anyhow::Error::msg)?;
    println!("{}{}", ScaleFigures::HEAD, figures.row());
    if figures.memory > MAX_TABLE_BYTES || seconds(&figures.spread, 99) > 1.0 {
        bail!("a host takes more than 200 MB, or a new endpoint more than 1 s");
    }
    Ok(())
}

fn replace(seed: u64, hosts: usize, count: usize) -> anyhow::Result<()> {
    let marks = [count.min(100), count.min(1000), count];
    let costs = sim::churn::replacements(seed, hosts, &marks).map_err(anyhow::Error::msg)?;
    println!("| replacements | join response, bytes | entries per host | total bytes | longest address reclaim |");
    println!("| ---: | ---: | ---: | ---: | ---: |");
    for Costs { replacements, join_bytes, entries, entry_bytes, address_wait } in &costs {
        println!("| {replacements} | {join_bytes} | {entries} | {entry_bytes} | {address_wait} replacements |");
    }
    costs.iter().try_for_each(|later| later.check_against(&costs[0])).map_err(anyhow::Error::msg)
}

fn report(page: &PathBuf, sizes: &[usize]) -> anyhow::Result<()> {
    let mut table = Figures::HEAD.to_owned();
    for hosts in sizes {
        let times = if *hosts > 100 { 8 } else { 40 };
        let figures = measure(*hosts, 1, times).map_err(anyhow::Error::msg)?;
        println!("{}", figures.row());
        table += &figures.row();
        table.push('\n');
    }
    let text = include_str!("page.md").replace("{{table}}\n", &table);
    fs::write(page, text).with_context(|| format!("cannot write {}", page.display()))
}
