//! What `flows` says of connections that do not go well, and of crowds.

use super::*;

fn arp(operation: u8, sender: [u8; 4], target: [u8; 4], to: Mac) -> Vec<u8> {
    let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, operation];
    [&to.0[..], &[2; 6], &header, &[2; 6], &sender, &[0; 6], &target].concat()
}

/// A neighbor solicitation or advertisement about fd00::9.
fn nd(kind: u8) -> Vec<u8> {
    let target = "fd00::9".parse::<std::net::Ipv6Addr>().unwrap().octets();
    let mut frame = Packet { v6: true, ..Packet::udp(&target) }.build(Sum::Zero);
    (frame[0], frame[20]) = (0x33, 58);
    frame[54..62].copy_from_slice(&[kind, 0, 0, 0, 0, 0, 0, 0]);
    frame
}

#[test]
fn a_call_to_an_address_that_nobody_has_is_a_dropped_connection() {
    let (own, other) = ([10, 0, 0, 1], [10, 0, 0, 9]);
    let families = [
        (arp(1, own, other, Mac::BROADCAST), arp(2, other, own, Mac([2; 6])), "10.0.0.9"),
        (nd(135), nd(136), "fd00::9"),
    ];
    for (request, reply, target) in families {
        let mut lab = AccountingFixture::new();
        (0..3).for_each(|_| lab.pass(WEB, TapDirection::Sent, &request));
        let reports = lab.wait(5);
        let [failed] = &reports[0].connections[..] else { panic!("{reports:?}") };
        let dropped = ConnectionOutcome::Dropped(DropReason::UnknownNeighbour);
        assert_eq!((failed.peer.ip().to_string(), failed.outcome), (target.to_owned(), dropped));
        assert_eq!((sum(&reports).connections, lab.table.due()), (1, None));

        lab.pass(WEB, TapDirection::Sent, &request);
        assert_eq!(lab.told(1), []);
        lab.pass(WEB, TapDirection::Received, &reply);
        assert_eq!(lab.told(5), [], "a late answer is an answer");
    }
    let mut lab = AccountingFixture::new();
    for no_call in
        [arp(1, own, own, Mac::BROADCAST), arp(1, [0; 4], own, Mac::BROADCAST), arp(1, own, other, Mac([2; 6]))]
    {
        lab.pass(WEB, TapDirection::Sent, &no_call);
    }
    assert_eq!(lab.told(5), []);
}

#[test]
fn a_reset_is_no_orderly_close() {
    for (flags, is_reset) in [(flag::RST, true), (flag::FIN | flag::ACK, false)] {
        let mut lab = AccountingFixture::new();
        lab.send(&tcp(flag::SYN, 0));
        lab.receive(&tcp(flag::SYN | flag::ACK, 0));
        lab.send(&tcp(flag::FIN | flag::ACK, 0));
        lab.receive(&tcp(flags, 0));
        lab.receive(&tcp(flag::RST, 0));
        assert_eq!(lab.told(2)[0].is_reset, is_reset);
    }
}

#[test]
fn a_syn_or_a_ping_without_an_answer_is_no_open_connection() {
    let mut ping = Packet::udp(b"hello").build(Sum::Zero);
    (ping[23], ping[34], ping[35]) = (1, 8, 0);
    for first in [ping, tcp(flag::SYN, 0).build(Sum::Zero)] {
        let mut lab = AccountingFixture::new();
        lab.pass(WEB, TapDirection::Sent, &first);
        let reports = lab.wait(3);
        assert!(reports.iter().all(|report| report.open == 0), "{reports:?}");
        assert_eq!(lab.listed()[0].outcome, ConnectionOutcome::Unanswered);
    }
}

#[test]
fn links_beyond_the_limit_keep_their_peer() {
    let mut lab = AccountingFixture::new();
    (1..2000).for_each(|port| lab.receive(&Packet { ports: (port, 40_000), ..Packet::udp(b"x") }));
    let reports = lab.wait(1);
    assert_eq!((reports[0].links.len(), sum(&reports).traffic.received.bytes), (257, 1999));
    assert!(reports[0].links.iter().all(|(link, _)| link.peer == Some([10, 0, 0, 2].into())));
}
