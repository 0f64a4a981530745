//! Binds this host's published ports. The daemon does this for the edge process, which is unprivileged and cannot bind
//! below 1024.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::sys::socket::{setsockopt, sockopt};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use vxmesh_controlplane::tables::{Bind, ListenSocket, Protocol, Published};

use super::fd_store::HOLDER_NAME;
use crate::host::helper::{self, HelperRequest};
use crate::host::net::netlink::has_ipv6;
use crate::host::sandbox::sockets;

const PUBLISHED_PORT_BACKLOG: i32 = 4096;

/// A process that has a port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PortHolder {
    name: String,
    pub(crate) pid: u32,
}

/// Why a port cannot be bound.
#[derive(Debug)]
pub(crate) struct BindFailure {
    /// A short reason, which names the holder.
    pub(crate) why: String,
    pub(crate) holder: Option<PortHolder>,
}

/// Binds a port. An error has a short reason; with `names_holder`, it names the process that has the port.
pub(crate) fn open(binding: ListenSocket, names_holder: bool) -> Result<Socket, String> {
    open_or_explain(binding, names_holder).map_err(|failure| failure.why)
}

/// As [`open`], with the holder beside the reason.
pub(crate) fn open_or_explain(binding: ListenSocket, names_holder: bool) -> Result<Socket, BindFailure> {
    listen(binding).map_err(|e| {
        let seeks_holder = names_holder && e.kind() == ErrorKind::AddrInUse;
        let holder = if seeks_holder { holder(binding.at.port(), binding.udp) } else { None };
        BindFailure { why: reason(binding, &e, holder.as_ref()), holder }
    })
}

fn reason(binding: ListenSocket, e: &io::Error, holder: Option<&PortHolder>) -> String {
    match e.kind() {
        ErrorKind::AddrInUse => match holder {
            Some(PortHolder { name, pid }) => format!("it is in use by {name} (process {pid})"),
            None if binding.udp => "it is in use by another program or a vxlan device".to_owned(),
            None => "it is in use by another program".to_owned(),
        },
        ErrorKind::PermissionDenied if binding.at.port() < 1024 => {
            "ports below 1024 need root or CAP_NET_BIND_SERVICE: use a higher port, lower the sysctl \
             net.ipv4.ip_unprivileged_port_start, or publish only on a host where vxmesh runs as root \
             (`--publish SERVER:443:80`)"
                .to_owned()
        }
        _ => e.to_string(),
    }
}

/// Binds a port and closes it again. Fails as [`open`] does.
pub(crate) fn try_out(port: &Published, names_holder: bool) -> Result<(), String> {
    let places: Vec<IpAddr> = match port.bind {
        _ if !port.protocol.opens_on_hosts() => Vec::new(),
        // A host without IPv6 has no socket for `::`. A Compose file that names it must work there too.
        Some(Bind::Address(IpAddr::V6(Ipv6Addr::UNSPECIFIED))) if !has_ipv6() => Vec::new(),
        Some(Bind::Address(ip)) => vec![ip],
        _ if has_ipv6() => vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()],
        _ => vec![Ipv4Addr::UNSPECIFIED.into()],
    };

    for ip in places {
        let at = SocketAddr::new(ip, port.published.unwrap_or_default());
        open(ListenSocket { at, udp: port.protocol == Protocol::Udp }, names_holder)?;
    }
    Ok(())
}

fn listen(ListenSocket { at, udp }: ListenSocket) -> io::Result<Socket> {
    let kind = if udp { Type::DGRAM } else { Type::STREAM };
    let socket = Socket::new(Domain::for_address(at), kind, None)?;
    if at.is_ipv6() {
        socket.set_only_v6(true)?;
    }

    match (udp, at.is_ipv6()) {
        // SO_REUSEADDR: earlier connections may still be in TIME_WAIT.
        (false, _) => socket.set_reuse_address(true)?,
        // IP_PKTINFO: a reply must leave from the address that the client has sent to. Set it before bind(2), or early
        // datagrams would lack that address.
        (true, false) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
        (true, true) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
    }

    socket.bind(&at.into())?;
    if !udp {
        socket.listen(PUBLISHED_PORT_BACKLOG)?;
    }
    Ok(socket)
}

/// The name and PID of the process that has a port, from /proc/net and /proc/PID/fd.
pub(crate) fn holder(port: u16, udp: bool) -> Option<PortHolder> {
    if let Some(helper) = helper::client() {
        return helper.ask(&HelperRequest::PortHolder { port, udp }).ok().flatten();
    }

    let protocol = if udp { Protocol::Udp } else { Protocol::Tcp };
    let inode = sockets::bound_here(protocol).ok()?.find(|socket| socket.own.port() == port)?.inode;

    let pids = fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    holder_among(pids, inode)
}

/// Whether dockerd or its userland proxy has the port.
pub(crate) fn is_held_by_docker(socket: &ListenSocket) -> bool {
    holder(socket.at.port(), socket.udp).is_some_and(|holder| matches!(&*holder.name, "dockerd" | "docker-proxy"))
}

/// Children inherit a socket, and may have lower PIDs than their parent, since PIDs wrap around. The parent is the one
/// to name: a server's master process, not one of its workers.
fn holder_among(pids: impl Iterator<Item = u32>, inode: u64) -> Option<PortHolder> {
    let socket_link = format!("socket:[{inode}]");
    let mut holders = pids.filter_map(|pid| topmost_holder(pid, &socket_link));

    // With --user, the process that has a copy of the daemon's VXLAN socket is the root helper's child.
    let first = holders.next()?;
    let is_copy = first.name.as_bytes() == HOLDER_NAME.to_bytes();
    Some(if is_copy { holders.next().unwrap_or(first) } else { first })
}

/// The process, if it has the socket and its parent does not.
fn topmost_holder(pid: u32, socket_link: &str) -> Option<PortHolder> {
    if !has_socket(pid, socket_link) {
        return None;
    }

    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let name = status_field(&status, "Name:")?;
    let parent = status_field(&status, "PPid:")?.parse().ok()?;
    if has_socket(parent, socket_link) {
        return None;
    }
    Some(PortHolder { name: name.to_owned(), pid })
}

/// Whether an entry of /proc/PID/fd leads to `socket_link`.
fn has_socket(pid: u32, socket_link: &str) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|fd| fs::read_link(fd.path()).ok()).any(|link| link.as_os_str() == socket_link)
}

fn status_field<'a>(status: &'a str, label: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(label)).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_a_port_is_named() {
        for (udp, any) in [(false, "0.0.0.0:0"), (true, "0.0.0.0:0"), (false, "[::]:0")] {
            let held = listen(ListenSocket { at: any.parse().unwrap(), udp }).unwrap();
            let at = held.local_addr().unwrap().as_socket().unwrap();
            let problem = open(ListenSocket { at, udp }, true).unwrap_err();
            let own = format!("(process {})", std::process::id());
            assert!(problem.starts_with("it is in use by ") && problem.contains(&own), "{problem}");
        }
    }

    #[test]
    fn a_child_that_has_inherited_the_socket_is_not_named() {
        let held = listen(ListenSocket { at: "127.0.0.1:0".parse().unwrap(), udp: false }).unwrap();
        let inode = rustix::fs::fstat(&held).unwrap().st_ino;
        let copy = std::os::fd::OwnedFd::from(held.try_clone().unwrap());
        let mut child = std::process::Command::new("sleep").arg("600").stdin(copy).spawn().unwrap();
        let named = holder_among([child.id(), std::process::id()].into_iter(), inode);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(named.unwrap().pid, std::process::id());
    }
}
