//! `vxmesh top`: the containers of all hosts, by their traffic.

use std::collections::BTreeMap;
use std::io;
use std::thread::sleep;
use std::time::Duration;

use clap::Args;

use super::output::{self, FormatArg, OutputFormat};
use super::traffic_text::{MissingNodeWarnings, bytes, count, warning};
use crate::api::{ContainerTraffic, Traffic};
use crate::client::{Client, path};

/// Matches the workers' reporting interval.
const TOP_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor to the top, and clears the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Show the containers of all hosts by their traffic, live
///
/// SENT/S and RECV/S are payload bytes in the last second, and TOTAL is their sum since the attach or the daemon's
/// start. CONNS are the open connections. REFUSED counts the container's failed connections of the last minute. A
/// terminal redraws the table each second, until Ctrl-C. Pipes get the table once. JSON is printed once, and also lists
/// who talks to whom.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh top
  vxmesh top --no-stream
  vxmesh top --format json | jq '.links[0]'")]
pub(super) struct TopArgs {
    /// Print the table once, also on a terminal
    #[arg(long)]
    no_stream: bool,
    #[command(flatten)]
    output: FormatArg,
}

impl TopArgs {
    pub(super) fn run(self, client: &Client) -> anyhow::Result<()> {
        loop {
            let traffic: Traffic = client.get(&path(&["traffic"]))?;
            let terminal = terminal_size::terminal_size_of(io::stdout()).filter(|_| !self.no_stream);
            let (OutputFormat::Table, Some((_, height))) = (self.output.format, terminal) else {
                MissingNodeWarnings::default().tell(&traffic.missing);
                return self.output.show(&traffic, &table(&traffic.containers, usize::MAX));
            };
            let warnings = traffic.missing.iter().take(3).map(|missing| warning(missing) + "\n");
            let warnings: Vec<String> = warnings.collect();
            // The header, the line about the rest, and the cursor. Warnings may wrap.
            let rows = usize::from(height.0).saturating_sub(3 + 2 * warnings.len());
            let screen = table(&traffic.containers, rows) + &warnings.concat();
            // Bypasses `output`, which strips escape sequences when colours are off.
            io::Write::write_all(&mut io::stdout(), CLEAR_SCREEN.as_bytes())?;
            output::print(&screen)?;
            sleep(TOP_REFRESH_INTERVAL);
        }
    }
}

/// The first `most` containers.
fn table(containers: &[ContainerTraffic], max: usize) -> String {
    let mut namesakes: BTreeMap<&str, usize> = BTreeMap::new();
    containers.iter().for_each(|it| *namesakes.entry(&it.container.name).or_default() += 1);
    let row = |it: &ContainerTraffic| {
        let (name, network) = (&it.container.name, it.container.network.as_deref().unwrap_or_default());
        vec![
            if namesakes[&**name] > 1 { format!("{name}.{network}") } else { name.clone() },
            it.container.node_name.clone().unwrap_or_default(),
            bytes(it.sent_bytes_per_second),
            bytes(it.received_bytes_per_second),
            bytes(it.amounts.bytes()),
            count(it.connections),
            if it.refused > 0 { output::highlight(count(it.refused)) } else { count(0) },
        ]
    };
    let header = ["NAME", "NODE", "SENT/S", "RECV/S", "TOTAL", "CONNS", "REFUSED"];
    let table = output::table(&header, containers.iter().take(max).map(row));
    match containers.len().saturating_sub(max) {
        0 => table,
        rest => format!("{table}and {rest} more: --no-stream shows all\n"),
    }
}
