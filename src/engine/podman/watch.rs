//! The job that compares the labels of Podman's containers with what is in force.
//!
//! Labels never change, so Podman is asked only about containers that have started, and to confirm a difference.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use vxmesh_controlplane::compact::{CollectBTree, OrderBy};
use vxmesh_controlplane::node::NodeState;

use super::report::{self, ContainerMonitor, MAX_INSPECTED_AT_ONCE, PodmanInspect};
use crate::daemon::Control;
use crate::daemon::monitor::problem::{ProblemSource, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::engine::declared::{self, LabelComparison, ReportedContainer};
use crate::host::Error;
use crate::host::error::failed;
use crate::host::thread_pools::blocking;

const PODMAN_JOB: Job = Job::new("podman-labels", "ineffective labels on Podman containers are not reported")
    .every(Duration::from_secs(2))
    .may_hang("each command of Podman has a timeout");
/// A Podman that keeps failing is left alone for this much longer each time.
const PODMAN_BACKOFF_STEP: Duration = Duration::from_secs(3);
const MAX_PODMAN_BACKOFF: Duration = Duration::from_secs(30);
/// A single command may time out on the lock of a container that is starting.
const FAILURES_UNTIL_PROBLEM: u32 = 3;

/// `None` for a container that has ended, or is in another store than the default one.
type KnownContainers = BTreeMap<ContainerMonitor, Option<ReportedContainer>>;

/// Compares until the runtime shuts down.
pub(crate) async fn run(control: Arc<Control>) {
    let mut job = control.supervisor.runner(PODMAN_JOB);
    let mut watch =
        PodmanWatch { known: KnownContainers::new(), comparison: LabelComparison::default(), failure: None };
    loop {
        job.pause().await;
        job.run(watch.check(&control)).await;
    }
}

struct PodmanWatch {
    known: KnownContainers,
    comparison: LabelComparison,
    failure: Option<PodmanFailure>,
}

/// The last of `count` failures in a row.
struct PodmanFailure {
    why: io::Error,
    count: u32,
    next_attempt: Instant,
}

impl PodmanWatch {
    async fn check(&mut self, control: &Control) -> Result<(), Error> {
        // A Podman that does not use this daemon is left alone.
        if !control.read_node(|node, _| has_plugin_endpoints(node)) {
            self.known.clear();
            self.failure = None;
            control.report_problems(ProblemSource::Podman, Vec::new());
            return Ok(());
        }

        let mut running = blocking(|| report::monitors().map_err(failed("cannot list processes"))).await?;
        running.order_by_key(ContainerMonitor::clone);
        self.known.retain(|monitor, _| running.binary_search(monitor).is_ok());
        // conmon outlives its container during the cleanup, when the endpoint is gone already.
        if !self.comparison.has_unconfirmed() {
            running.retain(|monitor| !self.known.contains_key(monitor));
        }
        self.learn(running).await?;

        let mut containers: Vec<ReportedContainer> = self.known.values().flatten().cloned().collect();
        // Problems name a member of a pod, since users do not know its infra container.
        containers.order_by_key(|container| container.id == container.network_owner);
        let mut problems = self.comparison.compare(control, &containers);
        if let Some(failure) = self.failure.as_ref().filter(|failure| failure.count >= FAILURES_UNTIL_PROBLEM) {
            problems.push(codes::podman_labels_unchecked(&failure.why));
        }
        control.report_problems(ProblemSource::Podman, problems);
        Ok(())
    }

    /// Asks Podman about containers.
    async fn learn(&mut self, monitors: Vec<ContainerMonitor>) -> Result<(), Error> {
        if monitors.is_empty() {
            self.failure = None;
            return Ok(());
        }
        if self.failure.as_ref().is_some_and(|failure| Instant::now() < failure.next_attempt) {
            return Ok(());
        }

        match blocking(move || Ok(describe(&monitors))).await? {
            Ok(described) => {
                self.known.extend(described);
                self.failure = None;
            }
            Err(why) => {
                let count = self.failure.as_ref().map_or(1, |failure| failure.count.saturating_add(1));
                let backoff = PODMAN_BACKOFF_STEP.saturating_mul(count - 1).min(MAX_PODMAN_BACKOFF);
                self.failure = Some(PodmanFailure { why, count, next_attempt: Instant::now() + backoff });
            }
        }
        Ok(())
    }
}

/// Whether the CNI plug-in or netavark's has attached a container.
fn has_plugin_endpoints(node: &NodeState) -> bool {
    let mut own = node.attachments.iter().filter(|(_, attachment)| !attachment.engine);
    own.any(|(id, _)| node.tables.get_endpoint(id).is_some_and(|endpoint| endpoint.container.is_some()))
}

/// Blocks.
fn describe(monitors: &[ContainerMonitor]) -> io::Result<KnownContainers> {
    let mut described = KnownContainers::new();
    for batch in monitors.chunks(MAX_INSPECTED_AT_ONCE) {
        let inspected = report::inspect(batch.iter().map(|monitor| monitor.container.clone()).collect())?;
        let running = inspected.into_iter().filter(|container| container.state.pid != 0);
        let by_id: BTreeMap<String, ReportedContainer> = running.map(|it| (it.id.clone(), reported(it))).into_map();

        for monitor in batch {
            described.insert(monitor.clone(), by_id.get(&monitor.container).cloned());
        }
    }
    Ok(described)
}

fn reported(container: PodmanInspect) -> ReportedContainer {
    let mode = &container.host_config.network_mode;
    ReportedContainer {
        network_owner: mode.strip_prefix("container:").unwrap_or(&container.id).to_owned(),
        is_isolated: mode == "none",
        is_swarm_task: false,
        namespace: declared::namespace_of(container.state.pid),
        endpoints: Vec::new(),
        id: container.id,
        name: container.name,
        pod: container.pod_name,
        labels: container.config.labels,
        annotations: container.config.annotations,
    }
}
