//! One node's cluster state machine, without I/O (sans-I/O). Datagrams, requests and time go in; datagrams, RPCs and
//! changed keys come out.
//!
//! # Contract
//!
//! * After each call that changes the state, drain [`ClusterState::output`], and ask [`ClusterState::due`] again.
//! * Store the entries of [`ClusterState::take_changes`] before a call, a response or the result of a removal leaves
//!   the host.
//! * Pass the end of every [`ClusterOutput::Call`] to [`ClusterState::answered`], also a failure. Calls have no timer
//!   here.
//! * Allocate only while [`ClusterState::check_not_cloned`] succeeds.
//! * Datagrams, requests and responses may come at any time and in any order. Bad ones are refused, and cause no
//!   panic.
//! * With the same seeds, the same calls have the same outputs in the same order.
//!
//! # Files
//!
//! A file uses only files below it.
//!
//! | file | contents |
//! | --- | --- |
//! | `converged` | a start without a join, for large simulations |
//! | `run` | the start, datagrams, responses and timers |
//! | `answer` | the server side of RPCs |
//! | `other_clusters` | finds other clusters with the same token |
//! | `history` | forgets old decisions, and the nodes that they have removed |
//! | `rebalance` | transfers free addresses before anybody asks |
//! | `spare_ranges` | gives each member some VNIs and subnets |
//! | `handover` | transfers the ranges of this node before it leaves |
//! | `decisions` | Paxos decisions: removals, and changes of voters |
//! | `key_rotation` | rotation of keys, and the join token |
//! | `own` | entries that this node writes: itself, networks, virtual IPs, ranges |
//! | `underlay_profile` | what members say of their links, and whether frames to them are sealed or tagged |
//! | `profile` | what members say of themselves: intermittent, or behind forwarded ports |
//! | `extensions` | typed extensions |
//! | `demand_sync` | anti-entropy for a command that waits for it |
//! | `changes` | reactions to changed entries; rollback |
//! | `members` | new, lost and removed members |
//! | `absent` | endpoints of nodes that do not answer |
//! | `sync` | gossip and anti-entropy |
//! | `addresses` | VTEP address conflicts, and the state of the data paths |
//! | `endpoints` | the endpoints of one node, or of one network |
//! | `hidden_hosts` | which members are behind NAT, and their relays |
//! | `level` | the lowest release among the members, and the members that are too old |
//! | `mod` | the state, [`ClusterState`] |
//!
//! The parts below do not know [`ClusterState`]. A part may write entries; the state machine then reacts to the
//! changes.
//!
//! | file | state | contents |
//! | --- | --- | --- |
//! | `proposal`, `vote` | `PaxosProposer` | the Paxos proposer and acceptor |
//! | `seats` | `VoterSeats` | who may become a voter |
//! | `reclaim` | `RangeReclaim` | reclaims the ranges of removed nodes |
//! | `clone_detection`, `starts` | `CloneDetector` | clone detection: hosts with copies of one data directory |
//! | `disk_reports` | `DiskReports` | what a node tells while its entries wait for the disk |
//! | `measure` | `PathProbes`, `SyncWatch` | whether a path is closed, slow, lossy or low in MTU, and syncs fail |
//! | `tombstones` | `TombstoneCollector` | when lists of keys replace tombstones |
//! | `sightings` | `ClusterSightings` | the hosts of other clusters that this node has met |
//! | `upkeep` | | transfers of ranges, and what deleted networks and services free |
//! | `local` | `ClusterContext` | what the parts work with: entries, liveness, calls, outputs, random numbers |
//! | `idle` | `IdlePaths` | paths without frames, on which probes are shorter or back off |
//! | `keys` | `KeyRingState` | the keys that seal datagrams |
//! | `io`, `packet` | | the start, outputs, and the contents of datagrams |

mod absent;
mod addresses;
mod answer;
mod changes;
mod clone_detection;
mod converged;
mod decisions;
mod demand_sync;
mod disk_reports;
mod endpoints;
mod extensions;
mod handover;
mod hidden_hosts;
mod history;
mod idle;
mod io;
mod key_rotation;
mod keys;
mod level;
mod local;
mod measure;
mod members;
mod other_clusters;
mod own;
mod packet;
mod profile;
mod proposal;
mod rebalance;
mod reclaim;
mod run;
mod seats;
mod sightings;
mod spare_ranges;
mod starts;
mod sync;
#[cfg(test)]
mod tests;
mod tombstones;
mod underlay_profile;
mod upkeep;
mod vote;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::collections::work;

use self::clone_detection::CloneDetector;
pub use self::demand_sync::{DemandSync, DemandSyncStep};
use self::disk_reports::DiskReports;
pub use self::io::{CallId, ClusterOutput, ClusterStart, IdentityOrigin, RemovalAdvice};
use self::io::{CallPurpose, SyncProgress, UnansweredSeeks};
use self::local::{ClusterContext, random_bytes};
pub use self::measure::loss::PathLoss;
pub use self::measure::path_check::{DataPathState, ProbeDirection};
use self::measure::probes::PathProbes;
pub use self::measure::queueing::RaisedRtt;
pub use self::measure::rtt::SLOW_ROUND_TRIP;
pub use self::measure::sync_watch::SyncFailure;
use self::measure::sync_watch::SyncWatch;
pub use self::packet::{DiskReport, GossipPacket, ReportedBackend};
use self::proposal::PaxosProposer;
use self::reclaim::RangeReclaim;
use self::seats::VoterSeats;
use self::sightings::ClusterSightings;
use self::tombstones::TombstoneCollector;
use super::entry::{EndpointBody, EntryKey, IpamResource, NodeBody, NodeId};
use super::owned::OwnedRanges;
use super::replica::Replica;
use super::secret::envelope::{EnvelopeOpener, EnvelopeSealer};
use crate::tables::{Id, NetworkBody};

/// The time between two calls of [`ClusterState::mix_entropy`].
const ENTROPY_MIX_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterCounters {
    pub datagrams: u64,
    /// Refused datagrams, by reason.
    pub refused: BTreeMap<&'static str, u64>,
    pub syncs: u64,
    pub failed_syncs: u64,
}

/// One node's part of the cluster.
pub struct ClusterState {
    local: ClusterContext,
    clone_detector: CloneDetector,
    proposer: PaxosProposer,
    seats: VoterSeats,
    reclaim: RangeReclaim,
    /// Whether members or ranges have changed since the last [`ClusterState::rebalance`].
    may_be_unbalanced: bool,
    next_history_review: Now,
    /// A floor of the history that all members have allowed, and since when.
    allowed_floor: Option<(u64, Now)>,
    probes: PathProbes,
    sync_watch: SyncWatch,
    disk_reports: DiskReports,
    tombstones: TombstoneCollector,
    opener: EnvelopeOpener,
    /// When to mix random bytes into the choices and nonces again.
    next_entropy_mix: Now,
    pub(crate) last_gossip: Now,
    next_gossip: Now,
    next_sync: Now,
    /// When this node has last begun a periodic sync.
    last_sync: Now,
    /// When this node may next call a lost member over a connection.
    next_seek: Now,
    unanswered_seeks: BTreeMap<NodeId, UnansweredSeeks>,
    /// Nodes to sync with before any random one.
    sync_soon: VecDeque<NodeId>,
    /// The sender of the latest datagram.
    last_heard: Option<NodeId>,
    /// Whether the next sync is with `last_heard`: after a start, and after a failed sync.
    needs_live_peer: bool,
    /// The member from which a sync is bringing many entries, and until when that counts without more of them.
    catching_up: Option<(NodeId, Now)>,
    /// Members whose entries differed from this node's in the last sync, and when.
    differing: BTreeMap<NodeId, Now>,
    /// When [`ClusterState::is_silent`] may next change with time alone.
    next_silence: Option<Now>,
    /// When members that have not answered since the start begin to be doubted. `None` afterwards.
    first_answer_deadline: Option<Now>,
    /// Members that have answered a call after the start, before they were up.
    early_responders: BTreeSet<NodeId>,
    /// Changed keys that [`ClusterState::take_changes`] has not returned yet.
    changes: BTreeSet<EntryKey>,
    /// Addresses that are kept for endpoints to come, with their networks, and until when.
    reserved: BTreeMap<(Id, IpAddr), Now>,
    counters: ClusterCounters,
    /// Members that said in their last answer that this node was removed.
    disowners: BTreeSet<NodeId>,
    /// Members that have answered a probe over TCP, after no datagram had come in time.
    tcp_fallbacks: BTreeSet<NodeId>,
    /// This node waits for its configured cluster.
    waiting: bool,
    sightings: ClusterSightings,
}

/// Shows only the node's id.
impl std::fmt::Debug for ClusterState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterState").field("me", &self.me()).finish_non_exhaustive()
    }
}

impl ClusterState {
    pub fn me(&self) -> NodeId {
        self.local.me()
    }

    /// This host's [`NodeBody`], as the running daemon describes it.
    pub fn own(&self) -> &NodeBody {
        &self.local.own
    }

    /// All entries that this node knows.
    pub fn replica(&self) -> &Replica {
        &self.local.replica
    }

    pub fn counters(&self) -> &ClusterCounters {
        &self.counters
    }

    /// Whether new entries are withheld: see [`ClusterState::set_store_failed`].
    pub fn store_failed(&self) -> bool {
        self.local.store_failed
    }

    /// Sets whether the disk refuses entries. The node then sends no new entries, because it would not know
    /// them after a restart, but still answers probes.
    pub fn set_store_failed(&mut self, store_failed: bool) {
        self.local.store_failed = store_failed;
    }

    /// Begins or ends the wait for the configured cluster: see [`bootstrap`](super::bootstrap). A waiting node admits
    /// no members. A new [`ClusterState`] does not wait.
    pub fn set_waiting(&mut self, waiting: bool) {
        self.waiting = waiting;
    }

    /// Whether this node waits for its cluster.
    pub fn is_waiting(&self) -> bool {
        self.waiting
    }

    /// Whether this host will know in a moment if it may allocate.
    pub fn is_detecting_clones(&self) -> bool {
        self.clone_detector.is_detecting_clones()
    }

    /// Whether this host sends and answers datagrams. It does not while it asks for copies of its data directory.
    pub fn takes_part(&self) -> bool {
        self.local.takes_part
    }

    /// The members that only a probe over TCP has kept up since the last call.
    pub fn take_tcp_fallbacks(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.tcp_fallbacks)
    }

    /// Fails with an error message while another host may allocate as this node.
    pub fn check_not_cloned(&self) -> Result<(), String> {
        self.clone_detector.check_not_cloned(&self.local)
    }

    /// Reseeds the RNG and starts a new nonce sequence, which must differ between clones.
    pub fn reseed(&mut self, seed: [u8; 32], session: [u8; 16]) {
        self.local.rng = ChaCha8Rng::from_seed(seed);
        self.local.sealer = EnvelopeSealer::new(self.me(), session);
    }

    /// Whether to call [`ClusterState::mix_entropy`] before anything else.
    pub fn wants_random(&self, now: Now) -> bool {
        now >= self.next_entropy_mix
    }

    /// Mixes fresh entropy into the RNG and the nonce counter. A VM that is cloned while it runs would otherwise reuse
    /// the original's nonces under the same key.
    pub fn mix_entropy(&mut self, now: Now, random: [u8; 32]) {
        let mut seed = random_bytes(&mut self.local.rng);
        for (byte, random) in seed.iter_mut().zip(random) {
            *byte ^= random;
        }
        self.local.rng = ChaCha8Rng::from_seed(seed);
        self.local.sealer.skip(self.local.rng.next_u64());
        self.next_entropy_mix = now + ENTROPY_MIX_INTERVAL;
    }

    pub fn networks(&self) -> impl Iterator<Item = &NetworkBody> {
        self.local.replica.networks()
    }

    /// All endpoints: the node that holds them, their network, their id.
    pub fn endpoints(&self) -> impl Iterator<Item = (NodeId, Id, Id, &EndpointBody)> {
        self.local.replica.endpoints().inspect(|_| work::count(1))
    }

    /// The members' ranges of a resource.
    pub fn owned_ranges(&self, resource: IpamResource) -> impl Iterator<Item = (NodeId, &OwnedRanges)> {
        self.local.replica.owned_ranges(resource)
    }

    /// A node's name, or the first digits of its id.
    pub fn name_of(&self, id: &NodeId) -> String {
        self.local.name_of(id)
    }

    /// Returns a member's X25519 public key and control address.
    pub fn contact(&self, id: &NodeId) -> Option<([u8; 32], SocketAddr)> {
        self.local.contact(id)
    }

    /// The voters of the next decision.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.local.voters()
    }

    /// Members that have not settled the latest removal. Until then, nobody can use the removed nodes'
    /// address ranges.
    pub fn unsettled(&self) -> Vec<NodeId> {
        self.local.replica.unsettled()
    }

    /// Whether ranges have no owner, as those of removed nodes until they are reclaimed.
    pub fn has_ownerless_ranges(&self) -> bool {
        reclaim::resources(&self.local)
            .iter()
            .any(|(resource, extent)| reclaim::has_rest(&self.local, *resource, extent))
    }

    /// The node that has removed this node from the cluster, if this node knows of the removal.
    pub fn removed_by(&self) -> Option<NodeId> {
        self.local.removed_by()
    }

    /// Whether a node answers, as far as this node knows.
    pub fn is_up(&self, id: &NodeId) -> bool {
        self.local.is_up(id)
    }

    /// The other members that answer, by id.
    pub fn up(&self) -> Vec<NodeId> {
        self.local.up()
    }

    /// Lifeguard's local health multiplier, from 0 (healthy) to 8.
    pub fn health(&self) -> u8 {
        self.local.membership.health()
    }

    /// The time until this node knows which others answer, after its start.
    pub fn until_known(&self, now: Now) -> Duration {
        self.local.until_known(now)
    }

    /// Whether to show a node's endpoints: the node is up, or has had no time to answer since the start.
    pub fn is_visible(&self, now: Now, id: &NodeId) -> bool {
        self.local.is_visible(now, id)
    }

    /// When a node went down. `None` if the node is up or was never seen.
    pub fn down_since(&self, id: &NodeId) -> Option<Now> {
        self.local.down.get(id).copied()
    }
}
