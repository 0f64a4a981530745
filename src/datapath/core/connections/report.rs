//! Reports about connections, for the daemon.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use super::deny_reason::Denial;
use crate::core::Now;
use crate::core::plan::{Plan, PortId};
use crate::core::stats::drops::DropReason;
use crate::core::stats::traffic::TrafficTotals;
use crate::wire::mac::Mac;
use crate::wire::protocol::Protocol;
use crate::wire::vxlan::Vni;

/// A local endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LocalEndpointKey {
    pub vni: Vni,
    pub mac: Mac,
}

impl LocalEndpointKey {
    /// The container that has a TAP.
    pub fn at(plan: &Plan, port: PortId) -> Option<LocalEndpointKey> {
        plan.port(port).map(|(network, port)| LocalEndpointKey { vni: network.vni, mac: port.mac })
    }
}

/// The result of a connection's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConnectionOutcome {
    /// The packets pass.
    Forwarded,
    /// The switch has dropped the container's last packet.
    Dropped(DropReason),
    /// The peer has answered with RST or ICMP port unreachable.
    Refused,
    /// A router or a firewall has sent ICMP destination unreachable.
    Unreachable,
    /// The SYN or the ping has no answer.
    Unanswered,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionStage {
    Open,
    Ended,
    /// The connection has timed out, without a packet since it was reported as open.
    Faded,
}

/// A connection from its container's point of view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionSnapshot {
    pub owner: LocalEndpointKey,
    /// The IP protocol number.
    pub protocol: u8,
    /// The container's end.
    pub own: SocketAddr,
    /// The other end.
    pub peer: SocketAddr,
    /// The container behind `peer`, if that is a virtual IP or a host's published port.
    pub backend: Option<IpAddr>,
    /// Whether the container is the client.
    pub outgoing: bool,
    pub outcome: ConnectionOutcome,
    /// Why the container's policy refuses the connection, or would.
    pub denial: Option<Denial>,
    /// The name in its first bytes, if the resolver has given `peer` for it, or if that name is refused.
    pub server_name: Option<Arc<str>>,
    pub stage: ConnectionStage,
    /// Whether a RST has ended the connection.
    pub is_reset: bool,
    /// Packets, and their bytes without headers.
    pub traffic: TrafficTotals,
    /// The time of the first packet.
    pub began: Now,
    /// The time of the last packet.
    pub last: Now,
}

impl ConnectionSnapshot {
    /// The link that the connection belongs to.
    pub fn link(&self) -> TrafficLink {
        let ConnectionSnapshot { protocol, backend, outgoing, outcome, denial, .. } = *self;
        let server = if outgoing { self.peer } else { self.own };
        let port = Protocol::numbered(protocol).map_or(0, |_| server.port());
        let server_name = self.server_name.clone();
        TrafficLink { peer: Some(self.peer.ip()), backend, outgoing, protocol, port, outcome, denial, server_name }
    }
}

/// All connections of a container that differ only in the client's port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TrafficLink {
    /// The other end. `None` stands for all that have no link of their own; protocol and port are 0 then.
    pub peer: Option<IpAddr>,
    /// As [`ConnectionSnapshot::backend`].
    pub backend: Option<IpAddr>,
    /// Whether the container is the client.
    pub outgoing: bool,
    /// The IP protocol number, or 0 if the link stands for all protocols and ports.
    pub protocol: u8,
    /// The server's port, or 0.
    pub port: u16,
    pub outcome: ConnectionOutcome,
    /// As [`ConnectionSnapshot::denial`].
    pub denial: Option<Denial>,
    /// As [`ConnectionSnapshot::server_name`].
    pub server_name: Option<Arc<str>>,
}

impl TrafficLink {
    /// The common link for all remaining traffic.
    pub(crate) fn of_others(outgoing: bool, outcome: ConnectionOutcome) -> TrafficLink {
        TrafficLink {
            peer: None,
            backend: None,
            outgoing,
            protocol: 0,
            port: 0,
            outcome,
            denial: None,
            server_name: None,
        }
    }

    /// The common link for all protocols and ports of this peer.
    pub fn without_port(self) -> TrafficLink {
        TrafficLink { protocol: 0, port: 0, server_name: None, ..self }
    }
}

/// A link's traffic in some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkTraffic {
    /// Packets, and their bytes without headers.
    pub traffic: TrafficTotals,
    /// New connections.
    pub connections: u64,
}

/// With this many links in a container's report, further small ones lose their ports.
const MAX_SMALL_LINKS: usize = 256;
const MAX_HEAVY_LINKS: usize = 1024;
/// A share with this many bytes is not small.
const HEAVY_LINK_BYTES: u64 = 64 << 10;

impl LinkTraffic {
    /// Whether this traffic gets a link of its own, when its container has `links` already. A crowd of small clients
    /// must hide neither a large one nor a refusal.
    pub fn deserves_link(&self, outcome: ConnectionOutcome, links: usize) -> bool {
        match self.traffic.bytes() >= HEAVY_LINK_BYTES {
            true => links < MAX_HEAVY_LINKS,
            false => links < MAX_SMALL_LINKS || outcome != ConnectionOutcome::Forwarded && links < 2 * MAX_SMALL_LINKS,
        }
    }
}

impl std::ops::AddAssign for LinkTraffic {
    fn add_assign(&mut self, more: LinkTraffic) {
        self.traffic += more.traffic;
        self.connections += more.connections;
    }
}

/// A container's news since the report before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionReport {
    pub owner: LocalEndpointKey,
    /// The time that the report covers. Zero in the last report of a container.
    pub span: Duration,
    /// All traffic, in no order.
    pub links: Vec<(TrafficLink, LinkTraffic)>,
    /// Ended connections, and open ones at the age of two seconds.
    pub connections: Vec<ConnectionSnapshot>,
    /// Ended connections that are not in `connections`, because there were too many.
    pub left_out: u64,
    /// Packets that have got no record, because the table was full.
    pub unrecorded: u64,
    /// The number of open connections.
    pub open: usize,
}
