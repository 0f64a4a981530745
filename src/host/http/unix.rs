//! The HTTP server on a unix socket, for the API and for Docker's plug-in calls. Connections, heads and bodies are
//! bounded.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::ConnectInfo;
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::bodies;
use super::tcp::MAX_HTTP_HEAD_SIZE;
use crate::api;

/// Further clients wait in the kernel's backlog.
const MAX_UNIX_HTTP_CONNECTIONS: usize = 512;
/// For a request's head, and so also between two requests.
const UNIX_HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// At the connection limit, one that has been idle this long is evicted.
const MIN_IDLE_BEFORE_EVICTION: Duration = Duration::from_secs(1);
const UNIX_HTTP_ACCEPT_BACKOFF: Duration = Duration::from_millis(20);

/// The process at the other end of a connection. Handlers get it as [`ConnectInfo`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnixPeer {
    /// `None` if the daemon does not see the process.
    pub(crate) pid: Option<i32>,
    pub(crate) is_root: bool,
}

/// Since when a connection waits for its client. `None` while its request is carried out.
#[derive(Clone)]
struct IdleSince(Arc<Mutex<Option<Instant>>>);

impl IdleSince {
    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Serves until `end` is ready, then lets running requests finish. Bodies may have `body_limit` bytes.
pub(crate) async fn serve(listener: UnixListener, router: Router, body_limit: usize, end: impl Future<Output = ()>) {
    let (ending, ends) = watch::channel(());
    let mut open = Vec::new();
    let mut end = pin!(end);
    loop {
        let stream = tokio::select! {
            stream = accept(&listener, &mut open) => stream,
            () = &mut end => break,
        };
        let idle = IdleSince(Arc::new(Mutex::new(Some(Instant::now()))));
        let served = connection(stream, router.clone(), body_limit, idle.clone(), ends.clone());
        open.push((tokio::spawn(served), idle));
    }
    drop((listener, ending));
    for (task, _) in open {
        // An error means that the connection was evicted.
        let _ = task.await;
    }
}

async fn accept(listener: &UnixListener, open: &mut Vec<(JoinHandle<()>, IdleSince)>) -> UnixStream {
    loop {
        open.retain(|(task, _)| !task.is_finished());
        if open.len() < MAX_UNIX_HTTP_CONNECTIONS
            && let Ok((stream, _)) = listener.accept().await
        {
            return stream;
        }
        // The connection limit is reached, or accept(2) has failed, as it does without free descriptors.
        let idle = open.iter().enumerate().filter_map(|(at, (_, idle))| Some(((*idle.lock())?, at)));
        match idle.min().filter(|(since, _)| since.elapsed() >= MIN_IDLE_BEFORE_EVICTION) {
            Some((_, at)) => {
                let (task, _) = open.swap_remove(at);
                task.abort();
                // Its descriptor is free when it has ended.
                let _ = task.await;
            }
            None => sleep(UNIX_HTTP_ACCEPT_BACKOFF).await,
        }
    }
}

/// Serves one client's HTTP requests, and tells the handlers its pid and whether it is root. Returns when the
/// connection closes. Once `ends` fires, only the request in progress is still answered.
///
/// `idle` tells the listener since when this connection has had no request, so that it can evict the longest idle.
async fn connection(
    stream: UnixStream,
    router: Router,
    body_limit: usize,
    idle: IdleSince,
    mut ends: watch::Receiver<()>,
) {
    let peer = stream.peer_cred().ok();
    let is_root = peer.is_some_and(|peer| peer.uid() == 0);
    let caller = UnixPeer { pid: peer.and_then(|peer| peer.pid()), is_root };
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(caller));
        answer(request, router.clone(), body_limit, idle.clone())
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(UNIX_HTTP_IDLE_TIMEOUT)
        .max_buf_size(MAX_HTTP_HEAD_SIZE)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    // An error means that the client has gone, or has not sent HTTP.
    tokio::select! {
        _ = connection.as_mut() => return,
        _ = ends.changed() => connection.as_mut().graceful_shutdown(),
    }
    let _ = connection.await;
}

async fn answer(
    request: Request<Incoming>,
    router: Router,
    body_limit: usize,
    idle: IdleSince,
) -> Result<Response, Infallible> {
    let (head, body) = request.into_parts();
    let body = match bodies::read(body, body_limit).await {
        Ok(body) => body,
        Err((status, message)) => {
            let error = api::ErrorDetails::new(api::ErrorCode::of_status(status.as_u16()), message);
            return Ok((status, Json(error)).into_response());
        }
    };
    *idle.lock() = None;
    let request = Request::from_parts(head, axum::body::Body::from(body.bytes.clone()));
    let answering = TowerToHyperService::new(router).call(request);
    let response = answering.await;
    *idle.lock() = Some(Instant::now());
    response
}
