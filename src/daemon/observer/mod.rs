//! Watches the traffic of this host's containers.
//!
//! The workers report each second ([`crate::core::connections`]). Sums and links are read from the history, without a
//! question to a worker, so their cost does not depend on the number of connections.
//!
//! | file | contents |
//! | --- | --- |
//! | `directory` | the names behind addresses |
//! | `parties` | connections with their names, and users' filters |
//! | `history` | sums, links and the latest connections of each container |
//! | `log` | the file of `--flow-log` |
//! | `captures` | copies of a container's frames |

mod captures;
mod directory;
mod history;
mod log;
mod parties;

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::Receiver;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};

use self::captures::Captures;
use self::directory::Census;
use self::history::History;
use self::log::FlowLog;
use self::parties::{NamedFlow, Sieve};
use super::state::{Fault, Shared, generation, locked};
use crate::api;
use crate::core::connections::{MOST_OF_CONTAINER, MOST_OF_HOST, Report, Stage};
use crate::core::plan::Plan;
use crate::core::tables::listed;
use crate::host::error::Error;

/// After a census, the next one waits this many times as long as it has taken. A census holds the state's lock.
const REST: u32 = 30;
/// How often old links and abandoned captures are removed.
const TIDY: Duration = Duration::from_secs(2);
/// Most large links of a host, and most refused ones.
const LINKS: usize = 500;

/// One host's part of [`api::Flows`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HostFlows {
    pub(super) flows: Vec<api::Flow>,
    pub(super) left_out: u64,
    /// The number of the host's last kept connection.
    pub(super) next: u64,
}

/// Keeps the reports about connections, and runs captures.
#[derive(Debug)]
pub(super) struct Observer {
    shared: Arc<Shared>,
    history: Mutex<History>,
    /// The plan at the last census, and when the next one may begin. Held during a census.
    counted: Mutex<(Weak<Plan>, Instant)>,
    /// The containers with too many connections. `status` reads this under the state's lock.
    crowded: Mutex<Vec<String>>,
    log: Option<FlowLog>,
    pub(super) captures: Captures,
}

impl Observer {
    pub(super) fn new(shared: Arc<Shared>) -> Result<Observer, Error> {
        Ok(Observer {
            // Numbers rise across restarts, so followers miss nothing.
            history: Mutex::new(History::new(generation())),
            counted: Mutex::new((Weak::new(), Instant::now())),
            crowded: Mutex::default(),
            log: shared.options.flow_log.clone().map(FlowLog::start).transpose()?,
            captures: Captures::default(),
            shared,
        })
    }

    /// Keeps the names up to date, until the runtime ends. Containers may be gone before their connections are reported.
    pub(super) async fn follow_names(self: Arc<Self>) {
        loop {
            match self.take_census() {
                Some(later) => sleep_until(later).await,
                None => self.shared.names_changed.notified().await,
            }
        }
    }

    /// Takes the workers' reports, until the runtime ends. Short work stays on the runtime's thread, because each
    /// further thread of the pool keeps memory of its own.
    pub(super) async fn follow_reports(self: Arc<Self>, mut reports: Receiver<Vec<Report>>) {
        let mut tidy = interval(TIDY);
        tidy.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let observer = self.clone();
            let work = tokio::select! {
                Some(taken) = reports.recv() => spawn_blocking(move || observer.take(taken)),
                _ = tidy.tick() => {
                    self.tidy();
                    if !self.captures.end_abandoned() {
                        continue;
                    }
                    spawn_blocking(move || observer.captures.tell(&observer.shared))
                }
            };
            if work.await.is_err() {
                return;
            }
        }
    }

    /// Reads the names anew, if the tables have changed. Returns when to try again, if it is too early for that.
    fn take_census(&self) -> Option<Instant> {
        let mut counted = locked(&self.counted);
        let plan = Arc::downgrade(&self.shared.plan.load());
        match &*counted {
            (known, _) if known.ptr_eq(&plan) => return None,
            (_, later) if Instant::now() < *later => return Some(*later),
            _ => {}
        }
        let (state, began) = (self.shared.lock(), Instant::now());
        let census = Census::take(&state.host, &self.shared.options.name);
        drop(state);
        *counted = (plan, Instant::now() + began.elapsed() * REST);
        locked(&self.history).directory.follow(census, self.shared.dataplane.now());
        None
    }

    fn take(&self, reports: Vec<Report>) {
        self.take_census();
        let (now, mut ended) = (self.shared.dataplane.now(), Vec::new());
        let left_out = reports.iter().map(|report| report.left_out).sum();
        let mut keep = |flow: &NamedFlow| ended.extend(self.log.as_ref().map(|_| flow.clone()));
        reports.into_iter().for_each(|report| locked(&self.history).take(report, now, &mut keep));
        if let Some(log) = self.log.as_ref().filter(|_| !ended.is_empty()) {
            log.add(ended, left_out, self.epoch());
        }
    }

    fn tidy(&self) {
        let now = self.shared.dataplane.now();
        locked(&self.history).tidy(now);
        let crowded = locked(&self.history).crowded(now);
        *locked(&self.crowded) = crowded;
    }

    /// When the workers' clock began, by the clock of now.
    fn epoch(&self) -> SystemTime {
        SystemTime::now() - self.shared.dataplane.now()
    }

    /// This host's containers, and their links.
    pub(super) fn traffic(&self) -> api::Traffic {
        self.take_census();
        let history = locked(&self.history);
        let containers = history.containers(self.shared.dataplane.now()).map(|(shown, _)| shown);
        api::Traffic { containers: containers.collect(), links: history.links(LINKS), missing: Vec::new() }
    }

    /// The `most` oldest containers, each with all connections that it has begun in vain.
    pub(super) fn oldest(&self, most: usize) -> Vec<(api::ContainerTraffic, u64)> {
        locked(&self.history).containers(self.shared.dataplane.now()).take(most).collect()
    }

    /// This host's open and latest connections. With `after`, only connections with a higher number.
    /// Waits for the workers.
    pub(super) fn flows(&self, filter: &api::FlowFilter, after: Option<u64>) -> HostFlows {
        self.take_census();
        let sieve = Sieve::new(filter);
        let mut latest = Latest::new(filter.last.unwrap_or(usize::MAX).min(api::MOST_FLOWS));
        let history = locked(&self.history);
        // A list has the open ones from the workers. Followers have heard all of a faded one.
        let needless = if after.is_some() { Stage::Faded } else { Stage::Open };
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

    /// Gives `take` each connection that the workers have, and no other host reports.
    fn each_present(&self, take: &mut dyn FnMut(NamedFlow)) {
        self.shared.dataplane.connections(&mut |connections| {
            let directory = &locked(&self.history).directory;
            for connection in connections {
                let own = directory.owner(connection.owner, connection.last);
                own.and_then(|own| NamedFlow::new(directory, own, connection)).map(&mut *take);
            }
        });
    }

    /// Makes the log's file anew if it was moved away, without waiting for the next connection.
    pub(super) fn reopen_log(&self) {
        if let Some(log) = &self.log {
            log.add(Vec::new(), 0, self.epoch());
        }
    }

    /// Writes the open connections into the log, since the next daemon counts anew. Blocks for `patience` at most, beside
    /// the workers' time.
    pub(super) fn finish(&self, patience: Duration) {
        let Some(log) = &self.log else { return };
        let mut open = Vec::new();
        self.each_present(&mut |flow| open.push(flow));
        log.add(open, 0, self.epoch());
        log.finish(patience);
    }

    /// Why connections are missing in `flows` or in the log.
    pub(super) fn problems(&self) -> impl Iterator<Item = Fault> {
        let names = locked(&self.crowded).clone();
        let crowded = (!names.is_empty()).then(|| {
            let what = format!(
                "`vxmesh flows` lacks connections of {}, because a container has {MOST_OF_CONTAINER} at most there, and a host {MOST_OF_HOST}; they work, and `vxmesh top` shows who has so many",
                listed(&names)
            );
            Fault::of("traffic", &names.join(","), what)
        });
        crowded.into_iter().chain(Fault::about("traffic", self.log.as_ref().and_then(FlowLog::problem)))
    }
}

/// The connections that began last.
struct Latest {
    flows: Vec<NamedFlow>,
    most: usize,
    left_out: u64,
}

impl Latest {
    fn new(most: usize) -> Latest {
        Latest { flows: Vec::new(), most, left_out: 0 }
    }

    fn add(&mut self, flow: NamedFlow) {
        self.flows.push(flow);
        if self.flows.len() > 2 * self.most {
            self.trim();
        }
    }

    fn trim(&mut self) {
        if self.flows.len() > self.most {
            self.flows.select_nth_unstable_by_key(self.most, |flow| std::cmp::Reverse(flow.connection.began));
            self.left_out += self.flows.drain(self.most..).count() as u64;
        }
    }
}
