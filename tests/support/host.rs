//! A host: a namespace with a daemon in it.

use std::fs::{self, File};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;
use vxmesh::api::{Endpoint, Holder, Network, Node, ProblemDetails, Status};

use crate::http::{self, Answer};
use crate::netns::{Netns, Output};
use crate::{SHORT_WAIT, daemons, holds_within, problems, wait_until};

/// Returns the path of the binary under test.
pub fn binary() -> &'static str {
    // `env!` cannot be used here: Cargo sets this variable when it compiles or runs a test, but not for this library.
    static PATH: LazyLock<String> =
        LazyLock::new(|| std::env::var("CARGO_BIN_EXE_vxmesh").expect("start the test by Cargo or nextest"));
    &PATH
}

/// The user that daemons become in this test, as `tests/wrapper` has chosen.
pub fn daemon_user() -> Option<String> {
    std::env::var("VXMESH_TEST_USER").ok().filter(|user| !user.is_empty())
}

/// As a host's `vtep`: the daemon gets no `--advertise`.
pub const AUTOMATIC: IpAddr = IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED);

/// A daemon, killed when dropped.
#[derive(Debug)]
struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        // The daemon may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A namespace with a daemon in it.
#[derive(Debug)]
pub struct Host {
    daemon: Daemon,
    pub ns: Netns,
    /// The program that the next start and all commands run.
    pub program: PathBuf,
    /// The address that the daemon advertises after its next start.
    pub vtep: IpAddr,
    /// More arguments for the next start.
    pub arguments: Vec<String>,
    data_dir: PathBuf,
    dir: TempDir,
}

impl Host {
    /// Starts a daemon in `ns`, which has `vtep` already, and waits until it answers.
    pub fn start(ns: Netns, vtep: impl Into<IpAddr>, arguments: &[&str]) -> Host {
        Host::start_on(ns, vtep.into(), arguments, None)
    }

    /// As [`Host::start`], with the state in an existing directory.
    pub fn start_on(ns: Netns, vtep: IpAddr, arguments: &[&str], data_dir: Option<&Path>) -> Host {
        Host::start_program(binary().as_ref(), ns, vtep, arguments, data_dir)
    }

    /// As [`Host::start_on`], with another version of the program.
    pub fn start_program(program: &Path, ns: Netns, vtep: IpAddr, arguments: &[&str], data_dir: Option<&Path>) -> Host {
        let dir = tempfile::Builder::new().prefix("vxmesh-test-").tempdir().unwrap();
        let data_dir = data_dir.map_or_else(|| dir.path().join("data"), Path::to_owned);
        let arguments: Vec<String> = arguments.iter().map(|a| (*a).to_owned()).collect();
        let daemon = spawn(program, &ns, dir.path(), &data_dir, vtep, &arguments);
        let program = program.to_owned();
        let mut host = Host { daemon, ns, program, vtep, arguments, data_dir, dir };
        host.wait_ready();
        host
    }

    /// Waits until the latest daemon answers.
    pub fn wait_ready(&mut self) {
        let ready = holds_within(SHORT_WAIT, || self.vx(&["status"]).ok() || self.has_ended());
        assert!(ready && !self.has_ended(), "the daemon does not answer:\n{}", self.log());
        daemons::record_running();
    }

    pub fn has_ended(&mut self) -> bool {
        self.daemon.0.try_wait().unwrap().is_some()
    }

    /// Starts a second daemon while this one runs, and returns its output.
    pub fn second_daemon(&self, data_dir: &Path, socket: &Path) -> Output {
        self.ns.enter(|| Output::of(&mut daemon_command(&self.program, data_dir, socket, self.vtep, &[])))
    }

    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("vxmesh.sock")
    }

    /// Returns the daemon's log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.daemon.0.id().cast_signed())
    }

    /// The root helper of a daemon with `--user`.
    pub fn helper(&self) -> Option<Pid> {
        self.ns.processes().into_iter().find(|pid| is_helper(*pid))
    }

    /// The process that holds the daemon's interfaces and sockets for the next one. Waits until an earlier one is gone.
    pub fn holder(&self) -> Pid {
        let mut holders = Vec::new();
        wait_until("the host has one holder", || {
            holders = self.ns.processes();
            holders.retain(|pid| is_holder(*pid));
            holders.len() == 1
        });
        holders[0]
    }

    /// The processes of this host, without the root helper and the holder.
    pub fn processes(&self) -> Vec<Pid> {
        self.ns.processes().into_iter().filter(|pid| !is_helper(*pid) && !is_holder(*pid)).collect()
    }

    /// Runs prlimit(1) for the daemon. It runs as the daemon's user, since root may lack CAP_SYS_RESOURCE.
    pub fn prlimit(&self, arguments: &str) -> Output {
        let process = fs::metadata(format!("/proc/{}", self.pid())).unwrap();
        let mut prlimit = crate::netns::command(&format!("prlimit --pid {} {arguments}", self.pid()));
        Output::of(prlimit.uid(process.uid()).gid(process.gid()))
    }

    /// Kills the daemon with SIGKILL.
    pub fn kill_9(&mut self) {
        self.daemon.0.kill().unwrap();
        let status = self.daemon.0.wait().unwrap();
        assert_eq!(status.signal(), Some(Signal::SIGKILL as i32), "it had ended before");
    }

    /// Kills the daemon and its holder, so that the next daemon must open all interfaces by their names.
    pub fn kill_9_with_holder(&mut self) {
        let holder = self.holder();
        // The daemon goes first, or it could replace the holder. That may then have ended by itself.
        self.kill_9();
        let _ = kill(holder, Signal::SIGKILL);
        // A process leaves its namespace after it has closed its descriptors, but the kernel frees those later.
        let is_gone = || fs::read_to_string(format!("/proc/{holder}/stat")).ok().is_none_or(|it| it.contains(") Z "));
        wait_until("the holder has ended", is_gone);
    }

    /// Ends the daemon as systemd does.
    pub fn terminate(&mut self) -> ExitStatus {
        self.end(Signal::SIGTERM)
    }

    /// Ends the daemon by a signal.
    pub fn end(&mut self, signal: Signal) -> ExitStatus {
        kill(self.pid(), signal).unwrap();
        wait_until("the daemon ends after a signal", || self.has_ended());
        self.daemon.0.wait().unwrap()
    }

    /// Starts the daemon again on the same data, without waiting for it.
    pub fn start_again(&mut self) {
        // A killed daemon keeps its sockets, TAPs and files for a moment.
        wait_until("the daemon before has ended", || self.has_ended());
        let (dir, data) = (self.dir.path(), &self.data_dir);
        self.daemon = spawn(&self.program, &self.ns, dir, data, self.vtep, &self.arguments);
    }

    /// As [`Host::start_again`], and waits until the daemon answers.
    pub fn restart(&mut self) {
        self.start_again();
        self.wait_ready();
    }

    /// Returns a command for this host's daemon, without running it.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.arg("--socket").arg(self.socket()).args(arguments);
        command
    }

    /// Runs a command, which may fail.
    pub fn vx(&self, arguments: &[&str]) -> Output {
        Output::of(&mut self.command(arguments))
    }

    /// As [`Host::vx`], with a line that is split at blanks.
    pub fn try_line(&self, line: &str) -> Output {
        self.vx(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Runs a command that must succeed, and returns its output. The line is split at blanks.
    pub fn ok(&self, line: &str) -> String {
        let output = self.try_line(line);
        assert!(output.ok(), "vxmesh {line}: {}\n{}", output.err, self.log());
        output.out
    }

    /// Sends a request to the API.
    pub fn api(&self, method: &str, path: &str, body: &Value) -> Answer {
        http::request(&self.socket(), method, path, body)
    }

    fn get(&self, path: &str) -> Value {
        let answer = self.api("GET", path, &Value::Null);
        assert_eq!(answer.status, 200, "GET {path}: {answer:?}");
        answer.body
    }

    pub fn status(&self) -> Status {
        serde_json::from_value(self.get("/v1/status")).unwrap()
    }

    pub fn problems(&self) -> Vec<ProblemDetails> {
        problems::of_status(&self.get("/v1/status"))
    }

    /// [`problems`] explains the arguments.
    #[track_caller]
    pub fn has_problem(&self, code: &str, values: &[&str]) -> bool {
        problems::find(self.problems(), code, values).is_some()
    }

    /// Returns the page for Prometheus.
    pub fn metrics(&self) -> String {
        self.get("/metrics").as_str().unwrap().to_owned()
    }

    pub fn networks(&self) -> Vec<Network> {
        serde_json::from_value(self.get("/v1/networks")).unwrap()
    }

    pub fn endpoints(&self) -> Vec<Endpoint> {
        serde_json::from_value(self.get("/v1/endpoints")).unwrap()
    }

    /// Returns a traffic counter.
    pub fn counter(&self, name: &str) -> u64 {
        let counters = self.status().counters;
        *counters.get(name).unwrap_or_else(|| panic!("no counter {name} in {counters:?}"))
    }

    /// Returns how many frames were dropped for `reason`.
    pub fn drops(&self, reason: &str) -> u64 {
        self.status().drops.iter().find(|d| d.reason == reason).map_or(0, |d| d.frames)
    }

    /// Waits until the counter of a drop reason exceeds `before`.
    pub fn wait_drop(&self, reason: &str, before: u64, what: &str) {
        let counted = holds_within(SHORT_WAIT, || self.drops(reason) > before);
        assert!(counted, "{what}: not counted as {reason}; drops are {:?}", self.status().drops);
    }

    /// Runs `attach --netns` with more arguments. The endpoint has the namespace's name.
    pub fn attach(&self, network: &str, container: &Netns, more: &str) -> Endpoint {
        let name = container.name();
        self.ok(&format!("attach {network} --netns {name} --name {name} {more}"));
        self.endpoint(name)
    }

    pub fn endpoint(&self, name: &str) -> Endpoint {
        serde_json::from_value(self.get(&format!("/v1/endpoints/{name}"))).unwrap()
    }

    /// Returns whether this host shows the endpoint as a remote one.
    pub fn knows(&self, endpoint: &Endpoint) -> bool {
        let remote = |e: &Endpoint| matches!(e.holder, Holder::Remote { .. });
        self.endpoints().iter().any(|e| e.id == endpoint.id && remote(e))
    }

    pub fn nodes(&self) -> Vec<Node> {
        serde_json::from_value(self.get("/v1/nodes")).unwrap()
    }

    pub fn token(&self) -> String {
        self.ok("cluster token -q").trim().to_owned()
    }

    /// Joins the cluster that `member` belongs to.
    pub fn join(&self, member: &Host) {
        self.ok(&format!("cluster join --token {} {}", member.token(), member.vtep));
    }

    /// Attaches through the API, for tests that must not wait for a process.
    pub fn try_attach(&self, network: &str, container: &Netns, name: &str) -> Answer {
        let sandbox = json!({ "netns": container.name() });
        self.api("POST", "/v1/endpoints", &json!({ "network": network, "sandbox": sandbox, "name": name }))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("log of the daemon in {}:\n{}", self.ns.name(), self.log());
        }
        // The edge process outlives the daemon by design.
        for process in self.ns.processes() {
            let _ = kill(process, Signal::SIGKILL);
        }
    }
}

fn command_line(pid: Pid) -> Vec<u8> {
    fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

fn is_helper(pid: Pid) -> bool {
    command_line(pid).starts_with(b"vxmesh\0helper\0")
}

fn is_holder(pid: Pid) -> bool {
    command_line(pid) == b"vxmesh\0hold\0"
}

/// Writes a program that runs vxmesh as on a machine with so much memory. The program is gone when the
/// directory is dropped.
pub fn with_memory(kilobytes: u32) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let info = dir.path().join("meminfo");
    fs::write(&info, format!("MemTotal: {kilobytes} kB\n")).unwrap();
    with_mount(dir, &format!("--bind {} /proc/meminfo", info.display()))
}

/// As [`with_memory`], on a kernel that seems to have no IPv6.
pub fn without_ipv6() -> (TempDir, PathBuf) {
    with_mount(tempfile::tempdir().unwrap(), "-t tmpfs empty /proc/$$/net")
}

/// As [`with_memory`], on a host with this DNS server.
pub fn with_resolver(ip: &str) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("resolv.conf");
    fs::write(&file, format!("nameserver {ip}\n")).unwrap();
    with_mount(dir, &format!("--bind {} /etc/resolv.conf", file.display()))
}

/// Writes a program that runs vxmesh with a mount of its own.
pub fn with_mount(dir: TempDir, mount: &str) -> (TempDir, PathBuf) {
    let program = dir.path().join("vxmesh");
    let script = format!(
        "#!/bin/sh\nexec unshare --mount --propagation slave sh -c 'mount {mount} && exec {} \"$@\"' sh \"$@\"\n",
        binary()
    );
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
    (dir, program)
}

/// Returns the command that starts a daemon. Arguments of the form `NAME=VALUE` become environment
/// variables, as with env(1), and `NAME=` removes one.
fn daemon_command(program: &Path, data: &Path, socket: &Path, vtep: IpAddr, arguments: &[String]) -> Command {
    let mut command = Command::new(program);
    command.arg("daemon").arg("--data-dir").arg(data).arg("--socket").arg(socket);
    command.envs(daemon_user().map(|user| ("VXMESH_USER", user)));
    if vtep != AUTOMATIC && !arguments.iter().any(|a| a == "--advertise") {
        command.arg("--advertise").arg(vtep.to_string());
    }
    for argument in arguments {
        match argument.split_once('=').filter(|(name, _)| !name.starts_with('-')) {
            Some((name, "")) => command.env_remove(name),
            Some((name, value)) => command.env(name, value),
            None => command.arg(argument),
        };
    }
    command
}

fn spawn(program: &Path, ns: &Netns, dir: &Path, data: &Path, vtep: IpAddr, arguments: &[String]) -> Daemon {
    let log = File::options().create(true).append(true).open(dir.join("log")).unwrap();
    let mut command = daemon_command(program, data, &dir.join("vxmesh.sock"), vtep, arguments);
    if !arguments.iter().any(|a| a == "--name") {
        command.args(["--name", ns.name()]);
    }
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
    Daemon(ns.enter(move || command.spawn().unwrap()))
}
