//! Frames that the kernel drops in a TAP or in a VM's packet socket, because the worker reads too slowly.
//!
//! Only the TAP's namespace, or the socket, has that counter. A queue can overflow only if a batch has left frames in
//! it, so the workers name such TAPs, and an idle host enters no namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use vxmesh_controlplane::node::TapKind;
use vxmesh_datapath::core::plan::PortId;

use super::causes::{QueueOwner, of_tap_queue};
use super::history::{LossHistory, TrafficLoss};
use crate::daemon::control::Control;
use crate::daemon::monitor::problem::ProblemSource;
use crate::daemon::monitor::supervisor::Job;
use crate::host::error::Error;
use crate::host::net::underlay::HOST_TAP_NAME;
use crate::host::sandbox::tx_stats::{self, TxStats};
use crate::host::thread_pools::blocking;

/// A worker names one TAP of a shard at a time, so a reading is kept for some samples.
const MAX_TX_STATS_AGE: u32 = 8;

/// The latest counters of each queue.
#[derive(Default)]
struct QueueReadings(BTreeMap<(PortId, QueueOwner), Reading>);

struct Reading {
    stats: TxStats,
    /// In samples.
    age: u32,
}

impl QueueReadings {
    /// Begins a sample, and forgets the readings that are too old to compare with.
    fn expire(&mut self) {
        self.0.retain(|_, reading| {
            reading.age += 1;
            reading.age <= MAX_TX_STATS_AGE
        });
    }

    /// Keeps the counters of a queue. Returns its loss since the reading before, if that is an overload.
    fn record(&mut self, port: PortId, owner: &QueueOwner, stats: TxStats) -> Option<TrafficLoss> {
        let before = match owner {
            // Reading a packet socket's counters resets them.
            QueueOwner::Vm(_) => TxStats { packets: 0, dropped: 0 },
            _ => self.0.insert((port, owner.clone()), Reading { stats, age: 0 })?.stats,
        };

        let lost = stats.dropped.saturating_sub(before.dropped);
        let passed = stats.packets.saturating_sub(before.packets);
        of_tap_queue(owner, lost, passed)
    }
}

/// Reports the frames that are lost in TAPs' queues as problems, from samples of the backlogged TAPs' counters. Runs
/// until the runtime ends.
pub(super) async fn run(control: Arc<Control>) {
    let mut job = control.supervisor.runner(Job::TAP_QUEUES);
    let mut readings = QueueReadings::default();
    let mut history = LossHistory::default();

    loop {
        job.pause().await;

        // Forget the earlier counters that are too old to compare with.
        readings.expire();

        let mut sampled = Vec::new();
        job.run(async {
            for port in control.dataplane.take_backlogged_ports() {
                let control = control.clone();
                if let Some((owner, stats)) = blocking(move || Ok(read(&control, port))).await? {
                    sampled.push((port, owner, stats));
                }
            }
            Ok::<(), Error>(())
        })
        .await;

        // Compare each TAP's counters with its previous ones. `history` decides over several samples when a loss
        // becomes a problem, and when that is over.
        let mut losses = Vec::new();
        for (port, owner, stats) in sampled {
            losses.extend(readings.record(port, &owner, stats));
        }
        control.report_problems(ProblemSource::TapQueues, history.add(losses));
    }
}

/// `None` if the TAP is gone meanwhile. Blocks.
fn read(control: &Control, port: PortId) -> Option<(QueueOwner, TxStats)> {
    match port {
        PortId::EDGE => Some((QueueOwner::Edge, control.edge.tx_stats().ok()??)),
        PortId::HOST => Some((QueueOwner::Host, tx_stats::of_interface(HOST_TAP_NAME).ok()??)),
        _ => {
            let (endpoint, attachment, _) = control.lock().attached_at(port)?;
            if attachment.kind == TapKind::Machine {
                let (packets, dropped) = control.dataplane.take_vm_stats(port)?;
                return Some((QueueOwner::Vm(endpoint.name), TxStats { packets, dropped }));
            }
            let stats = tx_stats::read(&attachment, &endpoint).ok()??;
            Some((QueueOwner::Container(endpoint.name), stats))
        }
    }
}
