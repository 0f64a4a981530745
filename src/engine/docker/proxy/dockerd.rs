//! The proxy's upstream connections to dockerd.

use std::path::PathBuf;

use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::http::request;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use super::body::{self, MAX_REWRITTEN_RESPONSE, ProxyBody};
use super::early_response::EpipeTolerantWriter;
use super::error::ProxyError;
use crate::engine::docker::context::router::connect_to_dockerd;

pub(super) struct DockerdUpstream {
    pub(super) socket: PathBuf,
    /// Locked from the choice of port numbers until dockerd knows the service.
    pub(super) numbers: Mutex<()>,
}

impl DockerdUpstream {
    pub(super) fn new(socket: PathBuf) -> DockerdUpstream {
        DockerdUpstream { socket, numbers: Mutex::new(()) }
    }

    /// Sends a request on a new connection. The connection is closed with the answer's body, so a
    /// client that goes away ends its call at dockerd too.
    pub(super) async fn ask(&self, request: Request<ProxyBody>) -> Result<Response<ProxyBody>, ProxyError> {
        let stream = connect_to_dockerd(&self.socket).await;
        let stream = stream.map_err(|why| ProxyError(StatusCode::SERVICE_UNAVAILABLE, why))?;
        let (from_dockerd, to_dockerd) = stream.into_split();
        let stream = TokioIo::new(tokio::io::join(from_dockerd, EpipeTolerantWriter(to_dockerd)));
        let (mut sender, moving) = http1::handshake(stream).await.map_err(|e| self.lost(&e))?;
        let mut connection = JoinSet::new();
        connection.spawn(moving);
        let answer = sender.send_request(request).await.map_err(|e| self.lost(&e))?;
        Ok(answer.map(|body| {
            // The body owns the `JoinSet`, which aborts the connection's task when it is dropped.
            let kept = move |frame| {
                let _ = &connection;
                frame
            };
            body.map_frame(kept).boxed_unsync()
        }))
    }

    /// GETs a path. `version` is the API's prefix, such as `/v1.41`.
    pub(super) async fn read(&self, version: &str, path: &str) -> Result<Value, ProxyError> {
        self.call(Request::get(format!("{version}{path}")), body::full("")).await
    }

    /// Posts JSON to a path.
    pub(super) async fn post(&self, version: &str, path: &str, value: &Value) -> Result<Value, ProxyError> {
        let head = Request::post(format!("{version}{path}"));
        self.call(head.header(CONTENT_TYPE, "application/json"), body::json(value)).await
    }

    /// An error carries dockerd's status and message.
    async fn call(&self, head: request::Builder, body: ProxyBody) -> Result<Value, ProxyError> {
        let request = head.header(HOST, "docker").body(body);
        let request = request.map_err(|e| ProxyError(StatusCode::BAD_REQUEST, e.to_string()))?;
        let answer = self.ask(request).await?;
        let status = answer.status();
        let json = body::read(answer.into_body(), MAX_REWRITTEN_RESPONSE, "dockerd's response").await?;
        if status.is_success() {
            return Ok(json);
        }
        Err(ProxyError(status, json["message"].as_str().unwrap_or_default().to_owned()))
    }

    fn lost(&self, error: &hyper::Error) -> ProxyError {
        let socket = self.socket.display();
        let message = format!("lost the connection to dockerd at {socket} ({error}): check its log");
        ProxyError(StatusCode::BAD_GATEWAY, message)
    }
}
