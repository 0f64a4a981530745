//! Containers and the outside.

mod icmp_errors;
mod liveness;
mod server_names;

use std::net::SocketAddr;

use super::*;
use crate::core::balance::SharedFlowState;
use crate::core::edge::fragmentation::Fragmentation;
use crate::core::edge::message::{ContainerSocket, EchoMessage, EdgeFlowOrigin, EdgeOrder, EdgeReport, EgressFailure};
use crate::core::edge::{EDGE_FLOW_PORT, EDGE_V4, EDGE_V6, EdgeFlowId, FIRST_INGRESS_FLOW};
use crate::core::plan::{Egress, EgressDenyList, IngressTarget};
use crate::core::shard::ShardId;
use crate::wire::nat::{Side, readdress, translate};
use crate::wire::partial::{is_complete, looks_partial};
use crate::wire::testing::{Packet, Sum, flag};

const EDGE: PortId = PortId(4);
const EDGE_MAC: Mac = Mac([2, 0x76, 0, 0, 0, 1]);

fn exit() -> Option<Arc<Egress>> {
    let subnets = spec().subnets.iter().map(|subnet| subnet.net).collect();
    let rules = EgressDenyList { subnets, ..EgressDenyList::default() };
    let (hosts, entrances, bindings) = (vec![member(), member2()], Default::default(), Default::default());
    Some(Arc::new(Egress {
        port: EDGE,
        host: None,
        mac: EDGE_MAC,
        rules,
        entrances,
        bindings,
        hosts,
        node_ids: vec![[2; 32], [3; 32]],
        udp_sources: Arc::default(),
        other_family: Arc::default(),
        lan: Default::default(),
    }))
}

fn lab() -> SwitchLab {
    let mut lab = SwitchLab::new(NetworkPlanSpec { exit: exit(), ..spec() });
    lab.hear(EdgeReport::Complete);
    lab
}

/// A server outside, of either family.
fn server(v6: bool) -> IpAddr {
    ip(if v6 { "2001:db8::80" } else { "198.51.100.80" })
}

impl SwitchLab {
    fn hear(&mut self, report: EdgeReport) {
        self.switch.hear(&self.plan, self.now, report);
    }

    /// A segment or datagram of container A to the outside.
    fn sent(&self, v6: bool, packet: Packet, sum: Sum) -> Vec<u8> {
        let mut frame = Packet { v6, ..packet }.build(sum);
        let view = View::parse(&frame).unwrap();
        let from = if v6 { a().v6 } else { a().v4 };
        readdress(&mut frame, &view, sum == Sum::Partial, Side::Source, from);
        readdress(&mut frame, &view, sum == Sum::Partial, Side::Destination, server(v6));
        frame[..6].copy_from_slice(&self.router_mac().0);
        frame[6..12].copy_from_slice(&a().mac.0);
        frame
    }

    fn orders(&mut self) -> Vec<EdgeOrder> {
        self.switch.outside.take_orders()
    }

    /// Frames that the switch sends on its own.
    fn noticed(&mut self) -> Vec<(ForwardTarget, Vec<u8>)> {
        self.switch.notices(&self.plan).into_iter().map(|notice| (notice.target, notice.frame)).collect()
    }

    /// Opens a connection of container A, and gives its number.
    fn connect(&mut self, v6: bool) -> EdgeFlowId {
        let mut syn = self.sent(v6, syn(), Sum::Complete);
        assert_eq!(self.port(A, &mut syn), FrameVerdict::Consumed);
        let [EdgeOrder::Connect { flow, to, .. }] = self.orders()[..] else { panic!("no order") };
        assert_eq!(to, SocketAddr::new(server(v6), 80));
        flow
    }
}

fn syn() -> Packet {
    Packet { ports: (40_000, 80), flags: flag::SYN, ack: 0, ..Packet::tcp(b"") }
}

/// Both ends of a packet.
fn ends(frame: &[u8]) -> (SocketAddr, SocketAddr) {
    let view = View::parse(frame).unwrap();
    let port = |at: usize| u16::from_be_bytes([frame[view.l4 + at], frame[view.l4 + at + 1]]);
    (SocketAddr::new(view.source, port(0)), SocketAddr::new(view.destination, port(2)))
}

#[test]
fn a_syn_waits_until_the_server_has_accepted() {
    for v6 in [false, true] {
        let mut lab = lab();
        let flow = lab.connect(v6);
        let mut again = lab.sent(v6, syn(), Sum::Complete);
        assert_eq!(lab.port(A, &mut again), FrameVerdict::Consumed);
        assert_eq!((lab.orders(), lab.noticed()), (vec![], vec![]));

        lab.hear(EdgeReport::Connected { flow });
        let noticed = lab.noticed();
        let [(ForwardTarget::Port(EDGE), frame)] = &noticed[..] else { panic!("{noticed:?}") };
        let edge = if v6 { EDGE_V6.into() } else { EDGE_V4.into() };
        let there = SocketAddr::new(flow.address(v6), EDGE_FLOW_PORT);
        assert_eq!(ends(frame), (there, SocketAddr::new(edge, EDGE_FLOW_PORT)));
        let view = View::parse(frame).unwrap();
        assert!(is_complete(frame, &view));
        assert_eq!((view.dst, view.src), (EDGE_MAC, lab.router_mac()));

        // The edge answers, and the container sees the server.
        let mut answer = Packet { v6, ..Packet::tcp(b"") }.build(Sum::Complete);
        let back = View::parse(&answer).unwrap();
        translate(&mut answer, &back, false, Side::Source, SocketAddr::new(edge, EDGE_FLOW_PORT));
        translate(&mut answer, &back, false, Side::Destination, there);
        assert_eq!(lab.port(EDGE, &mut answer), FrameVerdict::To(ForwardTarget::Port(A)));
        let container = if v6 { a().v6 } else { a().v4 };
        let expected = (SocketAddr::new(server(v6), 80), SocketAddr::new(container, 40_000));
        assert_eq!(ends(&answer), expected);
        let view = View::parse(&answer).unwrap();
        assert!(is_complete(&answer, &view));
        assert_eq!((view.dst, view.src), (a().mac, lab.router_mac()));
    }
}

#[test]
fn what_follows_is_translated_whatever_its_checksum_holds() {
    for (v6, sum) in [(false, Sum::Complete), (false, Sum::Partial), (true, Sum::Partial)] {
        let mut lab = lab();
        let flow = lab.connect(v6);
        lab.hear(EdgeReport::Connected { flow });
        let data = Packet { flags: flag::ACK, ports: (40_000, 80), ..Packet::tcp(b"GET /") };
        let mut frame = lab.sent(v6, data, sum);
        let view = View::parse(&frame).unwrap();
        let offload = match sum {
            Sum::Partial => Offload::partial(Kind::Tcp, &view),
            _ => Offload::NONE,
        };
        assert_eq!(lab.offloaded(A, &mut frame, offload), FrameVerdict::To(ForwardTarget::Port(EDGE)));
        let view = View::parse(&frame).unwrap();
        assert!(if sum == Sum::Partial { looks_partial(&frame, &view) } else { is_complete(&frame, &view) });
        assert_eq!(view.ttl, 63);
    }
}

#[test]
fn the_container_hears_why_there_is_no_connection() {
    for v6 in [false, true] {
        let mut lab = lab();
        let flow = lab.connect(v6);
        lab.hear(EdgeReport::Failed { flow, failure: EgressFailure::Refused });
        let noticed = lab.noticed();
        let [(ForwardTarget::Port(A), reset)] = &noticed[..] else { panic!("{noticed:?}") };
        let view = View::parse(reset).unwrap();
        assert_eq!(reset[view.l4 + 13], flag::RST | flag::ACK);
        assert_eq!(ends(reset).0, SocketAddr::new(server(v6), 80));

        for (failure, kind) in [
            (EgressFailure::NoNetwork, if v6 { (1, 0) } else { (3, 0) }),
            (EgressFailure::NoHost, if v6 { (1, 3) } else { (3, 1) }),
            (EgressFailure::Prohibited, if v6 { (1, 1) } else { (3, 13) }),
        ] {
            let flow = lab.connect(v6);
            lab.hear(EdgeReport::Failed { flow, failure });
            let noticed = lab.noticed();
            let [(ForwardTarget::Port(A), error)] = &noticed[..] else { panic!("{noticed:?}") };
            assert_eq!(Reply::read(error).kind, kind);
        }
        let flow = lab.connect(v6);
        lab.hear(EdgeReport::Failed { flow, failure: EgressFailure::Silence });
        assert_eq!(lab.noticed(), []);
        lab.connect(v6);
    }
}

#[test]
fn a_connection_stays_in_egress_when_its_destination_becomes_a_published_port() {
    let mut lab = lab();
    let flow = lab.connect(false);
    lab.hear(EdgeReport::Connected { flow });
    let mut egress = Arc::into_inner(exit().unwrap()).unwrap();
    let ingress = IngressTarget { vni: vni(VNI), to: SocketAddr::new(b().v4, 80), udp: false };
    egress.bindings.insert((SocketAddr::new(server(false), 80), protocol::TCP), ingress);
    lab.plan = plan(NetworkPlanSpec { exit: Some(Arc::new(egress)), ..spec() });
    let data = Packet { flags: flag::ACK, ..syn() };
    let mut frame = lab.sent(false, data.clone(), Sum::Complete);
    assert_eq!(lab.port(A, &mut frame), FrameVerdict::To(ForwardTarget::Port(EDGE)));
    let mut later = lab.sent(false, Packet { ports: (40_001, 80), ..syn() }, Sum::Complete);
    assert_eq!(lab.port(A, &mut later), FrameVerdict::To(ForwardTarget::Port(B)));

    // With several workers, only the common group knows the flow.
    lab.switch = Switch::of_shard(3, ShardId::of(a().mac), SharedFlowState::default());
    let mut frame = lab.sent(false, data, Sum::Complete);
    assert_eq!(lab.port(A, &mut frame), FrameVerdict::Common);
}

#[test]
fn with_several_workers_a_udp_flow_stays_in_egress_when_its_destination_becomes_a_published_port() {
    let shared = SharedFlowState::default();
    let shard = |shard_id| SwitchLab { switch: Switch::of_shard(3, shard_id, shared.clone()), ..lab() };
    let (mut common, mut own) = (shard(ShardId::COMMON), shard(ShardId::of(a().mac)));
    let send = |lab: &mut SwitchLab, port| {
        let mut frame = lab.sent(false, Packet { ports: (port, 53), ..Packet::udp(b"query") }, Sum::Complete);
        lab.port(A, &mut frame)
    };
    assert_eq!(send(&mut own, 40_000), FrameVerdict::Common);
    assert_eq!(send(&mut common, 40_000), FrameVerdict::To(ForwardTarget::Port(EDGE)));
    let [EdgeOrder::Relay { flow, from, to }] = common.orders()[..] else { panic!("no order") };

    let mut egress = Arc::into_inner(exit().unwrap()).unwrap();
    let backend = SocketAddr::new(remote().v4, 5353);
    egress.bindings.insert((to, protocol::UDP), IngressTarget { vni: vni(VNI), to: backend, udp: true });
    let (egress, ports) = (Arc::new(egress), Arc::new([(protocol::UDP, backend.port())].into()));
    let published = || {
        plan(NetworkPlanSpec {
            exit: Some(egress.clone()),
            published: [(backend.ip(), Arc::clone(&ports))].into_iter().collect(),
            ..spec()
        })
    };
    (common.plan, own.plan) = (published(), published());
    assert_eq!(send(&mut own, 40_000), FrameVerdict::Common);
    assert_eq!(send(&mut common, 40_000), FrameVerdict::To(ForwardTarget::Port(EDGE)));

    // A new flow goes directly, in the container's own shard, which also translates the replies.
    let direct = FrameVerdict::To(ForwardTarget::Vtep(member()));
    assert_eq!([send(&mut own, 40_001), send(&mut own, 40_001)], [direct; 2]);
    let client = SocketAddr::new(a().v4, 40_001);
    let mut reply = udp((remote().mac, backend.ip()), (a().mac, client.ip()), 20);
    let view = View::parse(&reply).unwrap();
    translate(&mut reply, &view, false, Side::Source, backend);
    translate(&mut reply, &view, false, Side::Destination, client);
    assert_eq!(own.vtep(member(), &mut reply), FrameVerdict::To(ForwardTarget::Port(A)));
    assert_eq!(ends(&reply), (to, client));

    // The next daemon knows the flow only from the edge process.
    let shared = SharedFlowState::default();
    let restarted =
        |shard_id| SwitchLab { switch: Switch::of_shard(4, shard_id, shared.clone()), plan: published(), ..lab() };
    let (mut common, mut own) = (restarted(ShardId::COMMON), restarted(ShardId::of(a().mac)));
    common.hear(EdgeReport::Known { flow, origin: EdgeFlowOrigin::Container { from, to, udp: true } });
    assert_eq!(send(&mut own, 40_000), FrameVerdict::Common);
    common.hear(EdgeReport::Ended { flow });
    assert_eq!(send(&mut own, 40_000), direct);
}

#[test]
fn a_container_that_gives_up_ends_the_attempt() {
    let mut lab = lab();
    let flow = lab.connect(false);
    let mut reset = lab.sent(false, Packet { flags: flag::RST, ..syn() }, Sum::Complete);
    assert_eq!(lab.port(A, &mut reset), FrameVerdict::To(ForwardTarget::Port(EDGE)));
    assert_eq!(lab.orders(), [EdgeOrder::End { flow }]);
    lab.hear(EdgeReport::Connected { flow });
    assert_eq!(lab.noticed(), []);
}

#[test]
fn datagrams_need_no_permission_of_the_server() {
    for v6 in [false, true] {
        let mut lab = lab();
        let datagram = Packet { ports: (5353, 53), ..Packet::udp(b"question") };
        let mut frame = lab.sent(v6, datagram.clone(), Sum::Complete);
        assert_eq!(lab.port(A, &mut frame), FrameVerdict::To(ForwardTarget::Port(EDGE)));
        let orders = lab.orders();
        let [EdgeOrder::Relay { flow, from, to }] = orders[..] else { panic!("{orders:?}") };
        let container = if v6 { a().v6 } else { a().v4 };
        assert_eq!((from.vni, from.at), (VNI, SocketAddr::new(container, 5353)));
        assert_eq!(to, SocketAddr::new(server(v6), 53));
        assert_eq!(ends(&frame).0, SocketAddr::new(flow.address(v6), Fragmentation::Forbidden.source_port()));
        let mut next = lab.sent(v6, datagram, Sum::Complete);
        assert_eq!(lab.port(A, &mut next), FrameVerdict::To(ForwardTarget::Port(EDGE)));
        assert_eq!(lab.orders(), []);

        // A router on the path sends an ICMP error.
        let router = ip(if v6 { "2001:db8:9::1" } else { "198.51.100.1" });
        lab.hear(EdgeReport::Error { flow, from: router, failure: EgressFailure::HopLimit });
        let noticed = lab.noticed();
        let [(ForwardTarget::Port(A), error)] = &noticed[..] else { panic!("{noticed:?}") };
        let error = Reply::read(error);
        assert_eq!(error.kind, if v6 { (3, 0) } else { (11, 0) });
        assert_eq!(error.view.source, router);
        let quoted = ethernet(a().mac, a().mac, if v6 { IPV6 } else { IPV4 }, &error.body);
        let named = (SocketAddr::new(container, 5353), SocketAddr::new(server(v6), 53));
        assert_eq!(ends(&quoted), named);
    }
}

#[test]
fn fragments_are_translated_as_the_first_one() {
    for v6 in [false, true] {
        let mut lab = lab();
        let datagram = Packet { ports: (5353, 53), ..Packet::udp(&[7; 80]) };
        let whole = lab.sent(v6, datagram, Sum::Complete);
        let lost = FrameVerdict::Drop(DropReason::LostFragment);
        assert_eq!(lab.port(A, &mut pieces(&whole, 1)[1]), lost, "before the first");
        let mut sent = pieces(&whole, 2);
        for piece in &mut sent {
            assert_eq!(lab.port(A, piece), FrameVerdict::To(ForwardTarget::Port(EDGE)));
        }
        let orders = lab.orders();
        let [EdgeOrder::Relay { flow, .. }] = orders[..] else { panic!("{orders:?}") };
        for piece in &sent {
            let view = View::parse(piece).unwrap();
            let edge = flow.edge(v6, false).ip();
            assert_eq!((view.source, view.destination), (flow.address(v6), edge));
        }
        // The edge's own fragments go back to the container.
        let there = (flow.edge(v6, false), SocketAddr::new(flow.address(v6), EDGE_FLOW_PORT));
        let mut answer = Packet { v6, ..Packet::udp(&[8; 80]) }.build(Sum::Complete);
        let view = View::parse(&answer).unwrap();
        translate(&mut answer, &view, false, Side::Source, there.0);
        translate(&mut answer, &view, false, Side::Destination, there.1);
        for piece in &mut pieces(&answer, 3) {
            assert_eq!(lab.port(EDGE, piece), FrameVerdict::To(ForwardTarget::Port(A)));
            let view = View::parse(piece).unwrap();
            let container = if v6 { a().v6 } else { a().v4 };
            assert_eq!((view.source, view.destination), (server(v6), container));
        }
    }
}

#[test]
fn long_pings_are_put_together() {
    for v6 in [false, true] {
        let mut lab = lab();
        let container = if v6 { a().v6 } else { a().v4 };
        let ends = ((a().mac, container), (lab.router_mac(), server(v6)));
        let kind = if v6 { 128 } else { 8 };
        let whole = icmp(ends.0, ends.1, 64, (kind, 0), [1, 2, 0, 3], &[9; 80]);
        let [first, last] = pieces(&whole, 5).try_into().unwrap();
        let lost = FrameVerdict::Drop(DropReason::LostFragment);
        assert_eq!(lab.port(A, &mut last.clone()), lost);
        assert_eq!(lab.port(A, &mut first.clone()), FrameVerdict::Consumed);
        assert_eq!(lab.port(A, &mut pieces(&whole, 6)[1]), lost, "of another packet");
        assert_eq!(lab.orders(), []);
        for mut piece in [first, last] {
            assert_eq!(lab.port(A, &mut piece), FrameVerdict::Consumed);
        }
        let orders = lab.orders();
        let [EdgeOrder::Echo { to, request: EchoMessage { sequence: 3, payload, .. }, .. }] = &orders[..] else {
            panic!("{orders:?}")
        };
        assert_eq!((*to, &payload[..]), (server(v6), &[9; 80][..]));
    }
}

#[test]
fn pings_are_sent_by_the_edge() {
    for v6 in [false, true] {
        let mut lab = lab();
        let container = if v6 { a().v6 } else { a().v4 };
        let mut request = ping((a().mac, container), (lab.router_mac(), server(v6)));
        assert_eq!(lab.port(A, &mut request), FrameVerdict::Consumed);
        let orders = lab.orders();
        let [EdgeOrder::Echo { flow, to, request, .. }] = &orders[..] else { panic!("{orders:?}") };
        assert_eq!((*to, request.ttl, request.sequence, &request.payload[..]), (server(v6), 63, 3, &b"payload"[..]));
        lab.hear(EdgeReport::EchoReply { flow: *flow, reply: request.clone() });
        let noticed = lab.noticed();
        let [(ForwardTarget::Port(A), answer)] = &noticed[..] else { panic!("{noticed:?}") };
        let answer = Reply::read(answer);
        assert_eq!(answer.kind, if v6 { (129, 0) } else { (0, 0) });
        assert_eq!((answer.rest, &answer.body[..]), ([1, 2, 0, 3], &b"payload"[..]));
        assert_eq!((answer.view.source, answer.view.destination), (server(v6), container));
    }
}

#[test]
fn each_network_has_the_rules_of_its_own_exit() {
    let with = |allowed: &[IpAddr]| {
        let allowed = allowed.iter().map(|ip| (*ip).into()).collect();
        let rules = EgressDenyList { own: vec![server(false)], allowed, ..EgressDenyList::default() };
        Some(Arc::new(Egress { rules, ..Egress::clone(&exit().unwrap()) }))
    };
    let (open, closed) = (with(&[server(false)]), with(&[]));
    let refused = FrameVerdict::Reply(Some(DropReason::Egress));
    for (own, other, verdict) in [(&open, &closed, FrameVerdict::Consumed), (&closed, &open, refused)] {
        let other =
            NetworkPlan::new(1, vni(999), NetworkPlanSpec { exit: other.clone(), ..NetworkPlanSpec::default() });
        let own = NetworkPlan::new(1, vni(VNI), NetworkPlanSpec { exit: own.clone(), ..spec() });
        let mut lab = lab();
        lab.plan = Plan::new(1, lab.plan.vtep, [other, own].map(Arc::new));
        let mut frame = lab.sent(false, syn(), Sum::Complete);
        assert_eq!(lab.port(A, &mut frame), verdict);
    }
}

#[test]
fn some_places_are_closed_and_networks_may_be() {
    let mut lab = lab();
    for _ in 0..3 {
        let mut frame = lab.sent(false, syn(), Sum::Complete);
        frame[View::L3 + 16..View::L3 + 20].copy_from_slice(&[169, 254, 169, 254]);
        assert_eq!(lab.port(A, &mut frame), FrameVerdict::Reply(Some(DropReason::Egress)));
        assert_eq!((lab.reply().kind, lab.orders()), ((3, 13), vec![]));
    }
    assert_eq!(lab.switch.outside.stats().out_refused, 3);
    let refusal = RefusedPacket { port: A, address: ip("169.254.169.254"), reason: DropReason::Egress };
    assert_eq!(lab.switch.take_refusals(), [refusal], "reported once");

    let mut frame = lab.sent(true, syn(), Sum::Complete);
    let view = View::parse(&frame).unwrap();
    readdress(&mut frame, &view, false, Side::Source, a().link_local());
    assert_eq!(lab.port(A, &mut frame), FrameVerdict::Reply(Some(DropReason::NoRoute)));
    assert_eq!(lab.orders(), []);

    let mut internal = SwitchLab::closed();
    let mut frame = internal.sent(false, syn(), Sum::Complete);
    assert_eq!(internal.port(A, &mut frame), FrameVerdict::Reply(Some(DropReason::NoRoute)));
    assert_eq!(internal.orders(), []);
}

#[test]
fn connections_of_before_go_on_with_a_new_daemon() {
    let data = Packet { flags: flag::ACK, ports: (40_000, 80), ..Packet::tcp(b"more") };
    let mut lab = SwitchLab::new(NetworkPlanSpec { exit: exit(), ..spec() });
    let mut early = lab.sent(false, data.clone(), Sum::Complete);
    assert_eq!(lab.port(A, &mut early), FrameVerdict::Drop(DropReason::NoFlow), "not reset");
    let from = ContainerSocket { vni: VNI, at: SocketAddr::new(a().v4, 40_000) };
    let to = SocketAddr::new(server(false), 80);
    let origin = EdgeFlowOrigin::Container { from, to, udp: false };
    lab.hear(EdgeReport::Known { flow: EdgeFlowId(99), origin });
    lab.hear(EdgeReport::Complete);
    let mut frame = lab.sent(false, data.clone(), Sum::Complete);
    assert_eq!(lab.port(A, &mut frame), FrameVerdict::To(ForwardTarget::Port(EDGE)));
    assert_eq!(ends(&frame).0.ip(), EdgeFlowId(99).address(false));

    // Unknown connections are reset now.
    let mut stray = lab.sent(false, Packet { ports: (40_001, 80), ..data }, Sum::Complete);
    assert_eq!(lab.port(A, &mut stray), FrameVerdict::Reply(Some(DropReason::NoFlow)));
}

#[test]
fn connections_that_the_edge_process_has_lost_are_reset() {
    for v6 in [false, true] {
        let mut lab = lab();
        let flow = lab.connect(v6);
        lab.hear(EdgeReport::Connected { flow });
        lab.noticed();
        lab.switch.outside.lose_edge(lab.now);
        assert_eq!(lab.switch.due(), Some(Now::ZERO));
        lab.switch.tick(&lab.plan, lab.now);
        let noticed = lab.noticed();
        let [(ForwardTarget::Port(A), question)] = &noticed[..] else { panic!("{noticed:?}") };
        let container = SocketAddr::new(if v6 { a().v6 } else { a().v4 }, 40_000);
        assert_eq!(ends(question), (SocketAddr::new(server(v6), 80), container));
        assert_eq!(View::parse(question).unwrap().dst, a().mac);

        // The process's last byte crosses the first answer, so the container ignores the first reset.
        for ack in [77, 78] {
            let answer = Packet { flags: flag::ACK, ack: ack.into(), ..syn() };
            let mut answer = lab.sent(v6, answer, Sum::Complete);
            assert_eq!(lab.port(A, &mut answer), FrameVerdict::Reply(Some(DropReason::NoFlow)));
            let reset = lab.switch.reply();
            let tcp = &reset[View::parse(reset).unwrap().l4..];
            assert_eq!((&tcp[4..8], tcp[13] & flag::RST), (&[0, 0, 0, ack][..], flag::RST));
        }
        // The container may connect again from the same port.
        assert_ne!(lab.connect(v6), flow);
    }
}

/// The daemon connects anew to an edge process that it wants to renew.
#[test]
fn connections_go_on_with_another_line_to_the_edge_process() {
    let mut lab = lab();
    let flow = lab.connect(false);
    lab.hear(EdgeReport::Connected { flow });
    lab.noticed();
    lab.switch.outside.forget_edge();
    lab.switch.tick(&lab.plan, lab.now);
    let data = Packet { flags: flag::ACK, ports: (40_000, 80), ..Packet::tcp(b"more") };
    let mut frame = lab.sent(false, data.clone(), Sum::Complete);
    assert_eq!(lab.port(A, &mut frame), FrameVerdict::Drop(DropReason::NoFlow), "not reset");
    assert_eq!(lab.noticed(), []);
    let from = ContainerSocket { vni: VNI, at: SocketAddr::new(a().v4, 40_000) };
    let origin = EdgeFlowOrigin::Container { from, to: SocketAddr::new(server(false), 80), udp: false };
    lab.hear(EdgeReport::Known { flow, origin });
    let mut frame = lab.sent(false, data, Sum::Complete);
    assert_eq!(lab.port(A, &mut frame), FrameVerdict::To(ForwardTarget::Port(EDGE)));
}

#[test]
fn datagrams_after_a_pause_begin_a_new_flow() {
    let mut lab = lab();
    let mut numbers = Vec::new();
    for _ in 0..2 {
        let datagram = Packet { ports: (123, 123), ..Packet::udp(b"what time is it?") };
        let mut frame = lab.sent(false, datagram, Sum::Complete);
        assert_eq!(lab.port(A, &mut frame), FrameVerdict::To(ForwardTarget::Port(EDGE)));
        let [EdgeOrder::Relay { flow, .. }] = lab.orders()[..] else { panic!("no order") };
        lab.hear(EdgeReport::Ended { flow });
        numbers.push(flow);
    }
    assert_ne!(numbers[0], numbers[1]);
}

#[test]
fn finished_udp_flows_make_room_for_datagrams_and_connections() {
    let mut lab = lab();
    lab.hear(EdgeReport::Room { flows: 20 });
    let send_from = |lab: &mut SwitchLab, port| {
        lab.now += Duration::from_secs(1);
        let mut frame = lab.sent(false, Packet { ports: (port, 8125), ..Packet::udp(b"orders:1|c") }, Sum::Complete);
        assert_eq!(lab.port(A, &mut frame), FrameVerdict::To(ForwardTarget::Port(EDGE)), "port {port}");
        lab.orders()
    };
    let session_port = 4000;
    for port in [session_port, session_port].into_iter().chain(5000..5100) {
        send_from(&mut lab, port);
    }

    let mut syn = lab.sent(false, syn(), Sum::Complete);
    assert_eq!(lab.port(A, &mut syn), FrameVerdict::Consumed);

    assert!(matches!(lab.orders()[..], [EdgeOrder::End { .. }, EdgeOrder::Connect { .. }]));
    assert_eq!(send_from(&mut lab, session_port), [], "the session has kept its flow");
    assert_eq!(lab.switch.outside.evicted_in_use(), 0);
}

/// The server outside would wait for hours.
#[test]
fn connections_of_a_container_that_is_gone_end() {
    let mut lab = lab();
    let flow = lab.connect(false);
    let without = NetworkPlanSpec { exit: exit(), ports: Vec::new(), ..spec() };
    lab.plan = SwitchLab::new(without).plan;
    lab.switch.replan(&lab.plan, Now::from_secs(59));
    assert_eq!(lab.orders(), []);
    lab.switch.replan(&lab.plan, Now::from_secs(61));
    assert_eq!(lab.orders(), [EdgeOrder::End { flow }]);
    lab.switch.replan(&lab.plan, Now::from_secs(62));
    assert_eq!(lab.orders(), []);
}

#[test]
fn connections_of_a_container_that_goes_in_the_first_minute_end_without_another_plan() {
    let mut lab = lab();
    let flow = lab.connect(false);
    lab.plan = plan(NetworkPlanSpec { exit: exit(), ports: Vec::new(), ..spec() });
    lab.switch.replan(&lab.plan, Now::from_secs(10));

    lab.switch.tick(&lab.plan, lab.switch.due().unwrap());

    assert_eq!(lab.orders(), [EdgeOrder::End { flow }]);
    assert_eq!(lab.switch.due(), None);
}

#[test]
fn a_tftp_server_opens_no_way_to_a_closed_place() {
    let from = ContainerSocket { vni: VNI, at: SocketAddr::new(a().v4, 40_000) };
    let flow = EdgeFlowId(FIRST_INGRESS_FLOW);
    for (to, orders) in [(server(false), vec![]), (b().v4, vec![EdgeOrder::End { flow }])] {
        let mut lab = lab();
        let origin = EdgeFlowOrigin::Container { from, to: SocketAddr::new(to, 5000), udp: true };
        lab.hear(EdgeReport::Known { flow, origin });
        assert_eq!(lab.orders(), orders);
    }
}
