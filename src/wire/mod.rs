//! Reads and writes packet formats. All functions work on slices, and have no state and no clock.
//! No input causes a panic.
//!
//! | module | what it reads or writes | from |
//! | --- | --- | --- |
//! | [`mac`] | Ethernet addresses | IEEE 802 |
//! | [`frame`] | one Ethernet frame, parsed once into a [`frame::View`] | IEEE 802.3, RFC 791, 8200 |
//! | [`protocol`] | transport protocols, by name | – |
//! | [`vxlan`] | the eight bytes in front of a frame on UDP 4789 | RFC 7348 |
//! | [`sealed`] | encrypted frames, and other datagrams on the VXLAN port | – |
//! | [`verify`] | frames with which `network verify` checks an encrypted network | – |
//! | [`vnet`] | the ten bytes in front of a frame on a TAP | virtio 1.2, 5.1.6 |
//! | [`checksum`] | Internet checksums, whole, partial and incremental | RFC 1071, 1624 |
//! | [`mss`] | the segment size in a TCP SYN, lowered to fit the path MTU | RFC 9293, 6691 |
//! | [`echo`] | pings as raw sockets send and receive them | RFC 792, 4443 |
//! | [`ecn`] | congestion marks across a tunnel's ends | RFC 6040 |
//! | [`gso`] | a super-frame cut into frames that fit the path | – |
//! | [`ufo`] | a virtual machine's long datagram cut into fragments | RFC 791, 8200 |
//! | [`coalesce`] | frames of a flow joined into a super-frame (GRO) | – |
//! | [`quote`] | the packet that an ICMP error quotes | RFC 792, 4443 |
//! | [`readdress`] | address translation, with incremental checksums | RFC 1624 |
//! | [`pcapng`] | capture files | draft-ietf-opsawg-pcapng |
//! | [`partial`] | received frames with unfinished checksums or segmentation | – |
//!
//! Containers and strangers choose the bytes that reach this module, so every parser has a fuzz
//! target under `fuzz/`.

pub mod checksum;
pub mod coalesce;
pub mod echo;
pub mod ecn;
pub mod frame;
pub mod gso;
pub mod mac;
pub mod mss;
pub mod partial;
pub mod pcapng;
pub mod protocol;
pub mod quote;
pub mod readdress;
pub mod sealed;
#[cfg(test)]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod ufo;
pub mod verify;
pub mod vnet;
pub mod vxlan;

/// The big-endian number at `at`.
fn get16(bytes: &[u8], at: usize) -> u16 {
    u16::from_be_bytes([bytes[at], bytes[at + 1]])
}

/// Writes a big-endian number at `at`.
fn put16(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_be_bytes());
}
