//! Lanes: the paths between two containers that the benchmark compares.

use std::fmt;
use std::io;
use std::sync::Arc;

use serde::Serialize;

use super::load::LoadEndpoint;
use crate::host::sandbox::netns::Namespace;
use crate::lab::host::LabHost;
use crate::lab::noisy_neighbour::NoisyTenant;
use crate::lab::{ethtool, link};

/// The kind of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum BenchLaneKind {
    /// A veth pair between the containers: no overlay at all.
    Veth,
    /// Two hosts: veth, bridge and vxlan device of the kernel.
    Vxlan,
    /// Two hosts with a vxmesh daemon each.
    Vxmesh,
    /// As [`BenchLaneKind::Vxmesh`], with `--offload off`: TAPs without super-frames.
    VxmeshPlain,
    /// The same on an encrypted network, with AES-256-GCM.
    VxmeshAes,
    /// The same on an encrypted network, with ChaCha20-Poly1305.
    VxmeshChacha,
    /// The same through a service's virtual IP.
    VxmeshVip,
    /// Two hosts with 30 containers and one worker each.
    OneWorker,
    /// The same with two workers.
    TwoWorkers,
    /// As [`BenchLaneKind::OneWorker`], with AES-256-GCM.
    OneWorkerAes,
    /// As [`BenchLaneKind::TwoWorkers`], with AES-256-GCM.
    TwoWorkersAes,
    /// Two hosts with 500 containers each.
    VxmeshCrowded,
    /// One host: two ports of a kernel bridge.
    Bridge,
    /// One host: two endpoints of a vxmesh daemon.
    VxmeshLocal,
    /// Two hosts; on the first, another tenant's containers run beside the measured one.
    VxmeshShared,
    /// One host whose daemon cannot reach its upstream resolvers.
    VxmeshCutOff,
    /// One host: a vxmesh daemon with 100 endpoints and nothing to do.
    VxmeshIdle,
    /// A namespace for `vxmesh run`, which brings its own daemon.
    VxmeshRun,
    /// Egress by the kernel's SNAT (masquerade).
    Masquerade,
    /// The same by slirp4netns.
    Slirp4netns,
    /// The same by vxmesh.
    VxmeshOut,
    /// Ingress by the kernel's DNAT.
    Dnat,
    /// The same by haproxy.
    Haproxy,
    /// The same, and haproxy moves all data with `splice`.
    HaproxySplicing,
    /// The same by a published port of vxmesh.
    VxmeshPublished,
    /// The same, and the container is on another host.
    VxmeshPublishedAfar,
    /// As [`BenchLaneKind::Vxmesh`] on an encrypted network, with the cipher that the hosts choose.
    VxmeshEncrypted,
    /// Two hosts with `--behind-nat` and no direct path, and a third that relays.
    VxmeshRelayed,
    /// Two hosts with the kernel's WireGuard.
    Wireguard,
    /// The same with wireguard-go.
    WireguardGo,
    /// The same with GotaTun.
    Gotatun,
    /// Two hosts with Nebula.
    Nebula,
    /// The lane that a row is about, with the daemons of another binary.
    Baseline,
    /// As [`BenchLaneKind::Vxmesh`], with the CPU weight that the unit gives the daemons.
    VxmeshWeighted,
    /// The same on an encrypted network.
    VxmeshWeightedEncrypted,
}

impl fmt::Display for BenchLaneKind {
    /// Writes the label that the lane has in the benchmark's output.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BenchLaneKind::Veth => "bare veth",
            BenchLaneKind::Vxlan => "kernel VXLAN",
            BenchLaneKind::Vxmesh => "vxmesh",
            BenchLaneKind::VxmeshPlain => "vxmesh, offload off",
            BenchLaneKind::VxmeshAes => "vxmesh, encrypted, AES-256-GCM",
            BenchLaneKind::VxmeshChacha => "vxmesh, encrypted, ChaCha20-Poly1305",
            BenchLaneKind::VxmeshVip => "vxmesh, through a virtual IP",
            BenchLaneKind::OneWorker => "vxmesh, 1 worker",
            BenchLaneKind::TwoWorkers => "vxmesh, 2 workers",
            BenchLaneKind::OneWorkerAes => "vxmesh, 1 worker, encrypted",
            BenchLaneKind::TwoWorkersAes => "vxmesh, 2 workers, encrypted",
            BenchLaneKind::VxmeshCrowded => "vxmesh, 1,000 containers",
            BenchLaneKind::Bridge => "kernel bridge",
            BenchLaneKind::VxmeshLocal => "vxmesh, one host",
            BenchLaneKind::VxmeshShared => "vxmesh, with another tenant",
            BenchLaneKind::VxmeshCutOff => "vxmesh, upstream DNS down",
            BenchLaneKind::VxmeshIdle => "vxmesh, idle",
            BenchLaneKind::VxmeshRun => "vxmesh run",
            BenchLaneKind::Masquerade => "kernel masquerade",
            BenchLaneKind::Slirp4netns => "slirp4netns",
            BenchLaneKind::VxmeshOut => "vxmesh, egress",
            BenchLaneKind::Dnat => "kernel DNAT",
            BenchLaneKind::Haproxy => "haproxy",
            BenchLaneKind::HaproxySplicing => "haproxy, splicing",
            BenchLaneKind::VxmeshPublished => "vxmesh, published port",
            BenchLaneKind::VxmeshPublishedAfar => "vxmesh, port on another host",
            BenchLaneKind::VxmeshEncrypted => "vxmesh, encrypted",
            BenchLaneKind::VxmeshRelayed => "vxmesh, through a relay",
            BenchLaneKind::Wireguard => "kernel WireGuard",
            BenchLaneKind::WireguardGo => "wireguard-go",
            BenchLaneKind::Gotatun => "GotaTun",
            BenchLaneKind::Nebula => "Nebula",
            BenchLaneKind::Baseline => "baseline",
            BenchLaneKind::VxmeshWeighted => "vxmesh, with systemd CPUWeight",
            BenchLaneKind::VxmeshWeightedEncrypted => "vxmesh, encrypted, with systemd CPUWeight",
        })
    }
}

impl BenchLaneKind {
    /// Whether frames go through vxmesh.
    pub(super) fn is_ours(self) -> bool {
        !matches!(
            self,
            BenchLaneKind::Veth
                | BenchLaneKind::Vxlan
                | BenchLaneKind::Bridge
                | BenchLaneKind::Masquerade
                | BenchLaneKind::Slirp4netns
                | BenchLaneKind::Dnat
                | BenchLaneKind::Haproxy
                | BenchLaneKind::HaproxySplicing
                | BenchLaneKind::Wireguard
                | BenchLaneKind::WireguardGo
                | BenchLaneKind::Gotatun
                | BenchLaneKind::Nebula
        )
    }
}

/// What the veth pair between the hosts lets through.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum UnderlayOffload {
    /// Super-frames cross whole, which a veth allows and no physical link does.
    Whole,
    /// Nothing above the MTU crosses: the sender's kernel segments, as for a NIC without tunnel offload.
    Segmenting,
    /// A line of 100 Mbit/s, with a FIFO of 1,000 full packets at each end.
    Line100,
    /// The same with 20 Mbit/s.
    Line20,
}

impl UnderlayOffload {
    /// Whether it is slower than the CPU.
    pub(super) fn is_rate_limited(self) -> bool {
        matches!(self, UnderlayOffload::Line100 | UnderlayOffload::Line20)
    }
}

impl fmt::Display for UnderlayOffload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            UnderlayOffload::Whole => "super-frames cross",
            UnderlayOffload::Segmenting => "underlay segments",
            UnderlayOffload::Line100 => "100 Mbit/s",
            UnderlayOffload::Line20 => "20 Mbit/s",
        })
    }
}

/// Offload features that a NIC without tunnel offload does not have. Generic segmentation (GSO) stays on, as with such
/// a card: the kernel segments in software just before the device. Checksum offload stays on too, because UDP_SEGMENT
/// needs it.
const SEGMENTATION_FEATURES: [&str; 11] = [
    "tx-tcp-segmentation",
    "tx-tcp-ecn-segmentation",
    "tx-tcp-mangleid-segmentation",
    "tx-tcp6-segmentation",
    "tx-udp-segmentation",
    "tx-udp_tnl-segmentation",
    "tx-udp_tnl-csum-segmentation",
    "tx-gre-segmentation",
    "tx-sctp-segmentation",
    "tx-gso-partial",
    "tx-gso-list",
];
/// NICs have this feature on. A veth has it off, and UDP_GRO would then coalesce nothing at the receiver.
const GRO_FEATURES: [&str; 1] = ["rx-gro"];

/// The default txqueuelen.
const LINE_FIFO_BYTES: u32 = 1000 * 1514;

/// A built lane. A load only needs its two ends.
pub(super) struct BenchLane {
    pub(super) from: Arc<Namespace>,
    /// Two containers, or one.
    pub(super) to: Vec<LoadEndpoint>,
    /// Empty where the kernel does the work.
    pub(super) daemons: Vec<LabHost>,
    /// The IDs of another userspace tunnel's processes: the sending host's, and the receiving host's.
    pub(super) tunnel_pids: Vec<u32>,
    /// The attackers' containers, on [`BenchLaneKind::VxmeshShared`] only.
    pub(super) tenant: Option<NoisyTenant>,
    /// Additional containers: one on the first host, and its partner on the second.
    pub(super) pairs: Vec<[LoadEndpoint; 2]>,
    /// The hosts and their network, which must exist as long as the lane.
    pub(super) _held: Vec<Arc<Namespace>>,
}

impl BenchLane {
    /// A lane without daemons.
    pub(super) fn new(from: Arc<Namespace>, to: Vec<LoadEndpoint>, _held: Vec<Arc<Namespace>>) -> BenchLane {
        BenchLane { from, to, daemons: Vec::new(), tunnel_pids: Vec::new(), tenant: None, pairs: Vec::new(), _held }
    }
}

/// Sets the offload features or the rate of one end of a veth pair.
pub(super) fn set_offloads(namespace: &Namespace, ifname: &str, wire: UnderlayOffload) -> io::Result<()> {
    match wire {
        UnderlayOffload::Whole => Ok(()),
        UnderlayOffload::Line100 => link::slow_down(namespace, ifname, 100, LINE_FIFO_BYTES),
        UnderlayOffload::Line20 => link::slow_down(namespace, ifname, 20, LINE_FIFO_BYTES),
        UnderlayOffload::Segmenting => {
            ethtool::set_features(namespace, ifname, &SEGMENTATION_FEATURES, false)?;
            ethtool::set_features(namespace, ifname, &GRO_FEATURES, true)
        }
    }
}
