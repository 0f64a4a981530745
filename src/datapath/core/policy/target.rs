//! The target of a rule: the other end of a connection, and the server's ports.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;

use crate::wire::frame::protocol::{ICMP, ICMPV6};
use crate::wire::protocol::Protocol;

/// Stands for any server on the internet: public, and given up by RFC 7526, so that no rule is about it.
pub const ANY_PUBLIC_ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 88, 99, 255));

/// What people call [`Peer::Host`], unless a container has this name.
pub const HOST_WORD: &str = "host";
/// The text of [`Peer::Host`]. A bare `host` in a stored rule is a container's name.
const OWN_HOST: &str = "host:self";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    pub peer: Peer,
    pub ports: Ports,
}

/// Names are in lower case, without a trailing dot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Peer {
    Any,
    /// Public addresses outside the endpoint's network.
    Internet,
    /// All other addresses outside the endpoint's network.
    Private,
    Prefix(IpNet),
    Domain(String),
    /// All levels below a domain, but not the domain itself.
    Subdomains(String),
    /// What DNS on the network answers for this name: containers by name or alias, and services. A name, unlike an id,
    /// outlives the container, so that a deny still holds for its replacement.
    Name(String),
    Network(String),
    Label(String, String),
    /// All addresses of the endpoint's own host.
    Host,
    /// A `Domain` or `Subdomains` that opens the addresses in this subnet, public or not, and no others.
    DomainIn(Box<Peer>, IpNet),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ports {
    /// The number in IP headers. ICMP stands for ICMPv6 too.
    pub protocol: Option<u8>,
    /// The first and the last port.
    pub range: Option<(u16, u16)>,
}

impl Ports {
    pub const ALL: Ports = Ports { protocol: None, range: None };

    /// A protocol without ports has port 0, which no range includes.
    pub fn contains(self, protocol: u8, port: u16) -> bool {
        let protocol = if protocol == ICMPV6 { ICMP } else { protocol };
        self.protocol.is_none_or(|own| own == protocol)
            && self.range.is_none_or(|(first, last)| (first..=last).contains(&port))
    }
}

impl Target {
    /// Whether this is `host:PORT`. Without a port, the word must not open all that the host serves.
    pub fn may_mean_host(&self) -> bool {
        matches!(&self.peer, Peer::Name(name) if name == HOST_WORD) && self.ports.range.is_some()
    }
}

impl Peer {
    pub fn is_domain(&self) -> bool {
        matches!(self, Peer::Domain(_) | Peer::Subdomains(_) | Peer::DomainIn(..))
    }

    /// Whether it is the name of a container, a service or a network.
    pub fn is_named(&self) -> bool {
        matches!(self, Peer::Name(_) | Peer::Network(_))
    }

    pub(super) fn keyword(word: &str) -> Option<Peer> {
        match word {
            "any" | "*" => Some(Peer::Any),
            "internet" => Some(Peer::Internet),
            "private" => Some(Peer::Private),
            OWN_HOST => Some(Peer::Host),
            _ => None,
        }
    }
}

/// Whether an address can be a host on the internet. The ranges for documentation (RFC 5737, RFC 3849) count as public.
pub fn is_public(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let [a, b, c, _] = ip.octets();
            let is_shared = a == 100 && b & 0xc0 == 64; // RFC 6598: carriers' NAT, and Tailscale
            let is_special = a == 0 || a >= 224 || [a, b, c] == [192, 0, 0] || (a == 198 && b & 0xfe == 18);
            !(ip.is_private() || ip.is_loopback() || ip.is_link_local() || is_shared || is_special)
        }
        IpAddr::V6(ip) => match ip.segments() {
            // 6to4 (RFC 3056) and NAT64 lead to the IPv4 address that they contain.
            [0x2002, high, low, ..] => is_public(ipv4_of(high, low)),
            [first, ..] => behind_nat64(ip.into()).map_or(first & 0xe000 == 0x2000, is_public),
        },
    }
}

/// The IPv4 address to which NAT64 translates `ip`, if that is in the well-known prefix 64:ff9b::/96 (RFC 6052).
pub(super) fn behind_nat64(ip: IpAddr) -> Option<IpAddr> {
    let IpAddr::V6(ip) = ip else { return None };
    let [0x64, 0xff9b, 0, 0, 0, 0, high, low] = ip.segments() else { return None };
    Some(ipv4_of(high, low))
}

fn ipv4_of(high: u16, low: u16) -> IpAddr {
    Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)).into()
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Peer::Any => f.write_str("any"),
            Peer::Internet => f.write_str("internet"),
            Peer::Private => f.write_str("private"),
            Peer::Prefix(net) if net.prefix_len() == net.max_prefix_len() => write!(f, "{}", net.addr()),
            Peer::Prefix(net) => write!(f, "{net}"),
            Peer::Domain(name) => f.write_str(name),
            Peer::Subdomains(name) => write!(f, "*.{name}"),
            Peer::Name(name) if name.contains('.') || name == "ingress" || Peer::keyword(name).is_some() => {
                write!(f, "name:{name}")
            }
            Peer::Name(name) => f.write_str(name),
            Peer::Network(name) => write!(f, "network:{name}"),
            Peer::Label(key, value) => write!(f, "{key}={value}"),
            Peer::Host => f.write_str(OWN_HOST),
            Peer::DomainIn(domain, net @ IpNet::V6(_)) => write!(f, "{domain}@[{}]", Peer::Prefix(*net)),
            Peer::DomainIn(domain, net) => write!(f, "{domain}@{}", Peer::Prefix(*net)),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.peer, self.ports.range) {
            (peer @ Peer::Prefix(IpNet::V6(_)), Some(_)) => write!(f, "[{peer}]")?,
            (peer, _) => write!(f, "{peer}")?,
        }
        match self.ports.range {
            Some((first, last)) if first == last => write!(f, ":{first}")?,
            Some((first, last)) => write!(f, ":{first}-{last}")?,
            None => {}
        }
        match self.ports.protocol.map(Protocol::numbered) {
            Some(Some(protocol)) => write!(f, "/{protocol}"),
            Some(None) => f.write_str("/icmp"),
            None => Ok(()),
        }
    }
}
