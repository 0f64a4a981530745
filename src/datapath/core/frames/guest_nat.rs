//! 1:1 NAT of MAC and IPv4 address, for VMs that were restored from a snapshot.
//!
//! Inside, all clones of a VM have the addresses of the saved one. On the network, each clone has the addresses of
//! its endpoint.

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};

use crate::wire::frame::{Net, View, protocol};
use crate::wire::mac::Mac;
use crate::wire::nat::{Side, is_partial, readdress, readdress_error};
use crate::wire::quote::Quote;
use crate::wire::vnet::{self, Header, Offload};

/// The offsets of MAC and IPv4 address in an ARP frame: the sender's, then the target's.
const ARP_ADDRESS_OFFSETS: [(usize, usize); 2] = [(22, 28), (32, 38)];

/// A VM's MAC and IPv4 address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct GuestAddress {
    /// The MAC.
    pub mac: Mac,
    /// The address.
    pub ip: Ipv4Addr,
}

/// Translates between a VM's own addresses and its endpoint's.
#[derive(Debug)]
pub struct GuestNat {
    inside: GuestAddress,
    outside: GuestAddress,
    /// The VM's last source address. A VM that has asked DHCP for an address since its restore uses the endpoint's.
    /// `None` after a start of the daemon.
    uses: Cell<Option<Ipv4Addr>>,
}

impl GuestNat {
    /// `outside` are the addresses of the VM's endpoint.
    pub fn new(inside: GuestAddress, outside: GuestAddress) -> GuestNat {
        GuestNat { inside, outside, uses: Cell::new(None) }
    }

    /// SNAT for a frame from the VM.
    pub fn leave(&self, header: [u8; vnet::LEN], frame: &mut [u8]) {
        let Ok(view) = View::parse(frame) else { return };
        if view.src == self.inside.mac {
            frame[6..12].copy_from_slice(&self.outside.mac.0);
        }
        let ips = [self.inside.ip, self.outside.ip];
        if let Some(ip) = ips.into_iter().find(|ip| view.source == IpAddr::V4(*ip)) {
            self.uses.set(Some(ip));
        }
        self.replace(header, frame, &view, Side::Source, (self.inside, self.outside));
    }

    /// The addresses to deliver a frame to: both, until the VM has sent. The VM drops the copy for an address that
    /// it does not have.
    pub fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        let both = [self.inside.ip, self.outside.ip];
        both.into_iter().filter(|ip| self.uses.get().is_none_or(|used| used == *ip))
    }

    /// DNAT for a frame to the VM, which has the address `ip`.
    pub fn enter(&self, header: [u8; vnet::LEN], frame: &mut [u8], ip: Ipv4Addr) {
        let Ok(view) = View::parse(frame) else { return };
        if view.dst == self.outside.mac {
            frame[..6].copy_from_slice(&self.inside.mac.0);
        }
        let inside = GuestAddress { ip, ..self.inside };
        self.replace(header, frame, &view, Side::Destination, (self.outside, inside));
    }

    /// Applies 1:1 NAT to a frame of a VM that was restored from a snapshot, and so has other addresses inside than on
    /// the network. Replaces `old` with `new` in ARP, IPv4, ICMP errors and DHCP, but not in the Ethernet header.
    ///
    /// `side` says whether the VM is the packet's source or destination. `header` is the frame's virtio-net header,
    /// which tells whether the transport checksum is still partial.
    fn replace(
        &self,
        header: [u8; vnet::LEN],
        frame: &mut [u8],
        view: &View,
        side: Side,
        (old, new): (GuestAddress, GuestAddress),
    ) {
        let vm_ip = if side == Side::Source { view.source } else { view.destination };
        let has_old_ip = vm_ip == IpAddr::V4(old.ip);

        match view.net {
            Net::Arp => {
                let (mac_at, ip_at) = ARP_ADDRESS_OFFSETS[usize::from(side == Side::Destination)];
                if frame[mac_at..mac_at + 6] == old.mac.0 {
                    frame[mac_at..mac_at + 6].copy_from_slice(&new.mac.0);
                }
                if has_old_ip {
                    frame[ip_at..ip_at + 4].copy_from_slice(&new.ip.octets());
                }
            }

            Net::V4 if has_old_ip => {
                let offload = Header::from_bytes(header).check(view).unwrap_or(Offload::NONE);
                // An ICMP error has the VM's address in the packet that it quotes too.
                match Quote::read(frame, view) {
                    Some(quote) => readdress_error(frame, view, &quote, side, new.ip.into()),
                    None => readdress(frame, view, is_partial(&offload, view), side, new.ip.into()),
                }
                // A DHCP message has the address in its payload too.
                replace_in_lease(frame, view, old.ip, new.ip);
            }
            _ => {}
        }
    }
}

/// Rewrites the client's address in a DHCP message, so that a lease from before the snapshot stays valid.
fn replace_in_lease(frame: &mut [u8], view: &View, old: Ipv4Addr, new: Ipv4Addr) {
    /// The offsets of `ciaddr` and `yiaddr` (RFC 2131, section 2).
    const DHCP_CLIENT_ADDRESS_OFFSETS: [usize; 2] = [12, 16];
    if view.protocol != protocol::UDP || !matches!(view.ports, (67, 68) | (68, 67)) {
        return;
    }
    for at in DHCP_CLIENT_ADDRESS_OFFSETS.map(|at| view.payload + at) {
        if let Some(ip) = frame[..view.end].get_mut(at..at + 4).filter(|ip| **ip == old.octets()) {
            ip.copy_from_slice(&new.octets());
            // A UDP checksum of 0 means none, which IPv4 allows (RFC 768).
            frame[view.l4 + 6..view.l4 + 8].fill(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::testing::{Packet, Sum, ones_sum};

    const NO_WORK: [u8; vnet::LEN] = [0; vnet::LEN];

    /// [`Packet`]s go from address 1 to address 2.
    const fn address(last: u8) -> GuestAddress {
        GuestAddress { mac: Mac([2, 66, 10, 0, 0, last]), ip: Ipv4Addr::new(10, 0, 0, last) }
    }

    fn is_sound(frame: &[u8]) -> bool {
        let length = (frame.len() as u16 - 34).to_be_bytes();
        let transport = [&frame[26..34], &[0, frame[23]], &length, &frame[34..]];
        ones_sum(&[&frame[14..34]]) == 0xffff && ones_sum(&transport) == 0xffff
    }

    fn packet(to: u8) -> Vec<u8> {
        Packet { mac: to, ..Packet::tcp(b"hello") }.build(Sum::Complete)
    }

    #[test]
    fn packets_leave_with_the_endpoints_addresses() {
        let guest = GuestNat::new(address(1), address(9));
        let mut frame = packet(2);
        guest.leave(NO_WORK, &mut frame);
        let view = View::parse(&frame).unwrap();
        assert_eq!((view.src, view.source), (address(9).mac, address(9).ip.into()));
        assert_eq!((view.dst, view.destination), (address(2).mac, address(2).ip.into()));
        assert!(is_sound(&frame));
    }

    #[test]
    fn packets_enter_with_the_addresses_that_the_machine_knows() {
        let guest = GuestNat::new(address(7), address(2));
        let mut frame = packet(2);
        guest.enter(NO_WORK, &mut frame, address(7).ip);
        let view = View::parse(&frame).unwrap();
        assert_eq!((view.dst, view.destination), (address(7).mac, address(7).ip.into()));
        assert!(is_sound(&frame));
    }

    /// After a restart of the daemon, nobody knows which address the VM uses.
    #[test]
    fn frames_enter_for_both_addresses_until_the_machine_has_sent() {
        let guest = GuestNat::new(address(1), address(9));
        let addresses = |guest: &GuestNat| guest.addresses().collect::<Vec<_>>();
        assert_eq!(addresses(&guest), [address(1).ip, address(9).ip]);
        guest.leave(NO_WORK, &mut packet(2));
        assert_eq!(addresses(&guest), [address(1).ip]);
        // Packets come from address 1.
        let guest = GuestNat::new(address(7), address(1));
        guest.leave(NO_WORK, &mut packet(2));
        assert_eq!(addresses(&guest), [address(1).ip]);
        let mut frame = packet(2);
        GuestNat::new(address(7), address(2)).enter(NO_WORK, &mut frame, address(2).ip);
        let view = View::parse(&frame).unwrap();
        assert_eq!((view.dst, view.destination), (address(7).mac, address(2).ip.into()));
    }

    #[test]
    fn a_lease_goes_on_after_the_restore() {
        let guest = GuestNat::new(address(1), address(9));
        let mut lease = [0; 236];
        lease[12..16].copy_from_slice(&address(1).ip.octets());
        let packet = Packet { mac: 2, ports: (68, 67), ..Packet::udp(&lease) };
        let mut frame = packet.build(Sum::Complete);
        guest.leave(NO_WORK, &mut frame);
        let view = View::parse(&frame).unwrap();
        assert_eq!(frame[view.payload + 12..view.payload + 16], address(9).ip.octets());
        assert_eq!(frame[view.l4 + 6..view.l4 + 8], [0, 0]);
    }

    #[test]
    fn arp_names_the_endpoint_outside() {
        let arp = |sender: GuestAddress, target: GuestAddress| {
            let start: [&[u8]; 4] = [&target.mac.0, &sender.mac.0, &[8, 6], &[0, 1, 8, 0, 6, 4, 0, 2]];
            let macs = [(sender.mac, sender.ip), (target.mac, target.ip)];
            let macs = macs.map(|(mac, ip)| [&mac.0[..], &ip.octets()].concat());
            [start.concat(), macs.concat()].concat()
        };
        let guest = GuestNat::new(address(1), address(9));
        let mut frame = arp(address(1), address(2));
        guest.leave(NO_WORK, &mut frame);
        assert_eq!(frame, arp(address(9), address(2)));
        let mut frame = arp(address(2), address(9));
        guest.enter(NO_WORK, &mut frame, address(1).ip);
        assert_eq!(frame, arp(address(2), address(1)));
    }
}
