//! Idle paths: those that carry no frames, while no entry changes. The first frame or change ends that.
//!
//! Between public hosts, an idle path is probed as often as any other, but mostly with short probes. A hidden host is
//! often on a metered line, so its idle paths *rest*: probes and syncs back off.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use vxmesh_datapath::core::Now;

use crate::cluster::entry::NodeId;

/// A path is idle after this long without frames or changes.
const IDLE_DELAY: Duration = Duration::from_secs(15);
/// On a resting path, a datagram stands for the acks of SWIM's probes for this long. A death is found that much later.
const IDLE_LIVENESS_INTERVAL: Duration = Duration::from_secs(5);
/// The time between two syncs, and two probes of the path MTU.
pub(super) const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The path to a member that is up.
#[derive(Clone, Copy, Debug)]
pub(super) struct LivePath {
    pub(super) id: NodeId,
    pub(super) vtep: IpAddr,
    pub(super) has_hidden_end: bool,
}

#[derive(Debug, Default)]
pub(super) struct IdlePaths {
    last_change: Now,
    /// The VTEPs with frames within [`IDLE_DELAY`], and the time of the last.
    last_frames: BTreeMap<IpAddr, Now>,
    /// The members whose paths are idle, and do not rest.
    idle_public: BTreeSet<NodeId>,
    /// The members whose paths rest, and when the last datagram of each has arrived.
    resting: BTreeMap<NodeId, Option<Now>>,
}

impl IdlePaths {
    /// `busy` are the VTEPs with frames since the last call.
    pub(super) fn review(&mut self, now: Now, busy: &BTreeSet<IpAddr>, paths: &[LivePath]) {
        self.last_frames.extend(busy.iter().map(|vtep| (*vtep, now)));
        self.last_frames.retain(|_, at| now < *at + IDLE_DELAY);

        self.idle_public.clear();
        let before = std::mem::take(&mut self.resting);
        if now < self.last_change + IDLE_DELAY {
            return;
        }
        for path in paths.iter().filter(|path| !self.last_frames.contains_key(&path.vtep)) {
            if path.has_hidden_end {
                self.resting.insert(path.id, before.get(&path.id).copied().flatten());
            } else {
                self.idle_public.insert(path.id);
            }
        }
    }

    pub(super) fn on_change(&mut self, now: Now) {
        self.last_change = now;
        self.idle_public.clear();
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

    /// Whether the path to a VTEP has carried frames lately.
    pub(super) fn is_in_use(&self, vtep: &IpAddr) -> bool {
        self.last_frames.contains_key(vtep)
    }

    /// Whether the path to a member is idle, and has no hidden end.
    pub(super) fn is_idle_public(&self, id: &NodeId) -> bool {
        self.idle_public.contains(id)
    }

    pub(super) fn is_resting(&self, id: &NodeId) -> bool {
        self.resting.contains_key(id)
    }

    /// Whether SWIM need not probe a member now.
    pub(super) fn is_known_alive(&self, now: Now, id: &NodeId) -> bool {
        self.resting.get(id).copied().flatten().is_some_and(|heard| now < heard + IDLE_LIVENESS_INTERVAL)
    }
}
