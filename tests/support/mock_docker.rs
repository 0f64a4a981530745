//! The API of a dockerd without containers, which can stop answering as one that has got SIGSTOP.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

#[derive(Debug, Default)]
struct MockState {
    is_stopped: AtomicBool,
    has_ended: AtomicBool,
}

/// Drop it after the daemons that use it: without it, they look for plug-ins' sockets in the machine's /run.
#[derive(Debug)]
pub struct MockDocker {
    state: Arc<MockState>,
    /// The socket's owner by SO_PEERCRED. The daemon makes its plug-in's socket in the /run of this process.
    owner: Child,
    dir: TempDir,
}

impl MockDocker {
    /// Starts answering Docker's API on a socket in a temporary directory. A child with a private /run calls listen(2)
    /// on it, so that the daemon takes that child for dockerd, and leaves the machine's /run alone.
    pub fn new() -> MockDocker {
        let dir = tempfile::Builder::new().prefix("vxmesh-docker-").tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("docker.sock")).unwrap();

        // A client's SO_PEERCRED names the process that has last called listen(2). `cat` keeps that child alive.
        let (fd, mut command) = (listener.as_raw_fd(), Command::new("unshare"));
        command.args(["--mount", "sh", "-c", "mount -t tmpfs run /run && echo ready && exec cat"]);
        let become_owner = move || {
            // SAFETY: the descriptor is open until the child's exec, and listen(2) takes no pointer.
            let failed = unsafe { libc::listen(fd, 128) } < 0;
            if failed { Err(std::io::Error::last_os_error()) } else { Ok(()) }
        };
        // SAFETY: the closure makes one system call, and allocates nothing.
        unsafe { command.pre_exec(become_owner) };

        let mut owner = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let said = BufReader::new(owner.stdout.take().unwrap()).lines().next();
        assert_eq!(said.transpose().unwrap().as_deref(), Some("ready"));

        // This process answers the requests, with a thread for each connection.
        let state = Arc::<MockState>::default();
        let shared = state.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| !shared.has_ended.load(Relaxed)) {
                let state = shared.clone();
                thread::spawn(move || answer(&stream, &state));
            }
        });
        MockDocker { state, owner, dir }
    }

    /// The daemon's option for this Docker.
    pub fn argument(&self) -> String {
        format!("--docker=unix://{}/docker.sock", self.dir.path().display())
    }

    /// While it is stopped, connections are accepted, and get their answers only afterwards.
    pub fn set_stopped(&self, is_stopped: bool) {
        self.state.is_stopped.store(is_stopped, Relaxed);
    }
}

impl Drop for MockDocker {
    fn drop(&mut self) {
        self.set_stopped(false);
        self.state.has_ended.store(true, Relaxed);
        // Wakes the thread that accepts.
        let _ = UnixStream::connect(self.dir.path().join("docker.sock"));
        let _ = self.owner.kill();
        let _ = self.owner.wait();
    }
}

fn answer(mut stream: &UnixStream, state: &MockState) {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.by_ref().take_while(|line| !line.is_empty()));
    let Some(path) = head.first().and_then(|line| line.split([' ', '?']).nth(1)) else { return };
    while state.is_stopped.load(Relaxed) {
        thread::sleep(Duration::from_millis(20));
    }
    let (status, body) = match path.rsplit('/').next() {
        Some("events") => {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n");
            // No event comes until the daemon hangs up.
            return lines.for_each(drop);
        }
        Some("_ping") => (200, "OK"),
        Some("info") => (200, r#"{"Swarm":{"NodeID":"","LocalNodeState":"inactive","ControlAvailable":false}}"#),
        _ if path.ends_with("/containers/json") || path.ends_with("/networks") => (200, "[]"),
        _ => (404, r#"{"message":"not found"}"#),
    };
    // The daemon may have given up.
    let _ = write!(stream, "HTTP/1.1 {status} -\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len());
}
