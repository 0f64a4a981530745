//! Resolves VTEP address conflicts between members, and exposes the state of the data paths.
//!
//! Each node writes its own address, so a compromised node can claim another's. If several members advertise an
//! address, the first of them in this order has it:
//!
//! 1. this node
//! 2. members whose id gives the address as their hidden name: the one that has it so far, or else the first admitted
//! 3. members that are up
//! 4. members that have answered probes of the address: an answer echoes the probe's nonce, which
//!    only the host at the address has seen
//! 5. members that have answered the last sync at the address. A hidden host exchanges datagrams only with the
//!    holder, so only TCP can show it that another node has replaced its server
//! 6. the member that was admitted first
//!
//! A new host can thus have the address of one that is down, but never its name: an id with the same 28 bits is found
//! in hours. This node exchanges no frames with the rest.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::is_hidden;
use vxmesh_datapath::core::pmtu::PathStatus;

use super::idle::LivePath;
use super::measure::probes::PROBE_TARGET_REFRESH_DELAY;
use super::measure::rtt::{PROBE_TIMEOUT, PeerTimeout};
use super::{ClusterOutput, ClusterState, DataPathState, ProbeDirection, RaisedRtt};
use crate::cluster::entry::{EntryKey, NodeId};
use crate::tables::Id;

/// A request through a relay takes seven round trips, and TCP needs two or three more for each lost segment.
/// The ceiling leaves a command time to answer before its client gives up.
const REQUEST_SLACK: PeerTimeout = PeerTimeout { floor: Duration::ZERO, rtos: 16, ceiling: Duration::from_secs(25) };

impl ClusterState {
    /// Whether a member holds the VTEP address that it advertises, as far as this host knows.
    pub fn holds_its_vtep(&self, id: &NodeId) -> bool {
        !self.probes.claims.contains_key(id)
    }

    /// Members that advertise another member's VTEP address, each with the holder. Only pairs that are both up.
    pub fn false_claims(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        let claims = self.probes.claims.iter().map(|(id, holder)| (*id, *holder));
        claims.filter(|(id, holder)| self.is_up(id) && self.is_up(holder))
    }

    /// Resolves conflicts in which several members advertise the same VTEP address, as when a new host has got the
    /// address of one that is down. One of them is chosen as the address's holder. The others are recorded in
    /// `probes.claims`, each with that holder, and this node exchanges no frames with them.
    fn settle_addresses(&mut self, now: Now) {
        let previous_holders = self.vtep_holders();
        let members_by_vtep = self.record_advertised_vteps();

        let mut claims = BTreeMap::new();
        for (vtep, rivals) in members_by_vtep.into_iter().filter(|(_, ids)| ids.len() > 1) {
            // `rank` prefers this node, then for example a member that is up, or that answers probes at the address.
            let holder = rivals.iter().copied().max_by_key(|id| {
                let has_held = previous_holders.get(id) == Some(&vtep);
                self.rank(id, vtep, has_held)
            });
            let Some(holder) = holder else { continue };
            for id in rivals.into_iter().filter(|id| *id != holder) {
                claims.insert(id, holder);
            }
        }

        self.probes.answering_rivals.retain(|id| is_rival(&claims, id));
        if claims != self.probes.claims {
            self.probes.claims = claims;
            self.on_usable_members_changed(now);
        }
    }

    /// The members that hold the VTEP address that was last recorded for them, each with that address.
    fn vtep_holders(&self) -> BTreeMap<NodeId, IpAddr> {
        let holders = self.probes.advertised.iter().filter(|(id, _)| self.holds_its_vtep(id));
        holders.map(|(id, (vtep, _))| (*id, *vtep)).collect()
    }

    /// Records each member's VTEP address and MTU, so that `paths_changed` notices a change. Returns the members that
    /// advertise each address.
    fn record_advertised_vteps(&mut self) -> BTreeMap<IpAddr, Vec<NodeId>> {
        self.probes.advertised.clear();
        let mut members_by_vtep: BTreeMap<IpAddr, Vec<NodeId>> = BTreeMap::new();
        for id in self.local.replica.members() {
            if let Some(node) = self.local.replica.node(&id) {
                self.probes.advertised.insert(id, (node.vtep, node.mtu));
                members_by_vtep.entry(node.vtep).or_default().push(id);
            }
        }
        members_by_vtep
    }

    /// Schedules a new choice of the members whose paths are probed, and tells the daemon.
    fn on_usable_members_changed(&mut self, now: Now) {
        self.probes.next_survey.get_or_insert(now);
        self.local.outputs.push_back(ClusterOutput::Visible);
    }

    /// Re-ranks contested addresses on a tick, since liveness and probe results change without any entry changing.
    pub(super) fn review_addresses(&mut self, now: Now) {
        if !self.probes.claims.is_empty() {
            self.settle_addresses(now);
        }
    }

    /// Records whether a member with a contested VTEP address has answered a sync at that address.
    pub(super) fn record_rival_response(&mut self, id: NodeId, has_answered: bool) {
        if !is_rival(&self.probes.claims, &id) {
            return;
        }

        let is_at_vtep = self.local.replica.node(&id).is_some_and(|node| node.control.ip() == node.vtep);
        if has_answered && is_at_vtep {
            self.probes.answering_rivals.insert(id);
        } else {
            self.probes.answering_rivals.remove(&id);
        }
    }

    /// A member's right to a contested address, in the order of the module's page. The greatest holds it.
    fn rank(&self, id: &NodeId, vtep: IpAddr, has_held: bool) -> impl Ord + use<> {
        let answers = match self.probes.prober.standing(*id) {
            // The probes went to another address.
            _ if self.probes.probed.get(id) != Some(&vtep) => 1,
            PathStatus::Answers(_) => 2,
            PathStatus::Unknown => 1,
            PathStatus::Silent(_) => 0,
        };
        let admitted = self.local.replica.entry(&EntryKey::Member(*id)).map(|entry| entry.version);
        let first = Reverse((admitted.unwrap_or_default(), *id));
        // An older member can backdate an admission, so that alone does not do.
        let as_name = if is_hidden(id, vtep) { Some((has_held, first)) } else { None };
        let answers_syncs = self.probes.answering_rivals.contains(id);
        (*id == self.me(), as_name, self.is_up(id), answers, answers_syncs, first)
    }

    /// Reviews the hosts to probe and the VTEP addresses after a change.
    pub(super) fn paths_changed(&mut self, now: Now, changed: &BTreeSet<EntryKey>) {
        let moved = changed.iter().any(|key| match key {
            EntryKey::Member(_) => true,
            EntryKey::Node(id) => {
                self.local.replica.node(id).map(|node| (node.vtep, node.mtu)) != self.probes.advertised.get(id).copied()
            }
            _ => false,
        });

        if self.probes.next_survey.is_none()
            && (moved || changed.iter().any(|key| self.probes.may_change_targets(&self.local, key)))
        {
            self.probes.next_survey = Some(now + PROBE_TARGET_REFRESH_DELAY);
        }
        if moved {
            self.settle_addresses(now);
        }
    }

    /// The confirmed path MTU to a member. `None` until one is confirmed.
    pub fn path_mtu(&self, id: &NodeId) -> Option<u16> {
        self.probes.prober.confirmed(*id)
    }

    /// The members to which there are data paths.
    pub fn data_peers(&self) -> impl Iterator<Item = NodeId> {
        self.probes.probed.keys().copied().filter(|id| self.holds_its_vtep(id))
    }

    /// The state of the data path to a member. `None` if the path is not probed.
    pub fn data_path(&self, id: &NodeId) -> Option<DataPathState> {
        self.probes.data_path(&self.local, id)
    }

    /// Since when no probe has made the round trip to a member by the data port. `None` if none is outstanding.
    pub(crate) fn unanswered_since(&self, id: &NodeId) -> Option<Now> {
        self.probes.unanswered_since(id)
    }

    /// Whether most probes to a member are lost, with single answers in between.
    pub(crate) fn has_heavy_loss(&self, now: Now, id: &NodeId) -> bool {
        self.probes.has_heavy_loss(now, id)
    }

    /// Sends a probe to a member, in an IP packet of `size` bytes or the shortest possible. Returns the probe's nonce,
    /// which [`ClusterOutput::Pong`] repeats after an answer.
    pub fn send_ping(&mut self, now: Now, to: &NodeId, direction: ProbeDirection, size: u16) -> Option<u64> {
        self.probes.ping(&mut self.local, now, to, direction, size)
    }

    /// Sets the networks of the routing mesh, into which every host forwards clients of published ports. Their paths
    /// are probed also from hosts without a container. Returns whether the networks have changed.
    pub(crate) fn set_ingress_networks(&mut self, now: Now, networks: BTreeSet<Id>) -> bool {
        let changed = self.probes.ingress_networks != networks;
        if changed {
            self.probes.ingress_networks = networks;
            self.probes.next_survey.get_or_insert(now);
        }
        changed
    }

    /// The share of round trips that are lost, in percent, if the path to a member that is up has lasting loss.
    pub fn lasting_loss(&self, id: &NodeId) -> Option<u8> {
        let loss = self.data_path(id)?.loss;
        if loss.is_lasting && self.is_up(id) { Some(loss.percent) } else { None }
    }

    /// Takes the VTEPs with which frames were exchanged since the last call, and probes the MTU of those whose paths
    /// were idle. Call this once a second. Without it, no path is idle.
    pub fn record_frames(&mut self, now: Now, busy: &BTreeSet<IpAddr>) {
        let is_own_hidden = self.is_hidden(&self.me());
        let mut paths = Vec::new();
        for id in self.up() {
            let Some(vtep) = self.local.replica.node(&id).map(|node| node.vtep) else { continue };
            paths.push(LivePath { id, vtep, has_hidden_end: is_own_hidden || is_hidden(&id, vtep) });
        }

        self.local.idle.review(now, busy, &paths);
        self.probes.check_resumed(&mut self.local, now);
    }

    /// Sets the VTEPs to which this host sends much, and more than it gets from them. Call this once a second.
    pub fn set_upload_targets(&mut self, vteps: BTreeSet<IpAddr>) {
        self.probes.upload_targets = vteps;
    }

    /// The member whose round trips this host's own sending raises most, if any.
    pub fn most_raised_rtt(&self) -> Option<(NodeId, RaisedRtt)> {
        let up = self.data_peers().filter(|id| self.is_up(id));
        let raised = up.filter_map(|id| Some((id, self.probes.raised_rtt(&id)?)));
        raised.max_by_key(|(_, rtt)| rtt.loaded.saturating_sub(rtt.base))
    }

    /// Whether the path to a member is suspected, and counts as usable only until its check has a result.
    pub fn is_path_undecided(&self, id: &NodeId) -> bool {
        self.probes.is_undecided(id)
    }

    /// How long to wait for the answer to a datagram (RFC 6298).
    pub fn probe_timeout(&self, id: &NodeId) -> Duration {
        self.local.timeout_for(id, PROBE_TIMEOUT)
    }

    /// How much longer than within a LAN a request to a member may take.
    pub fn request_slack(&self, id: &NodeId) -> Duration {
        self.local.timeout_for(id, REQUEST_SLACK)
    }

    /// The [`ClusterState::request_slack`] of the farthest member that is not down.
    pub fn max_request_slack(&self) -> Duration {
        self.local.timeout_for_all(REQUEST_SLACK)
    }

    /// Checks the paths to hosts that do not seem to answer containers.
    pub fn check_paths(&mut self, now: Now, vteps: &[IpAddr]) {
        self.probes.check(&mut self.local, now, vteps);
    }
}

/// Whether a member claims another's address, or holds one that another claims.
fn is_rival(claims: &BTreeMap<NodeId, NodeId>, id: &NodeId) -> bool {
    claims.contains_key(id) || claims.values().any(|holder| holder == id)
}
