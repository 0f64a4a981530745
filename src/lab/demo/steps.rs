//! The steps of the demo.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::wire::vxlan;

use super::network::create;
use super::report::{DemoReport, size, time};
use super::topology::{
    self, BLUE, DB_1, DB_2, DEMO_HOSTS, DemoContainer, GOLD, GOLD_1, GOLD_2, GREEN, RED, RED_1, RED_2, WEB_1, WEB_2,
};
use super::world::{DemoLab, counter, drops};
use super::{outside, service};
use crate::api::{Status, Verification, Verify};
use crate::host::os::build_profile::{UNOPTIMIZED_NOTE, is_unoptimized};
use crate::lab::bulk::{TransferLimit, TransferResult, VerifiedTransfer};
use crate::lab::cleanup::until;
use crate::lab::link;
use crate::lab::ping::PingStats;

/// How long a transfer may make no progress at all.
const DEMO_STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs all steps. Failed checks are counted. An error means that the demo cannot go on. With
/// `keep`, nothing is detached at the end.
pub(super) fn play(world: &mut DemoLab, report: &mut DemoReport, keep: bool) -> anyhow::Result<()> {
    report.text(topology::picture(&world.underlay));
    report.remark(format_args!("joined by {}", world.underlay.kind));

    report.chapter("Three hosts form a cluster, and their containers share a network");
    start_daemons(world, report)?;
    join(world, report)?;
    create(world, report, &BLUE, "One network on all hosts, four containers on it")?;
    pings(world, report)?;
    bulk(world, report)?;

    report.chapter("Networks are isolated from each other, and can be encrypted");
    isolation(world, report)?;
    encryption(world, report)?;

    report.chapter("A service balances its load, and publishes a port on every host");
    service::play(world, report)?;
    outside::play(world, report)?;

    report.chapter("Rules allow containers and domains, and explain shows why a call fails");
    super::policy::play(world, report)?;

    report.chapter("A transfer survives a crash of the daemon");
    crash(world, report)?;
    if !keep {
        teardown(world, report)?;
    }
    Ok(())
}

fn start_daemons(world: &mut DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    report.step("A daemon on each host");
    for host in &mut world.hosts {
        let vtep = host.site.vtep;
        report.command(&host.name, format_args!("vxmesh daemon --name {} --advertise {vtep}", host.name));
        let took = host.start()?;
        report.check(format_args!("{} answers", host.name), anyhow::Ok(time(took)));
        for offload in host.status()?.offload.iter().filter(|o| !o.active) {
            report.remark(format_args!("without {}: {}", offload.name, offload.reason));
        }
    }
    Ok(())
}

fn join(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    report.step("The hosts form a cluster");
    let (first, others) = world.hosts.split_first().context("there is no host")?;
    report.command(&first.name, "vxmesh cluster token");
    for host in others {
        let at = first.site.vtep;
        report
            .featured_if(host.name == DEMO_HOSTS[1])
            .command(&host.name, format_args!("vxmesh cluster join --token … {at}"));
        let start = Instant::now();
        let joined = host.join(first).map(|()| time(start.elapsed()));
        report.check(format_args!("{} is a member", host.name), joined);
    }

    let all = world.hosts.len();
    for host in &world.hosts {
        let start = Instant::now();
        let met = host.await_status(|s| s.cluster.up == all).map(|_| time(start.elapsed()));
        report.check(format_args!("{} sees all {all} up", host.name), met);
    }
    Ok(())
}

fn pings(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    report.step("Ping, within a host and across hosts");
    report.command("web-1", format_args!("ping {}", DB_1.ips[0]));
    for (from, to) in [(&WEB_1, &WEB_2), (&WEB_1, &DB_1), (&DB_2, &WEB_2)] {
        let how = if from.host == to.host { "same host" } else { "across" };
        for ip in to.ips {
            let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
            let pings = world.ping(from, *ip, 5)?;
            report.check(format_args!("{} to {}, {how}, {family}", from.name, to.name), answered(pings));
        }
    }
    for gateway in BLUE.gateways {
        let pings = world.ping(&DB_1, *gateway, 5)?;
        report.check(format_args!("db-1 to its gateway {gateway}"), answered(pings));
    }
    Ok(())
}

fn bulk(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    report.step("Bulk TCP, every byte checked");
    let limit = TransferLimit { bytes: 1 << 30, time: Duration::from_secs(3) };
    let (across, used) = measured(world, &WEB_1, &DB_1, limit)?;
    if let Ok(transfer) = &across {
        report.figure("one TCP stream across hosts", rate(transfer));
    }
    report.featured().check("TCP from web-1 to db-1, across hosts", across.map(shown));
    if is_unoptimized() {
        report.featured().remark(UNOPTIMIZED_NOTE);
    }
    used.check_offload(report, "reads of the TAP use TSO", &TAP_SUPER_READS);
    used.check_offload(report, "sends to the underlay use UDP GSO", &UDP_GSO_SENDS);

    let limit = TransferLimit { bytes: 1 << 30, time: Duration::from_secs(2) };
    let (within, used) = measured(world, &WEB_1, &WEB_2, limit)?;
    if let Ok(transfer) = &within {
        report.figure("one TCP stream within a host", rate(transfer));
    }
    report.check("TCP from web-1 to web-2, same host", within.map(shown));
    used.check_offload(report, "writes to the TAP use GSO", &TAP_SUPER_WRITES);
    Ok(())
}

/// The demo's step about isolation: creates a second network, red, and tries three ways into the first one, blue, which
/// has the container web-1. Each must fail, and the daemon must count the drop with the right reason.
fn isolation(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    create(world, report, &RED, "A second network, isolated from the first")?;
    report.check("red-1 to red-2, across", answered(world.ping(&RED_1, RED_2.ips[0], 3)?));

    check_no_route_by_gateway(world, report)?;
    check_no_arp_reply_on_link(world, report)?;
    check_forged_vxlan_is_dropped(world, report)
}

/// Pings web-1 through red's gateway, which has no route to blue.
fn check_no_route_by_gateway(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    let before = world.status_at(&RED_1)?;
    let pings = world.ping(&RED_1, WEB_1.ips[0], 3)?;
    let saw = unanswered(pings).and_then(|_| await_drop(world, &RED_1, &before, DropReason::NoRoute));
    report.featured().check("red-1 to web-1 by its gateway: refused", saw);
    Ok(())
}

/// Gives red-1 an on-link route to blue, so that it asks for web-1 by ARP.
fn check_no_arp_reply_on_link(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    let before = world.status_at(&RED_1)?;
    let blue = BLUE.subnets[0];
    link::add_link_route(world.sandbox(&RED_1)?, "eth0", blue)?;
    report.command("red-1", format_args!("ip route add {blue} dev eth0"));
    let pings = world.ping(&RED_1, WEB_1.ips[0], 1)?;
    let saw = unanswered(pings).and_then(|_| await_drop(world, &RED_1, &before, DropReason::UnknownNeighbour));
    report.check("red-1 to web-1 on-link: no ARP reply", saw);
    Ok(())
}

/// Sends a VXLAN packet with blue's VNI on the underlay, from an address that is no known VTEP.
fn check_forged_vxlan_is_dropped(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    let before = world.status_at(&WEB_1)?;
    forge(world)?;
    let saw = await_drop(world, &WEB_1, &before, DropReason::Stranger);
    report.check("VXLAN from an unknown VTEP: dropped", saw);
    Ok(())
}

/// The demo's step about encryption: creates the encrypted network gold, with a container on each of two hosts. It
/// checks that the hosts agree on keys, that pings and TCP get across, and that the checks of `network verify` pass.
fn encryption(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    create(world, report, &GOLD, "An encrypted network, and what the underlay sees of it")?;
    check_gold_keys(world, report);
    report.check("gold-1 to gold-2, across", answered(world.ping(&GOLD_1, GOLD_2.ips[0], 5)?));

    // Measure one TCP stream across the hosts, for at most 1 GiB or two seconds.
    let limit = TransferLimit { bytes: 1 << 30, time: Duration::from_secs(2) };
    let (across, _) = measured(world, &GOLD_1, &GOLD_2, limit)?;
    if let Ok(transfer) = &across {
        report.figure("one TCP stream across hosts, encrypted", rate(transfer));
    }
    report.featured().check("TCP from gold-1 to gold-2, encrypted", across.map(shown));

    verify_gold(world, report)
}

/// Checks that gold-1's host finishes a handshake, and then that it has keys for every other host of gold.
fn check_gold_keys(world: &DemoLab, report: &mut DemoReport) {
    let host = world.host_of(&GOLD_1);
    // A session is `wanted` if both hosts have containers on an encrypted network, and has a cipher after its
    // handshake.
    let sessions = host.await_status(|status| {
        status.encrypted.sessions.iter().any(|session| session.wanted && session.cipher.is_some())
    });
    let what = format_args!("{} has a session with {}", host.name, DEMO_HOSTS[GOLD_2.host]);
    report.check(what, sessions.map(|_| "keys by Noise IK, over UDP 4789"));

    // `unreachable` lists the network's hosts with which there is no session yet.
    let all_reachable =
        host.await_status(|s| s.encrypted.networks.iter().any(|n| n.name == GOLD.name && n.unreachable.is_empty()));
    report.check(
        format_args!("{} has keys with {}", host.name, DEMO_HOSTS[GOLD_2.host]),
        all_reachable.map(|s| {
            let cipher = s.encrypted.sessions.iter().find_map(|session| session.cipher.clone());
            cipher.unwrap_or_default()
        }),
    );
}

/// Runs `network verify` for gold at gold-1's host, and reports each of its checks.
fn verify_gold(world: &DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    let host = world.host_of(&GOLD_1);
    report.command(&host.name, format_args!("vxmesh network verify {}", GOLD.name));
    let found: Verification = host.api.post(&format!("/v1/networks/{}/verify", GOLD.name), &Verify::default())?;
    for check in found.peers.into_iter().flat_map(|peer| peer.checks) {
        let saw = if check.passed { Ok(check.found) } else { Err(anyhow!(check.found)) };
        report.check(check.name, saw);
    }
    Ok(())
}

/// The demo's step about crashes: kills a host's daemon with SIGKILL during a TCP transfer from one of its containers,
/// and starts it again. The transfer must go on with every byte intact, and the report shows its longest pause.
fn crash(world: &mut DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    report.step("A daemon killed under a running transfer, and started again");
    let until_stopped = TransferLimit { bytes: u64::MAX, time: Duration::MAX };
    let transfer = world.bulk(&WEB_1, &DB_1, DB_1.ips[0], until_stopped)?;
    await_bytes(&transfer, 32 << 20)?;

    let host = &mut world.hosts[WEB_1.host];
    report.featured().command(&host.name, format_args!("kill -9 {}", host.pid().unwrap_or_default()));
    host.kill()?;
    let bytes_at_kill = transfer.received();
    let killed = Instant::now();
    report.featured().command(&host.name, format_args!("vxmesh daemon --name {} …", host.name));
    host.start()?;
    report.check(format_args!("{} answers again", host.name), anyhow::Ok(time(killed.elapsed())));

    // The transfer counts as resumed once another 32 MiB have arrived.
    let resumed = await_bytes(&transfer, bytes_at_kill + (32 << 20));
    transfer.stop();
    let done = resumed.and_then(|()| Ok(transfer.finish()?));
    if let Ok(transfer) = &done {
        report.figure("longest pause over a kill -9", time(transfer.longest_pause));
    }
    report.featured().check(
        "the transfer completes, every byte right",
        done.map(|t| format!("{}, longest pause {}", size(t.bytes as f64), time(t.longest_pause))),
    );
    report.check("web-1 to db-1, across, IPv6", answered(world.ping(&WEB_1, DB_1.ips[1], 3)?));
    Ok(())
}

/// Waits until more than `mark` bytes of a transfer have arrived, however slowly. Fails only if the transfer stalls.
fn await_bytes(transfer: &VerifiedTransfer, mark: u64) -> anyhow::Result<()> {
    let mut received = transfer.received();
    while received <= mark {
        let progress = until(DEMO_STALL_TIMEOUT, || Some(transfer.received()).filter(|now| *now > received));
        received = progress.with_context(|| format!("nothing moved past {}", size(received as f64)))?;
    }
    Ok(())
}

/// The demo's last step: removes all containers, the service and the networks, ends the daemons, and checks that
/// nothing is left. `report.command` only prints the equivalent command line; the call after it does the work.
fn teardown(world: &mut DemoLab, report: &mut DemoReport) -> anyhow::Result<()> {
    report.step("Teardown");
    for container in topology::containers() {
        report.command(DEMO_HOSTS[container.host], format_args!("vxmesh detach {}", container.name));
        let saw = world.detach(container).map(|()| "only lo is left in it");
        report.check(format_args!("{} is detached", container.name), saw);
    }

    let first = &world.hosts[0];
    if let Some(name) = GREEN.service {
        report.command(DEMO_HOSTS[0], format_args!("vxmesh service rm {name}"));
        first.api.delete(&format!("/v1/services/{name}"))?;
    }

    for network in [&BLUE, &RED, &GOLD, &GREEN] {
        report.command(DEMO_HOSTS[0], format_args!("vxmesh network rm {}", network.name));
        // A network in use cannot be removed, so wait until this host has learned of the other hosts' detaches.
        first.await_status(|status| status.remote_endpoints == 0)?;
        first.api.delete(&format!("/v1/networks/{}", network.name))?;
    }
    for host in &world.hosts {
        let gone = host.await_status(|status| status.networks == 0).map(|_| "gone");
        report.check(format_args!("{}'s networks", host.name), gone);
    }

    for host in &mut world.hosts {
        let start = Instant::now();
        let saw = host.terminate().map(|()| time(start.elapsed()));
        report.check(format_args!("{}'s daemon exits on SIGTERM", host.name), saw);
    }
    Ok(())
}

/// Two counters that rise only when several TCP segments pass in one piece.
struct OffloadCounters {
    bytes: &'static str,
    count: &'static str,
    /// The offloads that make them rise, as `status` names them.
    needs: &'static [&'static str],
}

const TAP_SUPER_READS: OffloadCounters =
    OffloadCounters { bytes: "tap_super_read_bytes", count: "tap_super_reads", needs: &["tap"] };
const TAP_SUPER_WRITES: OffloadCounters =
    OffloadCounters { bytes: "tap_super_write_bytes", count: "tap_super_writes", needs: &["tap"] };
const UDP_GSO_SENDS: OffloadCounters =
    OffloadCounters { bytes: "udp_gso_send_bytes", count: "udp_gso_sends", needs: &["tap", "udp-gso"] };

/// The counters of the sender's daemon before and after a transfer.
struct CounterDelta {
    before: Status,
    after: Status,
}

impl CounterDelta {
    /// Checks that an offload was used, unless the daemon says that it is off. The mean size is shown, but not judged:
    /// TCP sizes its super-frames by the rate, so they shrink to two segments while the daemons wait for a CPU.
    fn check_offload(&self, report: &mut DemoReport, what: &str, counters: &OffloadCounters) {
        if let Some(off) = self.after.offload.iter().find(|o| !o.active && counters.needs.contains(&o.name.as_str())) {
            return report.remark(format_args!("{what}: not checked, since {}", off.reason));
        }
        report.check(what, self.offload_use(counters));
    }

    /// How often an offload was used, and for how many bytes each time. It is an error if it never was.
    fn offload_use(&self, counters: &OffloadCounters) -> anyhow::Result<String> {
        let bytes = self.growth(counters.bytes)?;
        let count = self.growth(counters.count)?;
        ensure!(count > 0, "never: {} did not rise", counters.count);
        Ok(format!("{count} times, {} on average", size(bytes as f64 / count as f64)))
    }

    fn growth(&self, name: &str) -> anyhow::Result<u64> {
        let before = counter(&self.before, name)?;
        let after = counter(&self.after, name)?;
        Ok(after.saturating_sub(before))
    }
}

/// Runs a transfer, and reads the counters of the sender's daemon.
fn measured(
    world: &DemoLab,
    from: &DemoContainer,
    to: &DemoContainer,
    limit: TransferLimit,
) -> anyhow::Result<(anyhow::Result<TransferResult>, CounterDelta)> {
    let before = world.status_at(from)?;
    let transfer = world.bulk(from, to, to.ips[0], limit).and_then(|b| Ok(b.finish()?));
    Ok((transfer, CounterDelta { before, after: world.status_at(from)? }))
}

/// Sends host-a a VXLAN packet with blue's VNI, from an address that is not a known VTEP.
fn forge(world: &DemoLab) -> anyhow::Result<()> {
    let target = &world.host_of(&WEB_1).site;
    let source = &world.host_of(&DB_1).site;
    let stranger = match source.vtep {
        std::net::IpAddr::V4(ip) => {
            let [a, b, c, _] = ip.octets();
            std::net::Ipv4Addr::new(a, b, c, 66).into()
        }
        v6 => bail!("cannot derive an unused IPv4 address from {v6}"),
    };
    source.add_address(stranger, 32)?;
    let socket = source.namespace.run_io(|| UdpSocket::bind((stranger, 0)))?;
    let vni = vxlan::Vni::new(BLUE.vni).context("a VNI has 24 bits")?;
    let mut datagram = vxlan::header(vni).to_vec();
    datagram.resize(vxlan::LEN + 60, 0);
    let port = world.status_at(&WEB_1)?.underlay.port;
    socket.send_to(&datagram, (target.vtep, port))?;
    Ok(())
}

fn answered(pings: PingStats) -> anyhow::Result<PingStats> {
    if pings.all_answered() { Ok(pings) } else { Err(anyhow!("{pings}")) }
}

fn unanswered(pings: PingStats) -> anyhow::Result<PingStats> {
    if pings.answered.is_empty() { Ok(pings) } else { Err(anyhow!("{pings}")) }
}

/// Waits until a container's host has counted more drops for a reason than `before`, and says how many.
fn await_drop(world: &DemoLab, at: &DemoContainer, before: &Status, reason: DropReason) -> anyhow::Result<String> {
    let earlier = drops(before, reason);
    let after = world.host_of(at).await_status(|status| drops(status, reason) > earlier);
    let after = after.with_context(|| format!("no drop was counted as {}", reason.name()))?;
    let frames = drops(&after, reason) - earlier;
    Ok(format!("dropped as {}: {frames}", reason.name()))
}

fn shown(transfer: TransferResult) -> String {
    format!("{} in {}, {}", size(transfer.bytes as f64), time(transfer.elapsed), rate(&transfer))
}

fn rate(transfer: &TransferResult) -> String {
    format!("{:.2} Gbit/s", transfer.gbit_per_second())
}
