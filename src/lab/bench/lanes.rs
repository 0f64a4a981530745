//! Lanes: the paths between two containers that the benchmark compares.

use std::fmt;
use std::io;
use std::sync::Arc;

use serde::Serialize;

use super::load::Counterpart;
use crate::host::netns::Namespace;
use crate::lab::ethtool;
use crate::lab::host::Host;
use crate::lab::neighbours::Tenant;

/// The kind of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A veth pair between the containers: no overlay at all.
    Veth,
    /// Two hosts: veth, bridge and vxlan device of the kernel.
    Vxlan,
    /// Two hosts with a vxmesh daemon each.
    Vxmesh,
    /// As [`Kind::Vxmesh`], with `--offload off`: TAPs without super-frames.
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
    /// As [`Kind::OneWorker`], with AES-256-GCM.
    OneWorkerAes,
    /// As [`Kind::TwoWorkers`], with AES-256-GCM.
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
    /// As [`Kind::Vxmesh`] on an encrypted network, with the cipher that the hosts choose.
    VxmeshEncrypted,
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
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Veth => "bare veth",
            Kind::Vxlan => "kernel VXLAN",
            Kind::Vxmesh => "vxmesh",
            Kind::VxmeshPlain => "vxmesh, offload off",
            Kind::VxmeshAes => "vxmesh, encrypted, AES-256-GCM",
            Kind::VxmeshChacha => "vxmesh, encrypted, ChaCha20-Poly1305",
            Kind::VxmeshVip => "vxmesh, through a virtual IP",
            Kind::OneWorker => "vxmesh, 1 worker",
            Kind::TwoWorkers => "vxmesh, 2 workers",
            Kind::OneWorkerAes => "vxmesh, 1 worker, encrypted",
            Kind::TwoWorkersAes => "vxmesh, 2 workers, encrypted",
            Kind::VxmeshCrowded => "vxmesh, 1,000 containers",
            Kind::Bridge => "kernel bridge",
            Kind::VxmeshLocal => "vxmesh, one host",
            Kind::VxmeshShared => "vxmesh, beside another tenant",
            Kind::VxmeshCutOff => "vxmesh, upstream DNS down",
            Kind::VxmeshIdle => "vxmesh, idle",
            Kind::Masquerade => "kernel masquerade",
            Kind::Slirp4netns => "slirp4netns",
            Kind::VxmeshOut => "vxmesh, egress",
            Kind::Dnat => "kernel DNAT",
            Kind::Haproxy => "haproxy",
            Kind::HaproxySplicing => "haproxy, splicing",
            Kind::VxmeshPublished => "vxmesh, published port",
            Kind::VxmeshPublishedAfar => "vxmesh, port of another host",
            Kind::VxmeshEncrypted => "vxmesh, encrypted",
            Kind::Wireguard => "kernel WireGuard",
            Kind::WireguardGo => "wireguard-go",
            Kind::Gotatun => "GotaTun",
            Kind::Nebula => "Nebula",
            Kind::Baseline => "baseline",
        })
    }
}

impl Kind {
    /// Whether frames go through vxmesh.
    pub(super) fn is_ours(self) -> bool {
        !matches!(
            self,
            Kind::Veth
                | Kind::Vxlan
                | Kind::Bridge
                | Kind::Masquerade
                | Kind::Slirp4netns
                | Kind::Dnat
                | Kind::Haproxy
                | Kind::HaproxySplicing
                | Kind::Wireguard
                | Kind::WireguardGo
                | Kind::Gotatun
                | Kind::Nebula
        )
    }
}

/// Whether super-frames can cross the veth pair between the hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Wire {
    /// Super-frames cross whole, which a veth allows and no physical link does.
    Whole,
    /// Nothing above the MTU crosses: the sender's kernel segments, as for a NIC without tunnel offload.
    Segmenting,
}

impl fmt::Display for Wire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Wire::Whole => "super-frames cross",
            Wire::Segmenting => "underlay segments",
        })
    }
}

/// Offload features that a NIC without tunnel offload does not have. Generic segmentation (GSO) stays on, as with such
/// a card: the kernel segments in software just before the device. Checksum offload stays on too, because UDP_SEGMENT
/// needs it.
const SEGMENTATION: [&str; 11] = [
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
const RECEIVE: [&str; 1] = ["rx-gro"];

/// A built lane. A load only needs its two ends.
pub(super) struct Lane {
    pub(super) from: Arc<Namespace>,
    /// Two containers, or one.
    pub(super) to: Vec<Counterpart>,
    /// Empty where the kernel does the work.
    pub(super) daemons: Vec<Host>,
    /// The attackers' containers, on [`Kind::VxmeshShared`] only.
    pub(super) tenant: Option<Tenant>,
    /// Additional containers: one on the first host, and its partner on the second.
    pub(super) pairs: Vec<[Counterpart; 2]>,
    /// The hosts and their network, which must exist as long as the lane.
    pub(super) _held: Vec<Arc<Namespace>>,
}

impl Lane {
    /// A lane without daemons.
    pub(super) fn new(from: Arc<Namespace>, to: Vec<Counterpart>, _held: Vec<Arc<Namespace>>) -> Lane {
        Lane { from, to, daemons: Vec::new(), tenant: None, pairs: Vec::new(), _held }
    }
}

/// Sets the offload features of one end of a veth pair.
pub(super) fn restrict(namespace: &Namespace, ifname: &str, wire: Wire) -> io::Result<()> {
    match wire {
        Wire::Whole => Ok(()),
        Wire::Segmenting => {
            ethtool::set_features(namespace, ifname, &SEGMENTATION, false)?;
            ethtool::set_features(namespace, ifname, &RECEIVE, true)
        }
    }
}
