//! TCP and HTTP health checks of local backends. A probe connects to the backend's own address, from a socket in its
//! network namespace. [`vxmesh_controlplane::node::health`] schedules the probes, and derives the backend's state.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http_body_util::Empty;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use vxmesh_controlplane::node::Sandbox;
use vxmesh_controlplane::node::health::{HealthCheckAttempt, HealthScheduler};
use vxmesh_controlplane::tables::{self, EndpointRecord, Id, Probe, ServiceMembership};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::balance::BackendHealth;

use crate::daemon::shared::state::{DaemonShared, DaemonState};
use crate::host::sandbox::sockets;
use crate::host::thread_pools::{TRAFFIC_THREADS, blocking_reserved};

/// The sleep while no probe is scheduled.
const HEALTH_IDLE_SLEEP: Duration = Duration::from_secs(1 << 20);

/// Owned by a single task, so it needs no lock.
pub(in crate::daemon) struct HealthChecker {
    shared: Arc<DaemonShared>,
    tests: HealthScheduler<Id>,
}

impl HealthChecker {
    pub(in crate::daemon) fn new(shared: Arc<DaemonShared>) -> HealthChecker {
        HealthChecker { shared, tests: HealthScheduler::default() }
    }

    /// Runs the health checks of this host's backends as they fall due, side by side, and publishes each change of a
    /// backend's health. Never returns.
    pub(in crate::daemon) async fn run(mut self) {
        let mut running = FuturesUnordered::new();

        // Cancel the drains of backends that the previous daemon has left unfinished.
        self.forget_drains();
        loop {
            // `self.tests` is the schedule of the checks. Start those that are due.
            for attempt in self.tests.start(self.shared.now()) {
                let shared = self.shared.clone();
                running.push(async move {
                    let is_healthy = probe_backend(&shared, &attempt).await;
                    (attempt, is_healthy)
                });
            }

            let due = self.tests.due().map_or(HEALTH_IDLE_SLEEP, |due| due.saturating_sub(self.shared.now()));
            tokio::select! {
                Some((attempt, is_healthy)) = running.next() => {
                    // Record the result. It yields a state only if the backend's health has changed.
                    if let Some(standing) = self.tests.heard(&attempt, is_healthy) {
                        set_backend_health(&self.shared, &attempt.backend, standing);
                    }
                }
                () = sleep(due) => {}
                () = self.shared.backends_changed.notified() => {
                    // Mark backends as ready if they no longer have a health check, and schedule those that have one.
                    self.free_untested();
                    self.tests.follow(self.shared.now(), self.tested());
                }
            }
        }
    }

    /// The local backends that have a health check, each with the check and its current state.
    fn tested(&self) -> Vec<(Id, tables::Health, BackendHealth)> {
        let state = self.shared.lock();
        let mut tested = Vec::new();
        for (endpoint, membership) in backends_here(&state) {
            if let Some(health) = health_of(&state, endpoint, membership) {
                tested.push((endpoint.id, health.clone(), membership.standing));
            }
        }
        tested
    }

    /// Marks starting and unhealthy backends as ready if their service no longer has a health check.
    fn free_untested(&self) {
        let mut untested = Vec::new();
        let state = self.shared.lock();
        for (endpoint, membership) in backends_here(&state) {
            let is_waiting = matches!(membership.standing, BackendHealth::Starting | BackendHealth::Unhealthy);
            if is_waiting
                && !engine_decides_health(&state, &endpoint.id)
                && health_of(&state, endpoint, membership).is_none()
            {
                untested.push(endpoint.id);
            }
        }
        drop(state);

        for id in untested {
            set_backend_health(&self.shared, &id, BackendHealth::Ready);
        }
    }

    /// Cancels the drains that the previous daemon left unfinished. The user must repeat the detach.
    fn forget_drains(&self) {
        let draining: Vec<Id> = backends_here(&self.shared.lock())
            .filter(|(_, membership)| membership.standing == BackendHealth::Draining)
            .map(|(endpoint, _)| endpoint.id)
            .collect();

        for id in draining {
            self.shared
                .change_nowait(|state| publish_backend_health(state, self.shared.now(), &id, BackendHealth::Starting));
        }
    }
}

/// Publishes a local backend's state to the cluster.
pub(super) fn set_backend_health(shared: &DaemonShared, id: &Id, standing: BackendHealth) {
    shared.change_nowait(|state| {
        let known = state.node.tables.get_endpoint(id).and_then(|endpoint| endpoint.service.as_ref());
        // A health check must not undo a drain, or what Docker has reported while the probe was running.
        let is_overruled = standing != BackendHealth::Draining && engine_decides_health(state, id);
        if !is_overruled && known.is_some_and(|membership| membership.standing != BackendHealth::Draining) {
            publish_backend_health(state, shared.now(), id, standing);
        }
    });
}

fn publish_backend_health(state: &mut DaemonState, now: Now, id: &Id, standing: BackendHealth) {
    let Some(mut endpoint) = state.endpoint_here(id).cloned() else { return };
    let Some(membership) = &mut endpoint.service else { return };
    let service = state.node.tables.get_service(&membership.service).map(|service| service.name.clone());
    tracing::info!(
        endpoint = endpoint.name,
        service = service.unwrap_or_default(),
        "{}",
        format!("the backend is now {standing:?} (was {:?})", membership.standing).to_lowercase()
    );
    membership.standing = standing;
    state.node.publish_endpoint(now, &endpoint);
}

/// The health check of a local backend. VMs and gVisor get none: the kernel cannot see their servers.
fn health_of<'a>(
    state: &'a DaemonState,
    endpoint: &EndpointRecord,
    membership: &ServiceMembership,
) -> Option<&'a tables::Health> {
    let health = state.node.tables.get_service(&membership.service)?.health.as_ref()?;
    let attachment = state.node.attachments.get(&endpoint.id)?;
    let is_unseen = matches!(attachment.sandbox, Sandbox::Tap(_)) || state.has_userspace_stack(attachment);
    (!is_unseen && !engine_decides_health(state, &endpoint.id)).then_some(health)
}

/// Docker runs a container's HEALTHCHECK itself. The service's check counts only for a labelled container that passes
/// it and is not paused for its labels, and never for a task of Swarm.
fn engine_decides_health(state: &DaemonState, id: &Id) -> bool {
    match state.node.labelled_backend(id) {
        Some(told) => state.node.health_unless_paused(id, told.health) != BackendHealth::Ready,
        None => state.node.attachments.get(id).is_some_and(|attachment| attachment.engine),
    }
}

/// The local backends that have a data plane port.
fn backends_here(state: &DaemonState) -> impl Iterator<Item = (&EndpointRecord, &ServiceMembership)> {
    let bound = state.endpoints_here().filter(|endpoint| state.node.tables.port(&endpoint.id).is_some());
    bound.filter_map(|endpoint| Some((endpoint, endpoint.service.as_ref()?)))
}

/// Runs one probe. For HTTP, 2xx and 3xx count as healthy.
async fn probe_backend(shared: &DaemonShared, attempt: &HealthCheckAttempt<Id>) -> bool {
    let attached = shared.lock().attached(&attempt.backend);
    let Some((endpoint, attachment, _)) = attached else { return false };
    let Some(&ip) = endpoint.addresses.first() else { return false };
    let (Probe::Tcp(port) | Probe::Http { port, .. }) = &attempt.probe;
    let at = SocketAddr::new(ip, *port);

    let socket = blocking_reserved(&TRAFFIC_THREADS, move || sockets::tcp_in(&attachment, ip)).await;
    let Ok(Ok(socket)) = socket else { return false };

    let probe = async {
        let Ok(stream) = socket.connect(at).await else { return false };
        match &attempt.probe {
            Probe::Tcp(_) => true,
            Probe::Http { path, .. } => {
                let status = get(stream, at, path).await;
                status.is_some_and(|status| status.is_success() || status.is_redirection())
            }
        }
    };
    timeout(attempt.timeout, probe).await.unwrap_or(false)
}

/// Sends an HTTP GET, and returns the response's status.
async fn get(stream: TcpStream, at: SocketAddr, path: &str) -> Option<StatusCode> {
    let request = Request::get(path)
        .header(header::HOST, at.to_string())
        .header(header::USER_AGENT, concat!("vxmesh/", env!("CARGO_PKG_VERSION")))
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .ok()?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
    let answer = async { Some(sender.send_request(request).await.ok()?.status()) };
    // hyper's connection future does the I/O, so it must be polled too. Its errors surface through `answer`.
    tokio::pin!(connection, answer);
    tokio::select! {
        biased;
        answered = &mut answer => answered,
        _ = &mut connection => answer.await,
    }
}
