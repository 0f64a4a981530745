//! A blocking client for the daemon's HTTP API.
//!
//! [`Client`] has a method for each operation on networks, endpoints, services, rules and nodes, and for the status:
//!
//! ```no_run
//! use vxmesh::api::{self, ErrorCode};
//! use vxmesh::client::Client;
//!
//! # fn main() -> anyhow::Result<()> {
//! let client = Client::from_env()?;
//! let request = api::NetworkCreate { name: "blue".to_owned(), ..Default::default() };
//! let network = match client.network("blue") {
//!     Err(error) if error.code() == Some(ErrorCode::NotFound) => client.create_network(&request)?,
//!     found => found?,
//! };
//! println!("{} has MTU {}", network.name, network.mtu);
//! client.remove_network(&network.id)?;
//! # Ok(())
//! # }
//! ```
//!
//! `examples/attach.rs` is a whole program that also attaches a network namespace. For the other routes of
//! [`crate::api`], build a [`path()`], and send the request with an untyped method such as [`Client::get`].
//!
//! # Errors and timeouts
//!
//! An error's text is meant for the user; for a rejected request, it is the daemon's [`api::Error::message`].
//! Programs decide by the variant of [`ClientError`]. The untyped methods return an `anyhow` error instead, which may
//! downcast to [`Unreachable`], [`Rejected`] or [`Unknown`].
//!
//! Each request opens a connection of its own, and waits up to 0.8 s for a daemon that is starting. A request times out
//! after 60 s, or after about 10 s if the daemon is frozen.

mod error;
mod operations;
mod runtime;
pub(crate) mod unit;

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::{Method, Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::time::timeout;

use self::error::CLIENT_VERSION;
pub use self::error::{ClientError, Rejected, Unknown, Unreachable};
use self::runtime::ClientRuntime;
use crate::api::{self, ErrorCode};
use crate::host::config::user_dirs::default_socket;

/// Longer than any request takes, except a detach that drains flows.
const CLIENT_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// While a request is pending, the daemon's liveness is probed at this interval.
const LIVENESS_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A daemon that takes longer to answer a trivial request counts as frozen.
const LIVENESS_PROBE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a starting or restarting daemon may take to open its socket. Under a second, so that scripts fail fast if
/// no daemon runs.
const DAEMON_STARTUP_WAIT: Duration = Duration::from_millis(800);
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The part of [`api::Status`] that no version changes.
#[derive(Deserialize)]
struct Version {
    version: String,
}

/// A client of one daemon.
///
/// Calls block on a Tokio runtime of the client's own, so they panic inside an async task: use `spawn_blocking` there.
/// A client can be created and dropped anywhere.
#[derive(Debug)]
pub struct Client {
    socket: PathBuf,
    runtime: ClientRuntime,
}

impl Client {
    /// Creates a client for the daemon that listens at `socket`, usually [`api::DEFAULT_SOCKET`]. Does not connect yet.
    pub fn new(socket: PathBuf) -> anyhow::Result<Client> {
        Ok(Client { socket, runtime: ClientRuntime::new()? })
    }

    /// Creates a client for the daemon that the `vxmesh` command would use without `--socket`. Does not connect yet.
    ///
    /// The socket is `$VXMESH_SOCKET`, if that is set; an empty value is an error. Otherwise, root gets
    /// [`api::DEFAULT_SOCKET`]. Other users get their own daemon's socket in `$XDG_RUNTIME_DIR/vxmesh`. While that is
    /// missing, they get root's if they may use it, or if root has a daemon and they have never had one.
    pub fn from_env() -> anyhow::Result<Client> {
        Client::new(socket_from_variable(std::env::var_os("VXMESH_SOCKET"))?)
    }

    /// The socket's path.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Sends a GET request, and decodes the response.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.decode(&self.call(Method::GET, path, Bytes::new())?)
    }

    /// As [`Client::get`], with `patience` as the timeout and without waiting for a daemon to start. Returns `None` on
    /// any failure.
    pub fn get_soon<T: DeserializeOwned>(&self, path: &str, patience: Duration) -> Option<T> {
        let request = Request::get(path).header(header::HOST, "vxmesh").body(Full::default());
        let request = request.ok()?;
        let answer = self.runtime.block_on(async {
            timeout(patience, async { self.exchange_over(UnixStream::connect(&self.socket).await?, request).await })
                .await
        });
        let (status, body) = answer.ok()?.ok()?;
        if status.is_success() { serde_json::from_slice(&body).ok() } else { None }
    }

    /// Sends a POST request with `body` as JSON, and decodes the response.
    pub fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> anyhow::Result<T> {
        self.decode(&self.call(Method::POST, path, serde_json::to_vec(body)?.into())?)
    }

    /// As [`Client::post`], with the timeout extended by `patience`. Use it to drain a node.
    pub fn post_in_time<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        patience: Duration,
    ) -> anyhow::Result<T> {
        let body = serde_json::to_vec(body)?.into();
        self.decode(&self.call_with_timeout(patience + CLIENT_REQUEST_TIMEOUT, Method::POST, path, body)?)
    }

    /// Sends a POST request without a body, and decodes the response.
    pub fn ask<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.decode(&self.call(Method::POST, path, Bytes::new())?)
    }

    /// Sends a POST request with `body` as JSON, for a route whose response has no body.
    pub fn tell(&self, path: &str, body: &impl Serialize) -> anyhow::Result<()> {
        self.call(Method::POST, path, serde_json::to_vec(body)?.into()).map(drop)
    }

    /// Sends a PUT request for `path`.
    pub fn put(&self, path: &str) -> anyhow::Result<()> {
        self.call(Method::PUT, path, Bytes::new()).map(drop)
    }

    /// Sends a DELETE request for `path`.
    pub fn delete(&self, path: &str) -> anyhow::Result<()> {
        self.call(Method::DELETE, path, Bytes::new()).map(drop)
    }

    /// As [`Client::delete`], and decodes the response.
    fn delete_with_answer<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        self.decode(&self.call(Method::DELETE, path, Bytes::new())?)
    }

    /// As [`Client::delete`], with the timeout extended by `patience`. Use it to detach a backend that drains.
    pub fn delete_in_time(&self, path: &str, patience: Duration) -> anyhow::Result<()> {
        self.call_with_timeout(patience + CLIENT_REQUEST_TIMEOUT, Method::DELETE, path, Bytes::new()).map(drop)
    }

    /// Returns the body of a 2xx response. Any other status is an error.
    fn call(&self, method: Method, path: &str, body: Bytes) -> anyhow::Result<Bytes> {
        self.call_with_timeout(CLIENT_REQUEST_TIMEOUT, method, path, body)
    }

    /// Sends an HTTP request to the daemon, and returns the body of a successful answer. Any other answer becomes an
    /// error with the daemon's message. Gives up after `time_limit`, or sooner if the daemon is frozen, which means
    /// that it does not even answer the liveness probes that are sent meanwhile.
    fn call_with_timeout(
        &self,
        time_limit: Duration,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> anyhow::Result<Bytes> {
        let what = format!("{method} {path}");
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "vxmesh")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))?;

        let answer = self.runtime.block_on(async {
            tokio::select! {
                answer = timeout(time_limit, self.exchange(request)) => answer.map_err(|_| {
                    anyhow!(
                        "the daemon at {} did not answer within {} s: check its log",
                        self.socket.display(),
                        time_limit.as_secs()
                    )
                })?,
                () = self.frozen() => Err(anyhow!(
                    "the daemon at {} is not responding: restart it if it is suspended or hung, or check whether the \
                     host is overloaded",
                    self.socket.display()
                )),
            }
        });

        let (status, body) = answer?;
        if status.is_success() {
            return Ok(body);
        }
        let Ok(api::ErrorDetails { error, code }) = serde_json::from_slice(&body) else {
            bail!("the daemon answered {what} with {status}: check that its version matches this program's");
        };

        let code = code.unwrap_or_else(|| ErrorCode::of_status(status.as_u16()));
        // If the daemon does not know the request and runs another version, the error says so, with that version.
        if code == ErrorCode::UnknownRequest
            && let Some(daemon_version) = self.other_version()
        {
            return Err(Unknown(daemon_version).into());
        }
        // The message can quote another node, which must not be able to inject lines into the output.
        Err(Rejected { code, message: error.message.replace('\n', " ") }.into())
    }

    /// The daemon's version, if it differs from this client's.
    fn other_version(&self) -> Option<String> {
        let status: Version = self.get_soon(&path(&["status"]), LIVENESS_PROBE_TIMEOUT)?;
        Some(status.version).filter(|theirs| theirs != CLIENT_VERSION)
    }

    fn decode<T: DeserializeOwned>(&self, body: &[u8]) -> anyhow::Result<T> {
        serde_json::from_slice(body).map_err(|e| match self.other_version() {
            Some(theirs) => anyhow!(
                "this program is vxmesh {CLIENT_VERSION} and cannot read the response from the daemon, which runs \
                 vxmesh {theirs}: use the same version for both"
            ),
            None => anyhow!(e).context("cannot decode the daemon's response"),
        })
    }

    /// Completes once the daemon fails a liveness probe.
    async fn frozen(&self) {
        loop {
            tokio::time::sleep(LIVENESS_PROBE_INTERVAL).await;
            // `/` has no route, so a live daemon returns 404 at once.
            if timeout(LIVENESS_PROBE_TIMEOUT, self.exchange(Request::new(Full::default()))).await.is_err() {
                return;
            }
        }
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> anyhow::Result<(StatusCode, Bytes)> {
        let stream = self.connect().await.map_err(|e| self.unreachable(e))?;
        self.exchange_over(stream, request).await
    }

    async fn exchange_over(
        &self,
        stream: UnixStream,
        request: Request<Full<Bytes>>,
    ) -> anyhow::Result<(StatusCode, Bytes)> {
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.with_context(|| self.broke_off())?;
        let receive = async {
            let response = sender.send_request(request).await.with_context(|| self.broke_off())?;
            let status = response.status();
            let body = response.into_body().collect().await.with_context(|| self.broke_off())?.to_bytes();
            Ok((status, body))
        };

        // hyper's connection future does the I/O, so it must be polled too. Its errors surface through `receive`.
        tokio::pin!(connection, receive);
        tokio::select! {
            biased;
            answer = &mut receive => answer,
            _ = &mut connection => receive.await,
        }
    }

    fn broke_off(&self) -> String {
        format!(
            "the daemon at {} closed the connection before it finished responding: check its log",
            self.socket.display()
        )
    }

    /// Connects to the daemon, retrying for [`DAEMON_STARTUP_WAIT`] in case it is about to listen.
    async fn connect(&self) -> io::Result<UnixStream> {
        let end = Instant::now() + DAEMON_STARTUP_WAIT;
        loop {
            match UnixStream::connect(&self.socket).await {
                Err(e) if is_absent(&e) && Instant::now() < end => tokio::time::sleep(CONNECT_RETRY_INTERVAL).await,
                connected => return connected,
            }
        }
    }

    fn unreachable(&self, error: io::Error) -> Unreachable {
        let socket = self.socket.display();
        Unreachable(match error.kind() {
            _ if is_absent(&error) => {
                let start = unit::start_command(&self.socket).unwrap_or("vxmesh daemon");
                format!(
                    "the daemon does not answer at {socket}: start it with \"{start}\" or specify its socket with \
                     --socket"
                )
            }
            io::ErrorKind::PermissionDenied => format!(
                "permission denied at {socket}: run this as root or as a member of the group that owns the socket (see \
                 the daemon's --socket-group option)"
            ),
            _ => format!("cannot connect to the daemon at {socket}: {error}"),
        })
    }
}

/// The socket for this value of `VXMESH_SOCKET`.
fn socket_from_variable(value: Option<OsString>) -> anyhow::Result<PathBuf> {
    match value {
        None => Ok(default_socket()),
        // As on the command line: a script that has lost its path must not change another daemon's networks.
        Some(path) if path.is_empty() => bail!("VXMESH_SOCKET is empty: set it to the daemon's socket, or unset it"),
        Some(path) => Ok(path.into()),
    }
}

/// Whether no daemon listens: the socket file is missing (ENOENT), or was left by a killed daemon (ECONNREFUSED).
fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
}

/// Joins `segments` into a path under `/v1`, and percent-encodes each: `["networks", "web"]` gives `/v1/networks/web`.
pub fn path(segments: &[&str]) -> String {
    segments.iter().fold("/v1".to_owned(), |path, segment| path + "/" + &encode(segment))
}

/// Percent-encodes all but the unreserved characters of RFC 3986.
pub fn encode(text: &str) -> String {
    text.bytes().fold(String::new(), |out, byte| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
            out + char::from(byte).encode_utf8(&mut [0; 4])
        }
        _ => out + &format!("%{byte:02X}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_leave_their_segment() {
        assert_eq!(path(&["networks", "web"]), "/v1/networks/web");
        assert_eq!(path(&["networks", "a/b?c#d %ü"]), "/v1/networks/a%2Fb%3Fc%23d%20%25%C3%BC");
        assert_eq!(path(&["networks", "n", "vteps", "fd00::1"]), "/v1/networks/n/vteps/fd00%3A%3A1");
    }

    #[test]
    fn says_where_no_daemon_is() {
        let client = Client::new("/nonexistent/vxmesh.sock".into()).unwrap();
        let error = client.get::<api::Status>(&path(&["status"])).unwrap_err().to_string();
        assert!(error.starts_with("the daemon does not answer at /nonexistent/vxmesh.sock: "));
    }

    #[test]
    fn a_client_can_be_created_and_dropped_in_async_code() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async { drop(Client::new("/nonexistent/vxmesh.sock".into()).unwrap()) });
    }

    #[test]
    fn an_async_task_can_drop_a_client_that_it_has_used_through_spawn_blocking() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let client = Client::new("/nonexistent/vxmesh.sock".into()).unwrap();
            let request = tokio::task::spawn_blocking(move || {
                assert!(client.get_soon::<api::Status>(&path(&["status"]), Duration::from_secs(1)).is_none());
                client
            });
            drop(request.await.unwrap());
        });
    }

    #[test]
    fn the_variable_wins_over_the_default_socket_and_must_not_be_empty() {
        assert_eq!(socket_from_variable(None).unwrap(), default_socket());
        assert_eq!(socket_from_variable(Some("other.sock".into())).unwrap(), Path::new("other.sock"));

        let error = socket_from_variable(Some("".into())).unwrap_err().to_string();
        assert!(error.starts_with("VXMESH_SOCKET is empty: "), "{error}");
    }

    #[test]
    fn a_daemon_that_is_starting_is_waited_for() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("vxmesh.sock");
        // Left behind by a daemon that was killed.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        let client = Client::new(path.clone()).unwrap();
        let connected = client.runtime.block_on(async {
            tokio::join!(client.connect(), async {
                std::fs::remove_file(&path).unwrap();
                tokio::task::yield_now().await;
                std::os::unix::net::UnixListener::bind(&path).unwrap()
            })
        });
        connected.0.unwrap();
    }
}
