//! Stands between a confined daemon and dockerd, in the root helper. The daemon never has a connection to dockerd, and
//! of its request only the path and the query reach dockerd unchanged.

use std::convert::Infallible;

use axum::body::Body;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::UnixStream;

use super::allowed_calls::AllowedDockerCall;
use crate::engine::docker::api::{DOCKERD_AWAY_STATUS, DockerApi, DockerApiError};
use crate::engine::docker::containers::inspect::ContainerInspect;
use crate::engine::docker::ids::STANDALONE_DRIVER;
use crate::host::helper::protocol::refusal;

/// For a request's head, and again for its body.
const MAX_FILTERED_CALL_SIZE: usize = 256 << 10;

/// Serves one connection of the daemon. If the daemon hangs up, so does the call to dockerd.
pub(crate) async fn serve(daemon: UnixStream, dockerd: DockerApi) {
    let answer = service_fn(|request| async {
        Ok::<_, Infallible>(pass_on(&dockerd, request).await.unwrap_or_else(error_response))
    });
    let mut server = http1::Builder::new();
    // The daemon notices every error itself.
    let _ = server.max_buf_size(MAX_FILTERED_CALL_SIZE).serve_connection(TokioIo::new(daemon), answer).await;
}

/// Filters one Docker API request of the unprivileged vxmesh daemon, and makes it on the daemon's behalf. Access to
/// dockerd amounts to root, so anything but an [`AllowedDockerCall`] is refused.
///
/// The texts for `forbidden` say what vxmesh does not do, and become part of the refusal.
async fn pass_on(dockerd: &DockerApi, request: Request<Incoming>) -> Result<Response<Body>, DockerApiError> {
    let (head, body) = request.into_parts();
    let body = Limited::new(body, MAX_FILTERED_CALL_SIZE).collect().await;
    let body = body.map_err(|_| forbidden("does not send requests this large to Docker"))?.to_bytes();
    // A new network is allowed only with `STANDALONE_DRIVER`, vxmesh's driver for a dockerd without Swarm.
    let Some(call) = AllowedDockerCall::of(head.method.as_str(), head.uri.path(), &body, STANDALONE_DRIVER) else {
        return Err(forbidden("does not allow this Docker API call"));
    };

    let response = match call {
        AllowedDockerCall::Read => {
            // The daemon's path is complete, so use `send`: `open` would put an API version in front of it.
            let target = head.uri.path_and_query().map_or("", |target| target.as_str());
            let no_content_type = "";
            dockerd.send(Method::GET, target, no_content_type, Bytes::new()).await?
        }
        AllowedDockerCall::SwarmId => {
            // Pass on only the id: dockerd's answer also has the secret token with which a manager joins the swarm.
            let swarm: Value = dockerd.get("/swarm").await?;
            return Ok(Response::new(json!({ "ID": swarm["ID"] }).to_string().into()));
        }
        AllowedDockerCall::CreateNetwork(network) => {
            dockerd.open(Method::POST, "/networks/create", "application/json", network.into()).await?
        }
        AllowedDockerCall::RemoveNetwork(id) => remove_own_network(dockerd, id).await?,
        AllowedDockerCall::StartContainer(id) => start_failed_container(dockerd, id).await?,
    };
    Ok(response.map(Body::new))
}

async fn remove_own_network(dockerd: &DockerApi, id: &str) -> Result<Response<Incoming>, DockerApiError> {
    let path = format!("/networks/{id}");
    let network: Value = dockerd.get(&path).await?;
    // A name could mean another network a moment later.
    if network["Driver"] != STANDALONE_DRIVER || network["Id"] != id {
        return Err(forbidden("removes only its own networks from Docker"));
    }
    dockerd.open(Method::DELETE, &path, "", Bytes::new()).await
}

async fn start_failed_container(dockerd: &DockerApi, id: &str) -> Result<Response<Incoming>, DockerApiError> {
    let container: ContainerInspect = dockerd.get(&format!("/containers/{id}/json")).await?;
    // dockerd may have started it just now. Another start then changes nothing.
    if container.restart_failure().is_none() && !container.state.running {
        return Err(forbidden("only starts containers that Docker failed to restart"));
    }
    dockerd.open(Method::POST, &format!("/containers/{}/start", container.id), "", Bytes::new()).await
}

fn forbidden(rule: &str) -> DockerApiError {
    DockerApiError::Refused(StatusCode::FORBIDDEN.as_u16(), refusal(rule).to_string())
}

fn error_response(error: DockerApiError) -> Response<Body> {
    let (status, message) = match error {
        DockerApiError::Refused(status, message) => (StatusCode::from_u16(status).unwrap_or_default(), message),
        DockerApiError::Away(_, why) => (DOCKERD_AWAY_STATUS, why),
        unread @ DockerApiError::Unread(..) => (StatusCode::INTERNAL_SERVER_ERROR, unread.to_string()),
    };
    let mut response = Response::new(json!({ "message": message }).to_string().into());
    *response.status_mut() = status;
    response
}
