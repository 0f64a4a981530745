//! Egress and ingress (published port) lanes through vxmesh's edge process.

use anyhow::Context;

use crate::api::{Protocol, Published};
use crate::lab::bench::lanes::Lane;
use crate::lab::bench::mesh::{self, NETWORK, SERVICE, Secrecy};
use crate::lab::custody::Custody;
use crate::lab::underlay::Underlay;

/// Egress.
pub(in crate::lab::bench) fn out(underlay: Underlay, custody: &Custody) -> anyhow::Result<Lane> {
    let outside = super::outside(&underlay.sites[0].namespace)?;
    let hosts = mesh::start(&underlay, 1, &[], Secrecy::Clear, custody)?;
    let from = mesh::container(&hosts[0], 11)?;
    let lane = mesh::lane(from, vec![outside], hosts, underlay);
    super::answering(lane).context("the container does not reach the outside")
}

/// Ingress, to the published port of the first host. The container is on the last of `hosts` hosts.
pub(in crate::lab::bench) fn published(underlay: Underlay, hosts: usize, custody: &Custody) -> anyhow::Result<Lane> {
    let client = super::outside(&underlay.sites[0].namespace)?;
    let hosts = mesh::start(&underlay, hosts, &[], Secrecy::Clear, custody)?;
    let port = |protocol| Published::new(Some(super::PORT), super::PORT, protocol);
    hosts[0].serve(SERVICE, NETWORK, vec![port(Protocol::Tcp), port(Protocol::Udp)])?;
    for host in &hosts[1..] {
        host.join(&hosts[0])?;
        host.await_status(|s| s.networks == 1 && s.services == 1)?;
    }
    let at = (NETWORK, mesh::address(77, 21));
    let container = mesh::attach(&hosts[hosts.len() - 1], at, Some(SERVICE))?;
    let lane = mesh::lane(client, vec![super::published(container)], hosts, underlay);
    super::answering(lane).context("the published port does not answer")
}
