//! The rows: measurements with their lanes and targets.

use anyhow::bail;
use serde::Serialize;

use super::busy_host::BusyLoad;
use super::lanes::BenchLaneKind::{
    self, Bridge, Dnat, Gotatun, Haproxy, HaproxySplicing, Masquerade, Nebula, OneWorker, OneWorkerAes, Slirp4netns,
    TwoWorkers, TwoWorkersAes, Veth, Vxlan, Vxmesh, VxmeshAes, VxmeshChacha, VxmeshCrowded, VxmeshCutOff,
    VxmeshEncrypted, VxmeshIdle, VxmeshLocal, VxmeshOut, VxmeshPlain, VxmeshPublished, VxmeshPublishedAfar,
    VxmeshRelayed, VxmeshRun, VxmeshShared, VxmeshVip, VxmeshWeighted, VxmeshWeightedEncrypted, Wireguard, WireguardGo,
};
use super::lanes::UnderlayOffload::{self, Line20, Line100, Segmenting, Whole};
use super::load::connect::ConnectionPayload;
use super::load::tcp::BulkStreams;
use super::load::udp::DatagramShape;
use super::uplink::LineLoad;
use crate::lab::noisy_neighbour::Attack;

/// A line of the result.
#[derive(Debug)]
pub struct BenchRow {
    /// The name for `--row`.
    pub id: &'static str,
    /// A description for people.
    pub title: &'static str,
    /// The unit of the values.
    pub unit: &'static str,
    /// How much the values are divided by before people see them: 1000 for "k…".
    pub(super) scale: f64,
    pub(super) load: BenchLoad,
    pub(super) wire: UnderlayOffload,
    /// In the order in which they are measured in each round.
    pub(super) kinds: &'static [BenchLaneKind],
    pub(super) target: BenchTarget,
    /// The most that details may be, by their names.
    pub(super) limits: &'static [(&'static str, f64)],
}

/// The traffic on a lane, and the measured value.
#[derive(Clone, Copy, Debug)]
pub(super) enum BenchLoad {
    /// Gbit/s over so many TCP streams.
    Bulk(BulkStreams),
    /// CPU seconds of all cores per GB of one TCP stream.
    BulkCpu,
    /// CPU time of the receiving host's process at a steady 100 Mbit/s, per cent of one core.
    SteadyStreamCpu,
    /// Datagrams per second.
    Datagrams(DatagramShape),
    /// Requests per second over TCP.
    EchoTcp,
    /// Requests per second over TCP, with answers of 64 KiB.
    LongAnswers,
    /// The median round-trip time of pings beside one TCP stream.
    LoadedPing,
    /// What a container gets of a line that its neighbour fills.
    FullLine(LineLoad),
    /// Traffic beside threads that want all cores.
    BusyHost(BusyLoad),
    /// Requests per second over UDP.
    EchoUdp,
    /// Requests per second over UDP, between all pairs of containers at once.
    EchoCrowd,
    /// Datagrams per second that a daemon takes from filled queues.
    Queued,
    /// TCP connections opened and closed per second.
    Connections(ConnectionPayload),
    /// The rate of the last of many short connections, divided by that of the first.
    ConnectionChurn,
    /// Memory per idle connection.
    IdleConnections,
    /// DNS queries answered per second.
    DnsRate,
    /// The 99th percentile of the latency of DNS answers.
    DnsLatency,
    /// 99th percentile of a container's latency while another tenant attacks.
    Neighbour(Option<Attack>),
    /// RSS of a daemon after bulk traffic.
    Memory,
    /// RSS of a daemon that has nothing to do.
    IdleMemory,
    /// CPU time of a daemon that has nothing to do, per cent of one core.
    IdleCpu,
    /// Seconds from the start of `vxmesh run` to its end.
    RunCommand,
}

/// The targets for vxmesh. They grade a result, and nothing fails if it misses both.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(tag = "of", rename_all = "kebab-case")]
pub enum BenchTarget {
    /// At least this ratio to the reference in the same run.
    Ratio {
        /// The modest target.
        floor: f64,
        /// The ambitious target.
        goal: f64,
    },
    /// At most this value.
    AtMost {
        /// The modest target.
        floor: f64,
        /// The ambitious target.
        goal: f64,
    },
    /// At most this much more than the reference in the same run.
    AtMostMore {
        /// The modest target.
        floor: f64,
        /// The ambitious target.
        goal: f64,
    },
    /// At least this value.
    AtLeast {
        /// The modest target.
        floor: f64,
        /// The ambitious target.
        goal: f64,
    },
    /// Shown for information.
    None,
}

const OVERLAY_LANES: &[BenchLaneKind] = &[Veth, Vxlan, Vxmesh, VxmeshPlain];
const WORKER_LANES: &[BenchLaneKind] = &[OneWorker, TwoWorkers, OneWorkerAes, TwoWorkersAes];
const WORKER_AND_KERNEL_LANES: &[BenchLaneKind] = &[OneWorker, TwoWorkers, OneWorkerAes, TwoWorkersAes, Vxlan];
const LOCAL_LANES: &[BenchLaneKind] = &[Bridge, VxmeshLocal];
const AES_LANES: &[BenchLaneKind] = &[Vxmesh, VxmeshAes];
const VPN_LANES: &[BenchLaneKind] = &[Vxlan, VxmeshEncrypted, Wireguard, WireguardGo, Gotatun, Nebula, Vxmesh];
const USERSPACE_VPN_LANES: &[BenchLaneKind] = &[VxmeshEncrypted, WireguardGo, Gotatun, Nebula, Vxmesh];
const VIP_LANES: &[BenchLaneKind] = &[Vxmesh, VxmeshVip];
const CHACHA_LANES: &[BenchLaneKind] = &[Vxmesh, VxmeshChacha];
const EGRESS_LANES: &[BenchLaneKind] = &[Masquerade, VxmeshOut];
const INGRESS_LANES: &[BenchLaneKind] = &[Dnat, VxmeshPublished];
const PROXY_LANES: &[BenchLaneKind] = &[Haproxy, VxmeshPublished];

/// The unit in which the results of a load are shown, and what a measured value is divided by to give that unit.
const fn unit_and_divisor(load: BenchLoad) -> (&'static str, f64) {
    let microseconds_per_ms = 1e3;
    let seconds_per_ms = 1e-3;
    match load {
        BenchLoad::Bulk(_) => ("Gbit/s", 1.0),
        BenchLoad::BulkCpu => ("CPU s/GB", 1.0),
        BenchLoad::Datagrams(_) | BenchLoad::Queued => ("thousand packets/s", 1e3),
        BenchLoad::EchoTcp | BenchLoad::LongAnswers | BenchLoad::EchoUdp | BenchLoad::EchoCrowd => {
            ("thousand requests/s", 1e3)
        }
        // On a saturated uplink, eight streams measure a share of the bandwidth, and the other loads a latency.
        BenchLoad::FullLine(LineLoad::EightStreams) => ("% of the line", 1.0),
        BenchLoad::LoadedPing | BenchLoad::FullLine(_) => ("ms", microseconds_per_ms),
        BenchLoad::BusyHost(BusyLoad::Ping) => ("ms", microseconds_per_ms),
        BenchLoad::BusyHost(BusyLoad::Stream) => ("Gbit/s", 1.0),
        BenchLoad::BusyHost(BusyLoad::Requests) => ("thousand requests/s", 1e3),
        BenchLoad::BusyHost(BusyLoad::Flood | BusyLoad::Trickle) => ("cores", 1.0),
        BenchLoad::Connections(_) => ("thousand connections/s", 1e3),
        BenchLoad::ConnectionChurn => ("times the first rate", 1.0),
        BenchLoad::IdleConnections => ("KiB", 1.0),
        BenchLoad::DnsRate => ("thousand answers/s", 1e3),
        BenchLoad::DnsLatency => ("µs", 1.0),
        BenchLoad::Neighbour(_) => ("p99, ms", 1.0),
        BenchLoad::Memory | BenchLoad::IdleMemory => ("MB", 1.0),
        BenchLoad::IdleCpu | BenchLoad::SteadyStreamCpu => ("% of a core", 1.0),
        BenchLoad::RunCommand => ("ms", seconds_per_ms),
    }
}

impl BenchRow {
    /// Defines a row of the benchmark, which is one measurement, with the defaults: it compares the usual setups (veth,
    /// the kernel's VXLAN, and vxmesh with and without offloads), GSO frames cross the underlay unsegmented (`Whole`),
    /// and there is no target to reach.
    const fn new(id: &'static str, title: &'static str, load: BenchLoad) -> BenchRow {
        let (unit, scale) = unit_and_divisor(load);
        let target = BenchTarget::None;
        BenchRow { id, title, unit, scale, load, wire: Whole, kinds: OVERLAY_LANES, target, limits: &[] }
    }

    const fn neighbour(id: &'static str, title: &'static str, attack: Option<Attack>) -> BenchRow {
        let row = BenchRow::new(id, title, BenchLoad::Neighbour(attack)).on(&[VxmeshShared]);
        BenchRow { limits: NEIGHBOUR_LIMITS, ..row.at_most(20.0, 20.0) }
    }

    const fn full_line(id: &'static str, title: &'static str, wire: UnderlayOffload, load: LineLoad) -> BenchRow {
        BenchRow { wire, ..BenchRow::new(id, title, BenchLoad::FullLine(load)).on(&[Vxlan, Vxmesh]) }
    }

    const fn busy_host(id: &'static str, title: &'static str, load: BusyLoad) -> BenchRow {
        BenchRow::new(id, title, BenchLoad::BusyHost(load)).on(&[Vxlan, VxmeshWeighted])
    }

    /// The daemons have the unit's CPU weight, and no packet on the underlay exceeds the MTU.
    const fn as_installed(id: &'static str, title: &'static str, load: BenchLoad) -> BenchRow {
        BenchRow::new(id, title, load).on(&[Vxlan, VxmeshWeighted]).segmenting()
    }

    const fn on(mut self, kinds: &'static [BenchLaneKind]) -> BenchRow {
        self.kinds = kinds;
        self
    }

    const fn segmenting(mut self) -> BenchRow {
        self.wire = Segmenting;
        self
    }

    const fn ratio(mut self, floor: f64, goal: f64) -> BenchRow {
        self.target = BenchTarget::Ratio { floor, goal };
        self
    }

    const fn at_least(mut self, floor: f64, goal: f64) -> BenchRow {
        self.target = BenchTarget::AtLeast { floor, goal };
        self
    }

    const fn at_most(mut self, floor: f64, goal: f64) -> BenchRow {
        self.target = BenchTarget::AtMost { floor, goal };
        self
    }

    const fn at_most_more(mut self, floor: f64, goal: f64) -> BenchRow {
        self.target = BenchTarget::AtMostMore { floor, goal };
        self
    }

    /// The lane that the others are compared with: the kernel's, another program's, or the same in plaintext.
    pub(super) fn reference(&self) -> Option<BenchLaneKind> {
        match self.kinds {
            // Ratios are for values of which more is better.
            _ if matches!(self.load, BenchLoad::BulkCpu | BenchLoad::LoadedPing | BenchLoad::FullLine(_)) => None,
            _ if matches!(self.load, BenchLoad::BusyHost(BusyLoad::Ping) | BenchLoad::SteadyStreamCpu) => None,
            [first @ (Vxmesh | OneWorker | VxmeshEncrypted), _, ..] => Some(*first),
            kinds => kinds.iter().copied().find(|kind| !kind.is_ours() && *kind != Veth),
        }
    }

    /// The lane that the target is for.
    pub(super) fn subject(&self) -> Option<BenchLaneKind> {
        let reference = self.reference();
        self.kinds.iter().copied().find(|kind| kind.is_ours() && Some(*kind) != reference)
    }
}

const ONE_STREAM: BenchLoad = BenchLoad::Bulk(BulkStreams::ONE);
const FOUR_STREAMS: BenchLoad = BenchLoad::Bulk(BulkStreams { streams: 4, ..BulkStreams::ONE });
const FOUR_THREADS: BenchLoad = BenchLoad::Bulk(BulkStreams { threads: 4, ..BulkStreams::ONE });
const SMALL_WINDOW: BenchLoad = BenchLoad::Bulk(BulkStreams { window: Some(256 << 10), ..BulkStreams::ONE });
const SMALL_DATAGRAMS: BenchLoad = BenchLoad::Datagrams(DatagramShape::Even(64));
const MIXED_DATAGRAMS: BenchLoad = BenchLoad::Datagrams(DatagramShape::Mixed(16));
/// The largest payload in packets of 1450 bytes.
const MTU_DATAGRAMS: BenchLoad = BenchLoad::Datagrams(DatagramShape::Even(1422));
/// What QUIC sends.
const GSO_DATAGRAMS: BenchLoad = BenchLoad::Datagrams(DatagramShape::Gso(1200));
const GSO_GRO_DATAGRAMS: BenchLoad = BenchLoad::Datagrams(DatagramShape::GsoGro(1200));

const EMPTY_CONNECTIONS: BenchLoad = BenchLoad::Connections(ConnectionPayload::Silent);
const REQUEST_CONNECTIONS: BenchLoad = BenchLoad::Connections(ConnectionPayload::Answered);

const NEIGHBOUR_LIMITS: &[(&str, f64)] = &[("lost_percent", 1.0), ("silence_ms", 50.0)];
const PACKET_SOCKETS: Attack = Attack::PacketSockets { sockets: 3000, rate: 10 };
const MORE_PACKET_SOCKETS: Attack = Attack::PacketSockets { sockets: 9200, rate: 2 };
const MULTICAST_ATTACK: Attack = Attack::Multicast { sockets: 6000, rate: 1000 };

/// Everything that can be measured.
pub(crate) static BENCH_ROWS: &[BenchRow] = &[
    BenchRow::new("tcp-1", "TCP, 1 stream", ONE_STREAM).ratio(0.65, 1.0),
    BenchRow::new("tcp-1-cpu", "CPU time for TCP, 1 stream; lower is better", BenchLoad::BulkCpu).on(&[Vxlan, Vxmesh]),
    BenchRow::new("100mbit-cpu", "CPU to receive a steady 100 Mbit/s; lower is better", BenchLoad::SteadyStreamCpu)
        .on(&[Vxmesh]),
    BenchRow::new("tcp-1-window", "TCP, 1 stream, 256 KiB window", SMALL_WINDOW).on(&[Vxlan, Vxmesh]),
    BenchRow::new("tcp-4", "TCP, 4 streams", FOUR_STREAMS).ratio(0.42, 0.6),
    BenchRow::new("tcp-4-threads", "TCP, 4 streams, one thread each", FOUR_THREADS),
    BenchRow::new("tcp-1-segmenting", "TCP, 1 stream, segmented underlay", ONE_STREAM).segmenting().ratio(0.9, 1.3),
    BenchRow::new("tcp-4-segmenting", "TCP, 4 streams, segmented underlay", FOUR_STREAMS).segmenting(),
    BenchRow::new("udp-64", "UDP, 64 bytes, one flow", SMALL_DATAGRAMS).ratio(2.5, 4.0),
    BenchRow::new("udp-64-segmenting", "UDP, 64 bytes, one flow, segmented underlay", SMALL_DATAGRAMS).segmenting(),
    BenchRow::new("udp-mixed", "UDP, 16 flows of mixed sizes to two peers", MIXED_DATAGRAMS).ratio(1.5, 3.0),
    BenchRow::new("udp-mtu", "UDP, MTU-size, one flow", MTU_DATAGRAMS),
    BenchRow::new("udp-mtu-segmenting", "UDP, MTU-size, one flow, segmented underlay", MTU_DATAGRAMS).segmenting(),
    BenchRow::new("udp-gso", "UDP, application with UDP_SEGMENT", GSO_DATAGRAMS).ratio(0.65, 1.0),
    BenchRow::new("udp-gso-segmenting", "UDP, application with UDP_SEGMENT, segmented underlay", GSO_DATAGRAMS)
        .segmenting(),
    BenchRow::new("udp-gso-gro", "UDP, applications with UDP_SEGMENT and UDP_GRO", GSO_GRO_DATAGRAMS),
    BenchRow::new("local-tcp-1", "TCP, 1 stream, containers on the same host", ONE_STREAM)
        .on(LOCAL_LANES)
        .ratio(1.0, 1.3),
    BenchRow::new("local-udp-64", "UDP, 64 bytes, containers on the same host", SMALL_DATAGRAMS)
        .on(LOCAL_LANES)
        .ratio(1.0, 2.0),
    BenchRow::new("rr-tcp", "request/response, TCP, 1 byte", BenchLoad::EchoTcp).ratio(0.70, 0.9),
    BenchRow::new("rr-udp", "request/response, UDP, 1 byte", BenchLoad::EchoUdp).ratio(0.70, 0.9),
    BenchRow::new("answers-64k", "request/response, TCP, 64 KiB responses", BenchLoad::LongAnswers)
        .on(&[Vxlan, Vxmesh]),
    BenchRow::new(
        "ping-under-load",
        "ping during the container's own TCP transfer; lower is better",
        BenchLoad::LoadedPing,
    )
    .on(&[Vxlan, Vxmesh])
    .at_most(1.0, 0.3),
    BenchRow::full_line("uplink-tcp", "ping while a neighbour's TCP fills 100 Mbit/s", Line100, LineLoad::Stream)
        .at_most(10.0, 2.0),
    BenchRow::full_line("uplink-udp", "ping while a neighbour's UDP floods 100 Mbit/s", Line100, LineLoad::Flood)
        .at_most(10.0, 2.0),
    BenchRow::full_line(
        "uplink-share",
        "one TCP stream's share of 20 Mbit/s against a neighbour's 8 streams",
        Line20,
        LineLoad::EightStreams,
    )
    .at_least(40.0, 50.0),
    BenchRow::as_installed("installed-stream", "TCP, 1 stream, as installed", ONE_STREAM).on(&[
        Vxlan,
        VxmeshWeighted,
        VxmeshWeightedEncrypted,
        WireguardGo,
    ]),
    BenchRow::as_installed("installed-datagrams", "UDP, 64 bytes, one flow, as installed", SMALL_DATAGRAMS),
    BenchRow::as_installed("installed-requests", "request/response, TCP, 1 byte, as installed", BenchLoad::EchoTcp),
    BenchRow::busy_host("busy-ping", "ping under CPU load; lower is better", BusyLoad::Ping).at_most(1.0, 0.3),
    BenchRow::busy_host("busy-tcp-1", "TCP, 1 stream, under CPU load", BusyLoad::Stream).ratio(0.7, 1.0),
    BenchRow::busy_host("busy-requests", "request/response, TCP, under CPU load", BusyLoad::Requests).ratio(0.25, 0.5),
    BenchRow::busy_host("busy-flood", "CPU left for others during a UDP flood", BusyLoad::Flood).ratio(0.8, 1.0),
    BenchRow::busy_host("busy-trickle", "CPU left during light UDP traffic", BusyLoad::Trickle).ratio(0.8, 1.0),
    BenchRow::new("workers-queued", "UDP, 64 bytes, daemon only, with 30 full queues", BenchLoad::Queued)
        .on(WORKER_LANES)
        .ratio(1.4, 1.8),
    BenchRow::new("workers-tcp-1", "TCP, 1 stream, two workers vs. one", ONE_STREAM)
        .on(WORKER_AND_KERNEL_LANES)
        .ratio(0.9, 1.0),
    BenchRow::new("workers-tcp-1-cpu", "CPU time, 1 stream; lower is better", BenchLoad::BulkCpu)
        .on(WORKER_AND_KERNEL_LANES),
    BenchRow::new("workers-rr-tcp", "request/response, TCP, two workers vs. one", BenchLoad::EchoTcp)
        .on(WORKER_AND_KERNEL_LANES)
        .ratio(0.9, 1.0),
    BenchRow::new("crowd", "request/response, UDP, 1,000 concurrent containers", BenchLoad::EchoCrowd)
        .on(&[VxmeshCrowded]),
    BenchRow::new("aes-tcp-1", "TCP, 1 stream, AES-256-GCM vs. plaintext", ONE_STREAM).on(AES_LANES).ratio(0.60, 0.80),
    BenchRow::new("aes-udp-64", "UDP, 64 bytes, AES-256-GCM vs. plaintext", SMALL_DATAGRAMS)
        .on(AES_LANES)
        .ratio(0.80, 1.0),
    BenchRow::new("aes-rr-tcp", "request/response, TCP, AES-256-GCM vs. plaintext", BenchLoad::EchoTcp)
        .on(AES_LANES)
        .ratio(0.85, 1.0),
    BenchRow::new("chacha-tcp-1", "TCP, 1 stream, ChaCha20-Poly1305 vs. plaintext", ONE_STREAM)
        .on(CHACHA_LANES)
        .ratio(0.40, 0.60),
    BenchRow::new("chacha-udp-64", "UDP, 64 bytes, ChaCha20-Poly1305 vs. plaintext", SMALL_DATAGRAMS)
        .on(CHACHA_LANES)
        .ratio(0.80, 1.0),
    BenchRow::new("chacha-rr-tcp", "request/response, TCP, ChaCha20-Poly1305 vs. plaintext", BenchLoad::EchoTcp)
        .on(CHACHA_LANES)
        .ratio(0.85, 1.0),
    BenchRow::new("encrypted-tcp-1", "TCP, 1 stream, vs. other encrypted tunnels", ONE_STREAM).on(VPN_LANES),
    BenchRow::new("encrypted-tcp-1-cpu", "CPU time, 1 stream; lower is better", BenchLoad::BulkCpu).on(VPN_LANES),
    BenchRow::new("encrypted-requests", "request/response, TCP, vs. other encrypted tunnels", BenchLoad::EchoTcp)
        .on(VPN_LANES),
    BenchRow::new(
        "encrypted-100mbit-cpu",
        "CPU to receive 100 Mbit/s vs. other tunnels; lower is better",
        BenchLoad::SteadyStreamCpu,
    )
    .on(USERSPACE_VPN_LANES),
    BenchRow::new("relay-tcp-1", "TCP, 1 stream, encrypted, relayed vs. direct", ONE_STREAM)
        .on(&[VxmeshEncrypted, VxmeshRelayed])
        .ratio(0.40, 0.50),
    BenchRow::new("vip-tcp-1", "TCP, 1 stream, through a virtual IP vs. direct", ONE_STREAM)
        .on(VIP_LANES)
        .ratio(0.95, 1.0),
    BenchRow::new("vip-rr-tcp", "request/response, TCP, through a virtual IP", BenchLoad::EchoTcp).on(VIP_LANES),
    BenchRow::new("vip-connect", "TCP connections, through a virtual IP", EMPTY_CONNECTIONS)
        .on(VIP_LANES)
        .ratio(0.90, 1.0),
    BenchRow::new("names", "DNS answers while upstream resolvers are down", BenchLoad::DnsRate)
        .on(&[VxmeshCutOff])
        .at_least(30.0, 60.0),
    BenchRow::new("names-p99", "p99 DNS latency while upstream resolvers are down", BenchLoad::DnsLatency)
        .on(&[VxmeshCutOff])
        .at_most(1000.0, 500.0),
    BenchRow::neighbour("neighbour-none", "UDP echo while another tenant is idle", None),
    BenchRow::neighbour(
        "neighbour-packet-sockets",
        "UDP echo while a tenant has 3,000 packet sockets with slow filters",
        Some(PACKET_SOCKETS),
    ),
    BenchRow::neighbour(
        "neighbour-packet-sockets-9200",
        "UDP echo while a tenant has 9,200 packet sockets, at a lower packet rate",
        Some(MORE_PACKET_SOCKETS),
    ),
    BenchRow::neighbour(
        "neighbour-multicast",
        "UDP echo while a tenant has 6,000 sockets in one multicast group",
        Some(MULTICAST_ATTACK),
    ),
    BenchRow::neighbour(
        "neighbour-slow-filter",
        "UDP echo while a tenant floods a socket with a slow filter",
        Some(Attack::SlowFilter { segments: 1 }),
    ),
    BenchRow::neighbour(
        "neighbour-slow-filter-gso",
        "UDP echo while a tenant floods a slow filter with 64 datagrams per frame",
        Some(Attack::SlowFilter { segments: 64 }),
    ),
    BenchRow::neighbour(
        "neighbour-syn-flood",
        "UDP echo while a tenant floods a virtual IP with SYNs",
        Some(Attack::SynFlood),
    ),
    BenchRow::neighbour(
        "neighbour-udp-flood",
        "UDP echo while a tenant floods another host with small datagrams",
        Some(Attack::UdpFlood),
    ),
    BenchRow::neighbour(
        "neighbour-broadcast",
        "UDP echo while a tenant floods the network with broadcasts",
        Some(Attack::Broadcast),
    ),
    BenchRow::neighbour(
        "neighbour-new-flows",
        "UDP echo while a tenant floods a virtual IP with new UDP flows",
        Some(Attack::NewFlows),
    ),
    BenchRow::new("edges-out-tcp-1", "TCP, 1 stream, container to external host", ONE_STREAM)
        .on(EGRESS_LANES)
        .ratio(0.28, 0.40),
    BenchRow::new("edges-out-tcp-1-slirp", "TCP, 1 stream, egress vs. slirp4netns", ONE_STREAM)
        .on(&[Slirp4netns, VxmeshOut])
        .ratio(3.0, 5.0),
    BenchRow::new("edges-out-connect", "single-request connections, egress", REQUEST_CONNECTIONS)
        .on(EGRESS_LANES)
        .ratio(0.45, 0.65),
    BenchRow::new(
        "edges-out-churn",
        "the last 10,000 of 60,000 short connections to one server",
        BenchLoad::ConnectionChurn,
    )
    .on(EGRESS_LANES)
    .at_least(0.8, 0.95),
    BenchRow::new("edges-out-udp-64", "UDP, 64 bytes, one flow, egress", SMALL_DATAGRAMS)
        .on(EGRESS_LANES)
        .ratio(0.45, 0.70),
    BenchRow::new("edges-in-tcp-1", "TCP, 1 stream, external client to published port", ONE_STREAM)
        .on(&[Haproxy, HaproxySplicing, VxmeshPublished])
        .ratio(0.80, 1.0),
    BenchRow::new("edges-in-rr", "request/response, TCP, 1 byte, published port", BenchLoad::EchoTcp)
        .on(PROXY_LANES)
        .ratio(0.75, 1.0),
    BenchRow::new("edges-in-connect", "single-request connections, published port", REQUEST_CONNECTIONS)
        .on(PROXY_LANES)
        .ratio(0.65, 0.90),
    BenchRow::new("edges-in-udp-64", "UDP, 64 bytes, one flow, published port", SMALL_DATAGRAMS)
        .on(INGRESS_LANES)
        .ratio(0.60, 0.90),
    BenchRow::new("edges-in-afar-tcp-1", "TCP, 1 stream, published port vs. container to container", ONE_STREAM)
        .on(&[Vxmesh, VxmeshPublishedAfar])
        .ratio(0.50, 0.75),
    BenchRow::new("edges-idle", "memory per idle connection, published port", BenchLoad::IdleConnections)
        .on(INGRESS_LANES)
        .at_most_more(12.0, 8.0),
    BenchRow::new("memory", "daemon memory after bulk traffic", BenchLoad::Memory).on(&[Vxmesh]),
    BenchRow::new("idle-memory", "memory, idle with 100 endpoints", BenchLoad::IdleMemory)
        .on(&[VxmeshIdle])
        .at_most(40.0, 20.0),
    BenchRow::new("idle-cpu", "CPU, idle with 100 endpoints", BenchLoad::IdleCpu).on(&[VxmeshIdle]).at_most(0.2, 0.05),
    BenchRow::new("run", "vxmesh run --allow any -- true; lower is better", BenchLoad::RunCommand)
        .on(&[VxmeshRun])
        .at_most(0.15, 0.1),
];

/// The rows whose id contains one of the patterns, or all rows without patterns. A pattern that
/// equals an id selects only that row.
pub fn select(patterns: &[String]) -> anyhow::Result<Vec<&'static BenchRow>> {
    for pattern in patterns {
        if !BENCH_ROWS.iter().any(|row| fits(row, pattern)) {
            bail!("no row matches \"{pattern}\": see \"vxmesh bench --list\"");
        }
    }

    Ok(BENCH_ROWS
        .iter()
        .filter(|row| patterns.is_empty() || patterns.iter().any(|pattern| fits(row, pattern)))
        .collect())
}

fn fits(row: &BenchRow, pattern: &str) -> bool {
    let is_id = BENCH_ROWS.iter().any(|other| other.id == pattern);
    if is_id { row.id == pattern } else { row.id.contains(pattern) }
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
        assert_eq!(ids(&[]).len(), BENCH_ROWS.len());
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
        assert_eq!(error, "no row matches \"sctp\": see \"vxmesh bench --list\"");
    }

    #[test]
    fn rows_make_sense() {
        assert_eq!(BENCH_ROWS.iter().map(|row| row.id).collect::<BTreeSet<_>>().len(), BENCH_ROWS.len());
        for row in BENCH_ROWS {
            assert!(row.subject().is_some(), "{}", row.id);
            if matches!(row.target, BenchTarget::Ratio { .. } | BenchTarget::AtMostMore { .. }) {
                assert!(row.reference().is_some(), "{}", row.id);
            }
        }
    }
}
