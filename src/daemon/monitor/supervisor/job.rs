//! What a periodic job is, and the daemon's own ones. The engines' jobs are declared where they run.

use std::time::Duration;

use crate::daemon::monitor::problem::{ActiveProblem, codes};

/// A job hangs if it neither returns nor makes progress for so many seconds.
const HANG_SECONDS: u32 = 10;
/// Longer than a request to dockerd may take, so that a silent dockerd is named as that.
const DOCKER_HANG_SECONDS: u32 = 40;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Job {
    /// The object of its problems, and the name of its thread.
    pub(crate) name: &'static str,
    /// What users lose while it fails or hangs.
    harm: &'static str,
    pub(super) interval: Duration,
    waits_for: Dependency,
    pub(super) may_hang: bool,
    pub(super) is_on_demand: bool,
}

/// What is to blame if a job does not return.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dependency {
    Unknown,
    Disk,
    Docker,
}

impl Job {
    pub(crate) const fn new(name: &'static str, harm: &'static str) -> Job {
        let interval = Duration::from_secs(1);
        Job { name, harm, interval, waits_for: Dependency::Unknown, may_hang: false, is_on_demand: false }
    }

    pub(crate) const fn of_docker(name: &'static str, interval: Duration, harm: &'static str) -> Job {
        Job { waits_for: Dependency::Docker, ..Job::new(name, harm).every(interval) }
    }

    pub(crate) const fn every(self, interval: Duration) -> Job {
        Job { interval, ..self }
    }

    /// Lets the job's thread sleep until it is woken, as by `Supervisor::wake_when`.
    pub(super) const fn on_demand(self) -> Job {
        Job { is_on_demand: true, ..self }
    }

    /// Opts out of being a problem while it does not return.
    pub(crate) const fn may_hang(self, _reason: &str) -> Job {
        Job { may_hang: true, ..self }
    }

    pub(super) fn failure(&self, why: &str) -> ActiveProblem {
        match self.waits_for {
            Dependency::Docker => codes::docker_job_fails(self.name, self.harm, why),
            _ => codes::job_fails(self.name, self.harm, why),
        }
    }

    /// The problem of a job that has made no progress for so long, if it is one.
    pub(super) fn hang(&self, seconds: u32) -> Option<ActiveProblem> {
        let (limit, problem): (u32, fn(_, _, _) -> ActiveProblem) = match self.waits_for {
            Dependency::Unknown => (HANG_SECONDS, codes::job_hangs),
            Dependency::Disk => (HANG_SECONDS, codes::disk_hangs),
            Dependency::Docker => (DOCKER_HANG_SECONDS, codes::docker_job_hangs),
        };
        if seconds < limit || self.may_hang {
            return None;
        }
        Some(problem(self.name, seconds, self.harm))
    }
}

impl Job {
    // These decide about traffic, and wait for the data plane at most.
    pub(in crate::daemon) const PATHS: Job = Job::new("paths", "services may use unreachable backends");
    pub(in crate::daemon) const WORKERS: Job = Job::new("workers", "a stalled worker goes unnoticed");
    pub(in crate::daemon) const CLOCK: Job = Job::new("clock", "a clone of this machine may share its keys");
    pub(in crate::daemon) const ABSENCE: Job = Job::new("absence", "lost hosts are not removed");
    pub(in crate::daemon) const RANGES: Job =
        Job::new("ranges", "hosts may run out of addresses while others are offline");
    pub(in crate::daemon) const REJOIN: Job =
        Job::new("rejoin", "members whose address has changed cannot be found by name")
            .may_hang("it waits for DNS and for silent hosts, which `status` names");
    pub(in crate::daemon) const SURVEY: Job =
        Job::new("survey", "this host cannot merge with another cluster that has the same token")
            .may_hang("it waits for DNS and for silent hosts");
    pub(in crate::daemon) const PARKING: Job = Job::new("parking", "hosts behind NAT may not receive requests");

    // These work in network namespaces.
    pub(in crate::daemon) const ADDRESS: Job = Job::new("address", "changes to this host's address go unnoticed");
    pub(in crate::daemon) const EDGE: Job = Job::new("edge", "egress and published ports are not updated");
    pub(in crate::daemon) const DOCKER_USER: Job =
        Job::new("docker-user", "containers off Docker's bridge may miss the rules in DOCKER-USER").on_demand();
    pub(in crate::daemon) const INTERFACES: Job = Job::new("interfaces", "some containers have no network");
    pub(in crate::daemon) const ROUTES: Job = Job::new("routes", "container routes are not updated").on_demand();
    pub(in crate::daemon) const DNS: Job = Job::new("dns", "some containers may have no DNS");

    // These write to the disk.
    pub(in crate::daemon) const STATE: Job = Job {
        waits_for: Dependency::Disk,
        ..Job::new("state", "commands hang, and other hosts get no updates from this host").on_demand()
    };
    pub(in crate::daemon) const CHECKPOINT: Job =
        Job::new("checkpoint", "a daemon crash would reset connections").every(Duration::from_secs(2));
    pub(in crate::daemon) const HOLDER: Job = Job::new("holder", "DNS lookups would fail during a restart");
    pub(in crate::daemon) const RELEASE: Job = Job::new("release", "endpoints of exited containers are not released");
    pub(in crate::daemon) const REATTACH: Job =
        Job::new("reattach", "restarted containers do not get their endpoints or rules back").on_demand();

    // These only watch.
    pub(in crate::daemon) const CONFIG: Job = Job::new("config", "changes to the configuration file go unnoticed")
        .every(Duration::from_secs(2))
        .may_hang("it only feeds a note of `status`");
    pub(in crate::daemon) const PROBLEMS: Job = Job::new("problems", "problems are not logged");
    pub(in crate::daemon) const DIAGNOSIS: Job =
        Job::new("diagnosis", "`status` cannot explain why hosts are unreachable");
    pub(in crate::daemon) const COUNTERS: Job = Job::new("counters", "dropped traffic goes unnoticed");
    pub(in crate::daemon) const TAP_QUEUES: Job = Job::new("tap-queues", "full container queues go unnoticed");
    pub(in crate::daemon) const OBSERVER: Job =
        Job::new("observer", "`top` and `flows` are out of date").every(Duration::from_secs(2));
}
