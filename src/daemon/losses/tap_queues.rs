//! Frames that the kernel drops in a container's TAP or a VM's packet socket, because the worker reads too slowly.
//!
//! Only the container's namespace, or the socket, has that counter. A queue can overflow only if a batch has left
//! frames in it, so the workers name such TAPs, and an idle host enters no namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::causes::of_tap_queue;
use super::history::{LOSS_SAMPLE_INTERVAL, LossHistory, TrafficLoss};
use crate::core::node::TapKind;
use crate::core::tables::Id;
use crate::daemon::state::DaemonShared;
use crate::daemon::watchdog::every;
use crate::host::error::blocking;
use crate::host::tx_stats::{self, TxStats};

/// A worker names one TAP of a shard at a time, so a reading is kept for some samples.
const MAX_TX_STATS_AGE: u32 = 8;

/// The latest counters of each endpoint, and their age in samples.
type TxStatsByEndpoint = BTreeMap<Id, (TxStats, u32)>;

/// Samples the backlogged TAPs until the runtime ends.
pub(super) async fn run(shared: Arc<DaemonShared>) {
    let mut tick = every(LOSS_SAMPLE_INTERVAL);
    let (mut readings, mut history) = (TxStatsByEndpoint::new(), LossHistory::default());
    loop {
        tick.tick().await;
        readings.retain(|_, (_, age)| {
            *age += 1;
            *age <= MAX_TX_STATS_AGE
        });
        let mut losses: Vec<TrafficLoss> = Vec::new();
        for port in shared.dataplane.take_backlogged_ports() {
            let attached = shared.lock().attached_at(port);
            let Some((endpoint, attachment, _)) = attached else { continue };
            let (id, name) = (endpoint.id, endpoint.name.clone());
            if attachment.kind == TapKind::Machine {
                let shared = shared.clone();
                if let Ok(Some((passed, lost))) = blocking(move || Ok(shared.dataplane.take_vm_stats(port))).await {
                    losses.extend(of_tap_queue("VM", &name, lost, passed));
                }
                continue;
            }
            // The container may have ended meanwhile.
            let Ok(Some(now)) = blocking(move || tx_stats::read(&attachment, &endpoint)).await else {
                continue;
            };
            if let Some((before, _)) = readings.insert(id, (now, 0)) {
                let lost = now.dropped.saturating_sub(before.dropped);
                losses.extend(of_tap_queue("container", &name, lost, now.packets.saturating_sub(before.packets)));
            }
        }
        shared.lock().problems.tap_queue_losses = history.add(losses);
    }
}
