//! Packet formats: parsers and writers for Ethernet, IP, VXLAN and the virtio-net header, with checksums, GSO, GRO and
//! NAT.
//!
//! # Contracts
//!
//! * There is no I/O, no clock and no randomness. Functions work on the caller's slices, and rewrite them in place.
//! * Bytes from the network are untrusted, and no content of theirs causes a panic. Malformed input yields `None` or an
//!   error.
//! * [`frame::View::parse`] checks all lengths once, and later functions index by its offsets without checking again. A
//!   function that takes a frame and a [`frame::View`] needs the view of that same frame. With another one, it may
//!   panic or write a wrong packet.
//! * In the same way, a [`vnet::Offload`] must come from [`vnet::Header::check`], from [`partial::adopt`], or be built
//!   from the frame's view.
//! * Offsets count from the first byte of the Ethernet frame. An MTU is in bytes of IP packet.
//! * Parsing does not verify checksums. A transport checksum is either *complete* or *partial* (see [`vnet`]), and
//!   functions that rewrite TCP or UDP headers must be told which.
//! * A *super-frame* is a GSO frame: one set of headers with the payload of many segments. Its checksum is always
//!   partial.
//!
//! # Modules
//!
//! | module | what it reads or writes | from |
//! | --- | --- | --- |
//! | [`mac`] | MAC addresses | IEEE 802 |
//! | [`frame`] | one Ethernet frame, parsed once into a [`frame::View`] | IEEE 802.3, RFC 791, 8200 |
//! | [`protocol`] | transport protocols, by name | – |
//! | [`vxlan`] | the VXLAN header | RFC 7348 |
//! | `pair_tag` | two members' secret in that header's reserved bits | – |
//! | [`sealed`] | encrypted frames, and other datagrams on the VXLAN port | – |
//! | [`verify`] | frames with which `network verify` checks an encrypted network | – |
//! | [`vnet`] | the virtio-net header in front of a frame on a TAP | virtio 1.2, 5.1.6 |
//! | [`checksum`] | Internet checksums: whole, partial and incremental | RFC 1071, 1624 |
//! | [`mss`] | MSS clamping in TCP SYNs | RFC 9293, 6691 |
//! | [`echo`] | pings as raw sockets send and receive them | RFC 792, 4443 |
//! | [`ecn`] | ECN marks across a tunnel | RFC 6040 |
//! | [`gso`] | GSO: segments a super-frame | – |
//! | [`ufo`] | UFO: fragments a VM's long UDP datagram | RFC 791, 8200 |
//! | `fragment` | fragments an IPv4 packet for a narrow path | RFC 791 |
//! | [`coalesce`] | GRO: coalesces the frames of a flow into a super-frame | – |
//! | [`quote`] | the packet that an ICMP error quotes | RFC 792, 4443 |
//! | [`nat`] | NAT: rewrites addresses and ports, with incremental checksums | RFC 1624 |
//! | [`tls`] | the server name in a TLS ClientHello | RFC 8446, 6066 |
//! | `http`, `host_name` | the host and the framing of HTTP/1 requests; what it shares with `tls` | RFC 9112 |
//! | `http_proxy` | requests to an HTTP proxy, and its answer to CONNECT | RFC 9110, 9112 |
//! | [`pcapng`] | capture files | draft-ietf-opsawg-pcapng |
//! | [`partial`] | received frames whose checksum or segmentation offload never ran | – |
//!
//! Containers and other hosts choose the bytes that reach this module, so the parsers are fuzzed: see `fuzz/`.

pub mod checksum;
pub mod coalesce;
pub mod echo;
pub mod ecn;
pub(crate) mod fragment;
pub mod frame;
pub mod gso;
pub(crate) mod host_name;
pub(crate) mod http;
#[doc(hidden)]
pub mod http_proxy;
pub mod mac;
pub mod mss;
pub mod nat;
#[doc(hidden)]
pub mod pair_tag;
pub mod partial;
pub mod pcapng;
pub mod protocol;
pub mod quote;
pub mod sealed;
#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod tls;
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
