//! Notes in `status` that the daemon gets too little CPU time: its workers wait for a core, or a quota throttles it.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use vxmesh_datapath::workers::Dataplane;

use crate::host::os::cpu_wait;

/// Long enough that the start of a program is no shortage.
const CPU_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The share of an interval for which a worker may wait without a note.
const MAX_CPU_WAIT_PERCENT: u128 = 20;
/// A tenth of an interval's periods, which have 100 ms by default.
const MAX_THROTTLED_PERIODS: u64 = 5;

#[derive(Debug, Default)]
pub(in crate::daemon) struct CpuShortage {
    /// The last sample, and the note about the interval before it.
    last: Mutex<Option<(CpuSample, Option<String>)>>,
}

/// Counters that only grow.
#[derive(Debug)]
struct CpuSample {
    at: Instant,
    wait_by_worker: Vec<WorkerWait>,
    throttled_periods: u64,
}

#[derive(Clone, Copy, Debug)]
pub(in crate::daemon) struct WorkerWait {
    pub(in crate::daemon) for_core: Duration,
    /// While a worker batches, it waits for a core on purpose.
    batching: Duration,
}

/// For how long each worker has waited since its start.
pub(in crate::daemon) fn wait_by_worker(dataplane: &Dataplane) -> Vec<WorkerWait> {
    let threads = dataplane.threads();
    let waits = threads.iter().filter_map(|thread| {
        let for_core = cpu_wait::run_delay(&thread.directory_in_proc)?;
        Some(WorkerWait { for_core, batching: thread.batching_time.get() })
    });
    waits.collect()
}

impl WorkerWait {
    /// The least time since `earlier` for which the worker has waited against its will.
    fn unwanted_since(&self, earlier: &WorkerWait) -> Duration {
        let batching = self.batching.saturating_sub(earlier.batching);
        self.for_core.saturating_sub(earlier.for_core + batching)
    }
}

impl CpuShortage {
    /// Takes a sample, if one is due.
    pub(super) fn check(&self, dataplane: &Dataplane) {
        if self.last().as_ref().is_some_and(|(sample, _)| sample.at.elapsed() < CPU_SAMPLE_INTERVAL) {
            return;
        }
        let sample = CpuSample {
            at: Instant::now(),
            wait_by_worker: wait_by_worker(dataplane),
            throttled_periods: cpu_wait::throttled_periods(),
        };

        let mut last = self.last();
        let note = last.as_ref().and_then(|(earlier, _)| sample.note_since(earlier));
        *last = Some((sample, note));
    }

    pub(in crate::daemon) fn note(&self) -> Option<String> {
        self.last().as_ref().and_then(|(_, note)| note.clone())
    }

    fn last(&self) -> MutexGuard<'_, Option<(CpuSample, Option<String>)>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CpuSample {
    /// The shortage between two samples, with its remedy. A quota comes first, since no weight helps against it.
    fn note_since(&self, earlier: &CpuSample) -> Option<String> {
        if self.throttled_periods > earlier.throttled_periods + MAX_THROTTLED_PERIODS {
            let note = "a cgroup CPU quota is throttling the daemon, which delays packets for all containers: raise or \
                remove the limit (CPUQuota on the daemon's unit or slice, or --cpus on its container)";
            return Some(note.to_owned());
        }

        let workers = self.wait_by_worker.iter().zip(&earlier.wait_by_worker);
        let longest_wait = workers.map(|(now, before)| now.unwanted_since(before)).max()?;
        let percent = (100 * longest_wait.as_millis() / (self.at - earlier.at).as_millis()).min(100);
        if percent <= MAX_CPU_WAIT_PERCENT {
            return None;
        }
        Some(format!(
            "a worker is waiting for a CPU {percent} % of the time, which delays packets: raise CPUWeight on the \
             daemon's unit and slice, or limit the containers' CPU time"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_wait_or_throttling_gets_a_note() {
        let start = Instant::now();
        let sample = |at, wait_ms: [u64; 2], throttled_periods| CpuSample {
            at,
            wait_by_worker: wait_ms
                .map(|ms| WorkerWait { for_core: Duration::from_millis(ms), batching: Duration::ZERO })
                .to_vec(),
            throttled_periods,
        };
        let earlier = sample(start, [9000, 0], 100);
        let note = |wait_ms, periods| sample(start + CPU_SAMPLE_INTERVAL, wait_ms, periods).note_since(&earlier);

        assert_eq!(note([9900, 900], 103), None);
        assert!(note([9000, 3000], 100).unwrap().contains("is waiting for a CPU 60 %"));
        assert!(note([9000, 3000], 140).unwrap().contains("CPUQuota"));

        let mut batched = sample(start + CPU_SAMPLE_INTERVAL, [9000, 1500], 100);
        batched.wait_by_worker[1].batching = Duration::from_secs(4);
        assert_eq!(batched.note_since(&earlier), None);
    }
}
