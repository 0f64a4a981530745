//! The sending side of the workloads: UDP, GSO and SYN floods.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};

use super::Container;
use super::receivers::PORT;
use super::threads::{Rate, Threads};
use crate::wire::checksum;

const TCP_HEADER: usize = 20;
const UDP_HEADER: usize = 8;
/// Bytes of payload that fill the smallest Ethernet frame.
const SMALL: usize = 18;
const SYN: u8 = 0x02;

/// Small datagrams at a rate. The lengths vary, because vxmesh coalesces datagrams of equal length, and a coalesced
/// frame costs the receiver less.
pub(super) fn udp(threads: &mut Threads, from: &Container, to: Ipv4Addr, rate: Rate) -> io::Result<()> {
    let socket = connect(from, to)?;
    let mut lengths = (SMALL..2 * SMALL).cycle();
    threads.send(rate, move || {
        let length = lengths.next().unwrap_or(SMALL);
        socket.send(&[0x5a; 2 * SMALL][..length]).map(drop)
    });
    Ok(())
}

/// GSO batches of `count` small datagrams each, as fast as possible.
pub(super) fn gso_batches(threads: &mut Threads, from: &Container, to: Ipv4Addr, count: usize) -> io::Result<()> {
    let (socket, payload) = (connect(from, to)?, vec![0x5a; SMALL * count]);
    setsockopt(&socket, sockopt::UdpGsoSegment, &(SMALL as i32))?;
    threads.send(Rate::Unlimited, move || socket.send(&payload).map(drop));
    Ok(())
}

/// A UDP socket that may also send multicast and broadcast.
fn connect(from: &Container, to: Ipv4Addr) -> io::Result<Socket> {
    from.namespace.run_io(|| {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
        socket.set_broadcast(true)?;
        socket.set_multicast_if_v4(&from.ip)?;
        socket.bind(&SocketAddrV4::new(from.ip, 0).into())?;
        socket.connect(&SocketAddrV4::new(to, PORT).into())?;
        Ok(socket)
    })
}

/// TCP SYNs to random ports, from random ports.
pub(super) fn syn(threads: &mut Threads, from: &Container, to: Ipv4Addr) -> io::Result<()> {
    let mut header = [0; TCP_HEADER];
    header[12] = (TCP_HEADER as u8 / 4) << 4;
    header[13] = SYN;
    header[14] = 0xff; // The window.
    new_connections(threads, (from, to), libc::IPPROTO_TCP, header, Some(16))
}

/// UDP datagrams to random ports, from random ports.
pub(super) fn new_flows(threads: &mut Threads, from: &Container, to: Ipv4Addr) -> io::Result<()> {
    let mut header = [0; UDP_HEADER];
    header[5] = UDP_HEADER as u8;
    // The UDP checksum is optional over IPv4 (RFC 768).
    new_connections(threads, (from, to), libc::IPPROTO_UDP, header, None)
}

/// Sends a transport header in a loop, with random ports each time. `sum` is the offset of its checksum, if it has one.
fn new_connections<const N: usize>(
    threads: &mut Threads,
    (from, to): (&Container, Ipv4Addr),
    protocol: i32,
    mut header: [u8; N],
    sum: Option<usize>,
) -> io::Result<()> {
    // Not connected: ICMP errors would make sends on a connected socket fail.
    let raw = || Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::from(protocol)));
    let (socket, target) = (from.namespace.run_io(raw)?, SocketAddrV4::new(to, 0).into());
    let addresses = [from.ip.octets(), to.octets()].concat();
    let pseudo = checksum::pseudo_header(&addresses, protocol as u8, N);
    let mut random = 0x9e37_79b9_u32;
    threads.send(Rate::Unlimited, move || {
        // xorshift32
        random ^= random << 13;
        random ^= random >> 17;
        random ^= random << 5;
        header[..4].copy_from_slice(&random.to_be_bytes());
        if let Some(at) = sum {
            header[at..at + 2].fill(0);
            let sum = checksum::finish(pseudo + checksum::sum(&header));
            header[at..at + 2].copy_from_slice(&sum.to_be_bytes());
        }
        socket.send_to(&header, &target).map(drop)
    });
    Ok(())
}
