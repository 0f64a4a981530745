//! How `vxmesh run` exits when a server or the daemon has stopped answering.

use std::fs;
use std::net::{IpAddr, TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::run::basics::{SandboxLab, USER, can_run};
use support::host::{Host, binary};
use support::netns::Netns;
use support::{holds_within, wait_until};

const HOST_IP: &str = "198.51.100.1";
/// Connects, and sends `$LEN` bytes when its input ends.
const SEND: &str = "exec 3<>/dev/tcp/203.0.113.5/9; read; head -c $LEN /dev/zero >&3";
/// `run` gives up on a frozen daemon by itself after 20 s.
const BEFORE_RUN_GIVES_UP: Duration = Duration::from_secs(15);

/// Starts a `run` of [`SEND`], whose server falls silent after the handshake.
fn send_unacknowledged(host: &Netns, outside: &Netns, mut command: Command, len: usize) -> (Child, TcpStream) {
    let listener = outside.bind(|| TcpListener::bind("[::]:9"));
    command.env("LEN", len.to_string()).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut run = host.enter(|| command.spawn().unwrap());

    let server = listener.accept().unwrap().0;
    outside.ip(&format!("route add blackhole {HOST_IP}"));
    drop(run.stdin.take());
    (run, server)
}

/// `run` holds back the terminating signals while it waits for the last bytes, and others too while the command runs.
fn is_draining(run: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{run}/status")).unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigBlk:")).unwrap();
    let mask = u64::from_str_radix(mask.trim(), 16).unwrap();
    let is_blocked = |signal: Signal| mask & (1 << (signal as u32 - 1)) != 0;
    is_blocked(Signal::SIGTERM) && !is_blocked(Signal::SIGUSR1)
}

#[test]
fn a_small_request_that_is_never_acknowledged_is_only_a_warning() {
    need!(can_run());
    let lab = SandboxLab::new();
    let (run, _server) = send_unacknowledged(&lab.host, &lab.outside, lab.command(USER, "--allow any", SEND), 517);

    let output = run.wait_with_output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{message}");
    let warning = "warning: about 517 bytes to 203.0.113.5:9 are not acknowledged yet: they may still arrive\n";
    assert!(message.contains(warning), "{message}");
}

#[test]
fn a_repeated_signal_ends_the_wait_for_a_daemon_that_hangs() {
    need!(can_run());
    let SandboxLab { host, outside, zone: _zone, .. } = SandboxLab::new();
    let host = Host::start(host, HOST_IP.parse::<IpAddr>().unwrap(), &[]);
    host.ok("network create blue");
    let mut command = Command::new(binary());
    command.env_clear().env("PATH", "/usr/bin:/bin").arg("--socket").arg(host.socket());
    command.args(["run", "--network", "blue", "bash", "-c", SEND]);
    let (mut run, _server) = send_unacknowledged(&host.ns, &outside, command, 20_000);
    let pid = Pid::from_raw(run.id().cast_signed());
    wait_until("run waits for the last bytes", || is_draining(pid));

    kill(host.pid(), Signal::SIGSTOP).unwrap();
    // Not SIGINT, which the tests inherit as ignored if a script runs them in the background.
    let has_exited = holds_within(BEFORE_RUN_GIVES_UP, || {
        kill(pid, Signal::SIGTERM).unwrap();
        run.try_wait().unwrap().is_some()
    });
    kill(host.pid(), Signal::SIGCONT).unwrap();

    assert_eq!((has_exited, run.wait().unwrap().signal()), (true, Some(Signal::SIGTERM as i32)));
}
