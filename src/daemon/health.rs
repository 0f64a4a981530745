//! TCP and HTTP health checks of local backends. A probe connects to the backend's own address, from a socket in its
//! network namespace. [`crate::core::node::health`] schedules the probes, and derives the backend's state.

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

use super::state::{DaemonShared, DaemonState};
use crate::core::Now;
use crate::core::balance::BackendHealth;
use crate::core::node::Sandbox;
use crate::core::node::health::{HealthCheckAttempt, HealthScheduler};
use crate::core::tables::{self, EndpointRecord, Id, Probe, ServiceMembership};
use crate::host::error::{TRAFFIC_THREADS, blocking_reserved};
use crate::host::sockets;

/// The sleep while no probe is scheduled.
const HEALTH_IDLE_SLEEP: Duration = Duration::from_secs(1 << 20);

/// Owned by a single task, so it needs no lock.
pub(super) struct HealthChecker {
    shared: Arc<DaemonShared>,
    tests: HealthScheduler<Id>,
}

impl HealthChecker {
    pub(super) fn new(shared: Arc<DaemonShared>) -> HealthChecker {
        HealthChecker { shared, tests: HealthScheduler::default() }
    }

    pub(super) async fn run(mut self) {
        let mut running = FuturesUnordered::new();
        self.forget_drains();
        loop {
            for attempt in self.tests.start(self.shared.now()) {
                let shared = self.shared.clone();
                running.push(async move {
                    let well = probe_backend(&shared, &attempt).await;
                    (attempt, well)
                });
            }
            let due = self.tests.due().map_or(HEALTH_IDLE_SLEEP, |due| due.saturating_sub(self.shared.now()));
            tokio::select! {
                Some((attempt, well)) = running.next() => {
                    if let Some(standing) = self.tests.heard(&attempt, well) {
                        set_backend_health(&self.shared, &attempt.backend, standing);
                    }
                }
                () = sleep(due) => {}
                () = self.shared.backends_changed.notified() => {
                    self.free_untested();
                    self.tests.follow(self.shared.now(), self.tested());
                }
            }
        }
    }

    /// The local backends that have a health check, each with the check and its current state.
    fn tested(&self) -> Vec<(Id, tables::Health, BackendHealth)> {
        let state = self.shared.lock();
        let of =
            |(e, b): (&EndpointRecord, &ServiceMembership)| Some((e.id, health_of(&state, e, b)?.clone(), b.standing));
        backends_here(&state).filter_map(of).collect()
    }

    /// Marks starting and unhealthy backends as ready if their service no longer has a health check.
    fn free_untested(&self) {
        let free: Vec<Id> = {
            let state = self.shared.lock();
            let waits =
                |b: &ServiceMembership| matches!(b.standing, BackendHealth::Starting | BackendHealth::Unhealthy);
            // Docker runs the HEALTHCHECK of its tasks itself.
            let is_of_engine = |e: &EndpointRecord| state.host.attachments.get(&e.id).is_some_and(|a| a.engine);
            let untested =
                |e: &EndpointRecord, b: &ServiceMembership| health_of(&state, e, b).is_none() && !is_of_engine(e);
            let free = backends_here(&state).filter(|(e, b)| waits(b) && untested(e, b));
            free.map(|(e, _)| e.id).collect()
        };
        for id in free {
            set_backend_health(&self.shared, &id, BackendHealth::Ready);
        }
    }

    /// Cancels the drains that the previous daemon left unfinished. The user must repeat the detach.
    fn forget_drains(&self) {
        let drains = |b: &ServiceMembership| b.standing == BackendHealth::Draining;
        let draining: Vec<Id> =
            backends_here(&self.shared.lock()).filter(|(_, b)| drains(b)).map(|(e, _)| e.id).collect();
        for id in draining {
            self.shared
                .change_nowait(|state| publish_backend_health(state, self.shared.now(), &id, BackendHealth::Starting));
        }
    }
}

/// Publishes a local backend's state to the cluster.
pub(super) fn set_backend_health(shared: &DaemonShared, id: &Id, standing: BackendHealth) {
    shared.change_nowait(|state| {
        let known = state.host.tables.get_endpoint(id).and_then(|e| e.service.as_ref());
        // A health check must not undo a drain.
        if known.is_some_and(|membership| membership.standing != BackendHealth::Draining) {
            publish_backend_health(state, shared.now(), id, standing);
        }
    });
}

fn publish_backend_health(state: &mut DaemonState, now: Now, id: &Id, standing: BackendHealth) {
    let Some(mut endpoint) = state.endpoint_here(id).cloned() else { return };
    let Some(membership) = &mut endpoint.service else { return };
    let service = state.host.tables.get_service(&membership.service).map(|s| s.name.clone());
    tracing::info!(
        endpoint = endpoint.name,
        service = service.unwrap_or_default(),
        "{}",
        format!("the backend is {standing:?}, and was {:?}", membership.standing).to_lowercase()
    );
    membership.standing = standing;
    state.host.publish_endpoint(now, &endpoint);
}

/// The health check of a local backend. VMs and gVisor get none: the kernel cannot see their servers.
fn health_of<'a>(
    state: &'a DaemonState,
    endpoint: &EndpointRecord,
    membership: &ServiceMembership,
) -> Option<&'a tables::Health> {
    let attachment = state.host.attachments.get(&endpoint.id)?;
    let is_unseen = matches!(attachment.sandbox, Sandbox::Tap(_)) || state.has_userspace_stack(attachment);
    state.host.tables.get_service(&membership.service)?.health.as_ref().filter(|_| !is_unseen)
}

/// The local backends that have a data plane port.
fn backends_here(state: &DaemonState) -> impl Iterator<Item = (&EndpointRecord, &ServiceMembership)> {
    let bound = state.endpoints_here().filter(|e| state.host.tables.port(&e.id).is_some());
    bound.filter_map(|e| Some((e, e.service.as_ref()?)))
}

/// Runs one probe. For HTTP, 2xx and 3xx count as healthy.
async fn probe_backend(shared: &DaemonShared, attempt: &HealthCheckAttempt<Id>) -> bool {
    let attached = shared.lock().attached(&attempt.backend);
    let Some((endpoint, place, _)) = attached else { return false };
    let Some(&ip) = endpoint.addresses.first() else { return false };
    let (Probe::Tcp(port) | Probe::Http { port, .. }) = &attempt.probe;
    let at = SocketAddr::new(ip, *port);
    let socket = blocking_reserved(&TRAFFIC_THREADS, move || sockets::tcp_in(&place, ip)).await;
    let Ok(Ok(socket)) = socket else { return false };
    let is_good = |status: StatusCode| status.is_success() || status.is_redirection();
    let tried = async {
        let Ok(stream) = socket.connect(at).await else { return false };
        match &attempt.probe {
            Probe::Tcp(_) => true,
            Probe::Http { path, .. } => get(stream, at, path).await.is_some_and(is_good),
        }
    };
    timeout(attempt.timeout, tried).await.unwrap_or(false)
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
