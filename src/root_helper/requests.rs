//! Runs the daemon's requests, with the checks that need a look at the system.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use rustix::fs::{Mode, OFlags};
use socket2::Socket;
use vxmesh_controlplane::node::{NamespaceId, Sandbox};
use vxmesh_datapath::workers::{self, tap};

use super::adopted_files::AdoptedFiles;
use crate::engine::docker::privileged::helper::DockerHelper;
use crate::engine::podman;
use crate::host::config::LogFormat;
use crate::host::dns::{GatewayResolvConfs, container_files, etc_netns, nofollow, sk_lookup};
use crate::host::helper::channel::HelperReply;
use crate::host::helper::protocol::{HelperError, HelperSetup, is_in_etc_netns, refusal};
use crate::host::helper::{HelperRequest, NamespaceRequest};
use crate::host::kernel::bridging;
use crate::host::net::{address_filter, docker_user, iptables};
use crate::host::os::socket_file;
use crate::host::privsep::system_files;
use crate::host::process::edge_process::{self, EDGE_SOCKET};
use crate::host::process::fd_store::{FD_STORE_SOCKET, HolderProcess};
use crate::host::process::{bindings, context_process};
use crate::host::sandbox::netns::{self, Namespace};
use crate::host::sandbox::{container_id, interface, netns_paths};
use crate::host::storage::{disk_reserve, flow_log_file};

/// One runs, one takes over, and the others are about to be killed.
const MAX_EDGE_PROCESSES: usize = 4;

pub(super) struct RootHelper {
    setup: HelperSetup,
    log: LogFormat,
    docker: Option<DockerHelper>,
    /// Held from counting the edge processes until the next one runs.
    starting_edge: Mutex<()>,
    /// One request at a time, so that its size bounds the number of files.
    gateway_files: Mutex<GatewayResolvConfs>,
    adopted_files: AdoptedFiles,
    /// A compromised daemon gets only one `vxmesh hold` at a time.
    holder: HolderProcess,
}

impl RootHelper {
    /// Call this inside the tokio runtime.
    pub(super) fn new(setup: HelperSetup, log: LogFormat) -> RootHelper {
        let docker = setup.dockerd.as_deref().map(|dockerd| DockerHelper::new(dockerd, &setup));
        let gateway_files = GatewayResolvConfs::new(&setup.api_socket).into();
        RootHelper {
            setup,
            log,
            docker,
            gateway_files,
            starting_edge: Mutex::default(),
            adopted_files: AdoptedFiles::default(),
            holder: HolderProcess::default(),
        }
    }

    pub(super) fn docker(&self) -> io::Result<&DockerHelper> {
        self.docker.as_ref().ok_or_else(|| refusal("only serves Docker if --docker is set"))
    }

    /// As [`HelperRequest::check`], but an adopted file may have any name.
    fn check(&self, request: &HelperRequest) -> io::Result<()> {
        let checked = request.check(&self.setup);
        match request {
            HelperRequest::ReadResolverFile(path) | HelperRequest::WriteResolvConf(path, _)
                if checked.is_err() && self.adopted_files.adopt(path) =>
            {
                Ok(())
            }
            _ => checked,
        }
    }

    /// Checks a request of the unprivileged daemon, and carries it out as root. `fds` are the descriptors that came
    /// with it. The reply has a value (`of`) or a descriptor (`of_fd`).
    pub(super) fn answer(&self, request: HelperRequest, fds: Vec<OwnedFd>) -> io::Result<HelperReply> {
        self.check(&request)?;
        let data_dir = &self.setup.data_dir;
        let edge_socket = data_dir.join(EDGE_SOCKET);

        match request {
            // Network namespaces and TAPs.
            HelperRequest::OpenNamespace(path) => HelperReply::of_fd(open_namespace(&path)?),
            HelperRequest::NamespacesAt(paths) => HelperReply::of(namespaces_at(&paths)?),
            HelperRequest::ProcessNamespaces => HelperReply::of(netns::of_processes()?),
            HelperRequest::ContainerInNamespace(path) => HelperReply::of(container_id::find(&path)),
            // The file system (st_dev) of the directory in which a namespace is mounted.
            HelperRequest::DeviceAbove(path) => HelperReply::of(netns_paths::device_of(&path)),
            HelperRequest::InNamespace(request) => in_namespace(request, &fds),
            HelperRequest::LoadQueueFilter => load_tap_queue_bpf_filter(),
            HelperRequest::ProbeBridging => HelperReply::of(bridging::probe()?),

            // The host's files, and the containers' resolv.conf.
            HelperRequest::ReadSystemFile(file) => HelperReply::of(system_files::read(file)?),
            HelperRequest::ReadResolverFile(path) => HelperReply::of(nofollow::read(&path)?),
            HelperRequest::WriteResolvConf(path, text) => write_resolv_conf(&path, &text),
            HelperRequest::RemoveResolvConf(path) => HelperReply::of(nofollow::remove(&path)?),
            HelperRequest::MakeEtcNetns(dir) => make_etc_netns(&dir),
            HelperRequest::RemoveEtcNetns(dir) => {
                etc_netns::remove(&dir);
                Ok(HelperReply::default())
            }
            HelperRequest::ResolverFilesOf(pid) => HelperReply::of(container_files::of_process(pid)),
            // One resolv.conf for each network, which names its gateway as the resolver.
            HelperRequest::WriteGatewayFiles(networks) => {
                HelperReply::of(self.gateway_files.lock().unwrap_or_else(PoisonError::into_inner).write(&networks)?)
            }

            // Other processes, and the disk. The fd store keeps TAPs and sockets open while the daemon restarts.
            HelperRequest::StartEdge => self.start_edge(&edge_socket, fds.into_iter().next()),
            HelperRequest::FindEdges => HelperReply::of(edge_process::find(&edge_socket)?),
            HelperRequest::KillEdge(pid) => kill_if_edge(&edge_socket, pid),
            HelperRequest::RunsOwnBinary(pid) => HelperReply::of(edge_process::runs_own_binary(pid)?),
            HelperRequest::ConnectEdge => connect_to_edge(&edge_socket),
            HelperRequest::StartFdStore => pass_on_if_bound_as(self.holder.replace(data_dir)?, FD_STORE_SOCKET),
            HelperRequest::PortHolder { port, udp } => HelperReply::of(bindings::holder(port, udp)),
            HelperRequest::AllocateBlocks { offset, length } => {
                let file = File::from(fds.into_iter().next().ok_or(ErrorKind::InvalidInput)?);
                HelperReply::of(disk_reserve::allocate(&file, offset, length, data_dir)?)
            }

            // The API socket and the files that the configuration names, and container engines.
            HelperRequest::ListenApi => self.listen_api(),
            HelperRequest::OpenSettings(path) => HelperReply::of_fd(File::open(path)?),
            HelperRequest::OpenFlowLog { rotate } => self.open_flow_log(rotate),
            HelperRequest::Docker(request) => self.docker()?.answer(request),
            HelperRequest::DismissContext => HelperReply::of(context_process::dismiss(data_dir)?),
            HelperRequest::PodmanMonitors => HelperReply::of(podman::report::monitors()?),
            HelperRequest::InspectPodman(ids) => HelperReply::of(podman::report::inspect(ids)?),
        }
    }

    fn open_flow_log(&self, rotate: bool) -> io::Result<HelperReply> {
        let path =
            self.setup.flow_log.as_ref().ok_or_else(|| refusal("only writes a flow log if --flow-log is set"))?;
        HelperReply::of_fd(flow_log_file::open(path, rotate)?)
    }

    /// Binds the API socket, and passes the listener to the daemon.
    fn listen_api(&self) -> io::Result<HelperReply> {
        let HelperSetup { api_socket, socket_group, .. } = &self.setup;
        socket_file::create_directories(api_socket, *socket_group)?;
        let (listener, file) = socket_file::listen_for_group(api_socket, *socket_group)?;
        // The socket's file must stay when `file` is dropped, since the daemon takes the listener over.
        file.keep();
        HelperReply::of_fd(listener)
    }

    /// `handover` is a socket to the edge process that the new one takes over from.
    fn start_edge(&self, socket: &Path, handover: Option<OwnedFd>) -> io::Result<HelperReply> {
        let _starting = self.starting_edge.lock().unwrap_or_else(PoisonError::into_inner);
        if edge_process::find(socket)?.len() >= MAX_EDGE_PROCESSES {
            return Err(refusal("limits how many edge processes can run at the same time"));
        }
        HelperReply::of(edge_process::spawn(socket, self.log, handover)?.as_raw())
    }

    /// Removes the sockets that the daemon has closed, and cannot remove itself.
    pub(super) fn remove_dead_sockets(&self) {
        let plugins = self.docker.iter().flat_map(DockerHelper::plugin_sockets);
        for path in plugins.chain([self.setup.api_socket.clone()]) {
            // The next daemon may be listening there already.
            if socket_file::is_dead(&path) {
                socket_file::remove(&path);
            }
        }
    }
}

fn open_namespace(path: &Path) -> io::Result<OwnedFd> {
    // With O_PATH, no device or FIFO notices the call.
    let place = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    Ok(reopen_namespace(&place)?.into())
}

/// `InvalidInput` for any file but a network namespace.
fn reopen_namespace(file: &OwnedFd) -> io::Result<Namespace> {
    if !netns::is_nsfs(file) {
        return Err(ErrorKind::InvalidInput.into());
    }
    let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    netns::open_at(&path)?.ok_or_else(|| ErrorKind::InvalidInput.into())
}

/// Other files seem to be missing, so that the daemon cannot explore root's directories.
fn namespaces_at(paths: &[PathBuf]) -> io::Result<Vec<Result<NamespaceId, HelperError>>> {
    let nsfs = netns::id_at(Path::new("/proc/self/ns/net"))?.dev;
    let ids = paths.iter().map(|path| match netns::id_at(path)? {
        id if id.dev == nsfs => Ok(id),
        _ => Err(HelperError::Errno(libc::ENOENT)),
    });
    Ok(ids.collect())
}

fn in_namespace(request: NamespaceRequest, fds: &[OwnedFd]) -> io::Result<HelperReply> {
    let (namespace, sockets) = fds.split_first().ok_or(ErrorKind::InvalidInput)?;
    reopen_namespace(namespace)?.run_io(|| match (request, sockets) {
        (NamespaceRequest::OpenTun, _) => HelperReply::of_fd(tap::open_tun()?),
        (NamespaceRequest::OpenPlainTap(name), _) => HelperReply::of_fd(tap::open_plain(&name)?),
        (NamespaceRequest::ThreadedNapi(name), _) => HelperReply::of(interface::enable_threaded_napi(&name)?),
        (NamespaceRequest::Iptables(call), _) => HelperReply::of(iptables::try_run(call)?),
        (NamespaceRequest::CopyDockerUser { is_ipv6, ports }, _) => {
            HelperReply::of(docker_user::update_copy(is_ipv6, ports)?)
        }
        (NamespaceRequest::InstallFilter(filter), _) => HelperReply::of(address_filter::iptables::install(&filter)?),
        (NamespaceRequest::SteerDns { closes_others }, [udp, tcp]) => {
            HelperReply::of_fd(sk_lookup::steer(udp, tcp, closes_others)?)
        }
        (NamespaceRequest::SteerDns { .. }, _) => Err(ErrorKind::InvalidInput.into()),
    })
}

/// Replies with two descriptors: the page of counters, and the program that uses it.
fn load_tap_queue_bpf_filter() -> io::Result<HelperReply> {
    Ok(HelperReply { fds: workers::load_queue_filter()?.into(), ..HelperReply::default() })
}

/// The daemon may kill no process but one of its edges.
fn kill_if_edge(edge_socket: &Path, pid: i32) -> io::Result<HelperReply> {
    if !edge_process::find(edge_socket)?.contains(&pid) {
        return Err(io::Error::from_raw_os_error(libc::ESRCH));
    }
    HelperReply::of(edge_process::kill(pid)?)
}

fn connect_to_edge(edge_socket: &Path) -> io::Result<HelperReply> {
    pass_on_if_bound_as(edge_process::connect(edge_socket)?, EDGE_SOCKET)
}

fn write_resolv_conf(path: &Path, text: &str) -> io::Result<HelperReply> {
    // Root would obey a file of this name in /etc/modprobe.d or /etc/tmpfiles.d.
    if !is_in_etc_netns(path) && !is_resolv_conf(path)? {
        return Err(refusal(
            "only changes a file outside /etc/netns if the file is empty or contains resolver settings",
        ));
    }
    HelperReply::of(nofollow::write(path, text)?)
}

/// Whether the file has only comments, or at least one keyword of resolv.conf(5).
fn is_resolv_conf(path: &Path) -> io::Result<bool> {
    let Some(text) = nofollow::read(path)? else { return Ok(false) };
    let lines = text.trim_start_matches('\u{feff}').lines();
    let mut keywords = lines.filter_map(|line| line.split_whitespace().next()).filter(|it| !it.starts_with(['#', ';']));
    let is_empty = keywords.clone().next().is_none();
    Ok(is_empty || keywords.any(|keyword| ["nameserver", "search", "domain", "options", "sortlist"].contains(&keyword)))
}

fn make_etc_netns(dir: &Path) -> io::Result<HelperReply> {
    if !dir.exists() && !is_named_namespace(dir) {
        return Err(refusal("only creates /etc/netns/NAME for a namespace in /run/netns"));
    }
    HelperReply::of(etc_netns::make(dir)?)
}

fn is_named_namespace(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
    netns::path(&Sandbox::Netns(name)).is_ok_and(|path| path.is_some_and(|path| path.exists()))
}

/// Passes on a connection that root has made.
fn pass_on_if_bound_as(socket: Socket, name: &str) -> io::Result<HelperReply> {
    match socket_file::is_peer_bound_as(&socket, name)? {
        true => HelperReply::of_fd(socket),
        false => Err(refusal(&format!("does not connect to {name}, because the socket has been replaced"))),
    }
}
