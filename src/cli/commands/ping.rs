//! `vxmesh ping`: tests the control and data paths to a node or an endpoint.

use std::net::IpAddr;

use anyhow::{Context, bail};
use clap::Args;
use vxmesh_controlplane::tables::shell_word;

use crate::api::{self, EndpointPing, ErrorCode, Holder};
use crate::cli::args::container;
use crate::cli::output::{self, FormatArg};
use crate::client::{Client, path};

/// Test the control and data paths to another host or container
///
/// Tests control traffic over TCP and UDP, the data port in both directions, the path MTU and packet loss. For an
/// endpoint, tests its host first, then pings the endpoint from the local daemon. On failure, suggests a fix and exits
/// with status 1.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh ping host-b
  vxmesh ping db
  vxmesh ping host-b --format json")]
pub(in crate::cli) struct PingArgs {
    /// A host or endpoint (name, id or unique id prefix); for a service or an alias, one container is chosen
    #[arg(value_name = "NODE|ENDPOINT")]
    target: String,
    #[command(flatten)]
    output: FormatArg,
}

/// The result of the command.
#[derive(Debug, serde::Serialize)]
struct PingReport {
    /// `None` if the endpoint is on this host.
    node: Option<api::PingDetails>,
    /// `None` if a node was named.
    endpoint: Option<EndpointPing>,
}

impl PingArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        let found = self.find(client)?;
        self.output.show(&found, &output::columns("", rows(&found)))?;
        match advice(&found) {
            Some(advice) => bail!(advice),
            None => Ok(()),
        }
    }

    /// Pings the target. It is taken as a node's name first, then as an endpoint or service, and last as a node's id.
    fn find(&self, client: &Client) -> anyhow::Result<PingReport> {
        let nodes = Vec::from_iter(client.nodes()?.into_iter().map(|details| details.node));
        if nodes.iter().any(|node| node.name.eq_ignore_ascii_case(&self.target)) {
            return Ok(PingReport { node: Some(ping_node(client, &self.target)?), endpoint: None });
        }

        let chosen = container::chosen_for(client, &self.target)?;
        let reference = chosen.as_ref().map_or(&self.target, |chosen| &chosen.id);
        match client.endpoint(reference) {
            Ok(details) => return ping_endpoint(client, &details.endpoint),
            // The daemon's message lists the networks and ids to choose from.
            Err(error) if error.code() == Some(ErrorCode::Conflict) => return Err(error.into()),
            Err(_) => {}
        }

        if let Some(node) = nodes.iter().find(|node| self.target.parse::<IpAddr>() == Ok(node.vtep)) {
            bail!("{} is the address of host {}: run `vxmesh ping {}`", node.vtep, node.name, shell_word(&node.name));
        }
        let node = ping_node(client, &self.target)
            .with_context(|| format!("there is no endpoint {:?} either", self.target))?;
        Ok(PingReport { node: Some(node), endpoint: None })
    }
}

/// Pings an endpoint's host if that is another one, and then the endpoint, unless its host does not answer.
fn ping_endpoint(client: &Client, endpoint: &api::Endpoint) -> anyhow::Result<PingReport> {
    let node = match &endpoint.holder {
        Holder::Remote { node, .. } => Some(ping_node(client, node)?),
        Holder::Local { .. } | Holder::Later(_) => None,
    };
    if endpoint.away {
        return Ok(PingReport { node, endpoint: None });
    }

    let answer = output::with_progress("Trying", || client.get(&path(&["endpoints", &endpoint.id, "ping"])))?;
    Ok(PingReport { node, endpoint: Some(answer) })
}

fn ping_node(client: &Client, node: &str) -> anyhow::Result<api::PingDetails> {
    output::with_progress("Trying", || client.get(&path(&["nodes", node, "ping"])))
}

fn rows(found: &PingReport) -> Vec<Vec<String>> {
    let mut rows = found.node.as_ref().map(node_rows).unwrap_or_default();
    if let Some(EndpointPing { name, address, tried, round_trip, .. }) = &found.endpoint {
        let result = if *tried { time(*round_trip) } else { "not tried: internal network".into() };
        rows.push(vec![format!("endpoint {name}, {address}"), result]);
    }
    rows
}

/// Builds the table that `ping` prints for a node: a row with a label and a result for each test. These are the
/// round-trip times of control traffic and of VXLAN data, the path MTU, and the packet loss.
fn node_rows(api::PingDetails { ping, loss }: &api::PingDetails) -> Vec<Vec<String>> {
    let api::Ping { node: name, vtep, control_port, data_port, packet_limit, .. } = ping;
    let mut rows = match &ping.path {
        // `path` is set if one of the two hosts is behind NAT. Control datagrams then use the data port too.
        Some(path) => vec![
            vec![format!("host {name}"), output::escape_control(&path.to_string())],
            vec!["control, TCP".to_owned(), time(ping.control_tcp)],
            vec![format!("control, UDP {data_port}"), time(ping.control_udp)],
        ],
        None => vec![
            vec![format!("host {name}"), vtep.to_string()],
            vec![format!("control, TCP {control_port}"), time(ping.control_tcp)],
            vec![format!("control, UDP {control_port}"), time(ping.control_udp)],
        ],
    };

    rows.push(vec![format!("data, UDP {data_port}, to {name}"), time(ping.data_there)]);
    rows.push(vec![format!("data, UDP {data_port}, from {name}"), time(ping.data_back)]);

    let path_mtu = match ping.packet {
        None => output::highlight("none arrived"),
        Some(size) if size < *packet_limit => output::highlight(format!("{size} of {packet_limit} bytes")),
        Some(size) => format!("{size} of {packet_limit} bytes"),
    };
    rows.push(vec!["largest packet".to_owned(), path_mtu]);

    if let Some(loss) = loss {
        let lost = format!("{} %", loss.percent);
        let lost = if loss.lasting { output::highlight(lost) } else { lost };
        rows.push(vec!["round-trip loss".to_owned(), lost]);
    }
    rows
}

fn time(micros: Option<u64>) -> String {
    match micros {
        Some(micros) => format!("ok, {}", milliseconds(micros)),
        None => output::highlight("NO ANSWER"),
    }
}

/// Writes milliseconds with one decimal, or two for short times.
pub(in crate::cli) fn milliseconds(micros: u64) -> String {
    let digits = if micros < 100 { 2 } else { 1 };
    format!("{:.digits$} ms", micros as f64 / 1000.0)
}

/// Suggests a fix for the first fault.
fn advice(found: &PingReport) -> Option<String> {
    // Loss makes any other test fail now and then.
    if let Some(lossy) = found.node.as_ref().filter(|node| node.loss.is_some_and(|loss| loss.lasting)) {
        return Some(format!(
            "the path to {} loses packets: check for a bad cable, a weak wireless signal, a saturated link or a \
             traffic policer",
            lossy.ping.node
        ));
    }

    found.node.as_ref().and_then(|node| node.ping.advice("this host")).or_else(|| {
        let endpoint = found.endpoint.as_ref().filter(|e| e.tried && e.round_trip.is_none())?;
        Some(format!(
            "{} does not answer pings: check that its container is running and allowed to reply",
            endpoint.name
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_short() {
        assert_eq!([40, 240, 12_345].map(milliseconds), ["0.04 ms", "0.2 ms", "12.3 ms"]);
    }
}
