//! Routes Docker API requests, and rewrites those that concern overlay networks and published ports.

use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::http::response;
use hyper::{Method, Request, Response, StatusCode, Uri};
use serde_json::Value;
use vxmesh_controlplane::tables::Published;

use super::body::{self, MAX_REWRITTEN_RESPONSE, ProxyBody};
use super::dockerd::DockerdUpstream;
use super::error::ProxyError;
use super::fields::{each, remove_label};
use super::label::PUBLISH_LABEL;
use super::mounts::ORIGINAL_SOCKET_LABEL;
use super::networks::DriverFilter;
use super::state::DockerProxy;
use super::{field_names, ingress, networks, options, services, stacks};
use crate::engine::docker::context::http::{path_matches, without_version};
use crate::host::http::bodies;
use crate::host::kernel::bridging;
use crate::host::process::context_process::ChangedRoute;
use crate::host::thread_pools::blocking;

/// The size limit of a request that is rewritten, in bytes.
const MAX_REWRITTEN_REQUEST: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProxyRoute {
    CreateNetwork,
    ShowNetworks,
    ChangeService,
    ShowServices,
    ShowTasks,
    CreateContainer,
    ListContainers,
    ShowContainer,
    Other,
}

/// The calls that the proxy changes, by method and path.
const CHANGED_CALLS: [(&str, &str, ProxyRoute); 12] = [
    ("POST", "/networks/create", ProxyRoute::CreateNetwork),
    ("GET", "/networks", ProxyRoute::ShowNetworks),
    ("GET", "/networks/*", ProxyRoute::ShowNetworks),
    ("POST", "/services/create", ProxyRoute::ChangeService),
    ("POST", "/services/*/update", ProxyRoute::ChangeService),
    ("GET", "/services", ProxyRoute::ShowServices),
    ("GET", "/services/*", ProxyRoute::ShowServices),
    ("GET", "/tasks", ProxyRoute::ShowTasks),
    ("GET", "/tasks/*", ProxyRoute::ShowTasks),
    ("POST", "/containers/create", ProxyRoute::CreateContainer),
    ("GET", "/containers/json", ProxyRoute::ListContainers),
    ("GET", "/containers/*/json", ProxyRoute::ShowContainer),
];

impl ProxyRoute {
    fn of(method: &Method, path: &str) -> ProxyRoute {
        let call = CHANGED_CALLS.iter().find(|(wanted, pattern, _)| method == wanted && path_matches(pattern, path));
        call.map_or(ProxyRoute::Other, |(_, _, route)| *route)
    }

    /// Whether dockerd's own answer will do while the daemon is away. `docker ps`, `logs` and `exec` read containers.
    /// A service must not be read so: `service update` would write it back without its ports.
    fn passes_without_daemon(self) -> bool {
        matches!(self, ProxyRoute::ListContainers | ProxyRoute::ShowContainer)
    }
}

/// The routes that the context process must hand to the proxy.
pub(super) fn changed_routes() -> Vec<ChangedRoute> {
    let routes = CHANGED_CALLS.iter().map(|&(method, path, route)| ChangedRoute {
        method: method.to_owned(),
        path: path.to_owned(),
        passes_without_daemon: route.passes_without_daemon(),
    });
    routes.collect()
}

/// Proxies one Docker API request to dockerd, so that unchanged commands and stack files use vxmesh in place of
/// Docker's `overlay` driver. Requests that create something are checked and rewritten for vxmesh. Responses that show
/// something are rewritten back to what the user wrote.
pub(super) async fn answer(proxy: &DockerProxy, request: Request<Incoming>) -> Result<Response<ProxyBody>, ProxyError> {
    let dockerd = &proxy.dockerd;
    let call = ProxyRoute::of(request.method(), request.uri().path());
    match call {
        ProxyRoute::CreateNetwork => create_network(proxy, request).await,

        ProxyRoute::CreateContainer => {
            let (head, mut container) = read(request).await?;
            options::check_container(&container)?;
            // A container that mounts dockerd's socket gets this proxy's socket instead.
            proxy.mounts.redirect(&mut container);
            dockerd.ask(Request::from_parts(head, body::json(&container))).await
        }

        ProxyRoute::ChangeService => {
            let (head, mut spec) = read(request).await?;
            options::check_service(&spec)?;
            // Label a stack's service, so that `status` can tell that it was deployed through this proxy.
            stacks::mark(&mut spec);
            change_service(proxy, head, spec).await
        }

        ProxyRoute::ShowNetworks => show_networks(proxy, request).await,
        ProxyRoute::ShowServices | ProxyRoute::ShowTasks | ProxyRoute::ListContainers | ProxyRoute::ShowContainer => {
            ask_and_rewrite_answer(proxy, call, request).await
        }

        // The context process sends such a call only if it has waited during a restart, and the previous daemon's
        // version had it among its routes. Pass it on unchanged.
        ProxyRoute::Other => dockerd.ask(request.map(BodyExt::boxed_unsync)).await,
    }
}

/// Creates a network, with vxmesh's driver in place of `overlay`, and of a bridge that the kernel cannot run.
async fn create_network(proxy: &DockerProxy, request: Request<Incoming>) -> Result<Response<ProxyBody>, ProxyError> {
    let dockerd = &proxy.dockerd;
    let (head, mut network) = read(request).await?;
    networks::replace_overlay_driver(&mut network);
    // That is the driver for Swarm. vxmesh has others for a dockerd outside a swarm.
    if networks::is_ours(&network) && !is_in_swarm(dockerd, version_of(head.uri.path())).await? {
        networks::use_standalone_drivers(&mut network);
    }
    if networks::is_plain_bridge(&network) && kernel_lacks_bridges().await? {
        networks::replace_bridge_driver(&mut network);
    }
    options::check(&network)?;
    check_namesake(proxy, &mut network).await?;
    dockerd.ask(Request::from_parts(head, body::json(&network))).await
}

/// Refuses a network without Swarm if the cluster has a different one of the same name.
async fn check_namesake(proxy: &DockerProxy, network: &mut Value) -> Result<(), ProxyError> {
    let Some(why) = networks::standalone_settings(network).and_then(|new| (proxy.check_network)(&new)) else {
        return Ok(());
    };
    // If dockerd has the name too, scripts rely on its own answer.
    let mut known = proxy.dockerd.read("", "/networks").await?;
    if each(&mut known).iter().any(|other| other["Name"] == network["Name"]) {
        return Ok(());
    }
    if networks::defer_refusal(network) {
        return Ok(());
    }
    // Not 409, which clients take to mean that the network is there to use.
    Err(ProxyError(StatusCode::FORBIDDEN, why))
}

async fn show_networks(proxy: &DockerProxy, mut request: Request<Incoming>) -> Result<Response<ProxyBody>, ProxyError> {
    let asked = request.uri().clone();
    let filter = DriverFilter::of(asked.query().unwrap_or_default());
    widen_filter(request.uri_mut(), &filter);
    let answer = proxy.dockerd.ask(request.map(BodyExt::boxed_unsync)).await?;

    // Docker's client looks up a service's networks like this, and gives up before it has sent the service.
    if has_parameter(&asked, "scope=swarm")
        && answer.status() == StatusCode::NOT_FOUND
        && let Ok(local) = proxy.dockerd.read("", asked.path()).await
    {
        networks::check_takes_services(&local)?;
    }
    if answer.status() != StatusCode::OK {
        return Ok(answer);
    }

    let (head, mut shown) = read_answer(answer).await?;
    if let Some(listed) = shown.as_array_mut() {
        listed.retain(|network| filter.admits(network));
    }
    rewrite_answer(proxy, ProxyRoute::ShowNetworks, &mut shown);
    Ok(Response::from_parts(head, body::json(&shown)))
}

async fn kernel_lacks_bridges() -> Result<bool, ProxyError> {
    let probed = blocking(|| Ok(bridging::missing_part().is_some())).await;
    probed.map_err(|e| ProxyError(StatusCode::INTERNAL_SERVER_ERROR, e.to_string()))
}

async fn is_in_swarm(dockerd: &DockerdUpstream, version: &str) -> Result<bool, ProxyError> {
    Ok(dockerd.read(version, "/info").await?["Swarm"]["LocalNodeState"] != "inactive")
}

/// Passes a request that creates or updates a Swarm service on to dockerd, with up to three changes. A mount of
/// dockerd's socket is redirected to this proxy. The ports of the routing mesh move into a label, so that vxmesh opens
/// them. And the service joins vxmesh's ingress network if those ports need it. `typed` is the specification as the
/// user wrote it.
async fn change_service(proxy: &DockerProxy, head: Parts, mut typed: Value) -> Result<Response<ProxyBody>, ProxyError> {
    let dockerd = &proxy.dockerd;
    let version = version_of(head.uri.path());

    // A rollback comes with the present specification, which Swarm only validates. It must be able to undo a label
    // that would be refused below.
    if has_parameter(&head.uri, "rollback=previous") {
        remove_label(&mut typed, PUBLISH_LABEL);
    }

    // Swarm replaces all tasks for a change of mounts or networks. So a foreign service, which has only networks of
    // other drivers, gets neither change anew. It keeps those of earlier calls, which its stored labels record.
    let is_foreign = ingress::has_only_foreign_networks(dockerd, version, &typed).await?;
    let stored = match head.uri.path().strip_suffix("/update") {
        Some(service) if is_foreign => dockerd.read("", service).await?,
        _ => Value::Null,
    };
    let has_change = |label: &str| stored["Spec"]["Labels"].get(label).is_some();
    if !is_foreign || has_change(ORIGINAL_SOCKET_LABEL) {
        proxy.mounts.redirect(&mut typed);
    }
    let stays_with_docker =
        is_foreign && !has_change(ingress::INGRESS_LABEL) && typed["Labels"].get(PUBLISH_LABEL).is_none();

    let mut spec = typed.clone();
    let ports = if stays_with_docker { Vec::new() } else { services::take_ports(&mut spec)? };
    let bound = services::bound_ports(&spec);
    if ports.is_empty() && bound.is_empty() && !services::has_mesh_ports(&spec) {
        return dockerd.ask(Request::from_parts(head, body::json(&spec))).await;
    }

    // Hold this lock until dockerd has the service, or a concurrent request could allocate the same host port.
    let _numbers = dockerd.numbers.lock().await;
    let mut services = dockerd.read(version, "/services").await?;
    // Turn the labels of all services back into ports, to see which host ports are taken.
    for service in each(&mut services) {
        services::show(service);
    }
    let services = services.as_array().map_or(&[][..], Vec::as_slice);

    if !stays_with_docker {
        services::put_label(&mut spec, ports, services)?;
    }
    // If vxmesh cannot open the ports, as for a service on the network `bridge`, leave them to Docker too.
    if stays_with_docker || !ingress::join(dockerd, version, &mut spec).await? {
        if let Some(port) = bound.first() {
            return Err(only_docker_opens(port));
        }
        spec = typed;
        services::number_in_place(&mut spec, services)?;
    }
    dockerd.ask(Request::from_parts(head, body::json(&spec))).await
}

fn only_docker_opens(bound: &Published) -> ProxyError {
    let message = format!(
        "port {bound} cannot be opened, because the service is on a host's own network, such as bridge or host: put \
         it on an overlay network"
    );
    ProxyError(StatusCode::BAD_REQUEST, message)
}

/// Forwards a GET, and rewrites the response.
async fn ask_and_rewrite_answer(
    proxy: &DockerProxy,
    call: ProxyRoute,
    request: Request<Incoming>,
) -> Result<Response<ProxyBody>, ProxyError> {
    let version = version_of(request.uri().path()).to_owned();
    let answer = proxy.dockerd.ask(request.map(BodyExt::boxed_unsync)).await?;
    if answer.status() != StatusCode::OK {
        return Ok(answer);
    }

    let (head, mut shown) = read_answer(answer).await?;
    if call == ProxyRoute::ListContainers {
        // Only this needs further calls: a list lacks the exposed ports.
        proxy.containers.show_list(&proxy.dockerd, &version, &mut shown).await;
    }
    rewrite_answer(proxy, call, &mut shown);
    Ok(Response::from_parts(head, body::json(&shown)))
}

/// Rewrites dockerd's JSON answer to `call` for the client. Each `show` edits an object in place: it hides what the
/// proxy has changed in it, or adds the ports that vxmesh publishes.
fn rewrite_answer(proxy: &DockerProxy, call: ProxyRoute, shown: &mut Value) {
    match call {
        ProxyRoute::ShowNetworks => {
            for network in each(shown) {
                networks::show(network);
            }
        }
        ProxyRoute::ShowServices => {
            for service in each(shown) {
                services::show(service);
                stacks::show(service);
                proxy.mounts.show_service(service);
            }
        }
        ProxyRoute::ShowTasks => {
            for task in each(shown) {
                networks::show_attachments(task);
            }
            proxy.containers.show_tasks(shown);
        }
        ProxyRoute::ListContainers => {
            for container in each(shown) {
                proxy.mounts.show_container(container);
            }
        }
        ProxyRoute::ShowContainer => {
            proxy.containers.show(shown);
            proxy.mounts.show_container(shown);
        }
        ProxyRoute::CreateNetwork | ProxyRoute::CreateContainer | ProxyRoute::ChangeService | ProxyRoute::Other => {}
    }
}

/// Reads a request whose body is about to change.
async fn read(request: Request<Incoming>) -> Result<(Parts, Value), ProxyError> {
    let (mut head, body) = request.into_parts();
    let read = bodies::read(body, MAX_REWRITTEN_REQUEST).await;
    let read = read.map_err(|(status, why)| match status {
        StatusCode::PAYLOAD_TOO_LARGE => body::too_long("the request", MAX_REWRITTEN_REQUEST),
        _ => ProxyError(status, why),
    })?;
    let json = field_names::parse(&read.bytes).map_err(|e| body::not_json("the request", &e))?;
    body::forget_length(&mut head.headers);
    Ok((head, json))
}

/// Reads a response whose body is about to change.
async fn read_answer(answer: Response<ProxyBody>) -> Result<(response::Parts, Value), ProxyError> {
    let (mut head, body) = answer.into_parts();
    let json = body::read(body, MAX_REWRITTEN_RESPONSE, "dockerd's response").await?;
    body::forget_length(&mut head.headers);
    Ok((head, json))
}

/// `/v1.41` of `/v1.41/services`, so that further calls use the client's version of the API.
fn version_of(path: &str) -> &str {
    &path[..path.len() - without_version(path).len()]
}

fn has_parameter(uri: &Uri, pair: &str) -> bool {
    uri.query().is_some_and(|query| query.split('&').any(|given| given == pair))
}

fn widen_filter(uri: &mut Uri, filter: &DriverFilter) {
    let Some(query) = uri.query() else { return };
    if let Ok(changed) = format!("{}?{}", uri.path(), filter.widen(query)).parse() {
        *uri = changed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_about_overlay_networks_are_found_in_every_version() {
        let cases = [
            ("POST", "/networks/create", ProxyRoute::CreateNetwork),
            ("POST", "/v1.41/networks/create", ProxyRoute::CreateNetwork),
            ("GET", "/v1.41/networks", ProxyRoute::ShowNetworks),
            ("GET", "/v1.41/networks/my-net", ProxyRoute::ShowNetworks),
            ("DELETE", "/v1.41/networks/my-net", ProxyRoute::Other),
            ("POST", "/v1.50/services/create", ProxyRoute::ChangeService),
            ("POST", "/services/web/update", ProxyRoute::ChangeService),
            ("GET", "/v1.41/services", ProxyRoute::ShowServices),
            ("GET", "/v1.41/services/web", ProxyRoute::ShowServices),
            ("GET", "/v1.41/services/web/logs", ProxyRoute::Other),
            ("DELETE", "/v1.41/services/web", ProxyRoute::Other),
            ("POST", "/v1.41/containers/networks/create", ProxyRoute::Other),
            ("GET", "/v1.41/tasks", ProxyRoute::ShowTasks),
            ("GET", "/v1.41/containers/json", ProxyRoute::ListContainers),
            ("GET", "/v1.41/containers/web/json", ProxyRoute::ShowContainer),
            ("GET", "/v1.41/containers/web/logs", ProxyRoute::Other),
            ("GET", "/volumes/services", ProxyRoute::Other),
            ("GET", "*", ProxyRoute::Other),
        ];
        for (method, path, call) in cases {
            assert_eq!(ProxyRoute::of(&method.parse().unwrap(), path), call, "{method} {path}");
        }
    }

    #[test]
    fn further_calls_use_the_same_version() {
        assert_eq!(version_of("/v1.41/services/create"), "/v1.41");
        assert_eq!(version_of("/services/web/update"), "");
    }
}
