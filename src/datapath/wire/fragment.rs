//! IPv4 fragmentation on the way (RFC 791, section 3.2), for the packets that no ICMP error makes smaller.

use super::frame::{Net, SMALLEST_MTU_V6, View};
use super::ufo::{MIN_FRAGMENT_PAYLOAD, write_length_and_offset};

/// Whether a packet has DF. An IPv6 packet without a fragment header counts as one that has.
#[inline]
pub(crate) fn forbids_fragments(frame: &[u8], view: &View) -> bool {
    const IPV4_DONT_FRAGMENT: u8 = 0x40;
    !view.fragment && (view.net == Net::V6 || frame[View::L3 + 6] & IPV4_DONT_FRAGMENT != 0)
}

/// Whether an IP packet of `len` bytes must be carried in fragments where it does not fit, because an ICMP error may
/// not make its sender go lower.
///
/// IPv6 never goes below 1,280 bytes (RFC 8200, section 5). Linux has a floor for IPv4 too, which is as high on some
/// kernels, and which `net.ipv4.route.min_pmtu` can raise. At that floor, it clears DF and relies on the routers.
#[inline]
pub(crate) fn cannot_shrink(frame: &[u8], view: &View, len: usize) -> bool {
    len <= usize::from(SMALLEST_MTU_V6)
        && (view.net == Net::V6 || view.net == Net::V4 && !forbids_fragments(frame, view))
}

/// Splits an IPv4 packet, which may be a fragment itself, into frames with packets of at most `mtu` bytes. `None` if
/// the header leaves too little room for data, or if the packet ends beyond the largest offset.
pub(crate) fn split_ipv4(frame: &[u8], mtu: u16) -> Option<Vec<Vec<u8>>> {
    let view = View::parse(frame).ok().filter(|view| view.net == Net::V4)?;
    let (headers, data) = frame[..view.end].split_at(view.l4);
    let (start, is_last) = view.piece(frame).map_or((0, true), |piece| (piece.offset, piece.last));

    // Fragment offsets count in units of 8 bytes.
    let step = (View::L3 + usize::from(mtu)).checked_sub(headers.len())? / 8 * 8;
    if step < MIN_FRAGMENT_PAYLOAD || start + data.len() > usize::from(u16::MAX) {
        return None;
    }

    let mut fragments = Vec::new();
    for (index, part) in data.chunks(step).enumerate() {
        let mut fragment = [headers, part].concat();
        let has_more = !is_last || (index + 1) * step < data.len();
        write_length_and_offset(&mut fragment, &view, start + index * step, has_more);
        fragments.push(fragment);
    }
    Some(fragments)
}

#[cfg(test)]
mod tests {
    use super::super::checksum;
    use super::super::testing::{Packet, Sum};
    use super::*;

    #[test]
    fn fragments_of_fragments_fit_and_make_the_whole_packet() {
        let payload: Vec<u8> = (0..=u8::MAX).cycle().take(2000).collect();
        let whole = Packet { dont_fragment: false, extras: 1, ..Packet::udp(&payload) }.build(Sum::Complete);

        let halves = split_ipv4(&whole, 1280).unwrap();
        let fragments: Vec<_> = halves.iter().flat_map(|half| split_ipv4(half, 601).unwrap()).collect();

        let mut joined = Vec::new();
        for (index, fragment) in fragments.iter().enumerate() {
            let view = View::parse(fragment).unwrap();
            let piece = view.piece(fragment).unwrap();
            assert!(view.end - View::L3 <= 601);
            assert_eq!(checksum::fold(checksum::sum(&fragment[View::L3..view.l4])), 0xffff);
            assert_eq!((piece.offset, piece.last), (joined.len(), index + 1 == fragments.len()));
            joined.extend_from_slice(&fragment[view.l4..]);
        }
        assert_eq!(joined, whole[View::parse(&whole).unwrap().l4..]);
    }

    #[test]
    fn tiny_fragments_and_impossible_offsets_are_refused() {
        let mut frame = Packet { dont_fragment: false, ..Packet::udp(&[0; 1000]) }.build(Sum::Complete);
        assert_eq!(split_ipv4(&frame, 200), None);

        let view = View::parse(&frame).unwrap();
        write_length_and_offset(&mut frame, &view, 65_000, false);
        assert_eq!(split_ipv4(&frame, 600), None);
    }
}
