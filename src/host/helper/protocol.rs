//! What a confined daemon may ask of its root helper. Both run the same binary, so nothing here is frozen.
//!
//! The fuzz target `helper` compiles this file, so it imports nothing of vxmesh.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::filter_rules::AddressFilter;

/// Fits the names and gateways of 10,000 networks.
pub(crate) const MAX_HELPER_REQUEST_LEN: usize = 2 << 20;
const IFNAMSIZ: usize = 16;
/// The directory with a directory for each namespace.
pub(crate) const ETC_NETNS: &str = "/etc/netns";

/// The first message, which the daemon sends while it is root and has read no foreign byte. The helper trusts no other.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct HelperSetup {
    pub(crate) data_dir: PathBuf,
    pub(crate) api_socket: PathBuf,
    pub(crate) socket_group: Option<u32>,
    pub(crate) dockerd: Option<PathBuf>,
    /// The configuration and the token's file, which may be root's alone.
    pub(crate) readable: Vec<PathBuf>,
    pub(crate) flow_log: Option<PathBuf>,
}

/// All later messages on the first connection: each asks for a new one.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum HelperConnection {
    /// For one [`HelperRequest`] at a time.
    Requests,
    /// For a call of Docker's API, in HTTP.
    DockerApi,
}

/// The helper runs the function that an unconfined daemon would run itself.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum HelperRequest {
    OpenNamespace(PathBuf),
    NamespacesAt(Vec<PathBuf>),
    ProcessNamespaces,
    /// The id of the Docker container that runs in a network namespace.
    ContainerInNamespace(PathBuf),
    /// The file system of a namespace's directory.
    DeviceAbove(PathBuf),
    /// Comes with the descriptor of a network namespace, to run in.
    InNamespace(NamespaceRequest),
    LoadQueueFilter,
    /// Whether the kernel has what bridge networks need.
    ProbeBridging,

    ReadSystemFile(SystemFile),
    ReadResolverFile(PathBuf),
    WriteResolvConf(PathBuf, String),
    RemoveResolvConf(PathBuf),
    MakeEtcNetns(PathBuf),
    RemoveEtcNetns(PathBuf),
    /// The resolv.conf and hosts below a process's root directory.
    ResolverFilesOf(u32),
    /// The gateways of each network, by its name.
    WriteGatewayFiles(BTreeMap<String, Vec<IpAddr>>),

    /// May come with a socket to the process that hands over.
    StartEdge,
    FindEdges,
    KillEdge(i32),
    RunsOwnBinary(i32),
    ConnectEdge,
    StartFdStore,
    PortHolder {
        port: u16,
        udp: bool,
    },

    /// Comes with the descriptor of a file of the state.
    AllocateBlocks {
        offset: u64,
        length: u64,
    },

    ListenApi,
    OpenSettings(PathBuf),
    OpenFlowLog {
        rotate: bool,
    },
    Docker(DockerRequest),
    DismissContext,
    PodmanMonitors,
    /// With the ids of containers.
    InspectPodman(Vec<String>),
}

/// The host's files that the helper reads wherever their links lead. The daemon can choose no path.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum SystemFile {
    ResolvConf,
    Hosts,
    MachineId,
    ResolvedUpstreams,
    NetworkManagerUpstreams,
    DnsmasqUpstreams,
}

impl SystemFile {
    pub(crate) fn path(self) -> &'static str {
        match self {
            SystemFile::ResolvConf => "/etc/resolv.conf",
            SystemFile::Hosts => "/etc/hosts",
            SystemFile::MachineId => "/etc/machine-id",
            SystemFile::ResolvedUpstreams => "/run/systemd/resolve/resolv.conf",
            SystemFile::NetworkManagerUpstreams => "/run/NetworkManager/no-stub-resolv.conf",
            SystemFile::DnsmasqUpstreams => "/run/dnsmasq/resolv.conf",
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum NamespaceRequest {
    OpenTun,
    OpenPlainTap(String),
    ThreadedNapi(String),
    /// Also comes with a UDP socket and a TCP socket.
    SteerDns {
        closes_others: bool,
    },
    Iptables(IptablesCall),
    /// Makes INPUT apply the rules of DOCKER-USER to these ports, and to no others. The helper reads the rules itself.
    CopyDockerUser {
        is_ipv6: bool,
        ports: Vec<DockerPort>,
    },
    /// Replaces the namespace's filter, with iptables.
    InstallFilter(AddressFilter),
}

/// A published port, as Docker's firewall rules need to know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct DockerPort {
    pub(crate) at: SocketAddr,
    pub(crate) udp: bool,
    /// The port in the container.
    pub(crate) target: u16,
}

/// All that vxmesh asks of iptables. No call has a text: an argument such as `--modprobe` would run a program as root.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum IptablesCall {
    List(IptablesListing),
    Insert(DnsRule),
    Delete(DnsRule),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum IptablesListing {
    NatOutput,
    /// The chain with the rules of Docker's resolver.
    DockerOutput,
    FilterInput {
        is_ipv6: bool,
    },
    DockerUser {
        is_ipv6: bool,
    },
    FilterTable {
        is_ipv6: bool,
    },
}

/// A rule in a sandbox for one of our ports at 127.0.0.11.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DnsRule {
    pub(crate) kind: DnsRuleKind,
    pub(crate) is_udp: bool,
    pub(crate) port: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DnsRuleKind {
    /// Redirects the queries of applications to the port.
    Dnat,
    /// Redirects the daemon's queries too. Version 0.2 leaves such rules.
    DnatOfAllSources,
    /// Drops the packets to all other ports.
    CloseOthers,
    /// Exempts the port of the read-only Docker API from that.
    AcceptApi,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum DockerRequest {
    RootOfDockerd,
    ListenPlugin {
        is_managed: bool,
    },
    /// Starts the API proxy. The reply is the connection on which the proxy asks the daemon.
    ServeContext,
    SuperviseContext,
    ShareContext,
}

impl HelperRequest {
    /// Checks a request to the root helper. Refuses names and paths that would let the unprivileged daemon read or
    /// write more than it needs.
    ///
    /// Each text for `require` ends the refusal "with --user, vxmesh ...".
    pub(crate) fn check(&self, setup: &HelperSetup) -> io::Result<()> {
        match self {
            HelperRequest::ReadResolverFile(path) => {
                let is_hosts_of_namespace = is_named(path, "hosts") && is_in_etc_netns(path);
                require(is_named(path, "resolv.conf") || is_hosts_of_namespace, "only reads files named resolv.conf")
            }
            HelperRequest::WriteResolvConf(path, _) => {
                require(is_named(path, "resolv.conf"), "only writes files named resolv.conf")
            }
            HelperRequest::RemoveResolvConf(path) => require(
                is_named(path, "resolv.conf") && is_in_etc_netns(path),
                "removes only /etc/netns/NAME/resolv.conf",
            ),
            HelperRequest::MakeEtcNetns(dir) | HelperRequest::RemoveEtcNetns(dir) => {
                require(is_etc_netns_child(dir), "only changes directories of the form /etc/netns/NAME")
            }

            HelperRequest::WriteGatewayFiles(networks) => {
                require(networks.keys().all(|name| is_file_name(name)), "only accepts valid network names")
            }
            HelperRequest::OpenSettings(path) => {
                require(setup.readable.contains(path), "only opens the configuration file and the token file")
            }
            HelperRequest::InNamespace(NamespaceRequest::OpenPlainTap(name) | NamespaceRequest::ThreadedNapi(name)) => {
                require(is_file_name(name) && name.len() < IFNAMSIZ, "only accepts valid interface names")
            }
            // Only a daemon that does not serve Docker may end the context process.
            HelperRequest::DismissContext => {
                require(setup.dockerd.is_none(), "does not stop the Docker context while Docker support is enabled")
            }

            // These name no path, process or container.
            HelperRequest::ProcessNamespaces
            | HelperRequest::InNamespace(
                NamespaceRequest::OpenTun
                | NamespaceRequest::SteerDns { .. }
                | NamespaceRequest::Iptables(_)
                | NamespaceRequest::CopyDockerUser { .. }
                | NamespaceRequest::InstallFilter(_),
            )
            | HelperRequest::LoadQueueFilter
            | HelperRequest::ProbeBridging
            | HelperRequest::ReadSystemFile(_)
            | HelperRequest::StartEdge
            | HelperRequest::FindEdges
            | HelperRequest::ConnectEdge
            | HelperRequest::StartFdStore
            | HelperRequest::PortHolder { .. }
            | HelperRequest::ListenApi
            | HelperRequest::OpenFlowLog { .. }
            | HelperRequest::Docker(
                DockerRequest::RootOfDockerd
                | DockerRequest::ListenPlugin { .. }
                | DockerRequest::ServeContext
                | DockerRequest::SuperviseContext
                | DockerRequest::ShareContext,
            )
            | HelperRequest::PodmanMonitors => Ok(()),
            // Any argument may be right here. The function that answers limits what it reveals or changes.
            HelperRequest::OpenNamespace(_)
            | HelperRequest::NamespacesAt(_)
            | HelperRequest::ContainerInNamespace(_)
            | HelperRequest::DeviceAbove(_)
            | HelperRequest::ResolverFilesOf(_)
            | HelperRequest::KillEdge(_)
            | HelperRequest::RunsOwnBinary(_)
            | HelperRequest::AllocateBlocks { .. }
            | HelperRequest::InspectPodman(_) => Ok(()),
        }
    }
}

fn require(is_allowed: bool, rule: &str) -> io::Result<()> {
    if is_allowed { Ok(()) } else { Err(refusal(rule)) }
}

/// Whether a path is absolute, and has this file name.
fn is_named(path: &Path, name: &str) -> bool {
    path.is_absolute() && path.file_name() == Some(OsStr::new(name))
}

/// `rule` continues the sentence "vxmesh …".
pub(crate) fn refusal(rule: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, format!("with --user, vxmesh {rule}"))
}

pub(crate) fn is_in_etc_netns(file: &Path) -> bool {
    file.parent().is_some_and(is_etc_netns_child)
}

fn is_etc_netns_child(dir: &Path) -> bool {
    // `file_name` is `None` for "..".
    dir.file_name().is_some() && dir.parent() == Some(Path::new(ETC_NETNS))
}

fn is_file_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '\0'])
}

/// A message on the wire: its length in four bytes, then JSON.
pub(crate) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(message).map_err(io::Error::other)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?;
    Ok([&length.to_ne_bytes(), &json[..]].concat())
}

/// Reads one message. `InvalidData` means that it is malformed, and `UnexpectedEof` that its sender has ended.
pub(crate) fn decode<T: DeserializeOwned>(wire: &mut dyn Read, max_len: usize) -> io::Result<T> {
    let mut length = [0; 4];
    wire.read_exact(&mut length)?;
    let length = u32::from_ne_bytes(length) as usize;
    if length > max_len {
        return Err(io::Error::new(ErrorKind::InvalidData, format!("a message of {length} bytes is too long")));
    }
    let mut json = vec![0; length];
    wire.read_exact(&mut json)?;
    serde_json::from_slice(&json).map_err(|e| io::Error::new(ErrorKind::InvalidData, e))
}

/// An [`io::Error`] on the wire, with all that callers tell apart.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HelperError {
    Errno(i32),
    /// An index into [`ERROR_KINDS`], and the text.
    Custom(Option<usize>, String),
}

const ERROR_KINDS: [ErrorKind; 7] = [
    ErrorKind::AddrInUse,
    ErrorKind::AlreadyExists,
    ErrorKind::InvalidData,
    ErrorKind::InvalidInput,
    ErrorKind::NotADirectory,
    ErrorKind::NotFound,
    ErrorKind::PermissionDenied,
];

impl From<io::Error> for HelperError {
    fn from(e: io::Error) -> HelperError {
        match e.raw_os_error() {
            Some(number) => HelperError::Errno(number),
            None => HelperError::Custom(ERROR_KINDS.iter().position(|kind| *kind == e.kind()), e.to_string()),
        }
    }
}

impl From<HelperError> for io::Error {
    fn from(e: HelperError) -> io::Error {
        match e {
            HelperError::Errno(number) => io::Error::from_raw_os_error(number),
            HelperError::Custom(kind, text) => {
                io::Error::new(kind.and_then(|at| ERROR_KINDS.get(at).copied()).unwrap_or(ErrorKind::Other), text)
            }
        }
    }
}
