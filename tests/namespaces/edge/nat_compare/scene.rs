//! A situation, and the namespaces, addresses and ports with which it is played in one lab.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use socket2::{Protocol, Socket, Type};

use super::lab::{FIRST_PUBLISHED_PORTS, INSIDE, NatLab, OUTSIDE, PEER, UPLINK, container_ip};
use super::sockets::{End, open};
use support::netns::Netns;

/// How the client reaches the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    Egress,
    /// By a port that is published for the container itself.
    Container,
    /// By a service's published port, and so by its virtual IP.
    Service,
}

pub(super) const EGRESS: &[Path] = &[Path::Egress];
pub(super) const INGRESS: &[Path] = &[Path::Container, Path::Service];
pub(super) const BOTH: &[Path] = &[Path::Egress, Path::Container, Path::Service];

#[derive(Clone, Copy, Debug)]
pub(super) struct Variant {
    pub(super) path: Path,
    pub(super) v6: bool,
}

impl Variant {
    pub(super) fn family(self) -> &'static str {
        if self.v6 { "IPv6" } else { "IPv4" }
    }
}

impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, {}", self.path, self.family())
    }
}

#[derive(Clone, Copy)]
pub(super) struct Situation {
    /// As in the first column of the manual's table.
    pub(super) name: &'static str,
    pub(super) play: fn(&Scene<'_>) -> String,
    /// Whether it would disturb others, and so runs after them. A full queue drops datagrams and the last segments
    /// before a reset, which nobody repeats. And a container gets only 50 ICMP errors at once.
    pub(super) is_alone: bool,
    paths: &'static [Path],
    has_v6: bool,
}

impl Situation {
    pub(super) const fn new(name: &'static str, paths: &'static [Path], play: fn(&Scene<'_>) -> String) -> Situation {
        Situation { name, play, is_alone: false, paths, has_v6: true }
    }

    pub(super) const fn alone(self) -> Situation {
        Situation { is_alone: true, ..self }
    }

    pub(super) const fn only_v4(self) -> Situation {
        Situation { has_v6: false, ..self }
    }

    pub(super) fn variants(&self) -> impl Iterator<Item = Variant> {
        let all = self.paths.iter().flat_map(|&path| [false, true].map(|v6| Variant { path, v6 }));
        all.filter(|variant| self.has_v6 || !variant.v6)
    }
}

pub(super) struct Scene<'a> {
    pub(super) lab: &'a NatLab,
    pub(super) v6: bool,
    pub(super) is_egress: bool,
    /// The server's port. No other scene has it, nor the ports 300 and 600 above. All lie below the ephemeral ports.
    pub(super) port: u16,
}

impl<'a> Scene<'a> {
    pub(super) fn new(lab: &'a NatLab, Variant { path, v6 }: Variant, number: u16) -> Scene<'a> {
        let first = match path {
            Path::Egress => 20_000,
            Path::Container => FIRST_PUBLISHED_PORTS[0],
            Path::Service => FIRST_PUBLISHED_PORTS[1],
        };
        Scene { lab, v6, is_egress: path == Path::Egress, port: first + 100 * u16::from(v6) + number }
    }

    pub(super) fn client_port(&self) -> u16 {
        self.port + 300
    }

    pub(super) fn spare_port(&self) -> u16 {
        self.port + 600
    }

    /// Each family has a container, so that the ICMP errors of all scenes stay within a container's rate limit.
    pub(super) fn container(&self, port: u16) -> (&Netns, SocketAddr) {
        self.in_container(usize::from(self.v6), port)
    }

    pub(super) fn other_container(&self, port: u16) -> (&Netns, SocketAddr) {
        self.in_container(usize::from(!self.v6), port)
    }

    pub(super) fn in_container(&self, i: usize, port: u16) -> (&Netns, SocketAddr) {
        (&self.lab.containers[i], SocketAddr::new(container_ip(i, self.v6), port))
    }

    pub(super) fn outside(&self, number: u8, port: u16) -> (&Netns, SocketAddr) {
        (&self.lab.outside, SocketAddr::new(OUTSIDE.ip(self.v6, number), port))
    }

    pub(super) fn host(&self, port: u16) -> (&Netns, SocketAddr) {
        (self.lab.host(), SocketAddr::new(UPLINK.ip(self.v6, 1), port))
    }

    pub(super) fn client(&self, port: u16) -> (&Netns, SocketAddr) {
        if self.is_egress { self.container(port) } else { self.outside(PEER, port) }
    }

    pub(super) fn server(&self) -> (&Netns, SocketAddr) {
        if self.is_egress { self.outside(PEER, self.port) } else { self.container(self.port) }
    }

    /// Where the client calls.
    pub(super) fn called(&self) -> SocketAddr {
        if self.is_egress { self.server().1 } else { self.host(self.port).1 }
    }

    /// A container's ping socket, whose port is the ICMP identifier.
    pub(super) fn ping_socket(&self, at: (&Netns, SocketAddr)) -> Socket {
        open(at, Type::DGRAM, Some(if self.v6 { Protocol::ICMPV6 } else { Protocol::ICMPV4 })).hearing_errors()
    }

    /// Whose address this is.
    pub(super) fn owner(&self, ip: IpAddr) -> String {
        let owners = [
            (INSIDE.ip(self.v6, 1), "the gateway"),
            (UPLINK.ip(self.v6, 1), "the host"),
            (UPLINK.ip(self.v6, 2), "the router"),
            (OUTSIDE.ip(self.v6, PEER), "the peer"),
            (container_ip(0, self.v6), "the container"),
            (container_ip(1, self.v6), "the container"),
        ];
        owners.iter().find(|(own, _)| *own == ip).map_or_else(|| ip.to_string(), |(_, name)| (*name).to_owned())
    }
}
