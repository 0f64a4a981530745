//! Runs the periodic jobs, and makes a problem of each that keeps failing or does not return.
//!
//! No job waits for another. One that can block has a thread of its own, outside of the pool that requests share: a
//! hanging disk can occupy all threads of that pool.
//!
//! Each wake-up of an idle daemon costs more than most jobs do. So all jobs share one beat, and the thread of a job
//! that seldom has work sleeps until it has some.

mod backoff;
mod job;
#[cfg(test)]
pub(crate) mod testing;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

pub(crate) use self::backoff::Backoff;
pub(crate) use self::job::Job;
use super::problem::ActiveProblem;
use crate::host::error::{Error, failed};

/// Short, because a job's problem ends only with its next success.
const MAX_JOB_BACKOFF: Duration = Duration::from_secs(5);
/// How long a job that runs on demand sleeps if nobody wakes it.
const ON_DEMAND_JOB_SLEEP: Duration = Duration::from_secs(60);
const JOB_STOP_POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(crate) struct Supervisor(Mutex<SupervisorState>);

#[derive(Debug, Default)]
struct SupervisorState {
    jobs: BTreeMap<&'static str, JobRecord>,
    threads: Vec<JoinHandle<()>>,
    is_stopped: bool,
    /// The start of the first job. Each job is due a whole number of its intervals later.
    first_beat: Option<Instant>,
    #[cfg(test)]
    faults: BTreeMap<&'static str, testing::JobFault>,
}

#[derive(Debug)]
struct JobRecord {
    job: Job,
    /// While it runs: the checks since its last progress. Time would also pass while the whole host is paused.
    seconds_without_progress: Option<u32>,
    failure: Option<JobFailure>,
    is_woken: bool,
    signal: Arc<Condvar>,
}

/// The error of a job's latest run.
#[derive(Debug)]
struct JobFailure {
    error: String,
    /// Whether the run before has failed too.
    is_repeated: bool,
}

impl JobRecord {
    /// Whether the job sleeps until it is woken. One that has failed is repeated after its backoff instead.
    fn waits_for_demand(&self) -> bool {
        self.job.is_on_demand && self.seconds_without_progress.is_none() && self.failure.is_none()
    }

    /// The job's problem, if it hangs or has failed twice in a row.
    fn problem(&self) -> Option<ActiveProblem> {
        if let Some(hang) = self.seconds_without_progress.and_then(|seconds| self.job.hang(seconds)) {
            return Some(hang);
        }
        let failure = self.failure.as_ref().filter(|failure| failure.is_repeated)?;
        Some(self.job.failure(&failure.error))
    }
}

/// The schedule of one job. A job with more to wait for than time has a loop of [`JobRunner::pause`] and
/// [`JobRunner::run`].
pub(crate) struct JobRunner {
    supervisor: Arc<Supervisor>,
    name: &'static str,
    interval: Duration,
    backoff: Backoff,
    first_beat: Instant,
    due: Instant,
}

/// The first time after `now` that is a whole number of intervals from `first_beat`.
fn beat_after(now: Instant, first_beat: Instant, interval: Duration) -> Instant {
    let since_last_beat = now.saturating_duration_since(first_beat).as_nanos() % interval.as_nanos().max(1);
    now + interval - Duration::from_nanos(since_last_beat as u64)
}

impl Supervisor {
    fn lock(&self) -> MutexGuard<'_, SupervisorState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, name: &str, change: impl FnOnce(&mut JobRecord)) {
        if let Some(record) = self.lock().jobs.get_mut(name) {
            change(record);
        }
    }

    pub(crate) fn runner(self: &Arc<Self>, job: Job) -> JobRunner {
        let record =
            JobRecord { job, seconds_without_progress: None, failure: None, is_woken: false, signal: Arc::default() };
        self.lock().jobs.insert(job.name, record);
        let Job { name, interval, .. } = job;
        let backoff = Backoff::new(interval, MAX_JOB_BACKOFF);
        let first_beat = self.first_beat();
        let due = beat_after(Instant::now(), first_beat, interval);
        JobRunner { supervisor: self.clone(), name, interval, backoff, first_beat, due }
    }

    fn first_beat(&self) -> Instant {
        *self.lock().first_beat.get_or_insert_with(Instant::now)
    }

    /// Runs a job that never blocks on the runtime's thread.
    pub(in crate::daemon) fn spawn_inline(
        self: &Arc<Self>,
        job: Job,
        mut work: Box<dyn FnMut() -> Result<(), Error> + Send>,
    ) {
        let mut runner = self.runner(job.may_hang("`status` would hang too, and systemd's watchdog notices that"));
        tokio::spawn(async move {
            loop {
                runner.finish(work());
                runner.pause().await;
            }
        });
    }

    /// Runs a job on a thread of its own, until [`Supervisor::stop`]. Call this on the runtime.
    pub(in crate::daemon) fn spawn_thread(
        self: &Arc<Self>,
        job: Job,
        mut work: Box<dyn FnMut() -> Result<(), Error> + Send>,
    ) -> Result<(), Error> {
        let mut runner = self.runner(job);
        let runtime = tokio::runtime::Handle::current();
        let thread = thread::Builder::new().name(job.name.to_owned()).spawn(move || {
            let _runtime = runtime.enter();
            loop {
                runner.begin();
                #[cfg(test)]
                while runner.is_held() {
                    thread::sleep(JOB_STOP_POLL_INTERVAL);
                }
                runner.finish(work());
                if !runner.sleep() {
                    return;
                }
            }
        });
        self.lock().threads.push(thread.map_err(failed("cannot start a thread"))?);
        Ok(())
    }

    /// Wakes a job that runs [`Job::on_demand`] at each beat at which it `has_work`. That must not block, because it
    /// runs on the runtime's thread.
    pub(in crate::daemon) fn wake_when(self: &Arc<Self>, job: Job, has_work: Box<dyn Fn() -> bool + Send>) {
        let supervisor = self.clone();
        let first_beat = self.first_beat();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep_until(beat_after(Instant::now(), first_beat, job.interval).into()).await;
                let is_needed = has_work();
                #[cfg(test)]
                let is_needed = is_needed || supervisor.lock().faults.contains_key(job.name);

                let is_waiting = supervisor.lock().jobs.get(job.name).is_some_and(JobRecord::waits_for_demand);
                if is_needed && is_waiting {
                    supervisor.wake(job);
                }
            }
        });
    }

    /// Makes a job with a thread run at once, or again if it runs.
    pub(in crate::daemon) fn wake(&self, job: Job) {
        self.update(job.name, |record| {
            record.is_woken = true;
            record.signal.notify_one();
        });
    }

    /// Says that a running job does not hang, however much work it has left.
    pub(in crate::daemon) fn record_progress(&self, job: Job) {
        self.update(job.name, |record| {
            if let Some(seconds) = &mut record.seconds_without_progress {
                *seconds = 0;
            }
        });
    }

    /// Counts a second for each job that runs.
    pub(in crate::daemon) fn check(&self) {
        for record in self.lock().jobs.values_mut() {
            let Some(seconds) = &mut record.seconds_without_progress else { continue };
            *seconds = seconds.saturating_add(1);
            // A job that reads a stream never returns a success.
            if record.job.may_hang && *seconds > 1 {
                record.failure = None;
            }
        }
    }

    pub(in crate::daemon) fn problems(&self) -> Vec<ActiveProblem> {
        self.lock().jobs.values().filter_map(JobRecord::problem).collect()
    }

    /// Ends the jobs with threads, and returns when none of them runs any more.
    pub(in crate::daemon) async fn stop(&self) {
        self.lock().is_stopped = true;
        for record in self.lock().jobs.values() {
            record.signal.notify_one();
        }
        while !self.lock().threads.iter().all(JoinHandle::is_finished) {
            tokio::time::sleep(JOB_STOP_POLL_INTERVAL).await;
        }
    }
}

impl JobRunner {
    /// Waits until the job is due. May be cancelled.
    pub(crate) async fn pause(&self) {
        tokio::time::sleep_until(self.due.into()).await;
    }

    /// Brings the next run forward.
    pub(crate) fn run_within(&mut self, time: Duration) {
        self.due = self.due.min(Instant::now() + time);
    }

    /// Runs the job once.
    pub(crate) async fn run(&mut self, work: impl Future<Output = Result<(), impl Display>>) {
        self.begin();
        #[cfg(test)]
        while self.is_held() {
            tokio::time::sleep(JOB_STOP_POLL_INTERVAL).await;
        }
        self.finish(work.await);
    }

    fn begin(&self) {
        self.supervisor.update(self.name, |record| record.seconds_without_progress = Some(0));
    }

    /// Records the result of a run, and schedules the next.
    fn finish(&mut self, result: Result<(), impl Display>) {
        let error = result.err().map(|e| e.to_string());
        let now = Instant::now();
        #[cfg(test)]
        let error = error.or_else(|| self.injected_error());

        self.due = match &error {
            Some(e) => {
                tracing::debug!(job = self.name, "{e}");
                now + self.backoff.fail()
            }
            None => {
                self.backoff.reset();
                self.next_beat(now)
            }
        };

        self.supervisor.update(self.name, |record| {
            let is_repeated = record.failure.is_some();
            record.seconds_without_progress = None;
            record.failure = error.map(|error| JobFailure { error, is_repeated });
        });
    }

    /// When the job is due after a success. The jobs keep their common beat, so an idle daemon wakes once for all.
    fn next_beat(&self, now: Instant) -> Instant {
        // The job has run early, for example because it was woken.
        if self.due > now {
            return self.due.min(now + self.interval);
        }

        // Missed runs are not made up for: after a pause of the host, the workers have had no time to answer.
        let next = beat_after(now, self.first_beat, self.interval);
        if next > now + self.interval / 2 { next } else { now + self.interval }
    }

    /// Blocks until the job is due or woken. Returns whether to run it.
    fn sleep(&self) -> bool {
        let state = self.supervisor.lock();
        let Some(record) = state.jobs.get(self.name) else { return false };
        let signal = record.signal.clone();

        let until_due = self.due.saturating_duration_since(Instant::now());
        let timeout = if record.waits_for_demand() { ON_DEMAND_JOB_SLEEP } else { until_due };
        let waited = signal.wait_timeout_while(state, timeout, |state| {
            !state.is_stopped && state.jobs.get_mut(self.name).is_some_and(|job| !std::mem::take(&mut job.is_woken))
        });
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        !state.is_stopped
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

    use super::*;

    #[test]
    fn jobs_that_start_at_different_times_are_due_together() {
        let supervisor = Arc::new(Supervisor::default());
        let job = Job::new("test", "").every(Duration::from_secs(3600));

        let first = supervisor.runner(job);
        thread::sleep(Duration::from_millis(2));

        assert_eq!(supervisor.runner(job).due, first.due);
    }

    #[tokio::test]
    async fn a_job_on_demand_runs_at_its_start_and_then_only_while_it_has_work() {
        static HAS_WORK: AtomicBool = AtomicBool::new(false);
        static RUNS: AtomicU32 = AtomicU32::new(0);
        let supervisor = Arc::new(Supervisor::default());
        let job = Job::new("test", "").every(Duration::from_millis(2)).on_demand();
        let count_run = Box::new(|| {
            RUNS.fetch_add(1, Relaxed);
            Ok(())
        });
        supervisor.spawn_thread(job, count_run).unwrap();
        supervisor.wake_when(job, Box::new(|| HAS_WORK.load(Relaxed)));

        tokio::time::sleep(50 * job.interval).await;
        assert!(RUNS.load(Relaxed) <= 1);

        HAS_WORK.store(true, Relaxed);
        let deadline = Instant::now() + ON_DEMAND_JOB_SLEEP / 2;
        while RUNS.load(Relaxed) < 5 {
            assert!(Instant::now() < deadline, "the job is not woken");
            tokio::time::sleep(job.interval).await;
        }
        supervisor.stop().await;
    }
}
