//! The context that all parts of the state machine share. Nothing here reacts to changed entries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::is_hidden;

use super::idle::IdlePaths;
use super::keys::KeyRingState;
use super::measure::rtt::{PeerTimeout, RoundTrips};
use super::{CallId, CallPurpose, ClusterOutput, ClusterStart, GossipPacket, SyncProgress};
use crate::cluster::entry::{ClusterSecret, EntryBody, EntryKey, NodeBody, NodeId};
use crate::cluster::extensions::{self, NodeProfile};
use crate::cluster::membership::{Membership, SwimPeer};
use crate::cluster::replica::Replica;
use crate::cluster::rpc::RpcRequest;
use crate::cluster::secret::envelope::EnvelopeSealer;
use crate::compact::CollectBTree;

/// The limit of outstanding RPCs. Those for votes, reclaiming ranges and clone detection are exempt.
const MAX_PENDING_RPCS: usize = 16;
/// For this long after the start, silent members count as up unless they are declared dead.
pub(super) const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// This node's entries, the other members' liveness, and calls to members.
pub(super) struct ClusterContext {
    /// This host's [`NodeBody`], as the running daemon describes it.
    pub(super) own: NodeBody,
    /// Whether this host takes part in the cluster as its node. Only clone detection changes this.
    pub(super) takes_part: bool,
    pub(super) replica: Replica,
    pub(super) membership: Membership,
    /// The other members that the failure detector knows, and when this process learned of them.
    pub(super) admitted: BTreeMap<NodeId, Now>,
    /// Nodes that are down, and since when.
    pub(super) down: BTreeMap<NodeId, Now>,
    pub(super) started: Now,
    pub(super) round_trips: RoundTrips,
    pub(super) idle: IdlePaths,
    pub(super) keys: KeyRingState,
    pub(super) sealer: EnvelopeSealer,
    pub(super) rng: ChaCha8Rng,
    pub(super) calls: BTreeMap<CallId, (NodeId, CallPurpose)>,
    last_call: u64,
    /// The last write to disk has failed, so no new entries may leave this node.
    pub(super) store_failed: bool,
    pub(super) outputs: VecDeque<ClusterOutput>,
}

impl ClusterContext {
    /// Restores the replica from the stored entries, and sets up a failure detector that knows no peer yet. `seed`
    /// feeds all random choices, and `session` must never have been used before.
    pub(super) fn new(now: Now, start: ClusterStart, seed: [u8; 32], session: [u8; 16]) -> ClusterContext {
        let mut rng = ChaCha8Rng::from_seed(seed);
        let me = start.identity.id();
        let peer = SwimPeer { id: me, control: start.node.control, generation: start.generation };
        let mut replica = Replica::new(start.identity);
        replica.restore(start.entries);
        ClusterContext {
            own: start.node,
            takes_part: true,
            replica,
            membership: Membership::new(peer, random_bytes(&mut rng)),
            admitted: BTreeMap::new(),
            down: BTreeMap::new(),
            started: now,
            round_trips: RoundTrips::default(),
            idle: IdlePaths::default(),
            keys: KeyRingState::new(ClusterSecret(random_bytes(&mut rng))),
            sealer: EnvelopeSealer::new(me, session),
            rng,
            calls: BTreeMap::new(),
            last_call: 0,
            store_failed: false,
            outputs: VecDeque::new(),
        }
    }

    pub(super) fn me(&self) -> NodeId {
        self.replica.me()
    }

    pub(super) fn name_of(&self, id: &NodeId) -> String {
        self.replica.node(id).map_or_else(|| format!("{id:?}"), |n| n.name.clone())
    }

    pub(super) fn names_of(&self, ids: &BTreeSet<NodeId>) -> String {
        let names: BTreeSet<String> = ids.iter().map(|id| self.name_of(id)).into_set();
        names.into_iter().collect::<Vec<_>>().join(", ")
    }

    pub(super) fn voters(&self) -> BTreeSet<NodeId> {
        let latest = self.replica.decisions().next();
        latest.map(|(_, decision)| decision.change.voters.clone()).unwrap_or_default()
    }

    pub(super) fn removed_by(&self) -> Option<NodeId> {
        self.replica.own_removal().map(|change| change.successor)
    }

    pub(super) fn describe(&mut self, node: NodeBody) {
        let me = self.me();
        let exchange = self.replica.identity().x25519_public();
        let node = match self.replica.node(&me) {
            Some(NodeBody { floor, settled, vote, .. }) => {
                NodeBody { floor: *floor, settled: *settled, vote: vote.clone(), exchange, ..node }
            }
            None => NodeBody { exchange, ..node },
        };
        self.replica.write(EntryKey::Node(me), Some(EntryBody::Node(node)));
    }

    pub(super) fn rewrite_node(&mut self, change: impl FnOnce(&mut NodeBody)) {
        let me = self.me();
        let Some(mut node) = self.replica.node(&me).cloned() else { return };
        change(&mut node);
        self.replica.write(EntryKey::Node(me), Some(EntryBody::Node(node)));
    }

    pub(super) fn is_up(&self, id: &NodeId) -> bool {
        self.membership.is_up(id)
    }

    pub(super) fn up(&self) -> Vec<NodeId> {
        self.membership.up().map(|p| p.id).collect()
    }

    /// Adds a sample to a member's estimate, which the failure detector follows too.
    pub(super) fn record_round_trip(&mut self, now: Now, id: NodeId, rtt: Duration) {
        self.round_trips.record(now, id, rtt);
        self.membership.set_rto(id, self.round_trips.rto(&id));
    }

    /// How long to wait for one member.
    pub(super) fn timeout_for(&self, id: &NodeId, timeout: PeerTimeout) -> Duration {
        timeout.at(self.round_trips.rto(id))
    }

    /// How long to wait for the farthest member that is not down.
    pub(super) fn timeout_for_all(&self, timeout: PeerTimeout) -> Duration {
        let awaited = self.admitted.keys().filter(|id| !self.down.contains_key(id));
        timeout.at(awaited.map(|id| self.round_trips.rto(id)).max().unwrap_or_default())
    }

    pub(super) fn until_known(&self, now: Now) -> Duration {
        (self.started + STARTUP_GRACE_PERIOD).saturating_sub(now)
    }

    pub(super) fn is_visible(&self, now: Now, id: &NodeId) -> bool {
        let early = !self.until_known(now).is_zero();
        let me = *id == self.me();
        me || self.membership.is_up(id) || (early && !self.down.contains_key(id))
    }

    /// Of this node, the running daemon's description counts.
    pub(super) fn is_hidden(&self, id: &NodeId) -> bool {
        let node = if *id == self.me() { Some(&self.own) } else { self.replica.node(id) };
        node.is_some_and(|node| is_hidden(id, node.vtep))
    }

    /// Whether a public member answers, or this one is public.
    pub(super) fn has_relay(&self, now: Now) -> bool {
        let mut nodes = std::iter::once(self.me()).chain(self.replica.others());
        nodes.any(|id| self.is_visible(now, &id) && !self.is_hidden(&id))
    }

    /// Whether a request can reach a member. Two hidden hosts gossip on their direct path, but call through a relay.
    pub(super) fn can_call(&self, now: Now, id: &NodeId) -> bool {
        *id == self.me() || self.is_visible(now, id) && self.has_relay(now)
    }

    pub(super) fn profile_of(&self, id: &NodeId) -> NodeProfile {
        let bytes: Option<&Vec<u8>> = self.replica.content(&NodeProfile::key(*id));
        bytes.and_then(|bytes| extensions::read(bytes)).unwrap_or_default()
    }

    /// Whether a member is to have no seat.
    pub(super) fn abstains(&self, id: &NodeId) -> bool {
        self.profile_of(id).intermittent
    }

    /// The members that a recovery removes: the silent ones. The silence of an intermittent host says nothing, so it
    /// stays if there are others.
    pub(super) fn lost_members(&self, now: Now) -> BTreeSet<NodeId> {
        let silent: BTreeSet<NodeId> = self.replica.members().filter(|id| !self.is_visible(now, id)).into_set();
        let steady: BTreeSet<NodeId> = silent.iter().copied().filter(|id| !self.profile_of(id).intermittent).into_set();
        if steady.is_empty() { silent } else { steady }
    }

    /// Fails if the last write to disk has failed.
    pub(super) fn check_disk(&self) -> Result<(), String> {
        match self.store_failed {
            true => Err("this host cannot write its state right now".into()),
            false => Ok(()),
        }
    }

    /// Fails if this node may not answer a request now.
    pub(super) fn check_request(&self, peer: NodeId, request: &RpcRequest) -> Result<(), String> {
        if !self.replica.is_member(&peer) || self.removed_by().is_some() {
            return Err("this host is not a member of the cluster".into());
        }
        match request {
            // The starts of hidden hosts find each other through relays.
            RpcRequest::Start(_) | RpcRequest::Park { .. } | RpcRequest::Through { .. } => Ok(()),
            _ if !self.takes_part => Err("this host is starting".into()),
            _ if request.is_without_entries() => Ok(()),
            _ => self.check_disk(),
        }
    }

    pub(super) fn contact(&self, id: &NodeId) -> Option<([u8; 32], SocketAddr)> {
        Some((self.replica.x25519_key_of(id)?, self.control_of(id)?))
    }

    /// Returns a node's control address. While the node's entry is missing, the address comes from the
    /// failure detector, so that this node can ask there for the entry.
    pub(super) fn control_of(&self, id: &NodeId) -> Option<SocketAddr> {
        let said = self.replica.node(id).map(|node| node.control);
        said.or_else(|| self.membership.up().find(|peer| peer.id == *id).map(|peer| peer.control))
    }

    /// Starts an RPC. Returns `false` if the peer is unknown, too many are outstanding, or this node may not send it
    /// now.
    pub(super) fn call(&mut self, to: NodeId, call: CallPurpose, request: RpcRequest) -> bool {
        let Some((exchange, at)) = self.contact(&to) else { return false };
        let of_claim = matches!(call, CallPurpose::Starts | CallPurpose::Admission);
        if self.removed_by().is_some() || !(of_claim || self.takes_part) {
            return false;
        }
        // A sync that began earlier would send entries that are not on the disk.
        if self.store_failed && !request.is_without_entries() {
            return false;
        }
        let must = of_claim || matches!(call, CallPurpose::Voter { .. } | CallPurpose::Ranges);
        if self.calls.len() >= MAX_PENDING_RPCS && !must {
            return false;
        }
        self.call_at(to, exchange, at, call, request);
        true
    }

    pub(super) fn call_at(
        &mut self,
        to: NodeId,
        exchange: [u8; 32],
        at: SocketAddr,
        call: CallPurpose,
        request: RpcRequest,
    ) {
        self.last_call += 1;
        let id = CallId(self.last_call);
        self.calls.insert(id, (to, call));
        self.outputs.push_back(ClusterOutput::Call { id, to, exchange, at, request });
    }

    /// Begins or continues an anti-entropy sync.
    pub(super) fn sync(&mut self, to: NodeId, at: SyncProgress) {
        let request = self.replica.begin_sync(at.resume_after);
        self.call(to, CallPurpose::Digests(at), request);
    }

    /// Asks a public member for its entry at the address that SWIM has heard, if the known entry has another. A hidden
    /// host that has missed the move gets no sync, and a direct neighbour's indirect probes keep the member up.
    pub(super) fn sync_with_moved_member(&mut self) {
        if !self.is_hidden(&self.me()) || self.removed_by().is_some() || self.calls.len() >= MAX_PENDING_RPCS {
            return;
        }

        let moved = self.membership.up().find(|peer| {
            !self.is_hidden(&peer.id) && self.replica.node(&peer.id).is_some_and(|node| node.control != peer.control)
        });
        let Some(peer) = moved.copied() else { return };
        if let Some(exchange) = self.replica.x25519_key_of(&peer.id) {
            let request = RpcRequest::Exchange { entries: Vec::new(), want: vec![EntryKey::Node(peer.id)] };
            self.call_at(peer.id, exchange, peer.control, CallPurpose::Join, request);
        }
    }

    pub(super) fn send(&mut self, to: SocketAddr, packet: &GossipPacket) {
        let bytes = self.seal(packet);
        self.outputs.extend(bytes.map(|bytes| ClusterOutput::Datagram { to, bytes }));
    }

    /// Sends a packet to the control address in a member's description, if that has arrived.
    pub(super) fn send_to_member(&mut self, to: &NodeId, packet: &GossipPacket) {
        if let Some(node) = self.replica.node(to) {
            self.send(node.control, packet);
        }
    }

    /// Like [`ClusterContext::send`], but to the data port.
    pub(super) fn send_by_data_port(&mut self, vtep: IpAddr, packet: &GossipPacket) {
        let bytes = self.seal(packet);
        self.outputs.extend(bytes.map(|bytes| ClusterOutput::Probe { vtep, bytes }));
    }

    pub(super) fn send_tagged(&mut self, vtep: IpAddr, packet: &GossipPacket) {
        let bytes = self.seal(packet);
        self.outputs.extend(bytes.map(|bytes| ClusterOutput::TaggedProbe { vtep, bytes }));
    }

    fn seal(&mut self, packet: &GossipPacket) -> Option<Vec<u8>> {
        if self.removed_by().is_some() || !self.takes_part {
            return None;
        }
        self.sealer.seal(&self.keys.ring, &packet.encode())
    }

    /// Samples up to `count` nodes without replacement.
    pub(super) fn choose(&mut self, mut all: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        let mut chosen = Vec::new();
        while !all.is_empty() && chosen.len() < count {
            let i = (self.rng.next_u64() % all.len() as u64) as usize;
            chosen.push(all.swap_remove(i));
        }
        chosen
    }

    /// Adds ±25 % of jitter, so that nodes do not act in lockstep.
    pub(super) fn jittered(&mut self, interval: Duration) -> Duration {
        interval.mul_f64(0.75 + (self.rng.next_u32() as f64 / f64::from(u32::MAX)) / 2.0)
    }

    pub(super) fn secret(&mut self) -> ClusterSecret {
        ClusterSecret(random_bytes(&mut self.rng))
    }
}

pub(super) fn random_bytes(rng: &mut ChaCha8Rng) -> [u8; 32] {
    let mut bytes = [0; 32];
    rng.fill_bytes(&mut bytes);
    bytes
}
