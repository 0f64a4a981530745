//! Serves `/metrics` over TCP, for Prometheus. The port has no authentication, so the page is cached and rendered at
//! most once a second.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use hyper::body::Bytes;
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::daemon::Control;
use crate::daemon::monitor::problem::{ProblemSource, codes};
use crate::host::http::tcp::{self, HttpResponse};
use crate::host::thread_pools::{STATUS_THREADS, blocking_reserved};

/// The maximum lifetime of a connection.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
const METRICS_CACHE_TTL: Duration = Duration::from_secs(1);
const METRICS_BIND_RETRY: Duration = Duration::from_secs(2);

/// The cached page, and when it was rendered.
type MetricsCache = Mutex<Option<(Instant, Bytes)>>;

/// Serves metrics until the runtime ends, if an address is configured.
pub(in crate::daemon) async fn run(control: Arc<Control>) {
    let Some(listener) = listen(&control).await else { return };
    let latest = Arc::new(MetricsCache::default());
    let handler = Arc::new(move |request| answer(control.clone(), latest.clone(), request).boxed());
    tcp::serve(listener, SCRAPE_TIMEOUT, handler).await;
}

/// Retries bind(2) until it succeeds, and reports a problem in `status` meanwhile. `None` without `--metrics`.
async fn listen(control: &Control) -> Option<TcpListener> {
    let at = control.options.metrics?;
    loop {
        let listener = TcpListener::bind(at).await;
        let problem = listener.as_ref().err().map(|e| codes::metrics_port_closed(at, e));
        control.report_problems(ProblemSource::Metrics, Vec::from_iter(problem));
        match listener {
            Ok(listener) => return Some(listener),
            Err(_) => sleep(METRICS_BIND_RETRY).await,
        }
    }
}

async fn answer(control: Arc<Control>, latest: Arc<MetricsCache>, request: Parts) -> HttpResponse {
    let (status, body) = match (&request.method, request.uri.path()) {
        (&Method::GET | &Method::HEAD, "/metrics") => match page(&control, &latest).await {
            Some(page) => (StatusCode::OK, page),
            None => (StatusCode::INTERNAL_SERVER_ERROR, Bytes::new()),
        },
        (_, "/metrics") => (StatusCode::METHOD_NOT_ALLOWED, Bytes::from("try GET\n")),
        _ => (StatusCode::NOT_FOUND, Bytes::from("only /metrics is served here\n")),
    };
    tcp::response(status, super::CONTENT_TYPE, body)
}

async fn page(control: &Arc<Control>, latest: &MetricsCache) -> Option<Bytes> {
    let mut latest = latest.lock().await;
    if let Some((made, page)) = &*latest
        && made.elapsed() < METRICS_CACHE_TTL
    {
        return Some(page.clone());
    }
    let control = control.clone();
    let page = Bytes::from(blocking_reserved(&STATUS_THREADS, move || control.metrics()).await.ok()?);
    *latest = Some((Instant::now(), page.clone()));
    Some(page)
}
