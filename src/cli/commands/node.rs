//! `vxmesh node`: ls, inspect, drain, update, rm.

use clap::Subcommand;
use vxmesh_controlplane::cluster::state::SLOW_ROUND_TRIP;

use super::node_drain::{NodeDrainArgs, NodeUpdateArgs};
use super::objects::{self, InspectFormatArg, ListArgs};
use super::ping::milliseconds;
use crate::api::{self, DataPath, NodeState};
use crate::cli::output::seal;
use crate::cli::output::{self, FormatArg, row};
use crate::client::Client;

/// List, inspect, drain and remove the cluster's hosts
///
/// A node is a host in the cluster. To join or leave, use `vxmesh cluster`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  vxmesh node ls
  vxmesh node inspect host-b
  vxmesh node drain host-b
  vxmesh node rm host-b")]
pub(in crate::cli) enum NodeCommand {
    /// List the cluster's hosts
    ///
    /// An asterisk marks this host. DATA is shown only for hosts that share a network with it.
    ///
    /// DATA shows the round-trip time, or how long this host's frames have been failing to arrive. `one way` means that
    /// only the other host's frames are lost. `slow` means that round trips take seconds, and `lossy` means that packet
    /// loss is persistently high.
    ///
    /// SEAL shows the cipher of the frames to a host, or `none` if the hosts lack a session (`vxmesh status` says why).
    /// With `plain`, only networks with `--opt encrypted` are encrypted on that path.
    ///
    /// An `--intermittent` host that does not answer is shown as `away`. JSON output and `--filter` also count it as
    /// `down`.
    #[command(alias = "list")]
    #[command(after_help = "\
Examples:
  vxmesh node ls
  vxmesh node ls --filter state=down --format json
  vxmesh node ls -q --no-trunc")]
    Ls(ListArgs),
    /// Show host details as a JSON array
    #[command(after_help = "\
Examples:
  vxmesh node inspect host-b
  vxmesh node inspect host-b host-c --format table")]
    Inspect {
        /// Names, ids or unique id prefixes
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        #[command(flatten)]
        output: InspectFormatArg,
    },
    Drain(NodeDrainArgs),
    Update(NodeUpdateArgs),
    /// Remove hosts that are permanently down
    ///
    /// The hosts' endpoints are removed too. Their addresses, subnets and VNIs pass to this host once all remaining
    /// hosts answer.
    ///
    /// Up to seven hosts vote on a removal, and a majority (quorum) must agree. If too many voters are lost, see
    /// `vxmesh cluster recover`. A removed host must rejoin. To remove a running host, run `vxmesh cluster leave` on
    /// it.
    #[command(alias = "remove")]
    #[command(after_help = "\
Examples:
  vxmesh node rm host-b
  vxmesh node rm host-b host-c")]
    Rm {
        /// Names, ids or unique id prefixes
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
        #[command(flatten)]
        output: FormatArg,
    },
}

impl NodeCommand {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        match self {
            NodeCommand::Ls(listing) => ls(client, &listing),
            NodeCommand::Inspect { nodes, output } => {
                objects::inspect(|name| client.node(name), &nodes, &output, summary)
            }
            NodeCommand::Drain(verb) => verb.run(client),
            NodeCommand::Update(verb) => verb.run(client),
            NodeCommand::Rm { nodes, output } => remove(client, &nodes, &output),
        }
    }
}

fn ls(client: &Client, listing: &ListArgs) -> anyhow::Result<()> {
    let nodes = client.nodes()?;
    let notice = notice(&nodes);
    listing.show(nodes, |nodes| Ok(table(nodes, |id| listing.id(id)) + &notice))
}

/// One more line if this host was removed from its cluster.
fn notice(nodes: &[api::NodeDetails]) -> String {
    let by = nodes.iter().find_map(|details| match &details.node.state {
        NodeState::Removed { by } => Some(by),
        _ => None,
    });
    by.map(|by| format!("\n{}\n", output::escape_control(&api::removal_notice(by)))).unwrap_or_default()
}

/// Nodes, one a line; `id` says how much of an id is shown.
pub(in crate::cli) fn table(nodes: &[api::NodeDetails], id: impl Fn(&str) -> String) -> String {
    let has_nat = nodes.iter().any(|details| details.node.path.is_some());
    let header = ["NAME", "ID", "STATE", if has_nat { "VTEP/PATH" } else { "VTEP" }, "DATA", "SEAL"];
    let table = output::table(&header, nodes.iter().map(|details| table_row(details, id(&details.node.id))));

    // Below the table, a line for each relayed node says why its path is not direct.
    let mut relayed = Vec::new();
    for api::NodeDetails { node, .. } in nodes {
        if let Some(path) = &node.path
            && path.relay.is_some()
        {
            relayed.push(format!("{} {path}", node.name));
        }
    }
    if relayed.is_empty() { table } else { format!("{table}\n{}", output::lines(relayed)) }
}

fn table_row(api::NodeDetails { node, loss, away, protection }: &api::NodeDetails, shown_id: String) -> Vec<String> {
    let name = if node.this { format!("{} *", node.name) } else { node.name.clone() };

    let mut shown_state = state(&node.state, *away);
    if !away && matches!(node.state, NodeState::Down { .. } | NodeState::Removed { .. }) {
        shown_state = output::highlight(shown_state);
    }
    if node.drained {
        shown_state += ", drained";
    }

    let address = match &node.path {
        Some(path) if node.behind_nat => format!("NAT, {}", path.brief()),
        _ if node.behind_nat => "NAT".to_owned(),
        _ => node.vtep.to_string(),
    };

    // A node that is away is expected to be silent, so it shows no faults.
    let data_path = data(node.data.as_ref().filter(|_| !away), *loss);
    let session = node.seal.as_ref().filter(|_| !away);
    let cipher = match protection.as_ref().filter(|it| !it.encrypted) {
        Some(_) if session.is_some_and(|it| it.wanted) => format!("{} or plain", seal::cipher(session)),
        Some(_) => "plain".to_owned(),
        None => seal::cipher(session),
    };
    vec![name, shown_id, shown_state, address, data_path, cipher]
}

/// A node's state, in a word or two.
fn state(state: &NodeState, is_away: bool) -> String {
    match state {
        NodeState::Down { seconds } if is_away => format!("away {}", brief(*seconds)),
        NodeState::Unknown if is_away => "away".into(),
        NodeState::Up => "up".into(),
        NodeState::Unknown => "unknown".into(),
        NodeState::Down { seconds } => format!("down {}", brief(*seconds)),
        NodeState::Removed { by } => format!("removed by {by}"),
        NodeState::Later(state) => api::as_it_came(state),
    }
}

/// The cell DATA: the worst that is known of the VXLAN path to a node, or else its round-trip time.
fn data(path: Option<&DataPath>, loss: Option<api::ProbeLoss>) -> String {
    match path {
        Some(DataPath { silent: Some(seconds), .. }) => output::highlight(format!("none for {}", brief(*seconds))),
        Some(DataPath { arrives: false, .. }) => output::highlight("one way"),
        Some(DataPath { round_trip: Some(micros), .. }) if u128::from(*micros) >= SLOW_ROUND_TRIP.as_micros() => {
            output::highlight(format!("slow {}", milliseconds(*micros)))
        }
        Some(DataPath { round_trip: Some(micros), .. }) => match loss {
            Some(api::ProbeLoss { percent, lasting: true }) => {
                output::highlight(format!("lossy {}, {percent} % lost", milliseconds(*micros)))
            }
            Some(api::ProbeLoss { percent, .. }) => format!("ok {}, {percent} % lost", milliseconds(*micros)),
            None => format!("ok {}", milliseconds(*micros)),
        },
        _ => "-".into(),
    }
}

/// A duration's largest unit only.
fn brief(seconds: u64) -> String {
    output::duration(seconds).split(' ').next().unwrap_or_default().to_owned()
}

/// Formats a node for the terminal, with a row for each property.
fn summary(details: &api::NodeDetails) -> String {
    let api::NodeDetails { node, loss, away, protection } = details;
    let drained = if node.drained { ", drained" } else { "" };
    // The VTEP address of a node behind NAT only identifies the node. No packet has that address.
    let vtep_remark = if node.behind_nat { " (only an identifier: the host is behind NAT)" } else { "" };
    let path_mtu = node.path_mtu.map_or("unknown".into(), |bytes| bytes.to_string());

    let mut rows = vec![
        row(["NAME", &node.name]),
        row(["ID", &node.id]),
        row(["THIS HOST", if node.this { "yes" } else { "no" }]),
        row(["STATE", &(state(&node.state, *away) + drained)]),
        row(["VTEP", &format!("{}{vtep_remark}", node.vtep)]),
        row(["CONTROL", &node.control.to_string()]),
        row(["VERSION", &node.version]),
        // Removing a node from the cluster takes a quorum of the nodes that vote.
        row(["VOTES", if node.votes { "yes" } else { "no" }]),
        row(["ENDPOINTS", &node.endpoints.to_string()]),
        row(["PATH MTU", &path_mtu]),
        // The state of the VXLAN path from this host to the node.
        row(["DATA", &data(node.data.as_ref(), *loss)]),
    ];

    // `path` says how frames travel if one of the two hosts is behind NAT.
    if let Some(path) = &node.path {
        rows.push(row(["PATH", &path.to_string()]));
    }
    if let Some(api::FrameProtection { encrypted, tagged, explanation, .. }) = protection {
        let how = match (encrypted, tagged) {
            (true, _) => "encrypted",
            (false, true) => "plain, with a tag",
            (false, false) => "plain",
        };
        rows.push(row(["FRAMES", &format!("{how}: {explanation}")]));
    }
    // These rows describe the encrypted session with the node.
    rows.extend(seal::summary(node.seal.as_ref()));
    output::columns("", rows)
}

/// Printed after a removal.
pub(super) const ROTATE_TOKEN_HINT: &str =
    "Anyone who knows the cluster's token can join again: run `vxmesh cluster token --rotate` to replace it.";

fn remove(client: &Client, nodes: &[String], output: &FormatArg) -> anyhow::Result<()> {
    let what = format!("Removing {}", nodes.join(", "));
    output::with_progress(&what, || client.remove_nodes(nodes))?;
    output.line(&nodes, &format!("Removed {}. {ROTATE_TOKEN_HINT}", nodes.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_trip_of_seconds_is_slow() {
        let path = |micros| {
            let (round_trip, silent) = (Some(micros), None);
            DataPath { round_trip, round_trip_microseconds: round_trip, silent, silent_seconds: silent, arrives: true }
        };
        assert_eq!(data(Some(&path(600_000)), None), "ok 600.0 ms");
        assert!(data(Some(&path(5_000_000)), None).contains("slow 5000.0 ms"));
    }

    #[test]
    fn the_time_that_a_node_is_down_is_short() {
        let down = |seconds| state(&NodeState::Down { seconds }, false);
        assert_eq!(down(0), "down 0s");
        assert_eq!(down(185), "down 3m");
        assert_eq!(down(90_000), "down 1day");
        assert_eq!(state(&NodeState::Up, false), "up");
    }
}
