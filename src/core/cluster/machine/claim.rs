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

use super::starts::{STARTS, Starts};
use super::{Call, Local, Output};
use crate::core::Now;
use crate::core::cluster::entry::{Key, Node, NodeId, Secret};
use crate::core::cluster::rpc::{Request, Response, Started};
use crate::core::cluster::secret::identity::Identity;

/// How many members are asked in parallel. All clones ask the same ones, and so find each other.
const ASKED: usize = 16;
/// How long to wait for the other answers, once a member has answered.
const PATIENCE: Duration = Duration::from_secs(1);
/// The time between failed attempts, and between two requests to another start.
const RETRY: Duration = Duration::from_secs(2);

/// Detects other hosts that run as this node. Call [`Claim::decide`] after each request about starts, and after each
/// response.
#[derive(Debug, Default)]
pub(super) struct Claim {
    standing: Standing,
    /// A silent start whose entry this host overwrote. If the start writes again, it is up.
    replaced: Option<u64>,
    /// Starts of other nodes.
    starts: Starts,
}

#[derive(Debug, Default)]
enum Standing {
    /// No second start of this node is known.
    #[default]
    Sole,
    /// This host asks for other starts.
    Asking(Asking),
    /// Another start goes on as the node.
    Copy(Copy),
    /// Another settled start is up at an address.
    Doubled { other: SocketAddr, next: Now },
}

#[derive(Debug, Default)]
struct Asking {
    same_machine: bool,
    /// Whether a member has answered.
    heard: bool,
    /// Addresses where this host has asked for other starts.
    checked: BTreeSet<SocketAddr>,
    /// When to stop waiting for outstanding responses, or to retry.
    next: Now,
    /// Whether no member has answered and the machine-id has changed.
    stuck: bool,
}

#[derive(Debug)]
struct Copy {
    other: SocketAddr,
    /// The secret seed of the new node.
    seed: Secret,
    /// How many members were asked to admit the new node; selects the next one, round robin.
    asked: usize,
    next: Now,
    /// Why the last member has refused.
    refusal: Option<String>,
}

impl Claim {
    pub(super) fn is_deciding(&self) -> bool {
        match &self.standing {
            Standing::Asking(asking) => !asking.stuck,
            Standing::Copy(copy) => copy.refusal.is_none(),
            _ => false,
        }
    }

    pub(super) fn check_sole(&self, local: &Local) -> Result<(), String> {
        let me = &local.own.name;
        Err(match &self.standing {
            Standing::Sole => return Ok(()),
            Standing::Asking(Asking { stuck: true, .. }) => format!(
                "the data directory of node {me} may be a copy, since this machine has another machine-id than at the \
                 last start, and no other node answers: start one, or run `vxmesh cluster recover` if they are lost \
                 for good"
            ),
            Standing::Asking(_) => {
                "this host asks the others whether it is the only one with its data directory: try again in a moment"
                    .to_owned()
            }
            Standing::Copy(Copy { other, refusal, .. }) => format!(
                "this host has a copy of the data directory of the host at {}, and is not admitted as a node of its \
                 own yet: {}",
                other.ip(),
                refusal.as_deref().unwrap_or("try again in a moment")
            ),
            Standing::Doubled { other, .. } => format!(
                "the host at {} runs as node {me} too, with a copy of the data directory, so neither gives addresses: \
                 start the daemon anew on one of the two, which becomes a node of its own without containers",
                other.ip()
            ),
        })
    }

    /// Begins to find out whether another host runs as this node.
    pub(super) fn ask_for_starts(&mut self, local: &mut Local, now: Now, same_machine: bool) {
        local.takes_part = false;
        // Only a host that is stuck asks a second time.
        let stuck = matches!(self.standing, Standing::Asking(_));
        let asking = Asking { same_machine, stuck, next: now + PATIENCE, ..Asking::default() };
        self.standing = Standing::Asking(asking);
        tell_of_start(local);
        // The host that has last written the node's entry may be up.
        let last = local.replica.node(&local.me()).map(|node| node.control);
        last.into_iter().for_each(|at| self.look_for_other(local, now, at));
    }

    /// Asks for another start of this node at an address.
    fn look_for_other(&mut self, local: &mut Local, now: Now, at: SocketAddr) {
        if at == local.own.control {
            return;
        }
        if let Standing::Asking(asking) = &mut self.standing {
            asking.next = now + PATIENCE;
            if !asking.checked.insert(at) {
                return;
            }
        }
        let exchange = local.replica.identity().exchange_public();
        let request = Request::Start(own_start(local));
        local.call_at(local.me(), exchange, at, Call::Other { at }, request);
    }

    /// Handles the response to one of the detector's calls.
    pub(super) fn answered(&mut self, local: &mut Local, now: Now, call: Call, response: Option<Response>) {
        match (call, response) {
            (Call::Starts, response) => self.starts_answered(local, now, response),
            (Call::Admission, response) => self.admission_answered(local, now, response),
            (Call::Other { at }, Some(Response::Starts(starts))) if !starts.is_empty() => {
                self.meet_other(local, now, Started { control: at, ..starts[0] });
            }
            (Call::Other { at }, _) if matches!(self.standing, Standing::Sole) => {
                self.describe_again(local, at);
            }
            _ => {}
        }
    }

    /// Takes a member's answer to [`Call::Starts`].
    fn starts_answered(&mut self, local: &mut Local, now: Now, response: Option<Response>) {
        let (others, heard) = match response {
            Some(Response::Starts(others)) => (others, true),
            Some(Response::Removed(entries)) => {
                local.replica.accept(local.me(), entries);
                (Vec::new(), true)
            }
            _ => (Vec::new(), false),
        };
        // One more than a member remembers: the start that the node's entry names.
        let others = others.iter().take(STARTS + 1);
        others.for_each(|other| self.look_for_other(local, now, other.control));
        if let Standing::Asking(asking) = &mut self.standing {
            asking.heard |= heard;
        }
    }

    /// Answers [`Request::Start`] from a member, or from another start of this node.
    pub(super) fn starts_of(&mut self, local: &mut Local, now: Now, peer: NodeId, started: Started) -> Vec<Started> {
        if peer == local.me() {
            let own = own_start(local);
            if started.control != own.control {
                self.meet_other(local, now, started);
            }
            return vec![own];
        }
        let mut others = self.starts.note(now, peer, started);
        if let Some(node) = local.replica.node(&peer)
            && node.control != started.control
            && others.iter().all(|other| other.control != node.control)
        {
            others.push(Started { number: node.start, control: node.control, settled: true });
        }
        others
    }

    /// Handles the discovery of another start that is up.
    fn meet_other(&mut self, local: &mut Local, now: Now, other: Started) {
        let own = own_start(local);
        match &mut self.standing {
            Standing::Asking(_) if other.settled || other.number < own.number => {
                let (other, seed) = (other.control, local.secret());
                let copy = Copy { other, seed, asked: 0, next: now, refusal: None };
                self.standing = Standing::Copy(copy);
                self.ask_for_admission(local, now);
            }
            Standing::Sole => {
                if other.settled {
                    // Tell the other start at once, too.
                    self.standing = Standing::Doubled { other: other.control, next: now };
                }
                local.outputs.push_back(Output::Copied { at: other.control });
            }
            Standing::Asking(_) | Standing::Copy(_) | Standing::Doubled { .. } => {}
        }
    }

    /// Ends the check if it is safe to go on as the node. Returns whether it has just ended.
    pub(super) fn decide(&mut self, local: &mut Local, now: Now) -> bool {
        let Standing::Asking(asking) = &mut self.standing else { return false };
        if has_questions(local) && !(asking.heard && now >= asking.next) {
            return false;
        }
        if asking.heard || asking.same_machine || local.replica.members().count() < 2 {
            self.standing = Standing::Sole;
            local.takes_part = true;
            return true;
        }
        asking.stuck = true;
        asking.next = now + RETRY;
        false
    }

    fn ask_for_admission(&mut self, local: &mut Local, now: Now) {
        let Standing::Copy(copy) = &mut self.standing else { return };
        copy.next = now + RETRY;
        copy.asked += 1;
        let nth = copy.asked - 1;
        let request = Request::to_join(&Identity::from_seed(&copy.seed.0), &local.own);
        let members = whom_to_ask(local);
        if let Some(to) = members.get(nth % members.len().max(1)) {
            local.call(*to, Call::Admission, request);
        }
    }

    /// Handles a member's answer to the request to admit this host as a new node.
    fn admission_answered(&mut self, local: &mut Local, now: Now, response: Option<Response>) {
        let Standing::Copy(copy) = &mut self.standing else { return };
        match response {
            Some(Response::Entries(entries)) => {
                let (seed, other) = (copy.seed.clone(), copy.other);
                local.outputs.push_back(Output::Renamed { seed, entries, other });
            }
            Some(Response::Refused(why)) => copy.refusal = Some(why),
            _ => copy.next = now + RETRY / 10,
        }
    }

    /// Retries. Call this at [`Claim::due`].
    pub(super) fn pursue(&mut self, local: &mut Local, now: Now) {
        match &mut self.standing {
            Standing::Asking(_) if !has_questions(local) => self.ask_for_starts(local, now, false),
            Standing::Copy(_) => self.ask_for_admission(local, now),
            Standing::Doubled { other, next } => {
                *next = now + RETRY;
                let other = *other;
                self.look_for_other(local, now, other);
                // Members remember both starts, and tell the daemon that restarts.
                tell_of_start(local);
            }
            Standing::Asking(_) | Standing::Sole => {}
        }
    }

    pub(super) fn due(&self, local: &Local) -> Option<Now> {
        match &self.standing {
            Standing::Sole => None,
            Standing::Asking(asking) => (asking.heard || !has_questions(local)).then_some(asking.next),
            Standing::Copy(Copy { next, .. }) | Standing::Doubled { next, .. } => Some(*next),
        }
    }

    /// Notices when another start writes this node's entry, or has become a node of its own.
    pub(super) fn entries_changed(&mut self, local: &mut Local, now: Now, changed: &BTreeSet<Key>) {
        let me = local.me();
        let node_changed = changed.iter().any(|key| matches!(key, Key::Node(_)));
        match self.standing {
            Standing::Doubled { other, .. } if node_changed => {
                let at = |id: &NodeId| local.replica.node(id).map(|node| node.control);
                if local.replica.others().any(|id| at(&id) == Some(other)) {
                    self.standing = Standing::Sole;
                    local.describe(local.own.clone());
                }
            }
            Standing::Sole if changed.contains(&Key::Node(me)) => {
                let Some(Node { start, control, .. }) = local.replica.node(&me) else { return };
                let (start, control) = (*start, *control);
                if start == local.own.start {
                    return;
                }
                if control == local.own.control {
                    local.describe(local.own.clone());
                } else if self.replaced == Some(start) {
                    self.meet_other(local, now, Started { number: start, control, settled: true });
                } else {
                    self.look_for_other(local, now, control);
                }
            }
            _ => {}
        }
    }

    /// Overwrites this node's entry if it names `at`, where no start answers.
    fn describe_again(&mut self, local: &mut Local, at: SocketAddr) {
        let node = local.replica.node(&local.me());
        if let Some(node) = node.filter(|node| node.control == at) {
            self.replaced = Some(node.start);
            local.describe(local.own.clone());
        }
    }
}

fn own_start(local: &Local) -> Started {
    let Node { start, control, .. } = local.own;
    Started { number: start, control, settled: local.takes_part }
}

/// The members to ask. Ids that follow this host's come first.
fn whom_to_ask(local: &Local) -> Vec<NodeId> {
    let me = local.me();
    let mut others: Vec<NodeId> = local.replica.others().collect();
    let first = others.partition_point(|id| *id < me);
    others.rotate_left(first);
    others.truncate(ASKED);
    others
}

/// Announces this start to some members, and asks for other starts of this node.
fn tell_of_start(local: &mut Local) {
    let request = Request::Start(own_start(local));
    for to in whom_to_ask(local) {
        local.call(to, Call::Starts, request.clone());
    }
}

/// Whether requests for other starts are outstanding.
fn has_questions(local: &Local) -> bool {
    local.calls.values().any(|(_, call)| matches!(call, Call::Starts | Call::Other { .. }))
}
