//! IPv4 address conflict detection by ARP probe (RFC 5227). Packets to a duplicate address reach only one of the two
//! hosts, so peers cannot warn the other one.

use std::io::{self, ErrorKind, Read};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, bind};
use smoltcp::wire::{ArpOperation, ArpPacket, ArpRepr, EthernetAddress, EthernetFrame, EthernetProtocol, EthernetRepr};
use socket2::{Domain, Protocol, Socket, Type};

use crate::host::error::is_timeout_or_eintr;

const ARP_PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Detects a duplicate address: sends an ARP probe for `ip` on `interface`, and returns the MAC of another machine that
/// claims it, or `None` if none does in time. Runs in the calling thread's namespace, and needs CAP_NET_RAW.
pub(crate) fn find_address_conflict(interface: &str, ip: Ipv4Addr) -> io::Result<Option<EthernetAddress>> {
    let mut links: Vec<(String, LinkAddr)> = Vec::new();
    for entry in getifaddrs()? {
        if let Some(link) = entry.address.as_ref().and_then(|address| address.as_link_addr()) {
            links.push((entry.interface_name, *link));
        }
    }
    let (_, link) = links.iter().find(|(name, _)| name == interface).ok_or(ErrorKind::NotFound)?;
    let own_mac = EthernetAddress(link.addr().ok_or(ErrorKind::Unsupported)?);

    let protocol = i32::from((libc::ETH_P_ARP as u16).to_be());
    let mut socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(protocol)))?;
    bind(socket.as_raw_fd(), link)?;
    socket.send(&arp_probe(own_mac, ip))?;

    let deadline = Instant::now() + ARP_PROBE_TIMEOUT;
    let mut frame = [0; 128];
    loop {
        let time_left = deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() {
            return Ok(None);
        }
        socket.set_read_timeout(Some(time_left))?;
        let len = match socket.read(&mut frame) {
            Err(e) if is_timeout_or_eintr(&e) => continue,
            read => read?,
        };

        let Some(mac) = mac_claiming(&frame[..len], ip) else { continue };
        // This host's other interfaces on the link answer too, which is no conflict.
        let is_own_mac = links.iter().any(|(_, link)| link.addr() == Some(mac.0));
        if !is_own_mac {
            return Ok(Some(mac));
        }
    }
}

/// An ARP probe (RFC 5227): without a sender's IP address, neighbours do not cache the MAC address.
fn arp_probe(own: EthernetAddress, ip: Ipv4Addr) -> Vec<u8> {
    let ethernet =
        EthernetRepr { src_addr: own, dst_addr: EthernetAddress::BROADCAST, ethertype: EthernetProtocol::Arp };
    let arp = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Request,
        source_hardware_addr: own,
        source_protocol_addr: Ipv4Addr::UNSPECIFIED,
        target_hardware_addr: EthernetAddress([0; 6]),
        target_protocol_addr: ip,
    };
    let mut bytes = vec![0; ethernet.buffer_len() + arp.buffer_len()];
    let mut frame = EthernetFrame::new_unchecked(&mut bytes);
    ethernet.emit(&mut frame);
    arp.emit(&mut ArpPacket::new_unchecked(frame.payload_mut()));
    bytes
}

/// The sender's MAC, if an ARP frame claims `ip`.
fn mac_claiming(frame: &[u8], ip: Ipv4Addr) -> Option<EthernetAddress> {
    let frame = EthernetFrame::new_checked(frame).ok()?;
    let packet = ArpPacket::new_checked(frame.payload()).ok()?;
    match ArpRepr::parse(&packet).ok()? {
        ArpRepr::EthernetIpv4 { source_hardware_addr, source_protocol_addr, .. } if source_protocol_addr == ip => {
            Some(source_hardware_addr)
        }
        _ => None,
    }
}
