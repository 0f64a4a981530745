//! Sends the same bytes to the context's socket and to dockerd's, and compares the answers.

use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use super::host_with_container;
use super::routes::{CANCELLABLE_CALLS, CHANGING_ANSWERS, STEADY_CALLS};
use crate::beside_docker::CONTEXT;
use support::engines::{self, Host};

const CONTEXT_SOCKET: &str = "/run/vxmesh/docker.sock";
const DOCKERD_SOCKET: &str = "/run/docker.sock";

const PING: &str = "HEAD /_ping HTTP/1.1\r\nHost: docker\r\n\r\n";
/// Ends a connection that is kept alive, and shows that it was.
const LAST_PING: &str = "GET /_ping HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n";
const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: tcp\r\n";
const NO_DAEMON: &str = "the vxmesh daemon, which is not running on this host";

/// How a client writes its requests.
#[derive(Clone, Copy, Debug, PartialEq)]
enum ClientForm {
    Curl,
    /// `printf … | socat`: HTTP/1.0, bare line feeds, and a half-close.
    Socat,
    /// With the upgrade that it asks for in `attach` and `exec`.
    DockerPy,
    /// With a chunked body.
    Go,
}

const CLIENT_FORMS: [ClientForm; 4] = [ClientForm::Curl, ClientForm::Socat, ClientForm::DockerPy, ClientForm::Go];

impl ClientForm {
    fn request(self, method: &str, path: &str, body: &str) -> String {
        let start = match self {
            ClientForm::Curl => format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\n"),
            ClientForm::Socat => format!("{method} {path} HTTP/1.0\n"),
            ClientForm::DockerPy => format!("{method} /v1.41{path} HTTP/1.1\r\nHost: localhost\r\n{UPGRADE}"),
            ClientForm::Go => format!("{method} /v1.41{path} HTTP/1.1\r\nHost: api.moby.localhost\r\n"),
        };

        let len = body.len();
        let json = "Content-Type: application/json";
        let rest = match self {
            ClientForm::Socat if body.is_empty() => "\n".to_owned(),
            _ if body.is_empty() => "\r\n".to_owned(),
            ClientForm::Curl => format!("{json}\r\nContent-Length: {len}\r\nExpect: 100-continue\r\n\r\n{body}"),
            ClientForm::Socat => format!("{json}\ncontent-length:{len}\n\n{body}"),
            ClientForm::DockerPy => format!("{json}\r\nContent-Length: {len}\r\n\r\n{body}"),
            ClientForm::Go => format!("{json}\r\nTransfer-Encoding: chunked\r\n\r\n{len:x}\r\n{body}\r\n0\r\n\r\n"),
        };
        start + &rest
    }

    /// Sends a request, has the server end the connection, and returns all that has come.
    fn ask(self, mut stream: UnixStream, request: &str) -> String {
        if self != ClientForm::Socat {
            return last_exchange(&mut stream, &format!("{request}{LAST_PING}"));
        }
        stream.write_all(request.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        read_rest(&mut stream)
    }
}

fn connect(host: &Host, socket: &str) -> UnixStream {
    let stream = UnixStream::connect(host.file(socket)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream
}

/// A connection to the context that has carried an unchanged call.
fn pinged_connection(host: &Host) -> UnixStream {
    let mut stream = connect(host, CONTEXT_SOCKET);
    stream.write_all(PING.as_bytes()).unwrap();
    let head = read_head(&mut stream);
    assert!(head.starts_with("HTTP/1.1 200 OK"), "{head}");
    stream
}

/// Sends a request after which the server closes the connection, and returns the answer.
fn last_exchange(stream: &mut UnixStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).unwrap();
    read_rest(stream)
}

fn read_head(stream: &mut UnixStream) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0].into());
    }
    head
}

/// Reads until the end of the connection, and leaves out the field `Date`.
fn read_rest(stream: &mut UnixStream) -> String {
    let mut bytes = Vec::new();
    // dockerd resets a connection that it closes with unread bytes.
    if let Err(e) = stream.read_to_end(&mut bytes) {
        assert_eq!(e.kind(), ErrorKind::ConnectionReset, "after {}", String::from_utf8_lossy(&bytes));
    }
    String::from_utf8_lossy(&bytes).split_inclusive('\n').filter(|line| !line.starts_with("Date: ")).collect()
}

/// The JSON of a response that has no chunks.
fn json_of(response: &str) -> Value {
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    serde_json::from_str(body).unwrap_or_else(|e| panic!("{e}: {response}"))
}

/// Has the same conversation at both sockets, and returns its result.
fn assert_same(host: &Host, what: &str, converse: impl Fn(UnixStream) -> String) -> String {
    let expected = converse(connect(host, DOCKERD_SOCKET));
    assert_eq!(converse(connect(host, CONTEXT_SOCKET)), expected, "{what}");
    expected
}

fn compare_call(host: &Host, form: ClientForm, method: &str, path: &str) {
    let body = if ["POST", "PUT"].contains(&method) { "no JSON" } else { "" };
    let request = form.request(method, path, body);
    let answer = assert_same(host, &request, |stream| form.ask(stream, &request));
    assert!(answer.starts_with("HTTP/1."), "{request}: {answer}");
}

fn compare_unchanged_routes(host: &Host) {
    for form in CLIENT_FORMS {
        for (method, paths) in STEADY_CALLS {
            for path in paths {
                compare_call(host, form, method, path);
            }
        }
        if form != ClientForm::Socat {
            for (method, path) in CANCELLABLE_CALLS {
                compare_call(host, form, method, path);
            }
        }
    }

    for path in CHANGING_ANSWERS {
        assert_same(host, path, |mut stream| {
            let answer = json_of(&last_exchange(&mut stream, &format!("GET {path} HTTP/1.0\r\n\r\n")));
            answer.as_object().unwrap().keys().cloned().collect()
        });
    }
}

fn compare_odd_requests(host: &Host) {
    let long_field = format!("GET /_ping HTTP/1.0\r\nX-Registry-Config: {}\r\n\r\n", "a".repeat(500_000));
    let many_fields = format!("GET /_ping HTTP/1.0\r\n{}\r\n", "A: b\r\n".repeat(500));
    for request in [
        &long_field,
        &many_fields,
        "GET /_ping HTTP/1.0\r\nConnection: keep-alive\r\n\r\nGET /_ping HTTP/1.0\r\n\r\n",
        "GET http://docker/_ping HTTP/1.0\r\nFolded: a\r\n b\r\n\r\n",
        "GET /containers/idle/archive?path=/bin/web HTTP/1.0\r\n\r\n",
        "OPTIONS * HTTP/1.0\r\n\r\n",
        // dockerd refuses the rest.
        "GET /_ping\n",
        "GET /_ping HTTP/1.1\r\n\r\n",
        "GET /_ping HTTP/3.0\r\n\r\n",
        "GET /%zz HTTP/1.0\r\n\r\n",
        "GET /_ping HTTP/1.0\r\nno colon\r\n\r\n",
        "POST /auth HTTP/1.0\r\nContent-Length: x\r\n\r\n",
        "POST /auth HTTP/1.1\r\nHost: docker\r\nTransfer-Encoding: gzip\r\n\r\n",
    ] {
        assert_same(host, &format!("{request:.80}"), |mut stream| last_exchange(&mut stream, request));
    }
}

/// Runs a command that answers only at the end of its input, which looks like a request.
fn compare_hijacks(host: &Host) {
    let exec = json!({ "Cmd": ["wc", "-c"], "AttachStdin": true, "AttachStdout": true }).to_string();
    let create = ClientForm::Socat.request("POST", "/containers/idle/exec", &exec);

    for form in [ClientForm::Socat, ClientForm::DockerPy] {
        let output = assert_same(host, &format!("exec as {form:?}"), |mut stream| {
            let created = json_of(&last_exchange(&mut connect(host, DOCKERD_SOCKET), &create));
            let path = format!("/exec/{}/start", created["Id"].as_str().unwrap());
            stream.write_all(form.request("POST", &path, "{}").as_bytes()).unwrap();
            read_head(&mut stream) + &ClientForm::Socat.ask(stream, PING)
        });
        assert!(output.ends_with(&format!("{}\n", PING.len())), "{output}");
    }
}

/// The filter has plain quotation marks, as scripts write it. vxmesh has nothing to add to this container.
fn compare_list_of_containers(host: &Host) {
    let request = ClientForm::Socat.request("GET", r#"/containers/json?filters={"name":["idle"]}"#, "");
    let listed = assert_same(host, &request, |mut stream| {
        let mut list = json_of(&last_exchange(&mut stream, &request));
        // "Up 3 seconds".
        list[0]["Status"].take();
        list.to_string()
    });
    assert!(listed.contains("/idle"), "{listed}");
}

fn compare_all(host: &Host) {
    compare_unchanged_routes(host);
    compare_odd_requests(host);
    compare_hijacks(host);
    compare_list_of_containers(host);
}

/// Asks for an overlay network behind two unchanged calls, of which the second is not answered yet. Without a swarm,
/// dockerd would refuse it.
fn create_overlay(host: &Host, form: ClientForm) -> String {
    let network = json!({ "Name": format!("{form:?}").to_lowercase(), "Driver": "overlay" }).to_string();
    form.ask(pinged_connection(host), &format!("{PING}{}", form.request("POST", "/networks/create", &network)))
}

#[test]
fn both_sockets_answer_alike_with_the_daemon_up_restarting_and_down() {
    need!(engines::can_run());
    let host = &host_with_container();
    let mut idle_clients: Vec<UnixStream> = (0..600).map(|_| pinged_connection(host)).collect();

    compare_all(host);
    for form in CLIENT_FORMS {
        let answer = create_overlay(host, form);
        assert!(answer.contains(" 201 Created"), "{form:?}: {answer}");
    }
    assert_eq!(host.run("docker network ls --quiet --filter driver=vxmesh").lines().count(), CLIENT_FORMS.len());

    thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            for end_daemon in [Host::stop_vxmesh, Host::kill_vxmesh] {
                end_daemon(host);
                host.start_vxmesh();
            }
        });
        while !restarts.is_finished() {
            compare_all(host);
        }
    });
    let networks = last_exchange(&mut idle_clients[0], "GET /networks HTTP/1.0\r\n\r\n");
    assert!(json_of(&networks).is_array(), "{networks}");

    host.stop_vxmesh();
    compare_all(host);
    for form in CLIENT_FORMS {
        let answer = create_overlay(host, form);
        assert!(answer.contains(NO_DAEMON), "{form:?}: {answer}");
    }
    host.run(&format!("{CONTEXT} ps | grep idle; {CONTEXT} exec idle true; {CONTEXT} logs idle"));
    for command in ["create busybox", "network ls", "service update --replicas 2 web"] {
        host.refuses(&format!("{CONTEXT} {command}"), NO_DAEMON);
    }
}
