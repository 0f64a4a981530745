//! The daemon's lifecycle: startup, background tasks, signals and graceful shutdown.

pub(super) mod address;
pub(super) mod jobs;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use nix::sys::prctl;
use nix::sys::utsname::uname;
use socket2::Socket;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc::Receiver;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use vxmesh_controlplane::tables::{self, Tables};
use vxmesh_datapath::core::plan::Plan;
use vxmesh_datapath::core::shard::ShardId;
use vxmesh_datapath::workers::{self, Dataplane, DataplaneEvent, NoWaiting};
use zeroize::Zeroizing;

use super::Control;
use super::cluster::bootstrap;
use super::cluster::driver::{self, ControlSockets};
use super::commands::reload;
use super::components::health::HealthChecker;
use super::components::settings::{self, ConfigFile, LoadOptions};
use super::components::{dns, privileges};
use super::endpoints::restore::ResumedTap;
use super::monitor::problem::ProblemSource;
use super::monitor::systemd::{self, notify};
use super::server::ApiSocket;
use super::shared::state::{self, DaemonShared};
use super::status::metrics;
use crate::host::config::ciphers::CipherRanking;
use crate::host::config::{DaemonOptions, OffloadMode};
use crate::host::error::{Error, failed};
use crate::host::os::build_profile::{UNOPTIMIZED_NOTE, is_unoptimized};
use crate::host::os::descriptors;
use crate::host::privsep::confinement;
use crate::host::process::fd_store::{FdKey, FdStore, PreviousHolder};
use crate::host::sandbox::big_tcp;
use crate::host::sandbox::interface::retry_while_busy;
use crate::host::sandbox::netns::Namespace;
use crate::host::storage::flows;
use crate::host::storage::store::{self, Store};
use crate::host::thread_pools::blocking;

/// The limit for each step of the shutdown, such as finishing pending requests.
const SHUTDOWN_STEP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the shutdown waits for upstream resolvers. New queries wait for the next daemon meanwhile.
const DNS_DRAIN_TIMEOUT: Duration = Duration::from_millis(250);

/// The services for container engines such as Docker, which start in two steps.
pub(crate) trait Engines {
    /// Is called before the restore. May read from the engines, but must neither change anything nor wait.
    fn prepare(&mut self, _control: &Arc<Control>) -> Result<(), Error> {
        Ok(())
    }

    /// Is called after the restore, once the API is served.
    fn start(&mut self, control: &Arc<Control>) -> Result<(), Error>;
}

impl Engines for fn(&Arc<Control>) -> Result<(), Error> {
    fn start(&mut self, control: &Arc<Control>) -> Result<(), Error> {
        self(control)
    }
}

/// Runs the daemon until SIGTERM or SIGINT. Endpoints and their interfaces stay, and the next start
/// restores them. `engines` starts the services for container engines.
pub fn run(options: DaemonOptions, mut engines: fn(&Arc<Control>) -> Result<(), Error>) -> Result<(), Error> {
    let same = options.clone();
    run_reloadable(options, Arc::new(move || Ok(same.clone())), None, &mut engines)
}

/// Runs the daemon until SIGTERM or SIGINT: prepares the process, drops root if `--user` says so, and starts the
/// runtime.
///
/// On SIGHUP, `load` reads the options anew. `file` is the configuration file, so that `status` can say how it differs
/// from the options in force. `engines` starts the services for container engines such as Docker.
pub(crate) fn run_reloadable(
    options: DaemonOptions,
    load: LoadOptions,
    file: Option<ConfigFile>,
    engines: &mut dyn Engines,
) -> Result<(), Error> {
    abort_on_panic();
    tune_process();

    let group = options.socket_group.as_deref().map(confinement::find_group).transpose()?;
    // The previous daemon has left a process, the holder, that keeps its TAPs and sockets open across the restart. That
    // of 0.10 also has the lock on the data directory, and releases it on this connection. So connect before anything
    // here takes that lock.
    let previous = PreviousHolder::connect(&options.data_dir);
    // A helper process keeps root for the few operations that need it, until this guard is dropped.
    let _root_helper = options.user.as_deref().map(|user| privileges::drop_root(user, &options, group)).transpose()?;

    // A daemon that stays root revokes the access to the data directory that an earlier `--user` has granted.
    if nix::unistd::geteuid().is_root() && privileges::in_force().is_none() {
        confinement::data_dir::take_back(&options.data_dir)?;
    }
    // Forbid core dumps. This must follow the change of user, which resets the flag.
    if let Err(e) = prctl::set_dumpable(false) {
        tracing::warn!("a core dump of this process would contain the cluster's keys: {e}");
    }

    let runtime = build_runtime()?;
    let ended = runtime.block_on(run_until_signal(options, group, previous, load, file, engines));
    // Do not wait for all blocking threads: a hostname lookup can hang for half a minute.
    runtime.shutdown_timeout(SHUTDOWN_STEP_TIMEOUT);
    ended
}

/// Raises RLIMIT_NOFILE, and adjusts glibc's allocator and name lookups. Call this before there are threads.
fn tune_process() {
    descriptors::raise();
    #[cfg(target_env = "gnu")]
    crate::host::os::malloc::pin_mmap_threshold();
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    crate::host::os::static_glibc::look_up_without_modules();
}

/// The runtime: one thread for all tasks, and a pool for blocking work.
fn build_runtime() -> Result<tokio::runtime::Runtime, Error> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        // Each change that waits for a slow disk occupies a thread, and other requests need some too.
        .max_blocking_threads(64)
        // Shorter than the intervals of the periodic jobs. Otherwise a job would use the idle threads in turn, and none
        // of those that a burst of requests has started would ever exit.
        .thread_keep_alive(Duration::from_millis(500))
        .thread_name("control")
        .build()
        .map_err(failed("cannot start the runtime"))
}

/// Aborts on any panic, so that the daemon is restarted instead of running on without one of its threads. The exception
/// is the thread that opens the state file, whose panic is reported as a damaged file.
fn abort_on_panic() {
    let started = Instant::now();
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().name() == Some(store::STORE_OPENER_THREAD) {
            return;
        }
        report(panic);
        systemd::give_up(started, "the daemon exited because of a bug in vxmesh: see the log");
        std::process::abort();
    }));
}

/// Starts the daemon's parts in order, serves until SIGTERM or SIGINT, and shuts down.
///
/// `previous` connects to the previous daemon's holder: the process that keeps TAPs and sockets open across a restart.
/// `load` and `file` serve the reload on SIGHUP, and `engines` starts the services for container engines.
async fn run_until_signal(
    options: DaemonOptions,
    socket_group: Option<u32>,
    previous: Option<PreviousHolder>,
    load: LoadOptions,
    file: Option<ConfigFile>,
    engines: &mut dyn Engines,
) -> Result<(), Error> {
    // Install the handlers first, so that a signal during startup still leads to a clean shutdown.
    let mut terminate = signal(SignalKind::terminate()).map_err(failed("cannot handle SIGTERM"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed("cannot handle SIGINT"))?;
    let hangup = signal(SignalKind::hangup()).map_err(failed("cannot handle SIGHUP"))?;

    let store = Store::open(&options.data_dir)?;
    // Bind early: clients wait in the listen backlog until the daemon is ready.
    let socket = ApiSocket::bind_for_group(&options.socket, socket_group)?;
    let (control, events) = build_control(options, store, previous)?;
    let control = Arc::new(control);

    let sockets = bind_gossip_sockets(&control)?;

    start_own_holder(&control)?;
    // DNS queries have waited during the restart, and their answers depend on dockerd's names.
    engines.prepare(&control)?;
    let resumed = start_dns_and_forwarding(&control).await?;
    // With many containers, the rest of the restore takes so long that peers would declare a silent host dead.
    let gossip_driver = start_gossip(&control, sockets)?;
    finish_restore(&control, resumed).await?;
    let socket_reader = spawn_socket_reader(&control);
    start_background_tasks(&control, gossip_driver, events, hangup, load, file)?;

    // Before clients are served, wait some seconds at most to learn whether another host runs as this same node, as a
    // cloned VM would.
    control.identity_decided().await;
    let (stop_server, server) = spawn_api_server(socket, &control);
    if let Err(e) = engines.start(&control) {
        // End the periodic jobs, as a shutdown does.
        let _ = tokio::time::timeout(SHUTDOWN_STEP_TIMEOUT, control.supervisor.stop()).await;
        return Err(e);
    }
    announce_ready(&control);

    serve_until_stop_signal(&mut terminate, &mut interrupt).await;

    // The next daemon takes what a clean shutdown has saved as complete, and would not read the remaining containers.
    if !socket_reader.is_finished() {
        tracing::info!("reading the remaining containers' sockets before shutting down");
        let _ = socket_reader.await;
    }
    stop_accepting_requests(stop_server);
    shut_down(&control, server).await
}

/// Starts the process that will keep this daemon's TAPs and sockets open across the next restart, and the job that
/// supervises it.
///
/// Call this only after the store is open and the ports are bound. Otherwise, in a loop of failing starts, it would
/// keep sockets open in which frames and DNS queries wait in vain.
fn start_own_holder(control: &Arc<Control>) -> Result<(), Error> {
    control.fd_store.start_holder(&control.options.data_dir);
    control.keep_vxlan_sockets();
    jobs::start_holder_job(control)
}

/// Serves the API on `socket` until the returned sender is used or dropped.
fn spawn_api_server(socket: ApiSocket, control: &Arc<Control>) -> (oneshot::Sender<()>, JoinHandle<Result<(), Error>>) {
    let (stop_server, server_stopped) = oneshot::channel::<()>();
    let server = tokio::spawn(socket.serve(control.clone(), async {
        // A dropped sender ends the server as well.
        let _ = server_stopped.await;
    }));
    (stop_server, server)
}

/// Lets the spawned tasks run until SIGTERM or SIGINT arrives.
async fn serve_until_stop_signal(terminate: &mut Signal, interrupt: &mut Signal) {
    // This thread must not block meanwhile: it serves gossip, DNS and the API. In a debug build, the guard makes it
    // panic if it waits for a data plane worker.
    let _no_waiting = NoWaiting::begin();
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

/// Tells systemd that the daemon ends, stops the API server, and ends the long-polling `events` requests.
fn stop_accepting_requests(stop_server: oneshot::Sender<()>) {
    notify("STOPPING=1");
    drop(stop_server);
    // This log line is also an event, so it answers the long polls. It must follow the stop of the server, or their
    // clients would send new ones.
    tracing::info!("shutting down; endpoints are kept for the next start");
}

/// Binds the gossip port on the underlay address. A host behind NAT accepts nothing unasked, so it gets no sockets.
fn bind_gossip_sockets(control: &Control) -> Result<ControlSockets, Error> {
    // The data plane may have taken the port as a VXLAN source port.
    control.dataplane.vacate_ports(&|port| port == control.options.gossip_port);
    let local = control.lock().underlay.vtep;
    if control.options.behind_nat {
        return Ok(ControlSockets::default());
    }
    ControlSockets::bind((local, control.options.gossip_port).into())
}

/// Starts to answer DNS queries at the gateway addresses, restores the stored endpoints, and starts forwarding.
async fn start_dns_and_forwarding(control: &Arc<Control>) -> Result<Vec<ResumedTap>, Error> {
    let queries = control.dataplane.dns_queries();
    tokio::spawn(dns::gateway::run(control.shared.clone(), queries));

    // The restore runs on another thread, so that this one can answer the DNS queries of the first containers while
    // the others are restored.
    let restoring = control.clone();
    blocking(move || resume_traffic(&restoring)).await
}

/// Starts to talk to the other members. Returns the gossip driver's task.
fn start_gossip(control: &Arc<Control>, sockets: ControlSockets) -> Result<JoinHandle<()>, Error> {
    bootstrap::start(control)?;
    jobs::start_gossip_jobs(control)?;
    Ok(tokio::spawn(driver::run(control.clone(), sockets)))
}

/// Does the part of the restore that forwarding need not wait for.
async fn finish_restore(control: &Arc<Control>, resumed: Vec<ResumedTap>) -> Result<(), Error> {
    let control = control.clone();
    blocking(move || {
        control.restore_sandboxes(&resumed);
        // In the background: with many containers, the visits would delay the API.
        let visiting = control.clone();
        control.runtime.spawn_blocking(move || visiting.sandboxes.clean_up_after_restart());

        // Last, so that the probe does not lengthen a restart's outage.
        if control.options.big_tcp == OffloadMode::Auto {
            control.dataplane.allow_big_tcp(big_tcp::probe());
        }
        Ok(())
    })
    .await
}

/// Restores the connections that a crash has left unsaved, in the background. With a thousand containers, that takes
/// longer than dockerd waits for a plug-in.
fn spawn_socket_reader(control: &Arc<Control>) -> JoinHandle<()> {
    let control = control.clone();
    tokio::task::spawn_blocking(move || control.restore_unsaved_connections())
}

/// Starts the periodic jobs, health checks, the reload of settings, and the metrics.
fn start_background_tasks(
    control: &Arc<Control>,
    gossip_driver: JoinHandle<()>,
    events: Receiver<DataplaneEvent>,
    hangup: Signal,
    load: LoadOptions,
    file: Option<ConfigFile>,
) -> Result<(), Error> {
    tokio::spawn(address::run(control.clone(), gossip_driver));
    jobs::start(control, events)?;
    tokio::spawn(HealthChecker::new(control.shared.clone()).run());

    tokio::spawn(reload::run(control.clone(), hangup, load));
    if let Some(file) = file {
        settings::watch(&control.shared, file)?;
    }

    tokio::spawn(metrics::listener::run(control.clone()));
    tokio::spawn(control.observer.clone().run_name_snapshots());
    Ok(())
}

/// Lets pending work finish, saves what the next daemon needs, and stops the data plane. The API `server` has been told
/// to stop.
async fn shut_down(control: &Control, server: JoinHandle<Result<(), Error>>) -> Result<(), Error> {
    let served = match tokio::time::timeout(SHUTDOWN_STEP_TIMEOUT, server).await {
        Ok(served) => served.map_err(failed("the API server failed"))?,
        // The daemon does not wait for a client that stays connected.
        Err(_) => Ok(()),
    };
    // Stop the periodic jobs before the workers. One of them saves the flows, and would otherwise overwrite the final
    // checkpoint with an empty one.
    let _ = tokio::time::timeout(SHUTDOWN_STEP_TIMEOUT, control.supervisor.stop()).await;
    // Answer the pending DNS queries, since a client repeats a lost one only after five seconds.
    let _ = tokio::time::timeout(DNS_DRAIN_TIMEOUT, control.dns.service.drain()).await;

    // Save the labels and rules of containers with `--follow`, the unwritten state, and the namespaces' paths.
    let policies_saved = control.keep_followed_policies();
    control.flush();
    let paths_saved = control.save_netns_paths();
    if let Err(e) = policies_saved.and(paths_saved) {
        tracing::warn!("{e}");
    }

    // Write the open connections to the flow log, since the next daemon counts from zero.
    control.observer.finish(SHUTDOWN_STEP_TIMEOUT);

    // From here on, no frames are forwarded until the next start.
    let connections = control.dataplane.halt_and_save_connections();
    let (flows, _) = control.dataplane.end();
    flows::save_at_exit(&control.options.data_dir, &flows, &connections)?;
    served
}

/// Builds the daemon's state: selects the underlay address, starts the data plane, and loads the stored records. The
/// data plane is halted: it forwards nothing until the endpoints are restored. Also returns the channel of its events.
///
/// `previous` connects to the process that has kept the previous daemon's TAPs and sockets open. Call this on the
/// runtime. It blocks, which is harmless while no task runs yet.
pub(super) fn build_control(
    options: DaemonOptions,
    store: Store,
    previous: Option<PreviousHolder>,
) -> Result<(Control, Receiver<DataplaneEvent>), Error> {
    let cipher_ranking = CipherRanking::find(options.cipher).map_err(Error::of_setup)?;
    let own = Namespace::own()?;
    // `address_problem` does not stop the start: it is reported below, for `status` to show.
    let (underlay, address_problem) = address::initial_underlay(&own, &options, &store)?;

    let hash_seed = u64::from_ne_bytes(state::random()?);
    let config = dataplane_config(&options, underlay.vtep, hash_seed, &cipher_ranking)?;

    // The tables and the plan start empty. `DaemonShared::open` and `Control::new` fill them below.
    let local_underlay = tables::LocalUnderlay { vtep: underlay.vtep, mtu: underlay.mtu };
    let complete_checksums = options.partial_checksums == OffloadMode::Off;
    let tables = Tables::new(hash_seed, local_underlay).with_complete_checksums(complete_checksums);
    let plan = Arc::new(ArcSwap::from_pointee(Plan::new(hash_seed, underlay.vtep, [])));

    let fd_store = Arc::new(FdStore::inherit(previous));
    let (dataplane, events) = start_dataplane(&config, &plan, claim_previous_vxlan_sockets(&fd_store, &own))?;
    dataplane.set_relay_limit(options.relay_limit);

    let shared = DaemonShared::open(options, own, underlay, store, fd_store, (dataplane, plan), tables)?;
    shared.report_problems(ProblemSource::Address, Vec::from_iter(address_problem));
    let control = Control::new(Arc::new(shared), cipher_ranking)?;
    Ok((control, events))
}

/// The data plane's settings, with a new random secret from which the session keys are derived.
fn dataplane_config(
    options: &DaemonOptions,
    vtep: IpAddr,
    hash_seed: u64,
    cipher_ranking: &CipherRanking,
) -> Result<workers::DataplaneConfig, Error> {
    let mut secret = Zeroizing::new([0; 32]);
    getrandom::fill(&mut *secret).map_err(failed("cannot get random bytes from the system"))?;

    Ok(workers::DataplaneConfig {
        vtep: options.bound_address(vtep),
        port: options.data_port,
        no_udp_gso: why_no_udp_gso(options),
        seed: hash_seed,
        offer: cipher_ranking.offer(),
        generation: state::generation(),
        secret,
        workers: descriptors::affordable_workers(options.workers),
        busy_poll: options.busy_poll,
    })
}

/// Takes over the previous daemon's VXLAN sockets in the namespace `own`, with the frames that wait in them. Each shard
/// has its own.
fn claim_previous_vxlan_sockets(fd_store: &FdStore, own: &Namespace) -> Vec<Socket> {
    let receivers = (0..ShardId::COUNT).filter_map(|shard| fd_store.claim(FdKey::underlay(own.id(), shard)));
    receivers.map(Socket::from).collect()
}

/// Why the data plane must not use UDP_SEGMENT, if it must not.
fn why_no_udp_gso(options: &DaemonOptions) -> Option<String> {
    match options.udp_gso {
        OffloadMode::Auto => workers::gso_distrust(&uname().ok()?.release().to_string_lossy()),
        OffloadMode::Off => Some("disabled by --udp-gso off".to_owned()),
    }
}

/// `inherited` are the previous daemon's VXLAN sockets.
fn start_dataplane(
    config: &workers::DataplaneConfig,
    plan: &Arc<ArcSwap<Plan>>,
    mut inherited: Vec<Socket>,
) -> Result<(Dataplane, Receiver<DataplaneEvent>), Error> {
    let started = retry_while_busy(
        || Dataplane::start_halted(config.clone(), plan.clone(), std::mem::take(&mut inherited)),
        |started| started.as_ref().is_err_and(|e: &io::Error| e.kind() == io::ErrorKind::AddrInUse),
    );
    started.map_err(|e| Error::Failed(e.to_string()))
}

/// Restores the stored endpoints and their connections, and lets the data plane forward. Blocks.
fn resume_traffic(control: &Arc<Control>) -> Result<Vec<ResumedTap>, Error> {
    restore_flows(control);
    let saved = flows::restore_connections(&control.dataplane, &control.options.data_dir);
    control.migrate_followed_policies()?;
    // After an error, the job tries again.
    let _ = control.keep_followed_policies();

    let resumed = control.restore_taps();
    control.mark_unsaved_connections(&saved);
    Ok(resumed)
}

/// Restores the previous daemon's conntrack entries, each into its client's shard.
fn restore_flows(shared: &DaemonShared) {
    let clients = shared.lock().node.tables.clients();
    let saved = flows::read(&shared.options.data_dir);
    match shared.dataplane.restore_flows(&saved, &|vni, ip| clients.shard_of(vni, ip)) {
        (flows, false) => {
            tracing::warn!(flows, "cannot read all flows that the previous daemon saved: some connections were lost")
        }
        (0, true) => {}
        (flows, true) => tracing::info!(flows, "restored the flows that the previous daemon saved"),
    }
}

fn announce_ready(control: &Control) {
    let status = control.status();
    let id = control.lock().node.machine.me().id();
    tracing::info!(
        node = status.name,
        id = id.short(),
        vtep = %status.underlay.vtep,
        port = status.underlay.port,
        mtu = status.underlay.mtu,
        ciphers = %control.cipher_ranking,
        networks = status.networks,
        endpoints = status.endpoints,
        socket = %control.options.socket.display(),
        "ready"
    );
    if is_unoptimized() {
        tracing::info!("{UNOPTIMIZED_NOTE}");
    }
    notify("READY=1");
}
