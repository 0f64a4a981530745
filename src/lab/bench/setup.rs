//! Builds the namespaces, links and daemons of a lane.

use std::io;

use anyhow::{Context, bail};

use super::lanes::{Kind, Lane, Wire, restrict};
use super::mesh::Secrecy::{Clear, Encrypted};
use super::{edges, kernel, mesh, vpns};
use crate::lab::custody::Custody;
use crate::lab::underlay::Underlay;

/// Builds a lane. An error of kind [`io::ErrorKind::Unsupported`] somewhere in
/// its chain says that this kernel cannot do that.
pub(super) fn build(kind: Kind, wire: Wire, custody: &Custody) -> anyhow::Result<Lane> {
    let workers = |count, secrecy| {
        let cipher = if secrecy == Encrypted { "aes-256-gcm" } else { "auto" };
        let flags = ["--workers", count, "--cipher", cipher];
        mesh::crowd(mesh::two_hosts(underlay(wire)?, &flags, secrecy, custody)?, 30)
    };
    let wireguard = |program| anyhow::Ok(vpns::wireguard(program, underlay(wire)?, custody)?);
    let built = match kind {
        Kind::Veth => kernel::veth(wire).map_err(Into::into),
        Kind::Vxlan => underlay(wire).and_then(|u| kernel::vxlan(&u)).map_err(Into::into),
        Kind::Bridge => kernel::bridge().map_err(Into::into),
        Kind::Vxmesh => mesh::two_hosts(underlay(wire)?, &[], Clear, custody),
        Kind::VxmeshPlain => mesh::two_hosts(underlay(wire)?, &["--offload", "off"], Clear, custody),
        Kind::VxmeshAes => mesh::two_hosts(underlay(wire)?, &["--cipher", "aes-256-gcm"], Encrypted, custody),
        Kind::VxmeshChacha => mesh::two_hosts(underlay(wire)?, &["--cipher", "chacha20-poly1305"], Encrypted, custody),
        Kind::OneWorker => workers("1", Clear),
        Kind::TwoWorkers => workers("2", Clear),
        Kind::OneWorkerAes => workers("1", Encrypted),
        Kind::TwoWorkersAes => workers("2", Encrypted),
        Kind::VxmeshCrowded => mesh::crowd(mesh::two_hosts(underlay(wire)?, &[], Clear, custody)?, 500),
        Kind::VxmeshVip => mesh::behind_a_service(underlay(wire)?, custody),
        Kind::VxmeshLocal => mesh::one_host(underlay(wire)?, custody),
        Kind::VxmeshShared => mesh::beside_a_tenant(underlay(wire)?, custody),
        Kind::VxmeshCutOff => mesh::cut_off(underlay(wire)?, custody),
        Kind::VxmeshIdle => mesh::idle(underlay(wire)?, custody),
        Kind::Masquerade => edges::plain::masquerade().map_err(Into::into),
        Kind::Slirp4netns => edges::plain::slirp4netns(custody).map_err(Into::into),
        Kind::VxmeshOut => edges::mesh::out(underlay(wire)?, custody),
        Kind::Dnat => edges::plain::dnat().map_err(Into::into),
        Kind::Haproxy => edges::plain::haproxy("splice-auto", custody).map_err(Into::into),
        Kind::HaproxySplicing => edges::plain::haproxy("splice-request", custody).map_err(Into::into),
        Kind::VxmeshPublished => edges::mesh::published(underlay(wire)?, 1, custody),
        Kind::VxmeshPublishedAfar => edges::mesh::published(underlay(wire)?, 2, custody),
        Kind::VxmeshEncrypted => mesh::two_hosts(underlay(wire)?, &[], Encrypted, custody),
        Kind::Wireguard => wireguard(None),
        Kind::WireguardGo => wireguard(Some("wireguard-go")),
        Kind::Gotatun => wireguard(Some("gotatun")),
        Kind::Nebula => vpns::nebula(underlay(wire)?, custody).map_err(Into::into),
        Kind::Baseline => bail!("a baseline is built as the lane that it is compared with"),
    };
    built.with_context(|| format!("cannot build the lab for \"{kind}\""))
}

/// Two connected hosts.
fn underlay(wire: Wire) -> io::Result<Underlay> {
    let underlay = Underlay::new(2, 1500)?;
    for site in &underlay.sites {
        restrict(&site.namespace, site.ifname, wire)?;
    }
    Ok(underlay)
}
