//! Sockets in a container's namespace: opens new ones for health checks and probes, and lists its own.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::net::TcpSocket;
use vxmesh_controlplane::node::Attachment;
use vxmesh_datapath::core::connections::{EstablishedSocket, MAX_RECORDS_PER_CONTAINER};
use vxmesh_datapath::sys::tcp_state::{TCP_CLOSE, TCP_ESTABLISHED, TCP_LISTEN};
use vxmesh_datapath::wire::protocol::Protocol;

use super::netns::{self, Namespace};
use crate::host::error::{Error, failed};

/// The limit of rows per address family. A container can open any number of sockets.
const MAX_PROC_NET_ROWS: usize = 10_000;

/// A row of /proc/net/tcp or udp.
pub(crate) struct ProcSocket {
    pub(crate) own: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) state: u8,
    pub(crate) send_queue: u32,
    pub(crate) receive_queue: u32,
    pub(crate) inode: u64,
}

/// An unconnected TCP socket in a container's namespace, for the family of `ip`. Blocks.
pub(crate) fn tcp_in(place: &Attachment, ip: IpAddr) -> Result<TcpSocket, Error> {
    let open = if ip.is_ipv6() { TcpSocket::new_v6 } else { TcpSocket::new_v4 };
    namespace(place)?.run(|| open().map_err(failed("cannot open a socket")))
}

/// The addresses at which a container's processes listen, sorted. Blocks.
pub(crate) fn listening_in(place: &Attachment, protocol: Protocol) -> Result<Vec<SocketAddr>, Error> {
    namespace(place)?.run(|| listening_here(protocol))
}

/// The addresses at which processes listen in the calling thread's namespace, sorted.
pub(crate) fn listening_here(protocol: Protocol) -> Result<Vec<SocketAddr>, Error> {
    // An unconnected UDP socket has the state TCP_CLOSE.
    let servers = bound_here(protocol)?.filter(|row| matches!(row.state, TCP_LISTEN | TCP_CLOSE));
    let mut found: Vec<SocketAddr> = servers.map(|row| row.own).collect();
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// The sockets that keep others from their ports in the calling thread's namespace: TCP listeners, or all of UDP.
pub(crate) fn bound_here(protocol: Protocol) -> Result<impl Iterator<Item = ProcSocket>, Error> {
    // The listeners come first, and a busy host has thousands of connections behind them.
    let is_bound = move |row: &ProcSocket| protocol != Protocol::Tcp || row.state == TCP_LISTEN;
    Ok(tables(protocol)?.into_iter().flat_map(move |table| rows(table).take(MAX_PROC_NET_ROWS).take_while(is_bound)))
}

/// The TCP connections in the calling thread's namespace with something in a queue, including those that their
/// processes have closed.
pub(crate) fn tcp_with_queues_here() -> Result<Vec<ProcSocket>, Error> {
    if has_no_tcp_sockets() {
        return Ok(Vec::new());
    }
    let connections = tables(Protocol::Tcp)?.into_iter().flat_map(rows).filter(|row| row.state != TCP_LISTEN);
    Ok(connections.filter(|row| row.send_queue > 0 || row.receive_queue > 0).take(MAX_PROC_NET_ROWS).collect())
}

/// Whether the calling thread's namespace has a connected socket whose own address and peer's address `is_meant`. One
/// that is still connecting counts, and so does one of UDP.
pub(crate) fn has_connection_here(is_meant: &dyn Fn(IpAddr, IpAddr) -> bool) -> Result<bool, Error> {
    let all_tables = tables(Protocol::Udp)?.into_iter().chain(tables(Protocol::Tcp)?);
    let sockets = all_tables.flat_map(|table| rows(table).take(MAX_PROC_NET_ROWS));
    // A connection that its process has closed has no inode.
    let mut connections = sockets.filter(|row| row.peer.port() != 0 && (row.inode != 0 || row.send_queue > 0));
    Ok(connections.any(|row| is_meant(row.own.ip().to_canonical(), row.peer.ip().to_canonical())))
}

/// Asks the namespace's counters. Even an empty /proc/net/tcp takes milliseconds, since the kernel walks a hash table
/// that all namespaces share.
fn has_no_tcp_sockets() -> bool {
    ["", "6"].into_iter().all(|family| match fs::read_to_string(format!("/proc/thread-self/net/sockstat{family}")) {
        Ok(counters) => counters.contains(&format!("TCP{family}: inuse 0")),
        Err(e) => e.kind() == io::ErrorKind::NotFound && family == "6",
    })
}

/// The interfaces to which the first `max` AF_PACKET sockets of the calling thread's namespace are bound.
pub(crate) fn ifindexes_with_packet_socket(max: usize) -> Result<Vec<u32>, Error> {
    let table = File::open("/proc/thread-self/net/packet").map_err(failed("cannot list packet sockets"))?;
    let lines = BufReader::new(table).lines().skip(1).take(max).map_while(Result::ok);
    Ok(lines.filter_map(|line| line.split_whitespace().nth(4)?.parse().ok()).collect())
}

/// A container's TCP connections at these addresses. Blocks: if it has any, the kernel walks its whole hash table.
pub(crate) fn established_in(place: &Attachment, addresses: &[IpAddr]) -> Result<Vec<EstablishedSocket>, Error> {
    let Some(namespace) = netns::of(place)? else { return Ok(Vec::new()) };
    let tables =
        namespace.run(|| if count_established() == Some(0) { Ok(Vec::new()) } else { tables(Protocol::Tcp) })?;
    Ok(tables.into_iter().flat_map(|table| established(table, addresses)).collect())
}

/// The `CurrEstab` counter of the calling thread's namespace, which covers both address families. Unlike
/// [`has_no_tcp_sockets`], it leaves out listeners, and even an idle container has the daemon's listener for DNS.
fn count_established() -> Option<u64> {
    let counters = fs::read_to_string("/proc/thread-self/net/snmp").ok()?;
    let mut lines = counters.lines().filter(|line| line.starts_with("Tcp:"));
    let column = lines.next()?.split_whitespace().position(|name| name == "CurrEstab")?;
    lines.next()?.split_whitespace().nth(column)?.parse().ok()
}

/// Opens /proc/net/tcp and tcp6, or those of UDP, in the calling thread's namespace.
fn tables(protocol: Protocol) -> Result<Vec<BufReader<File>>, Error> {
    let mut found = Vec::new();
    for family in ["", "6"] {
        match File::open(format!("/proc/thread-self/net/{protocol}{family}")) {
            Ok(file) => found.push(BufReader::new(file)),
            // The kernel has no IPv6.
            Err(e) if e.kind() == io::ErrorKind::NotFound && family == "6" => {}
            Err(e) => return Err(failed("cannot read the container's sockets")(e)),
        }
    }
    Ok(found)
}

fn namespace(place: &Attachment) -> Result<Namespace, Error> {
    let found = netns::find(&place.sandbox, place.namespace)?;
    found.ok_or_else(|| Error::Failed("its network namespace is gone".to_owned()))
}

fn rows(table: impl BufRead) -> impl Iterator<Item = ProcSocket> {
    table.lines().skip(1).map_while(Result::ok).filter_map(|line| {
        let [_, own, peer, state, queues, _, _, _, _, inode, ..] = Vec::from_iter(line.split_whitespace())[..] else {
            return None;
        };
        let (send_queue, receive_queue) = queues.split_once(':')?;
        Some(ProcSocket {
            own: address(own)?,
            peer: address(peer)?,
            state: u8::from_str_radix(state, 16).ok()?,
            send_queue: u32::from_str_radix(send_queue, 16).ok()?,
            receive_queue: u32::from_str_radix(receive_queue, 16).ok()?,
            inode: inode.parse().ok()?,
        })
    })
}

/// The connections in /proc/net/tcp. An accepted socket is in the same table as its listener, and comes later.
fn established(table: impl BufRead, addresses: &[IpAddr]) -> Vec<EstablishedSocket> {
    let mut listeners = BTreeSet::new();
    let mut connections = Vec::new();
    for ProcSocket { own, peer, state, .. } in rows(table).take(MAX_RECORDS_PER_CONTAINER) {
        if state == TCP_LISTEN {
            listeners.insert(own);
        }

        // Connections to the container itself take its loopback interface.
        let crosses_tap = addresses.contains(&own.ip()) && !addresses.contains(&peer.ip());
        if state == TCP_ESTABLISHED && crosses_tap {
            let listen_ips = [own.ip(), Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
            let is_accepted = listen_ips.into_iter().any(|ip| listeners.contains(&SocketAddr::new(ip, own.port())));
            connections.push(EstablishedSocket { own, peer, is_accepted });
        }
    }
    connections
}

/// The kernel prints an address as words of 32 bits in its own byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for at in (0..words.len()).step_by(8) {
        let word = u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }

    let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()?;
    Some((ip.to_canonical(), u16::from_str_radix(port, 16).ok()?).into())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn the_kernels_tables_name_who_listens() {
        let table = |protocol| listening_here(protocol).unwrap();
        let server = TcpListener::bind("127.0.0.7:0").unwrap();
        let client = std::net::TcpStream::connect(server.local_addr().unwrap()).unwrap();
        assert!(table(Protocol::Tcp).contains(&server.local_addr().unwrap()));
        assert!(!table(Protocol::Tcp).contains(&client.local_addr().unwrap()));
        let [server, client] = [0; 2].map(|_| UdpSocket::bind("127.0.0.7:0").unwrap());
        client.connect(server.local_addr().unwrap()).unwrap();
        assert!(table(Protocol::Udp).contains(&server.local_addr().unwrap()));
        assert!(!table(Protocol::Udp).contains(&client.local_addr().unwrap()));
    }
}
