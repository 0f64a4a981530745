//! The confined daemon's client of its root helper, the module `root_helper`.
//!
//! A function that needs root begins with `if let Some(helper) = helper::client()`. There is no client in an unconfined
//! daemon or in the helper, so both run the rest of that function.
//!
//! Each request has a connection to itself, and each connection a thread in the helper. A request that waits for a
//! hanging file system therefore delays no other.

pub(crate) mod channel;
pub(crate) mod filter_rules;
pub(crate) mod protocol;

use std::fs::File;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError};

use serde::de::DeserializeOwned;
use vxmesh_datapath::workers::delegates::{self, TapDelegates};

use self::channel::{HelperChannel, HelperReply};
pub(crate) use self::protocol::{DockerRequest, HelperRequest, NamespaceRequest};
use self::protocol::{HelperConnection, HelperSetup, MAX_HELPER_REQUEST_LEN};

/// A new connection costs the helper a new thread.
const MAX_IDLE_HELPER_CONNECTIONS: usize = 4;

static CLIENT: OnceLock<HelperClient> = OnceLock::new();

#[derive(Debug)]
pub(crate) struct HelperClient {
    /// The helper ends when this connection does.
    first: Mutex<HelperChannel>,
    idle: Mutex<Vec<HelperChannel>>,
}

/// `None` unless this process is a confined daemon.
pub(crate) fn client() -> Option<&'static HelperClient> {
    CLIENT.get()
}

/// Starts the root helper: a child process that keeps this process's privileges, and does what needs root once the
/// daemon has dropped its own. Also sets up `CLIENT`, through which the daemon sends it requests.
pub(crate) fn start(setup: &HelperSetup, log_format: &str) -> io::Result<Child> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("vxmesh").args(["helper", "--log-format", log_format]);
    let child = command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).spawn()?;

    // The first connection is the helper's stdin. It carries the setup, and the helper ends when it closes.
    let first = HelperChannel(ours);
    first.send(setup, &[])?;
    let helper = CLIENT.get_or_init(|| HelperClient { first: first.into(), idle: Mutex::default() });

    // Connecting now reveals at once if the helper could not start, and keeps the number of an idle daemon's
    // descriptors constant.
    helper.fill_connection_pool()?;
    delegate_tap_operations_to(helper);
    Ok(child)
}

/// Makes the data plane ask the helper for what needs root: opening TAPs, and loading the BPF filter for their queues.
fn delegate_tap_operations_to(helper: &'static HelperClient) {
    delegates::install(TapDelegates {
        open_tun: Box::new(|| helper.open_in_namespace(NamespaceRequest::OpenTun)),
        open_plain: Box::new(|name| helper.open_in_namespace(NamespaceRequest::OpenPlainTap(name.to_owned()))),
        load_queue_filter: Box::new(|| helper.call(&HelperRequest::LoadQueueFilter, &[])?.into_fds()),
    });
}

/// Opens the configuration or the token's file.
pub(crate) fn open_settings(path: &Path) -> io::Result<File> {
    match client() {
        Some(helper) => helper.open(&HelperRequest::OpenSettings(path.to_owned())).map(File::from),
        None => File::open(path),
    }
}

impl HelperClient {
    /// Opens as many connections for requests as are kept idle.
    fn fill_connection_pool(&self) -> io::Result<()> {
        let mut channels = Vec::new();
        for _ in 0..MAX_IDLE_HELPER_CONNECTIONS {
            channels.push(HelperChannel(self.connect(HelperConnection::Requests)?));
        }
        *self.idle.lock().unwrap_or_else(PoisonError::into_inner) = channels;
        Ok(())
    }

    /// For a request whose reply is a value.
    pub(crate) fn ask<T: DeserializeOwned>(&self, request: &HelperRequest) -> io::Result<T> {
        Ok(serde_json::from_value(self.call(request, &[])?.value)?)
    }

    /// For a request whose reply is a descriptor.
    pub(crate) fn open(&self, request: &HelperRequest) -> io::Result<OwnedFd> {
        self.call(request, &[])?.into_fds().map(|[fd]| fd)
    }

    /// Runs a request in the calling thread's network namespace.
    pub(crate) fn in_namespace(&self, request: NamespaceRequest, fds: &[BorrowedFd<'_>]) -> io::Result<HelperReply> {
        let namespace = File::open("/proc/thread-self/ns/net")?;
        self.call(&HelperRequest::InNamespace(request), &[&[namespace.as_fd()], fds].concat())
    }

    fn open_in_namespace(&self, request: NamespaceRequest) -> io::Result<File> {
        let [fd] = self.in_namespace(request, &[])?.into_fds()?;
        Ok(File::from(fd))
    }

    pub(crate) fn call(&self, request: &HelperRequest, fds: &[BorrowedFd<'_>]) -> io::Result<HelperReply> {
        let request = protocol::encode(request)?;
        // The helper would take it for an attack, and an API client can name a path of any length.
        if request.len() > MAX_HELPER_REQUEST_LEN {
            return Err(io::Error::other("the request is too long for the root helper"));
        }

        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let channel = idle.map_or_else(|| self.connect(HelperConnection::Requests).map(HelperChannel), Ok)?;
        let reply = channel.call(&request, fds).map_err(unreachable)?;

        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < MAX_IDLE_HELPER_CONNECTIONS {
            idle.push(channel);
        }
        reply
    }

    /// The helper makes the socket pair: one that this thread made could keep a container's namespace alive. The thread
    /// that answers waits for nothing else.
    pub(crate) fn connect(&self, kind: HelperConnection) -> io::Result<UnixStream> {
        let first = self.first.lock().unwrap_or_else(PoisonError::into_inner);
        first.call(&protocol::encode(&kind)?, &[]).map_err(unreachable)??.into_fds().map(|[fd]| fd.into())
    }

    /// Makes the helper end.
    pub(crate) fn hang_up(&self) {
        // Fails only if the helper has ended already.
        let _ = self.first.lock().unwrap_or_else(PoisonError::into_inner).0.shutdown(Shutdown::Both);
    }
}

/// Drops the error's number, so that no caller takes it for the answer to its request.
fn unreachable(e: io::Error) -> io::Error {
    io::Error::other(format!("the root helper does not answer: {e}"))
}
