//! News that travels without the disk. A node gossips its entries only once they are stored, so with a full or hanging
//! disk, the others would go on sending clients to backends that have failed.
//!
//! Such a node tells all members by datagram, again and again. A report is no entry: it is not stored or passed on,
//! and it expires. A node whose disk works sends none.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::balance::BackendHealth;

use super::packet::{DiskReport, ReportedBackend};
use super::{ClusterContext, ClusterOutput, GossipPacket};
use crate::cluster::entry::{EntryBody, EntryKey, EntryVersion, NodeId};
use crate::compact::OrderBy;
use crate::tables::Id;

/// How long an entry may wait for the disk before reports begin, and the time between two looks at the disk.
const DISK_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A write that takes this long hangs. The host's own `status` says so after the same time.
const DISK_HANG_TIMEOUT: Duration = Duration::from_secs(10);
const DISK_REPORT_LIFETIME: Duration = Duration::from_secs(15);
/// How often the end of a fault is told. If all are lost, the last report expires.
const ALL_CLEAR_REPORTS: u8 = 3;
/// As many as fit into a datagram.
const MAX_REPORTED_BACKENDS: usize = 128;

/// An entry of this node that is not on the disk.
#[derive(Clone, Copy, Debug)]
struct PendingWrite {
    version: EntryVersion,
    since: Now,
}

#[derive(Debug)]
struct ReceivedReport {
    report: DiskReport,
    /// Differs from that of each earlier report with other contents.
    revision: u64,
    expires: Now,
}

#[derive(Debug, Default)]
pub(super) struct DiskReports {
    pending_write: Option<PendingWrite>,
    all_clears_left: u8,
    next_review: Now,
    received: BTreeMap<NodeId, ReceivedReport>,
    last_revision: u64,
}

impl DiskReports {
    pub(super) fn due(&self, local: &ClusterContext) -> Option<Now> {
        let is_waiting = local.store_failed || local.replica.unstored().is_some();
        let has_work = is_waiting || self.all_clears_left > 0 || !self.received.is_empty();
        if has_work { Some(self.next_review) } else { None }
    }

    pub(super) fn tick(&mut self, local: &mut ClusterContext, now: Now) {
        if now < self.next_review {
            return;
        }
        self.next_review = now + DISK_REPORT_INTERVAL;

        if self.received.extract_if(.., |_, received| received.expires <= now).count() > 0 {
            local.outputs.push_back(ClusterOutput::Visible);
        }

        if let Some(report) = self.own_report(local, now) {
            let packet = GossipPacket::DiskReport(report);
            for id in local.up() {
                local.send_to_member(&id, &packet);
            }
        }
    }

    /// `None` if there is nothing to tell.
    fn own_report(&mut self, local: &ClusterContext, now: Now) -> Option<DiskReport> {
        // A busy node always has some entry on its way to the disk, so the wait is that of one entry.
        let stored = local.replica.stored();
        let still_pending = self.pending_write.filter(|write| write.version > stored);
        let newly_pending = local.replica.unstored().map(|version| PendingWrite { version, since: now });
        self.pending_write = still_pending.or(newly_pending);

        let waited = still_pending.map(|write| now.saturating_sub(write.since));
        if local.store_failed || waited.is_some() {
            self.all_clears_left = ALL_CLEAR_REPORTS;
            let has_failed = local.store_failed || waited >= Some(DISK_HANG_TIMEOUT);
            return Some(DiskReport { has_failed, stored, backends: unstored_backends(local) });
        }

        self.all_clears_left = self.all_clears_left.checked_sub(1)?;
        Some(DiskReport::default())
    }

    pub(super) fn on_report(&mut self, local: &mut ClusterContext, now: Now, from: NodeId, mut report: DiskReport) {
        report.backends.truncate(MAX_REPORTED_BACKENDS);
        report.backends.shrink_to_fit();
        let expires = now + DISK_REPORT_LIFETIME;

        if !report.has_failed && report.backends.is_empty() {
            if self.received.remove(&from).is_none() {
                return;
            }
        } else if let Some(known) = self.received.get_mut(&from).filter(|known| known.report == report) {
            known.expires = expires;
            return;
        } else {
            self.last_revision += 1;
            self.received.insert(from, ReceivedReport { report, revision: self.last_revision, expires });
        }

        if !local.outputs.contains(&ClusterOutput::Visible) {
            local.outputs.push_back(ClusterOutput::Visible);
        }
    }

    pub(super) fn failed_disks(&self) -> impl Iterator<Item = NodeId> {
        self.received.iter().filter(|(_, received)| received.report.has_failed).map(|(id, _)| *id)
    }

    pub(super) fn revision(&self, node: &NodeId) -> Option<u64> {
        self.received.get(node).map(|received| received.revision)
    }

    /// The health that a node has reported of an endpoint, unless the endpoint's entry is newer.
    pub(super) fn health_of(&self, local: &ClusterContext, key: &EntryKey) -> Option<BackendHealth> {
        let EntryKey::Endpoint(node, _, id) = key else { return None };
        let report = &self.received.get(node)?.report;
        if local.replica.entry(key)?.version > report.stored {
            return None;
        }
        report.backends.iter().find(|backend| backend.id_prefix == id_prefix(id)).map(|backend| backend.health)
    }
}

/// The health of this node's backends whose entries wait for the disk. If there are too many, those that must get no
/// clients come first, and of these the latest.
fn unstored_backends(local: &ClusterContext) -> Vec<ReportedBackend> {
    let mut backends = Vec::new();
    for entry in local.replica.unstored_endpoints() {
        let EntryKey::Endpoint(_, _, id) = &entry.key else { continue };
        let health = match &entry.body {
            Some(EntryBody::Endpoint(endpoint)) => {
                let Some(service) = &endpoint.service else { continue };
                service.standing
            }
            // The container is gone.
            _ => BackendHealth::Unhealthy,
        };
        backends.push((entry.version, ReportedBackend { id_prefix: id_prefix(id), health }));
    }

    backends.order_by_key(|(version, backend)| (backend.health == BackendHealth::Ready, Reverse(*version)));
    backends.into_iter().take(MAX_REPORTED_BACKENDS).map(|(_, backend)| backend).collect()
}

fn id_prefix(id: &Id) -> [u8; 8] {
    std::array::from_fn(|at| id.0[at])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::membership::MAX_GOSSIP_PAYLOAD;

    #[test]
    fn the_longest_report_fits_into_a_datagram() {
        let backend = ReportedBackend { id_prefix: [0xff; 8], health: BackendHealth::Unhealthy };
        let backends = vec![backend; MAX_REPORTED_BACKENDS];
        let report = DiskReport { has_failed: true, stored: EntryVersion(u64::MAX), backends };
        assert!(GossipPacket::DiskReport(report).encode().len() <= MAX_GOSSIP_PAYLOAD);
    }
}
