//! Flow observability for local containers: the data behind `top`, `flows`, the web UI and the flow log.
//!
//! The shards report once a second ([`crate::core::connections`]). Totals and links are read from the history without
//! asking a worker, so their cost does not depend on the number of connections.
//!
//! | file | contents |
//! | --- | --- |
//! | `directory` | maps addresses to names |
//! | `parties` | connections with named ends, and filters |
//! | `history` | totals, links and recent connections of each container |
//! | `log` | the file of `--flow-log` |
//! | `captures`, `probe_watches` | packet captures; the TAPs that `explain` watches |

mod captures;
mod directory;
mod history;
mod log;
mod parties;
mod probe_watches;

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::Receiver;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use self::captures::CaptureRegistry;
use self::directory::NameSnapshot;
use self::history::TrafficHistory;
use self::log::FlowLog;
use self::parties::{FlowMatcher, NamedFlow};
use super::state::{ActiveProblem, DaemonShared, generation, locked};
use crate::api;
use crate::core::connections::{ConnectionReport, ConnectionStage, MAX_RECORDS_PER_CONTAINER, MAX_RECORDS_PER_HOST};
use crate::core::plan::Plan;
use crate::core::tables::listed;
use crate::host::error::Error;

/// A name snapshot holds the state lock, so the next one waits this many times as long as the last one took.
const SNAPSHOT_BACKOFF_FACTOR: u32 = 30;
/// How often old links and abandoned captures are removed.
const HISTORY_EXPIRY_INTERVAL: Duration = Duration::from_secs(2);
/// The limit on a node's forwarded links, and separately on its failed ones.
const MAX_NODE_LINKS: usize = 500;

/// One host's part of [`api::Flows`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HostFlows {
    pub(super) flows: Vec<api::Flow>,
    pub(super) left_out: u64,
    /// The cursor: the number of the node's last retained connection.
    pub(super) next: u64,
}

/// Keeps the reports about connections, and runs captures.
#[derive(Debug)]
pub(super) struct TrafficObserver {
    shared: Arc<DaemonShared>,
    history: Mutex<TrafficHistory>,
    /// The plan at the last name snapshot, and the earliest time for the next. Held while a snapshot is taken.
    last_snapshot: Mutex<(Weak<Plan>, Instant)>,
    /// The containers that overflow the connection table. A copy, because `status` reads it under the state lock.
    crowded: Mutex<Vec<String>>,
    log: Option<FlowLog>,
    pub(super) captures: CaptureRegistry,
}

impl TrafficObserver {
    pub(super) fn new(shared: Arc<DaemonShared>) -> Result<TrafficObserver, Error> {
        Ok(TrafficObserver {
            // Numbers rise across restarts, so a client's cursor stays valid.
            history: Mutex::new(TrafficHistory::new(generation())),
            last_snapshot: Mutex::new((Weak::new(), Instant::now())),
            crowded: Mutex::default(),
            log: shared.options.flow_log.clone().map(FlowLog::start).transpose()?,
            captures: CaptureRegistry::default(),
            shared,
        })
    }

    /// Snapshots the names whenever the tables change, since a container may be gone before its connections are
    /// reported.
    pub(super) async fn follow_names(self: Arc<Self>) {
        loop {
            match self.snapshot_names() {
                Some(later) => sleep_until(later).await,
                None => self.shared.names_changed.notified().await,
            }
        }
    }

    /// Consumes the shards' reports. Short work stays on the runtime's thread, because each additional blocking thread
    /// keeps memory of its own.
    pub(super) async fn follow_reports(self: Arc<Self>, mut reports: Receiver<Vec<ConnectionReport>>) {
        let mut tidy = interval(HISTORY_EXPIRY_INTERVAL);
        tidy.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let observer = self.clone();
            let work = tokio::select! {
                Some(taken) = reports.recv() => spawn_blocking(move || observer.take(taken)),
                _ = tidy.tick() => {
                    self.expire();
                    if !self.captures.end_abandoned() {
                        continue;
                    }
                    spawn_blocking(move || observer.captures.sync_workers(&observer.shared))
                }
            };
            if work.await.is_err() {
                return;
            }
        }
    }

    /// Takes a name snapshot if the tables have changed. If the rate limit forbids that, returns when to retry.
    pub(super) fn snapshot_names(&self) -> Option<Instant> {
        let mut counted = locked(&self.last_snapshot);
        let plan = Arc::downgrade(&self.shared.plan.load());
        match &*counted {
            (known, _) if known.ptr_eq(&plan) => return None,
            (_, later) if Instant::now() < *later => return Some(*later),
            _ => {}
        }
        let (state, began) = (self.shared.lock(), Instant::now());
        let census = NameSnapshot::take(&state.host, &self.shared.options.name);
        drop(state);
        *counted = (plan, Instant::now() + began.elapsed() * SNAPSHOT_BACKOFF_FACTOR);
        locked(&self.history).directory.follow(census, self.shared.dataplane.now());
        None
    }

    fn take(&self, reports: Vec<ConnectionReport>) {
        self.snapshot_names();
        let (now, mut ended) = (self.shared.dataplane.now(), Vec::new());
        let left_out = reports.iter().map(|report| report.left_out).sum();
        let mut keep = |flow: &NamedFlow| ended.extend(self.log.as_ref().map(|_| flow.clone()));
        reports.into_iter().for_each(|report| locked(&self.history).take(report, now, &mut keep));
        if let Some(log) = self.log.as_ref().filter(|_| !ended.is_empty()) {
            log.add(ended, left_out, self.epoch());
        }
    }

    fn expire(&self) {
        let now = self.shared.dataplane.now();
        locked(&self.history).expire(now);
        let crowded = locked(&self.history).crowded(now);
        *locked(&self.crowded) = crowded;
    }

    /// The zero of the data plane's clock, in terms of the current wall clock.
    fn epoch(&self) -> SystemTime {
        SystemTime::now() - self.shared.dataplane.now()
    }

    /// This host's containers, and their links.
    pub(super) fn traffic(&self) -> api::Traffic {
        self.snapshot_names();
        let history = locked(&self.history);
        let containers = history.containers(self.shared.dataplane.now()).map(|(shown, _)| shown);
        api::Traffic { containers: containers.collect(), links: history.links(MAX_NODE_LINKS), missing: Vec::new() }
    }

    /// The `most` oldest containers, each with its total of failed outgoing connections.
    pub(super) fn oldest(&self, max: usize) -> Vec<(api::ContainerTraffic, u64)> {
        locked(&self.history).containers(self.shared.dataplane.now()).take(max).collect()
    }

    /// This host's open and latest connections. With `after`, only connections with a higher number.
    /// Waits for the workers.
    pub(super) fn flows(&self, filter: &api::FlowFilter, after: Option<u64>) -> HostFlows {
        self.snapshot_names();
        let sieve = FlowMatcher::new(filter);
        let mut latest = LatestFlows::new(filter.last.unwrap_or(usize::MAX).min(api::MOST_FLOWS));
        let history = locked(&self.history);
        // Without a cursor, open connections come from the shards, below. With one, the client has already seen all
        // there is of a `Faded` connection.
        let needless = if after.is_some() { ConnectionStage::Faded } else { ConnectionStage::Open };
        let kept = history.flows().filter(|kept| after.is_none_or(|after| kept.number > after));
        let kept = kept.map(|kept| &kept.flow).filter(|flow| flow.connection.stage != needless);
        kept.filter(|flow| sieve.passes(flow)).for_each(|flow| latest.add(flow.clone()));
        let next = history.number;
        drop(history);
        if after.is_none() {
            self.each_present(&mut |flow| {
                if sieve.passes(&flow) {
                    latest.add(flow);
                }
            });
        }
        latest.trim();
        let epoch = self.epoch();
        let flows = latest.flows.iter().map(|flow| flow.show(epoch)).collect();
        HostFlows { flows, left_out: latest.left_out, next }
    }

    /// Calls `take` for each connection in the shards' tables that no other node reports.
    fn each_present(&self, take: &mut dyn FnMut(NamedFlow)) {
        self.shared.dataplane.connections(&mut |connections| {
            let directory = &locked(&self.history).directory;
            for connection in connections {
                let own = directory.owner(connection.owner, connection.last);
                own.and_then(|own| NamedFlow::new(directory, &own, connection)).map(&mut *take);
            }
        });
    }

    /// Recreates the flow log after a rotation, without waiting for the next connection.
    pub(super) fn reopen_log(&self) {
        if let Some(log) = &self.log {
            log.add(Vec::new(), 0, self.epoch());
        }
    }

    /// At shutdown, writes the open connections to the flow log, since the next daemon counts from zero. Waits for the
    /// workers, and then at most `patience` for the disk.
    pub(super) fn finish(&self, timeout: Duration) {
        let Some(log) = &self.log else { return };
        let mut open = Vec::new();
        self.each_present(&mut |flow| open.push(flow));
        log.add(open, 0, self.epoch());
        log.finish(timeout);
    }

    /// Why connections are missing in `flows` or in the log.
    pub(super) fn problems(&self) -> impl Iterator<Item = ActiveProblem> {
        let names = locked(&self.crowded).clone();
        let crowded = (!names.is_empty()).then(|| {
            let what = format!(
                "`vxmesh flows` lacks connections of {}, because a container has {MAX_RECORDS_PER_CONTAINER} at \
                 most there, and a host {MAX_RECORDS_PER_HOST}; they work, and `vxmesh top` shows who has so many",
                listed(&names)
            );
            ActiveProblem::of("traffic", &names.join(","), what)
        });
        crowded.into_iter().chain(ActiveProblem::about("traffic", self.log.as_ref().and_then(FlowLog::problem)))
    }
}

/// Keeps the `most` connections that began last.
struct LatestFlows {
    flows: Vec<NamedFlow>,
    max: usize,
    left_out: u64,
}

impl LatestFlows {
    fn new(max: usize) -> LatestFlows {
        LatestFlows { flows: Vec::new(), max, left_out: 0 }
    }

    fn add(&mut self, flow: NamedFlow) {
        self.flows.push(flow);
        if self.flows.len() > 2 * self.max {
            self.trim();
        }
    }

    fn trim(&mut self) {
        if self.flows.len() > self.max {
            self.flows.select_nth_unstable_by_key(self.max, |flow| std::cmp::Reverse(flow.connection.began));
            self.left_out += self.flows.drain(self.max..).count() as u64;
        }
    }
}
