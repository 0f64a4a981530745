//! Tells the control plane what the data plane sees of each peer: missing sessions, and one-way traffic.
//!
//! If a peer is sent frames and returns none, its data path is probed at once. If it returns few, the probes show
//! whether the upload fills a queue. Paths without any frames get fewer or shorter probes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_datapath::core::stats::traffic::TrafficTotals;

use crate::daemon::Control;

/// Bytes in a second. Less fills the queue of no line that is still in use.
const MIN_UPLOAD_BYTES: u64 = 16_000;

impl Control {
    /// Compares each peer's traffic counters with those of the last call, and tells the cluster which paths have
    /// carried any frames (`busy`), and on which this host sends in bulk (`uploads`). If frames went to a peer and none
    /// came back (`unheard`), its path may be broken, and is probed.
    pub(in crate::daemon) fn check_unheard(&self) {
        let traffic: BTreeMap<IpAddr, TrafficTotals> = self.dataplane.peer_traffic();
        let mut state = self.lock();
        let before = std::mem::replace(&mut state.cluster.traffic, traffic);

        let mut busy = BTreeSet::new();
        let mut uploads = BTreeSet::new();
        let mut unheard = Vec::new();
        for (vtep, totals) in &state.cluster.traffic {
            let last = before.get(vtep);
            if last != Some(totals) {
                busy.insert(*vtep);
            }
            let Some(last) = last else { continue };
            if is_upload(last, totals) {
                uploads.insert(*vtep);
            }
            if last.sent.packets != totals.sent.packets && last.received.packets == totals.received.packets {
                unheard.push(*vtep);
            }
        }

        state.node.machine.set_upload_targets(uploads);
        state.node.machine.record_frames(self.now(), &busy);

        if !unheard.is_empty() {
            state.node.machine.check_paths(self.now(), &unheard);
        }
        // The first frames on an idle path bring a probe too.
        if !unheard.is_empty() || state.node.machine.has_output() {
            self.wake.notify_one();
        }
    }

    /// Reports the missing sessions, and updates the peers' states. Call this once a second. Blocks.
    pub(in crate::daemon) fn update_reachability(&self) {
        let needs_sessions = {
            let tables = &self.lock().node.tables;
            !tables.sealed_peers().is_empty() || tables.networks().any(|network| network.encrypted())
        };
        let sessions = if needs_sessions { self.dataplane.sessions() } else { Vec::new() };
        let has_work = {
            let state = &mut *self.lock();
            let missing = sessions.iter().filter(|report| report.session.is_none()).map(|report| report.node);
            // A path that is not probed carries no frames.
            let in_use = missing.filter(|node| state.node.machine.data_path(node).is_some());
            let needed = in_use.filter(|node| state.last_peer_config.wants(node)).into_set();
            state.node.update_reachability(self.now(), &needed)
        };
        if has_work {
            // Publishes the plan if it is stale.
            self.change_nowait(|_| ());
        }
    }
}

/// The acknowledgements of a download are no upload, and `--uplink` does not shorten its queue.
fn is_upload(before: &TrafficTotals, after: &TrafficTotals) -> bool {
    let sent = after.sent.bytes.saturating_sub(before.sent.bytes);
    let received = after.received.bytes.saturating_sub(before.received.bytes);
    sent >= MIN_UPLOAD_BYTES && sent > received
}
