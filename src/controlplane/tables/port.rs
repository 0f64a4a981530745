//! Published ports as users specify them: host ports that are forwarded to containers.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use vxmesh_datapath::wire::protocol::Protocol;

use super::{Refusal, check_ifname};
use crate::compact::OrderBy;

/// Ports from which the daemon chooses if the user names none, as Docker Swarm does.
pub const AUTO_PORT_RANGE: std::ops::RangeInclusive<u16> = 30_000..=32_767;
/// The published ports that fit into the entry of a service or endpoint. An extension has the others.
pub const PORTS_PER_ENTRY: usize = 64;
/// The most published ports of one service or endpoint. VoIP servers use 10,000 and more.
pub const MAX_PUBLISHED_PORTS: usize = 20_000;
/// How often one service or endpoint can publish one port, at different addresses. Each is compared with each.
const MAX_BINDS_PER_PORT: usize = 256;

/// A host port that is forwarded to a container port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Published {
    /// The host port. If a request omits it, the daemon chooses one.
    #[serde(default)]
    pub published: Option<u16>,
    /// The container port.
    pub target: u16,
    /// TCP, UDP or SCTP. SCTP ports are not opened on hosts.
    #[serde(default)]
    pub protocol: Protocol,
    /// The hosts that open the port.
    #[serde(default)]
    pub mode: PublishMode,
    /// The bind address or interface. Defaults to all addresses.
    #[serde(default)]
    pub bind: Option<Bind>,
}

/// Which hosts open a published port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum PublishMode {
    /// All hosts (the routing mesh). Clients are balanced over all containers.
    #[default]
    Ingress,
    /// Only hosts that run one of the containers. Clients reach the container on that host.
    Host,
}

/// The bind address or interface of a published port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub enum Bind {
    /// One address. Only the host with this address opens the port; for a loopback address, all
    /// hosts do. `0.0.0.0` and `::` stand for all addresses of their family, on all hosts.
    Address(IpAddr),
    /// All addresses of this interface.
    Interface(String),
}

impl Bind {
    /// Reads the first part of `ADDRESS:PORT:TARGET`, where an IPv6 address is usually in brackets.
    #[doc(hidden)]
    pub fn from_mapping(text: &str) -> Option<Bind> {
        let address = text.strip_circumfix('[', ']');
        Bind::try_from(address.unwrap_or(text).to_owned()).ok()
    }

    /// Whether this stands for all addresses of one family.
    #[doc(hidden)]
    pub fn is_unspecified(&self) -> bool {
        matches!(self, Bind::Address(ip) if ip.is_unspecified())
    }

    /// Whether a port that is bound here is open at this address, on the host that has the address.
    pub(super) fn covers(&self, ip: IpAddr) -> bool {
        let Bind::Address(own) = self else { return false };
        *own == ip || own.is_unspecified() && own.is_ipv4() == ip.is_ipv4()
    }

    /// Whether a host may have an address that belongs to both.
    fn overlaps(&self, other: &Bind) -> bool {
        match (self, other) {
            (Bind::Address(a), Bind::Address(b)) => self.covers(*b) || other.covers(*a),
            (Bind::Address(ip), _) | (_, Bind::Address(ip)) => ip.is_unspecified(),
            _ => self == other,
        }
    }
}

impl TryFrom<String> for Bind {
    type Error = Refusal;

    fn try_from(text: String) -> Result<Bind, Refusal> {
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(Bind::Address(ip));
        }
        check_ifname(&text)
            .map_err(|_| Refusal::Invalid(format!("{text:?} is neither an address nor an interface name")))?;
        Ok(Bind::Interface(text))
    }
}

impl From<Bind> for String {
    fn from(bind: Bind) -> String {
        bind.to_string()
    }
}

impl fmt::Display for Bind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bind::Address(ip) => ip.fmt(f),
            Bind::Interface(name) => f.write_str(name),
        }
    }
}

/// As Docker shows ports: `*:8080->80/tcp`.
impl fmt::Display for Published {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(published) = self.published {
            match &self.bind {
                None => write!(f, "*:{published}->")?,
                Some(Bind::Address(IpAddr::V6(ip))) => write!(f, "[{ip}]:{published}->")?,
                Some(bind) => write!(f, "{bind}:{published}->")?,
            }
        }
        write!(f, "{}/{}", self.target, self.protocol)
    }
}

impl Published {
    /// A port on all addresses of every host. Without a number, vxmesh chooses one.
    pub fn new(published: Option<u16>, target: u16, protocol: Protocol) -> Published {
        Published { published, target, protocol, mode: PublishMode::Ingress, bind: None }
    }

    /// A container's port as Podman and CNI name it, which opens only on the container's host. An unspecified `host_ip`
    /// stands for all addresses.
    #[doc(hidden)]
    pub fn at_host_ip(self, host_ip: Option<IpAddr>) -> Published {
        let bind = host_ip.filter(|ip| !ip.is_unspecified()).map(Bind::Address);
        Published { mode: PublishMode::Host, bind, ..self }
    }

    #[doc(hidden)]
    pub fn is_on_loopback(&self) -> bool {
        matches!(self.bind, Some(Bind::Address(ip)) if ip.to_canonical().is_loopback())
    }

    /// Such a port of TCP.
    #[cfg(test)]
    pub(crate) fn tcp(published: impl Into<Option<u16>>, target: u16) -> Published {
        Published::new(published.into(), target, Protocol::Tcp)
    }

    /// Checks the numbers.
    pub fn check(&self) -> Result<(), Refusal> {
        if self.target == 0 || self.published == Some(0) {
            return Err(Refusal::Invalid("0 is not a valid port: publish a port from 1 to 65535".to_owned()));
        }
        Ok(())
    }

    /// Checks the number of ports of one service or endpoint. Clients do so too: a request with 65,535 ports is larger
    /// than the daemon reads.
    #[doc(hidden)]
    pub fn check_count(count: usize) -> Result<(), Refusal> {
        if count > MAX_PUBLISHED_PORTS {
            return Err(Refusal::Invalid(format!(
                "cannot publish {count} ports: the maximum is {MAX_PUBLISHED_PORTS} per service or container"
            )));
        }
        Ok(())
    }

    /// Checks the size of a service's or an endpoint's list, before its ports are compared.
    pub(crate) fn check_list(ports: &[Published]) -> Result<(), Refusal> {
        Published::check_count(ports.len())?;
        let mut counts: BTreeMap<(u16, Protocol), usize> = BTreeMap::new();
        for (number, protocol) in ports.iter().filter_map(|port| Some((port.published?, port.protocol))) {
            let count = counts.entry((number, protocol)).or_default();
            *count += 1;
            if *count > MAX_BINDS_PER_PORT {
                return Err(Refusal::Invalid(format!(
                    "port {number}/{protocol} would be published more than {MAX_BINDS_PER_PORT} times: publish it \
                     once, on an interface or on all addresses"
                )));
            }
        }
        Ok(())
    }

    /// Whether the two ports conflict, wherever their containers run.
    pub fn clashes_with(&self, other: &Published) -> bool {
        // With `mode=host`, the scheduler decides which hosts have a container.
        let apart = self.mode == PublishMode::Host && other.mode == PublishMode::Host;
        self.overlaps(other) && !apart
    }

    /// Whether one host cannot open both ports.
    pub fn overlaps(&self, other: &Published) -> bool {
        let same_number = self.published.is_some() && self.published == other.published;
        let same_address = self.bind.as_ref().zip(other.bind.as_ref()).is_none_or(|(a, b)| a.overlaps(b));
        same_number && self.protocol == other.protocol && same_address
    }
}

/// A range of host ports that is forwarded to a range of container ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct PortRange {
    /// The first port.
    pub first: Published,
    /// The number of ports.
    pub count: u16,
}

impl PortRange {
    /// Sorts ports so that [`PortRange::join`] finds all ranges. Docker hands them over in the order of a Go map.
    #[doc(hidden)]
    pub fn sort(ports: &mut [Published]) {
        ports.order_by_key(|port| (port.protocol, port.mode, port.bind.clone(), port.published, port.target));
    }

    /// Joins consecutive ports. The order stays.
    pub fn join(ports: impl IntoIterator<Item = Published>) -> Vec<PortRange> {
        let mut ranges: Vec<PortRange> = Vec::new();
        for port in ports {
            match ranges.last_mut().filter(|last| last.at(last.count).as_ref() == Some(&port)) {
                Some(last) => last.count += 1,
                None => ranges.push(PortRange { first: port, count: 1 }),
            }
        }
        ranges
    }

    /// The single ports. A range ends at 65535.
    pub fn ports(&self) -> impl Iterator<Item = Published> {
        (0..self.count).map_while(|n| self.at(n))
    }

    fn at(&self, n: u16) -> Option<Published> {
        let target = self.first.target.checked_add(n)?;
        let published = Some(self.first.published?.checked_add(n)?);
        Some(Published { published, target, ..self.first.clone() })
    }
}

/// As Docker shows ranges: `*:8000-8003->80-83/tcp`.
impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let last = self.count.saturating_sub(1);
        let text = self.first.to_string();
        let Some(published) = self.first.published.filter(|_| last > 0) else {
            return f.write_str(&text);
        };
        let Published { target, protocol, .. } = self.first;
        let own = format!(":{published}->{target}/{protocol}");
        let place = text.strip_suffix(&own).unwrap_or_default();
        let ends = (u32::from(published) + u32::from(last), u32::from(target) + u32::from(last));
        write!(f, "{place}:{published}-{}->{target}-{}/{protocol}", ends.0, ends.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(text: &str) -> Published {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn ports_look_like_dockers() {
        for (json, shown) in [
            (r#"{"target":53,"protocol":"udp"}"#, "53/udp"),
            (r#"{"published":8080,"target":80}"#, "*:8080->80/tcp"),
            (r#"{"published":1,"target":2,"bind":"::1"}"#, "[::1]:1->2/tcp"),
            (r#"{"published":1,"target":2,"bind":"eth1"}"#, "eth1:1->2/tcp"),
        ] {
            assert_eq!(port(json).to_string(), shown);
            let same: Published = serde_json::from_str(&serde_json::to_string(&port(json)).unwrap()).unwrap();
            assert_eq!(same, port(json));
        }
        assert!(Bind::try_from("no interface".to_owned()).is_err());
    }

    #[test]
    fn consecutive_ports_are_a_range() {
        let ports: Vec<Published> = (8000..8004).map(|n| Published::tcp(n, n - 7920)).collect();
        let apart = [Published::tcp(9000, 84), Published::tcp(None, 1), Published::tcp(None, 2)];
        let all = [ports, apart.to_vec()].concat();
        let ranges = PortRange::join(all.clone());
        let shown: Vec<String> = ranges.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["*:8000-8003->80-83/tcp", "*:9000->84/tcp", "1/tcp", "2/tcp"]);
        let single = ranges[..2].iter().flat_map(PortRange::ports);
        assert_eq!(single.collect::<Vec<_>>(), all[..5]);
        let beyond = PortRange { first: Published::tcp(65_535, 1), count: 9 };
        assert_eq!(beyond.ports().count(), 1);
    }

    #[test]
    fn two_ports_clash_where_a_host_would_open_both() {
        let any = port(r#"{"published":80,"target":80}"#);
        let near = port(r#"{"published":80,"target":81,"bind":"127.0.0.1"}"#);
        let far = port(r#"{"published":80,"target":81,"bind":"192.0.2.1"}"#);
        let udp = port(r#"{"published":80,"target":80,"protocol":"udp"}"#);
        let host = port(r#"{"published":80,"target":80,"mode":"host"}"#);
        assert!(any.clashes_with(&any) && any.clashes_with(&near) && any.clashes_with(&host));
        assert!(!near.clashes_with(&far) && !any.clashes_with(&udp) && !host.clashes_with(&host));
        let at = |bind: &str| port(&format!(r#"{{"published":80,"target":80,"bind":"{bind}"}}"#));
        for (other, clashes) in [("0.0.0.0", true), ("192.0.2.1", true), ("eth0", true), ("::", false), ("::1", false)]
        {
            assert_eq!(at("0.0.0.0").clashes_with(&at(other)), clashes, "{other}");
            assert_eq!(at(other).clashes_with(&at("0.0.0.0")), clashes, "{other}");
        }
    }
}
