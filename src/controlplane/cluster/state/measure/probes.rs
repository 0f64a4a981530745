//! Reachability probes and path MTU discovery for each host that this host exchanges frames with.
//!
//! Probes go to the data port, as VXLAN does, padded to the size that is tried. The answers come to the
//! control port, so each host tests one direction and reports the result to the other. If an answer is missing, or the
//! other host reports that, a [`PathCheck`] finds out more.
//!
//! Full-size probes would be half of an idle host's traffic. So an idle, healthy path gets the shortest probes, which
//! find a closed port as soon, and a full-size one only once a minute and after its first frame. A host with many paths
//! stretches that minute.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::Duration;

use rand_core::Rng;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::is_hidden;
use vxmesh_datapath::core::hidden::{LINK_GOSSIP_OVERHEAD, relay_overhead};
use vxmesh_datapath::core::pmtu::{self, PathStatus, PmtuProber};

use super::loss::{
    HeavyLossDetector, LOSS_PROBE_INTERVAL, LOSS_REPORT_LIFETIME, LossMeter, LossPause, LossProbeSize, MeterVerdict,
    PathLoss, ReportedLoss,
};
use super::path_check::{DataPathState, DirectionCheck, PathCheck, ProbeDirection};
use super::queueing::{QueueingDetector, RaisedRtt};
use super::rtt::PROBE_TIMEOUT;
use super::tag_check::{TAGGED_PROBES_PER_ROUND, TagCheck, TagProbes};
use crate::cluster::entry::{EntryKey, NodeId};
use crate::cluster::protection::PathProtection;
use crate::cluster::secret::envelope;
use crate::cluster::state::idle::IDLE_CHECK_INTERVAL;
use crate::cluster::state::{ClusterContext, ClusterOutput, GossipPacket};
use crate::compact::CollectBTree;
use crate::tables::Id;

/// The time between a change and the next choice of hosts to probe.
pub(in crate::cluster::state) const PROBE_TARGET_REFRESH_DELAY: Duration = Duration::from_secs(1);
/// The time between two rounds of checks, for any number of hosts.
const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Hosts that are checked in a round.
const PATH_CHECKS_PER_ROUND: usize = 5;
/// The longest time between two full-size probes of an idle path, on a host with few paths and on one with many.
const MIN_IDLE_MTU_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const MAX_IDLE_MTU_CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// Between these limits, each path adds this much, so that all paths together cost as much as ten.
const IDLE_MTU_CHECK_INTERVAL_PER_PATH: Duration = Duration::from_secs(6);
/// After a measurement of its loss, a path gets only full-size probes for this long.
const LOSS_SUSPICION_LIFETIME: Duration = Duration::from_secs(60);
/// The most hosts that are checked at once because of containers' frames: the first ones, or unanswered ones.
const MAX_TRIGGERED_PATH_CHECKS: usize = 64;
/// The most paths whose loss is measured at once.
const MAX_LOSS_METERS: usize = 16;
/// After a measurement, the other host's probes start no new one for this long. Both would never stop otherwise.
const LOSS_METER_HOLD_DOWN: Duration = Duration::from_secs(15);
/// The limit of unanswered pings to one member, and how long their answers count.
const MAX_PENDING_PINGS: usize = 256;
const PING_LIFETIME: Duration = Duration::from_secs(30);
const PROBE_UDP_HEADER_LEN: usize = 8;
/// The type byte that precedes a probe on the data port.
const PROBE_MARK_LEN: usize = 1;

/// The timing of the path to a member, which need not be probed regularly.
#[derive(Debug, Default)]
struct PathTiming {
    queueing: QueueingDetector,
    /// The last round trip that began at the data port.
    data_rtt: Option<Duration>,
    /// When the first [`ProbeDirection::Echo`] was sent since one was last answered.
    unanswered_since: Option<Now>,
    heavy_loss: HeavyLossDetector,
    /// The unanswered pings, the latest last.
    pings: VecDeque<PendingPing>,
    /// When the last measurement of loss has ended.
    metered: Option<Now>,
}

#[derive(Clone, Copy, Debug)]
struct PendingPing {
    nonce: u64,
    direction: ProbeDirection,
    sent: Now,
}

impl PathTiming {
    fn take_ping(&mut self, nonce: u64) -> Option<PendingPing> {
        let index = self.pings.iter().position(|ping| ping.nonce == nonce)?;
        self.pings.remove(index)
    }
}

/// The data paths, and the probes under way.
#[derive(Debug)]
pub(in crate::cluster::state) struct PathProbes {
    pub(in crate::cluster::state) prober: PmtuProber<NodeId>,
    /// The members whose paths are probed, with their VTEPs.
    pub(in crate::cluster::state) probed: BTreeMap<NodeId, IpAddr>,
    /// When to choose the probed members again. `None` if nothing has changed.
    pub(in crate::cluster::state) next_survey: Option<Now>,
    /// When to check some of the paths again.
    next_check: Option<Now>,
    last_checked: NodeId,
    /// When a round of checks has last included the paths at rest.
    last_idle_check: Now,
    timings: BTreeMap<NodeId, PathTiming>,
    /// The suspected paths. All others count as open.
    checks: BTreeMap<NodeId, PathCheck>,
    /// The paths whose frames are tagged, or would be if tags passed.
    tag_checks: BTreeMap<NodeId, TagCheck>,
    /// The paths that have lost probes lately.
    meters: BTreeMap<NodeId, LossMeter>,
    loss_pauses: BTreeMap<NodeId, LossPause>,
    reported_losses: BTreeMap<NodeId, ReportedLoss>,
    /// Members that advertise another member's VTEP address, each with the holder.
    pub(in crate::cluster::state) claims: BTreeMap<NodeId, NodeId>,
    /// Those of `claims` that have answered their last sync at the contested address.
    pub(in crate::cluster::state) answering_rivals: BTreeSet<NodeId>,
    /// Networks of the routing mesh: every host forwards clients of published ports into them.
    pub(in crate::cluster::state) ingress_networks: BTreeSet<Id>,
    /// The VTEPs to which this host sends much at present.
    pub(in crate::cluster::state) upload_targets: BTreeSet<IpAddr>,
    /// The networks for which the probed members were chosen.
    networks: BTreeSet<Id>,
    /// Each member's VTEP address and MTU when the addresses were last settled.
    pub(in crate::cluster::state) advertised: BTreeMap<NodeId, (IpAddr, u16)>,
}

impl PathProbes {
    pub(in crate::cluster::state) fn new(now: Now, nonce: u64) -> PathProbes {
        PathProbes {
            prober: PmtuProber::new(pmtu::PmtuSettings::default(), nonce),
            probed: BTreeMap::new(),
            next_survey: Some(now),
            next_check: None,
            last_checked: NodeId([0; 32]),
            last_idle_check: now,
            timings: BTreeMap::new(),
            checks: BTreeMap::new(),
            tag_checks: BTreeMap::new(),
            meters: BTreeMap::new(),
            loss_pauses: BTreeMap::new(),
            reported_losses: BTreeMap::new(),
            claims: BTreeMap::new(),
            answering_rivals: BTreeSet::new(),
            ingress_networks: BTreeSet::new(),
            upload_targets: BTreeSet::new(),
            networks: BTreeSet::new(),
            advertised: BTreeMap::new(),
        }
    }

    /// Sends the probes that are due.
    pub(in crate::cluster::state) fn tick(&mut self, local: &mut ClusterContext, now: Now) {
        // These need no timer of their own: while any path is probed, the rounds of checks bring a tick soon enough.
        self.loss_pauses.retain(|_, pause| now < pause.until);
        self.reported_losses.retain(|_, report| now < report.until);

        if self.next_survey.is_some_and(|at| at <= now) {
            self.next_survey = None;
            self.refresh_targets(local, now);
        }
        if self.next_check.is_some_and(|at| at <= now) {
            self.watch(local, now);
            self.check_tags(local, now);
        }

        let ended: Vec<_> = self.checks.extract_if(.., |_, check| check.round_end <= now).collect();
        for (id, mut check) in ended {
            if !check.has_passed() {
                check.end_round();
                self.begin_round(local, now, id, check);
            }
        }

        self.prober.tick(now);
        self.drain_prober(local, now);
        self.run_meters(local, now);
    }

    /// Begins to measure the loss on a path, unless that is under way, or nothing passes there.
    fn start_meter(&mut self, local: &ClusterContext, now: Now, id: NodeId) {
        let is_silent = self.checks.get(&id).is_some_and(|check| check.outbound.fails() || check.inbound.fails());
        if !is_silent && self.is_checkable(local, &id) && self.meters.len() < MAX_LOSS_METERS {
            let is_paused = self.loss_pauses.contains_key(&id);
            let meter = if is_paused { LossMeter::spot_check(now) } else { LossMeter::new(now) };
            self.meters.entry(id).or_insert(meter);
        }
    }

    /// A meter goes on while its member is down: heavy loss makes the failure detector flap.
    fn run_meters(&mut self, local: &mut ClusterContext, now: Now) {
        let due: Vec<_> = self.meters.extract_if(.., |_, meter| meter.next_probe <= now).collect();
        for (id, mut meter) in due {
            let verdict = meter.evaluate(now, local.timeout_for(&id, PROBE_TIMEOUT));
            if let Some(percent) = meter.take_report(now, verdict) {
                local.send_to_member(&id, &GossipPacket::LossReport { percent });
            }

            if let MeterVerdict::Pause(pause) = verdict {
                // A running pause is not extended: only a whole measurement finds loss that is just above the limit.
                self.loss_pauses.entry(id).or_insert(pause).percent = pause.percent;
            } else if meter.loss.is_lasting {
                self.loss_pauses.remove(&id);
            }
            if !matches!(verdict, MeterVerdict::Continue) {
                self.timings.entry(id).or_default().metered = Some(now);
                continue;
            }

            // A path at rest may be metered, and a slow one is full already.
            let is_sparing = local.idle.is_resting(&id) || local.round_trips.is_slow(&id);
            let (size, bytes) = match (meter.next_size(), self.prober.confirmed(id)) {
                (LossProbeSize::PathMtu, Some(mtu)) if !is_sparing => (LossProbeSize::PathMtu, mtu),
                _ => (LossProbeSize::Shortest, 0),
            };
            let Some(nonce) = self.ping(local, now, &id, ProbeDirection::Echo, bytes) else { continue };
            meter.on_sent(now, nonce, size);
            meter.next_probe = now + local.jittered(LOSS_PROBE_INTERVAL);
            self.meters.insert(id, meter);
        }
    }

    pub(in crate::cluster::state) fn on_loss_report(&mut self, now: Now, sender: NodeId, percent: u8) {
        if percent == 0 {
            self.reported_losses.remove(&sender);
        } else if self.probed.contains_key(&sender) {
            let report = ReportedLoss { until: now + LOSS_REPORT_LIFETIME, percent: percent.min(100) };
            self.reported_losses.insert(sender, report);
        }
    }

    /// The loss on the path to a member: lasting loss that either host measures, or else this host's latest figure.
    fn loss(&self, id: &NodeId) -> PathLoss {
        let measured = self.meters.get(id).map_or(PathLoss::default(), |meter| meter.loss);
        match (self.reported_losses.get(id), self.loss_pauses.get(id)) {
            (Some(report), _) if !measured.is_lasting => PathLoss { percent: report.percent, is_lasting: true },
            (_, Some(pause)) if measured.percent == 0 => PathLoss { percent: pause.percent, is_lasting: false },
            _ => measured,
        }
    }

    /// When to call [`PathProbes::tick`] next.
    pub(in crate::cluster::state) fn due(&self) -> Option<Now> {
        let rounds = self.checks.values().map(|check| check.round_end);
        let rounds = rounds.chain(self.meters.values().map(|meter| meter.next_probe));
        rounds.chain(self.next_survey).chain(self.next_check).chain(self.prober.due()).min()
    }

    /// Whether a changed key is an endpoint of this node, or perhaps another node's first or last one in a common
    /// network.
    pub(in crate::cluster::state) fn may_change_targets(&self, local: &ClusterContext, key: &EntryKey) -> bool {
        let EntryKey::Endpoint(node, network, _) = *key else { return false };
        if node == local.me() {
            return true;
        }
        if !self.networks.contains(&network) {
            return false;
        }
        let has_endpoint = local.replica.endpoint_networks(node, network..=network).next().is_some();
        has_endpoint != self.probed.contains_key(&node)
    }

    /// Chooses the hosts whose data path is probed: those that share a network with this one, also by a published port,
    /// and those that advertise the same VTEP address as another member (`claims`).
    fn refresh_targets(&mut self, local: &mut ClusterContext, now: Now) {
        let me = local.me();
        let mut networks: BTreeSet<Id> = local.replica.endpoint_networks(me, Id::FIRST..=Id::LAST).into_set();
        // Clients of published ports enter an ingress network at any host. So a host with a container on one gets
        // frames from all hosts, and each host may send to the containers there.
        let is_ingress_backend = !networks.is_disjoint(&self.ingress_networks);
        networks.extend(&self.ingress_networks);

        let sharing = local.replica.members().filter(|id| is_ingress_backend || has_endpoint_on(local, *id, &networks));
        let claimants = self.claims.iter().flat_map(|(id, holder)| [*id, *holder]);
        let mut targets = BTreeMap::new();
        for id in sharing.chain(claimants).filter(|id| *id != me) {
            if let Some(node) = local.replica.node(&id) {
                targets.insert(id, node.vtep);
            }
        }

        self.networks = networks;
        self.timings.retain(|id, _| local.replica.is_member(id));
        self.replace_targets(local, now, targets);

        if self.probed.is_empty() {
            self.next_check = None;
        } else {
            self.next_check.get_or_insert(now + PATH_CHECK_INTERVAL);
        }
    }

    /// Forgets the paths that are gone or lead to another VTEP now, and tells the prober of the present ones.
    fn replace_targets(&mut self, local: &mut ClusterContext, now: Now, targets: BTreeMap<NodeId, IpAddr>) {
        let old_targets = std::mem::replace(&mut self.probed, targets);
        for (id, vtep) in &old_targets {
            if self.probed.get(id) == Some(vtep) {
                continue;
            }
            self.prober.forget(*id);
            self.meters.remove(id);
            self.loss_pauses.remove(id);
            self.reported_losses.remove(id);
            self.checks.remove(id);
            // A host that was set up anew may have taken over the address.
            if !self.probed.values().any(|other| other == vtep) {
                local.outputs.push_back(ClusterOutput::PathMtu { vtep: *vtep, mtu: None });
            }
        }

        let own_mtu = local.replica.node(&local.me()).map_or(0, |node| node.mtu);
        for id in self.probed.keys() {
            if let Some(node) = local.replica.node(id) {
                self.prober.peer(now, *id, own_mtu.min(node.mtu));
            }
        }
    }

    /// Sends the probes that path MTU discovery asks for, and reports the MTUs that it has found.
    fn drain_prober(&mut self, local: &mut ClusterContext, now: Now) {
        while let Some(probe) = self.prober.output() {
            let Some(vtep) = self.probed.get(&probe.to).copied() else { continue };
            send_probe(local, (&probe.to, vtep), ProbeDirection::Data, probe.size, probe.nonce);
            if self.prober.is_overdue(probe.to) {
                self.start_meter(local, now, probe.to);
                // Repeat the retry, so that loss is less often taken for a smaller path MTU.
                if self.meters.contains_key(&probe.to) && self.prober.confirmed(probe.to) == Some(probe.size) {
                    send_probe(local, (&probe.to, vtep), ProbeDirection::Data, probe.size, probe.nonce);
                }
                self.suspect(local, now, probe.to, PathCheck::default());
            }
        }

        while let Some((node, mtu)) = self.prober.changed() {
            if let Some(vtep) = self.probed.get(&node).filter(|_| !self.claims.contains_key(&node)) {
                local.outputs.push_back(ClusterOutput::PathMtu { vtep: *vtep, mtu: Some(mtu) });
            }
        }
    }

    /// Tells `sender` that its probe of the data path has arrived, and whether this host's own probes go unanswered.
    /// The answer takes the data port if `back` is set, and otherwise the control port.
    pub(in crate::cluster::state) fn answer(
        &mut self,
        local: &mut ClusterContext,
        now: Now,
        sender: NodeId,
        nonce: u64,
        back: bool,
    ) {
        let Some(node) = local.replica.node(&sender) else { return };
        let vtep = node.vtep;
        let control = node.control;
        let unanswered = self.checks.get(&sender).is_some_and(|check| check.outbound.is_doubted());
        let answer = GossipPacket::ProbeSeen { nonce, unanswered };
        if back {
            local.send_by_data_port(vtep, &answer);
        } else {
            local.send(control, &answer);
        }

        // A sender that asks for an answer by the data port doubts the path, so measure the loss here too, unless that
        // was done recently. If only the sender's direction loses packets, this host's usual probes would all pass.
        let metered = self.timings.get(&sender).and_then(|timing| timing.metered);
        // During a pause, one host's spot check is enough, since that host reports what it finds.
        let awaits_report = self.loss_pauses.contains_key(&sender);
        if back && !awaits_report && metered.is_none_or(|end| now >= end + LOSS_METER_HOLD_DOWN) {
            self.start_meter(local, now, sender);
        }
    }

    /// Handles the answer to any probe: a ping, or a probe of the path MTU. `unanswered` is set if the member `by` gets
    /// no answers to its own probes.
    pub(in crate::cluster::state) fn seen(
        &mut self,
        local: &mut ClusterContext,
        now: Now,
        by: NodeId,
        nonce: u64,
        unanswered: bool,
    ) {
        // The nonce tells which kind of probe was answered. An unknown one is ignored.
        let timing = self.timings.entry(by).or_default();
        let ping = timing.take_ping(nonce);
        let mtu_probe_rtt = self.prober.answered(now, by, nonce);
        let (direction, rtt) = match (ping, mtu_probe_rtt) {
            (Some(ping), _) => (ping.direction, now.saturating_sub(ping.sent)),
            (None, Some(rtt)) => (ProbeDirection::Data, rtt),
            (None, None) => return,
        };
        self.record_round_trip(local, now, by, direction, rtt);

        // A ping may belong to a measurement of loss (`meters`), or to a check for a closed path (`checks`).
        if ping.is_some() {
            local.outputs.push_back(ClusterOutput::Pong(nonce));
            if let Some(meter) = self.meters.get_mut(&by) {
                meter.on_answer(nonce);
            }
            if let Some(check) = self.checks.get_mut(&by) {
                check.answered(direction);
            }
            match self.tag_checks.get_mut(&by) {
                Some(check) if direction == ProbeDirection::Tagged => check.on_tagged_answer(now),
                Some(check) => check.on_ordinary_answer(now, nonce),
                None => {}
            }
        }

        // The path from that member to this host may be closed, so check it.
        if unanswered {
            self.suspect(local, now, by, PathCheck { inbound: DirectionCheck::DOUBTED, ..PathCheck::default() });
        }

        // Send the next probes of path MTU discovery, and report the MTUs that it has found.
        self.drain_prober(local, now);
    }

    /// Records a measured round trip to `peer` in the path's estimators, and adapts the timeouts of the prober and of
    /// the failure detector.
    fn record_round_trip(
        &mut self,
        local: &mut ClusterContext,
        now: Now,
        peer: NodeId,
        direction: ProbeDirection,
        rtt: Duration,
    ) {
        let timing = self.timings.entry(peer).or_default();
        let is_uploading = self.probed.get(&peer).is_some_and(|vtep| self.upload_targets.contains(vtep));
        timing.queueing.update(now, rtt, is_uploading);
        let [sent_by_data_port, _] = direction.takes_data_port();
        if sent_by_data_port {
            timing.data_rtt = Some(rtt);
        }
        if direction == ProbeDirection::Echo {
            let sent = now.saturating_sub(rtt);
            let follows_loss = timing.unanswered_since.take().is_some_and(|since| since < sent);
            timing.heavy_loss.on_answer(now, follows_loss);
        }

        let is_late = rtt >= local.timeout_for(&peer, PROBE_TIMEOUT);
        local.record_round_trip(now, peer, rtt);
        self.prober.set_timeout(peer, local.timeout_for(&peer, PROBE_TIMEOUT));

        // The peer may only have paused, so take another sample at once. Otherwise the timeouts would stay long until
        // the next one, which is rare in a large cluster.
        if is_late {
            self.ping(local, now, &peer, ProbeDirection::Control, 0);
        }
    }

    /// Sends a probe whose answer is timed, and returns its nonce. `None` if the member's address is unknown.
    pub(in crate::cluster::state) fn ping(
        &mut self,
        local: &mut ClusterContext,
        now: Now,
        to: &NodeId,
        direction: ProbeDirection,
        size: u16,
    ) -> Option<u64> {
        let vtep = local.replica.node(to)?.vtep;
        let nonce = local.rng.next_u64();

        let timing = self.timings.entry(*to).or_default();
        if direction == ProbeDirection::Echo {
            timing.unanswered_since.get_or_insert(now);
        }

        // Forget the expired pings, and at least the oldest one if there are too many.
        let pings = &mut timing.pings;
        let expired = pings.partition_point(|ping| ping.sent + PING_LIFETIME < now);
        let surplus = usize::from(pings.len() >= MAX_PENDING_PINGS);
        pings.drain(..expired.max(surplus));

        pings.push_back(PendingPing { nonce, direction, sent: now });
        send_probe(local, (to, vtep), direction, size, nonce);
        Some(nonce)
    }

    pub(in crate::cluster::state) fn check(&mut self, local: &mut ClusterContext, now: Now, vteps: &[IpAddr]) {
        let probed = self.probed.iter().filter(|(_, vtep)| vteps.contains(vtep));
        for id in probed.map(|(id, _)| *id).take(MAX_TRIGGERED_PATH_CHECKS).collect::<Vec<_>>() {
            self.prober.check(now, id);
            self.tag_checks.entry(id).and_modify(TagCheck::hurry);
            self.suspect(local, now, id, PathCheck::default());
        }
        self.drain_prober(local, now);
    }

    /// Sends a full-size probe on each path that carries frames again after short probes. Its MTU may have shrunk
    /// meanwhile, and with many hosts, its turn in `watch` is far off.
    pub(in crate::cluster::state) fn check_resumed(&mut self, local: &mut ClusterContext, now: Now) {
        let in_use = self.probed.iter().filter(|(_, vtep)| local.idle.is_in_use(vtep)).map(|(id, _)| *id);
        let resumed = in_use.filter(|id| self.prober.size_unchecked_since(*id).is_some());
        for id in resumed.take(MAX_TRIGGERED_PATH_CHECKS).collect::<Vec<_>>() {
            self.prober.check(now, id);
        }
        self.drain_prober(local, now);
    }

    /// Handles a member that has come up. Its data port may have been closed all along.
    pub(in crate::cluster::state) fn member_up(&mut self, local: &mut ClusterContext, now: Now, id: NodeId) {
        self.checks.remove(&id);
        if matches!(self.prober.standing(id), PathStatus::Silent(_)) {
            self.suspect(local, now, id, PathCheck { outbound: DirectionCheck::DOUBTED, ..PathCheck::default() });
        }
    }

    fn suspect(&mut self, local: &mut ClusterContext, now: Now, id: NodeId, check: PathCheck) {
        if !self.checks.contains_key(&id) {
            self.begin_round(local, now, id, PathCheck { since: now, ..check });
        }
    }

    fn begin_round(&mut self, local: &mut ClusterContext, now: Now, id: NodeId, check: PathCheck) {
        if self.is_checkable(local, &id) {
            self.checks.insert(id, PathCheck { round_end: now + local.timeout_for(&id, PROBE_TIMEOUT), ..check });
            for direction in [ProbeDirection::Echo, ProbeDirection::Data, ProbeDirection::Back, ProbeDirection::Control]
            {
                self.ping(local, now, &id, direction, 0);
            }
        }
    }

    /// No frames go to a member that is down, or that claims another's address.
    fn is_checkable(&self, local: &ClusterContext, id: &NodeId) -> bool {
        self.probed.contains_key(id) && local.is_up(id) && !self.claims.contains_key(id)
    }

    /// Checks the next few hosts, round robin.
    fn watch(&mut self, local: &mut ClusterContext, now: Now) {
        // At a fixed pace, all checks could fall between the bursts in which containers lose their frames. Without
        // frames, only these checks find a closed port, so none may come late.
        let interval = if local.idle.has_frames() { local.jittered(PATH_CHECK_INTERVAL) } else { PATH_CHECK_INTERVAL };
        self.next_check = Some(now + interval);

        let with_resting = now >= self.last_idle_check + IDLE_CHECK_INTERVAL;
        if with_resting {
            self.last_idle_check = now;
        }

        let after_last = self.probed.range((Bound::Excluded(self.last_checked), Bound::Unbounded));
        let in_turn = after_last.chain(self.probed.range(..=self.last_checked)).map(|(id, _)| *id);
        let chosen: Vec<NodeId> = in_turn
            .filter(|id| local.is_up(id) && (with_resting || !local.idle.is_resting(id)))
            .take(PATH_CHECKS_PER_ROUND)
            .collect();
        for id in chosen {
            self.last_checked = id;
            if local.idle.is_idle_public(&id) && !self.is_suspect(now, &id) && !self.is_mtu_check_due(now, id) {
                self.prober.check_reachability(now, id);
            } else {
                self.prober.check(now, id);
            }
        }
    }

    /// Sends the probes that find out whether tagged frames pass.
    fn check_tags(&mut self, local: &mut ClusterContext, now: Now) {
        let mut paths = local.protections(self.probed.keys().copied());
        paths.retain(|(_, protection)| protection.is_tagged() || *protection == PathProtection::TagsBlocked);
        let mut earlier = std::mem::take(&mut self.tag_checks);
        let interval = self.idle_check_interval();

        for (id, _) in paths {
            let mut check = earlier.remove(&id).unwrap_or_default();
            // While the data port itself is in doubt, a lost probe says nothing of its tag.
            let is_open = self.is_checkable(local, &id) && self.checks.get(&id).is_none_or(|it| !it.outbound.fails());
            match if is_open { check.next_probes(now, interval) } else { None } {
                Some(TagProbes::One) => _ = self.ping(local, now, &id, ProbeDirection::Tagged, 0),
                Some(TagProbes::RoundWithWitness) => {
                    for _ in 0..TAGGED_PROBES_PER_ROUND {
                        self.ping(local, now, &id, ProbeDirection::Tagged, 0);
                    }
                    if let Some(nonce) = self.ping(local, now, &id, ProbeDirection::Data, 0) {
                        check.set_witness(nonce);
                    }
                }
                None => {}
            }
            self.tag_checks.insert(id, check);
        }
    }

    /// `None` if no probe has told since this daemon's start.
    pub(in crate::cluster::state) fn are_tags_blocked(&self, id: &NodeId) -> Option<bool> {
        self.tag_checks.get(id)?.is_blocked
    }

    /// Whether a path is being checked, or has lost probes lately. Short probes would miss a bad cable's loss.
    fn is_suspect(&self, now: Now, id: &NodeId) -> bool {
        let metered = self.timings.get(id).and_then(|timing| timing.metered);
        self.checks.contains_key(id)
            || self.meters.contains_key(id)
            || self.reported_losses.contains_key(id)
            || metered.is_some_and(|end| now < end + LOSS_SUSPICION_LIFETIME)
    }

    /// Whether an idle path needs a full-size probe in this turn of `watch`, because its next turn would be too late.
    fn is_mtu_check_due(&self, now: Now, id: NodeId) -> bool {
        let between_turns = PATH_CHECK_INTERVAL * self.probed.len().div_ceil(PATH_CHECKS_PER_ROUND) as u32;
        let unchecked = self.prober.size_unchecked_since(id).map_or(Duration::ZERO, |since| now.saturating_sub(since));
        // The last full-size probe was sent one turn before the first short one.
        let since_full_size = unchecked + between_turns;
        since_full_size + between_turns > self.idle_check_interval()
    }

    /// The time between two full-size probes of an idle path, and between two tagged probes of any path.
    fn idle_check_interval(&self) -> Duration {
        let interval = IDLE_MTU_CHECK_INTERVAL_PER_PATH * self.probed.len() as u32;
        interval.clamp(MIN_IDLE_MTU_CHECK_INTERVAL, MAX_IDLE_MTU_CHECK_INTERVAL)
    }

    pub(in crate::cluster::state) fn raised_rtt(&self, id: &NodeId) -> Option<RaisedRtt> {
        self.timings.get(id)?.queueing.raised
    }

    pub(in crate::cluster::state) fn unanswered_since(&self, id: &NodeId) -> Option<Now> {
        self.timings.get(id)?.unanswered_since
    }

    pub(in crate::cluster::state) fn has_heavy_loss(&self, now: Now, id: &NodeId) -> bool {
        self.timings.get(id).is_some_and(|timing| timing.heavy_loss.is_heavy(now))
    }

    pub(in crate::cluster::state) fn is_undecided(&self, id: &NodeId) -> bool {
        self.checks
            .get(id)
            .is_some_and(|check| !(check.has_passed() || check.outbound.fails() || check.inbound.fails()))
    }

    /// Sums up what probes, checks and meters know of the path to a member. `None` if the path is not probed.
    pub(in crate::cluster::state) fn data_path(&self, local: &ClusterContext, id: &NodeId) -> Option<DataPathState> {
        self.probed.get(id)?;
        let timing = self.timings.get(id);
        let is_checkable = self.is_checkable(local, id);
        let check = self.checks.get(id).filter(|_| is_checkable);

        let standing = match check {
            _ if !is_checkable => self.prober.standing(*id),
            Some(check) if check.outbound.fails() => PathStatus::Silent(check.since),
            _ => timing.and_then(|timing| timing.data_rtt).map_or(PathStatus::Unknown, PathStatus::Answers),
        };
        let is_heard = check.is_none_or(|check| !check.inbound.fails());

        Some(DataPathState {
            standing,
            is_heard,
            closed_since: check.filter(|check| check.is_closed()).map(|check| check.since),
            is_narrow: self.prober.is_narrow(*id),
            loss: self.loss(id),
            is_slow: is_heard && standing.round_trip().is_some() && local.round_trips.is_slow(id),
        })
    }
}

fn has_endpoint_on(local: &ClusterContext, node: NodeId, networks: &BTreeSet<Id>) -> bool {
    !networks.is_empty()
        && local.replica.endpoint_networks(node, Id::FIRST..=Id::LAST).any(|network| networks.contains(&network))
}

/// Sends a probe in an IP packet of `size` bytes, or the shortest possible.
fn send_probe(local: &mut ClusterContext, (to, vtep): (&NodeId, IpAddr), ports: ProbeDirection, size: u16, nonce: u64) {
    let [by_data_port, back] = ports.takes_data_port();
    let around = link_overhead(local, to, vtep).unwrap_or(if by_data_port { PROBE_MARK_LEN } else { 0 });
    let packet = GossipPacket::probe(nonce, back, max_plaintext_len(vtep, size).saturating_sub(around));
    match local.replica.node(to) {
        Some(node) if !by_data_port => local.send(node.control, &packet),
        _ if ports == ProbeDirection::Tagged => local.send_tagged(vtep, &packet),
        _ => local.send_by_data_port(vtep, &packet),
    }
}

/// Bytes that the link with a member adds to a datagram. `None` between two public hosts, whose gossip takes no link.
fn link_overhead(local: &ClusterContext, to: &NodeId, vtep: IpAddr) -> Option<usize> {
    let me = local.me();
    match (local.replica.node(&me).is_some_and(|node| is_hidden(&me, node.vtep)), is_hidden(to, vtep)) {
        (false, false) => None,
        (true, true) => Some(LINK_GOSSIP_OVERHEAD + relay_overhead(vtep)),
        _ => Some(LINK_GOSSIP_OVERHEAD),
    }
}

/// The plaintext length that fits, once sealed, into an IP packet of `size` bytes.
fn max_plaintext_len(to: IpAddr, size: u16) -> usize {
    let header = if to.is_ipv4() { 20 } else { 40 };
    usize::from(size).saturating_sub(header + PROBE_UDP_HEADER_LEN + envelope::ENVELOPE_OVERHEAD)
}
