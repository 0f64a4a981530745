//! Derives each node's [`PeerState`] from the failure detector, the path's probes and the handshakes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::plan::STALL_LIMIT;

use super::NodeState;
use crate::cluster::entry::NodeId;
use crate::cluster::protection::PathProtection;
use crate::cluster::state::ProbeDirection;
use crate::compact::CollectBTree;
use crate::peer_state::{PeerFault, PeerState};

/// How long a needed session may be missing within a LAN. A lost handshake is retransmitted after a second.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long clients wait for a node that is down if it has no replica.
const OUTAGE_LIMIT: Duration = Duration::from_secs(30);

impl NodeState {
    /// Decides whether the containers of another member will answer this host's clients. The tables, `status`, `node
    /// ls` and `explain` all use this verdict.
    pub fn peer_state(&self, now: Now, id: &NodeId) -> PeerState {
        let machine = &self.machine;
        let down = |fault| self.state_with_fault(now, id, fault);

        if !machine.is_up(id) {
            return match machine.down_since(id) {
                Some(_) => down(PeerFault::Silent),
                // Neither up nor down: the failure detector has not seen it since this daemon's start. `is_visible`
                // holds while it has had no time to answer.
                None if machine.is_unheard(now, id) => PeerState::Unheard,
                None if machine.is_visible(now, id) => PeerState::Presumed,
                // It has had the startup grace period, and may be long dead.
                None => PeerState::GONE,
            };
        }

        // The member answers gossip, but its data path may still be faulty. The slack is how much longer a request to
        // it may take than within a LAN.
        let handshake_timeout = HANDSHAKE_TIMEOUT + machine.request_slack(id);
        if machine.data_path(id).is_some_and(|path| !path.is_usable()) {
            down(PeerFault::PathClosed)
        } else if self.no_session_since.get(id).is_some_and(|since| now >= *since + handshake_timeout) {
            let seals_all = machine.protection_to(id).is_some_and(PathProtection::is_sealed);
            down(if seals_all { PeerFault::NoSessionAtAll } else { PeerFault::NoSession })
        } else if machine.lasting_loss(id).is_some() {
            PeerState::Lossy
        } else {
            PeerState::Sound
        }
    }

    /// The state of a member that is down, by how long that has lasted.
    fn state_with_fault(&self, now: Now, id: &NodeId, fault: PeerFault) -> PeerState {
        // A stall is timed by this host's own probes. The failure detector is seconds late at both of its ends, and
        // also believes what other members say.
        let unanswered_since = match fault {
            PeerFault::NoSession | PeerFault::NoSessionAtAll => self.no_session_since.get(id).copied(),
            PeerFault::PathClosed | PeerFault::Silent => self.machine.unanswered_since(id),
        };
        let is_overdue = unanswered_since.is_some_and(|since| now >= since + STALL_LIMIT);

        if self.faulty_since.get(id).is_some_and(|since| now >= *since + OUTAGE_LIMIT) {
            PeerState::Lost(fault)
        } else if is_overdue || self.machine.has_heavy_loss(now, id) {
            // Heavy loss is no stall, although each stray answer restarts the clock.
            PeerState::Failed(fault)
        } else {
            PeerState::Doubted(fault)
        }
    }

    /// Probes the members whose outage is being timed. Returns whether there are any.
    fn probe_stalled_peers(&mut self, now: Now) -> bool {
        let machine = &self.machine;
        let needs_probe = |id: &NodeId| match self.peer_state(now, id) {
            PeerState::Doubted(_) => true,
            // Only an answer stops the clock. Otherwise the next stall would count from a probe lost long ago.
            state => !state.is_down() && machine.unanswered_since(id).is_some(),
        };
        let stalled: Vec<NodeId> = machine.data_peers().filter(needs_probe).collect();

        for id in &stalled {
            self.machine.send_ping(now, id, ProbeDirection::Echo, 0);
        }
        !stalled.is_empty()
    }

    /// Takes the nodes with which the data plane needs an encrypted session and has none, and updates the tables. Call
    /// this once a second. Returns whether the tables or the cluster's state machine have work to do.
    pub fn update_reachability(&mut self, now: Now, without_session: &BTreeSet<NodeId>) -> bool {
        let ingress = self.tables.ingress_networks().into_iter().copied().into_set();
        let surveys = self.machine.set_ingress_networks(now, ingress);

        let waiting = without_session.iter().filter(|id| self.machine.is_up(id));
        self.no_session_since = waiting.map(|id| (*id, *self.no_session_since.get(id).unwrap_or(&now))).into_map();

        self.apply_peer_states(now);
        let has_probed = self.probe_stalled_peers(now);
        self.stale || surveys || has_probed
    }

    pub(super) fn apply_peer_states(&mut self, now: Now) {
        let replica = self.machine.replica();
        let mut states = BTreeMap::new();
        let mut faulty_since = BTreeMap::new();

        for id in replica.others().filter(|id| self.machine.holds_its_vtep(id)) {
            let Some(node) = replica.node(&id) else { continue };
            let state = self.peer_state(now, &id);
            states.insert(node.vtep, state);
            if state.is_down() {
                faulty_since.insert(id, *self.faulty_since.get(&id).unwrap_or(&now));
            }
        }

        self.faulty_since = faulty_since;
        self.stale |= self.tables.set_peer_states(states);
    }
}
