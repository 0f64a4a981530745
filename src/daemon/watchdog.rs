//! The watchdog: reports stalled workers, and lets systemd restart the daemon for them (`WatchdogSec`, sd_notify).
//!
//! Both tasks run on the runtime's thread and never wait for the disk. The keep-alives therefore also end if that
//! thread hangs, or the state's lock is never released, and they go on while the disk hangs.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Interval, MissedTickBehavior};

use super::state::DaemonShared;
use super::{Control, systemd};

const WORKER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this many checks with a stalled worker, systemd is asked to restart the daemon at once. `WatchdogSec` can then
/// be long, so that a pause of the whole host does not trip it. systemd before 243 waits for `WatchdogSec`.
const CHECKS_BEFORE_RESTART: u32 = 10;

/// Watches the workers until the runtime ends.
pub(super) async fn run(control: Arc<Control>) {
    let timeout = systemd::watchdog_timeout();
    if let Some(timeout) = timeout {
        tokio::spawn(keep_alive(control.shared.clone(), WORKER_CHECK_INTERVAL.min(timeout / 4)));
    }
    let (mut tick, mut stalled_checks) = (every(WORKER_CHECK_INTERVAL), 0u32);
    loop {
        tick.tick().await;
        control.dataplane.check_workers();
        if control.dataplane.stalled_workers().is_empty() {
            stalled_checks = 0;
            continue;
        }
        stalled_checks = stalled_checks.saturating_add(1);
        // The sweep, which logs problems otherwise, may be waiting for this worker.
        control.follow_problems();
        if stalled_checks >= CHECKS_BEFORE_RESTART && timeout.is_some() {
            if stalled_checks == CHECKS_BEFORE_RESTART {
                tracing::error!("a worker does not recover: asking systemd to restart the daemon");
            }
            systemd::try_notify("WATCHDOG=trigger");
        }
    }
}

async fn keep_alive(shared: Arc<DaemonShared>, interval: Duration) {
    let mut tick = every(interval);
    loop {
        tick.tick().await;
        if shared.dataplane.stalled_workers().is_empty() {
            systemd::try_notify("WATCHDOG=1");
        }
    }
}

/// After a pause, missed ticks must not come in a burst: the workers have had no time to answer them.
pub(super) fn every(period: Duration) -> Interval {
    let mut tick = tokio::time::interval(period.max(Duration::from_millis(1)));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tick
}
