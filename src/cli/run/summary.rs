//! What `vxmesh run` prints after the command: the refusals, or the list of `--learn`.

use std::collections::BTreeMap;

use crate::api::{self, FlowReport, Verdict};
use crate::client::{Client, path};
use crate::core::policy::{Peer, Target};

/// A scan would fill the screen.
const MAX_REFUSAL_LINES: usize = 20;
/// A name that was refused has no port yet.
const LIKELY_PORT: u16 = 443;

pub(super) fn learned(client: &Client, endpoint: &str) -> anyhow::Result<Vec<String>> {
    let suggestions: api::PolicySuggestions =
        client.get(&format!("{}?subject={endpoint}", path(&["policy", "suggestions"])))?;
    let list = match suggestions.targets.join(",") {
        list if list.is_empty() => "the command has reached no server".to_owned(),
        list if list.contains('[') => format!("to allow what the command has reached: --allow '{list}'"),
        list => format!("to allow what the command has reached: --allow {list}"),
    };
    Ok(suggestions.warnings.into_iter().chain([list]).collect())
}

pub(super) fn refusals(client: &Client, endpoint: &str) -> anyhow::Result<Vec<String>> {
    let list: api::FlowList = client.get(&format!("{}?from={endpoint}&refused=true", path(&["flows"])))?;
    let mut counts: BTreeMap<Refusal, u64> = BTreeMap::new();
    for flow in list.flows.iter().filter(|it| it.flow.fate.verdict == Verdict::Dropped) {
        *counts.entry(Refusal::of(flow)).or_default() += 1;
    }
    let mut lines: Vec<String> = counts.iter().take(MAX_REFUSAL_LINES).map(|(it, count)| it.line(*count)).collect();
    if counts.len() > lines.len() {
        lines.push(format!("refused: {} more; --learn lists all that the command needs", counts.len() - lines.len()));
    }
    Ok(lines)
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Refusal {
    server: String,
    protocol: String,
    remedy: String,
}

impl Refusal {
    fn of(FlowReport { flow, refusal, .. }: &FlowReport) -> Refusal {
        let (protocol, port) = flow.l4.iter().next().map_or(("", None), |(name, at)| (&**name, at.destination_port));
        let name = &flow.destination.name;
        let with_port = |port| if name.contains(':') { format!("[{name}]:{port}") } else { format!("{name}:{port}") };
        let server = port.filter(|_| protocol != "DNS").map_or(name.clone(), with_port);
        let target = match protocol {
            "DNS" => with_port(LIKELY_PORT),
            "TCP" => server.clone(),
            "ICMPv4" | "ICMPv6" => format!("{name}/icmp"),
            other => format!("{server}/{}", other.to_ascii_lowercase()),
        };
        // The command chooses the names, and people paste the advice into a shell.
        let is_plain = |it: Target| {
            matches!(it.peer, Peer::Domain(_) | Peer::Prefix(_) | Peer::Name(_)) && it.to_string() == target
        };
        let is_missing_rule = refusal.rule.is_some() && refusal.rule_id.is_none();
        let remedy = match is_missing_rule && target.parse().is_ok_and(is_plain) {
            true if target.contains('[') => format!(". To allow it, add: --allow '{target}'"),
            true => format!(". To allow it, add: --allow {target}"),
            false => flow.fate.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default(),
        };
        Refusal { server, protocol: protocol.to_owned(), remedy }
    }

    fn line(&self, count: u64) -> String {
        let times = if count == 1 { "once".to_owned() } else { format!("{count} times") };
        format!("refused: {} ({}, {times}){}", self.server, self.protocol, self.remedy)
    }
}
