//! UFO (UDP fragmentation offload, virtio 1.2, section 5.1.6.2): splits a UDP datagram into IP fragments. VMs with
//! Linux before 4.14 leave this work, and the checksum, to their NIC.

use super::frame::{Net, View, protocol};
use super::vnet::Kind;
use super::{checksum, put16};

/// The Next Header value of IPv6's fragment header.
const NEXTHDR_FRAGMENT: u8 = 44;
/// The least data in a fragment but the last, in bytes. Long headers must not make thousands of fragments.
pub(super) const MIN_FRAGMENT_PAYLOAD: usize = 256;

/// Does UDP fragmentation offload (UFO) in software: computes the checksum of the UDP datagram in `frame`, and splits
/// the datagram into IP fragments of at most `mtu` bytes, each in its own Ethernet frame. `id` is the identification
/// for IPv6's fragment header.
///
/// `None` if the frame is no UDP datagram, if its headers cannot be repeated in each fragment, or if they leave too
/// little room for data.
pub fn cut(frame: &mut [u8], mtu: u16, id: u32) -> Option<Vec<Vec<u8>>> {
    let view = View::parse(frame).ok().filter(|view| Kind::of(view) == Some(Kind::Udp))?;
    let datagram_len = view.end - view.l4;
    write_udp_checksum(frame, &view);

    let headers = fragment_headers(frame, &view, id)?;
    // Fragment offsets count in units of 8 bytes, so the data of a fragment is rounded down to a multiple of 8.
    let fragment_data_len = (View::L3 + usize::from(mtu)).checked_sub(headers.len())? / 8 * 8;
    if fragment_data_len < MIN_FRAGMENT_PAYLOAD {
        return None;
    }

    let mut fragments = Vec::with_capacity(datagram_len.div_ceil(fragment_data_len));
    for (index, data) in frame[view.l4..view.end].chunks(fragment_data_len).enumerate() {
        let mut fragment = [&headers, data].concat();
        let has_more = (index + 1) * fragment_data_len < datagram_len;
        write_length_and_offset(&mut fragment, &view, index * fragment_data_len, has_more);
        fragments.push(fragment);
    }
    Some(fragments)
}

/// Computes the checksum of the whole datagram, and writes it into the UDP header.
fn write_udp_checksum(frame: &mut [u8], view: &View) {
    let datagram_len = view.end - view.l4;
    let checksum_at = view.l4 + Kind::Udp.checksum_offset();
    put16(frame, checksum_at, 0);
    let pseudo = checksum::pseudo_header(view.addresses(frame), protocol::UDP, datagram_len);
    put16(frame, checksum_at, checksum::finish(pseudo + checksum::sum(&frame[view.l4..view.end])));
}

/// The headers of each fragment.
fn fragment_headers(frame: &[u8], view: &View, id: u32) -> Option<Vec<u8>> {
    let mut headers = frame[..view.l4].to_vec();
    if view.net == Net::V6 {
        let mut next = View::L3 + 6;
        let mut end = View::L3 + 40;
        // Hop-by-hop and destination options stay in front of the fragment header (RFC 8200, section 4.5).
        while matches!(headers[next], 0 | 60) {
            next = end;
            end = end + 8 + 8 * usize::from(headers[end + 1]);
        }
        if headers[next] != protocol::UDP {
            return None;
        }
        headers[next] = NEXTHDR_FRAGMENT;
        headers.extend([protocol::UDP, 0, 0, 0]);
        headers.extend(id.to_be_bytes());
    }
    Some(headers)
}

/// Writes a fragment's length, and its offset in bytes. `view` is that of the whole datagram.
pub(super) fn write_length_and_offset(fragment: &mut [u8], view: &View, offset: usize, more: bool) {
    let length = (fragment.len() - View::L3) as u16;
    if view.net == Net::V6 {
        put16(fragment, View::L3 + 4, length - 40);
        put16(fragment, view.l4 + 2, offset as u16 | u16::from(more));
    } else {
        let ip = &mut fragment[View::L3..view.l4];
        put16(ip, 2, length);
        put16(ip, 6, (offset / 8) as u16 | (u16::from(more) << 13));
        put16(ip, 10, 0);
        put16(ip, 10, !checksum::fold(checksum::sum(ip)));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::testing::{Packet, Sum};
    use super::*;

    proptest! {
        #[test]
        fn fragments_fit_and_make_the_complete_datagram(
            v6: bool, extras in 0usize..3, length in 1500usize..9000, mtu in 576u16..1500,
        ) {
            let payload: Vec<u8> = (0..length).map(|n| (n % 251) as u8).collect();
            let packet = Packet { v6, extras, ..Packet::udp(&payload) };
            let mut datagram: Vec<u8> = Vec::new();
            for fragment in cut(&mut packet.build(Sum::Partial), mtu, 7).unwrap() {
                let view = View::parse(&fragment).unwrap();
                let piece = view.piece(&fragment).unwrap();
                prop_assert!(fragment.len() <= View::L3 + usize::from(mtu));
                prop_assert_eq!(piece.offset, datagram.len());
                datagram.extend(&fragment[view.l4..view.end]);
                prop_assert_eq!(piece.last, datagram.len() == length + 8);
            }
            prop_assert_eq!(&datagram[..], &packet.build(Sum::Complete)[packet.l4()..]);
        }
    }

    #[test]
    fn other_transports_and_tiny_fragments_are_refused() {
        assert_eq!(cut(&mut Packet::tcp(&[1; 3000]).build(Sum::Partial), 1280, 7), None);
        for mtu in [0, 20, 100] {
            assert_eq!(cut(&mut Packet::udp(&[1; 3000]).build(Sum::Partial), mtu, 7), None);
        }
    }
}
