mod outcomes;
mod policy;

use std::net::{IpAddr, SocketAddr};

use super::*;
use crate::core::plan::{LocalPort, NetworkPlan, NetworkPlanSpec};
use crate::core::stats::traffic::TrafficTotals;
use crate::wire::mac::Mac;
use crate::wire::testing::{Packet, Sum, flag};
use crate::wire::vxlan::Vni;

const WEB: PortId = PortId(2);

/// A table with three containers, and a clock.
struct AccountingFixture {
    table: ConnectionTable,
    plan: Plan,
    now: Now,
}

impl AccountingFixture {
    fn new() -> AccountingFixture {
        let port = |n| LocalPort { id: PortId(n), mac: Mac([n as u8; 6]), addresses: Vec::new(), machine: false };
        let spec = NetworkPlanSpec { ports: (2..6).map(port).collect(), ..NetworkPlanSpec::default() };
        let plan = Plan::new(1, [192, 0, 2, 1].into(), [NetworkPlan::new(1, Vni::new(7).unwrap(), spec).into()]);
        AccountingFixture { table: ConnectionTable::new(1, RecordCount::default()), plan, now: Now::from_secs(100) }
    }

    fn pass(&mut self, port: PortId, direction: TapDirection, frame: &[u8]) {
        let view = &View::parse(frame).unwrap();
        let volume = TrafficVolume::new(1, view.end - view.payload);
        self.table.count(&self.plan, self.now, ObservedFrame { port, way: direction, frame, view, volume });
    }

    fn send(&mut self, packet: &Packet) {
        self.pass(WEB, TapDirection::Sent, &packet.build(Sum::Zero));
    }

    /// `web` gets a packet from the destination of the ones that it sends.
    fn receive(&mut self, packet: &Packet) {
        self.pass(WEB, TapDirection::Received, &turned(packet));
    }

    /// Lets seconds pass. Returns the reports.
    fn wait(&mut self, seconds: u64) -> Vec<ConnectionReport> {
        let (end, mut reports) = (self.now + Duration::from_secs(seconds), Vec::new());
        while let Some(due) = self.table.due().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            self.table.sweep(self.now, &|_, _| None);
            reports.extend(self.table.take_reports());
        }
        self.now = end;
        reports
    }

    fn told(&mut self, seconds: u64) -> Vec<ConnectionSnapshot> {
        self.wait(seconds).into_iter().flat_map(|report| report.connections).collect()
    }

    fn listed(&self) -> Vec<ConnectionSnapshot> {
        let (mut all, mut next) = (Vec::new(), Some(ConnectionCursor::default()));
        while let Some(from) = next {
            let some;
            (some, next) = self.table.list(from, self.now, &|_, _| None);
            all.extend(some);
        }
        all
    }
}

/// The frame of a packet, with source and destination exchanged.
fn turned(packet: &Packet) -> Vec<u8> {
    let mut frame = Packet { ports: (packet.ports.1, packet.ports.0), ..packet.clone() }.build(Sum::Zero);
    let addresses = if packet.v6 { &mut frame[22..54] } else { &mut frame[26..34] };
    addresses.rotate_left(addresses.len() / 2);
    frame
}

fn tcp(flags: u8, len: usize) -> Packet {
    Packet { flags, ..Packet::tcp(&vec![7; len]) }
}

fn traffic(sent: (usize, usize), received: (usize, usize)) -> TrafficTotals {
    TrafficTotals { sent: TrafficVolume::new(sent.0, sent.1), received: TrafficVolume::new(received.0, received.1) }
}

fn sum(reports: &[ConnectionReport]) -> LinkTraffic {
    let mut sum = LinkTraffic::default();
    reports.iter().flat_map(|report| &report.links).for_each(|(_, share)| sum += *share);
    sum
}

#[test]
fn a_connection_has_both_directions_and_is_reported_once_after_its_last_packet() {
    for (v6, peer) in [(false, "10.0.0.2:80"), (true, "[fd00::2]:80")] {
        let (mut lab, tcp) = (AccountingFixture::new(), |flags, len| Packet { v6, ..tcp(flags, len) });
        lab.send(&tcp(flag::SYN, 0));
        lab.receive(&tcp(flag::SYN | flag::ACK, 0));
        lab.send(&tcp(flag::ACK, 100));
        lab.receive(&tcp(flag::ACK | flag::FIN, 900));
        lab.now += Duration::from_millis(20);
        lab.send(&tcp(flag::ACK | flag::FIN, 0));
        lab.receive(&tcp(flag::ACK, 0));
        let reports = lab.wait(5);
        let [told] = &reports[0].connections[..] else { panic!("{reports:?}") };
        assert_eq!((told.peer, told.own.port()), (peer.parse::<SocketAddr>().unwrap(), 40_000));
        assert_eq!(
            (told.outgoing, told.outcome, told.stage),
            (true, ConnectionOutcome::Forwarded, ConnectionStage::Ended)
        );
        assert_eq!((told.traffic, told.last - told.began), (traffic((3, 100), (3, 900)), Duration::from_millis(20)));
        assert_eq!(reports[0].links, [(told.link(), LinkTraffic { traffic: told.traffic, connections: 1 })]);
        lab.receive(&tcp(flag::ACK, 0));
        assert_eq!((lab.listed(), lab.table.due()), (Vec::new(), None), "a late packet is no connection");
    }
}

#[test]
fn a_lasting_connection_is_announced_and_each_byte_is_in_one_report() {
    let (mut lab, mut reports) = (AccountingFixture::new(), Vec::new());
    for _ in 0..5 {
        lab.send(&Packet::udp(&[7; 10]));
        reports.extend(lab.wait(1));
    }
    assert!(reports.iter().all(|report| report.span == RECORD_SWEEP_INTERVAL && report.open == 1));
    reports.extend(lab.wait(60));
    assert_eq!(sum(&reports), LinkTraffic { traffic: traffic((5, 50), (0, 0)), connections: 1 });
    let stages = |told: Vec<ConnectionSnapshot>| told.iter().map(|it| it.stage).collect::<Vec<_>>();
    assert_eq!(
        stages(reports.into_iter().flat_map(|r| r.connections).collect()),
        [ConnectionStage::Open, ConnectionStage::Ended]
    );
    lab.send(&Packet::udp(&[7; 10]));
    assert_eq!(stages(lab.told(60)), [ConnectionStage::Open, ConnectionStage::Faded]);
}

#[test]
fn a_port_that_is_used_again_at_once_begins_another_connection() {
    let mut lab = AccountingFixture::new();
    for len in [1, 2] {
        lab.send(&tcp(flag::SYN, 0));
        lab.receive(&tcp(flag::SYN | flag::ACK, 0));
        lab.send(&tcp(flag::ACK, len));
        lab.send(&tcp(flag::RST, 0));
    }
    let told: Vec<_> = lab.told(2).iter().map(|it| (it.traffic.sent.bytes, it.outcome)).collect();
    assert_eq!(told, [(1, ConnectionOutcome::Forwarded), (2, ConnectionOutcome::Forwarded)]);
    assert_eq!(lab.table.of_host.0.load(Relaxed), 0);
}

#[test]
fn the_first_datagram_is_the_clients_and_in_the_middle_of_tcp_the_lower_port_is_the_servers() {
    for (packet, is_guessed) in [(tcp(flag::ACK, 5), true), (Packet::udp(b"hello"), false)] {
        let mut lab = AccountingFixture::new();
        lab.receive(&packet);
        lab.send(&Packet { ports: (53, 50_000), ..packet });
        let mut roles: Vec<_> = lab.listed().iter().map(|it| (it.own.port(), it.outgoing)).collect();
        roles.sort_unstable();
        assert_eq!(roles, [(53, !is_guessed), (40_000, is_guessed)]);
    }
}

/// An ICMP error about a packet that `web` has sent.
fn error(packet: &Packet, code: u8) -> Vec<u8> {
    let quoted = &packet.build(Sum::Zero)[View::L3..][..28];
    let mut frame = turned(&Packet::udp(quoted));
    frame[23] = 1;
    frame[34..42].copy_from_slice(&[3, code, 0, 0, 0, 0, 0, 0]);
    frame
}

#[test]
fn the_outcome_is_the_fate_of_the_clients_last_packet() {
    let outcome = |first: Packet, then: &dyn Fn(&mut AccountingFixture, &Packet)| {
        let mut lab = AccountingFixture::new();
        lab.send(&first);
        then(&mut lab, &first);
        let reports = lab.wait(3 * 3600);
        assert_eq!(sum(&reports).connections, 1);
        reports.iter().flat_map(|report| &report.connections).last().unwrap().outcome
    };
    let drop = |lab: &mut AccountingFixture, packet: &Packet, reason| {
        let frame = packet.build(Sum::Zero);
        lab.table.note_drop(
            WEB,
            &ConnectionKey::of(TapDirection::Sent, &frame, &View::parse(&frame).unwrap()).unwrap(),
            reason,
        );
    };
    let (syn, udp) = (|| tcp(flag::SYN, 0), || Packet::udp(b"hello"));
    let (reset, accept) = (tcp(flag::RST | flag::ACK, 0), tcp(flag::SYN | flag::ACK, 0));
    let icmp = |code| {
        move |lab: &mut AccountingFixture, sent: &Packet| lab.pass(WEB, TapDirection::Received, &error(sent, code))
    };
    assert_eq!(outcome(syn(), &|_, _| {}), ConnectionOutcome::Unanswered);
    assert_eq!(outcome(udp(), &|_, _| {}), ConnectionOutcome::Forwarded);
    assert_eq!(outcome(syn(), &|lab, _| lab.receive(&reset)), ConnectionOutcome::Refused);
    assert_eq!(
        outcome(syn(), &|lab, _| [&accept, &reset].into_iter().for_each(|it| lab.receive(it))),
        ConnectionOutcome::Forwarded
    );
    assert_eq!(outcome(udp(), &icmp(3)), ConnectionOutcome::Refused);
    assert_eq!(outcome(syn(), &icmp(1)), ConnectionOutcome::Unreachable);
    assert_eq!(outcome(udp(), &icmp(4)), ConnectionOutcome::Forwarded, "only smaller packets are asked for");
    assert_eq!(outcome(udp(), &|lab, sent| drop(lab, sent, DropReason::TooBig)), ConnectionOutcome::Forwarded);
    let answered = |lab: &mut AccountingFixture, sent: &Packet| {
        drop(lab, sent, DropReason::NoBackend);
        lab.receive(&reset);
    };
    assert_eq!(outcome(syn(), &answered), ConnectionOutcome::Dropped(DropReason::NoBackend));
    let passes_later = |lab: &mut AccountingFixture, sent: &Packet| {
        drop(lab, sent, DropReason::NoEdge);
        lab.send(sent);
        lab.receive(&accept);
    };
    assert_eq!(outcome(syn(), &passes_later), ConnectionOutcome::Forwarded);
}

#[test]
fn a_removed_container_ends_its_connections_and_leaves_none_to_the_next() {
    let (mut lab, backend) = (AccountingFixture::new(), IpAddr::from([10, 0, 0, 9]));
    lab.send(&Packet::udp(b"hello"));
    lab.table.close(WEB, lab.now, &|_, _| Some(backend));
    let reports = lab.table.take_reports();
    assert_eq!((reports[0].open, reports[0].connections[0].backend), (0, Some(backend)));
    assert_eq!((lab.listed(), lab.table.of_host.0.load(Relaxed)), (Vec::new(), 0));
    lab.pass(PortId::EDGE, TapDirection::Sent, &Packet::udp(b"hello").build(Sum::Zero));
    assert_eq!(lab.listed(), []);
}

#[test]
#[ignore = "slow: the gate runs it"]
fn floods_fill_their_own_share_and_all_their_packets_count() {
    let mut lab = AccountingFixture::new();
    let mut frame = Packet::udp(b"x").build(Sum::Zero);
    for (port, count) in [(2, 120_000), (3, 120_000), (4, 120_000), (5, 2000)] {
        for n in 0..count {
            frame[30..34].copy_from_slice(&u32::to_be_bytes(n));
            lab.pass(PortId(port), TapDirection::Sent, &frame);
        }
    }
    lab.send(&Packet { ports: (40_000, 80), ..Packet::udp(&[7; 60_000]) });
    lab.table.sweep(lab.now + RECORD_SWEEP_INTERVAL, &|_, _| None);
    assert_eq!(lab.table.take_reports(), [], "a step is short");
    let reports = lab.wait(1);
    let open: Vec<_> = reports.iter().map(|report| (report.open, report.unrecorded)).collect();
    assert_eq!(open, [(110_000, 10_001), (110_000, 10_000), (30_000, 90_000), (GUARANTEED_RECORDS, 976)]);
    assert_eq!(sum(&reports).traffic, traffic((362_001, 422_000), (0, 0)));
    assert!(reports.iter().all(|report| report.links.len() <= 256 + 1025));
    let ended = lab.wait(40);
    let told = ended.iter().flat_map(|report| &report.connections).filter(|it| it.stage != ConnectionStage::Open);
    let left_out: u64 = ended.iter().map(|report| report.left_out).sum();
    assert_eq!(told.count() + left_out as usize, MAX_RECORDS_PER_HOST + GUARANTEED_RECORDS);
    assert_eq!((lab.table.of_host.0.load(Relaxed), lab.table.due()), (0, None));
}

#[test]
fn a_crowd_of_small_connections_hides_no_large_one_and_no_refusal() {
    let mut lab = AccountingFixture::new();
    (1..2000).for_each(|port| lab.send(&Packet { ports: (40_000, port), ..Packet::udp(b"x") }));
    (0..2).for_each(|_| lab.send(&Packet { ports: (40_000, 2001), ..Packet::udp(&[7; 60_000]) }));
    lab.send(&Packet { ports: (40_000, 2002), ..tcp(flag::SYN, 0) });
    lab.receive(&Packet { ports: (40_000, 2002), ..tcp(flag::RST, 0) });
    let links = lab.wait(1).remove(0).links;
    assert!([2001, 2002, 0].iter().all(|port| links.iter().any(|(link, _)| link.port == *port)));
    assert!(links.len() < 260);
}

#[test]
fn an_accepted_connection_is_idle_a_second_after_the_servers_last_payload() {
    let mut lab = AccountingFixture::new();
    let is_idle = |lab: &AccountingFixture| {
        let open = (0..TABLES_PER_ACCOUNT).flat_map(|table| lab.table.accepted(lab.now, WEB, table).open);
        open.map(|connection| connection.is_idle).collect::<Vec<_>>()
    };
    lab.receive(&tcp(flag::SYN, 0));
    lab.send(&tcp(flag::SYN | flag::ACK, 0));

    lab.receive(&tcp(flag::ACK, 100));
    lab.send(&tcp(flag::ACK, 0));
    lab.wait(5);
    assert_eq!(is_idle(&lab), [false], "the server has only acknowledged the request");

    lab.send(&tcp(flag::ACK, 900));
    lab.receive(&tcp(flag::ACK, 0));
    assert_eq!(is_idle(&lab), [false], "more of the response may follow");
    lab.wait(1);
    assert_eq!(is_idle(&lab), [true]);
}
