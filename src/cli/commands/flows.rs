//! `vxmesh flows`: the connections or the DNS queries of all hosts, one a line.

use std::thread::sleep;
use std::time::{Duration, SystemTime};

use clap::Args;
use serde_json::Value;

use super::flow_table::{EndCell, FlowRow, FlowTable};
use crate::api::{self, DnsQuery, FlowQuery, FlowReport, ListCoverage, MOST_FLOWS, PartyKind, RefusingRule, Verdict};
use crate::cli::args::parse;
use crate::cli::output::container_names::ContainerNames;
use crate::cli::output::traffic_text::{TrafficWarnings, bytes, count, terminal_size};
use crate::cli::output::{self, FormatArg, OutputFormat};
use crate::client::{Client, path};

/// Poll interval of `--follow`.
const FLOWS_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Show open and recent connections or DNS queries on all hosts
///
/// TIME is the start time in UTC. SENT and RECV are the client's payload bytes, and PKTS counts both directions.
/// `shop:80>shop-2` shows a service and the chosen backend. External servers are shown by the name that the container
/// looked up.
///
/// VERDICT is `connecting`, `open`, `no-reply`, `closed` or `reset` if packets are forwarded. It is `refused` or
/// `unanswered` if the destination does not accept the connection, and `dropped`, with a reason, if vxmesh blocks the
/// connection. JSON output has one connection per line.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh flows
  vxmesh flows --follow --from web
  vxmesh flows --to outside
  vxmesh flows --to db:5432 --since 10m
  vxmesh flows --dns --refused
  vxmesh flows --refused --format json | jq -r .reason")]
pub(in crate::cli) struct FlowsArgs {
    /// Keep printing connections as they close; long-lived connections are also printed two seconds after they open
    #[arg(short, long)]
    follow: bool,
    /// Show DNS queries and answers; --to then matches the queried name
    #[arg(long, conflicts_with_all = ["port", "protocol"])]
    dns: bool,
    /// Only connections from this container, alias, service, host, address or subnet, or from `outside`
    #[arg(long, value_name = "ENDPOINT")]
    from: Option<String>,
    /// Only connections to this destination: anything --from accepts, or db:5432, db:53/udp, pypi.org or '*.github.com'
    #[arg(long, value_name = "ENDPOINT")]
    to: Option<String>,
    /// Only connections from or to this endpoint; same forms as --to
    #[arg(long, value_name = "ENDPOINT")]
    endpoint: Option<String>,
    /// Only connections with this port at either end, such as 80 or 8000-8100 (repeatable)
    #[arg(long, value_name = "PORT")]
    port: Vec<String>,
    /// Only this protocol: tcp, udp, sctp, icmp, arp, dns or a number (repeatable)
    #[arg(long, value_name = "PROTOCOL")]
    protocol: Vec<String>,
    /// Only connections from or to this network
    #[arg(long, value_name = "NETWORK")]
    network: Option<String>,
    /// Only connections where one end has this label; repeat to require several
    #[arg(short, long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Only connections active since this time, such as 10m or 2026-12-24T18:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse::time)]
    since: Option<SystemTime>,
    /// Only dropped, refused or unanswered connections, including those a dry-run rule would refuse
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
    /// Prints the matching connections or queries. With `--follow`, polls for newer ones until stdout is closed.
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let mut query = self.query(client);

        let width = terminal_size().map(|(width, _)| width);
        let mut table = if self.dns { FlowTable::of_queries(width) } else { FlowTable::of_connections(width) };
        let mut names = ContainerNames::default();
        let mut warnings = TrafficWarnings::default();
        loop {
            let (text, coverage) = self.fetch(client, &query, &mut table, &mut names)?;
            // `left_out` counts omitted matches, and `next` is the cursor for the next poll. The `missing` hosts have
            // not answered, which is no fault for the intermittent ones in `away`.
            let ListCoverage { left_out, next, missing, away, unknown_names, warnings: others } = coverage;

            // An unknown name in the filter is an error, except with `--follow`: its container may start later.
            if !self.follow
                && let Some(unknown) = unknown_names.first()
            {
                anyhow::bail!("{unknown}");
            }
            warnings.tell(&missing, &away, &[unknown_names, others].concat());
            if left_out > 0 {
                self.warn_left_out(left_out, &query);
            }

            let has_reader = output::write(&text)?;
            if !has_reader || !self.follow {
                return Ok(());
            }
            sleep(FLOWS_POLL_INTERVAL);
            query = FlowQuery { after: Some(next), last: None, since: None, ..query };
        }
    }

    /// Says how many matches the answer to `query` lacks, unless they are from before `--follow` began.
    fn warn_left_out(&self, left_out: u64, query: &FlowQuery) {
        let what = if self.dns { "queries" } else { "connections" };
        if !self.follow {
            anstream::eprintln!("{left_out} earlier {what} are not shown: raise --last, or use --from or --to");
        } else if query.after.is_some() {
            anstream::eprintln!("{left_out} {what} are not shown: filter with --from or --to");
        }
    }

    fn query(&self, client: &Client) -> FlowQuery {
        // A network may be given by its id, and one that was removed still has flows.
        let network =
            self.network.as_ref().map(|given| client.network(given).map_or(given.clone(), |network| network.name));
        FlowQuery {
            from: self.from.clone(),
            to: self.to.clone(),
            endpoint: self.endpoint.clone(),
            port: parse::comma_list(&self.port),
            protocol: parse::comma_list(&self.protocol),
            network,
            label: parse::comma_list(&self.label),
            since: self.since.map(seconds_ago),
            refused: self.refused,
            last: Some(self.last.into()),
            after: None,
        }
    }

    /// Asks the daemon once for the matching connections, or with `--dns` for the queries. Returns the text to print,
    /// and the coverage, which says what the list lacks and where the next poll goes on.
    fn fetch(
        &self,
        client: &Client,
        query: &FlowQuery,
        table: &mut FlowTable,
        names: &mut ContainerNames,
    ) -> anyhow::Result<(String, ListCoverage)> {
        let route = path(if self.dns { &["dns", "queries"] } else { &["flows"] });
        let route = format!("{route}?{}", url_parameters(query)?);

        if self.dns {
            let api::DnsQueryList { mut queries, coverage } = client.get(&route)?;
            let text = match self.output.format {
                OutputFormat::Json => output::json_lines(&queries)?,
                OutputFormat::Table => {
                    show_engine_names(client, names, queries.iter_mut().map(|query| &mut query.source).collect());
                    table.lines(queries.iter().map(query_row).collect())
                }
            };
            return Ok((text, coverage));
        }

        let api::FlowList { mut flows, coverage } = client.get(&route)?;
        let text = match self.output.format {
            OutputFormat::Json => output::json_lines(&flows)?,
            OutputFormat::Table => {
                let ends = flows.iter_mut().flat_map(|report| [&mut report.flow.source, &mut report.flow.destination]);
                show_engine_names(client, names, ends.collect());
                table.lines(flows.iter().map(flow_row).collect())
            }
        };
        Ok((text, coverage))
    }
}

/// Replaces the ids by which some containers are named with Docker's name and their host.
fn show_engine_names(client: &Client, names: &mut ContainerNames, mut parties: Vec<&mut api::Party>) {
    parties.retain(|party| party.kind == PartyKind::Container);
    names.look_up(client, parties.iter().map(|party| party.name.as_str()).collect());
    for party in parties {
        party.name = names.name_with_host(&party.name);
    }
}

fn seconds_ago(time: SystemTime) -> u64 {
    SystemTime::now().duration_since(time).unwrap_or_default().as_secs_f64().round() as u64
}

fn url_parameters(query: &FlowQuery) -> serde_json::Result<String> {
    let mut parameters = form_urlencoded::Serializer::new(String::new());
    if let Value::Object(fields) = serde_json::to_value(query)? {
        parameters.extend_pairs(fields.iter().map(|(name, value)| (name, api::as_it_came(value))));
    }
    Ok(parameters.finish())
}

/// A connection as a row of the table.
fn flow_row(FlowReport { flow, state, refusal, .. }: &FlowReport) -> FlowRow {
    let verdict = match (flow.fate.verdict, state) {
        (Verdict::Forwarded, Some(state)) => state.name(),
        (Verdict::Forwarded, None) if flow.open => "open",
        (Verdict::Forwarded, None) => "closed",
        (verdict, _) => verdict.name(),
    };
    let (result, explanation) = explained(verdict, flow.fate.drop_reason_desc.as_deref(), refusal);

    let packets = flow.amounts.sent_packets.saturating_add(flow.amounts.received_packets);
    let sent = bytes(flow.amounts.sent_bytes);
    let received = bytes(flow.amounts.received_bytes);
    FlowRow {
        time: flow.time.clone(),
        ends: end_cells(flow),
        middle: vec![sent, received, count(packets), duration(flow.duration_seconds)],
        result,
        brief_result: verdict.to_owned(),
        explanation,
        has_failed: flow.fate.verdict != Verdict::Forwarded || refusal.rule.is_some(),
    }
}

/// Builds the table cells for the client and the server of a connection, such as `web:40312` and `shop:80>shop-2`.
fn end_cells(flow: &api::Flow) -> [EndCell; 2] {
    let (protocol, ports) = match flow.l4.first_key_value() {
        Some((protocol, ports)) => (protocol.as_str(), *ports),
        None => ("", api::FlowPorts::default()),
    };
    let protocol_suffix = match protocol {
        "TCP" => String::new(),
        "ICMPv4" | "ICMPv6" => "/icmp".to_owned(),
        other => format!("/{}", other.to_ascii_lowercase()),
    };

    // A cell's `extra` is the part that is dropped first in a narrow terminal.
    let client = EndCell {
        name: bracketed(&flow.source.name, ports.source_port),
        port: String::new(),
        extra: port_suffix(ports.source_port),
    };

    // If a service has chosen a backend, the service is the server, and the backend follows it.
    let (server_name, backend) = match &flow.destination_service {
        Some(service) if flow.destination.kind != PartyKind::Service => {
            (&service.name, format!(">{}", flow.destination.name))
        }
        _ => (&flow.destination.name, String::new()),
    };
    let server = EndCell {
        name: bracketed(server_name, ports.destination_port),
        port: port_suffix(ports.destination_port) + &protocol_suffix,
        extra: backend,
    };
    [client, server]
}

/// Puts an IPv6 address in brackets if a port follows it.
fn bracketed(name: &str, port: Option<u16>) -> String {
    if port.is_some() && name.contains(':') { format!("[{name}]") } else { name.to_owned() }
}

fn port_suffix(port: Option<u16>) -> String {
    port.map(|port| format!(":{port}")).unwrap_or_default()
}

fn query_row(query: &DnsQuery) -> FlowRow {
    let has_failed = query.rcode != "NOERROR" || query.refusal.rule.is_some();
    let answer = match &query.addresses[..] {
        [] if query.rcode == "NOERROR" && ["A", "AAAA"].contains(&&*query.record_type) => "no address".to_owned(),
        [] => query.rcode.clone(),
        all => output::list(all),
    };
    let (result, explanation) = explained(&answer, None, &query.refusal);
    let brief_result = match &query.addresses[..] {
        [] => answer,
        [_] => "1 address".to_owned(),
        all => format!("{} addresses", all.len()),
    };

    FlowRow {
        time: query.time.clone(),
        ends: [&query.source.name, &query.name].map(|name| EndCell { name: name.clone(), ..EndCell::default() }),
        middle: vec![query.record_type.clone()],
        result,
        brief_result,
        explanation,
        has_failed,
    }
}

/// A verdict with its drop reason and its rule, and these two alone.
fn explained(word: &str, reason: Option<&str>, refusal: &RefusingRule) -> (String, String) {
    let rule = refusal.rule.as_ref();
    let rule = rule.map(|rule| if refusal.dry_run { format!("(dry run: {rule})") } else { format!("({rule})") });
    let why = reason.into_iter().chain(rule.as_deref()).collect::<Vec<_>>().join(" ");
    let colon = if reason.is_some() { ":" } else { "" };
    (format!("{word}{colon} {why}").trim_end().to_owned(), why)
}

fn duration(seconds: f64) -> String {
    match seconds {
        ..0.9995 => format!("{:.0}ms", seconds * 1000.0),
        ..99.95 => format!("{seconds:.1}s"),
        ..6000.0 => format!("{:.0}m", seconds / 60.0),
        _ => format!("{:.0}h", seconds / 3600.0),
    }
}
