//! Reachability probes and path MTU discovery for each host that this host exchanges frames with.
//!
//! Probes go to the data port, as VXLAN does, padded to the size that is tried. The answers come to the
//! control port, so each host tests one direction and reports the result to the other.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::Duration;

use rand_core::Rng;

use super::echoes::PathEchoes;
use super::{ClusterContext, ClusterOutput, GossipPacket};
use crate::core::Now;
use crate::core::cluster::entry::{EntryKey, NodeId};
use crate::core::cluster::secret::envelope;
use crate::core::compact::CollectBTree;
use crate::core::hidden::is_hidden;
use crate::core::hidden::{LINK_GOSSIP_OVERHEAD, relay_overhead};
use crate::core::pmtu::{self, PathStatus, PmtuProber};
use crate::core::tables::Id;

/// The time between a change and the next choice of hosts to probe.
pub(super) const PROBE_TARGET_REFRESH_DELAY: Duration = Duration::from_secs(1);
/// The time between two rounds of checks, for any number of hosts.
const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Hosts that are checked in a round.
const PATH_CHECKS_PER_ROUND: usize = 5;
/// The most hosts that are checked at once because they do not answer containers.
const MAX_TRIGGERED_PATH_CHECKS: usize = 64;
/// The limit of outstanding probes of [`ClusterState::ping`](super::ClusterState::ping).
const MAX_PENDING_PINGS: usize = 256;
const PROBE_UDP_HEADER_LEN: usize = 8;
/// The type byte that precedes a probe on the data port.
const PROBE_MARK_LEN: usize = 1;

/// The ports for a [`ClusterState::ping`](super::ClusterState::ping) and its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeDirection {
    /// The control port, there and back.
    Control,
    /// The data port; the answer takes the control port.
    Data,
    /// The control port; the answer takes the data port.
    Back,
}

/// The state of the data path between this host and another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataPathState {
    /// Whether this host's frames arrive at the other host.
    pub standing: PathStatus,
    /// Whether the other host's frames arrive here, as far as that host knows.
    pub is_heard: bool,
    /// Whether the path MTU is smaller than the MTUs of both hosts.
    pub is_narrow: bool,
}

/// The data paths, and the probes under way.
#[derive(Debug)]
pub(super) struct PathProbes {
    pub(super) prober: PmtuProber<NodeId>,
    /// The members whose paths are probed, with their VTEPs.
    pub(super) probed: BTreeMap<NodeId, IpAddr>,
    /// When to choose the probed members again. `None` if nothing has changed.
    pub(super) next_survey: Option<Now>,
    /// When to check some of the paths again.
    next_check: Option<Now>,
    last_checked: NodeId,
    /// Hosts whose probes to this host get no answers, as they report.
    unheard: BTreeSet<NodeId>,
    /// Members that advertise another member's VTEP address, each with the holder.
    pub(super) claims: BTreeMap<NodeId, NodeId>,
    /// Nonces of the outstanding probes of [`ClusterState::ping`](super::ClusterState::ping), the latest last.
    pings: VecDeque<u64>,
    pub(super) echoes: PathEchoes,
    /// Networks of the routing mesh: every host forwards clients of published ports into them.
    pub(super) ingress_networks: BTreeSet<Id>,
    /// The networks for which the probed members were chosen.
    networks: BTreeSet<Id>,
    /// Each member's VTEP address and MTU when the addresses were last settled.
    pub(super) advertised: BTreeMap<NodeId, (IpAddr, u16)>,
}

impl PathProbes {
    pub(super) fn new(now: Now, nonce: u64) -> PathProbes {
        PathProbes {
            prober: PmtuProber::new(pmtu::PmtuSettings::default(), nonce),
            probed: BTreeMap::new(),
            next_survey: Some(now),
            next_check: None,
            last_checked: NodeId([0; 32]),
            unheard: BTreeSet::new(),
            claims: BTreeMap::new(),
            pings: VecDeque::new(),
            echoes: PathEchoes::default(),
            ingress_networks: BTreeSet::new(),
            networks: BTreeSet::new(),
            advertised: BTreeMap::new(),
        }
    }

    /// Sends the probes that are due.
    pub(super) fn tick(&mut self, local: &mut ClusterContext, now: Now) {
        if self.next_survey.is_some_and(|at| at <= now) {
            self.next_survey = None;
            self.refresh_targets(local, now);
        }
        if self.next_check.is_some_and(|at| at <= now) {
            self.watch(local, now);
        }
        self.prober.tick(now);
        self.drain_prober(local);
    }

    /// When to call [`PathProbes::tick`] next.
    pub(super) fn due(&self) -> Option<Now> {
        self.next_survey.into_iter().chain(self.next_check).chain(self.prober.due()).min()
    }

    /// Whether a changed key is an endpoint of this node, or perhaps another node's first or last one in a common
    /// network.
    pub(super) fn may_change_targets(&self, local: &ClusterContext, key: &EntryKey) -> bool {
        let EntryKey::Endpoint(node, network, _) = *key else { return false };
        let is_there = || local.replica.endpoint_networks(node, network..=network).next().is_some();
        node == local.me() || (self.networks.contains(&network) && is_there() != self.probed.contains_key(&node))
    }

    /// Chooses the hosts to probe: those that share a network with this one, also by a published port, or advertise a
    /// contested address.
    fn refresh_targets(&mut self, local: &mut ClusterContext, now: Now) {
        let me = local.me();
        let networks_of = |node: NodeId| local.replica.endpoint_networks(node, Id::FIRST..=Id::LAST);
        let mut mine: BTreeSet<Id> = networks_of(me).into_set();
        let serves_all = !mine.is_disjoint(&self.ingress_networks);
        mine.extend(&self.ingress_networks);
        let shares = |node: &NodeId| !mine.is_empty() && networks_of(*node).any(|network| mine.contains(&network));
        let sharing = local.replica.members().filter(|node| serves_all || shares(node));
        let claimants = self.claims.iter().flat_map(|(id, holder)| [*id, *holder]);
        let peers: BTreeMap<NodeId, IpAddr> = sharing
            .chain(claimants)
            .filter(|node| *node != me)
            .filter_map(|node| Some((node, local.replica.node(&node)?.vtep)))
            .into_map();
        self.networks = mine;
        let before = std::mem::replace(&mut self.probed, peers);
        for (id, vtep) in before.iter().filter(|(id, vtep)| self.probed.get(id) != Some(vtep)) {
            self.prober.forget(*id);
            self.unheard.remove(id);
            // A host that was set up anew may have taken over the address.
            if !self.probed.values().any(|other| other == vtep) {
                local.outputs.push_back(ClusterOutput::PathMtu { vtep: *vtep, mtu: None });
            }
        }
        let own = local.replica.node(&me).map_or(0, |n| n.mtu);
        for id in self.probed.keys() {
            if let Some(node) = local.replica.node(id) {
                self.prober.peer(now, *id, own.min(node.mtu));
            }
        }
        let first = self.next_check.unwrap_or(now + PATH_CHECK_INTERVAL);
        self.next_check = (!self.probed.is_empty()).then_some(first);
    }

    fn drain_prober(&mut self, local: &mut ClusterContext) {
        while let Some(probe) = self.prober.output() {
            let Some(vtep) = self.probed.get(&probe.to).copied() else { continue };
            let around = link_overhead(local, &probe.to, vtep).unwrap_or(PROBE_MARK_LEN);
            let room = max_plaintext_len(vtep, probe.size).saturating_sub(around);
            let packet = GossipPacket::probe(probe.nonce, false, room);
            local.send_by_data_port(vtep, &packet);
        }
        while let Some((node, mtu)) = self.prober.changed() {
            if let Some(vtep) = self.probed.get(&node).filter(|_| !self.claims.contains_key(&node)) {
                local.outputs.push_back(ClusterOutput::PathMtu { vtep: *vtep, mtu: Some(mtu) });
            }
        }
    }

    /// Answers a probe.
    pub(super) fn answer(&self, local: &mut ClusterContext, sender: NodeId, nonce: u64, back: bool) {
        let Some(node) = local.replica.node(&sender) else { return };
        let (vtep, control) = (node.vtep, node.control);
        let unanswered = matches!(self.prober.standing(sender), PathStatus::Silent(_));
        let answer = GossipPacket::ProbeSeen { nonce, unanswered };
        if back {
            local.send_by_data_port(vtep, &answer);
        } else {
            local.send(control, &answer);
        }
    }

    pub(super) fn seen(&mut self, local: &mut ClusterContext, now: Now, by: NodeId, nonce: u64, unanswered: bool) {
        if let Some(at) = self.pings.iter().position(|ping| *ping == nonce) {
            self.pings.remove(at);
            local.outputs.push_back(ClusterOutput::Pong(nonce));
        }
        if self.probed.contains_key(&by) {
            match unanswered {
                true => drop(self.unheard.insert(by)),
                false => drop(self.unheard.remove(&by)),
            }
        }
        self.echoes.answered(now, by, nonce);
        self.prober.answered(now, by, nonce);
        self.drain_prober(local);
    }

    pub(super) fn ping(
        &mut self,
        local: &mut ClusterContext,
        to: &NodeId,
        direction: ProbeDirection,
        size: u16,
    ) -> Option<u64> {
        let node = local.replica.node(to)?;
        let (vtep, control, nonce) = (node.vtep, node.control, local.rng.next_u64());
        if self.pings.len() >= MAX_PENDING_PINGS {
            self.pings.pop_front();
        }
        self.pings.push_back(nonce);
        let link = link_overhead(local, to, vtep);
        let room = max_plaintext_len(vtep, size).saturating_sub(link.unwrap_or(0));
        match direction {
            ProbeDirection::Control => local.send(control, &GossipPacket::probe(nonce, false, room)),
            ProbeDirection::Data => {
                let room = if link.is_some() { room } else { room - PROBE_MARK_LEN };
                local.send_by_data_port(vtep, &GossipPacket::probe(nonce, false, room))
            }
            // Only the answer uses the data port.
            ProbeDirection::Back => local.send(control, &GossipPacket::probe(nonce, true, room)),
        }
        Some(nonce)
    }

    pub(super) fn check(&mut self, local: &mut ClusterContext, now: Now, vteps: &[IpAddr]) {
        let probed = self.probed.iter().filter(|(_, vtep)| vteps.contains(vtep));
        for id in probed.map(|(id, _)| *id).take(MAX_TRIGGERED_PATH_CHECKS).collect::<Vec<_>>() {
            self.prober.check(now, id);
        }
        self.drain_prober(local);
    }

    /// Checks the next few hosts, round robin.
    fn watch(&mut self, local: &ClusterContext, now: Now) {
        self.next_check = Some(now + PATH_CHECK_INTERVAL);
        let later = (Bound::Excluded(self.last_checked), Bound::Unbounded);
        let next = self.probed.range(later).chain(self.probed.range(..=self.last_checked));
        let up = next.map(|(id, _)| *id).filter(|id| local.is_up(id));
        for id in up.take(PATH_CHECKS_PER_ROUND).collect::<Vec<_>>() {
            self.last_checked = id;
            self.prober.check(now, id);
        }
    }

    pub(super) fn data_path(&self, id: &NodeId) -> Option<DataPathState> {
        self.probed.contains_key(id).then(|| DataPathState {
            standing: self.prober.standing(*id),
            is_heard: !self.unheard.contains(id),
            is_narrow: self.prober.is_narrow(*id),
        })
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
    usize::from(size).saturating_sub(header + PROBE_UDP_HEADER_LEN + envelope::ENVELOPE_OVERHEAD).max(PROBE_MARK_LEN)
}
