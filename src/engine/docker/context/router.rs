//! Reads the requests of the context's clients, and passes each to dockerd or to the daemon.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::exchange::{ExchangeOutcome, HttpConnection, PendingRequest};
use super::http::{BodyFraming, RequestHead, path_matches};
use crate::host::process::context_process::{ContextLine, ContextSetup};

/// How long after a daemon's end the calls that it changes wait for the next one. No call waits longer.
const DAEMON_RESTART_TIMEOUT: Duration = Duration::from_secs(8);
/// The pause before a failed accept(2) or connection is tried again.
pub(super) const CONTEXT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How many daemons in a row may end while they answer one GET.
const MAX_READ_ATTEMPTS: usize = 3;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n";

const NO_DAEMON: &str = "this request needs the vxmesh daemon, which is not running on this host or does not answer: \
    start it with \"systemctl restart vxmesh\"";
const DAEMON_HAS_ENDED: &str =
    "the vxmesh daemon exited during this request: check whether the request took effect before you retry";
const NO_HTTP2: &str =
    "the vxmesh Docker context does not support HTTP/2: use HTTP/1.1, or connect to dockerd directly";

/// Where calls go at present.
pub(crate) struct Routing {
    pub(crate) setup: Arc<ContextSetup>,
    pub(crate) daemon: DaemonPresence,
}

#[derive(Clone)]
pub(crate) enum DaemonPresence {
    Connected(Arc<ContextLine>),
    AwaySince(Instant),
    /// A daemon has taken the listener at this path, and has sent no setup. It sends none if it starts a successor.
    HandingOver(PathBuf),
    /// No daemon will come, and the process ends with its last client. A successor may serve the context at this path.
    Dismissed(PathBuf),
}

/// Serves each client in a task, which has a receiver of `routing` for as long as it runs.
pub(crate) async fn accept_clients(listener: &UnixListener, routing: &watch::Sender<Routing>) -> Infallible {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let client = ContextClient { connection: HttpConnection::new(stream), routing: routing.subscribe() };
                tokio::spawn(client.serve());
            }
            // Without free descriptors, clients wait in the backlog, as they do at dockerd.
            Err(_) => sleep(CONTEXT_RETRY_INTERVAL).await,
        }
    }
}

struct ContextClient {
    connection: HttpConnection,
    routing: watch::Receiver<Routing>,
}

impl ContextClient {
    async fn serve(mut self) {
        while self.serve_request().await == ExchangeOutcome::KeepAlive {
            tokio::select! {
                biased;
                _ = self.connection.reader.fill_buf() => {}
                // An idle connection must not keep the process from ending.
                _ = self.routing.wait_for(|routing| matches!(routing.daemon, DaemonPresence::Dismissed(_))) => break,
            }
        }
        self.connection.close().await;
    }

    /// Reads a Docker client's next request. Passes it to the vxmesh daemon if it is one of the calls that vxmesh
    /// changes (`setup.routes`), else to dockerd. The result says whether the connection may carry another request.
    async fn serve_request(&mut self) -> ExchangeOutcome {
        let head = self.connection.read_request_head().await;
        if head.is_empty() {
            return ExchangeOutcome::Close;
        }
        // Refuse HTTP/2: Docker 29 would accept it, and the calls in it would bypass vxmesh. Reply in HTTP/1.1,
        // which Compose takes for an engine without gRPC. It would take a GOAWAY for a broken engine.
        if head.starts_with(HTTP2_PREFACE) {
            return self.refuse(&error_response("505 HTTP Version Not Supported", b"PRI", NO_HTTP2)).await;
        }
        let Some(request) = RequestHead::parse(&head) else {
            // Let dockerd answer a malformed head with its own error. It gets no body, so it creates nothing even if it
            // accepts the head.
            return self.ask_dockerd(&head, b"", BodyFraming::Malformed).await;
        };

        let setup = self.routing.borrow().setup.clone();
        let path = String::from_utf8_lossy(&request.path);
        let mut routes = setup.routes.iter().filter(|route| route.method.as_bytes() == request.method);
        if let Some(route) = routes.find(|route| path_matches(&route.path, &path)) {
            match self.ask_daemon(&request).await {
                Some(outcome) if request.keeps_alive() => return outcome,
                Some(_) => return ExchangeOutcome::Close,
                // No daemon has taken the call in time. Some calls may then go to dockerd unchanged.
                None if route.passes_without_daemon => {}
                None => return self.refuse(&unavailable(&request.method, NO_DAEMON)).await,
            }
        }
        self.ask_dockerd(&head, &request.method, request.body).await
    }

    async fn ask_dockerd(&mut self, head: &[u8], method: &[u8], body: BodyFraming) -> ExchangeOutcome {
        let setup = self.routing.borrow().setup.clone();
        let request = PendingRequest { head, method, body, forwards_half_close: true };
        match connect_to_dockerd(&setup.dockerd).await {
            Ok(dockerd) => self.connection.exchange(&request, dockerd).await,
            Err(why) => self.refuse(&unavailable(method, &why)).await,
        }
    }

    /// `None` if no daemon takes the call in time. The request's body is then still unread.
    async fn ask_daemon(&mut self, request: &RequestHead) -> Option<ExchangeOutcome> {
        let head = request.normalized();
        // hyper takes a half-close for the end of the client, and would not answer socat.
        let pending =
            PendingRequest { head: &head, method: &request.method, body: request.body, forwards_half_close: false };
        let is_repeatable = request.method == b"GET" && request.body == BodyFraming::Ended;
        let attempts = if is_repeatable { MAX_READ_ATTEMPTS } else { 1 };

        for _ in 0..attempts {
            let daemon = timeout(DAEMON_RESTART_TIMEOUT, self.connect_to_daemon()).await.ok()??;
            let outcome = self.connection.exchange(&pending, daemon).await;
            if outcome != ExchangeOutcome::Unanswered {
                return Some(outcome);
            }
        }
        Some(self.refuse(&unavailable(&request.method, DAEMON_HAS_ENDED)).await)
    }

    /// Waits for a daemon that takes a call. `None` if the last one has been away for longer than a restart takes.
    async fn connect_to_daemon(&self) -> Option<UnixStream> {
        loop {
            let daemon = self.routing.borrow().daemon.clone();
            let stream = match daemon {
                DaemonPresence::Connected(line) => line.offer_call().await.ok(),
                DaemonPresence::AwaySince(end) if end.elapsed() < DAEMON_RESTART_TIMEOUT => None,
                DaemonPresence::AwaySince(_) => return None,
                // For example, `docker run` has waited here during an upgrade. The process that serves the context next
                // gets the daemon, whether that is a successor or this one.
                DaemonPresence::HandingOver(context) | DaemonPresence::Dismissed(context) => {
                    return UnixStream::connect(context).await.ok();
                }
            };
            if stream.is_some() {
                return stream;
            }
            sleep(CONTEXT_RETRY_INTERVAL).await;
        }
    }

    async fn refuse(&mut self, response: &[u8]) -> ExchangeOutcome {
        // The only error is a client that has gone.
        let _ = self.connection.writer.write_all(response).await;
        ExchangeOutcome::Close
    }
}

/// Connects to dockerd's socket. The error is a sentence for the client.
pub(crate) async fn connect_to_dockerd(socket: &Path) -> Result<UnixStream, String> {
    loop {
        match UnixStream::connect(socket).await {
            // The backlog is full. A client's own blocking connect(2) would wait too.
            Err(e) if e.kind() == ErrorKind::WouldBlock => sleep(CONTEXT_RETRY_INTERVAL).await,
            connected => return connected.map_err(|e| why_unreachable(socket, &e)),
        }
    }
}

fn why_unreachable(socket: &Path, error: &io::Error) -> String {
    let socket = socket.display();
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::ConnectionRefused => {
            format!("dockerd does not answer at {socket}: start it with \"systemctl start docker\"")
        }
        _ => format!("vxmesh cannot connect to dockerd at {socket}: {error}"),
    }
}

fn unavailable(method: &[u8], message: &str) -> Vec<u8> {
    error_response("503 Service Unavailable", method, message)
}

/// The response to a request with this method, in the form that Docker's clients print.
fn error_response(status: &str, method: &[u8], message: &str) -> Vec<u8> {
    let body = serde_json::json!({ "message": message }).to_string();
    let fields = format!("Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close", body.len());
    let body = if method == b"HEAD" { "" } else { &body };
    format!("HTTP/1.1 {status}\r\n{fields}\r\n\r\n{body}").into_bytes()
}
