//! Builds the namespaces, links and daemons of a lane.

use std::io;

use anyhow::{Context, bail};

use super::lanes::{BenchLane, BenchLaneKind, UnderlayOffload, set_offloads};
use super::mesh::LaneEncryption::{Encrypted, Plaintext};
use super::{edges, kernel, mesh, vpns};
use crate::lab::cleanup::LabGuard;
use crate::lab::underlay::LabUnderlay;

/// Builds a lane. An error of kind [`io::ErrorKind::Unsupported`] somewhere in
/// its chain says that this kernel cannot do that.
pub(super) fn build(kind: BenchLaneKind, wire: UnderlayOffload, guard: &LabGuard) -> anyhow::Result<BenchLane> {
    let workers = |count, encryption| {
        let cipher = if encryption == Encrypted { "aes-256-gcm" } else { "auto" };
        let flags = ["--workers", count, "--cipher", cipher];
        mesh::crowd(mesh::two_hosts(underlay(wire)?, &flags, encryption, guard)?, 30)
    };
    let wireguard = |program| anyhow::Ok(vpns::wireguard(program, underlay(wire)?, guard)?);
    let built = match kind {
        BenchLaneKind::Veth | BenchLaneKind::VxmeshRun => kernel::veth(wire).map_err(Into::into),
        BenchLaneKind::Vxlan => underlay(wire).and_then(|u| kernel::vxlan(&u)).map_err(Into::into),
        BenchLaneKind::Bridge => kernel::bridge().map_err(Into::into),
        BenchLaneKind::Vxmesh if wire.is_line() => {
            mesh::crowd(mesh::two_hosts(underlay(wire)?, &[], Plaintext, guard)?, 1)
        }
        BenchLaneKind::Vxmesh => mesh::two_hosts(underlay(wire)?, &[], Plaintext, guard),
        BenchLaneKind::VxmeshPlain => mesh::two_hosts(underlay(wire)?, &["--offload", "off"], Plaintext, guard),
        BenchLaneKind::VxmeshAes => mesh::two_hosts(underlay(wire)?, &["--cipher", "aes-256-gcm"], Encrypted, guard),
        BenchLaneKind::VxmeshChacha => {
            mesh::two_hosts(underlay(wire)?, &["--cipher", "chacha20-poly1305"], Encrypted, guard)
        }
        BenchLaneKind::OneWorker => workers("1", Plaintext),
        BenchLaneKind::TwoWorkers => workers("2", Plaintext),
        BenchLaneKind::OneWorkerAes => workers("1", Encrypted),
        BenchLaneKind::TwoWorkersAes => workers("2", Encrypted),
        BenchLaneKind::VxmeshCrowded => mesh::crowd(mesh::two_hosts(underlay(wire)?, &[], Plaintext, guard)?, 500),
        BenchLaneKind::VxmeshVip => mesh::behind_a_service(underlay(wire)?, guard),
        BenchLaneKind::VxmeshLocal => mesh::one_host(underlay(wire)?, guard),
        BenchLaneKind::VxmeshShared => mesh::beside_a_tenant(underlay(wire)?, guard),
        BenchLaneKind::VxmeshCutOff => mesh::cut_off(underlay(wire)?, guard),
        BenchLaneKind::VxmeshIdle => mesh::idle(underlay(wire)?, guard),
        BenchLaneKind::Masquerade => edges::plain::masquerade().map_err(Into::into),
        BenchLaneKind::Slirp4netns => edges::plain::slirp4netns(guard).map_err(Into::into),
        BenchLaneKind::VxmeshOut => edges::mesh::egress(underlay(wire)?, guard),
        BenchLaneKind::Dnat => edges::plain::dnat().map_err(Into::into),
        BenchLaneKind::Haproxy => edges::plain::haproxy("splice-auto", guard).map_err(Into::into),
        BenchLaneKind::HaproxySplicing => edges::plain::haproxy("splice-request", guard).map_err(Into::into),
        BenchLaneKind::VxmeshPublished => edges::mesh::published(underlay(wire)?, 1, guard),
        BenchLaneKind::VxmeshPublishedAfar => edges::mesh::published(underlay(wire)?, 2, guard),
        BenchLaneKind::VxmeshEncrypted => mesh::two_hosts(underlay(wire)?, &[], Encrypted, guard),
        BenchLaneKind::VxmeshRelayed => mesh::through_a_relay(underlay_of(3, wire)?, guard),
        BenchLaneKind::Wireguard => wireguard(None),
        BenchLaneKind::WireguardGo => wireguard(Some("wireguard-go")),
        BenchLaneKind::Gotatun => wireguard(Some("gotatun")),
        BenchLaneKind::Nebula => vpns::nebula(underlay(wire)?, guard).map_err(Into::into),
        BenchLaneKind::Baseline => bail!("a baseline is built as the lane that it is compared with"),
    };
    built.with_context(|| format!("cannot build the lab for \"{kind}\""))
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
