//! What `vxmesh run` prints after the command: the refusals, or the list of `--learn`.

use std::collections::BTreeMap;

use crate::api::{self, Action, Direction, FlowReport, PartyKind, Verdict};
use crate::client::{Client, path};
use crate::core::policy::{HOST_WORD, Peer, Ports, Target, is_public};
use crate::core::stats::drops::DropReason;
use crate::wire::frame::protocol::ICMP;
use crate::wire::protocol::Protocol;

/// A scan would fill the screen.
const MAX_REFUSAL_LINES: usize = 20;
/// A name that was refused has no port yet.
const LIKELY_PORT: u16 = 443;
/// apt asks for these SRV records before each server's address, and does without them.
const OPTIONAL_SERVICES: [&str; 2] = ["_http._tcp.", "_https._tcp."];

pub(super) fn learned(client: &Client, endpoint: &str) -> anyhow::Result<Vec<String>> {
    let suggestions: api::PolicySuggestions =
        client.get(&format!("{}?subject={endpoint}", path(&["policy", "suggestions"])))?;
    let list = match suggestions.targets.join(",") {
        list if list.is_empty() => "the command has reached no server".to_owned(),
        list if list.contains('[') => format!("to allow what the command has reached: --allow '{list}'"),
        list => format!("to allow what the command has reached: --allow {list}"),
    };
    // The host's ports are closed without any rule too.
    Ok(refusals(client, endpoint)?.into_iter().chain(suggestions.warnings).chain([list]).collect())
}

pub(super) fn refusals(client: &Client, endpoint: &str) -> anyhow::Result<Vec<String>> {
    let list: api::FlowList = client.get(&format!("{}?from={endpoint}&refused=true", path(&["flows"])))?;
    let mut counts: BTreeMap<Refusal, u64> = BTreeMap::new();
    let is_optional = |name: &str| OPTIONAL_SERVICES.iter().any(|service| name.starts_with(service));
    let is_shown =
        |it: &&FlowReport| it.flow.fate.verdict == Verdict::Dropped && !is_optional(&it.flow.destination.name);
    let has_allowlist = !list.flows.is_empty() && has_allowlist(client, endpoint)?;
    for flow in list.flows.iter().filter(is_shown) {
        *counts.entry(Refusal::of(flow, has_allowlist)).or_default() += 1;
    }
    let mut lines: Vec<String> = counts.iter().take(MAX_REFUSAL_LINES).map(|(it, count)| it.line(*count)).collect();
    if counts.len() > lines.len() {
        lines.push(format!("refused: {} more; --learn lists all that the command needs", counts.len() - lines.len()));
    }
    Ok(lines)
}

fn has_allowlist(client: &Client, endpoint: &str) -> anyhow::Result<bool> {
    let policy: api::Policy = client.get(&format!("{}?subject={endpoint}", path(&["policy"])))?;
    Ok(policy.rules.iter().any(|it| (it.action, it.direction, it.dry_run) == (Action::Allow, Direction::Egress, false)))
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Refusal {
    server: String,
    protocol: String,
    remedy: String,
}

impl Refusal {
    fn of(report @ FlowReport { flow, refusal, .. }: &FlowReport, has_allowlist: bool) -> Refusal {
        let (protocol, port) = flow.l4.iter().next().map_or(("", None), |(name, at)| (&**name, at.destination_port));
        let name = match flow.destination.kind {
            PartyKind::Host => flow.ip.destination.to_string(),
            _ => flow.destination.name.clone(),
        };
        let with_port = |port| if name.contains(':') { format!("[{name}]:{port}") } else { format!("{name}:{port}") };
        let server = port.filter(|_| protocol != "DNS").map_or(name.clone(), with_port);
        let target = missing_target(report, &name, protocol, port);
        // The first `allow` closes all else.
        let list = target.map(|target| if has_allowlist { target } else { format!("any,{target}") });
        let remedy = match (list, &refusal.rule) {
            (Some(list), _) if list.contains('[') => format!(". To allow it, add: --allow '{list}'"),
            (Some(list), _) => format!(". To allow it, add: --allow {list}"),
            // The text begins with the rule's subject, whose name is random.
            (None, Some(rule)) if refusal.rule_id.is_some() => {
                format!(": the rule \"{}\" closes it", rule.rsplit(": ").next().unwrap_or_default())
            }
            (None, _) => flow.fate.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default(),
        };
        Refusal { server, protocol: protocol.to_owned(), remedy }
    }

    fn line(&self, count: u64) -> String {
        let times = if count == 1 { "once".to_owned() } else { format!("{count} times") };
        format!("refused: {} ({}, {times}){}", self.server, self.protocol, self.remedy)
    }
}

/// The target whose `allow` would let a flow to the server `name` pass.
fn missing_target(report: &FlowReport, name: &str, protocol: &str, port: Option<u16>) -> Option<String> {
    let FlowReport { flow, refusal, .. } = report;
    let is_own_host = flow.destination.kind == PartyKind::Host && flow.destination.name == flow.node_name;
    let is_closed_host = is_own_host && flow.fate.drop_reason_desc.as_deref() == Some(DropReason::Egress.name());
    if !is_closed_host && (refusal.rule.is_none() || refusal.rule_id.is_some()) {
        return None;
    }
    // The command chooses the names, and people paste the advice into a shell.
    let peer = match name.parse::<Target>().ok().filter(|it| it.peer.to_string() == name)?.peer {
        _ if is_own_host => port.map_or(Peer::Host, |_| Peer::Name(HOST_WORD.to_owned())),
        domain @ Peer::Domain(_) if protocol != "DNS" && !is_public(flow.ip.destination) => {
            Peer::DomainIn(domain.into(), flow.ip.destination.into())
        }
        peer @ (Peer::Domain(_) | Peer::Prefix(_) | Peer::Name(_)) => peer,
        _ => return None,
    };
    let (protocol, port) = match protocol {
        "DNS" => (None, Some(LIKELY_PORT)),
        "TCP" => (None, port),
        "ICMPv4" | "ICMPv6" => (Some(ICMP), None),
        other => (Some(Protocol::named(&other.to_ascii_lowercase())?.number()), port),
    };
    Some(Target { peer, ports: Ports { protocol, range: port.map(|port| (port, port)) } }.to_string())
}
