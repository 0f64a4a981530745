//! `vxmesh ui`: the web UI. Serves the files in `page/`, and proxies their requests to the daemon.
//!
//! All users of a host reach its loopback address, and so do other sites' pages in a browser there. Every path
//! therefore begins with a secret token.

use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use data_encoding::HEXLOWER;
use futures_util::FutureExt;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, StatusCode};
use serde::Serialize;
use serde_json::value::RawValue;
use vxmesh_controlplane::compact::CollectBTree;

use crate::api;
use crate::cli::output;
use crate::cli::output::cluster_view::ClusterView;
use crate::cli::output::container_names::{ContainerNames, remote_host};
use crate::client::{Client, encode, path};
use crate::host::http::tcp::{self, HttpResponse};

/// The files of the page, by name.
const WEB_UI_FILES: [(&str, &str); 19] = [
    ("index.html", include_str!("page/index.html")),
    ("style.css", include_str!("page/style.css")),
    ("captions.js", include_str!("page/captions.js")),
    ("cluster.js", include_str!("page/cluster.js")),
    ("daemon.js", include_str!("page/daemon.js")),
    ("dom.js", include_str!("page/dom.js")),
    ("explain.js", include_str!("page/explain.js")),
    ("filter.js", include_str!("page/filter.js")),
    ("format.js", include_str!("page/format.js")),
    ("layout.js", include_str!("page/layout.js")),
    ("lists.js", include_str!("page/lists.js")),
    ("main.js", include_str!("page/main.js")),
    ("map.js", include_str!("page/map.js")),
    ("model.js", include_str!("page/model.js")),
    ("networks.js", include_str!("page/networks.js")),
    ("panel.js", include_str!("page/panel.js")),
    ("problems.js", include_str!("page/problems.js")),
    ("refusals.js", include_str!("page/refusals.js")),
    ("view.js", include_str!("page/view.js")),
];
/// The browser runs only these files, sends requests nowhere else, and refuses to parse a string as HTML.
const WEB_UI_CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";
/// Longer than `explain` takes.
const WEB_UI_REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
const WEB_UI_TEXT_MIME: &str = "text/plain; charset=utf-8";
const WEB_UI_JSON_MIME: &str = "application/json";

/// Serve a web UI that shows the cluster's problems, hosts, services and traffic
///
/// Prints the URL and runs until Ctrl-C. The UI listens only on 127.0.0.1, and its URL contains a new secret each time.
/// It is read-only and loads no external resources. To use it from another machine, forward the port with `ssh -L`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh ui
  ssh -tL 8047:127.0.0.1:8047 host-a sudo vxmesh ui --port 8047")]
pub(in crate::cli) struct UiArgs {
    /// TCP port to listen on [default: any free port]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
}

impl UiArgs {
    pub(in crate::cli) fn run(self, client: &Client) -> anyhow::Result<()> {
        // Fail in the terminal, not in the browser, if the daemon is down.
        client.status()?;

        let port = self.port.unwrap_or_default();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .with_context(|| format!("cannot listen on port {port}; choose a different --port"))?;
        listener.set_nonblocking(true)?;

        let site = Arc::new(WebUi { socket: client.socket().to_owned(), token: secret()? });
        output::print(&format!("http://{}/{}/\n", listener.local_addr()?, site.token))?;
        anstream::eprintln!("Open this URL in a browser. Press Ctrl-C to stop the web UI.");

        let handler = Arc::new(move |request| answer_on_thread(site.clone(), request).boxed());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            tcp::serve(tokio::net::TcpListener::from_std(listener)?, WEB_UI_REQUEST_TIMEOUT, handler).await;
            Ok(())
        })
    }
}

/// Answers on a blocking thread, since [`Client`] blocks.
fn answer_on_thread(site: Arc<WebUi>, request: Parts) -> impl Future<Output = HttpResponse> {
    let answer = tokio::task::spawn_blocking(move || site.answer(&request));
    answer.map(|joined| match joined {
        Ok(response) => response,
        Err(_) => tcp::response(StatusCode::INTERNAL_SERVER_ERROR, WEB_UI_TEXT_MIME, ""),
    })
}

fn secret() -> anyhow::Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).context("cannot generate a random secret for the URL")?;
    Ok(HEXLOWER.encode(&bytes))
}

struct WebUi {
    socket: PathBuf,
    token: String,
}

/// What the page asks for every two seconds.
#[derive(Serialize)]
struct WebUiState {
    node: String,
    status: ClusterView,
    encrypted_networks: Vec<String>,
    nodes: Box<RawValue>,
    networks: Box<RawValue>,
    services: Box<RawValue>,
    policy: Box<RawValue>,
    traffic: Box<RawValue>,
    endpoints: Vec<ListedEndpoint>,
    container_names: ContainerNames,
}

/// What the traffic report lacks: it has no addresses, and no endpoints of hosts that do not answer.
#[derive(Serialize)]
struct ListedEndpoint {
    id: String,
    name: String,
    network: String,
    node_name: String,
    addresses: Vec<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    service: Option<String>,
    /// The container's id in its engine.
    #[serde(skip_serializing_if = "Option::is_none")]
    container: Option<String>,
}

impl ListedEndpoint {
    fn new(endpoint: api::Endpoint, own_host: &str) -> ListedEndpoint {
        ListedEndpoint {
            node_name: remote_host(&endpoint).unwrap_or(own_host).to_owned(),
            id: endpoint.id,
            name: endpoint.name,
            network: endpoint.network,
            addresses: endpoint.addresses.iter().map(|address| address.addr()).collect(),
            service: endpoint.service.map(|service| service.name),
            container: endpoint.container,
        }
    }
}

impl WebUi {
    fn answer(&self, request: &Parts) -> HttpResponse {
        let mut parts = request.uri.path().splitn(3, '/').skip(1);
        let mut response = match (self.is_token(parts.next().unwrap_or_default()), parts.next()) {
            (false, _) => not_found(),
            _ if request.method != Method::GET => {
                tcp::response(StatusCode::METHOD_NOT_ALLOWED, WEB_UI_TEXT_MIME, "the web UI is read-only: use GET\n")
            }
            (true, None) => self.add_slash(),
            (true, Some(route)) => self.get(route, request.uri.query().unwrap_or_default()),
        };

        let headers = response.headers_mut();
        headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(WEB_UI_CONTENT_SECURITY_POLICY));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers.insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        response
    }

    /// Compares in constant time, for tokens of the right length.
    fn is_token(&self, given: &str) -> bool {
        let differences = given.bytes().zip(self.token.bytes()).fold(0, |all, (a, b)| all | (a ^ b));
        given.len() == self.token.len() && std::hint::black_box(differences) == 0
    }

    /// The page names its files by relative paths, which only work behind a slash.
    fn add_slash(&self) -> HttpResponse {
        let mut response = tcp::response(StatusCode::TEMPORARY_REDIRECT, WEB_UI_TEXT_MIME, "");
        let location = HeaderValue::try_from(format!("/{}/", self.token));
        response.headers_mut().extend(location.map(|location| (header::LOCATION, location)));
        response
    }

    /// The page's parameters are encoded anew, so it reaches no other route of the daemon than these.
    fn get(&self, route: &str, query: &str) -> HttpResponse {
        let given = form_urlencoded::parse(query.as_bytes()).into_map();
        let given = |name: &str| given.get(name).map_or("", |value| value.trim());
        let id = given("id");
        let last = encode(given("last"));
        match route {
            "state" => json(self.state(given("focus"))),
            "endpoint" => json(self.relay(&path(&["endpoints", id]))),
            "rules" => json(self.relay(&format!("{}?subject=container:{}", path(&["policy"]), encode(id)))),
            "flows" => json(self.relay(&format!("{}?endpoint={}&last={last}", path(&["flows"]), encode(id)))),
            "explain" => json(self.explain(given("from"), given("to"))),
            "" => file("index.html"),
            name => file(name),
        }
    }

    /// The daemon's answer as it is, also with fields that this version does not know.
    fn relay(&self, path: &str) -> anyhow::Result<Box<RawValue>> {
        Client::new(self.socket.clone())?.get(path)
    }

    /// `focus` lists the workloads whose links the daemon should keep apart if there are too many.
    fn state(&self, focus: &str) -> anyhow::Result<WebUiState> {
        let client = Client::new(self.socket.clone())?;
        let status = client.status()?.details.status;
        let of_cluster = client.cluster_status()?;
        let query = if focus.is_empty() { String::new() } else { format!("?focus={}", encode(focus)) };
        let traffic: Box<RawValue> = client.get(&format!("{}{query}", path(&["traffic"])))?;
        let endpoints = client.endpoints(&api::EndpointFilter { away: true, ..Default::default() })?;
        Ok(WebUiState {
            status: ClusterView::new(&of_cluster),
            encrypted_networks: status.encrypted.networks.into_iter().map(|network| network.name).collect(),
            nodes: client.get(&path(&["nodes"]))?,
            networks: client.get(&path(&["networks"]))?,
            services: client.get(&path(&["services"]))?,
            policy: client.get(&path(&["policy"]))?,
            traffic,
            container_names: ContainerNames::among(&endpoints, &status.name),
            endpoints: endpoints.into_iter().map(|endpoint| ListedEndpoint::new(endpoint, &status.name)).collect(),
            node: status.name,
        })
    }

    fn explain(&self, from: &str, to: &str) -> anyhow::Result<Box<RawValue>> {
        let question = api::Explain { from: from.to_owned(), to: to.to_owned() };
        Client::new(self.socket.clone())?.post(&path(&["explain"]), &question)
    }
}

fn file(name: &str) -> HttpResponse {
    let Some((_, text)) = WEB_UI_FILES.iter().find(|(own, _)| *own == name) else { return not_found() };
    let mime = match name.rsplit_once('.') {
        Some((_, "html")) => "text/html; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    tcp::response(StatusCode::OK, mime, *text)
}

fn not_found() -> HttpResponse {
    tcp::response(StatusCode::NOT_FOUND, WEB_UI_TEXT_MIME, "not found: open the full URL that `vxmesh ui` printed\n")
}

/// An answer of the daemon, or its refusal as an [`api::Error`].
fn json(answer: anyhow::Result<impl Serialize>) -> HttpResponse {
    match answer.and_then(|answer| Ok(serde_json::to_vec(&answer)?)) {
        Ok(body) => tcp::response(StatusCode::OK, WEB_UI_JSON_MIME, body),
        Err(error) => {
            let body = serde_json::to_vec(&api::Error { message: format!("{error:#}") });
            tcp::response(StatusCode::BAD_GATEWAY, WEB_UI_JSON_MIME, body.unwrap_or_default())
        }
    }
}
