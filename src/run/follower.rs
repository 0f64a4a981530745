//! Follows refusals while the command runs, since the daemon keeps only the latest connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use anyhow::anyhow;

use super::advice::Advisor;
use super::background;
use super::learning::{LearnedList, Learner};
use super::localhost_watch::LocalhostWatch;
use super::proxy::{ProxyReport, ProxyVerdict};
use super::summary::RefusalTally;
use super::verdict::is_reverse_lookup;
use crate::api::{self, FlowReport, Verdict};
use crate::client::encode;

const REFUSAL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The daemon forgets the names of /etc/hosts after a day.
const STATIC_HOSTS_INTERVAL: Duration = Duration::from_secs(3600);
/// Longer than a refused connection stays in the data plane's table after its last packet.
const UNREPORTED_SECONDS: u64 = 10;
/// Two reports of one flow differ in their start by less, since the daemon converts it to the wall clock each time.
const START_TOLERANCE: Duration = Duration::from_millis(250);
const MAX_COUNTED_FLOWS: usize = 16_384;

/// What `vxmesh run` prints after the command.
#[derive(Default)]
pub(super) struct Summary {
    pub(super) lines: Vec<String>,
    /// Why the lines are not complete.
    pub(super) failure: Option<anyhow::Error>,
    /// With `--learn`.
    pub(super) learned: Option<LearnedList>,
    pub(super) has_refusals: bool,
    pub(super) is_log_file_wrong: bool,
}

pub(super) struct RefusalFollower {
    /// Dropping it ends the thread.
    stop: Sender<()>,
    thread: JoinHandle<Summary>,
}

/// Where refusals come from, and where they go.
pub(super) struct RefusalSources {
    pub(super) advisor: Advisor,
    pub(super) proxy_reports: Receiver<ProxyReport>,
    pub(super) localhost: LocalhostWatch,
    /// This process is the host's server at these ports.
    pub(super) published: BTreeSet<u16>,
    pub(super) static_hosts: api::StaticHosts,
    pub(super) tally: RefusalTally,
    /// With `--learn`.
    pub(super) learner: Option<Learner>,
}

struct Follower {
    sources: RefusalSources,
    /// `None` before the first poll.
    cursor: Option<String>,
    counted: CountedFlows,
    /// Refused flows that are not in the tally yet. A query may wait here for some seconds.
    unjudged: Vec<FlowReport>,
}

impl RefusalFollower {
    pub(super) fn start(sources: RefusalSources) -> io::Result<RefusalFollower> {
        let (stop, stopped) = mpsc::channel();
        let follower = Follower { sources, cursor: None, counted: CountedFlows::default(), unjudged: Vec::new() };
        let thread = background::spawn(move || follower.run(&stopped))?;
        Ok(RefusalFollower { stop, thread })
    }

    pub(super) fn finish(self) -> Summary {
        drop(self.stop);
        match self.thread.join() {
            Ok(summary) => summary,
            Err(_) => Summary { failure: Some(anyhow!("the list of refusals was lost")), ..Summary::default() },
        }
    }
}

impl Follower {
    /// Collects the command's refused connections until `stopped` says that it has ended. Returns the summary to print,
    /// which with `--learn` includes the learned allowlist.
    fn run(mut self, stopped: &Receiver<()>) -> Summary {
        let mut hosts_due = Instant::now() + STATIC_HOSTS_INTERVAL;
        while stopped.recv_timeout(REFUSAL_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            // The host's daemon may be restarting. The next turn tries again, and the last one reports the error.
            _ = self.poll();
            self.judge_flows(true);

            // Register the names of /etc/hosts again now and then, since the daemon forgets them after a day.
            let RefusalSources { advisor, static_hosts, .. } = &self.sources;
            if Instant::now() >= hosts_due && advisor.endpoint.register_static_hosts(static_hosts).is_ok() {
                hosts_due = Instant::now() + STATIC_HOSTS_INTERVAL;
            }
        }

        // The command has ended. Fetch its last refusals, which a poll would list only seconds later.
        let unreported = self.take_unreported_flows();
        let mut failure = unreported.and(self.poll()).err();
        self.judge_flows(false);
        let RefusalSources { advisor, localhost, mut tally, learner, .. } = self.sources;
        tally.finish(&localhost.own_ports);

        let mut lines = tally.lines();
        let mut learned = None;
        if let Some(learner) = learner {
            match learner.finish(&advisor, &tally, &localhost.own_ports) {
                Ok(list) => {
                    lines.extend(list.lines());
                    learned = Some(list);
                }
                Err(error) => failure = Some(error),
            }
        }

        Summary {
            lines,
            failure,
            learned,
            has_refusals: tally.has_refusals(),
            is_log_file_wrong: tally.is_log_file_wrong,
        }
    }

    fn poll(&mut self) -> anyhow::Result<()> {
        self.take_proxy_reports();
        let localhost = self.take_localhost_attempts();

        let filter = self.cursor.as_ref().map(|cursor| format!("&after={}", encode(cursor))).unwrap_or_default();
        let api::FlowList { flows, coverage } = self.sources.advisor.endpoint.failed_flows(&filter)?;
        self.cursor = Some(coverage.next);
        self.sources.tally.unlisted += coverage.left_out;
        self.count(flows);

        if let Some(learner) = &mut self.sources.learner {
            learner.fetch_lookups(&self.sources.advisor)?;
        }
        Ok(localhost?)
    }

    /// With a cursor, the daemon lists a refused connection only seconds later. Without one, it lists all.
    fn take_unreported_flows(&mut self) -> anyhow::Result<()> {
        if self.cursor.is_none() {
            return Ok(());
        }
        let mut flows = self.sources.advisor.endpoint.failed_flows(&format!("&since={UNREPORTED_SECONDS}"))?.flows;
        flows.retain(|report| !is_query(report));
        self.count(flows);
        Ok(())
    }

    fn count(&mut self, mut flows: Vec<FlowReport>) {
        flows.retain(|report| report.flow.fate.verdict == Verdict::Dropped);
        flows.retain(|report| is_query(report) || self.counted.insert(report));
        let reverse = flows.extract_if(.., |it| is_query(it) && is_reverse_lookup(&it.flow.destination.name));
        self.sources.tally.reverse_lookups += reverse.count();
        self.unjudged.append(&mut flows);
    }

    /// `is_running` says whether the command still runs.
    fn judge_flows(&mut self, is_running: bool) {
        for refusal in self.sources.advisor.take_refusals(&mut self.unjudged, is_running) {
            self.sources.tally.add(refusal);
        }
    }

    fn take_proxy_reports(&mut self) {
        let RefusalSources { advisor, proxy_reports, tally, learner, .. } = &mut self.sources;
        for report in proxy_reports.try_iter() {
            if let Some(refusal) = advisor.of_proxy(&report) {
                tally.add(refusal);
            }
            if let Some(learner) = learner
                && report.verdict == ProxyVerdict::Allowed
            {
                learner.add_proxied(advisor.learned_from_proxy(&report));
            }
        }
    }

    fn take_localhost_attempts(&mut self) -> io::Result<()> {
        let RefusalSources { advisor, localhost, published, tally, .. } = &mut self.sources;
        for (port, attempts) in localhost.take()? {
            if !published.contains(&port) {
                tally.add_at_localhost(port, advisor.of_localhost(port), attempts);
            }
        }
        Ok(())
    }
}

/// A refused query has no ports to know it by, and a cursor lists it once.
fn is_query(report: &FlowReport) -> bool {
    report.flow.l4.contains_key("DNS")
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CountedFlow {
    destination: IpAddr,
    protocol: String,
    source_port: Option<u16>,
    destination_port: Option<u16>,
}

/// The starts of the latest connections. The daemon lists one while it lasts, and again when it has ended.
#[derive(Default)]
struct CountedFlows {
    starts: BTreeMap<CountedFlow, Vec<SystemTime>>,
    len: usize,
}

impl CountedFlows {
    /// Returns whether the connection is new.
    fn insert(&mut self, FlowReport { flow, .. }: &FlowReport) -> bool {
        let Some((protocol, ports)) = flow.l4.first_key_value() else { return true };
        let Ok(start) = humantime::parse_rfc3339(&flow.time) else { return true };
        if self.len >= MAX_COUNTED_FLOWS {
            *self = CountedFlows::default();
        }

        let api::FlowPorts { source_port, destination_port } = *ports;
        let key =
            CountedFlow { destination: flow.ip.destination, protocol: protocol.clone(), source_port, destination_port };
        let starts = self.starts.entry(key).or_default();
        if starts.iter().any(|known| start < *known + START_TOLERANCE && *known < start + START_TOLERANCE) {
            return false;
        }
        starts.push(start);
        self.len += 1;
        true
    }
}
