//! The daemon's side of the Docker context `vxmesh`: binds the socket, and keeps a context process serving it.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs;
use std::io;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::monitor::supervisor::Job;
use crate::engine::docker::networks::network_settings::NetworkSettings;
use crate::engine::docker::paths;
use crate::engine::docker::proxy::{self, DaemonLookups, DockerProxy};
use crate::engine::docker::state::DockerDriver;
use crate::host::os::socket_file;
use crate::host::process::context_process::{ContextProcess, path_of};
use crate::host::process::mounts;

const CONTEXT_JOB: Job = Job::new("docker-context", "commands in the vxmesh Docker context may hang or be interrupted");

/// What the proxy in the root helper asks the daemon: one variant for each of [`DaemonLookups`].
#[derive(Serialize, Deserialize)]
pub(crate) enum ProxyQuestion {
    FindPorts(BTreeSet<String>),
    CheckNetwork(NetworkSettings),
}

/// The listener, the process that serves it, and the proxy that gets the changed calls. Call the methods inside the
/// tokio runtime.
pub(crate) struct ContextSocket {
    /// Nothing is accepted here. It is for the successor of a killed process.
    listener: UnixListener,
    /// `None` if the process could not be started.
    process: Option<ContextProcess>,
    proxy: Arc<DockerProxy>,
}

impl ContextSocket {
    /// Takes over the previous daemon's listener, or else listens at `path` with mode 0600. The previous daemon's
    /// process stays if it runs this binary.
    pub(crate) fn open(
        data_dir: &Path,
        path: &Path,
        dockerd: &Path,
        lookups: DaemonLookups,
    ) -> io::Result<ContextSocket> {
        let (listener, earlier) = match ContextProcess::find(data_dir) {
            Ok((listener, process)) if path_of(&listener)? == path => (listener, process.unless_outdated()?),
            // If a process that does not answer has the socket, this fails.
            _ => (listen(path)?, None),
        };

        let proxy = Arc::new(DockerProxy::new(dockerd, Some(path), lookups));
        let mut socket = ContextSocket { listener, process: None, proxy };
        // After an error, the job's next call of `keep_process` tries again, and reports it.
        let _ = match earlier {
            Some(process) if process.runs_own_binary() => socket.adopt(process),
            Some(process) => socket.replace(process, data_dir),
            None => socket.keep_process(data_dir),
        };
        Ok(socket)
    }

    /// Replaces a process that was killed, or could not be started. One that hangs is only reported: its streams are
    /// still whole, and `docker exec` would take their end for success.
    pub(crate) fn keep_process(&mut self, data_dir: &Path) -> io::Result<()> {
        if let Some(process) = &mut self.process
            && process.is_running()?
        {
            return Ok(());
        }

        let ended = self.process.take();
        self.adopt(ContextProcess::start(data_dir, &self.listener)?)?;
        match ended {
            // Otherwise, nobody would notice a process that ends after each start.
            Some(_) => Err(io::Error::other("`vxmesh hold --listener` exited and was restarted")),
            None => Ok(()),
        }
    }

    /// Starts a successor for a process of another binary, which would otherwise keep its faults until a reboot.
    fn replace(&mut self, old: ContextProcess, data_dir: &Path) -> io::Result<()> {
        if let Err(e) = self.keep_process(data_dir) {
            tracing::warn!("cannot replace `vxmesh hold --listener`, which runs another binary: {e}");
            return self.adopt(old);
        }
        tokio::spawn(old.retire());
        Ok(())
    }

    fn adopt(&mut self, process: ContextProcess) -> io::Result<()> {
        let line = process.set_up(&proxy::context_setup(&self.proxy))?;
        tokio::spawn(proxy::serve_calls(self.proxy.clone(), line));
        self.process = Some(process);
        Ok(())
    }
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    // dockerd makes an empty directory if it starts a container with `-v` while the socket is missing.
    let _ = fs::remove_dir(path);
    let (listener, file) = socket_file::listen(path, Some(0o600))?;
    file.keep();
    Ok(listener)
}

/// Calls [`ContextSocket::keep_process`] periodically, here or in the root helper.
pub(crate) async fn supervise(docker: &DockerDriver, mut keep_process: impl FnMut() -> io::Result<()>) -> Infallible {
    let mut job = docker.control.supervisor.runner(CONTEXT_JOB);
    loop {
        job.pause().await;
        job.run(async { keep_process() }).await;
    }
}

/// A problem for each container whose mount of the socket is dead.
pub(crate) fn dead_mounts(docker: &DockerDriver) -> Vec<ActiveProblem> {
    let path = paths::proxy(docker.control.api_socket(), docker.api.socket());
    let containers = docker.known().socket_mounters.clone();
    let mut problems = Vec::new();
    for (pid, name) in containers {
        match mounts::has_deleted(pid, &path) {
            Ok(true) => problems.push(codes::context_mount_dead(name)),
            Ok(false) => {}
            Err(_) => drop(docker.known().socket_mounters.remove(&pid)),
        }
    }
    problems
}
