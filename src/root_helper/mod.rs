//! The root helper, `vxmesh helper`: does the few things that a daemon with `--user` cannot, and distrusts the daemon.
//!
//! | file | what it does |
//! | --- | --- |
//! | `host::helper::protocol` | the requests, and which names and paths they may have |
//! | this one | the connections, their bounds, and the end of the process |
//! | `requests` | runs a request |
//! | `adopted_files` | the resolv.conf files of other names that a daemon with root has written |
//! | `engine::docker::helper` | dockerd's socket: a fixed list of calls, and the proxy of Docker's context |
//! | `engine::podman::report` | two fixed commands of Podman, which read the labels of containers and pods |
//!
//! A refused request is an error for its caller. A malformed one proves the daemon broken or compromised, and ends both
//! processes.

mod adopted_files;
mod requests;

use std::io::{self, ErrorKind};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getppid};
use serde::de::DeserializeOwned;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;

use self::requests::RootHelper;
use crate::host::config::LogFormat;
use crate::host::helper::channel::{HelperChannel, HelperReply};
use crate::host::helper::protocol::{HelperConnection, MAX_HELPER_REQUEST_LEN};

/// Each has a thread and one request. The daemon has fewer threads that ask.
const MAX_HELPER_CONNECTIONS: usize = 128;

/// Serves the daemon at the other end of `first`, until that connection ends.
pub(crate) fn run(first: UnixStream, log: LogFormat) -> io::Result<()> {
    let first = HelperChannel(first);
    let daemon = getppid();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let _context = runtime.enter();
    // `systemctl kill` and Ctrl-C reach all processes, and the daemon needs its helper for a clean shutdown. Unlike a
    // blocked or ignored signal, a handler is not inherited by the edge process.
    for kind in [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()] {
        drop(signal(kind)?);
    }
    let helper = Arc::new(RootHelper::new(first.receive(MAX_HELPER_REQUEST_LEN)?.0, log));
    let serving = runtime.spawn_blocking(move || {
        let places = Arc::new(Semaphore::new(MAX_HELPER_CONNECTIONS));
        serve(&first, daemon, |kind, _| connect(&helper, kind, &places, daemon));
        helper.remove_dead_sockets();
    });
    // This thread runs Docker's part.
    Ok(runtime.block_on(serving)?)
}

/// Makes a connection, and returns the daemon's end.
fn connect(
    helper: &Arc<RootHelper>,
    kind: HelperConnection,
    places: &Arc<Semaphore>,
    daemon: Pid,
) -> io::Result<HelperReply> {
    let (ours, theirs) = UnixStream::pair()?;
    match kind {
        HelperConnection::DockerApi => helper.docker()?.filter_calls(ours)?,
        HelperConnection::Requests => {
            let place = places.clone().try_acquire_owned().map_err(|_| {
                io::Error::other(format!(
                    "{MAX_HELPER_CONNECTIONS} requests are waiting in the root helper: check for a hung mount"
                ))
            })?;
            let helper = helper.clone();
            thread::Builder::new().name("request".to_owned()).spawn(move || {
                serve(&HelperChannel(ours), daemon, |request, fds| helper.answer(request, fds));
                drop(place);
            })?;
        }
    }
    HelperReply::of_fd(theirs)
}

/// Answers the requests of one connection in turn, until it ends.
fn serve<T: DeserializeOwned>(
    channel: &HelperChannel,
    daemon: Pid,
    answer: impl Fn(T, Vec<std::os::fd::OwnedFd>) -> io::Result<HelperReply>,
) {
    loop {
        match channel.receive(MAX_HELPER_REQUEST_LEN).and_then(|(request, fds)| channel.reply(answer(request, fds))) {
            Ok(()) => {}
            Err(e) if e.kind() == ErrorKind::InvalidData => end_both(daemon),
            Err(_) => return,
        }
    }
}

/// The parser's error quotes the daemon's bytes, so it is not logged.
fn end_both(daemon: Pid) -> ! {
    tracing::error!(
        "killing the daemon because it sent a malformed request to its root helper: the daemon may be compromised"
    );
    // After the daemon's end, another process is the parent.
    if getppid() == daemon {
        let _ = kill(daemon, Signal::SIGKILL);
    }
    std::process::exit(1)
}
