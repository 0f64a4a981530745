//! Clone detection. A copied data directory, as in a VM image or snapshot, makes several hosts start as the same node,
//! and all would allocate the same addresses.
//!
//! Each start of a daemon has a random number. Before a start takes part in the cluster, it asks
//! some members which other starts of its node they know, and asks those directly:
//!
//! | the other start | this start |
//! | --- | --- |
//! | does not answer | goes on as the node |
//! | is settled, or has the lower number | becomes a node of its own |
//! | has the higher number | goes on; the other becomes a node of its own |
//!
//! If no member answers, this start goes on if the machine-id is the one of the start before. Otherwise the directory
//! may have been copied to another host, and this start keeps asking.
//!
//! Two settled starts find each other when a partition heals. From then on, both refuse to allocate
//! until one of the two daemons is restarted.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::hidden::is_hidden;

use super::measure::rtt::PeerTimeout;
use super::starts::{MAX_STARTS_PER_NODE, RecentStarts};
use super::{CallPurpose, ClusterContext, ClusterOutput};
use crate::cluster::entry::{ClusterSecret, EntryKey, NodeBody, NodeId};
use crate::cluster::rpc::{DaemonStart, RpcRequest, RpcResponse};
use crate::cluster::secret::identity::NodeIdentity;
use crate::compact::OrderBy;

/// How many members are asked in parallel. All clones ask the same ones, and so find each other.
const CLONE_CHECK_FAN_OUT: usize = 16;
/// How long to wait for the other answers, once a member has answered. A call through a relay takes seven round trips.
const CLONE_CHECK_TIMEOUT: PeerTimeout =
    PeerTimeout { floor: Duration::from_secs(1), rtos: 5, ceiling: Duration::from_secs(10) };
/// The time between failed attempts, and between two requests to another start.
const CLONE_CHECK_RETRY_INTERVAL: PeerTimeout =
    PeerTimeout { floor: Duration::from_secs(2), rtos: 5, ceiling: Duration::from_secs(10) };
/// The handshakes of TCP and Noise, and the request.
const ROUND_TRIPS_PER_DIRECT_CALL: u32 = 3;

/// Detects other hosts that run as this node. Call [`CloneDetector::decide`] after each request about starts, and after
/// each response.
#[derive(Debug, Default)]
pub(super) struct CloneDetector {
    clone_status: CloneStatus,
    /// A silent start whose entry this host overwrote. If the start writes again, it is up.
    replaced: Option<u64>,
    /// Starts of other nodes.
    starts: RecentStarts,
}

#[derive(Debug, Default)]
enum CloneStatus {
    /// No second start of this node is known.
    #[default]
    Sole,
    /// This host asks for other starts.
    Asking(CloneCheck),
    /// Another start goes on as the node.
    Copy(CloneAdmission),
    /// Another settled start is up at an address.
    Doubled {
        other: SocketAddr,
        next: Now,
        /// Whether a new start has met this one since the other's last answer. It becomes a node of its own.
        has_met_new_start: bool,
    },
}

#[derive(Debug, Default)]
struct CloneCheck {
    same_machine: bool,
    began: Now,
    /// Whether a member has answered, or the user has said that none need to.
    heard: bool,
    /// Addresses where this host has asked for other starts.
    checked: BTreeSet<SocketAddr>,
    /// When it has asked at the latest of them.
    last_asked: Now,
    /// When to stop waiting for outstanding responses, or to retry.
    next: Now,
    /// Whether no member has answered and the machine-id has changed.
    stuck: bool,
}

#[derive(Debug)]
struct CloneAdmission {
    other: SocketAddr,
    /// The secret seed of the new node.
    seed: ClusterSecret,
    /// How many members were asked to admit the new node; selects the next one, round robin.
    asked: usize,
    next: Now,
    /// Why the last member has refused.
    refusal: Option<String>,
}

impl CloneDetector {
    pub(super) fn is_detecting_clones(&self) -> bool {
        match &self.clone_status {
            CloneStatus::Asking(asking) => !asking.stuck,
            CloneStatus::Copy(copy) => copy.refusal.is_none(),
            _ => false,
        }
    }

    /// Whether this host may be a copy, and no member answers that could tell.
    pub(super) fn is_stuck(&self) -> bool {
        matches!(self.clone_status, CloneStatus::Asking(CloneCheck { stuck: true, .. }))
    }

    /// Lets a host that is stuck go on as the node at the next tick.
    pub(super) fn stop_asking(&mut self, now: Now) {
        if let CloneStatus::Asking(asking) = &mut self.clone_status {
            asking.heard = true;
            asking.stuck = false;
            asking.next = now;
        }
    }

    /// Fails unless this host is known to be the only one that runs as its node. A copied data directory, as in a VM
    /// image, makes two hosts start as the same node, and both would allocate the same addresses. The error says why,
    /// and what the user can do.
    pub(super) fn check_not_cloned(&self, local: &ClusterContext) -> Result<(), String> {
        let name = &local.own.name;
        match &self.clone_status {
            CloneStatus::Sole => Ok(()),

            // This host is still asking the members whether there is a copy. It is stuck if none has answered and the
            // machine-id has changed.
            CloneStatus::Asking(CloneCheck { stuck: true, .. }) => Err(format!(
                "the data directory of host {name} may be a copy, because its machine-id changed and no other host is \
                 reachable: start another host, or run `vxmesh cluster recover` if the original machine and all other \
                 always-on hosts are permanently lost"
            )),
            CloneStatus::Asking(_) => Err("this host is still checking that no other host uses a copy of its data \
                directory: try again in a moment"
                .to_owned()),

            // Another host with the same data directory keeps the node, so this one must join as a new node.
            CloneStatus::Copy(CloneAdmission { other, refusal, .. }) => Err(format!(
                "this host's data directory was copied from the host at {}, and this host has not yet rejoined as a \
                 separate member: {}",
                other.ip(),
                refusal.as_deref().unwrap_or("try again in a moment")
            )),
            // Both hosts are already running as the node, and neither gives way by itself.
            CloneStatus::Doubled { other, .. } => Err(format!(
                "the host at {} is also running as {name}, with a copy of the same data directory, so neither host can \
                 allocate addresses: restart either daemon, and it will become a separate member with no containers",
                other.ip()
            )),
        }
    }

    /// Begins to find out whether another host runs as this node.
    pub(super) fn ask_for_starts(&mut self, local: &mut ClusterContext, now: Now, same_machine: bool) {
        // Only a host that is stuck asks a second time.
        let stuck = matches!(self.clone_status, CloneStatus::Asking(_));
        let next = now + local.timeout_for_all(CLONE_CHECK_TIMEOUT);
        let asking = CloneCheck { same_machine, stuck, began: now, last_asked: now, next, ..CloneCheck::default() };
        self.clone_status = CloneStatus::Asking(asking);
        announce_start(local);

        // The host that has last written the node's entry may be up.
        if let Some(address) = local.replica.node(&local.me()).map(|node| node.control) {
            self.look_for_other(local, now, address);
        }
    }

    /// Asks for another start of this node at an address.
    fn look_for_other(&mut self, local: &mut ClusterContext, now: Now, at: SocketAddr) {
        if at == local.own.control {
            return;
        }
        if let CloneStatus::Asking(asking) = &mut self.clone_status {
            asking.next = asking.next.max(now + CLONE_CHECK_TIMEOUT.floor);
            if !asking.checked.insert(at) {
                return;
            }
            asking.last_asked = now;
        }
        let exchange = local.replica.identity().x25519_public();
        let request = RpcRequest::Start(own_start(local));
        local.call_at(local.me(), exchange, at, CallPurpose::Other { at }, request);
    }

    /// Handles the response to one of the detector's calls.
    pub(super) fn answered(
        &mut self,
        local: &mut ClusterContext,
        now: Now,
        peer: NodeId,
        call: CallPurpose,
        response: Option<RpcResponse>,
    ) {
        match (call, response) {
            (CallPurpose::Starts, response) => self.starts_answered(local, now, peer, response),
            (CallPurpose::Admission, response) => self.admission_answered(local, now, response),
            (CallPurpose::Other { at }, Some(RpcResponse::Starts(starts))) if !starts.is_empty() => {
                self.meet_other(local, now, DaemonStart { control: at, ..starts[0] });
            }
            (CallPurpose::Other { at }, _) => self.on_other_silent(local, at),
            _ => {}
        }
    }

    /// Handles an address at which no start of this node answers.
    fn on_other_silent(&mut self, local: &mut ClusterContext, at: SocketAddr) {
        match self.clone_status {
            CloneStatus::Sole => self.describe_again(local, at),
            // The clone has restarted. Silence alone could be a partition, and no entry tells of a hidden clone, which
            // has another address as a new node.
            CloneStatus::Doubled { other, has_met_new_start: true, .. } if other == at => self.become_sole_again(local),
            _ => {}
        }
    }

    /// Goes on as the node, whose entry may still describe the clone.
    fn become_sole_again(&mut self, local: &mut ClusterContext) {
        self.clone_status = CloneStatus::Sole;
        local.describe(local.own.clone());
    }

    /// Handles a member's answer to the question which other starts of this node it knows. A start is one run of a
    /// daemon, and is settled once it takes part in the cluster. Another start may be a clone, a host with a copy of
    /// this data directory. So this calls each one, and extends the clone check so that they have time to answer.
    fn starts_answered(&mut self, local: &mut ClusterContext, now: Now, member: NodeId, response: Option<RpcResponse>) {
        let others = match response {
            Some(RpcResponse::Starts(others)) => others,
            // This node was removed from the cluster, and the entries are the proof.
            Some(RpcResponse::Removed(entries)) => {
                local.replica.accept(local.me(), entries);
                Vec::new()
            }
            _ => return,
        };
        // Bound the calls by the longest honest answer: the starts that a member remembers, and the one that the node's
        // entry names.
        for other in others.iter().take(MAX_STARTS_PER_NODE + 1) {
            self.look_for_other(local, now, other.control);
        }

        let CloneStatus::Asking(asking) = &mut self.clone_status else { return };
        asking.heard = true;

        // The timeout below needs a round-trip time, and no datagram has been timed yet, so estimate it from this call.
        // A call to a hidden member says little: it may have waited at the relay.
        if !local.is_hidden(&member) {
            local.record_round_trip(now, member, now.saturating_sub(asking.began) / ROUND_TRIPS_PER_DIRECT_CALL);
        }

        // After a mere restart, members know only the start that this disk names. Any other settled start is probably a
        // running clone, whose latency may be far higher than this host's, so wait for as long as is allowed.
        let last_start = local.replica.node(&local.me()).map(|node| node.start);
        let timeout = match others.iter().any(|other| other.settled && Some(other.number) != last_start) {
            true => CLONE_CHECK_TIMEOUT.ceiling,
            false => local.timeout_for_all(CLONE_CHECK_TIMEOUT),
        };
        asking.next = asking.next.max(asking.last_asked + timeout);
    }

    /// Answers [`RpcRequest::Start`] from a member, or from another start of this node.
    pub(super) fn starts_of(
        &mut self,
        local: &mut ClusterContext,
        now: Now,
        peer: NodeId,
        started: DaemonStart,
    ) -> Vec<DaemonStart> {
        if peer == local.me() {
            let own = own_start(local);
            if started.control != own.control {
                self.meet_other(local, now, started);
            }
            return vec![own];
        }
        let mut others = self.starts.record(now, peer, started);
        if let Some(node) = local.replica.node(&peer)
            && node.control != started.control
            && others.iter().all(|other| other.control != node.control)
        {
            others.push(DaemonStart { number: node.start, control: node.control, settled: true });
        }
        others
    }

    /// Decides what this daemon does when it meets `other`, a clone that runs as the same node.
    ///
    /// Each start of a daemon draws a random number, asks the members for clones, and is then settled: it takes part in
    /// the cluster. A start that is still asking yields to a settled one or to a lower number, and asks to join as a
    /// new node. Of two settled starts, neither yields, and both are `Doubled`.
    fn meet_other(&mut self, local: &mut ClusterContext, now: Now, other: DaemonStart) {
        let own = own_start(local);
        match &mut self.clone_status {
            CloneStatus::Asking(_) if other.settled || other.number < own.number => {
                let other = other.control;
                let seed = local.secret();
                let copy = CloneAdmission { other, seed, asked: 0, next: now, refusal: None };
                self.clone_status = CloneStatus::Copy(copy);
                self.ask_for_admission(local, now);
            }
            CloneStatus::Sole => {
                if other.settled {
                    // `next: now` makes this daemon call the clone at once, so that it learns of the conflict too.
                    self.clone_status =
                        CloneStatus::Doubled { other: other.control, next: now, has_met_new_start: false };
                }
                local.outputs.push_back(ClusterOutput::Copied { at: other.control });
            }
            CloneStatus::Doubled { other: known, has_met_new_start, .. } => {
                // An unsettled start may be the clone after a restart, which will yield and so end the conflict.
                *has_met_new_start = !other.settled;
                // A hidden clone has another port after each start.
                if other.settled {
                    *known = other.control;
                }
            }
            // The other start must yield, or this one has done so already.
            CloneStatus::Asking(_) | CloneStatus::Copy(_) => {}
        }
    }

    /// Ends the check if it is safe to go on as the node. Returns whether it has just ended.
    pub(super) fn decide(&mut self, local: &mut ClusterContext, now: Now) -> bool {
        let CloneStatus::Asking(asking) = &mut self.clone_status else { return false };
        if has_pending_requests(local) && !(asking.heard && now >= asking.next) {
            return false;
        }
        if asking.heard || asking.same_machine || local.replica.members().count() < 2 {
            self.clone_status = CloneStatus::Sole;
            local.takes_part = true;
            return true;
        }
        asking.stuck = true;
        asking.next = now + local.timeout_for_all(CLONE_CHECK_RETRY_INTERVAL);
        false
    }

    fn ask_for_admission(&mut self, local: &mut ClusterContext, now: Now) {
        let CloneStatus::Copy(copy) = &mut self.clone_status else { return };
        copy.next = now + local.timeout_for_all(CLONE_CHECK_RETRY_INTERVAL);
        copy.asked += 1;
        let nth = copy.asked - 1;
        let identity = NodeIdentity::from_seed(&copy.seed.0);
        let mut node = local.own.clone();
        if is_hidden(&local.me(), node.vtep) {
            node = node.hidden(&identity.id(), local.own.vtep);
        }
        let request = RpcRequest::to_join(&identity, &node);
        let members = whom_to_ask(local);
        if let Some(to) = members.get(nth % members.len().max(1)) {
            local.call(*to, CallPurpose::Admission, request);
        }
    }

    /// Handles a member's answer to the request to admit this host as a new node.
    fn admission_answered(&mut self, local: &mut ClusterContext, now: Now, response: Option<RpcResponse>) {
        let CloneStatus::Copy(copy) = &mut self.clone_status else { return };
        match response {
            Some(RpcResponse::Entries(entries)) => {
                let seed = copy.seed.clone();
                let other = copy.other;
                local.outputs.push_back(ClusterOutput::Renamed { seed, entries, other });
            }
            Some(RpcResponse::Refused(why)) => copy.refusal = Some(why),
            _ => copy.next = now + CLONE_CHECK_RETRY_INTERVAL.floor / 10,
        }
    }

    /// Retries. Call this at [`CloneDetector::due`].
    pub(super) fn retry(&mut self, local: &mut ClusterContext, now: Now) {
        match &mut self.clone_status {
            CloneStatus::Asking(CloneCheck { heard: false, .. }) if !has_pending_requests(local) => {
                self.ask_for_starts(local, now, false);
            }
            CloneStatus::Copy(_) => self.ask_for_admission(local, now),
            CloneStatus::Doubled { other, next, .. } => {
                *next = now + local.timeout_for_all(CLONE_CHECK_RETRY_INTERVAL);
                let other = *other;
                self.look_for_other(local, now, other);
                // Members remember both starts, and tell the daemon that restarts.
                announce_start(local);
            }
            CloneStatus::Asking(_) | CloneStatus::Sole => {}
        }
    }

    pub(super) fn due(&self, local: &ClusterContext) -> Option<Now> {
        match &self.clone_status {
            CloneStatus::Sole => None,
            CloneStatus::Asking(asking) if !asking.heard && has_pending_requests(local) => None,
            CloneStatus::Asking(asking) => Some(asking.next),
            CloneStatus::Copy(CloneAdmission { next, .. }) | CloneStatus::Doubled { next, .. } => Some(*next),
        }
    }

    /// Notices when another start writes this node's entry, or has become a node of its own.
    pub(super) fn entries_changed(&mut self, local: &mut ClusterContext, now: Now, changed: &BTreeSet<EntryKey>) {
        let has_node_changed = changed.iter().any(|key| matches!(key, EntryKey::Node(_)));
        match self.clone_status {
            CloneStatus::Doubled { other, .. } if has_node_changed => {
                // If another member has the clone's address, the clone has become a node of its own.
                let replica = &local.replica;
                if replica.others().any(|id| replica.node(&id).is_some_and(|node| node.control == other)) {
                    self.become_sole_again(local);
                }
            }
            CloneStatus::Sole if changed.contains(&EntryKey::Node(local.me())) => self.on_own_entry_changed(local, now),
            _ => {}
        }
    }

    /// Reacts if this node's entry now describes another start than this one.
    fn on_own_entry_changed(&mut self, local: &mut ClusterContext, now: Now) {
        let Some(&NodeBody { start, control, .. }) = local.replica.node(&local.me()) else { return };
        if start == local.own.start {
            return;
        }

        if control == local.own.control {
            // An earlier start at this host's own address.
            local.describe(local.own.clone());
        } else if self.replaced == Some(start) {
            // That start did not answer, but it has written again, so it is up.
            self.meet_other(local, now, DaemonStart { number: start, control, settled: true });
        } else if local.takes_part {
            // Before that, `ask_for_starts` calls the address.
            self.look_for_other(local, now, control);
        }
    }

    /// Overwrites this node's entry if it names `at`, where no start answers.
    fn describe_again(&mut self, local: &mut ClusterContext, at: SocketAddr) {
        let node = local.replica.node(&local.me());
        if let Some(node) = node.filter(|node| node.control == at) {
            self.replaced = Some(node.start);
            local.describe(local.own.clone());
        }
    }
}

fn own_start(local: &ClusterContext) -> DaemonStart {
    let NodeBody { start, control, .. } = local.own;
    DaemonStart { number: start, control, settled: local.takes_part }
}

/// The members to ask. Ids that follow this host's come first.
fn whom_to_ask(local: &ClusterContext) -> Vec<NodeId> {
    let me = local.me();
    let mut others: Vec<NodeId> = local.replica.others().collect();
    let first = others.partition_point(|id| *id < me);
    others.rotate_left(first);
    // Hidden hosts are often off, and answer only through the others.
    others.order_by_key(|id| local.replica.node(id).is_some_and(|node| is_hidden(id, node.vtep)));
    others.truncate(CLONE_CHECK_FAN_OUT);
    others
}

/// Announces this start to some members, and asks for other starts of this node.
fn announce_start(local: &mut ClusterContext) {
    let request = RpcRequest::Start(own_start(local));
    for to in whom_to_ask(local) {
        local.call(to, CallPurpose::Starts, request.clone());
    }
}

/// Whether requests for other starts are outstanding.
fn has_pending_requests(local: &ClusterContext) -> bool {
    local.calls.values().any(|(_, call)| matches!(call, CallPurpose::Starts | CallPurpose::Other { .. }))
}
