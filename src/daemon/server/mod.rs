//! The HTTP server for [`crate::api`]: its Unix socket, routes and handlers.

mod extract;

use std::io;
use std::net::IpAddr;
use std::path::Path as FsPath;
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, DefaultBodyLimit, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;

use self::extract::{ErrorResponse, Json, MAX_API_BODY, Params, Path};
use super::Control;
use super::status::metrics;
use crate::api;
use crate::host::error::{Error, failed};
use crate::host::helper::{self, HelperRequest};
use crate::host::http::unix::{self, UnixPeer};
use crate::host::os::socket_file::{self, SocketFile};
use crate::host::thread_pools::{STATUS_THREADS, blocking, blocking_reserved};

/// The listening socket. Access to it is the API's authorization. Dropping it unlinks the socket file.
#[derive(Debug)]
pub struct ApiSocket {
    listener: UnixListener,
    _file: SocketFile,
}

impl ApiSocket {
    /// Binds the socket with mode 0660, replacing a stale socket file. Call this on the runtime.
    pub fn bind(path: &FsPath) -> Result<ApiSocket, Error> {
        ApiSocket::bind_for_group(path, None)
    }

    pub(super) fn bind_for_group(path: &FsPath, group: Option<u32>) -> Result<ApiSocket, Error> {
        let bound = if let Some(helper) = helper::client() {
            helper.open(&HelperRequest::ListenApi).map(|listener| (listener.into(), SocketFile::adopt(path)))
        } else {
            let dir = path.parent().unwrap_or(FsPath::new(""));
            socket_file::create_directories(path, group)
                .map_err(failed(format!("cannot create the socket directory {}", dir.display())))?;
            socket_file::listen_for_group(path, group)
        };

        let bound = bound.and_then(|(listener, file)| {
            listener.set_nonblocking(true)?;
            Ok(ApiSocket { listener: UnixListener::from_std(listener)?, _file: file })
        });

        let path = path.display();
        bound.map_err(|e| match e.kind() {
            io::ErrorKind::AddrInUse => Error::conflict(format!(
                "a daemon is already listening on {path}: stop it, or use a different --socket"
            )),
            _ => failed(format!("cannot listen on {path}; try a different --socket"))(e),
        })
    }

    /// Serves until `end` is ready, then lets running requests finish.
    pub async fn serve(
        self,
        control: Arc<Control>,
        end: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), Error> {
        unix::serve(self.listener, router(control), MAX_API_BODY, end).await;
        Ok(())
    }
}

type ControlState = State<Arc<Control>>;
type ApiResult = Result<Response, ErrorResponse>;

/// Maps each path of the daemon's HTTP API to its handler.
///
/// Four adapters make a handler of a method of `Control`: `whole` passes it no argument, `named` the name in the path,
/// `with_body` that name and the request's body, and `removal` is `named` with a 204 response.
///
/// The tests of the OpenAPI file and of released APIs parse this function's source, so each path must be a literal.
pub fn router(control: Arc<Control>) -> Router {
    Router::new()
        // The daemon itself.
        .route("/metrics", get(metrics))
        .route("/v1/status", get(status))
        .route("/v1/events", get(events))
        // Networks.
        .route("/v1/networks", get(whole(|c| Ok(c.networks()))).post(create_network))
        .route("/v1/networks/prune", post(whole(Control::prune)))
        .route("/v1/networks/{network}", get(named(Control::network)))
        .route("/v1/networks/{network}", delete(removal(Control::remove_network)))
        .route("/v1/networks/{network}/update", post(with_body(Control::update_network)))
        .route("/v1/networks/{network}/verify", post(with_body(Control::verify)))
        .route("/v1/networks/{network}/vteps", get(named(Control::vteps)))
        .route("/v1/networks/{network}/vteps/{ip}", put(add_vtep).delete(remove_vtep))
        // Endpoints.
        .route("/v1/endpoints", get(endpoints).post(attach))
        .route("/v1/endpoints/{endpoint}", get(named(Control::endpoint_details)).delete(detach))
        .route("/v1/endpoints/{endpoint}/ping", get(named(Control::ping_endpoint)))
        .route("/v1/endpoints/{endpoint}/capture", post(capture))
        .route("/v1/endpoints/{endpoint}/hosts", post(open_static_hosts))
        .route("/v1/endpoints/{endpoint}/flush", post(named(Control::flush_endpoint)))
        .route("/v1/containers/drain", post(drain_containers))
        .route("/v1/containers/undrain", post(undrain_containers))
        // Traffic, and tracing its paths.
        .route("/v1/traffic", get(traffic))
        .route("/v1/flows", get(flows))
        .route("/v1/dns/queries", get(dns_queries))
        .route("/v1/names/{name}", get(named(Control::choose_endpoint)))
        .route("/v1/explain", post(explain))
        .route("/v1/explain/ingress", post(explain_ingress))
        // Services.
        .route("/v1/services", get(whole(|c| Ok(c.all_service_details()))).post(create_service))
        .route("/v1/services/{service}", get(named(Control::service_details)))
        .route("/v1/services/{service}", delete(remove_service))
        .route("/v1/services/{service}/update", post(with_body(Control::change_service)))
        // Rules.
        .route("/v1/policy", get(policy).post(change_policy))
        .route("/v1/policy/check", post(check_policy))
        .route("/v1/policy/suggestions", get(suggest_policy))
        .route("/v1/policy/labels", get(whole(|c| Ok(c.endpoint_labels()))))
        .route("/v1/policy/networks", post(create_network_with_rules))
        .route("/v1/policy/endpoints", post(attach_with_policy))
        // Manifests and settings.
        .route("/v1/manifest", get(whole(|c| Ok(c.export_manifest()))))
        .route("/v1/manifest/check", post(check_manifest))
        .route("/v1/manifest/apply", post(apply_manifest))
        .route("/v1/config", get(whole(|c| Ok(c.settings_in_force()))))
        // The cluster. The argument of `cluster_token` says whether to make a new join token first.
        .route("/v1/cluster", get(whole(|c| Ok(c.cluster()))))
        .route("/v1/cluster/status", get(cluster_status))
        .route("/v1/cluster/init", post(cluster_init))
        .route("/v1/cluster/token", get(whole(|c| c.cluster_token(false))))
        .route("/v1/cluster/token/rotate", post(whole(|c| c.cluster_token(true))))
        .route("/v1/cluster/key/rotate", post(whole(Control::cluster_rotate_key)))
        .route("/v1/cluster/join", post(join))
        .route("/v1/cluster/invite", post(invite))
        .route("/v1/cluster/leave", post(leave))
        .route("/v1/cluster/recover", post(whole(Control::cluster_recover)))
        // Nodes.
        .route("/v1/nodes", get(whole(|c| Ok(c.nodes_with_loss()))))
        .route("/v1/nodes/{node}", get(named(Control::node_with_loss)).delete(removal(Control::remove_nodes)))
        .route("/v1/nodes/{node}/update", post(with_body(Control::update_node)))
        .route("/v1/nodes/{node}/drain", post(drain_node))
        .route("/v1/nodes/{node}/ping", get(ping))
        .route("/v1/nodes/{node}/events", get(node_events))
        .fallback(unknown_path)
        .method_not_allowed_fallback(unknown_method)
        .layer(DefaultBodyLimit::max(MAX_API_BODY))
        .with_state(control)
}

/// A handler that calls `method` on a blocking thread, and returns its result as JSON.
fn whole<T: Serialize + Send + 'static>(
    method: fn(&Control) -> Result<T, Error>,
) -> impl Fn(ControlState) -> BoxFuture<'static, ApiResult> + Clone {
    move |State(control)| answer(StatusCode::OK, move || method(&control)).boxed()
}

/// As [`whole`], for a method that takes the name in the path.
fn named<T: Serialize + Send + 'static>(
    method: fn(&Control, &str) -> Result<T, Error>,
) -> impl Fn(ControlState, Path<String>) -> BoxFuture<'static, ApiResult> + Clone {
    move |State(control), Path(name)| answer(StatusCode::OK, move || method(&control, &name)).boxed()
}

/// As [`named`], for a method that takes the request's body too.
fn with_body<B: Send + 'static, T: Serialize + Send + 'static>(
    method: fn(&Control, &str, &B) -> Result<T, Error>,
) -> impl Fn(ControlState, Path<String>, Json<B>) -> BoxFuture<'static, ApiResult> + Clone {
    move |State(control), Path(name), Json(body)| answer(StatusCode::OK, move || method(&control, &name, &body)).boxed()
}

/// As [`named`], for a 204 response.
fn removal(
    method: fn(&Control, &str) -> Result<(), Error>,
) -> impl Fn(ControlState, Path<String>) -> BoxFuture<'static, ApiResult> + Clone {
    move |State(control), Path(name)| done(move || method(&control, &name)).boxed()
}

async fn status(State(control): ControlState) -> ApiResult {
    let status = blocking_reserved(&STATUS_THREADS, move || control.status_with_codes()).await?;
    Ok(Json(status).into_response())
}

async fn cluster_status(State(control): ControlState) -> ApiResult {
    Ok(Json(control.cluster_status().await?).into_response())
}

async fn metrics(State(control): ControlState) -> ApiResult {
    let page = blocking_reserved(&STATUS_THREADS, move || control.metrics()).await?;
    Ok(([(CONTENT_TYPE, metrics::CONTENT_TYPE)], page).into_response())
}

/// The id of the last event that the client has seen.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EventsParams {
    after: Option<u64>,
}

async fn events(State(control): ControlState, Params(EventsParams { after }): Params<EventsParams>) -> Response {
    Json(control.events(after).await).into_response()
}

async fn node_events(
    State(control): ControlState,
    Path(node): Path<String>,
    Params(EventsParams { after }): Params<EventsParams>,
) -> ApiResult {
    Ok(Json(control.events_of(&node, after).await?).into_response())
}

async fn create_network(State(control): ControlState, Json(request): Json<api::NetworkCreate>) -> ApiResult {
    answer(StatusCode::CREATED, move || control.create_network(request)).await
}

async fn add_vtep(State(control): ControlState, Path((network, ip)): Path<(String, String)>) -> ApiResult {
    let ip = address(&ip)?;
    done(move || control.add_vtep(&network, ip)).await
}

async fn remove_vtep(State(control): ControlState, Path((network, ip)): Path<(String, String)>) -> ApiResult {
    let ip = address(&ip)?;
    done(move || control.remove_vtep(&network, ip)).await
}

async fn endpoints(State(control): ControlState, Params(filter): Params<api::EndpointFilter>) -> ApiResult {
    answer(StatusCode::OK, move || control.endpoints(&filter)).await
}

async fn attach(
    State(control): ControlState,
    ConnectInfo(caller): ConnectInfo<UnixPeer>,
    Json(request): Json<api::Attach>,
) -> ApiResult {
    answer(StatusCode::CREATED, move || control.attach(request, caller.pid)).await
}

/// The drain timeout, in seconds.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DetachParams {
    drain: Option<u32>,
}

async fn detach(
    State(control): ControlState,
    Path(endpoint): Path<String>,
    Params(DetachParams { drain }): Params<DetachParams>,
) -> ApiResult {
    // Spawned, so that a client that disconnects does not cancel the detach.
    let detached = tokio::spawn(control.detach(endpoint, drain)).await;
    detached.map_err(failed("the request was not carried out"))??;
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn drain_containers(State(control): ControlState, Json(request): Json<api::ContainerDrain>) -> ApiResult {
    Ok(Json(control.drain_containers(request).await?).into_response())
}

async fn undrain_containers(State(control): ControlState, Json(request): Json<api::ContainerUndrain>) -> ApiResult {
    Ok(Json(control.undrain_containers(request).await?).into_response())
}

async fn capture(
    State(control): ControlState,
    ConnectInfo(caller): ConnectInfo<UnixPeer>,
    Path(endpoint): Path<String>,
    Json(request): Json<api::CapturePoll>,
) -> ApiResult {
    if !caller.is_root {
        let message = "only root can capture packets, because a capture reveals all of a container's traffic: use sudo";
        return Err(ErrorResponse::new(StatusCode::FORBIDDEN, message.to_owned()));
    }
    Ok(Json(control.capture(&endpoint, request).await?).into_response())
}

async fn traffic(State(control): ControlState, Params(query): Params<api::TrafficQuery>) -> ApiResult {
    Ok(Json(control.traffic(query).await?).into_response())
}

async fn flows(State(control): ControlState, Params(filter): Params<api::FlowQuery>) -> ApiResult {
    Ok(Json(control.flows(filter).await?).into_response())
}

async fn dns_queries(State(control): ControlState, Params(filter): Params<api::FlowQuery>) -> ApiResult {
    Ok(Json(control.dns_queries(filter).await?).into_response())
}

async fn explain(State(control): ControlState, Json(request): Json<api::Explain>) -> ApiResult {
    Ok(Json(control.explain(request).await?).into_response())
}

async fn explain_ingress(State(control): ControlState, Json(request): Json<api::ExplainIngress>) -> ApiResult {
    Ok(Json(control.explain_ingress(&request).await?).into_response())
}

async fn create_service(State(control): ControlState, Json(request): Json<api::ServiceCreateDetails>) -> ApiResult {
    answer(StatusCode::CREATED, move || control.add_service(&request)).await
}

/// The response is 204 unless the client asks for the notes.
#[derive(Deserialize)]
struct RemovalParams {
    #[serde(default)]
    notes: bool,
}

async fn remove_service(
    State(control): ControlState,
    Path(service): Path<String>,
    Params(RemovalParams { notes }): Params<RemovalParams>,
) -> ApiResult {
    match notes {
        true => answer(StatusCode::OK, move || control.remove_service_with_notes(&service)).await,
        false => done(move || control.remove_service(&service)).await,
    }
}

async fn policy(State(control): ControlState, Params(filter): Params<api::PolicyFilter>) -> ApiResult {
    answer(StatusCode::OK, move || control.policy(&filter)).await
}

async fn change_policy(State(control): ControlState, Json(request): Json<api::PolicyChange>) -> ApiResult {
    answer(StatusCode::OK, move || control.change_policy(&request)).await
}

async fn check_policy(State(control): ControlState, Json(request): Json<api::PolicyCheck>) -> ApiResult {
    answer(StatusCode::OK, move || control.check_policy(&request)).await
}

async fn open_static_hosts(
    State(control): ControlState,
    Path(endpoint): Path<String>,
    Json(hosts): Json<api::StaticHosts>,
) -> ApiResult {
    done(move || control.open_static_hosts(&endpoint, hosts)).await
}

async fn suggest_policy(State(control): ControlState, Params(filter): Params<api::PolicyFilter>) -> ApiResult {
    Ok(Json(control.suggest_policy(filter).await?).into_response())
}

async fn create_network_with_rules(State(control): ControlState, Json(new): Json<api::NetworkWithRules>) -> ApiResult {
    answer(StatusCode::CREATED, move || control.create_ruled_network(&new)).await
}

async fn attach_with_policy(
    State(control): ControlState,
    ConnectInfo(caller): ConnectInfo<UnixPeer>,
    Json(request): Json<api::AttachWithPolicy>,
) -> ApiResult {
    answer(StatusCode::CREATED, move || control.attach_with_policy(request, caller.pid)).await
}

async fn check_manifest(State(control): ControlState, Json(request): Json<api::ManifestRequest>) -> ApiResult {
    answer(StatusCode::OK, move || control.check_manifest(&request)).await
}

async fn apply_manifest(State(control): ControlState, Json(request): Json<api::ManifestRequest>) -> ApiResult {
    answer(StatusCode::OK, move || control.apply_manifest(&request)).await
}

async fn cluster_init(State(control): ControlState, Json(request): Json<api::ClusterInit>) -> ApiResult {
    answer(StatusCode::OK, move || control.cluster_init(request)).await
}

async fn join(State(control): ControlState, Json(request): Json<api::ClusterJoin>) -> ApiResult {
    answer(StatusCode::OK, move || control.join_and_diagnose(request)).await
}

async fn invite(State(control): ControlState, Json(request): Json<api::ClusterInvite>) -> ApiResult {
    answer(StatusCode::OK, move || control.cluster_invite(&request)).await
}

async fn leave(State(control): ControlState, Json(request): Json<api::ClusterLeave>) -> ApiResult {
    done(move || control.cluster_leave(&request)).await
}

async fn drain_node(
    State(control): ControlState,
    Path(node): Path<String>,
    Json(request): Json<api::NodeDrain>,
) -> ApiResult {
    Ok(Json(control.drain_node(node, request).await?).into_response())
}

async fn ping(State(control): ControlState, Path(node): Path<String>) -> ApiResult {
    Ok(Json(control.ping_with_loss(&node).await?).into_response())
}

async fn unknown_path(uri: Uri) -> ErrorResponse {
    let message = format!("there is nothing at {}: see GET /v1/status", uri.path());
    ErrorResponse { status: StatusCode::NOT_FOUND, code: api::ErrorCode::UnknownRequest, message }
}

async fn unknown_method(method: Method, uri: Uri) -> ErrorResponse {
    let message = format!("{} does not support {method}: try GET", uri.path());
    ErrorResponse::new(StatusCode::METHOD_NOT_ALLOWED, message)
}

fn address(text: &str) -> Result<IpAddr, Error> {
    text.parse().map_err(|_| {
        Error::invalid(format!("{text:?} is not a valid address: specify a VTEP address, such as 192.0.2.7"))
    })
}

async fn answer<T: Serialize + Send + 'static>(
    status: StatusCode,
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> ApiResult {
    Ok((status, Json(blocking(work).await?)).into_response())
}

async fn done(work: impl FnOnce() -> Result<(), Error> + Send + 'static) -> ApiResult {
    blocking(work).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
