//! Ping: ICMP echo requests and replies as raw sockets send and receive them (RFC 792, RFC 4443).

use super::checksum;

/// The length of an ICMP header.
pub const HEADER: usize = 8;

/// An echo request. The kernel completes the checksum of an ICMPv6 message, which covers the addresses.
pub fn request(v6: bool, identifier: u16, sequence: u16, payload: &[u8]) -> Vec<u8> {
    let mut message = vec![if v6 { 128 } else { 8 }, 0, 0, 0];
    message.extend(identifier.to_be_bytes());
    message.extend(sequence.to_be_bytes());
    message.extend(payload);
    if !v6 {
        let sum = !checksum::fold(checksum::sum(&message));
        message[2..4].copy_from_slice(&sum.to_be_bytes());
    }
    message
}

/// The ICMP message in what a raw socket has received: over IPv4 this is a whole packet.
pub fn message(v6: bool, received: &[u8]) -> Option<&[u8]> {
    match v6 {
        true => Some(received),
        false => received.get(usize::from(received.first()? & 0xf) * 4..),
    }
}

/// Whether a message is the echo reply to `request`: all but type and checksum is the same.
pub fn answers(v6: bool, message: &[u8], request: &[u8]) -> bool {
    let kind = if v6 { 129 } else { 0 };
    message.first() == Some(&kind) && message.get(4..) == request.get(4..)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_its_checksum_and_its_answer() {
        let sent = request(false, 0x1234, 1, b"abc");
        assert_eq!(checksum::fold(checksum::sum(&sent)), 0xffff);
        for v6 in [false, true] {
            let sent = request(v6, 7, 9, b"payload");
            let mut answer = sent.clone();
            assert!(!answers(v6, &answer, &sent), "the request itself");
            answer[0] = if v6 { 129 } else { 0 };
            assert!(answers(v6, &answer, &sent) && !answers(v6, &answer, &request(v6, 7, 8, b"payload")));
            let header = if v6 { Vec::new() } else { [&[0x46][..], &[0; 23]].concat() };
            assert_eq!(message(v6, &[&header, &answer[..]].concat()), Some(&answer[..]));
        }
        assert_eq!(message(false, &[]), None);
        assert_eq!(message(false, &[0x4f, 0]), None);
    }
}
