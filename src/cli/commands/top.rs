//! `vxmesh top`: the containers of all hosts, by their traffic.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::Duration;

use clap::Args;
use vxmesh_controlplane::compact::OrderBy;
use vxmesh_controlplane::tables::shown_name::without_task_id;

use crate::api::{ContainerReport, ContainerTraffic, TrafficReport};
use crate::cli::args::keys;
use crate::cli::output::container_names::ContainerNames;
use crate::cli::output::traffic_text::{
    TrafficWarnings, abridged, bytes, count, share_width, terminal_size, warnings, wrapped,
};
use crate::cli::output::{self, FormatArg, OutputFormat};
use crate::client::{Client, path};

/// Matches the workers' reporting interval.
const TOP_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor to the top, and clears the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";
/// Turns automatic line wrap off. On a terminal that is too narrow even for short names, lines are cut off.
const LINE_WRAP_OFF: &str = "\x1b[?7l";
const LINE_WRAP_ON: &str = "\x1b[?7h";
const TOP_HEADER: [&str; 7] = ["NAME", "NODE", "SENT/S", "RECV/S", "TOTAL", "CONNS", "REFUSED"];
/// The five columns of numbers, and the gaps between all columns.
const COUNTERS_WIDTH: usize = 6 + 6 + 6 + 5 + 7 + 6 * 3;

/// Show live traffic for containers on all hosts
///
/// SENT/S and RECV/S are payload bytes in the last second. TOTAL counts both directions since the container was
/// attached or the daemon started. CONNS counts open connections, and REFUSED counts the connections that failed in the
/// last minute.
///
/// On a terminal, the table refreshes every second until you press q or Ctrl-C. Piped output and JSON are printed once.
/// JSON has one entry per container and network, and also lists who talks to whom.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh top
  vxmesh top --no-stream
  vxmesh top --format json | jq '.links[0]'")]
pub(in crate::cli) struct TopArgs {
    /// Print the table once, even on a terminal
    #[arg(long)]
    no_stream: bool,
    #[command(flatten)]
    output: FormatArg,
}

impl TopArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let is_json = self.output.format == OutputFormat::Json;
        let route = path(&["traffic"]) + if is_json { "" } else { "?no_links=true" };
        let mut names = ContainerNames::default();
        loop {
            let traffic: TrafficReport = client.get(&route)?;
            if !is_json {
                names.look_up(client, traffic.containers.iter().map(|it| it.traffic.container.name.as_str()).collect());
            }

            let terminal = terminal_size();
            let Some(size) = terminal.filter(|_| !is_json && !self.no_stream) else {
                TrafficWarnings::default().tell(&traffic.missing, &traffic.away, &traffic.warnings);
                let rows = containers(&traffic.containers, &names, terminal.is_some());
                return self.output.show(&traffic, &table(&rows, terminal.map(|(width, _)| width)));
            };

            let screen = screen(&traffic, &names, size);
            write_escapes(&[CLEAR_SCREEN, LINE_WRAP_OFF].concat())?;
            output::print(&screen)?;
            write_escapes(LINE_WRAP_ON)?;
            if keys::wait_for_quit(TOP_REFRESH_INTERVAL) {
                return Ok(());
            }
        }
    }
}

/// Bypasses `output`, which strips escape sequences when colours are off.
fn write_escapes(codes: &str) -> io::Result<()> {
    io::stdout().write_all(codes.as_bytes())?;
    io::stdout().flush()
}

/// The busiest containers and the warnings, with a row left for the cursor.
fn screen(traffic: &TrafficReport, names: &ContainerNames, (width, height): (usize, usize)) -> String {
    let warnings = warnings(&traffic.missing, &traffic.away, &traffic.warnings);
    let mut footer: Vec<String> =
        warnings.iter().flat_map(|warning| wrapped(warning, width)).take(height / 4).collect();

    let mut rows = containers(&traffic.containers, names, true);
    // The header and the cursor take a row each.
    let room = height.saturating_sub(2 + footer.len());
    if rows.len() > room {
        let rest = rows.drain(room.saturating_sub(1)..).count();
        footer.insert(0, format!("and {rest} more: --no-stream shows all of them"));
    }
    table(&rows, Some(width)) + &output::lines(footer)
}

/// One row for each container, the busiest first. Its name and host tell it from the others. With `is_brief`, names
/// are short.
fn containers(endpoints: &[ContainerReport], names: &ContainerNames, is_brief: bool) -> Vec<ContainerTraffic> {
    let mut joined: BTreeMap<_, ContainerTraffic> = BTreeMap::new();
    for ContainerReport { traffic, container_id, .. } in endpoints {
        let party = &traffic.container;
        let key = (names.name(&party.name), &party.node_name, container_id.as_ref().or(party.id.as_ref()));
        joined.entry(key).and_modify(|sum| add(sum, traffic)).or_insert_with(|| traffic.clone());
    }

    let mut rows: Vec<_> = joined.into_values().collect();
    give_unique_names(&mut rows, is_brief);
    // Only now, because replicas are on the same network: appending it would not tell them apart.
    for party in rows.iter_mut().map(|row| &mut row.container) {
        party.name = names.name(&party.name).to_owned();
    }
    rows.order_by(|a, b| a.order().cmp(&b.order()));
    rows
}

/// Appends the network to names that several rows have. With `is_brief`, other names lose their task id, where they
/// stay unique without it.
fn give_unique_names(rows: &mut [ContainerTraffic], is_brief: bool) {
    let mut uses: BTreeMap<String, usize> = BTreeMap::new();
    for name in rows.iter().map(|row| &row.container.name) {
        *uses.entry(name.clone()).or_default() += 1;
        let short = without_task_id(name);
        if short != name {
            *uses.entry(short.to_owned()).or_default() += 1;
        }
    }

    for party in rows.iter_mut().map(|row| &mut row.container) {
        let short = without_task_id(&party.name);
        if uses[&party.name] > 1 {
            party.name = format!("{}.{}", party.name, party.network.as_deref().unwrap_or_default());
        } else if is_brief && uses[short] == 1 {
            party.name = short.to_owned();
        }
    }
}

fn add(sum: &mut ContainerTraffic, more: &ContainerTraffic) {
    sum.amounts.include(more.amounts);
    sum.sent_bytes_per_second = sum.sent_bytes_per_second.saturating_add(more.sent_bytes_per_second);
    sum.received_bytes_per_second = sum.received_bytes_per_second.saturating_add(more.received_bytes_per_second);
    sum.last_minute_bytes = sum.last_minute_bytes.saturating_add(more.last_minute_bytes);
    sum.connections = sum.connections.saturating_add(more.connections);
    sum.refused = sum.refused.saturating_add(more.refused);
}

/// Draws the rows. With a terminal's `width`, the names of containers and nodes are shortened to fit.
fn table(rows: &[ContainerTraffic], width: Option<usize>) -> String {
    let mut widest = ["NAME".len(), "NODE".len()];
    for [name, node] in rows.iter().map(name_and_node) {
        widest[0] = widest[0].max(name.chars().count());
        widest[1] = widest[1].max(node.chars().count());
    }
    let [name_width, node_width] =
        width.map_or(widest, |width| share_width(widest, width.saturating_sub(COUNTERS_WIDTH)));

    let cells = rows.iter().map(|traffic| {
        let [name, node] = name_and_node(traffic);
        vec![
            abridged(&name, name_width),
            abridged(&node, node_width),
            bytes(traffic.sent_bytes_per_second),
            bytes(traffic.received_bytes_per_second),
            bytes(traffic.amounts.bytes()),
            count(traffic.connections),
            if traffic.refused > 0 { output::highlight(count(traffic.refused)) } else { count(0) },
        ]
    });
    output::table(&TOP_HEADER, cells)
}

fn name_and_node(ContainerTraffic { container, .. }: &ContainerTraffic) -> [String; 2] {
    [container.name.as_str(), container.node_name.as_deref().unwrap_or_default()].map(output::escape_control)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::MissingNode;

    fn endpoint(name: &str, network: &str, container: &str) -> ContainerReport {
        let endpoint = json!({
            "kind": "container", "name": name, "network": network, "container_id": container,
            "node_name": "ip-10-0-113-201.eu-central-1.compute.internal", "sent_bytes_per_second": 1234,
            "received_bytes_per_second": 1234, "last_minute_bytes": 0, "connections": 12_345, "refused": 0,
            "sent_bytes": 1234, "received_bytes": 0, "sent_packets": 0, "received_packets": 0,
        });
        serde_json::from_value(endpoint).unwrap()
    }

    #[test]
    fn a_container_is_one_row_and_namesakes_have_their_networks() {
        let all = [("api", "front", "1"), ("api", "back", "1"), ("db", "front", "2"), ("db", "back", "3")];
        let rows =
            containers(&all.map(|(name, network, id)| endpoint(name, network, id)), &ContainerNames::default(), true);
        let rows: Vec<_> = rows.iter().map(|it| (&*it.container.name, it.amounts.sent_bytes)).collect();
        assert_eq!(rows, [("api", 2468), ("db.back", 1234), ("db.front", 1234)]);
    }

    #[test]
    fn the_screen_has_room_for_tasks_of_swarm_and_long_warnings() {
        let task = |n| endpoint(&format!("shop_frontend.{n}.k3j2h4g5f6d7s8a9p0o1i2u3y"), "blue", "1");
        let missing = vec![MissingNode { node_name: "host-b".into(), reason: "it does not answer ".repeat(9) }; 9];
        let traffic = TrafficReport { containers: (1..99).map(task).collect(), missing, ..Default::default() };
        let screen = screen(&traffic, &ContainerNames::default(), (80, 24));
        assert!(screen.lines().count() == 23 && screen.lines().all(|line| line.chars().count() <= 80), "{screen}");
        assert!(screen.contains("\nshop_frontend.1 ") && screen.contains("and 83 more"), "{screen}");
    }
}
