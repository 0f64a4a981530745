//! The unix listeners for Docker: one for the standalone driver, one for the relay of the managed plug-in that Swarm
//! requires, and one for the context `vxmesh`.

use std::collections::BTreeSet;
use std::fs;
use std::future::pending;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use tokio::net::UnixListener;
use tokio::time::sleep;
use vxmesh_controlplane::compact::CollectBTree;

use super::plugin;
use super::replies::{DriverScope, MAX_PLUGIN_CALL_SIZE};
use crate::daemon::Control;
use crate::daemon::monitor::problem::{ActiveProblem, ProblemSource, codes};
use crate::engine::docker::context::context_socket::{self, ContextSocket, ProxyQuestion};
use crate::engine::docker::paths;
use crate::engine::docker::proxy::DaemonLookups;
use crate::engine::docker::state::{DockerDriver, DockerDriverState, DockerSocketRole, UndoneChmod};
use crate::host::helper::channel::HelperChannel;
use crate::host::helper::{self, DockerRequest, HelperClient, HelperRequest};
use crate::host::http::unix;
use crate::host::os::socket_file::{self, SocketFile};

const PLUGIN_BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A container can run `chmod` before dockerd has told the daemon of its mounts.
const MOUNTER_DISCOVERY_TIME: Duration = Duration::from_secs(8);

/// A listener, with what decides how long its file stays.
enum DockerListener {
    Plugin(UnixListener, DriverScope, SocketFile),
    Proxy(ContextSocket),
    /// The root helper has the listener, and runs the proxy.
    ProxyInHelper,
}

/// Serves all sockets until the runtime shuts down. The daemon can run without them: `status` reports a missing socket,
/// and a task retries the bind.
pub(crate) fn serve(docker: &Arc<DockerDriver>) {
    for caller in [
        DockerSocketRole::Dockerd(DriverScope::Swarm),
        DockerSocketRole::Dockerd(DriverScope::Host),
        DockerSocketRole::Clients,
    ] {
        // The first attempt is made here: dockerd may start as soon as the daemon is ready.
        let listener = caller.listen(docker);
        tokio::spawn(caller.serve(docker.clone(), listener));
    }
    docker.control.report_problems(ProblemSource::Docker, problems(docker));
}

impl DockerSocketRole {
    fn path(self, docker: &DockerDriver) -> PathBuf {
        match self {
            DockerSocketRole::Dockerd(scope) => {
                paths::plugin(scope == DriverScope::Swarm, docker.control.data_dir(), docker.api.socket())
            }
            DockerSocketRole::Clients => paths::proxy(docker.control.api_socket(), docker.api.socket()),
        }
    }

    /// Binds the socket, or records the problem.
    fn listen(self, docker: &DockerDriver) -> Option<DockerListener> {
        let path = self.path(docker);
        let listener = self.open_listener(docker, &path);
        match &listener {
            Ok(_) => docker.known().socket_problems.remove(&self),
            Err(why) => {
                let problem = self.bind_problem(&path, why);
                docker.known().socket_problems.insert(self, problem)
            }
        };
        listener.ok()
    }

    /// A confined daemon has its root helper bind the socket.
    fn open_listener(self, docker: &DockerDriver, path: &Path) -> io::Result<DockerListener> {
        match (self, helper::client()) {
            (DockerSocketRole::Dockerd(scope), None) => {
                let (listener, file) = listen(path)?;
                Ok(DockerListener::Plugin(listener, scope, file))
            }
            (DockerSocketRole::Dockerd(scope), Some(helper)) => {
                let request = DockerRequest::ListenPlugin { is_managed: scope == DriverScope::Swarm };
                let descriptor = helper.open(&HelperRequest::Docker(request))?;
                let listener = UnixListener::from_std(descriptor.into())?;
                Ok(DockerListener::Plugin(listener, scope, SocketFile::adopt(path)))
            }
            (DockerSocketRole::Clients, None) => {
                let lookups = lookups(docker.control.clone());
                let socket = ContextSocket::open(docker.control.data_dir(), path, docker.api.socket(), lookups)?;
                Ok(DockerListener::Proxy(socket))
            }
            (DockerSocketRole::Clients, Some(helper)) => start_proxy_in(helper, Arc::downgrade(&docker.control)),
        }
    }

    fn bind_problem(self, path: &Path, why: &io::Error) -> ActiveProblem {
        let remedy = match why.kind() {
            io::ErrorKind::AddrInUse => "stop that process",
            io::ErrorKind::AlreadyExists => "move the file out of the way",
            _ => "give the daemon write access to that directory",
        };
        match self {
            DockerSocketRole::Dockerd(_) => codes::plugin_socket_missing(path.display(), why, remedy),
            DockerSocketRole::Clients => codes::context_socket_missing(path.display(), why, remedy),
        }
    }

    /// Retries the bind until there is a listener, then serves it for good.
    async fn serve(self, docker: Arc<DockerDriver>, mut listener: Option<DockerListener>) {
        let listener = loop {
            if let Some(listener) = listener {
                break listener;
            }
            sleep(PLUGIN_BIND_RETRY_INTERVAL).await;
            listener = self.listen(&docker);
        };

        match listener {
            DockerListener::Plugin(listener, scope, _file) => {
                unix::serve(listener, plugin::router(docker, scope), MAX_PLUGIN_CALL_SIZE, pending()).await;
            }
            DockerListener::Proxy(mut socket) => {
                match context_socket::supervise(&docker, || socket.keep_process(docker.control.data_dir())).await {}
            }
            DockerListener::ProxyInHelper => {
                let request = HelperRequest::Docker(DockerRequest::SuperviseContext);
                let keep_process = || helper::client().map_or(Ok(()), |helper| helper.ask(&request));
                match context_socket::supervise(&docker, keep_process).await {}
            }
        }
    }
}

fn lookups(control: Arc<Control>) -> DaemonLookups {
    let for_ports = control.clone();
    DaemonLookups {
        find_ports: Box::new(move |ids| for_ports.ports_of_containers(ids)),
        check_network: Box::new(move |network| control.read_node(|node, _| network.refusal(node))),
    }
}

/// Has the root helper run the proxy, and answers the proxy's questions.
fn start_proxy_in(helper: &HelperClient, control: Weak<Control>) -> io::Result<DockerListener> {
    let proxy = HelperChannel(helper.open(&HelperRequest::Docker(DockerRequest::ServeContext))?.into());
    thread::Builder::new().name("docker-ports".to_owned()).spawn(move || -> io::Result<()> {
        loop {
            let (question, _) = proxy.receive(usize::MAX)?;
            let Some(daemon) = control.upgrade().map(lookups) else { return Ok(()) };
            match question {
                ProxyQuestion::FindPorts(ids) => proxy.send(&(daemon.find_ports)(&ids), &[])?,
                ProxyQuestion::CheckNetwork(network) => proxy.send(&(daemon.check_network)(&network), &[])?,
            }
        }
    })?;
    Ok(DockerListener::ProxyInHelper)
}

/// Problems with the sockets. Call this periodically: dockerd may create its own socket later, and
/// [`share`] copies its permissions.
pub(crate) fn problems(docker: &DockerDriver) -> Vec<ActiveProblem> {
    let mut problems: Vec<ActiveProblem> = docker.known().socket_problems.values().cloned().collect();
    let path = DockerSocketRole::Clients.path(docker);
    let dockerd = docker.api.socket();
    let is_ours = !docker.known().socket_problems.contains_key(&DockerSocketRole::Clients);
    if !is_ours {
        return problems;
    }

    match share(&path, dockerd) {
        Ok(None) => {}
        Ok(Some(group)) => {
            docker.known().undone_chmod = Some(UndoneChmod { group, at: Instant::now(), suspects: BTreeSet::new() });
        }
        Err(why) => problems.push(codes::context_for_root_only(path.display(), dockerd.display(), why)),
    }
    problems.extend(chmod_problem(&mut docker.known(), &path));
    problems
}

/// Reports an undone `chmod` until one of the containers that may have run it stops. To wait for all of them would
/// keep the problem for as long as Traefik runs, after the culprit was fixed.
fn chmod_problem(known: &mut DockerDriverState, path: &Path) -> Option<ActiveProblem> {
    let mounters = known.socket_mounters.keys().copied().into_set();
    let chmod = known.undone_chmod.as_mut()?;
    if chmod.at.elapsed() < MOUNTER_DISCOVERY_TIME {
        chmod.suspects.extend(mounters);
    } else if chmod.suspects.is_empty() || !chmod.suspects.is_subset(&mounters) {
        known.undone_chmod = None;
        return None;
    }
    Some(codes::context_chmod_undone(path.display(), chmod.group))
}

/// Copies the owner, group and mode of dockerd's socket to the socket at `path`, if both exist. The socket is as
/// powerful as root, so other users get no access. If somebody had given them some, returns the group to use instead.
pub(crate) fn share(path: &Path, dockerd: &Path) -> io::Result<Option<u32>> {
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::Docker(DockerRequest::ShareContext));
    }
    let (own, model) = match (fs::metadata(path), fs::metadata(dockerd)) {
        (Err(e), _) | (_, Err(e)) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        (own, model) => (own?, model?),
    };

    let mode = model.mode() & 0o770;
    if own.mode() & 0o777 != mode {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    if (own.uid(), own.gid()) != (model.uid(), model.gid()) {
        chown(path, Some(model.uid()), Some(model.gid()))?;
    }
    let was_open_to_all = own.mode() & 0o002 != 0;
    Ok(was_open_to_all.then_some(model.gid()))
}

/// Listens with mode 0600. The file is removed when the daemon exits: dockerd probes all plug-in sockets, for example
/// to list volumes, and waits 15 seconds at each stale one.
pub(crate) fn listen(path: &Path) -> io::Result<(UnixListener, SocketFile)> {
    let (listener, file) = bind(path)?;
    Ok((UnixListener::from_std(listener)?, file))
}

/// As [`listen`], outside of the runtime.
pub(crate) fn bind(path: &Path) -> io::Result<(std::os::unix::net::UnixListener, SocketFile)> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    let (listener, file) = socket_file::listen(path, Some(0o600))?;
    listener.set_nonblocking(true)?;
    Ok((listener, file))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::lchown;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn the_socket_follows_the_group_of_dockerds_and_opens_to_no_others() {
        let directory = tempfile::tempdir().unwrap();
        let [own, dockerd] = ["own", "dockerd"].map(|name| directory.path().join(name));
        let _listeners = [&own, &dockerd].map(|path| UnixListener::bind(path).unwrap());
        // Only root may choose any group. For other users, both sockets keep the same one.
        let _ = lchown(&dockerd, None, Some(4242));
        let group = fs::metadata(&dockerd).unwrap().gid();
        for (theirs, expected) in [(0o660, 0o660), (0o600, 0o600), (0o777, 0o770), (0o640, 0o640)] {
            fs::set_permissions(&dockerd, fs::Permissions::from_mode(theirs)).unwrap();
            share(&own, &dockerd).unwrap();
            let shared = fs::metadata(&own).unwrap();
            assert_eq!((shared.gid(), shared.mode() & 0o777), (group, expected), "beside mode {theirs:o}");
        }
    }

    #[test]
    fn an_undone_chmod_is_a_problem_until_a_container_with_the_socket_stops() {
        let directory = tempfile::tempdir().unwrap();
        let [own, dockerd] = ["own", "dockerd"].map(|name| directory.path().join(name));
        let _listeners = [&own, &dockerd].map(|path| UnixListener::bind(path).unwrap());
        fs::set_permissions(&own, fs::Permissions::from_mode(0o666)).unwrap();
        let group = share(&own, &dockerd).unwrap().unwrap();
        assert_eq!(share(&own, &dockerd).unwrap(), None);

        let at = Instant::now().checked_sub(MOUNTER_DISCOVERY_TIME).unwrap();
        let mut known = DockerDriverState {
            socket_mounters: [(1, "traefik".to_owned()), (2, "ci".to_owned())].into(),
            undone_chmod: Some(UndoneChmod { group, at, suspects: [1, 2].into() }),
            ..Default::default()
        };
        assert_eq!(chmod_problem(&mut known, &own), Some(codes::context_chmod_undone(own.display(), group)));

        known.socket_mounters.remove(&2);
        assert_eq!(chmod_problem(&mut known, &own), None);
    }
}
