//! `/metrics` on a TCP address, for Prometheus. Any machine that reaches the address can connect,
//! so connections are few and short, and the page is made at most once a second.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::daemon::Control;
use crate::host::error::blocking;

/// Open connections. The oldest makes room for the latest.
const CONNECTIONS: usize = 32;
/// How long a connection may last.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a page is used for all requests.
const FRESH: Duration = Duration::from_secs(1);
/// The time between two attempts to listen.
const RETRY: Duration = Duration::from_secs(2);

/// The latest page, and when it was made.
type Latest = Mutex<Option<(Instant, Bytes)>>;

/// Serves metrics until the runtime ends, if an address is configured.
pub(in crate::daemon) async fn run(control: Arc<Control>) {
    let Some(listener) = listen(&control).await else { return };
    let latest = Arc::new(Latest::default());
    let mut open: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Most likely no descriptors are left. Wait until some are closed.
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        open.retain(|connection| !connection.is_finished());
        if open.len() >= CONNECTIONS
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }
        let served = timeout(PATIENCE, serve(control.clone(), latest.clone(), stream));
        open.push_back(tokio::spawn(served).abort_handle());
    }
}

/// Tries until the address is free. Meanwhile `status` has the problem.
async fn listen(control: &Control) -> Option<TcpListener> {
    let at = control.options.metrics?;
    loop {
        let listener = TcpListener::bind(at).await;
        control.lock().problems.metrics = listener.as_ref().err().map(|e: &io::Error| {
            format!(
                "Prometheus cannot read metrics at {at}: {e}; free the port, or give another --metrics"
            )
        });
        match listener {
            Ok(listener) => return Some(listener),
            Err(_) => sleep(RETRY).await,
        }
    }
}

async fn serve(control: Arc<Control>, latest: Arc<Latest>, stream: TcpStream) {
    let answer = service_fn(|request| answer(&control, &latest, request));
    let connection =
        http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), answer);
    // The client has gone, or has not sent HTTP.
    let _ = connection.await;
}

async fn answer(
    control: &Arc<Control>,
    latest: &Latest,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (status, body) = match (request.method(), request.uri().path()) {
        (&Method::GET | &Method::HEAD, "/metrics") => match page(control, latest).await {
            Some(page) => (StatusCode::OK, page),
            None => (StatusCode::INTERNAL_SERVER_ERROR, Bytes::new()),
        },
        (_, "/metrics") => (StatusCode::METHOD_NOT_ALLOWED, Bytes::from("try GET\n")),
        _ => (StatusCode::NOT_FOUND, Bytes::from("there is only /metrics here\n")),
    };
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    let content = hyper::header::HeaderValue::from_static(super::CONTENT_TYPE);
    response.headers_mut().insert(CONTENT_TYPE, content);
    Ok(response)
}

async fn page(control: &Arc<Control>, latest: &Latest) -> Option<Bytes> {
    let mut latest = latest.lock().await;
    if let Some((made, page)) = &*latest
        && made.elapsed() < FRESH
    {
        return Some(page.clone());
    }
    let control = control.clone();
    let page = Bytes::from(blocking(move || Ok(control.metrics())).await.ok()?);
    *latest = Some((Instant::now(), page.clone()));
    Some(page)
}
