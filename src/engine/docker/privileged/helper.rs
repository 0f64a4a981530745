//! Docker's part of the root helper. dockerd's socket is as good as root, so all that has it runs here: the filter for
//! the daemon's own calls, and the proxy of Docker's context, which creates containers.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::poll::{PollFd, PollFlags, poll};
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::call_filter;
use crate::engine::docker::api::DockerApi;
use crate::engine::docker::context::context_socket::{ContextSocket, ProxyQuestion};
use crate::engine::docker::driver::sockets;
use crate::engine::docker::paths;
use crate::engine::docker::proxy::DaemonLookups;
use crate::host::helper::DockerRequest;
use crate::host::helper::channel::{HelperChannel, HelperReply};
use crate::host::helper::protocol::{HelperSetup, refusal};

/// The daemon's calls that may wait for dockerd at once. They take no thread, so other requests never wait for them.
const MAX_FILTERED_DOCKER_CALLS: usize = 256;
/// The size limit of the daemon's list of containers' ports, in bytes.
const MAX_CONTAINER_PORTS_LEN: usize = 16 << 20;
/// How long the proxy waits for that list, in milliseconds.
const CONTAINER_PORTS_TIMEOUT_MS: u16 = 8000;

pub(crate) struct DockerHelper {
    api: DockerApi,
    data_dir: PathBuf,
    api_socket: PathBuf,
    runtime: Handle,
    calls: Arc<Semaphore>,
    context: Mutex<Option<ContextSocket>>,
}

impl DockerHelper {
    /// Call this inside the tokio runtime.
    pub(crate) fn new(dockerd: &Path, setup: &HelperSetup) -> DockerHelper {
        DockerHelper {
            api: DockerApi::new(dockerd),
            data_dir: setup.data_dir.clone(),
            api_socket: setup.api_socket.clone(),
            runtime: Handle::current(),
            calls: Arc::new(Semaphore::new(MAX_FILTERED_DOCKER_CALLS)),
            context: Mutex::default(),
        }
    }

    /// Serves a connection on which the daemon calls Docker's API.
    pub(crate) fn filter_calls(&self, daemon: UnixStream) -> io::Result<()> {
        let Ok(place) = self.calls.clone().try_acquire_owned() else {
            return Err(io::Error::other(format!(
                "{MAX_FILTERED_DOCKER_CALLS} Docker API requests are already waiting"
            )));
        };

        let _context = self.runtime.enter();
        daemon.set_nonblocking(true)?;
        let serving = call_filter::serve(tokio::net::UnixStream::from_std(daemon)?, self.api.clone());
        tokio::spawn(async move { (serving.await, place) });
        Ok(())
    }

    pub(crate) fn answer(&self, request: DockerRequest) -> io::Result<HelperReply> {
        let _context = self.runtime.enter();
        let dockerd = self.api.socket();
        match request {
            DockerRequest::RootOfDockerd => HelperReply::of(paths::root_of_dockerd(dockerd)),
            DockerRequest::ListenPlugin { is_managed } => {
                let (listener, file) = sockets::bind(&paths::plugin(is_managed, &self.data_dir, dockerd))?;
                file.keep();
                HelperReply::of_fd(listener)
            }
            DockerRequest::ServeContext => self.serve_context(&mut self.lock_context(), &self.context_path()),
            DockerRequest::SuperviseContext => HelperReply::of(
                self.lock_context().as_mut().map_or(Ok(()), |socket| socket.keep_process(&self.data_dir))?,
            ),
            DockerRequest::ShareContext => HelperReply::of(sockets::share(&self.context_path(), dockerd)?),
        }
    }

    fn lock_context(&self) -> MutexGuard<'_, Option<ContextSocket>> {
        self.context.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn context_path(&self) -> PathBuf {
        paths::proxy(&self.api_socket, self.api.socket())
    }

    fn serve_context(&self, context: &mut Option<ContextSocket>, path: &Path) -> io::Result<HelperReply> {
        if context.is_some() {
            return Err(refusal("can only serve the Docker context once"));
        }

        let (ours, theirs) = UnixStream::pair()?;
        let line = Arc::new(Mutex::new(DaemonLine { daemon: HelperChannel(ours), is_answer_due: false }));
        let for_ports = line.clone();
        let lookups = DaemonLookups {
            find_ports: Box::new(move |ids| ask_or_default(&for_ports, &ProxyQuestion::FindPorts(ids.clone()))),
            check_network: Box::new(move |new| ask_or_default(&line, &ProxyQuestion::CheckNetwork(new.clone()))),
        };
        *context = Some(ContextSocket::open(&self.data_dir, path, self.api.socket(), lookups)?);
        HelperReply::of_fd(theirs)
    }

    pub(crate) fn plugin_sockets(&self) -> [PathBuf; 2] {
        [false, true].map(|is_managed| paths::plugin(is_managed, &self.data_dir, self.api.socket()))
    }
}

/// A network that passes unchecked for lack of an answer is still compared once dockerd has created it.
fn ask_or_default<T: DeserializeOwned + Default>(line: &Mutex<DaemonLine>, question: &ProxyQuestion) -> T {
    line.lock().unwrap_or_else(PoisonError::into_inner).ask(question).unwrap_or_default()
}

/// The connection on which the proxy asks the daemon.
struct DaemonLine {
    daemon: HelperChannel,
    /// Whether the last question is still unanswered.
    is_answer_due: bool,
}

impl DaemonLine {
    /// Blocks the runtime while the daemon waits for its state's lock, as it does without a helper. Fails if the daemon
    /// hangs, so that `docker ps` goes on without the ports.
    fn ask<T: DeserializeOwned>(&mut self, question: &ProxyQuestion) -> io::Result<T> {
        // A late answer belongs to another question.
        if self.is_answer_due {
            self.receive_within::<IgnoredAny>(0)?;
        }

        self.daemon.send(question, &[])?;
        self.is_answer_due = true;
        self.receive_within(CONTAINER_PORTS_TIMEOUT_MS)
    }

    fn receive_within<T: DeserializeOwned>(&mut self, milliseconds: u16) -> io::Result<T> {
        if poll(&mut [PollFd::new(self.daemon.0.as_fd(), PollFlags::POLLIN)], milliseconds)? == 0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.is_answer_due = false;
        Ok(self.daemon.receive(MAX_CONTAINER_PORTS_LEN)?.0)
    }
}
