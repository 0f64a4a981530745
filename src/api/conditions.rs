//! Parses the conditions of `flows` and `capture`. What is not understood is refused: an empty list would say that
//! there is no such traffic.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use ipnet::IpNet;
use vxmesh_controlplane::tables::shown_name::ELLIPSIS;
use vxmesh_datapath::core::connections::NEIGHBOR_PROTOCOL;
use vxmesh_datapath::wire::frame::protocol;
use vxmesh_datapath::wire::protocol::Protocol;

use super::flow_reports::FlowQuery;
use super::traffic::MOST_FLOWS;

/// Stands for a DNS query that a rule has refused. RFC 3692 leaves the number to experiments.
pub(crate) const DNS_PROTOCOL: u8 = 254;
/// Members send filters too, and each condition is tested against each connection.
const MAX_CONDITION_LEN: usize = 1024;

/// Something that an end is or has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Selector {
    /// In lower case.
    Name(String),
    /// The names below a domain: `.example.org`.
    Subdomains(String),
    Subnet(IpNet),
    Network(String),
    Labels(Vec<(String, Option<String>)>),
}

/// The value of `--from`, `--to` or `--endpoint`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndPattern {
    /// `None` in `:80`.
    pub(crate) selector: Option<Selector>,
    pub(crate) ports: Vec<RangeInclusive<u16>>,
    pub(crate) protocols: Vec<u8>,
}

impl EndPattern {
    /// Parses the value of `--from`, `--to` or `--endpoint`, which selects flows by one of their ends. The syntax is
    /// that of the column TO of `flows`: `db`, `db:5432`, `[fd00::2]:53/udp`, `10.1.0.0/24`, `shop:80>shop-2`.
    fn parse(text: &str) -> Result<EndPattern, String> {
        let text = text.trim().to_ascii_lowercase();
        // `shop:80>shop-2` is a service and its backend. The backend's name selects, with the service's port.
        if let Some((service, backend)) = text.split_once('>') {
            let selector = Some(parse_selector(backend)?);
            return Ok(EndPattern { selector, ..EndPattern::parse(service)? });
        }
        if text.contains("://") {
            return Err("write only the URL's host and port, such as example.org:443".to_owned());
        }

        // After a slash, a word is a protocol, and a number is a prefix length.
        let (rest, protocols) = match text.rsplit_once('/') {
            Some((rest, name)) if name.starts_with(|c: char| c.is_ascii_lowercase()) => (rest, parse_protocols(name)?),
            _ => (&*text, Vec::new()),
        };

        // The last colon of an IPv6 address without brackets does not start a port.
        let (host, ports) = match rest.rsplit_once(':') {
            Some((host, ports)) if !host.contains(':') || host.ends_with(']') => (host, parse_ports(ports)?),
            _ => (rest, Vec::new()),
        };

        let host = host.strip_circumfix('[', ']').unwrap_or(host);
        // A port without a host, as in `:80`, matches every host.
        let selector = if host.is_empty() && !ports.is_empty() { None } else { Some(parse_selector(host)?) };
        Ok(EndPattern { selector, ports, protocols })
    }

    fn is_name_only(&self) -> bool {
        self.ports.is_empty() && self.protocols.is_empty()
    }
}

/// Parses an address, a subnet, a name or `*.domain`. The error says what to write instead.
pub(crate) fn parse_selector(text: &str) -> Result<Selector, String> {
    if let Ok(net) = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)) {
        return Ok(Selector::Subnet(net));
    }

    // A mistyped address must not pass as a name.
    let is_numeric = text.matches('.').count() >= 2 && text.chars().all(|c| c.is_ascii_digit() || c == '.');
    if is_numeric || text.contains([':', '/']) {
        return Err("write an address or subnet, such as 10.1.0.2, 10.1.0.0/24 or [fd00::2]:80".to_owned());
    }

    let name = text.strip_suffix('.').unwrap_or(text);
    match name.strip_prefix("*.") {
        Some(domain) if is_name(domain) => Ok(Selector::Subdomains(format!(".{domain}"))),
        None if is_name(name) => Ok(Selector::Name(name.to_owned())),
        _ if name.contains('=') => Err("use --label to filter by label".to_owned()),
        _ => Err("write one name, address or subnet, such as db, db:5432, 10.1.0.0/24 or *.example.org".to_owned()),
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c) || c == ELLIPSIS)
}

pub(crate) fn parse_ports(list: &str) -> Result<Vec<RangeInclusive<u16>>, String> {
    let ranges: Option<_> = list.split(',').map(parse_port_range).collect();
    ranges.ok_or_else(|| "write ports up to 65535, such as 80 or 80,8000-8100".to_owned())
}

fn parse_port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: u16 = first.trim().parse().ok()?;
    let last: u16 = last.trim().parse().ok()?;
    if first <= last { Some(first..=last) } else { None }
}

pub(crate) fn parse_protocols(list: &str) -> Result<Vec<u8>, String> {
    let help = "write the protocol as tcp, udp, sctp, icmp, arp, dns, or a number up to 255";
    let mut numbers = Vec::new();
    for name in list.split(',') {
        match &*name.trim().to_ascii_lowercase() {
            "icmp" => numbers.extend([protocol::ICMP, protocol::ICMPV6]),
            name => numbers.push(protocol_number(name).ok_or(help)?),
        }
    }
    Ok(numbers)
}

/// The inverse of [`protocol_name`], in lower case.
pub(crate) fn protocol_number(name: &str) -> Option<u8> {
    match name {
        "icmpv4" => Some(protocol::ICMP),
        "icmpv6" => Some(protocol::ICMPV6),
        "arp" | "ndp" => Some(NEIGHBOR_PROTOCOL),
        "dns" => Some(DNS_PROTOCOL),
        _ => Protocol::named(name).map(Protocol::number).or_else(|| name.parse().ok()),
    }
}

/// The key of [`super::Flow::l4`].
pub(crate) fn protocol_name(number: u8, peer: Option<IpAddr>) -> String {
    match (number, Protocol::numbered(number)) {
        (_, Some(protocol)) => protocol.to_string().to_ascii_uppercase(),
        (protocol::ICMP, _) => "ICMPv4".to_owned(),
        (protocol::ICMPV6, _) => "ICMPv6".to_owned(),
        (NEIGHBOR_PROTOCOL, _) => if peer.is_some_and(|ip| ip.is_ipv6()) { "NDP" } else { "ARP" }.to_owned(),
        (DNS_PROTOCOL, _) => "DNS".to_owned(),
        _ => number.to_string(),
    }
}

fn parse_labels(list: &str) -> Result<Selector, String> {
    let mut labels = Vec::new();
    for label in list.split(',') {
        let (key, value) = match label.split_once('=') {
            Some((key, value)) => (key.trim(), Some(value.trim())),
            None => (label.trim(), None),
        };
        if key.is_empty() {
            return Err("write KEY or KEY=VALUE".to_owned());
        }
        labels.push((key.to_owned(), value.map(str::to_owned)));
    }
    Ok(Selector::Labels(labels))
}

pub(crate) fn parse_option<T>(
    option: &str,
    text: &Option<String>,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, String> {
    let Some(text) = text else { return Ok(None) };
    if text.len() > MAX_CONDITION_LEN {
        return Err(format!("--{option} is {} bytes long: the maximum is {MAX_CONDITION_LEN}", text.len()));
    }
    parse(text).map(Some).map_err(|help| format!("invalid --{option} {text:?}: {help}"))
}

/// A parsed [`FlowQuery`].
#[derive(Clone, Debug)]
pub(crate) struct FlowConditions {
    pub(crate) from: Option<EndPattern>,
    pub(crate) to: Option<EndPattern>,
    pub(crate) endpoint: Option<EndPattern>,
    /// The network and the labels.
    pub(crate) either: Vec<Selector>,
    pub(crate) ports: Vec<RangeInclusive<u16>>,
    pub(crate) protocols: Vec<u8>,
    pub(crate) since: Option<Duration>,
    pub(crate) refused: bool,
    /// How many matches to list.
    pub(crate) max: usize,
}

impl FlowConditions {
    pub(crate) fn new(query: &FlowQuery) -> Result<FlowConditions, String> {
        let network = parse_option("network", &query.network, |name| Ok(Selector::Network(name.trim().to_owned())))?;
        Ok(FlowConditions {
            from: parse_option("from", &query.from, EndPattern::parse)?,
            to: parse_option("to", &query.to, EndPattern::parse)?,
            endpoint: parse_option("endpoint", &query.endpoint, EndPattern::parse)?,
            either: network.into_iter().chain(parse_option("label", &query.label, parse_labels)?).collect(),
            ports: parse_option("port", &query.port, parse_ports)?.unwrap_or_default(),
            protocols: parse_option("protocol", &query.protocol, parse_protocols)?.unwrap_or_default(),
            since: query.since.map(Duration::from_secs),
            refused: query.refused,
            max: query.last.unwrap_or(usize::MAX).min(MOST_FLOWS),
        })
    }

    fn patterns(&self) -> impl Iterator<Item = &EndPattern> {
        [&self.from, &self.to, &self.endpoint].into_iter().flatten()
    }

    /// All selectors, in an order that is the same on all hosts.
    pub(crate) fn selectors(&self) -> impl Iterator<Item = &Selector> {
        self.patterns().filter_map(|pattern| pattern.selector.as_ref()).chain(&self.either)
    }

    /// Whether a port or a protocol is asked for, which DNS queries do not have.
    pub(crate) fn has_transport(&self) -> bool {
        !(self.ports.is_empty() && self.protocols.is_empty() && self.patterns().all(EndPattern::is_name_only))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::single_range_in_vec_init, reason = "the lists hold ranges of ports")]
    fn an_end_is_read_as_the_table_prints_it() {
        let name = |name: &str| Some(Selector::Name(name.to_owned()));
        let subnet = |net: &str| Some(Selector::Subnet(net.parse().unwrap()));
        let understood = [
            (" DB:5432 ", name("db"), vec![5432..=5432], vec![]),
            ("db/icmp", name("db"), vec![], vec![1, 58]),
            ("shop:80>shop-2", name("shop-2"), vec![80..=80], vec![]),
            ("pypi.org.:443,8000-8100/tcp", name("pypi.org"), vec![443..=443, 8000..=8100], vec![6]),
            ("*.example.org", Some(Selector::Subdomains(".example.org".into())), vec![], vec![]),
            ("10.1.0.0/24:80", subnet("10.1.0.0/24"), vec![80..=80], vec![]),
            ("fd00::2", subnet("fd00::2/128"), vec![], vec![]),
            ("[fd00::/64]:53/udp", subnet("fd00::/64"), vec![53..=53], vec![17]),
            (":80", None, vec![80..=80], vec![]),
        ];
        for (text, selector, ports, protocols) in understood {
            assert_eq!(EndPattern::parse(text), Ok(EndPattern { selector, ports, protocols }), "{text}");
        }
        let slips = ["", "db:", "db:http", "db:65536", "db:9-1", "db/tpc", "10.1.0.256", "10.1.0/24", "10.1.0.0/33"];
        for text in slips.into_iter().chain(["web,db", "web db", "db*", "https://pypi.org", "team=video", "fd00:::1"]) {
            assert!(EndPattern::parse(text).is_err(), "{text}");
        }
    }
}
