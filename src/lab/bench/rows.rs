//! The rows: measurements with their lanes and targets.

use anyhow::bail;
use serde::Serialize;

use super::lanes::Kind::{
    self, Bridge, Dnat, Gotatun, Haproxy, HaproxySplicing, Masquerade, Nebula, OneWorker, OneWorkerAes, Slirp4netns,
    TwoWorkers, TwoWorkersAes, Veth, Vxlan, Vxmesh, VxmeshAes, VxmeshChacha, VxmeshCrowded, VxmeshCutOff,
    VxmeshEncrypted, VxmeshIdle, VxmeshLocal, VxmeshOut, VxmeshPlain, VxmeshPublished, VxmeshPublishedAfar,
    VxmeshShared, VxmeshVip, Wireguard, WireguardGo,
};
use super::lanes::Wire::{self, Segmenting, Whole};
use super::load::connect::Visit;
use super::load::tcp::Crowd;
use super::load::udp::Shape;
use crate::lab::neighbours::Attack;

/// A line of the result.
#[derive(Debug)]
pub struct Row {
    /// The name for `--row`.
    pub id: &'static str,
    /// A description for people.
    pub title: &'static str,
    /// The unit of the values.
    pub unit: &'static str,
    /// How much the values are divided by before people see them: 1000 for "k…".
    pub(super) scale: f64,
    pub(super) load: Load,
    pub(super) wire: Wire,
    /// In the order in which they are measured in each round.
    pub(super) kinds: &'static [Kind],
    pub(super) target: Target,
    /// The most that details may be, by their names.
    pub(super) limits: &'static [(&'static str, f64)],
}

/// The traffic on a lane, and the measured value.
#[derive(Clone, Copy, Debug)]
pub(super) enum Load {
    /// Gbit/s over so many TCP streams.
    Bulk(Crowd),
    /// CPU seconds of all cores per GB of one TCP stream.
    BulkCpu,
    /// Datagrams per second.
    Datagrams(Shape),
    /// Requests per second over TCP.
    EchoTcp,
    /// The same with answers of 64 KiB.
    LongAnswers,
    /// The median round-trip time of pings beside one TCP stream.
    LoadedPing,
    /// Requests per second over UDP.
    EchoUdp,
    /// The same between all pairs of containers at once.
    EchoCrowd,
    /// Datagrams per second that a daemon takes from filled queues.
    Queued,
    /// TCP connections opened and closed per second.
    Connections(Visit),
    /// Memory per idle connection.
    IdleConnections,
    /// DNS queries answered per second.
    Names,
    /// The 99th percentile of these answers' latency.
    NamesLatency,
    /// 99th percentile of a container's latency while another tenant attacks.
    Neighbour(Option<Attack>),
    /// RSS of a daemon after bulk traffic.
    Memory,
    /// RSS of a daemon that has nothing to do.
    IdleMemory,
    /// CPU time of a daemon that has nothing to do, per cent of one core.
    IdleCpu,
}

/// The target for vxmesh.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(tag = "of", rename_all = "kebab-case")]
pub enum Target {
    /// At least this ratio to the reference in the same run.
    Ratio {
        /// The required value.
        floor: f64,
        /// The desired value.
        goal: f64,
    },
    /// At most this value.
    AtMost {
        /// The required value.
        floor: f64,
        /// The desired value.
        goal: f64,
    },
    /// At most this much more than the reference in the same run.
    AtMostMore {
        /// The required value.
        floor: f64,
        /// The desired value.
        goal: f64,
    },
    /// At least this value.
    AtLeast {
        /// The required value.
        floor: f64,
        /// The desired value.
        goal: f64,
    },
    /// Shown for information.
    None,
}

const OVERLAYS: &[Kind] = &[Veth, Vxlan, Vxmesh, VxmeshPlain];
const WORKERS: &[Kind] = &[OneWorker, TwoWorkers, OneWorkerAes, TwoWorkersAes];
const WORKERS_AND_KERNEL: &[Kind] = &[OneWorker, TwoWorkers, OneWorkerAes, TwoWorkersAes, Vxlan];
const LOCAL: &[Kind] = &[Bridge, VxmeshLocal];
const AES: &[Kind] = &[Vxmesh, VxmeshAes];
const VPNS: &[Kind] = &[Vxlan, VxmeshEncrypted, Wireguard, WireguardGo, Gotatun, Nebula];
const VIP: &[Kind] = &[Vxmesh, VxmeshVip];
const CHACHA: &[Kind] = &[Vxmesh, VxmeshChacha];
const OUT: &[Kind] = &[Masquerade, VxmeshOut];
const IN: &[Kind] = &[Dnat, VxmeshPublished];
const PROXIES: &[Kind] = &[Haproxy, VxmeshPublished];

impl Row {
    const fn new(id: &'static str, title: &'static str, load: Load) -> Row {
        let (unit, scale) = match load {
            Load::Bulk(_) => ("Gbit/s", 1.0),
            Load::BulkCpu => ("CPU s/GB", 1.0),
            Load::Datagrams(_) | Load::Queued => ("thousand packets/s", 1e3),
            Load::EchoTcp | Load::LongAnswers | Load::EchoUdp | Load::EchoCrowd => ("thousand requests/s", 1e3),
            Load::LoadedPing => ("ms", 1e3),
            Load::Connections(_) => ("thousand connections/s", 1e3),
            Load::IdleConnections => ("KiB", 1.0),
            Load::Names => ("thousand answers/s", 1e3),
            Load::NamesLatency => ("µs", 1.0),
            Load::Neighbour(_) => ("p99, ms", 1.0),
            Load::Memory | Load::IdleMemory => ("MB", 1.0),
            Load::IdleCpu => ("% of a core", 1.0),
        };
        let target = Target::None;
        Row { id, title, unit, scale, load, wire: Whole, kinds: OVERLAYS, target, limits: &[] }
    }

    const fn neighbour(id: &'static str, title: &'static str, attack: Option<Attack>) -> Row {
        let row = Row::new(id, title, Load::Neighbour(attack)).on(&[VxmeshShared]);
        Row { limits: NEIGHBOUR_LIMITS, ..row.at_most(20.0, 20.0) }
    }

    const fn on(mut self, kinds: &'static [Kind]) -> Row {
        self.kinds = kinds;
        self
    }

    const fn segmenting(mut self) -> Row {
        self.wire = Segmenting;
        self
    }

    const fn ratio(mut self, floor: f64, goal: f64) -> Row {
        self.target = Target::Ratio { floor, goal };
        self
    }

    const fn at_least(mut self, floor: f64, goal: f64) -> Row {
        self.target = Target::AtLeast { floor, goal };
        self
    }

    const fn at_most(mut self, floor: f64, goal: f64) -> Row {
        self.target = Target::AtMost { floor, goal };
        self
    }

    const fn at_most_more(mut self, floor: f64, goal: f64) -> Row {
        self.target = Target::AtMostMore { floor, goal };
        self
    }

    /// The lane that the others are compared with: the kernel's, another program's, or the same in plaintext.
    pub(super) fn reference(&self) -> Option<Kind> {
        match self.kinds {
            // Ratios are for values of which more is better.
            _ if matches!(self.load, Load::BulkCpu | Load::LoadedPing) => None,
            [first @ (Vxmesh | OneWorker), _, ..] => Some(*first),
            kinds => kinds.iter().copied().find(|kind| !kind.is_ours() && *kind != Veth),
        }
    }

    /// The lane that the target is for.
    pub(super) fn subject(&self) -> Option<Kind> {
        let reference = self.reference();
        self.kinds.iter().copied().find(|kind| kind.is_ours() && Some(*kind) != reference)
    }
}

const STREAM: Load = Load::Bulk(Crowd::ONE);
const STREAMS: Load = Load::Bulk(Crowd { streams: 4, ..Crowd::ONE });
const THREADS: Load = Load::Bulk(Crowd { threads: 4, ..Crowd::ONE });
const WINDOW: Load = Load::Bulk(Crowd { window: Some(256 << 10), ..Crowd::ONE });
const SMALL: Load = Load::Datagrams(Shape::Even(64));
const MIXED: Load = Load::Datagrams(Shape::Mixed(16));
/// The largest payload in packets of 1450 bytes.
const FULL: Load = Load::Datagrams(Shape::Even(1422));
/// What QUIC sends.
const GSO: Load = Load::Datagrams(Shape::Gso(1200));
const GSO_GRO: Load = Load::Datagrams(Shape::GsoGro(1200));

const CONNECTIONS: Load = Load::Connections(Visit::Silent);
const VISITS: Load = Load::Connections(Visit::Answered);

const NEIGHBOUR_LIMITS: &[(&str, f64)] = &[("lost_percent", 1.0), ("silence_ms", 50.0)];
const PACKET_SOCKETS: Attack = Attack::PacketSockets { sockets: 3000, rate: 10 };
const MORE_PACKET_SOCKETS: Attack = Attack::PacketSockets { sockets: 9200, rate: 2 };
const MULTICAST: Attack = Attack::Multicast { sockets: 6000, rate: 1000 };

/// Everything that can be measured.
pub static ROWS: &[Row] = &[
    Row::new("tcp-1", "TCP, 1 stream", STREAM).ratio(0.65, 1.0),
    Row::new("tcp-1-cpu", "CPU time for TCP, 1 stream; less is better", Load::BulkCpu).on(&[Vxlan, Vxmesh]),
    Row::new("tcp-1-window", "TCP, 1 stream, a window of 256 KiB", WINDOW).on(&[Vxlan, Vxmesh]),
    Row::new("tcp-4", "TCP, 4 streams", STREAMS).ratio(0.42, 0.6),
    Row::new("tcp-4-threads", "TCP, 4 streams, a thread for each", THREADS),
    Row::new("tcp-1-segmenting", "TCP, 1 stream, underlay segments", STREAM).segmenting().ratio(0.9, 1.3),
    Row::new("tcp-4-segmenting", "TCP, 4 streams, underlay segments", STREAMS).segmenting(),
    Row::new("udp-64", "UDP, 64 bytes, one flow", SMALL).ratio(2.5, 4.0),
    Row::new("udp-64-segmenting", "UDP, 64 bytes, one flow, underlay segments", SMALL).segmenting(),
    Row::new("udp-mixed", "UDP, 16 flows of mixed sizes to two peers", MIXED).ratio(1.5, 3.0),
    Row::new("udp-mtu", "UDP, MTU-size, one flow", FULL),
    Row::new("udp-mtu-segmenting", "UDP, MTU-size, one flow, underlay segments", FULL).segmenting(),
    Row::new("udp-gso", "UDP, application with UDP_SEGMENT", GSO).ratio(0.65, 1.0),
    Row::new("udp-gso-segmenting", "UDP, application with UDP_SEGMENT, underlay segments", GSO).segmenting(),
    Row::new("udp-gso-gro", "UDP, applications with UDP_SEGMENT and UDP_GRO", GSO_GRO),
    Row::new("local-tcp-1", "TCP, 1 stream, two containers of one host", STREAM).on(LOCAL).ratio(1.0, 1.3),
    Row::new("local-udp-64", "UDP, 64 bytes, two containers of one host", SMALL).on(LOCAL).ratio(1.0, 2.0),
    Row::new("rr-tcp", "request/response, TCP, 1 byte", Load::EchoTcp).ratio(0.70, 0.9),
    Row::new("rr-udp", "request/response, UDP, 1 byte", Load::EchoUdp).ratio(0.70, 0.9),
    Row::new("answers-64k", "request/response, TCP, answers of 64 KiB", Load::LongAnswers).on(&[Vxlan, Vxmesh]),
    Row::new("ping-under-load", "ping beside the container's own TCP stream; less is better", Load::LoadedPing)
        .on(&[Vxlan, Vxmesh])
        .at_most(1.0, 0.3),
    Row::new("workers-queued", "UDP, 64 bytes, the daemon alone with 30 filled queues", Load::Queued)
        .on(WORKERS)
        .ratio(1.4, 1.8),
    Row::new("workers-tcp-1", "TCP, 1 stream, two workers beside one", STREAM).on(WORKERS_AND_KERNEL).ratio(0.9, 1.0),
    Row::new("workers-tcp-1-cpu", "CPU time for the same; less is better", Load::BulkCpu).on(WORKERS_AND_KERNEL),
    Row::new("workers-rr-tcp", "request/response, TCP, two workers beside one", Load::EchoTcp)
        .on(WORKERS_AND_KERNEL)
        .ratio(0.9, 1.0),
    Row::new("crowd", "request/response, UDP, 1,000 containers at once", Load::EchoCrowd).on(&[VxmeshCrowded]),
    Row::new("aes-tcp-1", "TCP, 1 stream, AES-256-GCM beside plaintext", STREAM).on(AES).ratio(0.60, 0.80),
    Row::new("aes-udp-64", "UDP, 64 bytes, AES-256-GCM beside plaintext", SMALL).on(AES).ratio(0.80, 1.0),
    Row::new("aes-rr-tcp", "request/response, TCP, AES-256-GCM beside plaintext", Load::EchoTcp)
        .on(AES)
        .ratio(0.85, 1.0),
    Row::new("chacha-tcp-1", "TCP, 1 stream, ChaCha20-Poly1305 beside plaintext", STREAM).on(CHACHA).ratio(0.40, 0.60),
    Row::new("chacha-udp-64", "UDP, 64 bytes, ChaCha20-Poly1305 beside plaintext", SMALL).on(CHACHA).ratio(0.80, 1.0),
    Row::new("chacha-rr-tcp", "request/response, TCP, ChaCha20-Poly1305 beside plaintext", Load::EchoTcp)
        .on(CHACHA)
        .ratio(0.85, 1.0),
    Row::new("encrypted-tcp-1", "TCP, 1 stream, beside other encrypted tunnels", STREAM).on(VPNS),
    Row::new("encrypted-tcp-1-cpu", "CPU time for the same; less is better", Load::BulkCpu).on(VPNS),
    Row::new("encrypted-requests", "request/response, TCP, beside other encrypted tunnels", Load::EchoTcp).on(VPNS),
    Row::new("vip-tcp-1", "TCP, 1 stream, through a virtual IP beside direct", STREAM).on(VIP).ratio(0.95, 1.0),
    Row::new("vip-rr-tcp", "request/response, TCP, through a virtual IP", Load::EchoTcp).on(VIP),
    Row::new("vip-connect", "TCP connections, through a virtual IP", CONNECTIONS).on(VIP).ratio(0.90, 1.0),
    Row::new("names", "DNS answers while upstream resolvers are down", Load::Names)
        .on(&[VxmeshCutOff])
        .at_least(30.0, 60.0),
    Row::new("names-p99", "99th percentile of the same answers' latency", Load::NamesLatency)
        .on(&[VxmeshCutOff])
        .at_most(1000.0, 500.0),
    Row::neighbour("neighbour-none", "UDP echo beside another tenant that does nothing", None),
    Row::neighbour(
        "neighbour-packet-sockets",
        "the same while it has 3,000 packet sockets with slow filters",
        Some(PACKET_SOCKETS),
    ),
    Row::neighbour(
        "neighbour-packet-sockets-9200",
        "the same with 9,200 packet sockets and fewer packets",
        Some(MORE_PACKET_SOCKETS),
    ),
    Row::neighbour(
        "neighbour-multicast",
        "the same while it has 6,000 sockets in one multicast group",
        Some(MULTICAST),
    ),
    Row::neighbour(
        "neighbour-slow-filter",
        "the same while it floods a socket with a slow filter",
        Some(Attack::SlowFilter { segments: 1 }),
    ),
    Row::neighbour(
        "neighbour-slow-filter-gso",
        "the same with 64 datagrams in each frame",
        Some(Attack::SlowFilter { segments: 64 }),
    ),
    Row::neighbour("neighbour-syn-flood", "the same while it floods a virtual IP with SYNs", Some(Attack::SynFlood)),
    Row::neighbour(
        "neighbour-udp-flood",
        "the same while it floods another host with small datagrams",
        Some(Attack::UdpFlood),
    ),
    Row::neighbour("neighbour-broadcast", "the same while it broadcasts as fast as it can", Some(Attack::Broadcast)),
    Row::neighbour(
        "neighbour-new-flows",
        "the same while each of its datagrams opens a flow through a virtual IP",
        Some(Attack::NewFlows),
    ),
    Row::new("edges-out-tcp-1", "TCP, 1 stream, from a container to the outside", STREAM).on(OUT).ratio(0.28, 0.40),
    Row::new("edges-out-tcp-1-slirp", "the same beside slirp4netns", STREAM)
        .on(&[Slirp4netns, VxmeshOut])
        .ratio(3.0, 5.0),
    Row::new("edges-out-connect", "connections with a request each, to the outside", VISITS).on(OUT).ratio(0.45, 0.65),
    Row::new("edges-out-udp-64", "UDP, 64 bytes, one flow, to the outside", SMALL).on(OUT).ratio(0.45, 0.70),
    Row::new("edges-in-tcp-1", "TCP, 1 stream, from the outside to a published port", STREAM)
        .on(&[Haproxy, HaproxySplicing, VxmeshPublished])
        .ratio(0.80, 1.0),
    Row::new("edges-in-rr", "request/response, TCP, 1 byte, published port", Load::EchoTcp)
        .on(PROXIES)
        .ratio(0.75, 1.0),
    Row::new("edges-in-connect", "connections with a request each, published port", VISITS)
        .on(PROXIES)
        .ratio(0.65, 0.90),
    Row::new("edges-in-udp-64", "UDP, 64 bytes, one flow, published port", SMALL).on(IN).ratio(0.60, 0.90),
    Row::new("edges-in-afar-tcp-1", "TCP, 1 stream, published port, beside container to container", STREAM)
        .on(&[Vxmesh, VxmeshPublishedAfar])
        .ratio(0.50, 0.75),
    Row::new("edges-idle", "memory of an idle connection, published port", Load::IdleConnections)
        .on(IN)
        .at_most_more(12.0, 8.0),
    Row::new("memory", "memory of a daemon after bulk traffic", Load::Memory).on(&[Vxmesh]),
    Row::new("idle-memory", "memory, idle with 100 endpoints", Load::IdleMemory).on(&[VxmeshIdle]).at_most(40.0, 20.0),
    Row::new("idle-cpu", "CPU, idle with 100 endpoints", Load::IdleCpu).on(&[VxmeshIdle]).at_most(0.2, 0.05),
];

/// The rows whose id contains one of the patterns, or all rows without patterns. A pattern that
/// equals an id selects only that row.
pub fn select(patterns: &[String]) -> anyhow::Result<Vec<&'static Row>> {
    let fits = |row: &Row, pattern: &str| {
        row.id == pattern || ROWS.iter().all(|r| r.id != pattern) && row.id.contains(pattern)
    };
    if let Some(bad) = patterns.iter().find(|p| !ROWS.iter().any(|row| fits(row, p))) {
        bail!("no row fits \"{bad}\": see \"vxmesh bench --list\"");
    }
    let wanted = |row: &&Row| patterns.is_empty() || patterns.iter().any(|p| fits(row, p));
    Ok(ROWS.iter().filter(wanted).collect())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn ids(patterns: &[&str]) -> Vec<&'static str> {
        let patterns: Vec<String> = patterns.iter().map(|p| (*p).to_owned()).collect();
        select(&patterns).unwrap().iter().map(|row| row.id).collect()
    }

    #[test]
    fn rows_are_selected_by_id_or_part_of_it() {
        assert_eq!(ids(&[]).len(), ROWS.len());
        assert_eq!(ids(&["tcp-1"]), ["tcp-1"]);
        assert_eq!(
            ids(&["rr", "udp-mixed"]),
            [
                "udp-mixed",
                "rr-tcp",
                "rr-udp",
                "workers-rr-tcp",
                "aes-rr-tcp",
                "chacha-rr-tcp",
                "vip-rr-tcp",
                "edges-in-rr"
            ]
        );
        let error = select(&["tcp".into(), "sctp".into()]).unwrap_err().to_string();
        assert_eq!(error, "no row fits \"sctp\": see \"vxmesh bench --list\"");
    }

    #[test]
    fn rows_make_sense() {
        assert_eq!(ROWS.iter().map(|row| row.id).collect::<BTreeSet<_>>().len(), ROWS.len());
        for row in ROWS {
            assert!(row.subject().is_some(), "{}", row.id);
            if matches!(row.target, Target::Ratio { .. } | Target::AtMostMore { .. }) {
                assert!(row.reference().is_some(), "{}", row.id);
            }
        }
    }
}
