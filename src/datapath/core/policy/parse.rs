//! Reads targets as people type them. Entries carry rules as text, so other members' bytes come here too.

use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

use super::action::Action;
use super::labels::check_label;
use super::presets::preset_targets;
use super::target::{HOST_WORD, Peer, Ports, Target};
use crate::wire::frame::protocol::{ICMP, TCP, UDP};
use crate::wire::protocol::Protocol;

/// RFC 1035, section 2.3.4.
const MAX_DOMAIN_LEN: usize = 253;
const MAX_DOMAIN_LABEL_LEN: usize = 63;
/// So that any rule fits into an entry.
const MAX_LABEL_TARGET_LEN: usize = 512;

const URL_SCHEME_PORTS: [(&str, u16); 11] = [
    ("http", 80),
    ("https", 443),
    ("ws", 80),
    ("wss", 443),
    ("ssh", 22),
    ("git", 9418),
    ("postgres", 5432),
    ("postgresql", 5432),
    ("mysql", 3306),
    ("redis", 6379),
    ("amqp", 5672),
];

const QUOTES: [char; 2] = ['"', '\''];
/// The prefixes that say that a word is the name of a container or a service.
const NAME_KINDS: [&str; 3] = ["name", "container", "service"];

/// A target of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WrittenTarget {
    pub target: Target,
    /// Whether a prefix such as `service:` says what the name is, so that nothing is left to guess.
    pub has_kind: bool,
}

/// The targets of a list, where a wider reading does no harm.
pub fn parse_targets(list: &str) -> Result<Vec<Target>, String> {
    Ok(parse_rule_targets(Action::Deny, list)?.into_iter().map(|written| written.target).collect())
}

/// Parses the list of an `allow` or a `deny` into its targets, with presets expanded. The error is a sentence for the
/// user. Commas or blanks separate the targets, and ports alone continue the target before them: `db:80,443`.
pub fn parse_rule_targets(action: Action, list: &str) -> Result<Vec<WrittenTarget>, String> {
    if action == Action::Allow {
        check_allowlist(list)?;
    }

    let mut targets: Vec<WrittenTarget> = Vec::new();
    let mut follows_preset = false;
    for word in words(list) {
        // The key of a label may begin with anything, so `@team=a` is a label and no preset.
        let is_preset = word.starts_with('@') && !word.contains('=');
        if is_preset {
            for target in preset_targets(word)? {
                // A container that calls itself pypi.org must not take the registry's place.
                targets.push(WrittenTarget { target: target.parse()?, has_kind: true });
            }
        } else {
            let previous = if follows_preset { None } else { targets.last() };
            let target = parse_word(word, previous)?;
            targets.push(target);
        }
        follows_preset = is_preset;
    }

    if targets.is_empty() {
        return Err(no_target(list, "write a name, an address or a subnet, such as pypi.org or db:5432"));
    }
    Ok(targets)
}

/// Reads one word of a list: a target, or further ports for the `previous` target if that has ports.
fn parse_word(word: &str, previous: Option<&WrittenTarget>) -> Result<WrittenTarget, String> {
    let (rest, protocol) = split_protocol(word);
    if let Some(previous) = previous
        && previous.target.ports.range.is_some()
        && is_port_range(rest)
    {
        let ports = ports(Some(rest), protocol).map_err(|why| no_target(word, &why))?;
        return Ok(WrittenTarget { target: Target { peer: previous.target.peer.clone(), ports }, ..*previous });
    }

    let (host, _) = split_ports(rest);
    let kind = host.split_once(':').map(|(kind, _)| kind.to_ascii_lowercase());
    let has_kind = kind.is_some_and(|kind| matches!(&*kind, "network" | HOST_WORD) || NAME_KINDS.contains(&&*kind));
    Ok(WrittenTarget { target: word.parse()?, has_kind })
}

/// Windows editors begin a file with a byte order mark.
fn is_blank(c: char) -> bool {
    c == '\u{feff}' || c.is_whitespace()
}

/// Compose's lists keep their quotes.
fn words(list: &str) -> impl Iterator<Item = &str> {
    list.split(|c| c == ',' || is_blank(c)).map(|word| word.trim_matches(QUOTES)).filter(|word| !word.is_empty())
}

/// Refuses typing mistakes in the list of an `allow` that would open more than its author has named. A `deny` needs no
/// such check, since there they only close more.
fn check_allowlist(list: &str) -> Result<(), String> {
    // `$HOST:443` with an empty variable leaves `:443`.
    if let Some(word) = words(list).find(|word| matches!(split_ports(split_protocol(word).0), ("", Some(_)))) {
        let why = format!(
            "the host is missing, perhaps because of an empty variable; to allow this port on all hosts, write \
             any{word}"
        );
        return Err(no_target(word, &why));
    }

    // A lone `*` among other words, as in `* .example.org` or a pasted list with bullets.
    if words(list).any(|word| word == "*") && words(list).nth(1).is_some() {
        let why = "a * on its own allows everything; remove it if it is a list bullet, or write wildcards without a \
            space, as in *.example.org";
        return Err(no_target(list, why));
    }

    // In `https://example.org/a,b.com`, the end of the path would become a target of its own.
    for run in list.split(is_blank) {
        let pieces = run.split(',').filter(|piece| !piece.is_empty());
        for (word, next) in pieces.clone().zip(pieces.skip(1)) {
            let rest = word.split_once("://").map(|(_, rest)| rest).unwrap_or_default();
            let has_path = rest.find(['/', '?', '#']).is_some_and(|at| rest[at..] != *"/");
            if has_path && !word.ends_with(QUOTES) && !next.contains("://") {
                let why = "the comma may be part of the URL; leave the path out, since rules cannot match paths";
                return Err(no_target(run, why));
            }
        }
    }
    Ok(())
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Target, String> {
        let target = match text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) {
            Some((scheme, rest)) => url(&scheme.to_ascii_lowercase(), rest),
            None => {
                let (rest, protocol) = split_protocol(text);
                let (host, range) = split_ports(rest);
                let host = if host.is_empty() && range.is_some() { "any" } else { host };
                peer(host).and_then(|peer| Ok(Target { peer, ports: ports(range, protocol)? }))
            }
        };
        target.map_err(|why| no_target(text, &why))
    }
}

fn is_scheme(text: &str) -> bool {
    text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'+')
}

fn no_target(text: &str, why: &str) -> String {
    format!("{text:?} is not a valid target: {why}")
}

/// A rule cannot see the path of a URL, so it opens the whole server.
fn url(scheme: &str, rest: &str) -> Result<Target, String> {
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let (host, range) = split_ports(authority.rsplit('@').next().unwrap_or_default());
    let mut ports = ports(range, Some(if scheme == "udp" { UDP } else { TCP }))?;

    // `git+https://`, as pip writes it.
    let usual = URL_SCHEME_PORTS.iter().find(|(name, _)| scheme.rsplit('+').next() == Some(*name));
    ports.range = ports.range.or(usual.map(|(_, port)| (*port, *port)));
    if ports.range.is_none() && !matches!(scheme, "tcp" | "udp") {
        return Err(format!("the default port for {scheme}:// is unknown; write HOST:PORT"));
    }

    Ok(Target { peer: peer(host)?, ports })
}

fn split_protocol(text: &str) -> (&str, Option<u8>) {
    let Some((rest, name)) = text.rsplit_once('/') else { return (text, None) };
    match name.to_ascii_lowercase().as_str() {
        "icmp" | "icmpv6" => (rest, Some(ICMP)),
        name => Protocol::named(name).map_or((text, None), |protocol| (rest, Some(protocol.number()))),
    }
}

fn split_ports(text: &str) -> (&str, Option<&str>) {
    let address = text.split_once('@').filter(|_| !text.contains('=')).map_or(text, |(_, address)| address);
    match text.rsplit_once(':') {
        Some((host, range)) if is_port_range(range) && address.parse::<IpAddr>().is_err() => (host, Some(range)),
        _ => (text, None),
    }
}

fn is_port_range(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit()) && text.bytes().all(|b| b.is_ascii_digit() || b == b'-')
}

fn ports(range: Option<&str>, protocol: Option<u8>) -> Result<Ports, String> {
    let Some(range) = range else { return Ok(Ports { protocol, range: None }) };
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        _ if protocol == Some(ICMP) => Err("ICMP has no ports; write HOST/icmp".into()),
        (Ok(first @ 1..), Ok(last)) if first <= last => Ok(Ports { protocol, range: Some((first, last)) }),
        _ => Err("write a port from 1 to 65535, or a range with the lower port first, such as 8000-8100".into()),
    }
}

/// Parses the peer of a firewall rule: the part of its target before the ports, such as `db` in `db:5432`. The forms
/// are tried in turn, and each error tells the user what to write.
fn peer(text: &str) -> Result<Peer, String> {
    // `tier=db`. Only labels are case-sensitive.
    if let Some((key, value)) = text.split_once('=') {
        check_label(key, value)?;
        if text.len() > MAX_LABEL_TARGET_LEN || text.contains(|c: char| c == ',' || c.is_whitespace()) {
            return Err(format!(
                "a label in a rule must be at most {MAX_LABEL_TARGET_LEN} bytes, with no spaces or commas"
            ));
        }
        return Ok(Peer::Label(key.to_owned(), value.to_owned()));
    }

    // `internet`, `203.0.113.7` or `203.0.113.0/24`.
    let text = text.to_ascii_lowercase();
    if let Some(peer) = Peer::keyword(&text).or_else(|| prefix(&text).map(Peer::Prefix)) {
        return Ok(peer);
    }

    // `registry.corp@10.0.5.0/24`.
    if let Some((name, subnet)) = text.split_once('@') {
        return match (peer(name), prefix(subnet)) {
            (Ok(domain), Some(subnet)) if domain.is_domain() => Ok(Peer::DomainIn(domain.into(), subnet)),
            _ => Err("an @ must separate a domain from its subnet, as in registry.corp@10.0.5.0/24:443".into()),
        };
    }

    // `service:db` or `network:backend`.
    match text.split_once(':') {
        Some((kind, name)) if NAME_KINDS.contains(&kind) => return local_name(name).map(Peer::Name),
        Some(("network", name)) => return local_name(name).map(Peer::Network),
        Some(_) => {
            return Err("write the port as a number, and an IPv6 address with a port as [2001:db8::1]:443".into());
        }
        None => {}
    }

    // What looks like an address or a subnet by now is a mistyped one.
    if !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit() || b"./-".contains(&b)) {
        return Err("write an address, a subnet such as 203.0.113.0/24, or any:PORT for a port on all hosts".into());
    }
    if text.contains('/') {
        return Err(
            "a slash must be followed by a prefix length, tcp, udp, sctp or icmp; rules cannot match paths".into()
        );
    }

    // `*.example.org`, `example.org` or `db`.
    let name = text.strip_suffix('.').unwrap_or(&text);
    if let Some(parent) = name.strip_prefix("*.") {
        return domain(parent).map(Peer::Subdomains);
    }
    match name.rsplit_once('.') {
        // No top-level domain is a number, but Swarm calls its tasks `web.1`.
        Some((_, last)) if !last.bytes().all(|b| b.is_ascii_digit()) => domain(name).map(Peer::Domain),
        _ => local_name(name).map(Peer::Name),
    }
}

fn prefix(text: &str) -> Option<IpNet> {
    let bare = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map(|(inside, after)| [inside, after].concat())?,
        None => text.to_owned(),
    };
    let net = bare.parse::<IpNet>().or_else(|_| bare.parse::<IpAddr>().map(IpNet::from)).ok()?.trunc();
    // Packets never carry IPv4-mapped addresses.
    match (net.addr(), net.addr().to_canonical()) {
        (IpAddr::V6(_), mapped @ IpAddr::V4(_)) => IpNet::new(mapped, net.prefix_len().checked_sub(96)?).ok(),
        _ => Some(net),
    }
}

fn domain(name: &str) -> Result<String, String> {
    if name.len() <= MAX_DOMAIN_LEN && name.split('.').all(is_domain_label) {
        Ok(name.to_owned())
    } else if name.contains('*') || name.starts_with('.') {
        Err("a wildcard can only replace whole labels at the start of a domain; write *.example.org".into())
    } else if !name.is_ascii() {
        Err("write internationalized names in Punycode (xn--)".into())
    } else {
        Err(format!(
            "a domain must be at most {MAX_DOMAIN_LEN} bytes, and each label must be 1 to {MAX_DOMAIN_LABEL_LEN} \
             letters, digits, \"-\" or \"_\""
        ))
    }
}

fn is_domain_label(label: &str) -> bool {
    (1..=MAX_DOMAIN_LABEL_LEN).contains(&label.len())
        && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
}

/// The name of a container, a service or a network.
fn local_name(name: &str) -> Result<String, String> {
    if name == "localhost" {
        return Err("a container can always reach itself; for a port on its host, write host:PORT".into());
    }
    let is_valid = name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.len() <= MAX_DOMAIN_LABEL_LEN
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b));
    // A name that reads as ports or as an address would mean something else once it is printed.
    match is_valid && !name.bytes().all(|b| b.is_ascii_digit() || b".-".contains(&b)) {
        true => Ok(name.to_owned()),
        false => Err("write a container, a service, a domain, an address, KEY=VALUE, private, internet or any".into()),
    }
}
