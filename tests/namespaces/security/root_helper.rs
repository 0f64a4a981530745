//! The root helper, with the test in the place of a compromised daemon. All files and sockets are the test's own.

use std::fs;
use std::io::{BufRead, BufReader, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::thread;

use nix::sys::stat::Mode;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use serde_json::{Value, json};
use socket2::{Domain, SockAddr, Socket, Type};
use tempfile::TempDir;

use support::host::binary;
use support::netns::Netns;
use support::{SHORT_WAIT, root};

struct Helper {
    first: UnixStream,
    /// A shell, which the helper takes for its daemon.
    parent: Child,
    dir: TempDir,
}

impl Helper {
    /// In a mount namespace with an empty /run, the helper finds no real plug-in.
    fn start() -> Helper {
        let (dir, (first, theirs)) = (tempfile::tempdir().unwrap(), UnixStream::pair().unwrap());
        let mut shell = Command::new("unshare");
        shell.args(["--mount", "sh", "-c", "mount -t tmpfs none /run && \"$0\" helper; exit", binary()]);
        let helper = Helper { first, parent: shell.stdin(OwnedFd::from(theirs)).spawn().unwrap(), dir };
        let [api, dockerd, token] = ["api", "docker", "token"].map(|name| helper.path(name));
        let setup = json!({ "data_dir": helper.path(""), "api_socket": api, "dockerd": dockerd, "readable": [token] });
        send(&helper.first, &setup);
        helper
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn connect(&self, kind: &str) -> Option<UnixStream> {
        let line = UnixStream::from(ask(&self.first, &kind.into()).1?);
        line.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        Some(line)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.first.shutdown(std::net::Shutdown::Both);
        let _ = self.parent.wait();
    }
}

fn send(mut line: &UnixStream, message: &Value) {
    let json = message.to_string();
    line.write_all(&[&(json.len() as u32).to_ne_bytes(), json.as_bytes()].concat()).unwrap();
}

fn ask(mut line: &UnixStream, request: &Value) -> (Value, Option<OwnedFd>) {
    send(line, request);
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let (mut control, mut length) = (RecvAncillaryBuffer::new(&mut space), [0; 4]);
    recvmsg(line, &mut [IoSliceMut::new(&mut length)], &mut control, RecvFlags::CMSG_CLOEXEC).unwrap();
    let mut reply = vec![0; u32::from_ne_bytes(length) as usize];
    line.read_exact(&mut reply).unwrap();
    let fd = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
        _ => None,
    });
    (serde_json::from_slice(&reply).unwrap(), fd)
}

#[test]
fn files_and_processes_of_root_are_refused() {
    need!(root());
    let (helper, container) = (Helper::start(), Netns::new("box"));
    let line = helper.connect("Requests").unwrap();
    let [secret, link, new] = ["secret", "resolv.conf", "conf.d/resolv.conf"].map(|name| helper.path(name));
    fs::write(&secret, "secret").unwrap();
    fs::create_dir(helper.path("conf.d")).unwrap();
    symlink(&secret, &link).unwrap();
    let of_tmpfiles = helper.path("tmpfiles.d/resolv.conf");
    fs::create_dir(helper.path("tmpfiles.d")).unwrap();
    fs::write(&of_tmpfiles, "# No nameserver\nL /etc/resolv.conf - - - - /run/resolv.conf\n").unwrap();
    let other = Socket::new(Domain::UNIX, Type::SEQPACKET, None).unwrap();
    other.bind(&SockAddr::unix(helper.path("listener.sock")).unwrap()).and_then(|()| other.listen(1)).unwrap();
    fs::rename(helper.path("listener.sock"), helper.path("edge.sock")).unwrap();
    let of_other_name = helper.path("box.resolv");
    fs::write(&of_other_name, "nameserver 192.0.2.1\n").unwrap();
    let mut inside = container.enter(|| Command::new("sleep").arg("60").spawn().unwrap());

    for request in [
        json!({ "OpenSettings": secret }),
        json!({ "OpenNamespace": secret }),
        json!({ "OpenNamespace": format!("/proc/{}/ns/mnt", helper.parent.id()) }),
        json!({ "ReadResolverFile": secret }),
        json!({ "ReadResolverFile": link }),
        json!({ "WriteResolvConf": [secret, ""] }),
        json!({ "ReadResolverFile": of_other_name }),
        json!({ "WriteResolvConf": [of_other_name, ""] }),
        json!({ "WriteResolvConf": [link, ""] }),
        json!({ "WriteResolvConf": [new, ""] }),
        json!({ "WriteResolvConf": [of_tmpfiles, ""] }),
        json!({ "RemoveResolvConf": link }),
        json!({ "RemoveEtcNetns": helper.path("conf.d") }),
        json!({ "WriteGatewayFiles": { "../secret": ["10.0.0.1"] } }),
        json!({ "KillEdge": inside.id() }),
        json!("ConnectEdge"),
        json!("DismissContext"),
    ] {
        let (reply, fd) = ask(&line, &request);
        assert!(reply.get("Err").is_some() && fd.is_none(), "{request}: {reply}");
    }
    assert_eq!((fs::read_to_string(secret).unwrap().as_str(), new.exists()), ("secret", false));
    assert!(ask(&line, &json!({ "OpenNamespace": format!("/proc/{}/ns/net", inside.id()) })).1.is_some());
    inside.kill().and_then(|()| inside.wait()).unwrap();
}

#[test]
fn hanging_requests_delay_no_other_and_have_a_bound() {
    need!(root());
    let helper = Helper::start();
    // Nobody writes to the FIFO, so open(2) waits.
    nix::unistd::mkfifo(&helper.path("token"), Mode::S_IRWXU).unwrap();
    let free = helper.connect("Requests").unwrap();
    let hanging: Vec<_> = std::iter::from_fn(|| helper.connect("Requests")).take(1000).collect();
    assert_eq!(hanging.len(), 127);
    hanging.iter().for_each(|line| send(line, &json!({ "OpenSettings": helper.path("token") })));
    assert_eq!(ask(&free, &json!("FindEdges")).0, json!({ "Ok": [] }));
}

#[test]
fn a_malformed_request_ends_the_helper_and_the_daemon() {
    need!(root());
    let mut helper = Helper::start();
    let mut line = helper.connect("Requests").unwrap();
    send(&line, &json!({ "Run": "sh" }));
    assert_eq!(line.read(&mut [0]).unwrap(), 0);
    assert_eq!(helper.parent.wait().unwrap().signal(), Some(libc::SIGKILL));
}

#[test]
fn dockerd_gets_only_the_listed_calls_and_keeps_its_tokens() {
    need!(root());
    let helper = Helper::start();
    let listener = UnixListener::bind(helper.path("docker")).unwrap();
    let (tell, heard) = std::sync::mpsc::channel();
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            tell.send(lines.take_while(|line| !line.is_empty()).collect::<String>()).unwrap();
            let body = json!({
                "ID": "swarm1", "JoinTokens": { "Manager": "SWMTKN" }, "Id": "0a", "Driver": "bridge", "Name": "/job",
                "State": { "Running": false }, "Config": {}, "NetworkSettings": { "Networks": {} },
            });
            // Nobody reads the body of `_ping`.
            let _ = write!(client, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}");
        }
    });
    let call = |call: &str| {
        let (mut line, mut answer) = (helper.connect("DockerApi").unwrap(), String::new());
        write!(line, "{call} HTTP/1.1\r\nX-Of-The-Daemon: 1\r\nConnection: close\r\n\r\n").unwrap();
        line.read_to_string(&mut answer).unwrap();
        answer
    };
    assert!(call("GET /v1.41/containers/json?all=1").starts_with("HTTP/1.1 200"));
    assert!(call("GET /v1.41/swarm").ends_with(r#"{"ID":"swarm1"}"#));
    for refused in ["POST /v1.41/containers/create", "DELETE /v1.41/networks/0a", "POST /v1.41/containers/0a/start"] {
        assert!(call(refused).starts_with("HTTP/1.1 403"), "{refused}");
    }
    let heard: Vec<String> = heard.try_iter().collect();
    assert!(heard[0].starts_with("GET /v1.41/containers/json?all=1 "), "{heard:?}");
    assert!(heard.iter().all(|head| head.starts_with("GET") && !head.to_lowercase().contains("daemon")), "{heard:?}");
}
