//! Paths at rest. A hidden host is often on a metered line, so probes and syncs back off on its paths while these carry
//! no frames and no entry changes. The first frame or change ends that.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use vxmesh_datapath::core::Now;

use crate::cluster::entry::NodeId;

/// A path rests after this long without frames or changes.
const IDLE_DELAY: Duration = Duration::from_secs(15);
/// On a resting path, a datagram stands for the acks of SWIM's probes for this long. A death is found that much later.
const IDLE_LIVENESS_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two syncs, and two probes of the path MTU.
pub(super) const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct IdlePaths {
    last_change: Now,
    /// The VTEPs with frames within [`IDLE_DELAY`], and the time of the last.
    last_frames: BTreeMap<IpAddr, Now>,
    /// The members whose paths rest, and when the last datagram of each has arrived.
    resting: BTreeMap<NodeId, Option<Now>>,
}

impl IdlePaths {
    /// `busy` are the VTEPs with frames since the last call, and `metered` the members whose paths may rest.
    pub(super) fn review(&mut self, now: Now, busy: &BTreeSet<IpAddr>, metered: &[(NodeId, IpAddr)]) {
        self.last_frames.extend(busy.iter().map(|vtep| (*vtep, now)));
        self.last_frames.retain(|_, at| now < *at + IDLE_DELAY);

        let before = std::mem::take(&mut self.resting);
        if now < self.last_change + IDLE_DELAY {
            return;
        }
        for (id, _) in metered.iter().filter(|(_, vtep)| !self.last_frames.contains_key(vtep)) {
            self.resting.insert(*id, before.get(id).copied().flatten());
        }
    }

    pub(super) fn on_change(&mut self, now: Now) {
        self.last_change = now;
        self.resting.clear();
    }

    pub(super) fn on_datagram(&mut self, now: Now, from: &NodeId) {
        if let Some(heard) = self.resting.get_mut(from) {
            *heard = Some(now);
        }
    }

    /// Whether any path has carried frames lately.
    pub(super) fn has_frames(&self) -> bool {
        !self.last_frames.is_empty()
    }

    pub(super) fn is_resting(&self, id: &NodeId) -> bool {
        self.resting.contains_key(id)
    }

    /// Whether SWIM need not probe a member now.
    pub(super) fn is_known_alive(&self, now: Now, id: &NodeId) -> bool {
        self.resting.get(id).copied().flatten().is_some_and(|heard| now < heard + IDLE_LIVENESS_INTERVAL)
    }
}
