//! `vxmesh ui`: the web UI. Serves one HTML page, and proxies its requests to the daemon.
//!
//! All users of a host reach its loopback address, and so do other sites' pages in a browser there. Every path
//! therefore begins with a secret token.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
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

use super::output;
use crate::api;
use crate::client::{Client, path};
use crate::host::http::{self, HttpResponse};

const WEB_UI_HTML: &str = include_str!("page.html");
/// Placeholder for the Content-Security-Policy nonce of the page's script and style.
const CSP_NONCE_PLACEHOLDER: &str = "@NONCE@";
/// Longer than `explain` takes.
const WEB_UI_REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
const WEB_UI_TEXT_MIME: &str = "text/plain; charset=utf-8";
const WEB_UI_JSON_MIME: &str = "application/json";

/// Serve a web UI that shows hosts, containers and their traffic
///
/// Prints the URL, and runs until Ctrl-C. The web UI listens on 127.0.0.1 only, and its URL has a secret that is new at
/// each start. It is read-only, and loads nothing from elsewhere. From another machine, forward the port with `ssh -L`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  vxmesh ui
  ssh -tL 8047:127.0.0.1:8047 host-a sudo vxmesh ui --port 8047")]
pub(super) struct UiArgs {
    /// The TCP port [default: a free one]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
}

impl UiArgs {
    pub(super) fn run(self, client: &Client) -> anyhow::Result<()> {
        // Fail in the terminal, not in the browser, if the daemon is down or too old to report traffic.
        client.get::<api::Traffic>(&path(&["traffic"]))?;
        let port = self.port.unwrap_or_default();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .with_context(|| format!("cannot listen at port {port}; give another --port"))?;
        listener.set_nonblocking(true)?;
        let site = Arc::new(WebUi { socket: client.socket().to_owned(), token: secret()?, nonce: secret()? });
        output::print(&format!("http://{}/{}/\n", listener.local_addr()?, site.token))?;
        anstream::eprintln!("Open this address in a browser. Ctrl-C stops the web UI.");
        let handler = move |request| {
            let site = site.clone();
            let answer = tokio::task::spawn_blocking(move || site.answer(&request));
            let broken = |_| http::response(StatusCode::INTERNAL_SERVER_ERROR, WEB_UI_TEXT_MIME, "");
            answer.map(move |answer| answer.unwrap_or_else(broken)).boxed()
        };
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            http::serve(tokio::net::TcpListener::from_std(listener)?, WEB_UI_REQUEST_TIMEOUT, Arc::new(handler)).await;
            Ok(())
        })
    }
}

fn secret() -> anyhow::Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).context("the system has no random bytes")?;
    Ok(HEXLOWER.encode(&bytes))
}

struct WebUi {
    socket: PathBuf,
    token: String,
    nonce: String,
}

/// All that the web UI shows.
#[derive(Serialize)]
struct WebUiState {
    node: String,
    problems: Vec<api::Problem>,
    nodes: Box<RawValue>,
    services: Box<RawValue>,
    traffic: Box<RawValue>,
}

impl WebUi {
    fn answer(&self, request: &Parts) -> HttpResponse {
        let mut parts = request.uri.path().splitn(3, '/').skip(1);
        let mut response = match (self.is_token(parts.next().unwrap_or_default()), parts.next()) {
            (true, _) if request.method != Method::GET => {
                http::response(StatusCode::METHOD_NOT_ALLOWED, WEB_UI_TEXT_MIME, "this page changes nothing: try GET\n")
            }
            (true, None | Some("")) => http::response(
                StatusCode::OK,
                "text/html; charset=utf-8",
                WEB_UI_HTML.replace(CSP_NONCE_PLACEHOLDER, &self.nonce),
            ),
            (true, Some("state")) => json(self.state()),
            (true, Some("explain")) => json(self.explain(request.uri.query().unwrap_or_default())),
            _ => http::response(
                StatusCode::NOT_FOUND,
                WEB_UI_TEXT_MIME,
                "open the whole address that `vxmesh ui` has printed\n",
            ),
        };
        let own = format!("'nonce-{}'", self.nonce);
        let policy = format!(
            "default-src 'none'; script-src {own}; style-src {own}; connect-src 'self'; img-src data:; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        );
        let headers = response.headers_mut();
        headers.extend(HeaderValue::try_from(policy).map(|policy| (header::CONTENT_SECURITY_POLICY, policy)));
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

    fn state(&self) -> anyhow::Result<WebUiState> {
        let client = Client::new(self.socket.clone())?;
        let status: api::Status = client.get(&path(&["status"]))?;
        let get = |what| client.get(&path(&[what]));
        let (nodes, services, traffic) = (get("nodes")?, get("services")?, get("traffic")?);
        Ok(WebUiState { node: status.name, problems: status.problems, nodes, services, traffic })
    }

    fn explain(&self, query: &str) -> anyhow::Result<api::Explanation> {
        let given: BTreeMap<_, _> = form_urlencoded::parse(query.as_bytes()).collect();
        let [from, to] = ["from", "to"].map(|name| given.get(name).map_or("", |it| it.trim()).to_owned());
        Client::new(self.socket.clone())?.post(&path(&["explain"]), &api::Explain { from, to })
    }
}

/// An answer of the daemon, or its refusal as an [`api::Error`].
fn json(answer: anyhow::Result<impl Serialize>) -> HttpResponse {
    match answer.and_then(|answer| Ok(serde_json::to_vec(&answer)?)) {
        Ok(body) => http::response(StatusCode::OK, WEB_UI_JSON_MIME, body),
        Err(error) => {
            let body = serde_json::to_vec(&api::Error { message: format!("{error:#}") });
            http::response(StatusCode::BAD_GATEWAY, WEB_UI_JSON_MIME, body.unwrap_or_default())
        }
    }
}
