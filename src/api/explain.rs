//! Connectivity troubleshooting: why a container can or cannot reach a destination.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use vxmesh_datapath::core::named;
use vxmesh_datapath::core::policy::{Peer, Target};
use vxmesh_datapath::wire::protocol::Protocol;

/// A request to trace the path from a container to a destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Explain {
    /// The container: an endpoint's name or id. Or the address of a client outside, to check the ingress rules of the
    /// container or service `to`.
    pub from: String,
    /// The destination, in the syntax of [`Destination`].
    pub to: String,
}

/// A request to test a published port as an external client would.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ExplainIngress {
    /// The port on all hosts, as `:8080` or `:53/udp`; or on one, with the host's name or address before it.
    pub to: String,
}

impl ExplainIngress {
    /// A request for a port such as `:8080`.
    pub fn new(to: impl Into<String>) -> ExplainIngress {
        ExplainIngress { to: to.into() }
    }

    /// The host if one is named, the port and its protocol.
    pub(crate) fn parts(&self) -> Result<(Option<String>, u16, Protocol), String> {
        let text = self.to.trim();
        let port = text.strip_prefix("*:").or(text.strip_prefix(':')).unwrap_or(text);
        match format!("0.0.0.0:{port}").parse().or_else(|_| text.parse()) {
            Ok(Destination { host, port: Some((port, protocol)), .. }) => {
                let is_any = host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
                let host = if is_any { None } else { Some(host) };
                Ok((host, port, protocol))
            }
            _ => Err(format!(
                "{:?} is not a valid published port: write :8080 or :53/udp, or host-a:8080 for a single host",
                self.to
            )),
        }
    }
}

/// A destination, such as `db`, `db:5432`, `192.0.2.7:53/udp`, `[fd00::7]:80` or `db/icmp`. A URL stands for its host
/// and port.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Destination {
    /// A name or an address.
    pub host: String,
    /// The port, with TCP or UDP.
    pub port: Option<(u16, Protocol)>,
    /// Whether it is about ICMP, as for a ping. It has no port then.
    pub is_icmp: bool,
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> Result<Destination, String> {
        let destination = if text.contains("://") { parse_url(text.trim()) } else { parse_host_port(text.trim()) };
        destination.ok_or_else(|| {
            format!(
                "{text:?} is not a valid destination: write a name or an address with a port, such as db:5432, \
                 192.0.2.7:53/udp or [fd00::7]:80, or db/icmp for a ping"
            )
        })
    }
}

/// Parses a URL as a rule's target does. It must come to one host and one port.
fn parse_url(url: &str) -> Option<Destination> {
    let Target { peer, ports } = url.parse().ok()?;
    let host = match peer {
        Peer::Domain(name) | Peer::Name(name) => name,
        Peer::Prefix(net) => net.addr().to_string(),
        _ => return None,
    };

    let (port, _) = ports.range.filter(|(first, last)| first == last)?;
    let protocol = ports.protocol.and_then(Protocol::numbered);
    Some(Destination { host, port: protocol.map(|protocol| (port, protocol)), is_icmp: false })
}

/// Parses `HOST[:PORT][/tcp|/udp]` or `HOST/icmp`.
fn parse_host_port(text: &str) -> Option<Destination> {
    let (place, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    if matches!(&*protocol, "icmp" | "icmpv6") {
        let destination = parse_host_port(place).filter(|destination| destination.port.is_none())?;
        return Some(Destination { is_icmp: true, ..destination });
    }

    let protocol = Protocol::named(&protocol)?;
    if protocol == Protocol::Sctp {
        return None;
    }

    let (host, port) = if let Ok(ip) = place.parse::<IpAddr>() {
        (ip.to_string(), None)
    } else if let Ok(address) = place.parse::<SocketAddr>() {
        (address.ip().to_string(), Some(address.port()))
    } else {
        parse_name_port(place)?
    };
    if port == Some(0) {
        return None;
    }
    Some(Destination { host, port: port.map(|port| (port, protocol)), is_icmp: false })
}

/// Parses `NAME[:PORT]`.
fn parse_name_port(text: &str) -> Option<(String, Option<u16>)> {
    let (name, port) = match text.split_once(':') {
        Some((name, port)) => (name, Some(port.parse().ok()?)),
        None => (text, None),
    };
    let has_name_characters = name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    if !(1..=253).contains(&name.len()) || !has_name_characters {
        return None;
    }
    Some((name.to_owned(), port))
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            None if self.is_icmp => write!(f, "{}/icmp", self.host),
            None => f.write_str(&self.host),
            Some((port, protocol)) if self.host.contains(':') => {
                write!(f, "[{}]:{port}/{protocol}", self.host)
            }
            Some((port, protocol)) => write!(f, "{}:{port}/{protocol}", self.host),
        }
    }
}

/// The steps from a container to a destination, up to the first that fails. A step may have several rows: for each
/// address, backend or host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Explanation {
    /// The steps, in the order that a packet takes.
    pub steps: Vec<Step>,
    /// The cause and its remedy, in one sentence; `None` if no step found a problem.
    pub problem: Option<String>,
    /// The shell command in `problem` that changes the rules so that they allow the connection. Several commands are
    /// joined by `&&`. Missing if rules are not the cause, or if a container's label must be edited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
}

/// One step of an [`Explanation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Step {
    /// `source`, `name`, `route`, `backend`, `port`, `path`, `interface`, `policy`, `listener` or `connect`.
    pub step: String,
    /// The host that performed the step.
    pub node_name: String,
    /// The step's result.
    pub result: StepResult,
    /// What was found.
    pub found: String,
}

named! {
    /// The result of a step.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
    #[serde(rename_all = "lowercase")]
    pub enum StepResult {
        /// The step found no problem.
        Ok = "ok",
        /// Something is wrong, but connections can work: the path MTU is small, or only one address family works.
        Impaired = "impaired",
        /// Packets get no further than this step.
        Failed = "failed",
        /// The step could not be tried.
        #[serde(other)]
        Untried = "untried",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_ports_are_read_as_people_type_them() {
        let read = |text: &str| ExplainIngress::new(text).parts();
        for all in [":8080", "8080", " *:8080/tcp", "0.0.0.0:8080", "[::]:8080"] {
            assert_eq!(read(all), Ok((None, 8080, Protocol::Tcp)), "{all}");
        }
        assert_eq!(read("host-a:53/udp"), Ok((Some("host-a".to_owned()), 53, Protocol::Udp)));
        assert_eq!(read("[fd00::1]:80"), Ok((Some("fd00::1".to_owned()), 80, Protocol::Tcp)));
        for wrong in ["", "host-a", ":0", "70000", "::1", ":80/sctp"] {
            assert!(read(wrong).unwrap_err().contains("write :8080"), "{wrong}");
        }
    }

    #[test]
    fn destinations_are_read_as_people_type_them() {
        for (typed, read) in [
            ("db", "db"),
            (" db.blue:5432 ", "db.blue:5432/tcp"),
            ("192.0.2.7:53/UDP", "192.0.2.7:53/udp"),
            ("fd00::7", "fd00::7"),
            ("db/ICMP", "db/icmp"),
            ("fd00::7/icmpv6", "fd00::7/icmp"),
            ("https://PyPI.org/simple/?a=b", "pypi.org:443/tcp"),
            ("http://[fd00::7]:8080", "[fd00::7]:8080/tcp"),
            ("[fd00:0::7]:80", "[fd00::7]:80/tcp"),
        ] {
            assert_eq!(typed.parse::<Destination>().unwrap().to_string(), read);
        }
        for wrong in ["", ":80", "db:", "db:0", "db:70000", "db:80/icmp", "http://*", "gopher://db", "d b:1"] {
            assert!(wrong.parse::<Destination>().unwrap_err().contains("db:5432"), "{wrong}");
        }
    }
}
