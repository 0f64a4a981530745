//! The life of the context process: it serves one daemon after the other, and Docker's clients also between them.
//!
//! It stays for as long as both clients and the next daemon can find it, which they do by the files of its two
//! listeners. Once one of those is gone, it closes the listeners, and ends with its last client. That is also how a
//! daemon replaces it.

use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use socket2::Socket;
use tokio::io::Interest;
use tokio::net::{UnixDatagram, UnixListener};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::router::{CONTEXT_RETRY_INTERVAL, DaemonPresence, Routing, accept_clients};
use crate::host::os::descriptors;
use crate::host::os::socket_file::SocketFile;
use crate::host::privsep::confinement;
use crate::host::process::context_process::{ContextLine, ContextSetup, path_of, register};

/// How often the process looks for its listeners' files while it has no daemon.
const SOCKET_FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The main function of `vxmesh hold --listener`. The standard input is the socket to which daemons connect.
pub(crate) fn run() -> io::Result<()> {
    // The daemon executes /proc/self/exe, so the process would be named "exe".
    rustix::thread::set_name(c"vxmesh-context")?;
    descriptors::raise();

    // The standard input must not keep the socket open after the process has closed it.
    let daemons = Socket::from(io::stdin().as_fd().try_clone_to_owned()?);
    nix::unistd::dup2_stdin(io::stdout())?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    confinement::confine_context_process()?;
    runtime.block_on(serve(daemons))
}

/// The main loop of the context process: serves Docker's clients with one daemon after another, and in the gaps between
/// them. Once a listener's file is gone, it stops listening, and returns when the last client has gone.
///
/// Each vxmesh daemon connects at `daemons`. Over that connection, a `ContextLine`, it sends its setup: dockerd's
/// socket, and the API routes that vxmesh changes. The clients' tasks watch `routing` for the setup and the daemon.
async fn serve(daemons: Socket) -> io::Result<()> {
    let (first, clients) = ContextLine::accept_first(&daemons)?;
    let listeners = ContextListeners::new(daemons, clients)?;
    let Some(setup) = first.next_setup().await else { return Ok(()) };
    let routing = Routing { setup: Arc::new(setup), daemon: DaemonPresence::AwaySince(Instant::now()) };
    let routing = watch::Sender::new(routing);
    let announce = |daemon| routing.send_modify(|routing| routing.daemon = daemon);

    listeners.serve_with_daemon(first, &routing).await;
    loop {
        announce(DaemonPresence::AwaySince(Instant::now()));
        let next = tokio::select! {
            // First, so that a process that has been replaced takes no client from its successor.
            biased;
            next = listeners.next_daemon() => next,
            never = accept_clients(&listeners.clients, &routing) => match never {},
        };
        let Some(line) = next else { break };

        // Accept no client until the setup has come: the new daemon may give the listener to a successor instead.
        announce(DaemonPresence::HandingOver(listeners.context_path.clone()));
        if let Some(setup) = line.next_setup().await {
            apply(setup, &routing);
            listeners.serve_with_daemon(line, &routing).await;
        }
    }

    let context_path = listeners.context_path.clone();
    listeners.close();
    announce(DaemonPresence::Dismissed(context_path));
    // Each client's task has a receiver, so this waits for the last client.
    routing.closed().await;
    Ok(())
}

fn apply(setup: ContextSetup, routing: &watch::Sender<Routing>) {
    routing.send_modify(|routing| routing.setup = Arc::new(setup));
}

struct ContextListeners {
    daemons: UnixDatagram,
    clients: UnixListener,
    /// Where `clients` listens.
    context_path: PathBuf,
    files: [SocketFile; 2],
}

impl ContextListeners {
    fn new(daemons: Socket, clients: std::os::unix::net::UnixListener) -> io::Result<ContextListeners> {
        clients.set_nonblocking(true)?;

        let context_path = path_of(&clients)?;
        let files = [SocketFile::adopt(&context_path), SocketFile::adopt(&path_of(&daemons)?)];
        let clients = UnixListener::from_std(clients)?;
        Ok(ContextListeners { daemons: register(daemons)?, clients, context_path, files })
    }

    /// Accepts clients until this daemon ends.
    async fn serve_with_daemon(&self, line: ContextLine, routing: &watch::Sender<Routing>) {
        let line = Arc::new(line);
        routing.send_modify(|routing| routing.daemon = DaemonPresence::Connected(line.clone()));

        let following = async {
            while let Some(setup) = line.next_setup().await {
                apply(setup, routing);
            }
        };
        tokio::select! {
            () = following => {}
            never = accept_clients(&self.clients, routing) => match never {},
        }
    }

    /// Waits for a daemon, and gives it the clients' listener. `None` once a listener's file is gone.
    async fn next_daemon(&self) -> Option<ContextLine> {
        loop {
            let _ = timeout(SOCKET_FILE_CHECK_INTERVAL, self.daemons.readable()).await;
            // After the wait, so that no daemon gets a listener that has no file.
            if !self.files.iter().all(SocketFile::is_in_place) {
                return None;
            }

            match self.daemons.try_io(Interest::READABLE, || ContextLine::accept_next(&self.daemons, &self.clients)) {
                Ok(line) => return Some(line),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                // Another user has connected, the daemon has given up, or no descriptor is free.
                Err(_) => sleep(CONTEXT_RETRY_INTERVAL).await,
            }
        }
    }

    /// The files stay, since a successor may have the same listener. A daemon replaces those that are stale.
    fn close(self) {
        drop(self.clients);
        // Last, so that a daemon that waits here finds the context's path free.
        drop(self.daemons);
        for file in self.files {
            file.keep();
        }
    }
}
