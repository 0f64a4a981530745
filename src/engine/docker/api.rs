//! A client of the Docker Engine API, on the socket of this host's dockerd.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;
use tokio::time::timeout;

use crate::host::helper;
use crate::host::helper::protocol::HelperConnection;

/// The size limit of a response body, in bytes.
const MAX_DOCKER_RESPONSE_SIZE: usize = 64 << 20;
/// Applies to the response's head, and again to its body.
const DOCKER_API_TIMEOUT: Duration = Duration::from_secs(30);

/// The latest version of the API that this code was tested with: 1.51, of Docker 28.
const TESTED_API_VERSION: u32 = 51;
/// The API version of Docker 25, which refuses a second network with the same name.
const UNIQUE_NETWORK_NAMES_API_VERSION: u32 = 44;
const DOCKER_24_API_VERSION: u32 = 43;
const DOCKER_28_API_VERSION: u32 = 48;

/// The root helper's answer if it cannot reach dockerd.
pub(super) const DOCKERD_AWAY_STATUS: StatusCode = StatusCode::BAD_GATEWAY;

/// Why a request to dockerd failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DockerApiError {
    /// The connection failed, broke or timed out.
    #[error("Docker's API at {0} does not answer: {1}")]
    Away(PathBuf, String),
    /// An HTTP error status, with dockerd's message.
    #[error("Docker says: {1}")]
    Refused(u16, String),
    /// The response to this path cannot be parsed.
    #[error("cannot parse Docker's response to {0}: {1}")]
    Unread(String, String),
}

impl DockerApiError {
    /// For a job's `or_else`: a dockerd that is away is no fault of the job, and a problem of its own.
    pub(super) fn unless_away(self) -> Result<(), DockerApiError> {
        if matches!(self, DockerApiError::Away(..)) { Ok(()) } else { Err(self) }
    }
}

/// The body of an error response.
#[derive(Deserialize)]
struct DockerErrorBody {
    message: String,
}

#[derive(Deserialize)]
struct DockerVersionInfo {
    #[serde(rename = "MinAPIVersion")]
    oldest: String,
}

/// Opens a new connection for each request.
#[derive(Clone, Debug)]
pub struct DockerApi {
    socket: PathBuf,
    /// The minor API version of requests; 0 until it has been negotiated.
    version: Arc<AtomicU32>,
    timeout: Duration,
}

impl DockerApi {
    /// Does not connect yet.
    pub fn new(socket: &Path) -> DockerApi {
        DockerApi { socket: socket.to_owned(), version: Arc::default(), timeout: DOCKER_API_TIMEOUT }
    }

    /// For requests that take dockerd longer than usual.
    pub(super) fn with_timeout(&self, timeout: Duration) -> DockerApi {
        DockerApi { timeout, ..self.clone() }
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Whether dockerd may create two networks with the same name. True while its version is unknown.
    pub(super) fn allows_duplicate_network_names(&self) -> bool {
        self.version.load(Relaxed) < UNIQUE_NETWORK_NAMES_API_VERSION
    }

    /// False while dockerd's version is unknown.
    pub(super) fn is_before_docker_24(&self) -> bool {
        (1..DOCKER_24_API_VERSION).contains(&self.version.load(Relaxed))
    }

    /// False while dockerd's version is unknown.
    pub(super) fn is_before_docker_28(&self) -> bool {
        (1..DOCKER_28_API_VERSION).contains(&self.version.load(Relaxed))
    }

    /// GETs a JSON object.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, DockerApiError> {
        let body = self.ask(Method::GET, path, "application/json", Bytes::new()).await?;
        serde_json::from_slice(&body).map_err(|e| DockerApiError::Unread(path.to_owned(), e.to_string()))
    }

    /// As [`DockerApi::get`], with `None` for status 404.
    pub(super) async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, DockerApiError> {
        match self.get(path).await {
            Err(DockerApiError::Refused(404, _)) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Sends a request, and reads the whole response body. `kind` is the Content-Type.
    pub async fn ask(&self, method: Method, path: &str, kind: &str, body: Bytes) -> Result<Bytes, DockerApiError> {
        self.read(self.open(method, path, kind, body)).await
    }

    /// Posts a call to a plug-in, whose paths have no version, and reads the whole answer.
    pub async fn call(&self, path: &str, kind: &str, body: Bytes) -> Result<Bytes, DockerApiError> {
        self.read(self.send(Method::POST, path, kind, body)).await
    }

    async fn read(
        &self,
        response: impl Future<Output = Result<Response<Incoming>, DockerApiError>>,
    ) -> Result<Bytes, DockerApiError> {
        let response = timeout(self.timeout, response).await;
        let response = response.map_err(|_| self.away(format!("no answer within {} s", self.timeout.as_secs())))??;
        let body = Limited::new(response.into_body(), MAX_DOCKER_RESPONSE_SIZE).collect();
        let body = timeout(self.timeout, body).await.map_err(|_| self.away("it stopped responding"))?;
        Ok(body.map_err(|e| self.away(e))?.to_bytes())
    }

    /// Sends a request, and returns the response with its body still streaming.
    pub async fn open(
        &self,
        method: Method,
        path: &str,
        kind: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, DockerApiError> {
        let version = match self.version.load(Relaxed) {
            0 => self.negotiate().await?,
            known => known,
        };
        let response = self.send(method, &format!("/v1.{version}{path}"), kind, body).await;
        // dockerd may restart as another version: negotiate again.
        let is_stale = matches!(response, Err(DockerApiError::Away(..) | DockerApiError::Refused(400, _)));
        self.version.store(if is_stale { 0 } else { version }, Relaxed);
        response
    }

    /// Of the versions that dockerd speaks, returns the nearest to [`TESTED_API_VERSION`].
    async fn negotiate(&self) -> Result<u32, DockerApiError> {
        let pong = self.send(Method::GET, "/_ping", "", Bytes::new()).await?;
        let newest = pong.headers().get("api-version").and_then(|header| minor_version(header.to_str().ok()?));
        let newest = newest.unwrap_or(TESTED_API_VERSION);
        if newest <= TESTED_API_VERSION {
            return Ok(newest);
        }

        let path = format!("/v1.{newest}/version");
        let versions = self.read(self.send(Method::GET, &path, "", Bytes::new())).await?;
        let versions: Option<DockerVersionInfo> = serde_json::from_slice(&versions).ok();
        let oldest = versions.and_then(|versions| minor_version(&versions.oldest));
        Ok(oldest.map_or(newest, |oldest| oldest.max(TESTED_API_VERSION)))
    }

    /// A confined daemon must not have dockerd's socket, and talks to its helper's filter instead.
    async fn connect(&self) -> io::Result<UnixStream> {
        let Some(helper) = helper::client() else { return UnixStream::connect(&self.socket).await };
        let stream = helper.connect(HelperConnection::DockerApi)?;
        stream.set_nonblocking(true)?;
        UnixStream::from_std(stream)
    }

    /// Sends a request to dockerd on a new connection, and returns a successful response with its body still streaming.
    /// Any other status is an error. `kind` is the content type. No API version is added to `path`.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        kind: &str,
        body: Bytes,
    ) -> Result<Response<Incoming>, DockerApiError> {
        // `away` makes the error for an unreachable dockerd.
        let stream = self.connect().await.map_err(|e| self.away(e))?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, connection) = handshake.map_err(|e| self.away(e))?;
        // This task drives the connection's I/O, and ends with the response's body.
        tokio::spawn(connection);

        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "docker")
            .header("content-type", kind)
            .body(Full::new(body))
            .map_err(|e| self.away(e))?;
        let response = sender.send_request(request).await.map_err(|e| self.away(e))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let body = Limited::new(response.into_body(), MAX_DOCKER_RESPONSE_SIZE).collect().await;
        let body = body.map_err(|e| self.away(e))?.to_bytes();
        Err(self.error_of_response(status, &body))
    }

    fn error_of_response(&self, status: StatusCode, body: &[u8]) -> DockerApiError {
        let message = match serde_json::from_slice(body) {
            Ok(DockerErrorBody { message }) => message,
            Err(_) => String::from_utf8_lossy(body).trim().to_owned(),
        };

        let is_away = status == DOCKERD_AWAY_STATUS && helper::client().is_some();
        if is_away { self.away(message) } else { DockerApiError::Refused(status.as_u16(), message) }
    }

    fn away(&self, why: impl std::fmt::Display) -> DockerApiError {
        DockerApiError::Away(self.socket.clone(), why.to_string())
    }
}

/// 51 of `1.51`.
fn minor_version(version: &str) -> Option<u32> {
    version.strip_prefix("1.")?.parse().ok()
}
