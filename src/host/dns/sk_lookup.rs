//! Steers DNS queries for 127.0.0.11:53 to sockets on other ports, with BPF sk_lookup. Port 53 stays free, so that a
//! DNS server in the container can bind 0.0.0.0:53.
//!
//! The kernel runs the program when it looks up a packet's socket (since Linux 5.9). An accepted TCP connection then
//! has port 53 by itself. UDP replies would leave from the socket's own port, so a raw socket sends them.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use socket2::{Domain, Protocol, Socket, Type};
use vxmesh_datapath::core::frames::envelope::{DEFAULT_HOP_LIMIT, FrameEnvelope};
use vxmesh_datapath::wire::frame::{View, protocol};
use vxmesh_datapath::wire::mac::Mac;
use vxmesh_datapath::workers::bpf::opcode::*;
use vxmesh_datapath::workers::bpf::{self, BpfInsn, BpfMapAttr, BpfProgType, op};

use super::address::{DOCKER_API_PORT, RESOLVER_IP, RESOLVER_PORT};
use crate::host::helper::{self, NamespaceRequest};

/// BPF_PROG_TYPE_SK_LOOKUP, and the attach type BPF_SK_LOOKUP.
const SK_LOOKUP: BpfProgType = BpfProgType(30, 36);

// The numbers of BPF helper functions.
const MAP_LOOKUP_ELEM: i32 = 1;
const SK_RELEASE: i32 = 86;
const SK_ASSIGN: i32 = 124;

// Offsets in `struct bpf_sk_lookup`.
const PROTOCOL_OFFSET: i16 = 12;
const LOCAL_IP4_OFFSET: i16 = 40;
const LOCAL_PORT_OFFSET: i16 = 60;

/// As the source register of `LOAD_IMM64`: the value is a map's descriptor.
const PSEUDO_MAP_FD: u8 = 1;
/// The verdict that lets the lookup go on, with the assigned socket if there is one.
const SK_PASS: i32 = 1;
/// The verdict that there is no socket.
const SK_DROP: i32 = 0;

/// The redirection in one namespace, until all copies of `link` are closed.
#[derive(Debug)]
pub(super) struct SkLookupRedirect {
    pub(super) link: Arc<OwnedFd>,
    sender: Socket,
}

impl SkLookupRedirect {
    /// Steers queries to these sockets. Call this on a thread in the sandbox's namespace.
    ///
    /// # Errors
    /// The kernel's error, if it has no such programs or refuses them to this process.
    pub(super) fn to(udp: &impl AsFd, tcp: &impl AsFd, closes_others: bool) -> io::Result<SkLookupRedirect> {
        SkLookupRedirect::resume(steer(udp, tcp, closes_others)?)
    }

    /// Adopts a link that steers queries already. Call this on a thread in the sandbox's namespace.
    pub(super) fn resume(link: OwnedFd) -> io::Result<SkLookupRedirect> {
        // IPPROTO_RAW implies IP_HDRINCL: we write the IP header (raw(7)).
        let sender = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(libc::IPPROTO_RAW)))?;
        sender.set_nonblocking(true)?;
        Ok(SkLookupRedirect { link: Arc::new(link), sender })
    }

    /// Sends an answer from port 53.
    pub(super) fn send(&self, answer: &[u8], client: SocketAddr) -> io::Result<usize> {
        let nobody = Mac([0; 6]);
        let from = (nobody, RESOLVER_IP.into());
        let to = (nobody, client.ip());
        let mut frame = Vec::new();
        let envelope = FrameEnvelope { from, to, hop_limit: DEFAULT_HOP_LIMIT };
        envelope.write_datagram(&mut frame, (RESOLVER_PORT, client.port()), answer);
        self.sender.send_to(frame.get(View::L3..).unwrap_or_default(), &client.into())
    }
}

/// Attaches the program to the calling thread's namespace, until the returned link is closed. If it `closes_others`,
/// the resolver's address has no further port but that of Docker's API.
pub(crate) fn steer(udp: &impl AsFd, tcp: &impl AsFd, closes_others: bool) -> io::Result<OwnedFd> {
    if let Some(helper) = helper::client() {
        let reply = helper.in_namespace(NamespaceRequest::SteerDns { closes_others }, &[udp.as_fd(), tcp.as_fd()])?;
        return reply.into_fds().map(|[link]| link);
    }
    let sockets = make_map()?;
    bpf::put_socket(&sockets, protocol::UDP.into(), udp.as_fd())?;
    bpf::put_socket(&sockets, protocol::TCP.into(), tcp.as_fd())?;
    let program = bpf::load(SK_LOOKUP, &program(sockets.as_raw_fd(), closes_others))?;
    bpf::attach(SK_LOOKUP, &program, File::open("/proc/thread-self/ns/net")?.as_fd())
}

/// Creates a BPF_MAP_TYPE_SOCKMAP, keyed by IP protocol number.
fn make_map() -> io::Result<OwnedFd> {
    const SOCKMAP: u32 = 15;
    let entries = u32::from(protocol::UDP) + 1;
    bpf::make_map(&BpfMapAttr { kind: SOCKMAP, key_size: 4, value_size: 4, entries, flags: 0 })
}

/// Assembles the sk_lookup BPF program that steers packets for 127.0.0.11:53, a container's resolver address, to our
/// DNS sockets on other ports. `map` has those sockets, keyed by IP protocol.
///
/// The program gets a `struct bpf_sk_lookup` in r1. The arguments of `op` are the opcode, the destination and source
/// registers, the offset, and the immediate value. A jump's offset counts the instructions that it skips.
fn program(map: RawFd, closes_others: bool) -> [BpfInsn; 27] {
    let address = i32::from_ne_bytes(RESOLVER_IP.octets());
    let verdict_for_others = if closes_others { SK_DROP } else { SK_PASS };

    [
        // Save the context in r6, since calls overwrite r1.
        op(MOV_REG, 6, 1, 0, 0),
        // Leave packets to other addresses alone.
        op(LOAD_U32, 2, 1, LOCAL_IP4_OFFSET, 0),
        op(JUMP_IF_NE, 2, 0, 22, address),
        // r2 = the protocol, r3 = the port. Only a query goes on to the map.
        op(LOAD_U32, 2, 1, PROTOCOL_OFFSET, 0),
        op(LOAD_U32, 3, 1, LOCAL_PORT_OFFSET, 0),
        op(JUMP_IF_EQ, 3, 0, 5, RESOLVER_PORT.into()),
        // Leave Docker's API alone, and end with the verdict for all other ports.
        op(MOV_IMM, 0, 0, 0, verdict_for_others),
        op(JUMP_IF_NE, 2, 0, 2, protocol::TCP.into()),
        op(JUMP_IF_NE, 3, 0, 1, DOCKER_API_PORT.into()),
        op(MOV_IMM, 0, 0, 0, SK_PASS),
        op(EXIT, 0, 0, 0, 0),
        // Put the protocol on the stack, at r10 - 4, as the key.
        op(STORE_U32, 10, 2, -4, 0),
        // r0 = map_lookup_elem(map, &key). A 64-bit load takes two instructions.
        op(LOAD_IMM64, 1, PSEUDO_MAP_FD, 0, map),
        op(0, 0, 0, 0, 0),
        op(MOV_REG, 2, 10, 0, 0),
        op(ADD_IMM, 2, 0, 0, -4),
        op(CALL, 0, 0, 0, MAP_LOOKUP_ELEM),
        // Without a socket, end. Otherwise save it in r7.
        op(JUMP_IF_EQ, 0, 0, 7, 0),
        op(MOV_REG, 7, 0, 0, 0),
        // sk_assign(context, socket, no flags)
        op(MOV_REG, 1, 6, 0, 0),
        op(MOV_REG, 2, 7, 0, 0),
        op(MOV_IMM, 3, 0, 0, 0),
        op(CALL, 0, 0, 0, SK_ASSIGN),
        // sk_release(socket): the lookup has taken a reference.
        op(MOV_REG, 1, 7, 0, 0),
        op(CALL, 0, 0, 0, SK_RELEASE),
        // The end.
        op(MOV_IMM, 0, 0, 0, SK_PASS),
        op(EXIT, 0, 0, 0, 0),
    ]
}
