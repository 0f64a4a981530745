//! Builds the namespaces, links and daemons of a lane.

use std::io;

use anyhow::{Context, bail};

use super::lanes::{BenchLane, BenchLaneKind, UnderlayOffload, set_offloads};
use super::mesh::LaneEncryption::{self, Encrypted, Plaintext};
use super::{busy_host, edges, kernel, mesh, vpns};
use crate::lab::cleanup::LabGuard;
use crate::lab::underlay::LabUnderlay;

/// Builds a lane: one setup for the benchmark to measure, made of namespaces, such as two hosts with vxmesh or with the
/// kernel's VXLAN. `wire` sets the offloads or the rate of the link between the hosts, and `guard` cleans up at the
/// end.
///
/// An error with [`io::ErrorKind::Unsupported`] in its chain means that this machine cannot run such a lane.
pub(super) fn build(kind: BenchLaneKind, wire: UnderlayOffload, guard: &LabGuard) -> anyhow::Result<BenchLane> {
    let built = match kind {
        // The kernel alone. `VxmeshRun` needs only a namespace, since the measured command brings its own daemon.
        BenchLaneKind::Veth | BenchLaneKind::VxmeshRun => kernel::veth(wire).map_err(Into::into),
        BenchLaneKind::Vxlan => underlay(wire).and_then(|underlay| kernel::vxlan(&underlay)).map_err(Into::into),
        BenchLaneKind::Bridge => kernel::bridge().map_err(Into::into),

        // Two daemons with these flags, in plaintext.
        BenchLaneKind::Vxmesh if wire.is_rate_limited() => {
            // A second pair of containers competes with the first for the link's bandwidth.
            let lane = mesh::two_hosts(underlay(wire)?, &[], Plaintext, guard)?;
            mesh::add_container_pairs(lane, 1)
        }
        BenchLaneKind::Vxmesh => mesh::two_hosts(underlay(wire)?, &[], Plaintext, guard),
        BenchLaneKind::VxmeshPlain => mesh::two_hosts(underlay(wire)?, &["--offload", "off"], Plaintext, guard),
        BenchLaneKind::VxmeshCrowded => {
            let lane = mesh::two_hosts(underlay(wire)?, &[], Plaintext, guard)?;
            mesh::add_container_pairs(lane, 500)
        }
        BenchLaneKind::VxmeshWeighted => {
            busy_host::with_highest_weight(mesh::two_hosts(underlay(wire)?, &[], Plaintext, guard)?)
        }
        BenchLaneKind::VxmeshVip => mesh::behind_a_service(underlay(wire)?, guard),
        BenchLaneKind::VxmeshShared => mesh::beside_a_tenant(underlay(wire)?, guard),

        // Encrypted networks.
        BenchLaneKind::VxmeshEncrypted => mesh::two_hosts(underlay(wire)?, &[], Encrypted, guard),
        BenchLaneKind::VxmeshWeightedEncrypted => {
            busy_host::with_highest_weight(mesh::two_hosts(underlay(wire)?, &[], Encrypted, guard)?)
        }
        BenchLaneKind::VxmeshAes => mesh::two_hosts(underlay(wire)?, &["--cipher", "aes-256-gcm"], Encrypted, guard),
        BenchLaneKind::VxmeshChacha => {
            mesh::two_hosts(underlay(wire)?, &["--cipher", "chacha20-poly1305"], Encrypted, guard)
        }
        BenchLaneKind::VxmeshRelayed => mesh::through_a_relay(underlay_of(3, wire)?, guard),

        // A fixed number of workers.
        BenchLaneKind::OneWorker => with_workers("1", Plaintext, wire, guard),
        BenchLaneKind::TwoWorkers => with_workers("2", Plaintext, wire, guard),
        BenchLaneKind::OneWorkerAes => with_workers("1", Encrypted, wire, guard),
        BenchLaneKind::TwoWorkersAes => with_workers("2", Encrypted, wire, guard),

        // One daemon.
        BenchLaneKind::VxmeshLocal => mesh::one_host(underlay(wire)?, guard),
        BenchLaneKind::VxmeshCutOff => mesh::without_upstream_dns(underlay(wire)?, guard),
        BenchLaneKind::VxmeshIdle => mesh::idle(underlay(wire)?, guard),

        // Egress.
        BenchLaneKind::Masquerade => edges::plain::masquerade().map_err(Into::into),
        BenchLaneKind::Slirp4netns => edges::plain::slirp4netns(guard).map_err(Into::into),
        BenchLaneKind::VxmeshOut => edges::mesh::egress(underlay(wire)?, guard),

        // Ingress. `published` takes the number of hosts: with two, the client enters at one without the container.
        BenchLaneKind::Dnat => edges::plain::dnat().map_err(Into::into),
        BenchLaneKind::Haproxy => edges::plain::haproxy("splice-auto", guard).map_err(Into::into),
        BenchLaneKind::HaproxySplicing => edges::plain::haproxy("splice-request", guard).map_err(Into::into),
        BenchLaneKind::VxmeshPublished => edges::mesh::published(underlay(wire)?, 1, guard),
        BenchLaneKind::VxmeshPublishedAfar => edges::mesh::published(underlay(wire)?, 2, guard),

        // Other encrypted tunnels. WireGuard without a program's name is the kernel's.
        BenchLaneKind::Wireguard => wireguard(None, wire, guard),
        BenchLaneKind::WireguardGo => wireguard(Some("wireguard-go"), wire, guard),
        BenchLaneKind::Gotatun => wireguard(Some("gotatun"), wire, guard),
        BenchLaneKind::Nebula => vpns::nebula(underlay(wire)?, guard).map_err(Into::into),

        // Only a label in the report, for one of the lanes above when it runs another vxmesh binary.
        BenchLaneKind::Baseline => bail!("a baseline is built as the lane that it is compared with"),
    };
    built.with_context(|| format!("cannot build the lab for \"{kind}\""))
}

/// Two daemons with `count` workers each, and 30 more pairs of containers.
fn with_workers(
    count: &str,
    encryption: LaneEncryption,
    wire: UnderlayOffload,
    guard: &LabGuard,
) -> anyhow::Result<BenchLane> {
    let cipher = if encryption == Encrypted { "aes-256-gcm" } else { "auto" };
    let flags = ["--workers", count, "--cipher", cipher];
    mesh::add_container_pairs(mesh::two_hosts(underlay(wire)?, &flags, encryption, guard)?, 30)
}

fn wireguard(program: Option<&str>, wire: UnderlayOffload, guard: &LabGuard) -> anyhow::Result<BenchLane> {
    Ok(vpns::wireguard(program, underlay(wire)?, guard)?)
}

/// Two connected hosts.
fn underlay(wire: UnderlayOffload) -> io::Result<LabUnderlay> {
    underlay_of(2, wire)
}

fn underlay_of(hosts: u8, wire: UnderlayOffload) -> io::Result<LabUnderlay> {
    let underlay = LabUnderlay::new(hosts, 1500)?;
    for site in &underlay.sites {
        set_offloads(&site.namespace, site.ifname, wire)?;
    }
    Ok(underlay)
}
