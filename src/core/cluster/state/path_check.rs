//! Confirms that a data path is closed, before services stop using it.
//!
//! A [`DataPathState`](super::DataPathState) only raises the suspicion. Its probes are answered at the control port,
//! which may be the closed one, and what the other host reports of its own probes is outdated for a while after each
//! outage. An echo goes to the data port and returns to the data port, as a connection's frames do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_core::Rng;

use super::{ClusterContext, GossipPacket};
use crate::core::Now;
use crate::core::cluster::entry::NodeId;
use crate::core::compact::CollectBTree;

/// How long the first echo may take. Shorter than the second between two rounds.
const FIRST_ECHO_TIMEOUT: Duration = Duration::from_millis(750);
/// How long a path counts as open after an answer: two echoes in a row may be lost.
const ECHO_REPLY_LIFETIME: Duration = Duration::from_millis(3500);

#[derive(Debug)]
struct PathEcho {
    /// The same in all rounds, so that late answers count.
    nonce: u64,
    /// The path counts as closed from then on.
    deadline: Now,
}

/// The echoes to suspected nodes.
#[derive(Debug, Default)]
pub(super) struct PathEchoes(BTreeMap<NodeId, PathEcho>);

impl PathEchoes {
    /// Sends an echo to each suspect, and returns those that have not answered earlier ones in time.
    pub(super) fn round(
        &mut self,
        local: &mut ClusterContext,
        now: Now,
        suspects: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        self.0.retain(|id, _| suspects.contains(id));
        for id in suspects {
            let Some(vtep) = local.replica.node(id).map(|node| node.vtep) else { continue };
            let first = || PathEcho { nonce: local.rng.next_u64(), deadline: now + FIRST_ECHO_TIMEOUT };
            let nonce = self.0.entry(*id).or_insert_with(first).nonce;
            local.send_by_data_port(vtep, &GossipPacket::probe(nonce, true, 0));
        }
        self.0.iter().filter(|(_, echo)| echo.deadline <= now).map(|(id, _)| *id).into_set()
    }

    /// Handles the answer to any probe.
    pub(super) fn answered(&mut self, now: Now, by: NodeId, nonce: u64) {
        if let Some(echo) = self.0.get_mut(&by).filter(|echo| echo.nonce == nonce) {
            echo.deadline = now + ECHO_REPLY_LIFETIME;
        }
    }
}
