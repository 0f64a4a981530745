//! What the daemons say during a step, and which failures that excuses.

use std::sync::Mutex;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use serde_json::Value;
use vxmesh::api::ProblemDetails;

use crate::lab::SHORT_LIVED;
use crate::model::{ChaosModel, ChaosParty, HOSTS, InjectedFault, PathTarget, SERVICES, Stall, TrafficPath};
use support::host::Host;
use support::profile::HostTrait;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What makes a failure acceptable. Only a fault of the test's own making has any.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Excuse {
    /// A daemon on the path does not run, so `status` fails there.
    NoDaemon,
    /// `status` of a host on the path has a problem with this node.
    Problem { at: usize, node: usize },
}

/// The excuses that would explain why a path reaches none of `servers`, or why it is not closed yet.
pub(crate) fn excuses(model: &ChaosModel, way: &TrafficPath, servers: &[ChaosParty]) -> Vec<Excuse> {
    let Some(outage) = model.outage else { return Vec::new() };
    let (fault, entries) = (outage.fault, model.entries(way));
    if entries.iter().any(|host| fault == InjectedFault::Stopped(*host)) {
        return Vec::from_iter((!servers.is_empty()).then_some(Excuse::NoDaemon));
    }
    let mut pairs = Vec::new();
    if outage.has_changes {
        let uninformed = entries.iter().filter(|at| fault.stops_gossip(**at, outage.writer));
        pairs.extend(uninformed.map(|at| (*at, outage.writer)));
    }
    if !servers.is_empty() {
        let containers = servers.iter().filter(|server| matches!(server, ChaosParty::Container(_)));
        let backends = Vec::from_iter(containers.filter_map(|server| model.host_of(*server)));
        for &at in &entries {
            // While one backend is in reach, a service must use that one.
            if backends.iter().all(|host| fault.separates(at, *host)) {
                pairs.extend(backends.iter().map(|host| (at, *host)));
            }
        }
        if let [client, called] = entries[..]
            && fault.separates(client, called)
        {
            pairs.push((client, called));
        }
        if let InjectedFault::Isolated(host) = fault
            && uses_cable(model, way, host)
        {
            pairs.extend((0..HOSTS).filter(|node| *node != host).map(|node| (host, node)));
        }
    }
    pairs.into_iter().map(|(at, node)| Excuse::Problem { at, node }).collect()
}

/// Whether a client's packets to an address of the LAN leave or enter this host.
fn uses_cable(model: &ChaosModel, way: &TrafficPath, host: usize) -> bool {
    let calls_lan = way.called_host().is_some() || way.to == PathTarget::Direct(ChaosParty::Lan);
    calls_lan && (model.host_of(way.from) == Some(host)) != (way.called_host() == Some(host))
}

/// Whether a problem is that another host's disk hangs, which separates no hosts.
pub(crate) fn is_about_disk(problem: &ProblemDetails) -> bool {
    problem.code.as_deref() == Some("node_cannot_write")
}

/// What a daemon has said last.
#[derive(Clone, Debug, Default)]
struct LatestStatus {
    problems: Vec<ProblemDetails>,
    tables: Vec<String>,
}

/// The latest answers of the daemons that run, all of them from after the step.
#[derive(Default)]
pub(crate) struct DaemonStatuses(Mutex<[LatestStatus; HOSTS]>);

impl DaemonStatuses {
    /// Asks the daemons again and again while `work` runs. The requests block, so they have a thread.
    pub(crate) fn during<T>(hosts: &[Host], model: &ChaosModel, work: impl FnOnce(&DaemonStatuses) -> T) -> T {
        let statuses = &DaemonStatuses::default();
        let ask = move || {
            let begin = Instant::now();
            let runs = |host| model.outage.is_none_or(|o| o.fault != InjectedFault::Stopped(host));
            let said = std::array::from_fn(|host| match runs(host) {
                true => LatestStatus { problems: hosts[host].problems(), tables: tables(&hosts[host]) },
                false => LatestStatus::default(),
            });
            *statuses.0.lock().unwrap() = said;
            // Slow daemons are asked less often.
            POLL_INTERVAL.max(3 * begin.elapsed())
        };
        let mut pause = ask();
        std::thread::scope(|scope| {
            let (_working, ended) = channel::<()>();
            scope.spawn(move || {
                while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                    pause = ask();
                }
            });
            work(statuses)
        })
    }

    pub(crate) fn give(&self, excuse: &Excuse) -> bool {
        let Excuse::Problem { at, node } = *excuse else { return true };
        let name = format!("h{node}");
        let names = |p: &ProblemDetails| {
            p.problem.kind == "node" && p.problem.object.as_ref() == Some(&name) && !is_about_disk(p)
        };
        self.0.lock().unwrap()[at].problems.iter().any(names)
    }

    /// Without a fault, all hosts have the same tables, and no problem but services without containers, a stall, and
    /// a disk that is full indeed.
    pub(crate) fn are_ok(&self, model: &ChaosModel) -> Result<(), String> {
        let is_empty = |name: &str| (0..SERVICES).any(|s| name == format!("s{s}") && model.backends(s).is_empty());
        let is_true = |p: &ProblemDetails| {
            p.problem.kind == "service" && p.problem.object.as_ref().is_some_and(|o| o.split(',').all(is_empty))
        };
        let all = self.0.lock().unwrap();
        for (host, said) in all.iter().enumerate() {
            let is_stall = |p: &ProblemDetails| {
                model.stall.is_some_and(|stall| {
                    stall.explains(host, &p.problem.kind) || (stall == Stall::Disk && is_about_disk(p))
                })
            };
            let is_full_disk = |p: &ProblemDetails| {
                model.traits[host].contains(&HostTrait::FullDisk) && p.code.as_deref() == Some("disk_full")
            };
            if let Some(problem) = said.problems.iter().find(|p| !is_true(p) && !is_stall(p) && !is_full_disk(p)) {
                return Err(format!("without a fault, h{host} says: {}", problem.problem.what));
            }
            if said.tables != all[0].tables {
                return Err(format!("h0 has {:?}, h{host} has {:?}", all[0].tables, said.tables));
            }
        }
        Ok(())
    }

    /// All problems, a line each.
    pub(crate) fn lines(&self) -> Vec<String> {
        let all = self.0.lock().unwrap();
        let problems = (0..HOSTS).flat_map(|h| all[h].problems.iter().map(move |p| (h, &p.problem)));
        problems.map(|(host, p)| format!("status of h{host}: {}: {}", p.kind, p.what)).collect()
    }
}

/// What a host knows of the things that operations change.
pub(crate) fn tables(host: &Host) -> Vec<String> {
    let networks = host.networks().into_iter().map(|n| format!("{} {}", n.name, n.ipam.config.len()));
    let endpoints = host.endpoints().into_iter().filter(|e| e.name != SHORT_LIVED);
    let endpoints = endpoints.map(|e| format!("{} {:?}", e.name, e.addresses));
    let services = host.api("GET", "/v1/services", &Value::Null).body;
    let services = services
        .as_array()
        .unwrap()
        .iter()
        .map(|service| ["name", "scheduler", "published", "ready"].map(|key| service[key].to_string()).join(" "));
    let nodes = host.nodes().into_iter().map(|node| format!("{} {}", node.name, node.vtep));
    let mut lines = Vec::from_iter(networks.chain(endpoints).chain(services).chain(nodes));
    lines.sort();
    lines
}
