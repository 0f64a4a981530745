//! Flow observability for local containers: the data behind `top`, `flows`, the web UI and the flow log.
//!
//! The shards report once a second ([`vxmesh_datapath::core::connections`]). Totals and links are read from the history
//! without asking a worker, so their cost does not depend on the number of connections.
//!
//! | file | contents |
//! | --- | --- |
//! | `named` | a party with its workload, aliases and labels |
//! | `snapshot`, `local_names` | the names in the tables at one moment; those of this host's containers |
//! | `directory` | maps addresses to parties |
//! | `dns` | DNS queries, and the names that they give to addresses outside |
//! | `parties` | connections and links with named ends |
//! | `report_queue` | the shards' reports on their way to the history |
//! | `history` | totals, links, recent connections and queries of each container |
//! | `filter`, `search` | tests against the conditions of `flows`; the latest matches, and names that nothing has |
//! | `refusals` | the texts of rules, and refusals that two hosts have seen |
//! | `distinct_servers` | which refusals to keep if there are too many |
//! | `fold` | merges links that are too many |
//! | `log` | the file of `--flow-log` |
//! | `captures`, `probe_watches` | packet captures; the TAPs that `explain` watches |

mod captures;
mod directory;
mod distinct_servers;
mod dns;
mod filter;
mod fold;
mod history;
mod local_names;
mod log;
mod named;
mod parties;
mod probe_watches;
mod refusals;
mod report_queue;
mod search;
mod snapshot;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, SystemTime};

use futures_util::future::OptionFuture;
use rustix::time::{ClockId, clock_gettime};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};
use vxmesh_controlplane::dns::DnsSummary;
use vxmesh_controlplane::tables::listed;
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::connections::{ConnectionReport, ConnectionSnapshot, ConnectionStage, Denial, DenialCause};
use vxmesh_datapath::core::plan::Plan;
use vxmesh_datapath::core::policy::Direction;

use self::captures::CaptureRegistry;
use self::directory::NameDirectory;
use self::dns::NamedQuery;
use self::filter::FlowEnd;
pub(in crate::daemon) use self::fold::LinkFolding;
use self::history::TrafficHistory;
use self::log::FlowLog;
use self::named::NamedParty;
use self::parties::NamedFlow;
pub(in crate::daemon) use self::refusals::{join_refused_flows, join_refused_links};
use self::report_queue::ReportQueue;
use self::search::FlowSearch;
pub(in crate::daemon) use self::search::{HostList, explain_unknown};
use self::snapshot::NameSnapshot;
use super::policy_events::rule_text;
use crate::api;
use crate::api::conditions::FlowConditions;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::daemon::shared::state::{DaemonShared, generation, locked};
use crate::host::dns::{ClientAnswers, DnsClient, LoggedAnswer};
use crate::host::error::Error;

/// A name snapshot holds the state lock, so the next one waits for this many times the last one's CPU time. By the
/// wall clock, one preemption would leave new containers without a name for seconds.
const SNAPSHOT_BACKOFF_FACTOR: u32 = 30;
/// The limit on a node's links. With the longest names, they still fit into one message between nodes.
const MAX_NODE_LINKS: usize = 2000;
/// The limit on a node's calls. With the longest names, they still fit into one message between nodes.
const MAX_NODE_CALLS: usize = 8000;
/// How long DNS answers wait for a name snapshot that has their container.
const UNNAMED_ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Keeps the reports about connections, and runs captures.
#[derive(Debug)]
pub(in crate::daemon) struct TrafficObserver {
    shared: Arc<DaemonShared>,
    history: Mutex<TrafficHistory>,
    reports: ReportQueue,
    /// The plan at the last name snapshot, and the earliest time for the next. Held while a snapshot is taken.
    last_snapshot: Mutex<(Weak<Plan>, Instant)>,
    /// DNS answers whose containers are not in the snapshot yet. Held while answers are taken, so that no connection is
    /// named before its answer.
    unnamed_answers: Mutex<Vec<(DnsClient, ClientAnswers)>>,
    /// The containers that overflow the connection table. A copy, because `status` reads it under the state lock.
    crowded: Mutex<Vec<String>>,
    log: Option<FlowLog>,
    pub(in crate::daemon) captures: CaptureRegistry,
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// One moment on two clocks: DNS answers are stamped by the system's, and the history uses the data plane's.
struct ClockReading {
    system: std::time::Instant,
    dataplane: Now,
}

impl ClockReading {
    fn dataplane_time(&self, at: std::time::Instant) -> Now {
        self.dataplane.saturating_sub(self.system.saturating_duration_since(at))
    }
}

/// Parses a logged DNS answer. [`TrafficHistory::take_queries`] fills in `is_outside` and `refusal`.
fn read_answer(client: &Arc<NamedParty>, logged: &LoggedAnswer, clocks: &ClockReading) -> Option<NamedQuery> {
    let answer = DnsSummary::read(&logged.message)?;
    let denial = logged.refusal.map(|(cause, dry_run)| Denial {
        cause: DenialCause::Rule(cause),
        direction: Direction::Egress,
        dry_run,
    });
    let at = clocks.dataplane_time(logged.at);
    Some(NamedQuery { client: client.clone(), at, answer, is_outside: false, denial, refusal: None })
}

/// Whether a container has all selectors of the conditions.
fn is_selected(named: &NamedParty, conditions: &FlowConditions) -> bool {
    let end = FlowEnd { named: Some(named), ..Default::default() };
    conditions.selectors().all(|selector| end.is(selector))
}

impl TrafficObserver {
    pub(in crate::daemon) fn new(shared: Arc<DaemonShared>) -> Result<TrafficObserver, Error> {
        Ok(TrafficObserver {
            // Numbers rise across restarts, so a client's cursor stays valid.
            history: Mutex::new(TrafficHistory::new(generation())),
            reports: ReportQueue::new(shared.dataplane.reports()),
            last_snapshot: Mutex::new((Weak::new(), Instant::now())),
            unnamed_answers: Mutex::default(),
            crowded: Mutex::default(),
            log: shared.options.flow_log.clone().map(FlowLog::start).transpose()?,
            captures: CaptureRegistry::default(),
            shared,
        })
    }

    /// Snapshots the names whenever the tables change, since a container may be gone before its connections are
    /// reported.
    pub(in crate::daemon) async fn run_name_snapshots(self: Arc<Self>) {
        loop {
            match self.snapshot_names() {
                Some(later) => sleep_until(later).await,
                None => self.shared.names_changed.notified().await,
            }
        }
    }

    /// Consumes the shards' reports. Short work stays on the runtime's thread, because each additional blocking thread
    /// keeps memory of its own.
    pub(in crate::daemon) async fn follow_reports(self: Arc<Self>) {
        let mut job = self.shared.supervisor.runner(Job::OBSERVER);
        loop {
            let observer = self.clone();
            let work = tokio::select! {
                () = self.reports.arrival() => Some(spawn_blocking(move || observer.take_reports())),
                () = job.pause() => {
                    self.expire();
                    if self.captures.end_abandoned() {
                        Some(spawn_blocking(move || observer.captures.sync_workers(&observer.shared)))
                    } else if !self.shared.dns.service.log.is_empty() {
                        Some(spawn_blocking(move || observer.catch_up()))
                    } else {
                        None
                    }
                }
            };
            job.run(async { OptionFuture::from(work).await.unwrap_or(Ok(())) }).await;
        }
    }

    /// Takes a name snapshot if the tables have changed. If the rate limit forbids that, returns when to retry.
    pub(in crate::daemon) fn snapshot_names(&self) -> Option<Instant> {
        let mut last_snapshot = locked(&self.last_snapshot);
        let plan = Arc::downgrade(&self.shared.plan.load());
        match &*last_snapshot {
            (known, _) if known.ptr_eq(&plan) => return None,
            (_, later) if Instant::now() < *later => return Some(*later),
            _ => {}
        }

        let state = self.shared.lock();
        let began = thread_cpu_time();
        let snapshot = NameSnapshot::take(&state.node, &self.shared.options.name, self.shared.own.id());
        drop(state);
        locked(&self.history).directory.apply_snapshot(snapshot, self.shared.dataplane.now());

        let cost = thread_cpu_time().saturating_sub(began);
        *last_snapshot = (plan, Instant::now() + cost * SNAPSHOT_BACKOFF_FACTOR);
        None
    }

    /// Updates what the observer needs to show traffic by name instead of by address: takes a new snapshot of the names
    /// in the cluster's tables, and moves the DNS answers logged since the last call into the history of the containers
    /// that asked.
    fn catch_up(&self) {
        self.snapshot_names();

        // Start with the answers that an earlier call has put back because it could not identify their client.
        let mut unnamed = locked(&self.unnamed_answers);
        let waiting: Vec<_> = unnamed.drain(..).chain(self.shared.dns.service.log.take()).collect();
        // The DNS log has times of the system's clock, and the history those of the data plane's. This converts them.
        let clocks = ClockReading { system: std::time::Instant::now(), dataplane: self.shared.dataplane.now() };

        for (client, logged) in waiting {
            let Some(first_at) = logged.answers.first().map(|answer| answer.at) else { continue };
            let container = locked(&self.history).directory.dns_client(&client, clocks.dataplane_time(first_at));
            let Some(container) = container else {
                // A new container may ask before a snapshot has its name. Keep its answers for a later call.
                if first_at.elapsed() < UNNAMED_ANSWER_TIMEOUT {
                    unnamed.push((client, logged));
                }
                continue;
            };

            let queries: Vec<_> =
                logged.answers.iter().filter_map(|answer| read_answer(&container, answer, &clocks)).collect();
            // Look up the texts of the firewall rules that have refused queries, so that the history can quote them.
            self.learn_rules(queries.iter().filter_map(|query| query.denial));

            let are_more = logged.left_out > 0;
            let refused = locked(&self.history).take_queries(&container, queries, are_more, clocks.dataplane);
            // Refused queries go into the flow log as dropped connections.
            if let Some(log) = &self.log
                && !refused.is_empty()
            {
                let flows_left_out = 0;
                log.add(refused, flows_left_out, self.epoch());
            }
        }
    }

    /// Looks up the texts of rules that have not refused anything before.
    fn learn_rules(&self, denials: impl Iterator<Item = Denial>) {
        let needed = denials.collect();
        let lacking = locked(&self.history).directory.rules.lacking(needed);
        for denial in lacking {
            let text = rule_text(&self.shared.lock().node.tables, denial);
            locked(&self.history).directory.rules.learn(denial, text);
        }
    }

    /// Returns once the history has all reports that the shards have sent.
    fn take_reports(&self) {
        self.reports.drain(&mut |reports| self.take(reports));
    }

    /// Adds the shards' reports to the history, and their ended connections to the flow log.
    fn take(&self, reports: Vec<ConnectionReport>) {
        self.catch_up();
        let links = reports.iter().flat_map(|report| &report.links);
        let connections = reports.iter().flat_map(|report| &report.connections);
        let link_denials = links.filter_map(|(link, _)| link.denial);
        self.learn_rules(link_denials.chain(connections.filter_map(|connection| connection.denial)));

        let now = self.shared.dataplane.now();
        let left_out = reports.iter().map(|report| report.left_out).sum();
        let mut ended = Vec::new();
        for report in reports {
            locked(&self.history).take(report, now, &mut |flow| {
                if self.log.is_some() {
                    ended.push(flow.clone());
                }
            });
        }

        if let Some(log) = &self.log
            && !ended.is_empty()
        {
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
    pub(in crate::daemon) fn traffic(&self, query: &api::TrafficQuery, max_links: usize) -> api::TrafficReport {
        self.catch_up();

        let history = locked(&self.history);
        let now = self.shared.dataplane.now();
        let containers = history.containers(now).map(|(shown, _)| shown).collect();
        let links = if query.no_links { Vec::new() } else { history.links(now) };
        drop(history);

        let mut links = links.iter().map(|recent| recent.parties.link(&recent.link, recent.sum, recent.idle)).collect();
        let focus = query.focus.as_deref().unwrap_or_default();
        let host = Some(&*self.shared.options.name);
        let folded_links = LinkFolding { max_links: max_links.min(MAX_NODE_LINKS), focus, host }.apply(&mut links);

        let full_uplink = self.shared.full_uplink().map(|full| full.to_string());
        let bottlenecks = full_uplink.into_iter().chain(self.shared.held_back(&|_| true));
        let warnings = bottlenecks.map(|what| format!("on {}, {what}", self.shared.options.name)).collect();
        api::TrafficReport { containers, links, folded_links, warnings, ..Default::default() }
    }

    /// The `max` oldest containers, each with its total of failed outgoing connections.
    pub(in crate::daemon) fn oldest(&self, max: usize) -> Vec<(api::ContainerTraffic, u64)> {
        let now = self.shared.dataplane.now();
        locked(&self.history).containers(now).take(max).map(|(shown, refused)| (shown.traffic, refused)).collect()
    }

    /// Lists this host's open and recent connections that match `query`. `after` is the cursor of a polling client,
    /// which gets only connections with a higher number. Waits for the workers.
    pub(in crate::daemon) fn flows(
        &self,
        query: &api::FlowQuery,
        after: Option<u64>,
    ) -> Result<HostList<api::FlowReport>, Error> {
        let conditions = FlowConditions::new(query).map_err(Error::invalid)?;
        self.catch_up();
        self.take_reports();

        let mut search = FlowSearch::new(&conditions);
        let now = self.shared.dataplane.now();

        // Search the history first. Without a cursor, skip its open connections, which are read from the shards below.
        // With one, skip those that have timed out without a further packet (`Faded`): the client has seen them as
        // open, and nothing has happened since.
        let needless = if after.is_some() { ConnectionStage::Faded } else { ConnectionStage::Open };
        let history = locked(&self.history);
        for flow in history.flows(after).filter(|flow| flow.connection.stage != needless) {
            search.see(flow, flow.connection.began, [flow.view(now)]);
        }
        let next = history.number;
        drop(history);

        if after.is_none() {
            self.each_present(&mut |flow, _| search.see(&flow, flow.connection.began, [flow.view(now)]));
        }

        let epoch = self.epoch();
        Ok(search.finish(next, |flow| flow.show(epoch)))
    }

    /// This host's latest DNS queries. With `after`, only those with a higher number.
    pub(in crate::daemon) fn dns_queries(
        &self,
        query: &api::FlowQuery,
        after: Option<u64>,
    ) -> Result<HostList<api::DnsQuery>, Error> {
        let conditions = FlowConditions::new(query).map_err(Error::invalid)?;
        self.catch_up();

        let mut search = FlowSearch::new(&conditions);
        let now = self.shared.dataplane.now();
        let history = locked(&self.history);
        for query in history.queries(after) {
            search.see(query, query.at, query.views(now));
        }
        let next = history.number;
        let lacking = history.lacking_queries(now);
        let epoch = self.epoch();
        drop(history);

        let warning = format!(
            "some DNS queries from {} are missing, because too many arrived at the same time",
            listed(&lacking)
        );
        let warnings = if lacking.is_empty() { Vec::new() } else { vec![warning] };
        Ok(HostList { warnings, ..search.finish(next, |query| query.show(epoch)) })
    }

    /// What the local containers that `query` selects as clients have called so far.
    pub(in crate::daemon) fn calls(&self, query: &api::FlowQuery) -> Result<api::Calls, Error> {
        let conditions = FlowConditions::new(query).map_err(Error::invalid)?;
        self.catch_up();

        // A connection moves from its shard through a report into the history. Reading in that order misses none.
        let mut present = BTreeSet::new();
        self.each_present(&mut |flow, history| {
            if flow.connection.outgoing && is_selected(flow.own(), &conditions) {
                present.extend(history.calls_of(&flow));
            }
        });
        self.take_reports();
        let mut calls = locked(&self.history).calls(&|named| is_selected(named, &conditions));
        calls.calls.extend(present);

        calls.calls.sort_unstable();
        calls.calls.dedup();
        calls.is_complete &= calls.calls.len() <= MAX_NODE_CALLS;
        calls.calls.truncate(MAX_NODE_CALLS);
        Ok(calls)
    }

    /// The connections of these local endpoints that were refused for their TLS server name or HTTP host, no longer
    /// than `max_age` ago. Waits for the workers.
    pub(in crate::daemon) fn refused_for_server_name(
        &self,
        endpoints: &[String],
        max_age: Duration,
    ) -> Vec<ConnectionSnapshot> {
        self.catch_up();
        let oldest = self.shared.dataplane.now().saturating_sub(max_age);
        let mut refused = Vec::new();
        let mut see = |flow: &NamedFlow| {
            let denial = flow.connection.denial.filter(|denial| !denial.dry_run);
            if denial.is_some_and(|denial| denial.cause == DenialCause::ServerName)
                && flow.connection.last >= oldest
                && flow.own().party.id.as_ref().is_some_and(|id| endpoints.contains(id))
            {
                refused.push(flow.connection.clone());
            }
        };

        // A connection moves from its shard through a report into the history. Reading in that order misses none.
        self.each_present(&mut |flow, _| see(&flow));
        self.take_reports();
        for flow in locked(&self.history).flows(None) {
            see(flow);
        }
        refused
    }

    /// Reads the names of the whole cluster.
    pub(in crate::daemon) fn with_directory<T>(&self, read: impl FnOnce(&NameDirectory) -> T) -> T {
        self.snapshot_names();
        read(&locked(&self.history).directory)
    }

    /// Calls `take` for each connection in the shards' tables that no other node reports.
    fn each_present(&self, take: &mut dyn FnMut(NamedFlow, &TrafficHistory)) {
        self.shared.dataplane.connections(&mut |connections| {
            self.learn_rules(connections.iter().filter_map(|connection| connection.denial));
            let history = locked(&self.history);
            for flow in connections.into_iter().filter_map(|connection| history.name(connection)) {
                take(flow, &history);
            }
        });
    }

    /// Recreates the flow log after a rotation, without waiting for the next connection.
    pub(in crate::daemon) fn reopen_log(&self) {
        if let Some(log) = &self.log {
            log.add(Vec::new(), 0, self.epoch());
        }
    }

    /// At shutdown, writes the open connections to the flow log, since the next daemon counts from zero. Waits for the
    /// workers, and then at most `timeout` for the disk.
    pub(in crate::daemon) fn finish(&self, timeout: Duration) {
        let Some(log) = &self.log else { return };
        let mut open = Vec::new();
        self.each_present(&mut |flow, _| open.push(flow));
        log.add(open, 0, self.epoch());
        log.finish(timeout);
    }

    /// Why connections are missing in `flows` or in the log.
    pub(in crate::daemon) fn problems(&self) -> Vec<ActiveProblem> {
        let mut problems = Vec::new();
        let crowded = locked(&self.crowded).clone();
        if !crowded.is_empty() {
            problems.push(codes::flows_incomplete(crowded.join(","), listed(&crowded)));
        }
        if let Some(log) = &self.log {
            problems.extend(log.problems());
        }
        problems
    }
}
