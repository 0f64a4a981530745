//! Starts the daemon's periodic jobs, and the thread that handles the data plane's events.

use std::sync::{Arc, Weak};
use std::thread;

use tokio::sync::mpsc::Receiver;
use vxmesh_datapath::workers::DataplaneEvent;

use crate::daemon::Control;
use crate::daemon::cluster::{absence, diagnose, parking, rejoin, survey};
use crate::daemon::components::{name_claims, policy_events, watchdog};
use crate::daemon::endpoints::socket_watch::SocketWatches;
use crate::daemon::monitor::problem::{ProblemSource, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::daemon::status::losses;
use crate::host::error::{Error, failed};
use crate::host::storage::flows::Checkpointer;
use crate::host::storage::store;

type JobWork = Box<dyn FnMut() -> Result<(), Error> + Send>;

/// Starts the daemon's background work: the periodic jobs, the long-running tasks, and the thread that handles the data
/// plane's `events`. Call this on the Tokio runtime.
pub(in crate::daemon) fn start(control: &Arc<Control>, events: Receiver<DataplaneEvent>) -> Result<(), Error> {
    start_thread_jobs(control)?;

    // These jobs never block, so they run on the runtime's thread. `RANGES` transfers ranges of VNIs, subnets and
    // addresses to the members that should have them.
    let supervisor = &control.supervisor;
    supervisor.spawn_inline(Job::CLOCK, fallible(control, Control::rekey_on_clock_step));
    supervisor.spawn_inline(Job::ABSENCE, infallible(control, Control::remove_absent));
    supervisor.spawn_inline(Job::RANGES, infallible(control, Control::rebalance));
    supervisor.spawn_inline(Job::PROBLEMS, infallible(control, Control::scan_problems));

    // Watch for stalled workers, lost traffic and unreachable members.
    watchdog::start(&control.shared, control.cpu_shortage.clone());
    losses::start(control);
    diagnose::start(control);

    // While no public member answers, call the hosts that this one has joined by.
    tokio::spawn(rejoin::run(control.clone()));
    // Look for other clusters with the same token.
    tokio::spawn(survey::run(control.clone()));
    // Ask the other hosts whether this one's databases may have their names.
    tokio::spawn(name_claims::run(control.shared.clone()));
    // Record the data plane's reports about connections.
    tokio::spawn(control.observer.clone().follow_reports());

    // The thread gets a weak reference, because it waits for events until the process exits. A strong one would keep
    // `Control` from being dropped, and only that closes the store cleanly.
    let control = Arc::downgrade(control);
    let spawned = thread::Builder::new().name("events".to_owned()).spawn(move || handle_events(&control, events));
    spawned.map(drop).map_err(failed("cannot start a thread"))
}

/// Starts the jobs that gossip needs, ahead of the others. An answer with entries waits until `STATE` has written them.
pub(in crate::daemon) fn start_gossip_jobs(control: &Arc<Control>) -> Result<(), Error> {
    let supervisor = &control.supervisor;
    supervisor.spawn_thread(Job::PATHS, infallible(control, check_paths))?;
    supervisor.spawn_thread(Job::STATE, infallible(control, |control| control.flush()))?;
    wake_when(control, Job::STATE, |control| control.lock().journal.has_unwritten());

    // Behind NAT, keep connections open to public members, on which the others' requests arrive.
    tokio::spawn(parking::run(control.clone()));
    // If this host was removed for a long absence and has not finished joining again, go on with that. Ask before the
    // gossip driver runs: it starts its own attempt when it hears of a removal, and the host would join twice.
    absence::resume(control);
    Ok(())
}

/// Starts the jobs that block, each on a thread of its own.
fn start_thread_jobs(control: &Arc<Control>) -> Result<(), Error> {
    let supervisor = &control.supervisor;
    supervisor.spawn_thread(Job::EDGE, infallible(control, |control| control.edge.reconcile()))?;
    supervisor.spawn_thread(Job::DOCKER_USER, fallible(control, |control| control.edge.follow_docker_user()))?;
    wake_when(control, Job::DOCKER_USER, |control| control.edge.must_follow_docker_user());

    supervisor.spawn_thread(Job::INTERFACES, interfaces_job(control.clone()))?;
    supervisor.spawn_thread(Job::ROUTES, infallible(control, |control| control.sandboxes.refresh()))?;
    wake_when(control, Job::ROUTES, |control| control.sandboxes.has_work());
    supervisor.spawn_thread(Job::DNS, fallible(control, |control| control.container_dns.refresh()))?;
    supervisor.spawn_thread(Job::RELEASE, fallible(control, Control::release_vanished))?;
    supervisor.spawn_thread(Job::REATTACH, fallible(control, Control::reattach_restarted))?;
    wake_when(control, Job::REATTACH, |control| control.reattacher.has_work());

    supervisor.spawn_thread(Job::CHECKPOINT, checkpoint_job(control.clone()))
}

/// Starts the job that replaces the holder if that ends or hangs.
pub(super) fn start_holder_job(control: &Arc<Control>) -> Result<(), Error> {
    let supervise = fallible(control, |control| control.fd_store.supervise_holder(&control.options.data_dir));
    control.supervisor.spawn_thread(Job::HOLDER, supervise)
}

/// Work whose error the supervisor reports.
fn fallible(control: &Arc<Control>, work: fn(&Control) -> Result<(), Error>) -> JobWork {
    let control = control.clone();
    Box::new(move || work(&control))
}

/// Work that reports its own problems, with the endpoint or port that has them.
fn infallible(control: &Arc<Control>, work: fn(&Control)) -> JobWork {
    let control = control.clone();
    Box::new(move || {
        work(&control);
        Ok(())
    })
}

fn wake_when(control: &Arc<Control>, job: Job, has_work: fn(&Control) -> bool) {
    let owner = control.clone();
    control.supervisor.wake_when(job, Box::new(move || has_work(&owner)));
}

fn interfaces_job(control: Arc<Control>) -> JobWork {
    let mut watches = SocketWatches::default();
    Box::new(move || {
        control.open_interfaces();
        watches.refresh(&control);
        Ok(())
    })
}

fn checkpoint_job(control: Arc<Control>) -> JobWork {
    let mut checkpointer = Checkpointer::default();
    Box::new(move || checkpoint(&control, &mut checkpointer))
}

fn check_paths(control: &Control) {
    control.check_unheard();
    control.announce_underlay();
    control.update_reachability();
    control.log_handshakes();
}

/// Checks the data directory's free space and permissions, and saves what the next daemon needs after a crash.
fn checkpoint(control: &Control, checkpointer: &mut Checkpointer) -> Result<(), Error> {
    let dir = &control.options.data_dir;
    let mut problems = Vec::new();
    if store::is_full(dir) {
        problems.push(codes::disk_full(dir.display()));
    }
    if let Some(command) = store::exposure(dir) {
        problems.push(codes::directory_exposed(dir.display(), command));
    }
    control.report_problems(ProblemSource::DataDirectory, problems);

    // The paths are saved also if the flows cannot be.
    let flows_saved = checkpointer.checkpoint(&control.dataplane, dir);
    let paths_saved = control.save_netns_paths();
    flows_saved.and(paths_saved)
}

fn handle_events(control: &Weak<Control>, mut events: Receiver<DataplaneEvent>) {
    while let Some((event, control)) = events.blocking_recv().zip(control.upgrade()) {
        match event {
            DataplaneEvent::PortGone(port) => control.port_gone(port),
            DataplaneEvent::PortSlow(port) => control.enable_threaded_napi(port),
            DataplaneEvent::EdgeGone => control.supervisor.wake(Job::EDGE),
            DataplaneEvent::EdgeFull(full) => control.edge.limit_reached(&full),
            DataplaneEvent::Refused(refusal) => control.edge.container_refused(refusal),
            DataplaneEvent::Denied(attempt) => policy_events::announce(&control, &attempt),
        }
    }
}
