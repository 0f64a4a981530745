//! Writes a manifest as the file that `read` takes.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;

use vxmesh_datapath::core::policy::{Action, Direction, RuleSpec};

use crate::api::{Bind, Health, Manifest, NetworkSpec, PortRange, Probe, Protocol, PublishMode, ServiceSpec};
use crate::cli::args::service_text::health_check;
use crate::cli::output::escape_control;

/// A longer list gets a line for each item, so that a diff of two files shows the item.
const MAX_LIST_COLUMNS: usize = 80;

/// The keys of an object with their values in TOML, in the file's order.
pub(super) type TomlFields = Vec<(&'static str, String)>;

pub(in crate::cli) fn file(manifest: &Manifest) -> String {
    let mut text = "# The networks, services and rules of a cluster, for `vxmesh apply -f`.\n".to_owned();
    let networks = manifest.networks.iter().map(|(name, spec)| (format!("[networks.{}]", key(name)), network(spec)));
    let services = manifest.services.iter().map(|(name, spec)| (format!("[services.{}]", key(name)), service(spec)));
    let rules = manifest.rules.iter().flat_map(|(subject, specs)| rules(subject, specs));
    for (header, fields) in networks.chain(services).chain(rules.map(|fields| ("[[rules]]".to_owned(), fields))) {
        text += &format!("\n{header}\n");
        text.extend(fields.iter().map(|(key, value)| format!("{key} = {value}\n")));
    }
    text
}

pub(super) fn network(spec: &NetworkSpec) -> TomlFields {
    let NetworkSpec { subnets, gateways, ip_range, vni, mtu, internal, encrypted, multicast, labels, .. } = spec;
    given([
        ("subnets", if subnets.is_empty() { None } else { Some(list(subnets)) }),
        ("gateways", if gateways.is_empty() { None } else { Some(list(gateways)) }),
        ("ip-range", ip_range.map(quoted)),
        ("vni", vni.map(|vni| vni.get().to_string())),
        ("mtu", mtu.map(|mtu| mtu.to_string())),
        ("internal", internal.map(|yes| yes.to_string())),
        ("encrypted", encrypted.map(|yes| yes.to_string())),
        ("multicast", multicast.map(|yes| yes.to_string())),
        ("labels", labels.as_ref().map(table)),
    ])
}

pub(super) fn service(spec: &ServiceSpec) -> TomlFields {
    let ServiceSpec { networks, mode, scheduler, affinity, health, drain, prefer_local, aliases, published, .. } = spec;
    given([
        ("networks", Some(list(networks))),
        ("endpoint-mode", mode.map(|mode| quoted(mode.name()))),
        ("scheduler", scheduler.map(|scheduler| quoted(scheduler.name()))),
        ("affinity", affinity.map(affinity_value)),
        ("health", health.as_ref().map(|health| health.as_ref().map_or_else(|| quoted("none"), health_value))),
        ("drain", drain.map(|seconds| seconds.to_string())),
        ("prefer-local", prefer_local.map(|yes| yes.to_string())),
        ("aliases", aliases.as_ref().map(list)),
        ("publish", published.as_ref().map(|ranges| list(ranges.iter().map(publish)))),
    ])
}

fn affinity_value(seconds: Option<u32>) -> String {
    match seconds {
        Some(seconds) => quoted(format!("client-ip:{seconds}")),
        None => quoted("none"),
    }
}

/// Turns a subject's rules into a manifest's `[[rules]]` tables. Direction and dry run hold for a whole table, so each
/// combination of them gets its own.
fn rules(subject: &str, specs: &[RuleSpec]) -> Vec<TomlFields> {
    let mut groups: BTreeMap<(Direction, bool), Vec<&RuleSpec>> = BTreeMap::new();
    for spec in specs {
        groups.entry((spec.direction, spec.dry_run)).or_default().push(spec);
    }

    let mut tables = Vec::new();
    for ((direction, dry_run), specs) in groups {
        let mut table = vec![("subject", quoted(subject))];
        if direction == Direction::Ingress {
            table.push(("ingress", "true".to_owned()));
        }
        if dry_run {
            table.push(("dry-run", "true".to_owned()));
        }
        for (key, action) in [("allow", Action::Allow), ("deny", Action::Deny)] {
            let targets: Vec<_> = specs.iter().filter(|spec| spec.action == action).map(|spec| &spec.target).collect();
            if !targets.is_empty() {
                table.push((key, list(targets)));
            }
        }
        tables.push(table);
    }
    tables
}

fn given<const N: usize>(fields: [(&'static str, Option<String>); N]) -> TomlFields {
    fields.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

fn health_value(health: &Health) -> String {
    let text = health_check(health);
    match &health.probe {
        // Only the API takes such a path. The three options stand behind it.
        Probe::Http { path, .. } if path.contains(',') => list(text.rsplitn(4, ',').collect::<Vec<_>>().iter().rev()),
        _ => quoted(text),
    }
}

/// As `--publish` takes it.
fn publish(PortRange { first, count }: &PortRange) -> String {
    let published = first.published.map(|port| port_numbers(port, *count));
    let target = port_numbers(first.target, *count);
    let protocol = first.protocol;

    if first.mode == PublishMode::Host {
        let published = published.map(|ports| format!(",published={ports}")).unwrap_or_default();
        let bind = first.bind.as_ref().map(|bind| format!(",bind={bind}")).unwrap_or_default();
        return format!("mode=host{published},target={target},protocol={protocol}{bind}");
    }

    let outside = match (&first.bind, published) {
        (None, None) => String::new(),
        (None, Some(ports)) => format!("{ports}:"),
        (Some(Bind::Address(IpAddr::V6(ip))), ports) => format!("[{ip}]:{}:", ports.unwrap_or_default()),
        (Some(bind), ports) => format!("{bind}:{}:", ports.unwrap_or_default()),
    };
    if protocol == Protocol::Tcp { format!("{outside}{target}") } else { format!("{outside}{target}/{protocol}") }
}

/// Such as `80` or `8000-8100`.
fn port_numbers(first: u16, count: u16) -> String {
    match count {
        0 | 1 => first.to_string(),
        _ => format!("{first}-{}", u32::from(first) + u32::from(count) - 1),
    }
}

/// A basic string. TOML has all escapes of JSON, and needs one for DEL too.
fn quoted(text: impl Display) -> String {
    escape_control(&serde_json::Value::String(text.to_string()).to_string())
}

fn key(name: &str) -> String {
    let is_bare = !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-".contains(&b));
    if is_bare { name.to_owned() } else { quoted(name) }
}

fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(quoted).collect();
    let line = format!("[{}]", items.join(", "));
    if line.len() <= MAX_LIST_COLUMNS { line } else { format!("[\n  {},\n]", items.join(",\n  ")) }
}

fn table(pairs: &BTreeMap<String, String>) -> String {
    let pairs: Vec<String> = pairs.iter().map(|(name, value)| format!("{} = {}", key(name), quoted(value))).collect();
    format!("{{ {} }}", pairs.join(", "))
}
