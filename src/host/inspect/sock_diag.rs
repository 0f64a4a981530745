//! Lists listening sockets by sock_diag(7). Unlike /proc/net/tcp, it has the backlog and IPV6_V6ONLY.

use std::io;
use std::ops::ControlFlow;

use netlink_packet_sock_diag::{AF_INET, AF_INET6, SockDiagMessage, inet, unix};
use rtnetlink::packet_core::Emitable;
use vxmesh_datapath::wire::protocol::Protocol;

use crate::api::probe::{ListeningSocket, SocketQueue};
use crate::host::net::netlink::socket;

/// A container can open any number of sockets.
pub(super) const MAX_DIAG_SOCKETS: usize = 10_000;

/// The TCP listeners or unconnected UDP sockets of the calling thread's namespace. Fails on a kernel without the
/// modules `tcp_diag` or `udp_diag`.
pub(in crate::host) fn listeners(protocol: Protocol) -> io::Result<Vec<ListeningSocket>> {
    let mut found = Vec::new();
    for (family, socket_id) in [(AF_INET, inet::SocketId::new_v4()), (AF_INET6, inet::SocketId::new_v6())] {
        let states = if protocol == Protocol::Tcp { inet::StateFlags::LISTEN } else { inet::StateFlags::CLOSE };
        let extensions = inet::ExtensionFlags::empty();
        let request = inet::InetRequest { family, protocol: protocol.number(), extensions, states, socket_id };
        socket::dump(&socket::open(libc::NETLINK_SOCK_DIAG)?, SockDiagMessage::InetRequest(request), &mut |row| {
            if let SockDiagMessage::InetResponse(response) = row {
                found.push(listening_socket(&response));
            }
            if found.len() < MAX_DIAG_SOCKETS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
    }
    Ok(found)
}

fn listening_socket(inet::InetResponse { header, nlas }: &inet::InetResponse) -> ListeningSocket {
    ListeningSocket {
        at: (header.socket_id.source_address.to_canonical(), header.socket_id.source_port).into(),
        is_v6_only: nlas.iter().find_map(|attribute| match attribute {
            inet::nlas::Nla::SkV6Only(is_v6_only) => Some(*is_v6_only),
            _ => None,
        }),
        queue: Some(SocketQueue { waiting: header.recv_queue, backlog: header.send_queue }),
    }
}

/// A `unix_diag_vfs`.
pub(crate) struct UnixSocketFile {
    /// The lower 32 bits.
    pub(crate) inode: u32,
    /// `major:minor`, as in /proc/PID/mountinfo.
    pub(crate) device: String,
}

/// The files at which unix sockets of the calling thread's namespace are bound. Fails on a kernel without the module
/// `unix_diag`.
pub(crate) fn unix_socket_files() -> io::Result<Vec<UnixSocketFile>> {
    // The crate has no name for the state of a datagram socket that is only bound.
    let state_flags = unix::StateFlags::from_bits_retain(u32::MAX);
    let request = unix::UnixRequest { state_flags, inode: 0, show_flags: unix::ShowFlags::VFS, cookie: [0; 8] };

    let mut files = Vec::new();
    socket::dump(&socket::open(libc::NETLINK_SOCK_DIAG)?, SockDiagMessage::UnixRequest(request), &mut |row| {
        if let SockDiagMessage::UnixResponse(response) = row {
            files.extend(response.nlas.iter().filter_map(unix_socket_file));
        }
        ControlFlow::Continue(())
    })?;
    Ok(files)
}

fn unix_socket_file(attribute: &unix::nlas::Nla) -> Option<UnixSocketFile> {
    let unix::nlas::Nla::Vfs(file) = attribute else { return None };
    // The crate keeps the two fields private.
    let mut fields = [[0; 4]; 2];
    file.emit(fields.as_flattened_mut());

    // The kernel's own dev_t, with 20 bits for the minor.
    let [inode, device] = fields.map(u32::from_ne_bytes);
    Some(UnixSocketFile { inode, device: format!("{}:{}", device >> 20, device & 0xf_ffff) })
}
