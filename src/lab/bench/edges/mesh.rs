//! Egress and ingress (published port) lanes through vxmesh's edge process.

use anyhow::Context;

use crate::api::{Protocol, Published};
use crate::lab::bench::lanes::BenchLane;
use crate::lab::bench::mesh::{self, BENCH_NETWORK, BENCH_SERVICE, LaneEncryption};
use crate::lab::cleanup::LabGuard;
use crate::lab::underlay::LabUnderlay;

/// Egress.
pub(in crate::lab::bench) fn egress(underlay: LabUnderlay, guard: &LabGuard) -> anyhow::Result<BenchLane> {
    let outside = super::outside(&underlay.sites[0].namespace)?;
    let hosts = mesh::start(&underlay, 1, &[], LaneEncryption::Plaintext, guard)?;
    let from = mesh::container(&hosts[0], 11)?;
    let lane = mesh::lane(from, vec![outside], hosts, underlay);
    super::answering(lane).context("the container cannot reach the external host")
}

/// Ingress, to the published port of the first host. The container is on the last of `hosts` hosts.
pub(in crate::lab::bench) fn published(
    underlay: LabUnderlay,
    hosts: usize,
    guard: &LabGuard,
) -> anyhow::Result<BenchLane> {
    let client = super::outside(&underlay.sites[0].namespace)?;
    let hosts = mesh::start(&underlay, hosts, &[], LaneEncryption::Plaintext, guard)?;

    let ports = [Protocol::Tcp, Protocol::Udp]
        .map(|protocol| Published::new(Some(super::BENCH_PUBLISHED_PORT), super::BENCH_PUBLISHED_PORT, protocol));
    hosts[0].serve(BENCH_SERVICE, BENCH_NETWORK, ports.into())?;
    for host in &hosts[1..] {
        host.join(&hosts[0])?;
        host.await_status(|s| s.networks == 1 && s.services == 1)?;
    }

    let at = (BENCH_NETWORK, mesh::address(77, 21));
    let container = mesh::attach(&hosts[hosts.len() - 1], at, Some(BENCH_SERVICE))?;
    let lane = mesh::lane(client, vec![super::published(container)], hosts, underlay);
    super::answering(lane).context("the published port does not answer")
}
