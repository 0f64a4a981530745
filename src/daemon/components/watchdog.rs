//! The watchdog: reports stalled workers, and lets systemd restart the daemon for them (`WatchdogSec`, sd_notify).
//!
//! Both tasks run on the runtime's thread and never wait for the disk. The keep-alives therefore also end if that
//! thread hangs, or the state's lock is never released, and they go on while the disk hangs.

use std::sync::Arc;
use std::time::Duration;

use super::cpu_shortage::CpuShortage;
use crate::daemon::monitor::supervisor::Job;
use crate::daemon::monitor::systemd;
use crate::daemon::shared::state::DaemonShared;

const MAX_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// After this many checks with a stalled worker, systemd is asked to restart the daemon at once. `WatchdogSec` can then
/// be long, so that a pause of the whole host does not trip it. systemd before 243 waits for `WatchdogSec`.
const CHECKS_BEFORE_RESTART: u32 = 10;

/// Watches the workers until the runtime ends.
pub(in crate::daemon) fn start(shared: &Arc<DaemonShared>, cpu_shortage: Arc<CpuShortage>) {
    let timeout = systemd::watchdog_timeout();
    if let Some(timeout) = timeout {
        tokio::spawn(keep_alive(shared.clone(), MAX_KEEP_ALIVE_INTERVAL.min(timeout / 4)));
    }

    let dataplane = shared.dataplane.clone();
    let mut stalled_checks = 0u32;
    let check = Box::new(move || {
        cpu_shortage.check(&dataplane);

        dataplane.check_workers();
        stalled_checks = if dataplane.stalled_workers().is_empty() { 0 } else { stalled_checks.saturating_add(1) };
        if stalled_checks >= CHECKS_BEFORE_RESTART && timeout.is_some() {
            if stalled_checks == CHECKS_BEFORE_RESTART {
                tracing::error!("a worker is still stalled: asking systemd to restart the daemon");
            }
            systemd::try_notify("WATCHDOG=trigger");
        }
        Ok(())
    });
    shared.supervisor.spawn_inline(Job::WORKERS, check);
}

/// No job of the supervisor: systemd is the one who watches it.
async fn keep_alive(shared: Arc<DaemonShared>, interval: Duration) {
    loop {
        if shared.dataplane.stalled_workers().is_empty() {
            systemd::try_notify("WATCHDOG=1");
        }
        tokio::time::sleep(interval).await;
    }
}
