//! Routes Docker API requests, and rewrites those that concern overlay networks and published ports.

use std::sync::Arc;

use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode, Uri};
use serde_json::Value;

use super::body::{self, ANSWER, Body};
use super::client::Client;
use super::dockerd::Dockerd;
use super::fields::each;
use super::refusal::ApiError;
use super::{early, ingress, networks, options, relay, services};
use crate::host::bodies;

/// The size limit of a request that is rewritten, in bytes. Other requests are streamed.
const REQUEST: usize = 4 << 20;

#[derive(Debug, PartialEq, Eq)]
enum Call {
    CreateNetwork,
    ShowNetworks,
    ChangeService,
    ShowServices,
    ShowTasks,
    ListContainers,
    ShowContainer,
    Other,
}

impl Call {
    fn of(method: &Method, path: &str) -> Call {
        let segments: Vec<&str> = without_version(path).split('/').skip(1).collect();
        match (method.as_str(), &segments[..]) {
            ("POST", ["networks", "create"]) => Call::CreateNetwork,
            ("GET", ["networks"] | ["networks", _]) => Call::ShowNetworks,
            ("POST", ["services", "create"] | ["services", _, "update"]) => Call::ChangeService,
            ("GET", ["services"] | ["services", _]) => Call::ShowServices,
            ("GET", ["tasks"] | ["tasks", _]) => Call::ShowTasks,
            ("GET", ["containers", "json"]) => Call::ListContainers,
            ("GET", ["containers", _, "json"]) => Call::ShowContainer,
            _ => Call::Other,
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

/// Proxies a client's request to dockerd.
pub(super) async fn answer(client: Arc<Client>, mut request: Request<Incoming>) -> Result<Response<Body>, ApiError> {
    let dockerd = &client.dockerd;
    let call = Call::of(request.method(), request.uri().path());
    match call {
        Call::CreateNetwork => {
            let (head, mut network) = read(request).await?;
            networks::create(&mut network);
            options::check(&network)?;
            dockerd.ask(Request::from_parts(head, body::json(&network))).await
        }
        Call::ChangeService => change_service(dockerd, request).await,
        Call::Other => relay::pass_on(client, request).await,
        _ => {
            if call == Call::ShowNetworks {
                widen_filter(request.uri_mut());
            }
            show(&client, call, request).await
        }
    }
}

async fn change_service(dockerd: &Dockerd, request: Request<Incoming>) -> Result<Response<Body>, ApiError> {
    let (head, typed) = read(request).await?;
    let mut spec = typed.clone();
    let ports = services::take_ports(&mut spec)?;
    if ports.is_empty() {
        return dockerd.ask(Request::from_parts(head, body::json(&spec))).await;
    }
    let _numbers = dockerd.numbers.lock().await;
    let version = version_of(head.uri.path());
    let mut services = dockerd.read(version, "/services").await?;
    each(&mut services).iter_mut().for_each(services::show);
    services::put_label(&mut spec, ports, services.as_array().map_or(&[], Vec::as_slice))?;
    if !ingress::join(dockerd, version, &mut spec).await? {
        spec = typed;
    }
    dockerd.ask(Request::from_parts(head, body::json(&spec))).await
}

/// Forwards a GET, and rewrites the response.
async fn show(client: &Client, call: Call, request: Request<Incoming>) -> Result<Response<Body>, ApiError> {
    let version = version_of(request.uri().path()).to_owned();
    let answer = client.dockerd.ask(request.map(early::Request::boxed)).await?;
    if answer.status() != StatusCode::OK {
        return Ok(answer);
    }
    let (mut head, body) = answer.into_parts();
    let mut shown = body::read(body, ANSWER, "dockerd's answer").await?;
    match call {
        Call::ShowNetworks => each(&mut shown).iter_mut().for_each(networks::show),
        Call::ShowServices => each(&mut shown).iter_mut().for_each(services::show),
        Call::ShowTasks => {
            each(&mut shown).iter_mut().for_each(networks::show_attachments);
            client.containers.show_tasks(&mut shown);
        }
        Call::ListContainers => {
            client.containers.show_list(&client.dockerd, &version, &mut shown).await;
        }
        Call::ShowContainer => client.containers.show(&mut shown),
        Call::CreateNetwork | Call::ChangeService | Call::Other => {}
    }
    body::forget_length(&mut head.headers);
    Ok(Response::from_parts(head, body::json(&shown)))
}

/// Reads a request whose body is about to change.
async fn read(request: Request<Incoming>) -> Result<(Parts, Value), ApiError> {
    let (mut head, body) = request.into_parts();
    let read = bodies::read(early::Request::boxed(body), REQUEST).await;
    let read = read.map_err(|(status, why)| match status {
        StatusCode::PAYLOAD_TOO_LARGE => body::too_long("the request", REQUEST),
        _ => ApiError(status, why),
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
            ("POST", "/networks/create", Call::CreateNetwork),
            ("POST", "/v1.41/networks/create", Call::CreateNetwork),
            ("GET", "/v1.41/networks", Call::ShowNetworks),
            ("GET", "/v1.41/networks/my-net", Call::ShowNetworks),
            ("DELETE", "/v1.41/networks/my-net", Call::Other),
            ("POST", "/v1.50/services/create", Call::ChangeService),
            ("POST", "/services/web/update", Call::ChangeService),
            ("GET", "/v1.41/services", Call::ShowServices),
            ("GET", "/v1.41/services/web", Call::ShowServices),
            ("GET", "/v1.41/services/web/logs", Call::Other),
            ("DELETE", "/v1.41/services/web", Call::Other),
            ("POST", "/v1.41/containers/networks/create", Call::Other),
            ("GET", "/v1.41/tasks", Call::ShowTasks),
            ("GET", "/v1.41/containers/json", Call::ListContainers),
            ("GET", "/v1.41/containers/web/json", Call::ShowContainer),
            ("GET", "/v1.41/containers/web/logs", Call::Other),
            ("GET", "/volumes/services", Call::Other),
            ("GET", "*", Call::Other),
        ];
        for (method, path, call) in cases {
            assert_eq!(Call::of(&method.parse().unwrap(), path), call, "{method} {path}");
        }
    }

    #[test]
    fn further_calls_use_the_same_version() {
        assert_eq!(version_of("/v1.41/services/create"), "/v1.41");
        assert_eq!(version_of("/services/web/update"), "");
    }
}
