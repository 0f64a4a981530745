//! Routes Docker API requests, and rewrites those that concern overlay networks and published ports.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode, Uri};
use serde_json::Value;

use super::body::{self, MAX_REWRITTEN_RESPONSE, ProxyBody};
use super::client::ProxyClient;
use super::dockerd::DockerdUpstream;
use super::error::ProxyError;
use super::fields::each;
use super::label::PUBLISH_LABEL;
use super::mounts::ORIGINAL_SOCKET_LABEL;
use super::{early_response, ingress, networks, options, relay, services, stacks};
use crate::host::http::bodies;

/// The size limit of a request that is rewritten, in bytes. Other requests are streamed.
const MAX_REWRITTEN_REQUEST: usize = 4 << 20;

#[derive(Debug, PartialEq, Eq)]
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

impl ProxyRoute {
    fn of(method: &Method, path: &str) -> ProxyRoute {
        let segments: Vec<&str> = without_version(path).split('/').skip(1).collect();
        match (method.as_str(), &segments[..]) {
            ("POST", ["networks", "create"]) => ProxyRoute::CreateNetwork,
            ("GET", ["networks"] | ["networks", _]) => ProxyRoute::ShowNetworks,
            ("POST", ["services", "create"] | ["services", _, "update"]) => ProxyRoute::ChangeService,
            ("GET", ["services"] | ["services", _]) => ProxyRoute::ShowServices,
            ("GET", ["tasks"] | ["tasks", _]) => ProxyRoute::ShowTasks,
            ("POST", ["containers", "create"]) => ProxyRoute::CreateContainer,
            ("GET", ["containers", "json"]) => ProxyRoute::ListContainers,
            ("GET", ["containers", _, "json"]) => ProxyRoute::ShowContainer,
            _ => ProxyRoute::Other,
        }
    }
}

/// `/services` of `/v1.41/services`.
fn without_version(path: &str) -> &str {
    let Some((version, rest)) = path.strip_prefix("/v").and_then(|path| path.split_once('/')) else {
        return path;
    };
    let is_version = version.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    if is_version { &path[path.len() - rest.len() - 1..] } else { path }
}

/// Proxies one Docker API request to dockerd, so that unchanged commands and stack files use vxmesh in place of
/// Docker's `overlay` driver. Requests that create something are checked and rewritten for vxmesh. Responses that show
/// something are rewritten back to what the user wrote.
pub(super) async fn answer(
    client: Arc<ProxyClient>,
    request: Request<Incoming>,
) -> Result<Response<ProxyBody>, ProxyError> {
    let dockerd = &client.dockerd;
    let call = ProxyRoute::of(request.method(), request.uri().path());
    match call {
        ProxyRoute::CreateNetwork => create_network(dockerd, request).await,

        ProxyRoute::CreateContainer => {
            let (head, mut container) = read(request).await?;
            options::check_container(&container)?;
            // A container that mounts dockerd's socket gets this proxy's socket instead.
            client.mounts.redirect(&mut container);
            dockerd.ask(Request::from_parts(head, body::json(&container))).await
        }

        ProxyRoute::ChangeService => {
            let (head, mut spec) = read(request).await?;
            options::check_service(&spec)?;
            // Label a stack's service, so that `status` can tell that it was deployed through this proxy.
            stacks::mark(&mut spec);
            change_service(&client, head, spec).await
        }

        ProxyRoute::ShowNetworks => show_networks(&client, request).await,
        ProxyRoute::ShowServices | ProxyRoute::ShowTasks | ProxyRoute::ListContainers | ProxyRoute::ShowContainer => {
            ask_and_rewrite_answer(&client, call, request).await
        }

        ProxyRoute::Other => relay::pass_on(client, request).await,
    }
}

/// Creates a network, with vxmesh's driver in place of `overlay`.
async fn create_network(
    dockerd: &DockerdUpstream,
    request: Request<Incoming>,
) -> Result<Response<ProxyBody>, ProxyError> {
    let (head, mut network) = read(request).await?;
    networks::replace_overlay_driver(&mut network);
    // That is the driver for Swarm. vxmesh has others for a dockerd outside a swarm.
    if networks::is_ours(&network) && !is_in_swarm(dockerd, version_of(head.uri.path())).await? {
        networks::use_standalone_drivers(&mut network);
    }
    options::check(&network)?;
    dockerd.ask(Request::from_parts(head, body::json(&network))).await
}

async fn show_networks(
    client: &ProxyClient,
    mut request: Request<Incoming>,
) -> Result<Response<ProxyBody>, ProxyError> {
    let asked = request.uri().clone();
    // A filter for the driver `overlay` must find vxmesh's networks too.
    widen_filter(request.uri_mut());
    let answer = ask_and_rewrite_answer(client, ProxyRoute::ShowNetworks, request).await?;

    // Docker's client looks up a service's networks like this, and gives up before it has sent the service.
    let is_for_service = asked.query().is_some_and(|query| query.split('&').any(|pair| pair == "scope=swarm"));
    if is_for_service
        && answer.status() == StatusCode::NOT_FOUND
        && let Ok(local) = client.dockerd.read("", asked.path()).await
    {
        networks::check_takes_services(&local)?;
    }
    Ok(answer)
}

async fn is_in_swarm(dockerd: &DockerdUpstream, version: &str) -> Result<bool, ProxyError> {
    Ok(dockerd.read(version, "/info").await?["Swarm"]["LocalNodeState"] != "inactive")
}

/// Creates or updates a service, with its ports of the routing mesh moved into a label, so that vxmesh opens them.
/// `typed` is the specification as the user wrote it.
async fn change_service(
    client: &ProxyClient,
    head: Parts,
    mut typed: Value,
) -> Result<Response<ProxyBody>, ProxyError> {
    let dockerd = &client.dockerd;
    let version = version_of(head.uri.path());

    // Swarm replaces all tasks for a change of mounts or networks. So a service that has not moved to vxmesh gets
    // neither, and keeps those that it has already.
    let is_foreign = ingress::has_only_foreign_networks(dockerd, version, &typed).await?;
    let stored = match head.uri.path().strip_suffix("/update") {
        Some(service) if is_foreign => dockerd.read("", service).await?,
        _ => Value::Null,
    };
    let has_change = |label: &str| stored["Spec"]["Labels"].get(label).is_some();
    if !is_foreign || has_change(ORIGINAL_SOCKET_LABEL) {
        client.mounts.redirect(&mut typed);
    }
    if is_foreign && !has_change(ingress::INGRESS_LABEL) && typed["Labels"].get(PUBLISH_LABEL).is_none() {
        return dockerd.ask(Request::from_parts(head, body::json(&typed))).await;
    }

    let mut spec = typed.clone();
    let ports = services::take_ports(&mut spec)?;
    if ports.is_empty() {
        return dockerd.ask(Request::from_parts(head, body::json(&spec))).await;
    }

    let _numbers = dockerd.numbers.lock().await;
    let mut services = dockerd.read(version, "/services").await?;
    for service in each(&mut services) {
        services::show(service);
    }
    services::put_label(&mut spec, ports, services.as_array().map_or(&[], Vec::as_slice))?;

    if !ingress::join(dockerd, version, &mut spec).await? {
        spec = typed;
    }
    dockerd.ask(Request::from_parts(head, body::json(&spec))).await
}

/// Forwards a GET, and rewrites the response.
async fn ask_and_rewrite_answer(
    client: &ProxyClient,
    call: ProxyRoute,
    request: Request<Incoming>,
) -> Result<Response<ProxyBody>, ProxyError> {
    let version = version_of(request.uri().path()).to_owned();
    let answer = client.dockerd.ask(request.map(early_response::DrainOnDropBody::boxed)).await?;
    if answer.status() != StatusCode::OK {
        return Ok(answer);
    }

    let (mut head, body) = answer.into_parts();
    let mut shown = body::read(body, MAX_REWRITTEN_RESPONSE, "dockerd's answer").await?;
    if call == ProxyRoute::ListContainers {
        // Only this needs further calls: a list lacks the exposed ports.
        client.containers.show_list(&client.dockerd, &version, &mut shown).await;
    }
    rewrite_answer(client, call, &mut shown);

    body::forget_length(&mut head.headers);
    Ok(Response::from_parts(head, body::json(&shown)))
}

/// Hides what the proxy has changed in the objects of an answer, and adds the ports that vxmesh publishes.
fn rewrite_answer(client: &ProxyClient, call: ProxyRoute, shown: &mut Value) {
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
                client.mounts.show_service(service);
            }
        }
        ProxyRoute::ShowTasks => {
            for task in each(shown) {
                networks::show_attachments(task);
            }
            client.containers.show_tasks(shown);
        }
        ProxyRoute::ListContainers => {
            for container in each(shown) {
                client.mounts.show_container(container);
            }
        }
        ProxyRoute::ShowContainer => {
            client.containers.show(shown);
            client.mounts.show_container(shown);
        }
        ProxyRoute::CreateNetwork | ProxyRoute::CreateContainer | ProxyRoute::ChangeService | ProxyRoute::Other => {}
    }
}

/// Reads a request whose body is about to change.
async fn read(request: Request<Incoming>) -> Result<(Parts, Value), ProxyError> {
    let (mut head, body) = request.into_parts();
    let read = bodies::read(early_response::DrainOnDropBody::boxed(body), MAX_REWRITTEN_REQUEST).await;
    let read = read.map_err(|(status, why)| match status {
        StatusCode::PAYLOAD_TOO_LARGE => body::too_long("the request", MAX_REWRITTEN_REQUEST),
        _ => ProxyError(status, why),
    })?;
    let json = body::parse(&read.bytes, "the request")?;
    body::forget_length(&mut head.headers);
    Ok((head, json))
}

/// `/v1.41` of `/v1.41/services`, so that further calls use the client's version of the API.
fn version_of(path: &str) -> &str {
    &path[..path.len() - without_version(path).len()]
}

fn widen_filter(uri: &mut Uri) {
    let Some(query) = uri.query() else { return };
    if let Ok(changed) = format!("{}?{}", uri.path(), networks::query(query)).parse() {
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
