//! Connections that the container gives up, and peers that fall silent.

use super::*;

const TO_EDGE: FrameVerdict = FrameVerdict::To(ForwardTarget::Port(EDGE));

impl SwitchLab {
    fn segment(&mut self, v6: bool, flags: u8, sequence: u32, payload: &[u8]) -> FrameVerdict {
        let packet = Packet { ports: (40_000, 80), flags, sequence, ..Packet::tcp(payload) };
        let mut frame = self.sent(v6, packet, Sum::Complete);
        self.port(A, &mut frame)
    }

    /// A connection whose SYN has the sequence number 99, and has been answered by the edge.
    fn answered(v6: bool) -> (SwitchLab, EdgeFlowId) {
        let mut lab = lab();
        lab.segment(v6, flag::SYN, 99, b"");
        let [EdgeOrder::Connect { flow, .. }] = lab.orders()[..] else { panic!("no order") };
        lab.hear(EdgeReport::Connected { flow });
        lab.noticed();
        let mut answer = Packet { v6, flags: flag::SYN | flag::ACK, ack: 100, ..Packet::tcp(b"") }.build(Sum::Complete);
        let view = View::parse(&answer).unwrap();
        translate(&mut answer, &view, false, Side::Destination, SocketAddr::new(flow.address(v6), EDGE_FLOW_PORT));
        assert_eq!(lab.port(EDGE, &mut answer), FrameVerdict::To(ForwardTarget::Port(A)));
        (lab, flow)
    }
}

#[test]
fn a_reset_for_the_syn_ack_ends_the_connection_outside() {
    let (mut lab, flow) = SwitchLab::answered(false);
    assert_eq!(lab.segment(false, flag::RST, 5000, b""), TO_EDGE);
    assert_eq!(lab.orders(), [], "this one is for an earlier connection");
    assert_eq!(lab.segment(false, flag::RST, 100, b""), TO_EDGE);
    assert_eq!(lab.orders(), [EdgeOrder::End { flow }]);
}

#[test]
fn a_syn_with_another_sequence_number_is_a_new_connection() {
    let (mut lab, mut old) = SwitchLab::answered(false);
    assert_eq!((lab.segment(false, flag::SYN, 99, b""), lab.orders()), (TO_EDGE, vec![]));
    // The second time, the edge is still connecting.
    for sequence in [7000, 9000] {
        assert_eq!(lab.segment(false, flag::SYN, sequence, b""), FrameVerdict::Consumed);
        let [EdgeOrder::End { flow: ended }, EdgeOrder::Connect { flow, .. }] = lab.orders()[..] else { panic!() };
        assert_eq!(ended, old);
        assert_ne!(std::mem::replace(&mut old, flow), flow);
    }
}

#[test]
fn a_new_connection_leaves_the_edge_the_last_bytes_of_a_closed_one() {
    let (mut lab, _) = SwitchLab::answered(false);
    assert_eq!(lab.segment(false, flag::ACK | flag::FIN, 100, b"bye"), TO_EDGE);
    lab.segment(false, flag::SYN, 7000, b"");
    assert!(matches!(lab.orders()[..], [EdgeOrder::Connect { .. }]));
}

#[test]
fn a_keepalive_waits_until_the_peer_has_answered() {
    for (v6, payload) in [(false, &b""[..]), (true, b"x")] {
        let (mut lab, flow) = SwitchLab::answered(v6);
        assert_eq!(lab.segment(v6, flag::ACK, 100, b""), TO_EDGE);
        for _ in 0..2 {
            assert_eq!(lab.segment(v6, flag::ACK, 99, payload), FrameVerdict::Consumed);
        }
        assert_eq!((lab.orders(), lab.noticed()), (vec![EdgeOrder::ProbePeer { flow }], vec![]));
        lab.hear(EdgeReport::PeerLiveness { flows: vec![flow, flow], answers: true });
        let noticed = lab.noticed();
        let [(ForwardTarget::Port(EDGE), frame)] = &noticed[..] else { panic!("{noticed:?}") };
        let view = View::parse(frame).unwrap();
        assert_eq!(ends(frame), (SocketAddr::new(flow.address(v6), EDGE_FLOW_PORT), flow.edge(v6, true)));
        assert_eq!((view.dst, &frame[view.l4 + 4..view.l4 + 8]), (EDGE_MAC, &99u32.to_be_bytes()[..]));
    }
}

#[test]
fn data_for_a_stalled_peer_is_not_acknowledged() {
    let (mut lab, flow) = SwitchLab::answered(false);
    lab.hear(EdgeReport::PeerLiveness { flows: vec![flow], answers: false });
    assert_eq!(lab.segment(false, flag::ACK, 100, b"data"), FrameVerdict::Drop(DropReason::PeerSilent));
    assert_eq!(lab.segment(false, flag::ACK, 104, b""), TO_EDGE);
    lab.hear(EdgeReport::PeerLiveness { flows: vec![flow], answers: true });
    assert_eq!(lab.segment(false, flag::ACK, 100, b"data"), TO_EDGE);
}
