//! The managed plug-in's process: relays dockerd's calls to the daemon.
//!
//! dockerd runs this process as PID 1 of a container, and starts it before anything else. The daemon may start later,
//! or be down for a while. `without_daemon` has the replies for that time.

use std::future::pending;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::Uri;
use axum::response::Response;
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::replies::{self, DriverScope, PLUGIN_MEDIA_TYPE};
use super::sockets;
use crate::engine::docker::api::{DockerApi, DockerApiError};
use crate::host::http::unix;

/// How long a call waits for a daemon that is down. dockerd gives up after 30 seconds.
const RELAY_WAIT_TIMEOUT: Duration = Duration::from_secs(8);
/// After a call has timed out, further calls do not wait for the daemon during this time.
const RELAY_FAIL_FAST_PERIOD: Duration = Duration::from_secs(8);
const RELAY_CONNECT_INTERVAL: Duration = Duration::from_millis(50);
/// The error that `docker` then prints.
const DAEMON_DOWN_MESSAGE: &str = "vxmesh is not running on this host: start it with `systemctl start vxmesh`, or with \
    `vxmesh daemon --docker` on hosts without systemd";

#[derive(Clone)]
struct RelayUpstream {
    api: DockerApi,
    /// When a call last timed out waiting for the daemon.
    missed: Arc<Mutex<Option<Instant>>>,
}

/// Serves dockerd at `listen` until SIGTERM.
pub fn run(listen: &Path, daemon: &Path) -> anyhow::Result<()> {
    let none = CapabilitySet::empty();
    let none = CapabilitySets { effective: none, permitted: none, inheritable: none };
    set_capabilities(None, none).context("cannot drop capabilities")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        // PID 1 of a PID namespace gets SIGTERM only if it has a handler (pid_namespaces(7)).
        let mut terminate = signal(SignalKind::terminate())?;
        let router = Router::new()
            .fallback(call)
            .layer(DefaultBodyLimit::max(replies::MAX_PLUGIN_CALL_SIZE))
            .with_state(RelayUpstream { api: DockerApi::new(daemon), missed: Arc::default() });
        let (listener, _file) = sockets::listen(listen)?;
        tokio::select! {
            () = unix::serve(listener, router, replies::MAX_PLUGIN_CALL_SIZE, pending()) => Ok(()),
            _ = terminate.recv() => Ok(()),
        }
    })
}

async fn call(State(daemon): State<RelayUpstream>, uri: Uri, body: Bytes) -> Response {
    let name = uri.path().trim_start_matches('/');
    if let Some(reply) = replies::constant(DriverScope::Swarm, name) {
        return replies::respond(reply.to_string());
    }
    match daemon.pass_on(uri.path(), body.clone()).await {
        Ok(reply) => replies::respond(reply),
        Err(_) => replies::respond(without_daemon(name, &body).to_string()),
    }
}

/// Calls about networks succeed: Swarm prints none of their errors, and does not try again for
/// minutes. The daemon finds such networks in Docker's list when it is back. Calls about
/// containers fail, and `docker` prints the error.
fn without_daemon(call: &str, body: &[u8]) -> Value {
    let network = match call {
        "NetworkDriver.AllocateNetwork" => serde_json::from_slice(body).ok(),
        "NetworkDriver.CreateNetwork" => return json!({}),
        _ => None,
    };
    network.map_or_else(|| replies::refusal(DAEMON_DOWN_MESSAGE), |network| replies::allocated(&network))
}

impl RelayUpstream {
    /// Never retries: the daemon may have begun the call when the connection breaks.
    async fn pass_on(&self, path: &str, body: Bytes) -> Result<Bytes, DockerApiError> {
        self.wait().await;
        self.api.call(path, PLUGIN_MEDIA_TYPE, body).await
    }

    /// Waits until the daemon listens, or for [`RELAY_WAIT_TIMEOUT`].
    async fn wait(&self) {
        let is_missed = self.lock_missed().is_some_and(|at| at.elapsed() < RELAY_FAIL_FAST_PERIOD);
        let deadline = Instant::now() + if is_missed { Duration::ZERO } else { RELAY_WAIT_TIMEOUT };
        while UnixStream::connect(self.api.socket()).await.is_err() {
            if Instant::now() >= deadline {
                *self.lock_missed() = Some(Instant::now());
                return;
            }
            sleep(RELAY_CONNECT_INTERVAL).await;
        }
    }

    fn lock_missed(&self) -> MutexGuard<'_, Option<Instant>> {
        self.missed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
