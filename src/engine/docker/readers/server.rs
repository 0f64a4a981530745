//! The HTTP server in one reader's network namespace. A reader is hostile, and shares the daemon's thread with DNS and
//! gossip, so its connections, requests, events and share of that thread are bounded.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_datapath::core::limits::abridge::abridge;

use super::changes::events_between;
use super::progress::{EventSubscription, ReaderProgress};
use super::request::{EventFilter, ReaderCall, RefusedCall};
use super::view::ReaderView;

/// The version of Docker's API that the server claims. It answers the same for any version in a path.
const READER_API_VERSION: &str = "1.51";
const SERVER_VERSION: &str = concat!("vxmesh-", env!("CARGO_PKG_VERSION"));
pub(super) const MAX_READER_CONNECTIONS: usize = 32;
/// In bytes. Bodies are never read.
const MAX_READER_HEAD_SIZE: usize = 16 << 10;
/// For a request's head, and so also between two requests.
const READER_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const READER_ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// A reader gets one in so many seconds of the daemon's thread, once it has used up its burst.
const READER_TIME_SHARE: u32 = 5;
const READER_TIME_BURST: Duration = Duration::from_millis(500);
/// The system calls and the parsing around an answer or a connection, which cannot be timed here.
const UNTIMED_COST: Duration = Duration::from_micros(100);

/// `None` until the reader's list is complete.
pub(super) type ViewReceiver = watch::Receiver<Option<Arc<ReaderView>>>;

/// The time at which a reader has earned the work that was done for it so far.
#[derive(Clone)]
struct TimeBudget(Arc<Mutex<Instant>>);

impl TimeBudget {
    /// Waits until the reader has time left, and charges it for `work`.
    async fn spend<T>(&self, work: impl FnOnce() -> T) -> T {
        let credit = READER_TIME_BURST * READER_TIME_SHARE;
        loop {
            let debt = self.earned_at().saturating_duration_since(Instant::now());
            if debt <= credit {
                break;
            }
            sleep_until(Instant::now() + (debt - credit)).await;
        }

        let began = Instant::now();
        let result = work();
        let mut earned_at = self.earned_at();
        *earned_at = began.max(*earned_at) + (began.elapsed() + UNTIMED_COST) * READER_TIME_SHARE;
        result
    }

    fn earned_at(&self) -> MutexGuard<'_, Instant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Serves a reader until this future is dropped, which also closes its connections.
pub(super) async fn serve(listener: TcpListener, view: ViewReceiver, progress: ReaderProgress) {
    let budget = TimeBudget(Arc::new(Mutex::new(Instant::now())));
    let mut connections = JoinSet::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(READER_ACCEPT_BACKOFF).await;
            continue;
        };
        budget.spend(|| ()).await;

        while connections.try_join_next().is_some() {}
        if connections.len() < MAX_READER_CONNECTIONS {
            connections.spawn(serve_connection(stream, view.clone(), progress.clone(), budget.clone()));
        } else {
            refuse_connection(stream);
        }
    }
}

/// A new socket has room for the answer, so this does not wait.
fn refuse_connection(stream: TcpStream) {
    let body = json!({ "message": format!("vxmesh serves {MAX_READER_CONNECTIONS} connections at most: close some") });
    let head = "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nConnection: close";
    let answer = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.to_string().len());
    _ = socket2::SockRef::from(&stream).send(answer.as_bytes());
}

async fn serve_connection(stream: TcpStream, view: ViewReceiver, progress: ReaderProgress, budget: TimeBudget) {
    _ = stream.set_nodelay(true);
    let service = service_fn(|request| {
        let (view, progress, budget) = (view.clone(), progress.clone(), budget.clone());
        async move { Ok::<_, Infallible>(budget.spend(|| answer(&request, view, &progress, budget.clone())).await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(READER_IDLE_TIMEOUT)
        .max_buf_size(MAX_READER_HEAD_SIZE)
        .serve_connection(TokioIo::new(stream), service);
    // An error means that the client has gone, or has not sent HTTP.
    _ = connection.await;
}

fn answer<B>(request: &Request<B>, views: ViewReceiver, progress: &ReaderProgress, budget: TimeBudget) -> Response {
    let query = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes()).into_owned().into_map();
    let call = match ReaderCall::parse(request.method().as_str(), request.uri().path(), &query) {
        Ok(call) => call,
        Err(RefusedCall(status, message)) => return error(status, &message),
    };

    let view = views.borrow().clone();
    match (call, view) {
        (ReaderCall::Ping, _) => ([("Api-Version", READER_API_VERSION), ("Ostype", "linux")], "OK").into_response(),
        (ReaderCall::Version, _) => json_response(&version()),
        // A proxy keeps its routes after an error, but drops those that a list omits.
        (_, None) => error(500, "vxmesh has not listed the containers of all hosts yet: try again"),
        (ReaderCall::Info, Some(view)) => json_response(&info(&view)),
        (ReaderCall::List(filter), Some(view)) => {
            progress.on_list(&view.withdrawn, Instant::now().into_std());
            json_response(&view.list(&filter))
        }
        (ReaderCall::Inspect(named), Some(view)) => match view.inspect(&named) {
            Some(container) => json_response(&container),
            None => error(404, &format!("No such container: {named}")),
        },
        (ReaderCall::Networks, Some(view)) => json_response(&json!(view.networks[..])),
        (ReaderCall::InspectNetwork(named), Some(view)) => match view.network(&named) {
            Some(network) => json_response(&json!(network)),
            None => error(404, &format!("network {named} not found")),
        },
        (ReaderCall::Events(filter), Some(_)) => {
            let subscription = filter.accepts("health_status: unhealthy").then(|| progress.subscribe());
            events(views, filter, subscription, budget)
        }
    }
}

fn version() -> Value {
    json!({ "Version": SERVER_VERSION, "ApiVersion": READER_API_VERSION, "MinAPIVersion": "1.24", "Os": "linux" })
}

/// The answer to `/info`. It always calls Swarm inactive, or a client would go on to ask for services, which are not
/// served.
fn info(view: &ReaderView) -> Value {
    json!({
        "Name": *view.host,
        "ServerVersion": SERVER_VERSION,
        "OSType": "linux",
        "Containers": view.containers.len(),
        "Swarm": { "LocalNodeState": "inactive" },
    })
}

/// Streams the events of each new view. Views that come while the client does not read are merged. The first event
/// comes at once, because Traefik lists before it subscribes, and would miss a change in between.
fn events(
    views: ViewReceiver,
    filter: EventFilter,
    subscription: Option<EventSubscription>,
    budget: TimeBudget,
) -> Response {
    let nothing_seen: Option<Arc<ReaderView>> = None;
    let lines = stream::unfold((views, filter, nothing_seen), move |(mut views, filter, mut seen)| {
        // The stream owns the subscription, which so ends with it.
        let _ = &subscription;
        let budget = budget.clone();
        async move {
            loop {
                let view = views.borrow_and_update().clone()?;
                let events = budget.spend(|| events_between(seen.as_deref(), &view, &filter, SystemTime::now())).await;
                // Also if the filter has let nothing pass: the `die` after an unwanted `start` must be a change.
                seen = Some(view);
                if !events.is_empty() {
                    let lines = String::from_iter(events.iter().map(|event| format!("{event}\n")));
                    return Some((Ok::<_, Infallible>(lines), (views, filter, seen)));
                }
                views.changed().await.ok()?;
            }
        }
    });
    ([("Content-Type", "application/json")], Body::from_stream(lines)).into_response()
}

fn json_response(value: &Value) -> Response {
    ([("Content-Type", "application/json")], value.to_string()).into_response()
}

/// Docker's form of an error.
fn error(status: u16, message: &str) -> Response {
    let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_REQUEST);
    (status, json_response(&json!({ "message": abridge(message) }))).into_response()
}
