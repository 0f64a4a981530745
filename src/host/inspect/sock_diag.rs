//! Lists listening sockets by sock_diag(7). Unlike /proc/net/tcp, it has the backlog and IPV6_V6ONLY.
//!
//! The two requests are written by hand: netlink-packet-sock-diag needs another netlink-packet-core than rtnetlink.

use std::io;
use std::net::IpAddr;
use std::ops::ControlFlow;

use rtnetlink::packet_core::{
    DecodeError, EmitWriter, Emitable, EncodeError, NetlinkDeserializable, NetlinkHeader, NetlinkMessagePayload,
    NlasIterator, append_bytes,
};
use vxmesh_datapath::wire::protocol::Protocol;

use crate::api::probe::{ListeningSocket, SocketQueue};
use crate::host::net::netlink::socket;

/// A container can open any number of sockets.
pub(super) const MAX_DIAG_SOCKETS: usize = 10_000;

/// From linux/sock_diag.h, linux/inet_diag.h and linux/unix_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_SKV6ONLY: u16 = 11;
const UDIAG_SHOW_VFS: u32 = 2;
const UNIX_DIAG_VFS: u16 = 1;

/// Socket states, as bits. A UDP socket that is not connected counts as closed.
const TCPF_CLOSE: u32 = 1 << 7;
const TCPF_LISTEN: u32 = 1 << 10;
const ALL_STATES: u32 = u32::MAX;

/// The lengths of `struct inet_diag_req_v2` and `struct inet_diag_msg`, and offsets in the second.
const INET_DIAG_REQ_LEN: usize = 56;
const INET_DIAG_MSG_LEN: usize = 72;
const IDIAG_SPORT_OFFSET: usize = 4;
const IDIAG_SRC_OFFSET: usize = 8;
const IDIAG_RQUEUE_OFFSET: usize = 56;
const IDIAG_WQUEUE_OFFSET: usize = 60;

/// The lengths of `struct unix_diag_req` and `struct unix_diag_msg`, and an offset in the first.
const UNIX_DIAG_REQ_LEN: usize = 24;
const UNIX_DIAG_MSG_LEN: usize = 16;
const UDIAG_SHOW_OFFSET: usize = 12;

/// The body of a request, or of the answer about one socket.
struct SockDiagMessage(Vec<u8>);

impl SockDiagMessage {
    /// The requests of all families begin alike. Zeros in the rest match any socket.
    fn request(length: usize, family: libc::c_int, protocol: u8, states: u32) -> SockDiagMessage {
        let mut request = vec![family as u8, protocol, 0, 0];
        request.extend(states.to_ne_bytes());
        request.resize(length, 0);
        SockDiagMessage(request)
    }

    fn field<const LEN: usize>(&self, offset: usize) -> Option<[u8; LEN]> {
        self.0.get(offset..)?.first_chunk().copied()
    }

    /// The value of one of the attributes that follow a header of this length.
    fn attribute<const LEN: usize>(&self, header_len: usize, kind: u16) -> Option<[u8; LEN]> {
        let mut attributes = NlasIterator::new(self.0.get(header_len..)?).ok()?;
        let found = attributes.find(|attribute| attribute.kind_bare() == kind)?;
        found.value().first_chunk().copied()
    }
}

impl Emitable for SockDiagMessage {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        append_bytes(out, &self.0);
        Ok(())
    }
}

impl NetlinkMessagePayload for SockDiagMessage {
    fn message_type(&self) -> u16 {
        SOCK_DIAG_BY_FAMILY
    }
}

impl NetlinkDeserializable for SockDiagMessage {
    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(SockDiagMessage(payload.to_vec()))
    }
}

/// The TCP listeners or unconnected UDP sockets of the calling thread's namespace. Fails on a kernel without the
/// modules `tcp_diag` or `udp_diag`.
pub(in crate::host) fn listeners(protocol: Protocol) -> io::Result<Vec<ListeningSocket>> {
    let states = if protocol == Protocol::Tcp { TCPF_LISTEN } else { TCPF_CLOSE };

    let mut found = Vec::new();
    for family in [libc::AF_INET, libc::AF_INET6] {
        let request = SockDiagMessage::request(INET_DIAG_REQ_LEN, family, protocol.number(), states);
        socket::dump(&socket::open(libc::NETLINK_SOCK_DIAG)?, request, &mut |row| {
            found.extend(listening_socket(family, &row));
            if found.len() < MAX_DIAG_SOCKETS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
    }
    Ok(found)
}

fn listening_socket(family: libc::c_int, row: &SockDiagMessage) -> Option<ListeningSocket> {
    let ip = match family {
        libc::AF_INET => IpAddr::from(row.field::<4>(IDIAG_SRC_OFFSET)?),
        _ => IpAddr::from(row.field::<16>(IDIAG_SRC_OFFSET)?),
    };
    let port = u16::from_be_bytes(row.field(IDIAG_SPORT_OFFSET)?);
    let waiting = u32::from_ne_bytes(row.field(IDIAG_RQUEUE_OFFSET)?);
    let backlog = u32::from_ne_bytes(row.field(IDIAG_WQUEUE_OFFSET)?);

    Some(ListeningSocket {
        at: (ip.to_canonical(), port).into(),
        is_v6_only: row.attribute(INET_DIAG_MSG_LEN, INET_DIAG_SKV6ONLY).map(|[is_set]| is_set != 0),
        queue: Some(SocketQueue { waiting, backlog }),
    })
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
    let mut request = SockDiagMessage::request(UNIX_DIAG_REQ_LEN, libc::AF_UNIX, 0, ALL_STATES);
    request.0[UDIAG_SHOW_OFFSET..][..4].copy_from_slice(&UDIAG_SHOW_VFS.to_ne_bytes());

    let mut files = Vec::new();
    socket::dump(&socket::open(libc::NETLINK_SOCK_DIAG)?, request, &mut |row| {
        files.extend(unix_socket_file(&row));
        ControlFlow::Continue(())
    })?;
    Ok(files)
}

fn unix_socket_file(row: &SockDiagMessage) -> Option<UnixSocketFile> {
    let file: [u8; 8] = row.attribute(UNIX_DIAG_MSG_LEN, UNIX_DIAG_VFS)?;
    let inode = u32::from_ne_bytes(*file.first_chunk()?);
    // The kernel's own dev_t, with 20 bits for the minor.
    let device = u32::from_ne_bytes(*file.last_chunk()?);
    Some(UnixSocketFile { inode, device: format!("{}:{}", device >> 20, device & 0xf_ffff) })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::os::unix::fs::MetadataExt;
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    #[ignore = "needs the kernel's modules for sock_diag, so only the gate runs it"]
    fn a_listener_is_listed_with_its_queue() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        socket2::SockRef::from(&listener).listen(7).unwrap();
        let at = listener.local_addr().unwrap();
        let _client = TcpStream::connect(at).unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();

        let listed = listeners(Protocol::Tcp).unwrap().into_iter().find(|socket| socket.at == at).unwrap();
        let queue = listed.queue.unwrap();
        assert_eq!((queue.waiting, queue.backlog, listed.is_v6_only), (1, 7, None));
        assert!(listeners(Protocol::Udp).unwrap().iter().any(|socket| socket.at == udp.local_addr().unwrap()));
    }

    #[test]
    #[ignore = "needs the kernel's modules for sock_diag, so only the gate runs it"]
    fn a_bound_unix_socket_is_listed_by_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bound");
        let _socket = UnixDatagram::bind(&path).unwrap();

        let file = path.metadata().unwrap();
        let device = format!("{}:{}", libc::major(file.dev()), libc::minor(file.dev()));
        assert!(unix_socket_files().unwrap().iter().any(|it| it.inode == file.ino() as u32 && it.device == device));
    }
}
