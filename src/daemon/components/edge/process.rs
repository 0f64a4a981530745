//! Starts the edge process, connects to one that runs already, and replaces it after an upgrade.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use socket2::{Domain, Socket, Type};
use vxmesh_datapath::core::edge::message::{self, EdgeOrder, EdgeReport};
use vxmesh_datapath::core::release::Release;
use vxmesh_datapath::sys::fd_passing;

use super::orders::order;
use super::termination::{is_running, kill_all_but, wait_for_hangup};
use crate::host::config::LogFormat;
use crate::host::error::{Error, failed};
use crate::host::os::descriptors;
use crate::host::os::socket_file;
use crate::host::process::edge_process::{self, EDGE_RESPONSE_TIMEOUT, connect};
use crate::host::sandbox::netns::Namespace;
use crate::host::storage::data_path;

/// The binary that an edge process runs.
#[derive(Clone, Debug)]
pub(super) struct EdgeBinary {
    pub(super) version: String,
    pub(super) pid: Option<i32>,
    /// Whether the daemon runs the same binary.
    pub(super) is_own: bool,
}

impl EdgeBinary {
    /// Whether the process knows all orders of this daemon. An unknown order ends its reading of a message.
    fn is_supported(&self) -> bool {
        Release::of(&self.version) >= Release::OLDEST_SUPPORTED
    }
}

/// An edge process, and the new connection to it.
pub(super) struct EdgeProcess {
    pub(super) socket: Socket,
    pub(super) namespace: Namespace,
    /// The listeners and flows that the process had before. Reports of new clients may follow them.
    pub(super) before: Vec<EdgeReport>,
    pub(super) program: EdgeBinary,
}

/// Connects to the edge process behind the socket at `path`, or starts one. After an upgrade, a new
/// process takes over from the old one.
pub(super) fn open(path: &Path, log: LogFormat) -> Result<EdgeProcess, Error> {
    let process = match connect(path).map(EdgeProcess::greet) {
        // Rootless Podman has made a new user namespace, from which the daemon cannot enter the process's network.
        Ok(Ok(process)) if process.namespace.is_foreign() => {
            process.stop();
            start(path, log)?
        }
        Ok(Ok(process)) => process.renewed(path, log)?,
        // On a busy host an answer can take longer. A process that is stopped never answers.
        Ok(Err(e)) if is_running(path)? => return Err(e),
        _ => start(path, log)?,
    };

    if let Some(pid) = process.program.pid
        && let Err(e) = kill_all_but(Some(pid), path)
    {
        tracing::warn!("{e}");
    }
    Ok(process)
}

fn start(path: &Path, log: LogFormat) -> Result<EdgeProcess, Error> {
    kill_all_but(None, path)?;
    // A killed process leaves its socket.
    socket_file::remove(&data_path::resolve(path));
    let pid = spawn(path, log, None)?;
    EdgeProcess::greet(connect_with_retry(path, pid)?)
}

impl EdgeProcess {
    /// Reads the greeting, and the report of all listeners and flows.
    fn greet(control: Socket) -> Result<EdgeProcess, Error> {
        let (namespace, program) = read_hello(&control)?;
        let before = read_known(&control)?;
        Ok(EdgeProcess { socket: control, namespace, before, program })
    }

    /// Tells the process whether it may use UDP_SEGMENT. This must be the first order.
    pub(super) fn set_udp_gso(&self, enabled: bool) -> Result<(), Error> {
        if !order(&self.socket, &EdgeOrder::UdpGso { enabled }, None) {
            return Err(Error::Failed("cannot send a command to the edge process".to_owned()));
        }
        Ok(())
    }

    /// Replaces a process of another binary, or with fewer files. If the handover fails, the old process stays for the
    /// sake of its connections, unless it is too old for this daemon.
    fn renewed(self, path: &Path, log: LogFormat) -> Result<EdgeProcess, Error> {
        let stays = self.program.is_own && !self.has_fewer_files();
        let process = if stays { self } else { self.handed_over(path, log)? };
        if process.program.is_own {
            return Ok(process);
        }

        if process.has_flows() {
            if process.program.is_supported() {
                return Ok(process);
            }
            let version = &process.program.version;
            tracing::warn!("closing all external connections: the edge process (version {version}) is too old to keep");
        }
        process.stop();
        start(path, log)
    }

    /// Whether a new process would inherit a higher RLIMIT_NOFILE. The old one has no privilege to raise its own.
    fn has_fewer_files(&self) -> bool {
        let own = descriptors::inherited_limit();
        self.before.iter().any(|report| matches!(report, EdgeReport::PortRoom(room) if u64::from(room.files) < own))
    }

    fn has_flows(&self) -> bool {
        self.before.iter().any(|report| matches!(report, EdgeReport::Known { .. }))
    }

    fn stop(self) {
        tracing::info!("replacing the edge process (version {}) with a new one", self.program.version);
        // Published ports must be free before the connection to the process closes.
        for report in &self.before {
            if let EdgeReport::Listening { listener, .. } = report {
                order(&self.socket, &EdgeOrder::Unlisten { listener: *listener }, None);
            }
        }
        order(&self.socket, &EdgeOrder::Stop, None);
        wait_for_hangup(&self.socket);
    }

    /// Lets a new process take over everything. Returns the old process if that fails.
    fn handed_over(self, path: &Path, log: LogFormat) -> Result<EdgeProcess, Error> {
        let pair = Socket::pair(Domain::UNIX, Type::SEQPACKET, None);
        let (given, taken) = pair.map_err(failed("cannot create a socket pair for the handover"))?;
        let pid = spawn(path, log, Some(taken.into()))?;

        if is_ready(&given) && order(&self.socket, &EdgeOrder::HandOver, Some(&given)) {
            drop(given);
            wait_for_hangup(&self.socket);
        }

        let process = EdgeProcess::greet(connect_with_retry(path, pid)?)?;
        if process.program.pid != Some(pid.as_raw()) {
            tracing::warn!(
                "the edge process (version {}) has not handed its connections over",
                process.program.version
            );
        }
        Ok(process)
    }
}

/// Retries until a process listens. `pid`: the process that has just been started.
fn connect_with_retry(path: &Path, pid: Pid) -> Result<Socket, Error> {
    let until = Instant::now() + EDGE_RESPONSE_TIMEOUT;
    loop {
        let is_over = Instant::now() > until || kill(pid, None) == Err(Errno::ESRCH);
        match connect(path) {
            Ok(socket) => return Ok(socket),
            Err(e) if is_over => {
                return Err(failed("the edge process is not listening: see the log above")(e));
            }
            Err(_) => thread::sleep(Duration::from_millis(5)),
        }
    }
}

fn spawn(path: &Path, log: LogFormat, old: Option<OwnedFd>) -> Result<Pid, Error> {
    edge_process::spawn(path, log, old).map_err(failed("cannot start the edge process"))
}

/// Waits until the new process is ready. Only peeks, because the old process reads the same message later.
fn is_ready(given: &Socket) -> bool {
    let heard =
        given.set_read_timeout(Some(EDGE_RESPONSE_TIMEOUT)).and_then(|()| given.peek(&mut [MaybeUninit::uninit(); 1]));
    heard.is_ok_and(|length| length > 0)
}

/// The listeners and flows that the edge had before this daemon.
fn read_known(control: &Socket) -> Result<Vec<EdgeReport>, Error> {
    let mut reports = Vec::new();
    let mut buffer = vec![0; message::MAX_EDGE_MESSAGE_LEN];
    while !reports.contains(&EdgeReport::Complete) {
        let len = io::Read::read(&mut &*control, &mut buffer)
            .map_err(failed("cannot read the edge process's listeners and flows"))?;
        if len == 0 {
            return Err(Error::Failed("the edge process has exited".to_owned()));
        }
        reports.extend(message::decode(&buffer[..len]));
    }
    Ok(reports)
}

/// Reads the greeting of the edge process. Returns the edge's network namespace, whose descriptor comes with the
/// greeting, and which binary the edge runs. That may be another than the daemon's, since the edge outlives restarts
/// and upgrades of the daemon.
fn read_hello(control: &Socket) -> Result<(Namespace, EdgeBinary), Error> {
    let sender = fd_passing::sender_of_next_message(control).map_err(failed("the edge process does not answer"))?;
    let pid = sender.map(Pid::as_raw);

    let mut buffer = [0; 64];
    let received = control.set_passcred(false).and_then(|()| Ok(fd_passing::receive(control, &mut buffer, 1)?));
    let (len, mut descriptors) = received.map_err(failed("cannot read the edge process's greeting"))?;

    let mut reports = message::decode::<EdgeReport>(&buffer[..len]);
    let (Some(EdgeReport::Hello), Some(fd)) = (reports.next(), descriptors.pop()) else {
        return Err(Error::Failed("the edge process's first message is not a vxmesh greeting".to_owned()));
    };
    let version = reports.find_map(|report| match report {
        EdgeReport::Program { version } => Some(version),
        _ => None,
    });
    // Only the first release does not tell its version.
    let version = version.unwrap_or_else(|| "0.1".to_owned());

    // Does the edge run the daemon's own binary? Compare the executables, since two builds of one version can differ.
    // That fails without CAP_SYS_PTRACE, and then the versions are compared instead.
    let is_same_binary = pid.and_then(|pid| edge_process::runs_own_binary(pid).ok());
    let is_own = is_same_binary.unwrap_or(version == env!("CARGO_PKG_VERSION"));

    let namespace = Namespace::open(Path::new(&format!("/proc/self/fd/{}", fd.as_raw_fd())))?;
    Ok((namespace, EdgeBinary { version, pid, is_own }))
}
