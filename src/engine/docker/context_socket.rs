//! The socket of the Docker context `vxmesh`. Containers mount it, so it outlives the daemon.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

use super::paths;
use super::state::DockerDriver;
use crate::daemon::problem::{ActiveProblem, codes};
use crate::host::listener_store::{self, ListenerStoreClient};
use crate::host::{mounts, socket_file};

const HOLDER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

const NO_DAEMON_RESPONSE: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\n\
Connection: close\r\n\r\n{\"message\": \"vxmesh does not run on this host: start its daemon\"}\n";

/// The listener, and the process that keeps it open for the next daemon.
pub(super) struct ContextSocket {
    listener: UnixListener,
    /// `None` if the process could not be started.
    holder: Option<ListenerStoreClient>,
}

impl ContextSocket {
    /// Takes over the previous daemon's listener, or else listens with mode 0600.
    pub(super) fn open(data_dir: &Path, path: &Path) -> io::Result<(tokio::net::UnixListener, ContextSocket)> {
        let socket = match ListenerStoreClient::take(data_dir, path) {
            Some((listener, holder)) => ContextSocket { listener, holder: Some(holder) },
            None => {
                path.parent().map_or(Ok(()), fs::create_dir_all)?;
                // dockerd makes an empty directory if it starts a container with `-v` while the socket is missing.
                let _ = fs::remove_dir(path);
                let (listener, file) = socket_file::listen(path, Some(0o600))?;
                file.keep();
                ContextSocket { holder: start_holder(data_dir, &listener), listener }
            }
        };
        socket.listener.set_nonblocking(true)?;
        Ok((tokio::net::UnixListener::from_std(socket.listener.try_clone()?)?, socket))
    }

    /// Replaces a holder that was killed, and follows the group of dockerd's socket.
    pub(super) async fn supervise(mut self, docker: &DockerDriver) -> Infallible {
        let (data_dir, dockerd) = (docker.control.data_dir(), docker.api.socket());
        let path = paths::proxy(docker.control.api_socket(), dockerd);
        loop {
            if let Err(e) = share_group(&path, dockerd) {
                tracing::debug!("only root can open the socket of Docker's context: {e}");
            }
            sleep(HOLDER_CHECK_INTERVAL).await;
            if self.holder.as_mut().is_some_and(ListenerStoreClient::has_ended) {
                self.holder = start_holder(data_dir, &self.listener);
            }
        }
    }
}

/// Gives the socket the group of dockerd's, if that group may use dockerd. Tools that mount the socket often run as
/// another user than root, in that group.
fn share_group(path: &Path, dockerd: &Path) -> io::Result<()> {
    const GROUP_READ_WRITE: u32 = 0o060;
    let (own, theirs) = (fs::symlink_metadata(path)?, fs::metadata(dockerd)?);
    let mode = 0o600 | theirs.mode() & GROUP_READ_WRITE;
    if own.gid() != theirs.gid() {
        lchown(path, None, Some(theirs.gid()))?;
    }
    if own.mode() & 0o777 != mode {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

fn start_holder(data_dir: &Path, listener: &UnixListener) -> Option<ListenerStoreClient> {
    let warn = |e: &io::Error| {
        tracing::warn!("containers that mount the socket of Docker's context will lose it when the daemon ends: {e}");
    };
    ListenerStoreClient::start(data_dir, listener).inspect_err(warn).ok()
}

/// The main function of `vxmesh hold --listener`.
pub(crate) fn hold() -> io::Result<()> {
    listener_store::hold(io::stdin(), NO_DAEMON_RESPONSE)
}

/// A problem for each container whose mount of the socket is dead.
pub(super) fn dead_mounts(docker: &DockerDriver) -> Vec<ActiveProblem> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_socket_follows_the_group_of_dockerds_and_opens_to_no_others() {
        let directory = tempfile::tempdir().unwrap();
        let [own, dockerd] = ["own", "dockerd"].map(|name| directory.path().join(name));
        let _listeners = [&own, &dockerd].map(|path| UnixListener::bind(path).unwrap());
        // Only root may choose any group. For other users, both sockets keep the same one.
        let _ = lchown(&dockerd, None, Some(4242));
        let group = fs::metadata(&dockerd).unwrap().gid();
        for (theirs, expected) in [(0o660, 0o660), (0o600, 0o600), (0o777, 0o660), (0o640, 0o640)] {
            fs::set_permissions(&dockerd, fs::Permissions::from_mode(theirs)).unwrap();
            share_group(&own, &dockerd).unwrap();
            let shared = fs::metadata(&own).unwrap();
            assert_eq!((shared.gid(), shared.mode() & 0o777), (group, expected), "beside mode {theirs:o}");
        }
    }
}
