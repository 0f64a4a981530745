//! `vxmesh flows`: the connections of all hosts, one a line.

use std::thread::sleep;
use std::time::Duration;

use clap::Args;

use super::output::{self, FormatArg, OutputFormat};
use super::traffic_text::{MissingNodeWarnings, bytes, count, host_port};
use crate::api::{Flow, Flows, MOST_FLOWS, PartyKind, Verdict};
use crate::client::{Client, path};

/// Poll interval of `--follow`.
const FLOWS_POLL_INTERVAL: Duration = Duration::from_millis(500);
const FLOWS_HEADER: [&str; 8] = ["TIME", "FROM", "TO", "SENT", "RECV", "PKTS", "FOR", "VERDICT"];

/// Show the open and the latest connections of all hosts
///
/// TIME is the start, in UTC. SENT and RECV are the client's payload bytes, and PKTS counts both directions.
/// `shop:80>shop-2` is a service and the backend that it has chosen. VERDICT is `open` or `closed` if packets pass,
/// `refused` or `unanswered` if the destination does not accept the connection, and `dropped` with a reason if vxmesh
/// stops it. JSON has one connection a line.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh flows
  vxmesh flows --follow --from web
  vxmesh flows --to outside
  vxmesh flows --refused --format json | jq -r .reason")]
pub(super) struct FlowsArgs {
    /// Keep printing connections as they end; a long-lived connection also has a line after two seconds
    #[arg(short, long)]
    follow: bool,
    /// Only connections that this container, service, host or address has opened; or `outside`
    #[arg(long, value_name = "ENDPOINT")]
    from: Option<String>,
    /// Only connections to this one, likewise
    #[arg(long, value_name = "ENDPOINT")]
    to: Option<String>,
    /// Only connections that were dropped, refused or not answered
    #[arg(long)]
    refused: bool,
    /// Show only the latest N connections
    #[arg(short = 'n', long, value_name = "N", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u16).range(..=MOST_FLOWS as i64))]
    last: u16,
    #[command(flatten)]
    output: FormatArg,
}

impl FlowsArgs {
    pub(super) fn run(self, client: &Client) -> anyhow::Result<()> {
        let (mut warnings, mut lines) = (MissingNodeWarnings::default(), FlowsPrinter::default());
        let mut answer: Flows = client.get(&self.path(("last", &self.last.to_string())))?;
        if answer.left_out > 0 && !self.follow {
            anstream::eprintln!("{} earlier connections are left out: see --last, --from and --to", answer.left_out);
        }
        loop {
            warnings.tell(&answer.missing);
            let text = match self.output.format {
                OutputFormat::Table => lines.of(&answer.flows),
                OutputFormat::Json => output::json_lines(&answer.flows)?,
            };
            if !(output::write(&text)? && self.follow) {
                return Ok(());
            }
            sleep(FLOWS_POLL_INTERVAL);
            answer = client.get(&self.path(("after", &answer.next)))?;
            if answer.left_out > 0 {
                anstream::eprintln!("{} connections are left out: choose some with --from or --to", answer.left_out);
            }
        }
    }

    fn path(&self, more: (&str, &str)) -> String {
        let refused = self.refused.then_some("true");
        let given = [("from", self.from.as_deref()), ("to", self.to.as_deref()), ("refused", refused)];
        let given = given.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(given.chain([more])).finish();
        format!("{}?{query}", path(&["flows"]))
    }
}

/// A table that is printed in instalments. Columns only get wider.
#[derive(Default)]
struct FlowsPrinter {
    widths: Option<[usize; FLOWS_HEADER.len()]>,
}

impl FlowsPrinter {
    fn of(&mut self, flows: &[Flow]) -> String {
        let header = self.widths.is_none().then(|| FLOWS_HEADER.map(str::to_owned));
        let rows: Vec<_> = header.into_iter().chain(flows.iter().map(cells)).collect();
        let widths = self.widths.get_or_insert([8, 4, 2, 6, 6, 4, 5, 0]);
        for row in &rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        let line = |row: &[String; FLOWS_HEADER.len()]| {
            let cells = row.iter().zip(&*widths).map(|(cell, width)| format!("{cell:width$}  "));
            output::coloured(cells.collect::<String>().trim_end()) + "\n"
        };
        rows.iter().map(line).collect()
    }
}

fn cells(flow: &Flow) -> [String; FLOWS_HEADER.len()] {
    let (protocol, ports) = flow.l4.iter().next().map_or(("", Default::default()), |(p, at)| (&**p, *at));
    let (amounts, called) = (flow.amounts, flow.destination_service.as_ref().map(|service| &service.name));
    let protocol = match protocol {
        "TCP" => String::new(),
        "ICMPv4" | "ICMPv6" => "/icmp".to_owned(),
        other => format!("/{}", other.to_ascii_lowercase()),
    };
    let to = match called.filter(|_| flow.destination.kind != PartyKind::Service) {
        Some(service) => format!("{}{protocol}>{}", host_port(service, ports.destination_port), flow.destination.name),
        None => host_port(&flow.destination.name, ports.destination_port) + &protocol,
    };
    let verdict = match (flow.fate.verdict, &flow.fate.drop_reason_desc) {
        (Verdict::Forwarded, _) => if flow.open { "open" } else { "closed" }.to_owned(),
        (verdict, Some(reason)) => output::highlight(format!("{}: {reason}", verdict.name())),
        (verdict, None) => output::highlight(verdict.name()),
    };
    [
        flow.time.get(11..19).unwrap_or_default().to_owned(),
        host_port(&flow.source.name, ports.source_port),
        to,
        bytes(amounts.sent_bytes),
        bytes(amounts.received_bytes),
        count(amounts.sent_packets.saturating_add(amounts.received_packets)),
        duration(flow.duration_seconds),
        verdict,
    ]
    .map(|cell| output::escape_control(&cell))
}

fn duration(seconds: f64) -> String {
    match seconds {
        ..0.9995 => format!("{:.0}ms", seconds * 1000.0),
        ..99.95 => format!("{seconds:.1}s"),
        ..6000.0 => format!("{:.0}m", seconds / 60.0),
        _ => format!("{:.0}h", seconds / 3600.0),
    }
}
