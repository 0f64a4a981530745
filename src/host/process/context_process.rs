//! Starts and finds the context process, `vxmesh hold --listener`, and has both ends of a daemon's connection to it.
//!
//! A container that mounts a socket has the file's inode, and no process can listen at that inode a second time. Both
//! sides therefore have the listener, and it survives a crash of either.
//!
//! One daemon at a time connects to `listener.sock` in the data directory. The process and the daemon can be of
//! different versions, so the protocol is frozen:
//!
//! | from | message | meaning |
//! | --- | --- | --- |
//! | the first daemon | one byte, with the listener | |
//! | the process, to each later daemon | one byte, with the listener | the process has stopped accepting clients |
//! | the daemon | [`ContextSetup`] as JSON | accept clients |
//! | the process | one byte, with a stream | a call: the daemon writes one byte, and then serves HTTP there |
//! | the daemon | anything else | nothing: the process closes the descriptors |
//!
//! A daemon replaces a process of another binary without cutting its streams. It takes the listener, starts a successor
//! at a new `listener.sock`, and disconnects without a setup. The old process then ends with its last client.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockAddr, SockRef, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixDatagram, UnixStream};
use vxmesh_datapath::sys::fd_passing::sender_of_next_message;

use super::fd_store::channel::{accept_own, connect_socket, is_own_or_root, receive, send};
use super::liveness::{ProcessLiveness, is_hung_up};
use super::{edge_process, mounts};
use crate::host::helper::{self, HelperRequest};
use crate::host::os::socket_file;

/// The process's socket in the data directory.
const CONTEXT_CONTROL_SOCKET: &str = "listener.sock";
/// The byte that comes with the listener. The process of versions up to 0.5 sends 0, and only keeps the listener open.
const SERVES_CLIENTS: u8 = 1;
/// How long a daemon stays connected to a process that it has replaced. The process of 0.10 passes the calls that have
/// waited for a daemon to its successor only during that time, and would fail them afterwards.
const REPLACED_PROCESS_GRACE: Duration = Duration::from_secs(2);

/// What the process must know to route calls. Later versions may add fields.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ContextSetup {
    /// dockerd's socket.
    pub(crate) dockerd: PathBuf,
    pub(crate) routes: Vec<ChangedRoute>,
}

/// Calls that go to the daemon, because it changes them or their answers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ChangedRoute {
    pub(crate) method: String,
    /// Without the API's version. A `*` stands for one segment.
    pub(crate) path: String,
    /// Whether dockerd gets the call unchanged if no daemon takes it. Otherwise the call fails.
    pub(crate) passes_without_daemon: bool,
}

/// A daemon's handle on the process.
#[derive(Debug)]
pub(crate) struct ContextProcess {
    line: Socket,
    /// `None` if the process is in another PID namespace.
    pid: Option<Pid>,
    serves_clients: bool,
    liveness: ProcessLiveness,
}

impl ContextProcess {
    /// Starts the process in a process group of its own, so that signals to the daemon's group spare it.
    pub(crate) fn start(data_dir: &Path, listener: &UnixListener) -> io::Result<ContextProcess> {
        let path = data_dir.join(CONTEXT_CONTROL_SOCKET);
        // A killed process leaves its socket.
        socket_file::remove(&path);
        let daemons = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
        daemons.bind(&SockAddr::unix(&path)?)?;
        daemons.listen(2)?;

        let line = connect_to_process(data_dir)?;
        line.set_passcred(false)?;
        send(&line, &[0], &[listener.as_fd()])?;

        let mut command = Command::new("/proc/self/exe");
        command.arg0("vxmesh").args(["hold", "--listener"]).stdin(OwnedFd::from(daemons));
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).process_group(0).spawn()?;
        let pid = Pid::from_raw(child.id().cast_signed());
        // Reaps the child, which would otherwise stay as a zombie.
        thread::Builder::new().name("context-end".into()).spawn(move || child.wait())?;
        Ok(ContextProcess { line, pid: Some(pid), serves_clients: true, liveness: ProcessLiveness::default() })
    }

    /// Connects to the process of an earlier daemon, and gets its listener.
    pub(crate) fn find(data_dir: &Path) -> io::Result<(UnixListener, ContextProcess)> {
        let line = connect_to_process(data_dir)?;
        let pid = sender_of_next_message(&line)?;
        line.set_passcred(false)?;

        let (bytes, listener) = receive_listener(&line)?;
        Ok((
            listener,
            ContextProcess {
                line,
                pid,
                serves_clients: bytes == [SERVES_CLIENTS],
                liveness: ProcessLiveness::default(),
            },
        ))
    }

    /// Returns the process if it can serve clients. That of 0.5 is killed: it would refuse clients while it has no
    /// daemon, and would remove the listener's file if it ended by itself.
    pub(crate) fn unless_outdated(self) -> io::Result<Option<ContextProcess>> {
        if self.serves_clients {
            return Ok(Some(self));
        }
        match self.pid.map(|pid| kill(pid, Signal::SIGKILL)) {
            Some(Ok(())) => Ok(None),
            _ => Err(io::Error::new(
                ErrorKind::AddrInUse,
                "it is in use by `vxmesh hold --listener` from an older version",
            )),
        }
    }

    /// Whether the process runs this binary. False if that cannot be found out, since a replacement does no harm.
    pub(crate) fn runs_own_binary(&self) -> bool {
        self.pid.is_some_and(|pid| edge_process::runs_own_binary(pid.as_raw()).unwrap_or(false))
    }

    /// Lets a process that has got no setup end with its last client. Start its successor first.
    pub(crate) async fn retire(self) {
        tokio::time::sleep(REPLACED_PROCESS_GRACE).await;
        drop(self.line);
    }

    /// Lets the process accept clients. Returns the line on which their calls arrive.
    pub(crate) fn set_up(&self, setup: &ContextSetup) -> io::Result<ContextLine> {
        send(&self.line, &serde_json::to_vec(setup)?, &[])?;
        ContextLine::new(self.line.try_clone()?)
    }

    /// Whether the process still runs. Fails if it hangs. Call this each second; it never waits.
    pub(crate) fn is_running(&mut self) -> io::Result<bool> {
        if is_hung_up(&self.line) {
            return Ok(false);
        }

        if self.liveness.check(Instant::now(), |probe| send(&self.line, &[0], &[probe])) {
            let remedy = self.pid.map_or("kill it".to_owned(), |pid| format!("run `kill -9 {pid}`"));
            return Err(io::Error::other(format!("`vxmesh hold --listener` does not answer: {remedy}")));
        }
        Ok(true)
    }
}

/// For a daemon that does not serve Docker: ends the process of an earlier one by removing the context's socket, unless
/// a container has that mounted.
pub(crate) fn dismiss(data_dir: &Path) -> io::Result<()> {
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::DismissContext);
    }

    let (listener, _process) = match ContextProcess::find(data_dir) {
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => return Ok(()),
        found => found?,
    };
    let path = path_of(&listener)?;
    if !mounts::is_mounted(&path) {
        socket_file::remove(&path);
    }
    Ok(())
}

/// Connects with SO_PASSCRED, and checks the peer. Whoever sends calls on this line can create containers, and a
/// confined daemon can put another socket at that path: its own, or one that root has bound under another name.
fn connect_to_process(data_dir: &Path) -> io::Result<Socket> {
    let line = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    line.set_passcred(true)?;
    let path = data_dir.join(CONTEXT_CONTROL_SOCKET);
    connect_socket(&line, &path)?;

    if !is_own_or_root(&line)? || !socket_file::is_peer_bound_as(&line, CONTEXT_CONTROL_SOCKET)? {
        return Err(io::Error::other(format!("another program is listening on {}", path.display())));
    }
    Ok(line)
}

fn receive_listener(line: impl AsFd) -> io::Result<(Vec<u8>, UnixListener)> {
    let (bytes, mut descriptors) = receive(line)?.ok_or(ErrorKind::UnexpectedEof)?;
    Ok((bytes, descriptors.pop().ok_or(ErrorKind::InvalidData)?.into()))
}

/// The path at which a listener was bound.
pub(crate) fn path_of(listener: &impl AsFd) -> io::Result<PathBuf> {
    let address = SockRef::from(listener).local_addr()?;
    Ok(address.as_pathname().ok_or(ErrorKind::InvalidInput)?.to_owned())
}

/// Registers a SOCK_SEQPACKET socket with the runtime. tokio has no type for those, and any other serves to wait.
pub(crate) fn register(socket: Socket) -> io::Result<UnixDatagram> {
    socket.set_nonblocking(true)?;
    UnixDatagram::from_std(socket.into())
}

/// Either end of the connection between a daemon and the process. It needs a tokio runtime.
#[derive(Debug)]
pub(crate) struct ContextLine(UnixDatagram);

impl ContextLine {
    fn new(socket: Socket) -> io::Result<ContextLine> {
        register(socket).map(ContextLine)
    }

    /// Both ends, within one process.
    pub(crate) fn pair() -> io::Result<(ContextLine, ContextLine)> {
        let (one, other) = Socket::pair(Domain::UNIX, Type::SEQPACKET, None)?;
        Ok((ContextLine::new(one)?, ContextLine::new(other)?))
    }

    /// Accepts the daemon that has started this process, and gets the listener.
    pub(crate) fn accept_first(daemons: impl AsFd) -> io::Result<(ContextLine, UnixListener)> {
        let line = accept_own(daemons)?;
        let (_, listener) = receive_listener(&line)?;
        Ok((ContextLine::new(line.into())?, listener))
    }

    /// Accepts a later daemon, and gives it the listener.
    pub(crate) fn accept_next(daemons: impl AsFd, listener: impl AsFd) -> io::Result<ContextLine> {
        let line = accept_own(daemons)?;
        send(&line, &[SERVES_CLIENTS], &[listener.as_fd()])?;
        ContextLine::new(line.into())
    }

    /// `None` once the other side has ended.
    async fn next_message(&self) -> Option<(Vec<u8>, Vec<OwnedFd>)> {
        self.0.async_io(Interest::READABLE, || receive(&self.0)).await.ok()?
    }

    /// The daemon's next setup, or `None` once it has ended.
    pub(crate) async fn next_setup(&self) -> Option<ContextSetup> {
        loop {
            let (bytes, _) = self.next_message().await?;
            if let Ok(setup) = serde_json::from_slice(&bytes) {
                return Some(setup);
            }
        }
    }

    /// Returns a stream for one call once the daemon has taken it. A daemon that hangs or is about to end therefore
    /// gets no byte of the request, which can still go elsewhere.
    pub(crate) async fn offer_call(&self) -> io::Result<UnixStream> {
        let (mut ours, theirs) = UnixStream::pair()?;
        self.0.async_io(Interest::WRITABLE, || send(&self.0, &[0], &[theirs.as_fd()])).await?;
        drop(theirs);

        ours.read_u8().await?;
        Ok(ours)
    }

    /// The stream of the next call, or `None` once the process has ended.
    pub(crate) async fn take_call(&self) -> Option<UnixStream> {
        loop {
            let (_, mut descriptors) = self.next_message().await?;
            // The kernel drops a descriptor above RLIMIT_NOFILE. The process then offers the call again.
            if let Some(descriptor) = descriptors.pop()
                && let Ok(mut stream) = UnixStream::from_std(descriptor.into())
                && stream.write_u8(0).await.is_ok()
            {
                return Some(stream);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_setup_is_frozen_and_may_grow() {
        let frozen = r#"{"dockerd":"/d","routes":[{"method":"GET","path":"/a/*","passes_without_daemon":true}]}"#;
        let later: ContextSetup = serde_json::from_str(&frozen.replace('{', r#"{"later":1,"#)).unwrap();
        assert_eq!(serde_json::to_string(&later).unwrap(), frozen);
    }

    #[test]
    fn a_renamed_socket_is_not_taken_for_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let other = Socket::new(Domain::UNIX, Type::SEQPACKET, None).unwrap();
        other.bind(&SockAddr::unix(dir.path().join("edge.sock")).unwrap()).unwrap();
        other.listen(1).unwrap();
        std::fs::rename(dir.path().join("edge.sock"), dir.path().join(CONTEXT_CONTROL_SOCKET)).unwrap();

        let refusal = ContextProcess::find(dir.path()).unwrap_err().to_string();
        assert!(refusal.starts_with("another program is listening on"), "{refusal}");
    }
}
