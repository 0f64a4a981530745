//! The router between a client, a dockerd and a daemon that the test plays. `tests/engines/context/` has real ones.

use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::router::{DaemonPresence, Routing, accept_clients};
use crate::host::process::context_process::{ChangedRoute, ContextLine, ContextSetup};

const CREATE: &str = "POST /networks/create HTTP/1.1\r\ncontent-length: 2\r\n\r\n{}";
const LIST: &str = "GET /containers/json HTTP/1.1\r\n\r\n";
const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\n\r\n";

struct RouterLab {
    dir: TempDir,
    dockerd: UnixListener,
    daemon: ContextLine,
}

impl RouterLab {
    fn start() -> RouterLab {
        let dir = tempfile::tempdir().unwrap();
        let [context, dockerd] = ["context", "dockerd"].map(|name| UnixListener::bind(dir.path().join(name)).unwrap());
        let (line, daemon) = ContextLine::pair().unwrap();

        let routes = [("POST", "/networks/create"), ("GET", "/containers/json")].map(|(method, path)| ChangedRoute {
            method: method.to_owned(),
            path: path.to_owned(),
            passes_without_daemon: false,
        });
        let setup = Arc::new(ContextSetup { dockerd: dir.path().join("dockerd"), routes: routes.into() });
        let routing = watch::Sender::new(Routing { setup, daemon: DaemonPresence::Connected(Arc::new(line)) });
        tokio::spawn(async move { accept_clients(&context, &routing).await });
        RouterLab { dir, dockerd, daemon }
    }

    async fn client_sends(&self, request: &str) -> UnixStream {
        let mut client = UnixStream::connect(self.dir.path().join("context")).await.unwrap();
        send(&mut client, request).await;
        client
    }

    async fn dockerd_gets(&self, request: &str) -> UnixStream {
        let (mut stream, _) = in_time(self.dockerd.accept()).await.unwrap();
        expect(&mut stream, request).await;
        stream
    }

    async fn daemon_gets(&self, request: &str) -> UnixStream {
        let mut stream = in_time(self.daemon.take_call()).await.unwrap();
        expect(&mut stream, request).await;
        stream
    }
}

async fn in_time<T>(step: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(60), step).await.unwrap()
}

async fn send(stream: &mut UnixStream, text: &str) {
    stream.write_all(text.as_bytes()).await.unwrap();
}

async fn expect(stream: &mut UnixStream, text: &str) {
    let mut bytes = vec![0; text.len()];
    in_time(stream.read_exact(&mut bytes)).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&bytes), text);
}

async fn rest_of(stream: &mut UnixStream) -> String {
    let mut bytes = Vec::new();
    in_time(stream.read_to_end(&mut bytes)).await.unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[tokio::test]
async fn a_changed_call_behind_an_unchanged_one_never_reaches_dockerd() {
    let lab = RouterLab::start();
    let len = CREATE.len();
    let unchanged = [
        "GET /_ping HTTP/1.1\n\n".to_owned(),
        "POST /exec/x/start HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n".to_owned(),
        "POST /build HTTP/1.0\r\nConnection: keep-alive\r\nTransfer-Encoding: chunked\r\n\r\n".to_owned(),
        format!("POST /build HTTP/1.1\r\nCONTENT-LENGTH:\r\n {len}\r\n\r\n{CREATE}"),
        format!(
            "POST /build HTTP/1.1\r\nContent-Length: 999\r\nTransfer-Encoding: Chunked\r\n\r\n\
             {len:X};a=b\r\n{CREATE}\r\n0\r\nSum: 1\r\n\r\n"
        ),
    ];

    for request in unchanged {
        let mut client = lab.client_sends(&format!("{request}\r\n{CREATE}")).await;
        let mut dockerd = lab.dockerd_gets(&request).await;
        send(&mut dockerd, NO_CONTENT).await;

        expect(&mut client, NO_CONTENT).await;
        assert_eq!(rest_of(&mut dockerd).await, "", "{request}");
        lab.daemon_gets(CREATE).await;
    }
}

#[tokio::test]
async fn each_spelling_of_a_changed_call_reaches_the_daemon() {
    let lab = RouterLab::start();
    for target in ["/networks/%63reate", "/networks%2Fcreate", "http://d/networks/create", "http:/networks/create"] {
        let _client = lab.client_sends(&format!("POST {target} HTTP/1.1\nContent-Length: 2\n\n{{}}")).await;
        lab.daemon_gets(CREATE).await;
    }
}

#[tokio::test]
async fn dockerd_gets_no_body_behind_a_malformed_head() {
    let lab = RouterLab::start();
    let head = "POST /networks/create HTTP/1.1\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\n";
    let _client = lab.client_sends(&format!("{head}{{}}")).await;
    assert_eq!(rest_of(&mut lab.dockerd_gets(head).await).await, "");
}

#[tokio::test]
async fn a_hijack_ends_the_framing_of_an_open_body() {
    let lab = RouterLab::start();
    let head = "POST /containers/x/attach HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n";
    for response in ["HTTP/1.1 101 UPGRADED\r\n\r\n", "HTTP/1.1 200 OK\r\n\r\n"] {
        let mut client = lab.client_sends(head).await;
        let mut dockerd = lab.dockerd_gets(head).await;
        send(&mut dockerd, response).await;
        expect(&mut client, response).await;

        send(&mut client, "input").await;
        client.shutdown().await.unwrap();
        assert_eq!(rest_of(&mut dockerd).await, "input");

        send(&mut dockerd, "output").await;
        drop(dockerd);
        assert_eq!(rest_of(&mut client).await, "output");
    }
}

#[tokio::test]
async fn a_response_that_breaks_off_does_so_for_the_client() {
    let lab = RouterLab::start();
    let request = "GET /events HTTP/1.1\r\n\r\n";
    let response = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n";

    let mut client = lab.client_sends(request).await;
    send(&mut lab.dockerd_gets(request).await, response).await;
    assert_eq!(rest_of(&mut client).await, response);
}

#[tokio::test]
async fn only_a_read_is_repeated_if_the_daemon_ends_during_it() {
    let lab = RouterLab::start();
    let mut client = lab.client_sends(LIST).await;
    drop(lab.daemon_gets(LIST).await);
    send(&mut lab.daemon_gets(LIST).await, NO_CONTENT).await;
    expect(&mut client, NO_CONTENT).await;

    send(&mut client, CREATE).await;
    drop(lab.daemon_gets(CREATE).await);
    let response = rest_of(&mut client).await;
    assert!(response.contains("daemon exited during this request"), "{response}");
}

#[tokio::test]
async fn http2_is_refused_in_http_1_1() {
    let lab = RouterLab::start();
    let mut client = lab.client_sends("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;

    expect(&mut client, "HTTP/1.1 505 ").await;
    let response = rest_of(&mut client).await;
    assert!(response.contains("does not support HTTP/2"), "{response}");
}
