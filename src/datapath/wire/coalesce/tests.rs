use super::*;
use crate::wire::gso::Split;
use crate::wire::testing::{Packet, Sum, flag};
use crate::wire::vnet::Partial;

type Change = (&'static str, fn(&mut Packet));

fn start(packet: &Packet) -> Option<GroFlow> {
    begin(&packet.build(Sum::Complete))
}

fn begin(frame: &[u8]) -> Option<GroFlow> {
    GroFlow::start(frame, &View::parse(frame).unwrap(), Checksum::Complete)
}

fn append(flow: &mut GroFlow, packet: &Packet) -> Append {
    let frame = packet.build(Sum::Complete);
    flow.append(&frame, &View::parse(&frame).unwrap(), Checksum::Complete)
}

/// The segment after `packet`.
fn next(packet: &Packet) -> Packet {
    let len = if packet.udp { 0 } else { packet.payload.len() as u32 };
    Packet { id: packet.id.wrapping_add(1), sequence: packet.sequence.wrapping_add(len), ..packet.clone() }
}

/// One packet of each kind, with all relevant fields set.
fn kinds() -> [Packet; 4] {
    let options = vec![1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2];
    let tcp = Packet { options, tos: 2, ..Packet::tcp(&[7; 100]) };
    let udp = Packet::udp(&[7; 100]);
    [Packet { v6: true, ..tcp.clone() }, tcp, Packet { v6: true, ..udp.clone() }, udp]
}

#[test]
fn the_next_segment_is_joined() {
    for packet in kinds() {
        let mut flow = start(&packet).unwrap();
        assert_eq!(append(&mut flow, &next(&packet)), Append::Joined, "{packet:?}");
    }
}

#[test]
fn the_next_segment_follows_unseen() {
    for packet in kinds() {
        let mut flow = start(&packet).unwrap();
        let mut following = packet.clone();
        for _ in 0..3 {
            following = next(&following);
            let frame = following.build(Sum::Complete);
            assert_eq!(flow.append_unparsed(&frame), Append::Joined, "{packet:?}");
        }
    }
}

#[test]
fn what_is_of_another_length_does_not_follow_unseen() {
    for packet in kinds() {
        let mut flow = start(&packet).unwrap();
        let frame = next(&packet).build(Sum::Complete);
        for len in 0..frame.len() {
            assert_eq!(flow.append_unparsed(&frame[..len]), Append::No, "{len} bytes");
        }
        let shorter = Packet { payload: packet.payload[1..].to_vec(), ..next(&packet) };
        let mut padded = shorter.build(Sum::Complete);
        padded.push(0);
        assert_eq!(flow.append_unparsed(&padded), Append::No);
        assert_eq!(append(&mut flow, &shorter), Append::Last);
    }
}

#[test]
fn one_frame_alone_stays_as_it_is() {
    for packet in kinds() {
        let mut frame = packet.build(Sum::Complete);
        let flow = begin(&frame).unwrap();
        assert_eq!(flow.finish(&mut frame), Offload::NONE);
        assert_eq!(frame, packet.build(Sum::Complete));
    }
}

#[test]
fn partial_frames_are_joined_with_each_other_only() {
    for packet in kinds() {
        let mut frame = packet.build(Sum::Partial);
        let view = View::parse(&frame).unwrap();
        let kind = Kind::of(&view).unwrap();
        let alone = GroFlow::start(&frame, &view, Checksum::Partial).unwrap();
        assert_eq!(alone.finish(&mut frame), Offload::partial(kind, &view));
        assert_eq!(frame, packet.build(Sum::Partial));

        let mut flow = GroFlow::start(&frame, &view, Checksum::Partial).unwrap();
        assert_eq!(append(&mut flow, &next(&packet)), Append::No, "complete");
        assert_eq!(flow.append_unparsed(&next(&packet).build(Sum::Complete)), Append::No);
        let following = next(&packet).build(Sum::Partial);
        assert_eq!(flow.clone().append_unparsed(&following), Append::Joined);
        assert_eq!(start(&packet).unwrap().append_unparsed(&following), Append::No);
        assert_eq!(flow.append(&following, &view, Checksum::Partial), Append::Joined);
        let mut complete = start(&packet).unwrap();
        assert_eq!(complete.append(&following, &view, Checksum::Partial), Append::No, "partial");

        assert_eq!(flow.finish(&mut frame), Offload::super_frame(kind, 100, &view));
        let payload = [&packet.payload[..], &packet.payload].concat();
        let whole = Packet { payload, ..packet }.build(Sum::Partial);
        assert_eq!(frame[..view.payload], whole[..view.payload]);
    }
}

#[test]
fn a_frame_with_other_work_left_has_no_such_state() {
    for packet in kinds() {
        let view = View::parse(&packet.build(Sum::Partial)).unwrap();
        let kind = Kind::of(&view).unwrap();
        assert_eq!(Checksum::of(Offload::NONE, &view), Some(Checksum::Complete));
        assert_eq!(Checksum::of(Offload::partial(kind, &view), &view), Some(Checksum::Partial));
        assert_eq!(Checksum::of(Offload::super_frame(kind, 50, &view), &view), None);
        let inside = Partial { start: view.payload as u16, offset: 6 };
        assert_eq!(Checksum::of(Offload { checksum: Some(inside), gso: None }, &view), None);
    }
}

#[test]
fn any_other_difference_keeps_frames_apart() {
    let changes: [Change; 8] = [
        ("MAC", |p| p.mac += 1),
        ("TOS", |p| p.tos ^= 1),
        ("TTL", |p| p.ttl -= 1),
        ("source port", |p| p.ports.0 += 1),
        ("destination port", |p| p.ports.1 += 1),
        ("longer", |p| p.payload.push(0)),
        ("no payload", |p| p.payload.clear()),
        ("transport", |p| p.udp = !p.udp),
    ];
    let of_tcp: [Change; 11] = [
        ("gap", |p| p.sequence += 1),
        ("repeated", |p| p.sequence -= 1),
        ("acknowledgement", |p| p.ack += 1),
        ("window", |p| p.window += 1),
        ("option", |p| p.options[7] += 1),
        ("options' length", |p| p.options.truncate(8)),
        ("SYN", |p| p.flags |= flag::SYN),
        ("RST", |p| p.flags |= flag::RST),
        ("URG", |p| p.flags |= flag::URG),
        ("ECE", |p| p.flags |= flag::ECE),
        ("CWR", |p| p.flags |= flag::CWR),
    ];
    let of_v4: [Change; 3] =
        [("identification", |p| p.id += 1), ("DF", |p| p.dont_fragment = false), ("IPv4 options", |p| p.extras = 1)];
    for packet in kinds() {
        let apart = |(what, change): Change| {
            let mut other = next(&packet);
            change(&mut other);
            let mut flow = start(&packet).unwrap();
            assert_eq!(append(&mut flow, &other), Append::No, "{what}: {other:?}");
            // And nothing was taken in on the way.
            assert_eq!(append(&mut flow, &next(&packet)), Append::Joined, "{what}");
        };
        changes.into_iter().for_each(apart);
        of_tcp.into_iter().filter(|_| !packet.udp).for_each(apart);
        of_v4.into_iter().filter(|_| !packet.v6).for_each(apart);
    }
}

#[test]
fn identifications_may_stand_still_with_df_only() {
    for (dont_fragment, want) in [(true, Append::Joined), (false, Append::No)] {
        let packet = Packet { dont_fragment, ..Packet::tcp(b"1234") };
        let mut flow = start(&packet).unwrap();
        let other = Packet { id: packet.id, ..next(&packet) };
        assert_eq!(append(&mut flow, &other), want);
    }
}

#[test]
fn big_tcp_joins_past_push_and_short_segments_until_fin() {
    for v6 in [false, true] {
        let mut packet = Packet { v6, ..Packet::tcp(&[7; 1_400]) };
        let mut frame = packet.build(Sum::Complete);
        let view = View::parse(&frame).unwrap();
        let mut flow = start(&packet).unwrap();
        flow.allow_big_tcp();
        for n in 1..100u8 {
            let (flags, len, want) = match n {
                40 => (flag::PSH, 1_400, Append::Joined),
                60 => (0, 5, Append::Joined),
                99 => (flag::FIN, 1_400, Append::Last),
                _ => (0, 1_400, Append::Joined),
            };
            let (flags, payload) = (flag::ACK | flags, vec![n; len]);
            packet = Packet { flags, payload, ..next(&packet) };
            assert_eq!(append(&mut flow, &packet), want, "segment {n}");
            frame.extend(&packet.payload);
        }
        let offload = flow.finish(&mut frame);
        assert_eq!(offload, Offload::super_frame(Kind::Tcp, 1_400, &view));
        assert_eq!(get16(&frame, View::L3 + if v6 { 4 } else { 2 }), 0, "no length");
        assert_eq!(frame[view.l4 + 13], flag::ACK | flag::PSH | flag::FIN);

        let whole = View { end: frame.len(), ..view };
        let split = Split::new(&frame, &whole, offload.gso.unwrap()).unwrap();
        let (mut segment, mut payload) = ([0; 1_500], Vec::<u8>::new());
        for i in 0..split.segments() {
            let len = split.write(i, &mut segment);
            let view = View::parse(&segment[..len]).unwrap();
            assert!(is_correct(&segment, &view, Checksum::Complete), "segment {i}");
            payload.extend(&segment[view.payload..view.end]);
        }
        assert!(payload == frame[view.payload..]);
    }
}

#[test]
fn big_tcp_has_limits_and_is_for_full_sized_tcp_segments() {
    let tcp = |len| Packet::tcp(&vec![7; len]);
    for (first, len, max) in [
        (tcp(1_400), 1_400, 357),
        (tcp(1_400), 1, MAX_BIG_TCP_SEGMENTS),
        (tcp(999), 999, MAX_SEGMENTS),
        (Packet::udp(&[7; 1_400]), 1_400, 46),
    ] {
        let mut flow = start(&first).unwrap();
        flow.allow_big_tcp();
        let mut packet = Packet { payload: vec![7; len], ..next(&first) };
        while append(&mut flow, &packet) == Append::Joined {
            packet = next(&packet);
        }
        assert_eq!(flow.segments, max, "{len} bytes each");
    }
}

#[test]
fn what_a_receiver_would_refuse_is_not_joined() {
    for packet in kinds() {
        let good = packet.build(Sum::Complete);
        let view = View::parse(&good).unwrap();
        let following = next(&packet).build(Sum::Complete);
        // The last payload byte, the transport's checksum, and that of IPv4.
        let of_v4 = (!packet.v6).then_some(View::L3 + 10);
        let places = [good.len() - 1, view.payload - 1].into_iter().chain(of_v4);
        for at in places {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            assert!(begin(&bad).is_none(), "byte {at}");
            let mut bad = following.clone();
            bad[at] ^= 0x40;
            let mut flow = start(&packet).unwrap();
            assert_eq!(flow.append(&bad, &View::parse(&bad).unwrap(), Checksum::Complete), Append::No);
        }
        for sum in [Sum::Partial, Sum::Zero] {
            let bad = packet.build(sum);
            assert!(begin(&bad).is_none(), "{sum:?}");
        }
    }
}

#[test]
fn what_ends_a_train_or_never_joins_does_not_start_one() {
    use flag::{ACK, CWR, FIN, PSH, RST, SYN, URG};
    for flags in [0, SYN, ACK | SYN, ACK | FIN, ACK | PSH, ACK | RST, ACK | URG, ACK | CWR, RST, FIN] {
        assert!(start(&Packet { flags, ..Packet::tcp(b"x") }).is_none(), "flags {flags:#x}");
    }
    assert!(start(&Packet::tcp(b"")).is_none(), "no payload");
    for v6 in [false, true] {
        assert!(start(&Packet { v6, extras: 1, ..Packet::tcp(b"x") }).is_none(), "extras");
    }
    let mut fragment = Packet::tcp(b"x").build(Sum::Complete);
    fragment[20] |= 0x20;
    assert!(begin(&fragment).is_none());
}

#[test]
fn push_fin_and_a_short_one_end_the_train() {
    let ends: [(u8, usize); 4] = [(flag::PSH, 100), (flag::FIN, 100), (0, 99), (flag::PSH, 1)];
    for (flags, len) in ends {
        let packet = Packet::tcp(&[7; 100]);
        let last = Packet { flags: flag::ACK | flags, payload: vec![8; len], ..next(&packet) };
        let mut frame = packet.build(Sum::Complete);
        let view = View::parse(&frame).unwrap();
        let mut flow = GroFlow::start(&frame, &view, Checksum::Complete).unwrap();
        assert_eq!(append(&mut flow, &last), Append::Last);
        assert_eq!(append(&mut flow, &next(&last)), Append::No);
        assert_eq!(flow.finish(&mut frame), Offload::super_frame(Kind::Tcp, 100, &view));
        let whole = Packet { payload: [&packet.payload[..], &last.payload].concat(), flags: last.flags, ..packet };
        assert_eq!(frame[..view.payload], whole.build(Sum::Partial)[..view.payload]);
    }
}

#[test]
fn trains_are_of_64_segments_and_65535_bytes_at_most() {
    for (v6, len, max) in [(false, 1_000, 64), (true, 1, 64), (false, 1_460, 44), (true, 1_440, 45)] {
        let mut packet = Packet { v6, ..Packet::tcp(&vec![7; len]) };
        let mut frame = packet.build(Sum::Complete);
        let view = View::parse(&frame).unwrap();
        let mut flow = GroFlow::start(&frame, &view, Checksum::Complete).unwrap();
        let mut count = 1;
        loop {
            packet = next(&packet);
            let result = append(&mut flow, &packet);
            count += usize::from(result != Append::No);
            if result != Append::Joined {
                break;
            }
        }
        assert_eq!(count, max, "{len} bytes each");
        flow.finish(&mut frame);
        frame.resize(view.payload + count * len, 0);
        assert_eq!(View::parse(&frame).unwrap().end, frame.len());
    }
}

/// Ethernet padding of short frames is not payload.
#[test]
fn padding_is_left_out() {
    let packet = Packet { padding: 6, ..Packet::tcp(b"1234") };
    let mut frame = packet.build(Sum::Complete);
    let view = View::parse(&frame).unwrap();
    let mut flow = GroFlow::start(&frame, &view, Checksum::Complete).unwrap();
    assert_eq!(append(&mut flow, &next(&packet)), Append::Joined);
    flow.finish(&mut frame);
    assert_eq!(get16(&frame, 16), 20 + 20 + 8);
}
