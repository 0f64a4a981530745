//! One seed, from its first step to its report.

use std::collections::HashMap;
use std::time::Instant;

use futures_util::future::{join_all, join3};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;

use crate::agreement;
use crate::cluster_status;
use crate::deadline::ProgressDeadline;
use crate::dice::ChaosRng;
use crate::explain::{self, ExplainedPaths};
use crate::lab::ChaosLab;
use crate::lasting::LastingConnections;
use crate::model::{ChaosModel, HOSTS, PathExpectation, TrafficPath};
use crate::operations::{ChaosOperation, ChaosScript};
use crate::probes::{self, MAX_ATTEMPTS, PathProber};
use crate::sockets::{EchoServers, ProbeToken};
use crate::status::{DaemonStatuses, tables};
use support::{CONVERGENCE_WAIT, holds_within};

/// Runs the steps of a seed, and panics at the first one that breaks an invariant.
pub(crate) fn seed(seed: u64, steps: usize, explained: ExplainedPaths) {
    // A seed's own faults last for a whole step or more, which is rarely as short as a stall.
    let mut seeded = ChaosScript::new(seed, steps);
    seeded.steps.insert(0, ChaosOperation::CutBriefly { host: seed as usize % HOSTS });
    script(seed, steps, &seeded, explained);
}

/// As [`seed`], with any steps.
pub(crate) fn script(seed: u64, steps: usize, script: &ChaosScript, explained: ExplainedPaths) {
    // Dropped after the lab, so that the report stands below the daemons' logs.
    let mut report = FailureReport { seed, steps, script, step: 0, failures: Vec::new() };
    let mut run = ChaosRun::new(seed, script, explained);
    for operation in std::iter::once(None).chain(script.steps.iter().copied().map(Some)) {
        let begin = Instant::now();
        report.failures = run.step(report.step, operation);
        assert!(report.failures.is_empty(), "the daemons differ from the model");
        let (step, seconds) = (report.step, begin.elapsed().as_secs_f64());
        let lasting = run.checks.lasting.len();
        println!("seed {seed} step {step}: {seconds:.1} s, {lasting} lasting: {operation:?}");
        report.step += 1;
    }
}

struct ChaosRun {
    checks: StepChecks,
    servers: EchoServers,
    runtime: Runtime,
    model: ChaosModel,
    lab: ChaosLab,
    /// With choices of their own, so that a seed probes the same paths however many are explained.
    explained: (ExplainedPaths, ChaosRng),
}

/// What the checks keep from step to step.
struct StepChecks {
    rng: ChaosRng,
    lasting: LastingConnections,
    /// The tokens that were sent by forbidden paths.
    forbidden: HashMap<ProbeToken, TrafficPath>,
}

impl ChaosRun {
    fn new(seed: u64, script: &ChaosScript, explained: ExplainedPaths) -> ChaosRun {
        let mut lab = ChaosLab::new(script);
        let mut model = ChaosModel { traits: script.traits.clone(), ..ChaosModel::default() };
        for operation in &script.setup {
            let agree = || lab.hosts.iter().all(|host| tables(host) == tables(&lab.hosts[0]));
            assert!(holds_within(CONVERGENCE_WAIT, agree), "the hosts' tables differ");
            operation.apply(&mut model);
            lab.perform(*operation, &model);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let servers = runtime.block_on(async { EchoServers::start(&lab) });
        let (lasting, forbidden) = Default::default();
        let checks = StepChecks { rng: ChaosRng::new(!seed), lasting, forbidden };
        ChaosRun { checks, servers, runtime, model, lab, explained: (explained, ChaosRng::new(seed)) }
    }

    /// Returns the failures. Step 0 has no operation: it checks the setup.
    fn step(&mut self, step: usize, operation: Option<ChaosOperation>) -> Vec<String> {
        let ChaosRun { checks, servers, runtime, model, lab, explained: (explained, rng) } = self;
        let before = model.clone();
        if let Some(operation) = operation {
            operation.apply(model);
            checks.lasting.prepare(operation, lab, model);
            lab.perform(operation, model);
            checks.lasting.time_stalls(model);
        }
        // The next step shows the same.
        let is_brief =
            matches!(operation, Some(ChaosOperation::Hang { .. } | ChaosOperation::Resume { once_named: false, .. }));
        if is_brief && *explained == ExplainedPaths::Sample {
            return Vec::new();
        }
        let ways = probes::choose(&mut checks.rng, lab, &before, model);
        let questions = explain::choose(rng, model, &ways, (*explained, step));
        DaemonStatuses::during(&lab.hosts, model, |statuses| {
            let (attempts, deadline) = (&Semaphore::new(MAX_ATTEMPTS), &ProgressDeadline::new());
            let prober = PathProber { lab, model, servers, statuses, attempts, deadline };
            let mut failures = runtime.block_on(checks.all(prober, &ways, step));
            if failures.is_empty() {
                failures = explain::check(runtime, prober, questions);
            }
            // A path takes seconds to settle, so the fixed seeds wait only where it has changed.
            let is_changed =
                matches!(operation, None | Some(ChaosOperation::Break { .. } | ChaosOperation::Heal { .. }));
            if failures.is_empty() && (is_changed || *explained == ExplainedPaths::All) {
                failures = agreement::check(lab, model);
            }
            if failures.is_empty() {
                failures = cluster_status::check(lab, model);
            }
            if !failures.is_empty() {
                failures.extend(statuses.lines());
            }
            failures
        })
    }
}

impl StepChecks {
    async fn all(
        &mut self,
        prober: PathProber<'_>,
        ways: &[(TrafficPath, PathExpectation)],
        step: usize,
    ) -> Vec<String> {
        let with = |wanted: PathExpectation| ways.iter().filter(move |(_, e)| *e == wanted).map(|(way, _)| way);
        let knock = async |way: &TrafficPath| (prober.knock(way).await, *way);
        let knocks = || join_all(with(PathExpectation::Forbidden).map(knock));

        // While the hosts follow the step, forbidden paths must be closed already.
        let open = join_all(ways.iter().filter_map(|(way, expect)| match expect {
            PathExpectation::Open(servers) => Some(async move { prober.works(way, servers).await.map(drop) }),
            _ => None,
        }));
        let (open, status, knocked) = join3(open, prober.status_is_ok(), knocks()).await;
        let mut failures = Vec::from_iter(open.into_iter().chain([status]).filter_map(Result::err));
        self.forbidden.extend(knocked);

        // Silence means something only now that the open paths work.
        if failures.is_empty() {
            prober.deadline.renew();
            let closed = join_all(with(PathExpectation::Closed).map(|way| prober.is_closed(way)));
            let lasting = self.lasting.check(prober);
            let (closed, lasting, knocked) = join3(closed, lasting, knocks()).await;
            failures.extend(closed.into_iter().filter_map(Result::err).chain(lasting));
            self.forbidden.extend(knocked);
        }
        for (token, end) in prober.servers.take_all() {
            failures.extend(
                self.forbidden
                    .get(&token)
                    .map(|way| format!("{way} is forbidden, but reaches {:?}, which sees {}", end.server, end.peer)),
            );
        }
        if failures.is_empty() && prober.model.outage.is_none() {
            failures = self.lasting.fill(prober, &mut self.rng, step).await;
        }
        failures
    }
}

/// Prints what repeats a failure, whatever has panicked.
struct FailureReport<'a> {
    seed: u64,
    steps: usize,
    script: &'a ChaosScript,
    /// The step that runs.
    step: usize,
    failures: Vec<String>,
}

impl Drop for FailureReport<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let FailureReport { seed, steps, script, step, failures } = self;
        eprintln!("\nseed {seed} fails in step {step}; the workers at first: {:?}", script.workers);
        for (host, traits) in script.traits.iter().enumerate() {
            eprintln!("  h{host} {traits:?}");
        }
        script.setup.iter().for_each(|operation| eprintln!("   0 {operation:?}"));
        for (number, operation) in (1..=*step).zip(&script.steps) {
            eprintln!("{number:4} {operation:?}");
        }
        failures.sort();
        failures.dedup();
        failures.iter().for_each(|failure| eprintln!("{failure}"));
        eprintln!(
            "repeat it: VXMESH_CHAOS_SEED={seed} VXMESH_CHAOS_STEPS={} \
             tests/run --release --test chaos -- --ignored --nocapture long::new_seeds_keep",
            step.min(steps)
        );
    }
}
