//! Sees the command's connections to closed ports of its own localhost, which were meant for a server of the host.
//!
//! They never reach the switch. A raw socket in the command's namespace gets the resets with which the kernel answers.
//! A script that waits for its own server causes them too, so the ports at which the command listens are noted.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use vxmesh_datapath::wire::protocol::Protocol as Transport;

use super::relay::LOCALHOST;
use crate::host::sandbox::netns::Namespace;
use crate::host::sandbox::sockets::listening_here;

/// The kernel's answers have no IP options.
const IPV4_HEADER_LEN: u32 = 20;
const TCP_SEQUENCE_OFFSET: u32 = 4;
const TCP_FLAGS_OFFSET: u32 = 13;
const TCP_RST_ACK: u32 = 0x14;
const TCP_SYN_ACK: u32 = 0x12;
/// So that a command cannot keep [`LocalhostWatch::take`] busy. It is more than a socket's buffer holds.
const MAX_ANSWERS_PER_TURN: usize = 4096;

pub(super) struct LocalhostWatch {
    namespace: Namespace,
    resets: Vec<AnswerSocket>,
    /// Sockets of their own, so that the SYN-ACKs of a busy server crowd out no reset.
    syn_acks: Vec<AnswerSocket>,
    /// For each port, the attempts that [`LocalhostWatch::take`] has dealt with.
    taken: BTreeMap<u16, u64>,
    /// The ports that it has returned.
    reported_ports: BTreeSet<u16>,
    /// The ports at which the command was seen to listen.
    pub(super) own_ports: BTreeSet<u16>,
}

/// Gets one kind of answer to SYNs, in one address family.
struct AnswerSocket {
    socket: Socket,
    /// A raw socket gets the IPv4 header, but not that of IPv6.
    tcp_offset: u32,
    counts_by_port: BTreeMap<u16, u64>,
}

/// Makes a socket's filter from the offset of the TCP header.
type AnswerFilter = fn(u32) -> Vec<SockFilter>;

impl LocalhostWatch {
    pub(super) fn start(namespace: &Namespace) -> anyhow::Result<LocalhostWatch> {
        // Without IPv6 or CAP_NET_RAW, only some advice is missing.
        let open = |filter: AnswerFilter| LOCALHOST.into_iter().flat_map(|ip| AnswerSocket::open(ip, filter)).collect();
        let (resets, syn_acks) = namespace.run_io(|| Ok((open(closed_port_filter), open(open_port_filter))))?;
        Ok(LocalhostWatch {
            namespace: namespace.try_clone()?,
            resets,
            syn_acks,
            taken: BTreeMap::new(),
            reported_ports: BTreeSet::new(),
            own_ports: BTreeSet::new(),
        })
    }

    /// The new attempts at each port at which the host has a server, and the command has had none so far.
    pub(super) fn take(&mut self) -> io::Result<BTreeMap<u16, u64>> {
        self.own_ports.extend(self.syn_acks.iter_mut().flat_map(AnswerSocket::receive));
        let attempts = self.new_attempts()?;

        // A server that nobody calls sends no SYN-ACK, as after a check that its port is free.
        self.reported_ports.extend(attempts.keys());
        if !self.reported_ports.is_subset(&self.own_ports) {
            self.own_ports.extend(self.namespace.run_io(listening_ports)?);
        }
        Ok(attempts)
    }

    fn new_attempts(&mut self) -> io::Result<BTreeMap<u16, u64>> {
        let mut ports: BTreeSet<u16> = self.resets.iter_mut().flat_map(AnswerSocket::receive).collect();
        ports.retain(|port| !self.own_ports.contains(port));
        if ports.is_empty() {
            return Ok(BTreeMap::new());
        }

        let served = listening_ports()?;
        let mut attempts = BTreeMap::new();
        for port in ports {
            // A call to `localhost` tries both families.
            let total = self.resets.iter().filter_map(|it| it.counts_by_port.get(&port)).max().copied().unwrap_or(0);
            let new = total - self.taken.insert(port, total).unwrap_or(0);
            if new > 0 && served.contains(&port) {
                attempts.insert(port, new);
            }
        }
        Ok(attempts)
    }
}

impl AnswerSocket {
    fn open(localhost: IpAddr, filter: AnswerFilter) -> io::Result<AnswerSocket> {
        let address = SocketAddr::new(localhost, 0);
        let tcp_offset = if localhost.is_ipv4() { IPV4_HEADER_LEN } else { 0 };

        let socket = Socket::new(Domain::for_address(address), Type::RAW.nonblocking(), Some(Protocol::TCP))?;
        socket.attach_filter(&filter(tcp_offset))?;
        // The kernel then copies no packet of the other interfaces.
        socket.bind(&address.into())?;
        Ok(AnswerSocket { socket, tcp_offset, counts_by_port: BTreeMap::new() })
    }

    /// Counts the waiting answers, and returns their source ports.
    fn receive(&mut self) -> Vec<u16> {
        let mut ports = Vec::new();
        let mut packet = [0; IPV4_HEADER_LEN as usize + 2];
        let at = self.tcp_offset as usize;
        while ports.len() < MAX_ANSWERS_PER_TURN && (&self.socket).read(&mut packet).is_ok_and(|len| len >= at + 2) {
            let port = u16::from_be_bytes([packet[at], packet[at + 1]]);
            *self.counts_by_port.entry(port).or_default() += 1;
            ports.push(port);
        }
        ports
    }
}

/// Classic BPF that passes the answer to a SYN at a closed port: RST and ACK, with sequence number 0 (RFC 9293 section
/// 3.10.7.1).
fn closed_port_filter(tcp_offset: u32) -> Vec<SockFilter> {
    use libc::{BPF_ABS, BPF_B, BPF_K, BPF_LD, BPF_RET, BPF_W};
    vec![
        bpf_statement(BPF_LD | BPF_B | BPF_ABS, tcp_offset + TCP_FLAGS_OFFSET),
        bpf_skip_unless(TCP_RST_ACK, 3),
        bpf_statement(BPF_LD | BPF_W | BPF_ABS, tcp_offset + TCP_SEQUENCE_OFFSET),
        bpf_skip_unless(0, 1),
        bpf_statement(BPF_RET | BPF_K, u32::MAX),
        bpf_statement(BPF_RET | BPF_K, 0),
    ]
}

/// Classic BPF that passes the answer to a SYN at an open port. With ECN, that has further flags.
fn open_port_filter(tcp_offset: u32) -> Vec<SockFilter> {
    use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_K, BPF_LD, BPF_RET};
    vec![
        bpf_statement(BPF_LD | BPF_B | BPF_ABS, tcp_offset + TCP_FLAGS_OFFSET),
        bpf_statement(BPF_ALU | BPF_AND | BPF_K, TCP_SYN_ACK),
        bpf_skip_unless(TCP_SYN_ACK, 1),
        bpf_statement(BPF_RET | BPF_K, u32::MAX),
        bpf_statement(BPF_RET | BPF_K, 0),
    ]
}

fn bpf_statement(code: u32, value: u32) -> SockFilter {
    SockFilter::new(code as u16, 0, 0, value)
}

/// Skips the next `skipped` instructions unless the accumulator is `value`.
fn bpf_skip_unless(value: u32, skipped: u8) -> SockFilter {
    SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16, 0, skipped, value)
}

/// The ports at which a server answers on the localhost of the calling thread's namespace.
fn listening_ports() -> io::Result<BTreeSet<u16>> {
    let listeners = listening_here(Transport::Tcp).map_err(io::Error::other)?;
    let covers_localhost = |ip: IpAddr| ip.is_unspecified() || LOCALHOST.contains(&ip.to_canonical());
    Ok(listeners.iter().filter(|address| covers_localhost(address.ip())).map(SocketAddr::port).collect())
}
