//! `vxmesh run` delivers what its command has written before it exited, or says that it could not.

use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::run::basics::{SandboxLab, USER, can_run};
use support::host::{Host, binary};
use support::netns::{Netns, Output};
use support::{holds_within, tool};

/// What `run` grants to a connection that has no bytes left to deliver.
const FIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes a server's address and port. Writes until all buffers on the way are full, and prints the number of bytes.
const FILL_BUFFERS: &str = r#"python3 -ISc '
import os, select, socket, sys
proxy = os.getenv("http_proxy")
client = socket.create_connection(proxy[7:].split(":") if proxy else sys.argv[1:])
if proxy:
    client.sendall(f"CONNECT {sys.argv[1]}:{sys.argv[2]} HTTP/1.1\r\n\r\n".encode())
    client.recv(999)
total = 0
while select.select([], [client], [], 0.5)[1] or total < 1 << 20:
    select.select([], [client], [])
    total += client.send(bytes(1 << 16), socket.MSG_DONTWAIT)
print(total)'"#;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Route {
    Ipv4,
    Ipv6,
    HostPort,
    Proxy,
}

/// A command that has written its last byte, and a server that has read none yet.
struct Upload {
    run: Child,
    server: TcpStream,
    len: u64,
}

fn can_upload() -> Result<(), String> {
    can_run().and_then(|()| tool("/usr/bin/python3"))
}

/// Runs `check` for an upload by each route, all at the same time. The script `afterwards` must print `$len`.
fn for_each_route(afterwards: &str, check: fn(Upload)) {
    let lab = &SandboxLab::new();
    thread::scope(|scope| {
        for route in [Route::Ipv4, Route::Ipv6, Route::HostPort, Route::Proxy] {
            let thread = thread::Builder::new().name(format!("{route:?}"));
            thread.spawn_scoped(scope, move || check(Upload::by(route, lab, afterwards))).unwrap();
        }
    });
}

impl Upload {
    fn by(route: Route, lab: &SandboxLab, afterwards: &str) -> Upload {
        let (place, address) = match route {
            Route::Ipv4 | Route::Proxy => (&lab.outside, "203.0.113.5"),
            Route::Ipv6 => (&lab.outside, "2001:db8:113::5"),
            Route::HostPort => (&lab.host, "127.0.0.1"),
        };
        let port = 9000 + route as u16;
        let listener = place.bind(|| TcpListener::bind(("::", port)));

        let script = format!("len=$({FILL_BUFFERS} {address} {port}); {afterwards}");
        let mut command = lab.command(USER, &format!("--allow any --host-port {port}"), &script);
        if route == Route::Proxy {
            command.env("http_proxy", format!("192.168.77.8:{port}"));
        }
        Upload::start(&lab.host, command, &listener, route)
    }

    fn start(host: &Netns, mut command: Command, listener: &TcpListener, route: Route) -> Upload {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut run = host.enter(|| command.spawn().unwrap());
        let mut server = listener.accept().unwrap().0;
        if route == Route::Proxy {
            BufReader::new(&server).lines().map_while(Result::ok).find(String::is_empty);
            server.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
        }

        let line = BufReader::new(run.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        Upload { run, server, len: line.parse().unwrap() }
    }

    fn assert_arrives_after_a_pause(mut self) {
        let pause = FIN_TIMEOUT + Duration::from_secs(1);
        assert!(!holds_within(pause, || self.run.try_wait().unwrap().is_some()), "run has not waited");

        assert_eq!(io::copy(&mut self.server, &mut io::sink()).unwrap(), self.len);
        assert_eq!(self.status_and_message(), (Some(0), String::new()));
    }

    fn assert_is_given_up(mut self, cause: &str) {
        let (status, message) = self.status_and_message();
        let port = self.server.local_addr().unwrap().port();
        assert_eq!(status, Some(125), "{message}");
        for part in [" are not acknowledged yet: ", &format!(":{port}"), cause] {
            assert!(message.contains(part), "{part}: {message}");
        }

        // The server must not take a part for the whole.
        let received = io::copy(&mut self.server, &mut io::sink()).map_err(|error| error.kind());
        assert!([Err(ErrorKind::ConnectionReset), Ok(self.len)].contains(&received), "{received:?}");
    }

    fn status_and_message(&mut self) -> (Option<i32>, String) {
        let message = io::read_to_string(self.run.stderr.take().unwrap()).unwrap();
        (self.run.wait().unwrap().code(), message)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        _ = self.run.kill().and_then(|()| self.run.wait());
    }
}

#[test]
fn all_bytes_reach_a_server_that_reads_them_long_after_the_commands_exit() {
    need!(can_upload());
    for_each_route("echo $len", Upload::assert_arrives_after_a_pause);
}

#[test]
fn connections_that_are_idle_reset_or_unanswered_delay_nothing() {
    need!(can_run());
    let lab = SandboxLab::new();
    // Nobody accepts, reads or closes at these ports while the command runs, and port 8 is closed.
    let servers = [&lab.outside, &lab.host].map(|ns| ns.bind(|| TcpListener::bind("[::]:9")));
    let _silent_proxy = lab.outside.bind(|| TcpListener::bind("[::]:3128"));
    lab.host.ip("neigh add 198.51.100.77 lladdr 02:00:00:00:00:77 dev eth0");
    let script = "exec 2>/dev/null; curl -Zm 0.3 198.51.100.77 https://good.test localhost:8
        echo last >/dev/tcp/203.0.113.5/9; echo last >/dev/tcp/localhost/9; date +%s.%N";

    // A wait would take its whole timeout each time, so a stalled machine only costs another try.
    let is_prompt = (0..10).any(|_| {
        let mut command = lab.command(USER, "--allow any --host-port 8-9", script);
        let output = lab.host.enter(|| Output::of(command.env("https_proxy", "192.168.77.8:3128")));
        assert_eq!((output.code, &*output.err), (Some(0), ""));
        let exited_at = UNIX_EPOCH + Duration::from_secs_f64(output.out.trim().parse().unwrap());
        exited_at.elapsed().unwrap_or_default() < FIN_TIMEOUT
    });
    assert!(is_prompt);

    for listener in servers {
        let server = listener.accept().unwrap().0;
        assert!(server.take_error().unwrap().is_none(), "a reset has followed the FIN");
        assert_eq!(io::read_to_string(server).unwrap(), "last\n");
    }
}

#[test]
fn a_request_body_for_a_dead_proxy_does_not_fail_the_run() {
    need!(can_run());
    let lab = SandboxLab::new();
    lab.host.ip("neigh add 198.51.100.77 lladdr 02:00:00:00:00:77 dev eth0");

    let script = "head -c 100000 /dev/zero | curl -sm 1 --data-binary @- http://good.test; true";
    let mut command = lab.command(USER, "--allow good.test:80", script);
    let output = lab.host.enter(|| Output::of(command.env("http_proxy", "198.51.100.77:3128")));
    assert_eq!(output.code, Some(0), "{output:?}");
}

#[test]
fn a_signal_during_the_wait_keeps_what_was_learned() {
    need!(can_upload());
    let lab = SandboxLab::new();
    let listener = lab.outside.bind(|| TcpListener::bind("[::]:9"));
    let command = lab.command(USER, "--learn --allow-file allow.txt", &format!("{FILL_BUFFERS} 203.0.113.5 9"));
    let mut upload = Upload::start(&lab.host, command, &listener, Route::Ipv4);
    assert!(!holds_within(FIN_TIMEOUT, || upload.run.try_wait().unwrap().is_some()), "run has not waited");

    kill(Pid::from_raw(upload.run.id().cast_signed()), Signal::SIGTERM).unwrap();
    let (_, message) = upload.status_and_message();
    assert!(message.contains("a signal interrupted the transfer"), "{message}");
    assert_eq!(upload.run.wait().unwrap().signal(), Some(Signal::SIGTERM as i32));
    assert_eq!(std::fs::read_to_string(lab.path("home/allow.txt")).unwrap(), "203.0.113.5:9\n");
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_stalled_delivery_is_reported_and_fails_the_run() {
        need!(can_upload());
        for_each_route("echo $len", |upload| upload.assert_is_given_up("the transfer stalled"));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_command_that_fails_cuts_the_wait_short() {
        need!(can_upload());
        for_each_route("echo $len; exit 125", |upload| upload.assert_is_given_up("the command failed"));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_signal_that_the_command_handles_cuts_the_wait_short() {
        need!(can_upload());
        for_each_route("trap 'exit 0' TERM; echo $len; while :; do sleep 0.1; done", |upload| {
            kill(Pid::from_raw(upload.run.id().cast_signed()), Signal::SIGTERM).unwrap();
            upload.assert_is_given_up("a signal interrupted the transfer");
        });
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn all_bytes_arrive_from_a_network_of_the_hosts_daemon() {
        need!(can_upload());
        let SandboxLab { host, outside, zone: _zone, .. } = SandboxLab::new();
        let host = Host::start(host, "198.51.100.1".parse::<IpAddr>().unwrap(), &[]);
        host.ok("network create blue");
        let listener = outside.bind(|| TcpListener::bind("[::]:9"));

        let mut command = Command::new(binary());
        command.env_clear().env("PATH", "/usr/bin:/bin").arg("--socket").arg(host.socket());
        command.args(["run", "--network", "blue", "sh", "-c", &format!("{FILL_BUFFERS} 203.0.113.5 9")]);
        Upload::start(&host.ns, command, &listener, Route::Ipv4).assert_arrives_after_a_pause();
    }
}
