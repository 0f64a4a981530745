//! Derives each node's [`PeerState`] from the failure detector, the path's probes and the handshakes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use vxmesh_datapath::core::Now;

use super::NodeState;
use crate::cluster::entry::NodeId;
use crate::compact::CollectBTree;
use crate::peer_state::{PeerFault, PeerState};

/// How long a needed session may be missing within a LAN. A lost handshake is retransmitted after a second.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long a node that is down may only have stalled, as in a VM's snapshot or a change of Wi-Fi cells.
const STALL_LIMIT: Duration = Duration::from_secs(30);

impl NodeState {
    /// Decides whether the containers of another member will answer this host's clients. The tables, `status`, `node
    /// ls` and `explain` all use this verdict.
    pub fn peer_state(&self, now: Now, id: &NodeId) -> PeerState {
        let machine = &self.machine;

        // A faulty member may only have stalled, so it is `Doubted` at first, and `Lost` after `STALL_LIMIT`.
        let has_waited = self.faulty_since.get(id).is_some_and(|since| now >= *since + STALL_LIMIT);
        let down = if has_waited { PeerState::Lost } else { PeerState::Doubted };

        if !machine.is_up(id) {
            return match machine.down_since(id) {
                Some(_) => down(PeerFault::Silent),
                // Neither up nor down: the failure detector has not seen it since this daemon's start. `is_visible`
                // holds while it has had no time to answer.
                None if machine.is_unheard(now, id) => PeerState::Unheard,
                None if machine.is_visible(now, id) => PeerState::Presumed,
                // It has had the startup grace period, and may be long dead.
                None => PeerState::Lost(PeerFault::Silent),
            };
        }

        // The member answers gossip, but its data path may still be faulty. The slack is how much longer a request to
        // it may take than within a LAN.
        let handshake_timeout = HANDSHAKE_TIMEOUT + machine.request_slack(id);
        if machine.data_path(id).is_some_and(|path| !path.is_usable()) {
            down(PeerFault::PathClosed)
        } else if self.no_session_since.get(id).is_some_and(|since| now >= *since + handshake_timeout) {
            down(PeerFault::NoSession)
        } else if machine.lasting_loss(id).is_some() {
            PeerState::Lossy
        } else {
            PeerState::Sound
        }
    }

    /// Takes the nodes with which the data plane needs an encrypted session and has none, and updates the tables. Call
    /// this once a second. Returns whether the tables or the cluster's state machine have work to do.
    pub fn update_reachability(&mut self, now: Now, without_session: &BTreeSet<NodeId>) -> bool {
        let ingress = self.tables.ingress_networks().into_iter().copied().into_set();
        let surveys = self.machine.set_ingress_networks(now, ingress);

        let waiting = without_session.iter().filter(|id| self.machine.is_up(id));
        self.no_session_since = waiting.map(|id| (*id, *self.no_session_since.get(id).unwrap_or(&now))).into_map();

        self.apply_peer_states(now);
        self.stale || surveys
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
