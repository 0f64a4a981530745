//! The daemon's life: start, restore, run, end.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use nix::sys::prctl;
use nix::sys::utsname::uname;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc::Receiver;
use tokio::time::MissedTickBehavior;
use zeroize::Zeroizing;

use super::cluster::driver::Sockets;
use super::cluster::{diagnose, fleet};
use super::health::Health;
use super::manager::{self, notify};
use super::reload::{self, LoadOptions};
use super::server::Socket;
use super::state::{self, Shared};
use super::{Control, address, change, metrics, names};
use crate::core::plan::Plan;
use crate::core::tables::{self, Tables};
use crate::dataplane::{self, Dataplane, Event, NoWaiting};
use crate::host::big_tcp;
use crate::host::ciphers::Ability;
use crate::host::config::{Mode, Options};
use crate::host::descriptors;
use crate::host::error::{Error, failed};
use crate::host::flows::{self, Durable, Keeper};
use crate::host::held;
use crate::host::netns::Namespace;
use crate::host::store::{self, Store};

/// How long running requests may take after the signal to end.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often the daemon looks for vanished sandboxes.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the daemon until SIGTERM or SIGINT. Endpoints and their interfaces stay, and the next start
/// restores them. `engines` starts the services for container engines.
pub fn run(options: Options, engines: fn(&Arc<Control>) -> Result<(), Error>) -> Result<(), Error> {
    let same = options.clone();
    run_reloadable(options, Arc::new(move || Ok(same.clone())), engines)
}

/// As [`run`]. SIGHUP takes new options from `load`.
pub fn run_reloadable(
    options: Options,
    load: LoadOptions,
    engines: fn(&Arc<Control>) -> Result<(), Error>,
) -> Result<(), Error> {
    abort_on_panic();
    descriptors::raise();
    if let Err(e) = prctl::set_dumpable(false) {
        tracing::warn!("a core dump of this process would contain the cluster's keys: {e}");
    }
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    crate::host::static_glibc::look_up_without_modules();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        // Each change that waits for a slow disk uses one, and other requests need some too.
        .max_blocking_threads(64)
        // Shorter than the sweep's interval, so that the sweep does not keep
        // alive in turn all threads that a burst of requests has started.
        .thread_keep_alive(SWEEP_INTERVAL / 2)
        .thread_name("control")
        .build()
        .map_err(failed("cannot start the runtime"))?;
    let ended = runtime.block_on(live(options, load, engines));
    // A thread that looks up a name can wait for DNS for half a minute.
    runtime.shutdown_timeout(PATIENCE);
    ended
}

/// Ends the daemon after a panic, so that it is started again, and does not go on without one of
/// its threads. Only the thread that opens the state may panic: its result then says that the file
/// is damaged.
fn abort_on_panic() {
    let started = Instant::now();
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().name() == Some(store::OPENER) {
            return;
        }
        report(panic);
        manager::give_up(started, "a fault in vxmesh has ended it: see the log");
        std::process::abort();
    }));
}

async fn live(
    options: Options,
    load: LoadOptions,
    engines: fn(&Arc<Control>) -> Result<(), Error>,
) -> Result<(), Error> {
    // Handle signals first: a signal during the start must end the daemon cleanly.
    let mut terminate = signal(SignalKind::terminate()).map_err(failed("cannot hear SIGTERM"))?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed("cannot hear SIGINT"))?;
    let hangup = signal(SignalKind::hangup()).map_err(failed("cannot handle SIGHUP"))?;
    let store = Store::open(&options.data_dir)?;
    // Bind the socket before the rest is ready. Clients wait in its queue meanwhile.
    let socket = Socket::bind(&options.socket)?;
    let (control, events) = start(options, store)?;
    let control = Arc::new(control);
    control.dataplane.vacate_ports(&|port| port == control.options.gossip_port);
    let sockets = Sockets::bind(control.lock().host.machine.own().control)?;
    fleet::start(&control)?;
    tokio::spawn(address::run(control.clone(), sockets));
    tokio::spawn(diagnose::run(control.clone()));
    tokio::spawn(change::run(control.shared.clone()));
    tokio::spawn(watch(control.clone(), events));
    tokio::spawn(Health::new(control.shared.clone()).run());
    tokio::spawn(tend_edge(control.clone()));
    tokio::spawn(reload::run(control.clone(), hangup, load));
    let (stop_checkpoints, checkpoints_stopped) = tokio::sync::oneshot::channel::<()>();
    let checkpoints = tokio::spawn(tend_disk(control.clone(), checkpoints_stopped));
    tokio::spawn(super::watchdog::run(control.clone()));
    tokio::spawn(super::losses::run(control.shared.clone()));
    tokio::spawn(metrics::listener::run(control.clone()));
    tokio::spawn(control.observer.clone().follow_names());
    tokio::spawn(control.observer.clone().follow_reports(control.dataplane.reports()));
    let questions = control.dataplane.questions();
    tokio::spawn(names::gateway::run(control.shared.clone(), questions));

    // Serve clients once it is clear whether another host runs as this node, or after some seconds.
    control.identity_decided().await;
    let (ended, end) = tokio::sync::oneshot::channel::<()>();
    let serving = tokio::spawn(socket.serve(control.clone(), async {
        // A dropped sender ends the server as well.
        let _ = end.await;
    }));
    engines(&control)?;
    ready(&control);
    // This one thread serves gossip, DNS and the API.
    let rule = NoWaiting::begin();
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    drop(rule);
    notify("STOPPING=1");
    drop((ended, stop_checkpoints));
    // Log this after the server was told to end: the event ends requests that wait for events, and
    // no new ones come.
    tracing::info!("ending; endpoints stay for the next start");
    let served = match tokio::time::timeout(PATIENCE, serving).await {
        Ok(served) => served.map_err(failed("the API server broke off"))?,
        // The daemon does not wait for a client that stays connected.
        Err(_) => Ok(()),
    };
    // A checkpoint of workers that have ended is empty, and must not replace the last save.
    let _ = tokio::time::timeout(PATIENCE, checkpoints).await;
    control.write_the_rest();
    control.save_netns_paths();
    control.observer.finish(PATIENCE);
    let handover = control.start_handover();
    // From here on, no frames pass until the next start.
    let (flows, taps) = control.dataplane.end();
    if let Some(handover) = handover {
        control.leave_open(handover, taps);
    }
    let left = flows::leave(&control.options.data_dir, &flows, Durable::Yes);
    left.map_err(failed("cannot leave connections to services to the next start"))?;
    served
}

/// Starts everything but the API: the underlay, the data plane, and the stored endpoints. Blocks,
/// but nothing else runs yet. Call this on the runtime.
pub(super) fn start(options: Options, store: Store) -> Result<(Control, Receiver<Event>), Error> {
    let ability = Ability::find(options.cipher).map_err(Error::of_setup)?;
    let own = Namespace::own()?;
    let (underlay, no_address) = address::at_start(&own, &options, &store)?;
    let seed = u64::from_ne_bytes(state::random()?);
    let mut secret = Zeroizing::new([0; 32]);
    getrandom::fill(&mut *secret).map_err(failed("the system has no random bytes"))?;
    let facts = tables::Underlay { vtep: underlay.vtep, mtu: underlay.mtu };
    let tables = Tables::new(seed, facts);
    let plan = Arc::new(ArcSwap::from_pointee(Plan::new(seed, underlay.vtep, [])));
    let config = dataplane::Config {
        vtep: underlay.vtep,
        port: options.data_port,
        no_udp_gso: match options.udp_gso {
            Mode::Auto => uname().ok().and_then(|kernel| dataplane::gso_distrust(&kernel.release().to_string_lossy())),
            Mode::Off => Some("switched off by --udp-gso off".to_owned()),
        },
        seed,
        offer: ability.offer(),
        generation: state::generation(),
        secret,
        workers: descriptors::affordable_workers(options.workers),
    };
    let (dataplane, events) = Dataplane::start(config, plan.clone()).map_err(|e| Error::Failed(e.to_string()))?;
    let held = held::take(&options.data_dir);
    let shared = Shared::open(options, own, underlay, store, (dataplane, plan), tables)?;
    shared.lock().problems.address = no_address;
    let control = Control::new(Arc::new(shared), ability)?;
    restore_flows(&control);
    control.restore(held);
    // Last, so that the probe does not lengthen the pause of a restart.
    if control.options.big_tcp == Mode::Auto {
        control.dataplane.allow_big_tcp(big_tcp::probe());
    }
    Ok((control, events))
}

/// Gives the flows of the daemon before to the groups of their clients.
fn restore_flows(shared: &Shared) {
    let clients = shared.lock().host.tables.clients();
    let saved = flows::read(&shared.options.data_dir);
    match shared.dataplane.restore_flows(&saved, &|vni, ip| clients.group_of(vni, ip)) {
        (flows, false) => {
            tracing::warn!(flows, "some connections begin anew: what the daemon before left of them cannot be read")
        }
        (0, true) => {}
        (flows, true) => tracing::info!(flows, "connections go on"),
    }
}

/// Updates the edge after each change of the tables.
async fn tend_edge(control: Arc<Control>) {
    loop {
        control.edge_changed.notified().await;
        let control = control.clone();
        if tokio::task::spawn_blocking(move || control.edge.tend()).await.is_err() {
            return; // the daemon ends
        }
    }
}

/// Saves flows for the next daemon, and checks whether the disk is full, and who can write to the data
/// directory. May wait for the disk.
async fn tend_disk(control: Arc<Control>, mut stopped: tokio::sync::oneshot::Receiver<()>) {
    let mut keeper = Keeper::default();
    let mut tick = tokio::time::interval(flows::INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            _ = &mut stopped => return,
        }
        let control = control.clone();
        let keep = move || {
            keeper.keep(&control.dataplane, &control.options.data_dir);
            control.save_netns_paths();
            let dir = &control.options.data_dir;
            let (is_full, exposure) = (store::is_full(dir), store::exposure(dir));
            let mut state = control.lock();
            (state.problems.is_disk_full, state.problems.exposure) = (is_full, exposure);
            drop(state);
            keeper
        };
        match tokio::task::spawn_blocking(keep).await {
            Ok(kept) => keeper = kept,
            Err(_) => return, // the daemon ends
        }
    }
}

async fn watch(control: Arc<Control>, mut events: Receiver<Event>) {
    let mut sweep = tokio::time::interval(SWEEP_INTERVAL);
    sweep.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut listening = true;
    loop {
        let event = tokio::select! {
            _ = sweep.tick() => None,
            event = events.recv(), if listening => {
                listening = event.is_some();
                event
            }
        };
        let control = control.clone();
        let look = move || match event {
            Some(Event::PortGone(port)) => control.port_gone(port),
            Some(Event::PortSlow(port)) => control.port_slow(port),
            Some(Event::EdgeGone) => control.edge.tend(),
            Some(Event::EdgeFull(full)) => control.edge.limit_reached(&full),
            Some(Event::Refused(refusal)) => control.edge.container_refused(refusal),
            None => control.sweep(),
        };
        if let Err(e) = tokio::task::spawn_blocking(look).await {
            tracing::error!("looking after sandboxes failed: {e}");
        }
    }
}

fn ready(control: &Control) {
    let status = control.status();
    let id = control.lock().host.machine.me().id();
    tracing::info!(
        node = status.name,
        id = id.short(),
        vtep = %status.underlay.vtep,
        port = status.underlay.port,
        mtu = status.underlay.mtu,
        ciphers = %control.ability,
        networks = status.networks,
        endpoints = status.endpoints,
        socket = %control.options.socket.display(),
        "ready"
    );
    notify("READY=1");
}
