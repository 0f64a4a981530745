//! DNS at a network's gateway address, for VMs and processes of the host, which cannot use the resolver at
//! 127.0.0.11. Queries and answers are whole frames with UDP datagrams. An answer never exceeds the network's MTU.

use crate::core::frames::envelope::{DEFAULT_HOP_LIMIT, FrameEnvelope};
use crate::wire::frame::{View, protocol};
use crate::wire::gso::Split;
use crate::wire::vnet::Gso;

/// The domain of all names of the cluster. Programs that look up a name without a dot only in search domains find
/// `db` as `db.vxmesh.internal`. ICANN reserves `internal` for private use, so no public name collides.
pub const CLUSTER_DOMAIN: &str = "vxmesh.internal";

const GATEWAY_DNS_PORT: u16 = 53;
const DNS_UDP_HEADER_LEN: usize = 8;

/// Whether a frame to the gateway looks like a query. Only checks the headers.
pub(crate) fn is_question(view: &View) -> bool {
    view.protocol == protocol::UDP && !view.fragment && view.ports.1 == GATEWAY_DNS_PORT
}

/// Copies each query of a frame into a frame of its own. Only a super-frame has several.
pub(crate) fn queries(frame: &[u8], view: &View, gso: Option<Gso>) -> Vec<Vec<u8>> {
    let Some(split) = gso.and_then(|gso| Split::new(frame, view, gso)) else { return vec![frame.to_vec()] };

    let mut queries = vec![vec![0; split.segment_len()]; split.segments()];
    for (index, query) in queries.iter_mut().enumerate() {
        let len = split.write(index, query);
        query.truncate(len);
    }
    queries
}

/// The UDP datagram in a query's frame, with its header.
pub fn datagram<'a>(frame: &'a [u8], view: &View) -> &'a [u8] {
    let datagram = &frame[view.l4..view.end];
    // `View::parse` has checked that the length is within the packet.
    let length = usize::from(u16::from_be_bytes([datagram[4], datagram[5]]));
    &datagram[..length]
}

/// The DNS message in a query's frame.
pub fn message<'a>(frame: &'a [u8], view: &View) -> &'a [u8] {
    &datagram(frame, view)[DNS_UDP_HEADER_LEN..]
}

/// The longest answer in bytes, for IP packets of up to `mtu` bytes.
pub fn room(view: &View, mtu: u16) -> u16 {
    let header = if view.source.is_ipv4() { 20 } else { 40 };
    mtu.saturating_sub(header + DNS_UDP_HEADER_LEN as u16)
}

/// Writes the frame with an answer to the query in `view`. `None` if the message is longer than
/// a datagram can be.
pub fn answer(view: &View, message: &[u8]) -> Option<Vec<u8>> {
    let (to, from) = view.ports;
    let envelope =
        FrameEnvelope { from: (view.dst, view.destination), to: (view.src, view.source), hop_limit: DEFAULT_HOP_LIMIT };
    let mut frame = Vec::new();
    envelope.write_datagram(&mut frame, (from, to), message);
    if frame.is_empty() { None } else { Some(frame) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::checksum;
    use crate::wire::testing::{Packet, Sum};
    use crate::wire::vnet::Kind;

    fn question(v6: bool) -> (Vec<u8>, View) {
        let packet = Packet { v6, ports: (40_000, 53), ..Packet::udp(b"a question") };
        let frame = packet.build(Sum::Complete);
        let view = View::parse(&frame).unwrap();
        (frame, view)
    }

    #[test]
    fn a_super_frame_is_split_into_its_queries() {
        for v6 in [false, true] {
            let frame = Packet { v6, ports: (40_000, 53), ..Packet::udp(b"firstotherend") }.build(Sum::Partial);
            let view = View::parse(&frame).unwrap();

            let queries = queries(&frame, &view, Some(Gso { kind: Kind::of(&view).unwrap(), size: 5 }));

            let messages = Vec::from_iter(queries.iter().map(|query| message(query, &View::parse(query).unwrap())));
            assert_eq!(messages, [&b"first"[..], b"other", b"end"]);
        }
    }

    #[test]
    fn an_answer_goes_back_where_the_question_came_from() {
        for v6 in [false, true] {
            let (frame, asked) = question(v6);
            assert!(is_question(&asked));
            assert_eq!(message(&frame, &asked), b"a question");
            let answer = answer(&asked, b"an answer").unwrap();
            let view = View::parse(&answer).unwrap();
            assert_eq!((view.src, view.dst), (asked.dst, asked.src));
            assert_eq!((view.source, view.destination), (asked.destination, asked.source));
            assert_eq!(view.ports, (53, 40_000));
            assert_eq!(message(&answer, &view), b"an answer");
            let datagram = &answer[view.l4..view.end];
            let pseudo = checksum::pseudo_header(view.addresses(&answer), 17, datagram.len());
            assert_eq!(checksum::fold(pseudo + checksum::sum(datagram)), 0xffff);
        }
    }

    #[test]
    fn only_datagrams_to_port_53_are_questions() {
        let (_, view) = question(false);
        assert!(!is_question(&View { ports: (53, 40_000), ..view }));
        assert!(!is_question(&View { fragment: true, ..view }));
        assert!(!is_question(&View { protocol: protocol::TCP, ..view }));
    }

    #[test]
    fn an_answer_fits_the_networks_packets() {
        let (_, view) = question(false);
        assert_eq!(room(&view, 1450), 1422);
        assert_eq!(room(&question(true).1, 1450), 1402);
        assert_eq!(answer(&view, &[0; 1422]).unwrap().len(), View::L3 + 1450);
        assert_eq!(answer(&view, &[0; 65_536]), None);
    }
}
