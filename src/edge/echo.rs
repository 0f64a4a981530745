//! Builds ICMP echo requests, and parses echo replies and ICMP errors.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use smoltcp::wire::Icmpv4Packet;

use super::failure;
use crate::core::edge::message::EgressFailure;

const ICMP_ECHO_HEADER_LEN: usize = 8;

/// An echo reply, or an ICMP error about an echo request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum EchoResponse<'a> {
    Answer { identifier: u16, sequence: u16, payload: &'a [u8] },
    Error { identifier: u16, to: IpAddr, failure: EgressFailure },
}

/// An echo request. The kernel completes the checksum of an ICMPv6 message.
pub(super) fn request(v6: bool, identifier: u16, sequence: u16, payload: &[u8]) -> Vec<u8> {
    let mut message = vec![if v6 { 128 } else { 8 }, 0, 0, 0];
    message.extend(identifier.to_be_bytes());
    message.extend(sequence.to_be_bytes());
    message.extend(payload);
    if !v6 {
        Icmpv4Packet::new_unchecked(&mut message).fill_checksum();
    }
    message
}

/// Reads what a raw socket has received: over IPv4 this is a whole packet, over IPv6 the message.
pub(super) fn parse(v6: bool, received: &[u8]) -> Option<EchoResponse<'_>> {
    let message = if v6 { received } else { received.get(v4_header(received)?..)? };
    let [kind, code, ..] = *message.get(..ICMP_ECHO_HEADER_LEN)? else { return None };
    if kind == (if v6 { 129 } else { 0 }) {
        let (identifier, sequence) = (word(message, 4)?, word(message, 6)?);
        return Some(EchoResponse::Answer { identifier, sequence, payload: &message[ICMP_ECHO_HEADER_LEN..] });
    }
    // ICMPv4 has the MTU in the lower 16 bits of the word (RFC 1191), and ICMPv6 in all 32.
    let mtu = u32::from(word(message, 6)?) | if v6 { u32::from(word(message, 4)?) << 16 } else { 0 };
    let failure = failure::of_icmp(v6, kind, code, mtu)?;
    let (to, request) = quoted(v6, &message[ICMP_ECHO_HEADER_LEN..])?;
    let identifier = word(request, 4)?;
    (request[0] == if v6 { 128 } else { 8 }).then_some(EchoResponse::Error { identifier, to, failure })
}

/// Parses the packet that an ICMP error quotes: its destination, and its ICMP message.
fn quoted(v6: bool, packet: &[u8]) -> Option<(IpAddr, &[u8])> {
    if v6 {
        let to: [u8; 16] = packet.get(24..40)?.try_into().ok()?;
        return (packet[6] == 58).then_some((Ipv6Addr::from(to).into(), &packet[40..]));
    }
    let to: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    (packet[9] == 1).then_some((Ipv4Addr::from(to).into(), packet.get(v4_header(packet)?..)?))
}

fn v4_header(packet: &[u8]) -> Option<usize> {
    Some(usize::from(packet.first()? & 0xf) * 4)
}

fn word(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An IP header that is as long as it says.
    fn header(v6: bool, to: IpAddr) -> Vec<u8> {
        let mut header = vec![0; if v6 { 40 } else { 24 }];
        let (protocol, at) = if v6 { (6, 24) } else { (9, 16) };
        header[0] = if v6 { 0x60 } else { 0x46 };
        header[protocol] = if v6 { 58 } else { 1 };
        match to {
            IpAddr::V4(ip) => header[at..at + 4].copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => header[at..at + 16].copy_from_slice(&ip.octets()),
        }
        header
    }

    fn received(v6: bool, message: &[u8]) -> Vec<u8> {
        let outer = if v6 { Vec::new() } else { header(false, [10, 0, 0, 1].into()) };
        [&outer, message].concat()
    }

    #[test]
    fn answers_and_errors_name_the_request() {
        for to in ["192.0.2.1", "2001:db8::1"].map(|to| to.parse::<IpAddr>().unwrap()) {
            let v6 = to.is_ipv6();
            let request = request(v6, 7, 9, b"payload");
            let mut answer = request.clone();
            answer[0] = if v6 { 129 } else { 0 };
            let heard = EchoResponse::Answer { identifier: 7, sequence: 9, payload: b"payload" };
            assert_eq!(parse(v6, &received(v6, &answer)), Some(heard));
            let error = [if v6 { 2 } else { 3 }, if v6 { 0 } else { 4 }, 0, 0, 0, 0, 5, 120];
            let error = received(v6, &[&error[..], &header(v6, to), &request].concat());
            let failure = EgressFailure::TooBig(1400);
            assert_eq!(parse(v6, &error), Some(EchoResponse::Error { identifier: 7, to, failure }));
            for length in 0..error.len() {
                // A truncated message must not panic.
                let _ = parse(v6, &error[..length]);
            }
            assert_eq!(parse(v6, &received(v6, &request)), None, "others' requests");
        }
    }

    #[test]
    fn a_request_has_its_checksum() {
        let message = request(false, 0x1234, 1, b"abc");
        let words = message.chunks(2).map(|w| u32::from(w[0]) << 8 | w.get(1).map_or(0, |b| u32::from(*b)));
        let sum: u32 = words.sum();
        assert_eq!((sum >> 16) + (sum & 0xffff), 0xffff);
    }
}
