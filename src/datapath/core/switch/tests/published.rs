//! Clients outside, programs of the host, and the published ports that they call.

use std::net::SocketAddr;

use super::*;
use crate::core::balance::{BackendHealth, Scheduler, Vip, VipBackend, VipSpec};
use crate::core::edge::message::{EdgeFlowOrigin, EdgeOrder, EdgeReport};
use crate::core::edge::{EDGE_FLOW_PORT, EdgeFlowId, FIRST_INGRESS_FLOW, HOST_MAC, HOST_NEXT_HOP_MAC, HOST_TTL};
use crate::core::limits::bounds::MAX_RETURN_PATHS;
use crate::core::plan::EgressDenyList;
use crate::core::plan::{Egress, IngressTarget};
use crate::wire::nat::{Side, translate};
use crate::wire::quote::Quote;
use crate::wire::testing::{Packet, Sum, flag};

mod backends;
mod member_clients;
mod moved_hosts;
mod other_family;
mod restarts;
mod shared_ports;
mod udp_sources;

const EDGE: PortId = PortId(4);
const PROGRAMS: PortId = PortId(5);
const LISTENER: u32 = 3;
const FLOW: EdgeFlowId = EdgeFlowId(FIRST_INGRESS_FLOW + 7);

fn at(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn vip() -> SocketAddr {
    at("10.0.1.100:80")
}

fn client() -> SocketAddr {
    at("198.51.100.9:5000")
}

/// A network with a service that has this backend. Port 8080 of the host leads to the service.
fn lab(backend: Host) -> SwitchLab {
    published(backend, protocol::TCP)
}

/// The same for a protocol.
fn published(backend: Host, protocol: u8) -> SwitchLab {
    let mut lab = SwitchLab::new(publishing(backend, protocol));
    lab.switch.replan(&lab.plan, lab.now);
    lab
}

fn publishing(backend: Host, protocol: u8) -> NetworkPlanSpec {
    let backends = vec![VipBackend { ip: backend.v4, weight: 1, standing: BackendHealth::Ready }];
    let (ip, scheduler) = (vip().ip(), Scheduler::RoundRobin);
    let service = VipSpec { ip, version: 1, scheduler, affinity: None, backends };
    let ingress = IngressTarget { vni: vni(VNI), to: vip(), udp: protocol == protocol::UDP };
    let subnets = spec().subnets.iter().chain([&blue_subnet()]).map(|s| s.net).collect();
    let egress = Egress {
        port: EDGE,
        host: Some(PROGRAMS),
        mac: Mac([2; 6]),
        rules: EgressDenyList { subnets, own: vec![own_vtep()], ..EgressDenyList::default() },
        entrances: [(LISTENER, ingress)].into(),
        bindings: [(("0.0.0.0:8080".parse().unwrap(), protocol), ingress)].into(),
        hosts: vec![own_vtep(), member(), member2()],
        node_ids: vec![[1; 32], [2; 32], [3; 32]],
        udp_sources: Arc::default(),
        other_family: Arc::default(),
        lan: Default::default(),
    };
    let ports = Arc::new([(protocol, 80)].into());
    let published = [(backend.v4, ports)].into_iter().collect();
    let vips = vec![Arc::new(Vip::new(service))];
    NetworkPlanSpec { exit: Some(Arc::new(egress)), published, vips, ..spec() }
}

const BLUE: u32 = 9;
const CALLER: PortId = PortId(6);

fn blue_subnet() -> RoutedSubnet {
    RoutedSubnet { net: "10.0.9.0/24".parse().unwrap(), gateway: ip("10.0.9.1") }
}

/// A container of the network `BLUE`.
fn caller() -> Host {
    host(9, 5)
}

/// The same with a second network, which has a container here.
fn beside_blue(backend: Host) -> SwitchLab {
    let red = publishing(backend, protocol::TCP);
    let port = LocalPort { id: CALLER, mac: caller().mac, addresses: vec![caller().v4], machine: false };
    let (subnets, egress) = (vec![blue_subnet()], red.exit.clone());
    let blue = NetworkPlanSpec { mtu: MTU, subnets, exit: egress, ports: vec![port], ..NetworkPlanSpec::default() };
    let networks = [(VNI, red), (BLUE, blue)].map(|(n, spec)| Arc::new(NetworkPlan::new(1, vni(n), spec)));
    let mut lab = SwitchLab::closed();
    lab.plan = Plan::new(1, own_vtep(), networks);
    lab.switch.replan(&lab.plan, lab.now);
    lab
}

/// A TCP segment between any two, which acknowledges a SYN of another such segment.
fn segment(from: SocketAddr, to: SocketAddr, macs: (Mac, Mac), flags: u8) -> Vec<u8> {
    let packet = Packet::tcp(b"");
    let (ack, ttl) = (packet.sequence + 1, initial_ttl(macs.0));
    addressed(Packet { flags, ack, ttl, ..packet }, from, to, macs)
}

fn initial_ttl(sender: Mac) -> u8 {
    if sender == HOST_MAC { HOST_TTL } else { 64 }
}

/// A datagram between any two.
fn datagram(from: SocketAddr, to: SocketAddr, macs: (Mac, Mac)) -> Vec<u8> {
    addressed(Packet { ttl: initial_ttl(macs.0), ..Packet::udp(&[7; 80]) }, from, to, macs)
}

fn addressed(packet: Packet, from: SocketAddr, to: SocketAddr, macs: (Mac, Mac)) -> Vec<u8> {
    let mut frame = packet.build(Sum::Complete);
    let view = View::parse(&frame).unwrap();
    translate(&mut frame, &view, false, Side::Source, from);
    translate(&mut frame, &view, false, Side::Destination, to);
    frame[6..12].copy_from_slice(&macs.0.0);
    frame[..6].copy_from_slice(&macs.1.0);
    frame
}

/// Source and destination of a frame, whose checksums must be right.
fn ends(frame: &[u8]) -> (SocketAddr, SocketAddr) {
    let view = View::parse(frame).unwrap();
    assert!(crate::wire::partial::is_complete(frame, &view));
    let (source, destination) = view.ports;
    (SocketAddr::new(view.source, source), SocketAddr::new(view.destination, destination))
}

fn backend_at(host: Host) -> SocketAddr {
    SocketAddr::new(host.v4, 80)
}

/// A client outside has connected to the edge process, which sends this SYN to the flow's address.
fn called(lab: &mut SwitchLab) -> Vec<u8> {
    let report = EdgeReport::Incoming { flow: FLOW, listener: LISTENER, client: client(), called: own_vtep() };
    lab.switch.hear(&lab.plan, lab.now, report);
    let there = SocketAddr::new(FLOW.address(false), EDGE_FLOW_PORT);
    segment(FLOW.edge(false, true), there, (Mac([2; 6]), lab.router_mac()), flag::SYN)
}

#[test]
fn a_container_here_sees_the_client_and_answers_it() {
    let mut lab = lab(a());
    let mut syn = called(&mut lab);
    assert_eq!(lab.port(EDGE, &mut syn), FrameVerdict::To(ForwardTarget::Port(A)));
    assert_eq!(ends(&syn), (client(), backend_at(a())));
    let orders = lab.switch.outside.take_orders();
    let [EdgeOrder::Placed { flow: FLOW, at: placed }] = &orders[..] else { panic!("{orders:?}") };
    assert_eq!((placed.client, placed.backend), (client(), a().v4));

    let macs = (a().mac, lab.router_mac());
    let mut answer = segment(backend_at(a()), client(), macs, flag::SYN | flag::ACK);
    assert_eq!(lab.port(A, &mut answer), FrameVerdict::To(ForwardTarget::Port(EDGE)));
    let there = SocketAddr::new(FLOW.address(false), EDGE_FLOW_PORT);
    assert_eq!(ends(&answer), (there, FLOW.edge(false, true)));
}

#[test]
fn a_container_on_another_host_does_so_too() {
    let mut here = lab(remote());
    let mut syn = called(&mut here);
    assert_eq!(here.port(EDGE, &mut syn), FrameVerdict::Tunnel(member()));
    assert_eq!(here.switch.outside.entered(), Some(vni(VNI)));
    assert_eq!(ends(&syn), (client(), backend_at(remote())));

    // On the other host the container is local, and this host is a member.
    let mut there = lab(a());
    let mut arriving = segment(client(), backend_at(a()), (there.router_mac(), a().mac), flag::SYN);
    assert_eq!(there.vtep(member(), &mut arriving), FrameVerdict::To(ForwardTarget::Port(A)));
    // The edge of that host may end meanwhile.
    there.switch.outside.lose_edge(there.now);
    let macs = (a().mac, there.router_mac());
    let mut answer = segment(backend_at(a()), client(), macs, flag::SYN | flag::ACK);
    assert_eq!(there.port(A, &mut answer), FrameVerdict::To(ForwardTarget::Vtep(member())));

    let macs = (remote().mac, here.router_mac());
    let mut answer = segment(backend_at(remote()), client(), macs, flag::SYN | flag::ACK);
    assert_eq!(here.vtep(member(), &mut answer), FrameVerdict::To(ForwardTarget::Port(EDGE)));
}

#[test]
fn other_hosts_lead_clients_to_published_ports_only() {
    let mut lab = lab(a());
    let router = lab.router_mac();
    let closed = SocketAddr::new(a().v4, 81);
    let other = SocketAddr::new(b().v4, 80);
    let inside = SocketAddr::new(b().v4, 5000);
    for (from, to) in [(client(), closed), (client(), other), (inside, backend_at(a()))] {
        let mut frame = segment(from, to, (router, a().mac), flag::SYN);
        assert_eq!(lab.vtep(member(), &mut frame), FrameVerdict::Drop(DropReason::SpoofedIp), "{from} {to}");
    }
    // VTEPs that are no members may not forward clients.
    let mut frame = segment(client(), backend_at(a()), (router, a().mac), flag::SYN);
    assert_eq!(lab.vtep(foreign(), &mut frame), FrameVerdict::Drop(DropReason::Stranger));
}

#[test]
fn a_full_table_of_return_paths_has_its_own_drop_reason() {
    let mut lab = published(a(), protocol::TCP);
    let macs = (lab.router_mac(), a().mac);
    let mut connect = |number: usize| {
        let address = std::net::Ipv4Addr::new(198, 51, 100, number as u8);
        let from = SocketAddr::new(address.into(), 40_000 + (number >> 8) as u16);
        lab.vtep(member(), &mut segment(from, backend_at(a()), macs, flag::SYN))
    };

    // No time passes, so no handshake is stale.
    for number in 0..MAX_RETURN_PATHS {
        assert_eq!(connect(number), FrameVerdict::To(ForwardTarget::Port(A)));
    }
    assert_eq!(connect(MAX_RETURN_PATHS), FrameVerdict::Drop(DropReason::ReturnPathsFull));
}

#[test]
fn fragments_of_clients_come_by_the_host_of_the_first() {
    let mut lab = published(a(), protocol::UDP);
    let macs = (lab.router_mac(), a().mac);
    let mut sent = pieces(&datagram(client(), backend_at(a()), macs), 1);
    assert_eq!(lab.vtep(member(), &mut sent[1]), FrameVerdict::Drop(DropReason::SpoofedIp));
    assert_eq!(lab.vtep(member(), &mut sent[0]), FrameVerdict::To(ForwardTarget::Port(A)));
    assert_eq!(lab.vtep(member2(), &mut sent[1]), FrameVerdict::Drop(DropReason::SpoofedIp));
    assert_eq!(lab.vtep(member(), &mut sent[1]), FrameVerdict::To(ForwardTarget::Port(A)));
    let macs = (a().mac, lab.router_mac());
    for piece in &mut pieces(&datagram(backend_at(a()), client(), macs), 2) {
        assert_eq!(lab.port(A, piece), FrameVerdict::To(ForwardTarget::Vtep(member())));
    }
}

/// The edge process must know the container, because the next daemon will ask for it.
#[test]
fn a_client_outside_that_is_refused_gets_another_container() {
    let mut lab = lab(b());
    let backend = |host: Host| VipBackend { ip: host.v4, weight: 1, standing: BackendHealth::Ready };
    let (scheduler, backends) = (Scheduler::Maglev, vec![backend(b()), backend(remote())]);
    let service = VipSpec { ip: vip().ip(), version: 2, scheduler, affinity: None, backends };
    let vips = vec![Arc::new(Vip::new(service))];
    lab.plan = plan(NetworkPlanSpec { vips, ..publishing(b(), protocol::TCP) });
    let mut syn = called(&mut lab);
    let (first, second) = match lab.port(EDGE, &mut syn) {
        FrameVerdict::To(ForwardTarget::Port(B)) => (b(), remote()),
        _ => (remote(), b()),
    };
    lab.switch.outside.take_orders();
    let macs = (first.mac, lab.router_mac());
    let mut reset = segment(backend_at(first), client(), macs, flag::RST | flag::ACK);
    let verdict = match first.mac == b().mac {
        true => lab.port(B, &mut reset),
        false => lab.vtep(member(), &mut reset),
    };
    assert_eq!(verdict, FrameVerdict::Consumed);
    let notices = lab.switch.notices(&lab.plan);
    assert_eq!(ends(&notices[0].frame), (client(), backend_at(second)));
    let orders = lab.switch.outside.take_orders();
    let [EdgeOrder::Placed { flow: FLOW, at: placed }] = &orders[..] else { panic!("{orders:?}") };
    assert_eq!(placed.backend, second.v4);
}

/// Only the client's host knows the other containers of the service.
#[test]
fn the_clients_host_hears_of_a_refused_datagram() {
    for port in [5000, 5001] {
        let mut lab = published(a(), protocol::UDP);
        let macs = (lab.router_mac(), a().mac);
        let at = |port| SocketAddr::new(client().ip(), port);
        if port == 5001 {
            // Another host's client has the port already, so the new client gets the next port.
            lab.vtep(member2(), &mut datagram(at(5000), backend_at(a()), macs));
        }
        let mut question = datagram(at(5000), backend_at(a()), macs);
        assert_eq!(lab.vtep(member(), &mut question), FrameVerdict::To(ForwardTarget::Port(A)));
        assert_eq!(ends(&question), (at(port), backend_at(a())));
        let to = (lab.router_mac(), client().ip());
        let mut error = icmp((a().mac, a().v4), to, 64, (3, 3), [0; 4], &question[View::L3..]);
        assert_eq!(lab.port(A, &mut error), FrameVerdict::To(ForwardTarget::Vtep(member())));
        let quoted = Quote::read(&error, &View::parse(&error).unwrap()).unwrap();
        assert_eq!(quoted.ports, (5000, 80));
    }
}

#[test]
fn a_container_that_calls_a_host_keeps_its_address() {
    let mut lab = lab(b());
    let (own, host) = (SocketAddr::new(a().v4, 6000), SocketAddr::new(own_vtep(), 8080));
    let mut syn = segment(own, host, (a().mac, lab.router_mac()), flag::SYN);
    assert_eq!(lab.port(A, &mut syn), FrameVerdict::To(ForwardTarget::Port(B)));
    assert_eq!(ends(&syn), (own, backend_at(b())));
    let mut answer = segment(backend_at(b()), own, (b().mac, a().mac), flag::SYN | flag::ACK);
    assert_eq!(lab.port(B, &mut answer), FrameVerdict::To(ForwardTarget::Port(A)));
    assert_eq!(ends(&answer), (host, own));
}

/// The container is the service's only one, and calls the service by a host's address.
#[test]
fn a_container_reaches_itself_by_a_host() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut lab = published(a(), protocol);
        let macs = (a().mac, lab.router_mac());
        let send = |from, to| match protocol {
            protocol::TCP => segment(from, to, macs, flag::SYN | flag::ACK),
            _ => datagram(from, to, macs),
        };
        // Also if the container's port for the call is the published one.
        for (port, host) in [(6000, own_vtep()), (8080, member())] {
            let (own, host) = (SocketAddr::new(a().v4, port), SocketAddr::new(host, 8080));
            let mut call = match protocol {
                protocol::TCP => segment(own, host, macs, flag::SYN),
                _ => send(own, host),
            };
            assert_eq!(lab.port(A, &mut call), FrameVerdict::To(ForwardTarget::Port(A)));
            let (shown, to) = ends(&call);
            assert_eq!((shown.ip(), to), (host.ip(), backend_at(a())));
            let mut answer = send(backend_at(a()), shown);
            assert_eq!(lab.port(A, &mut answer), FrameVerdict::To(ForwardTarget::Port(A)));
            assert_eq!(ends(&answer), (host, own));
        }
    }
}

/// A client may use one port for the service, for two hosts and for the container.
#[test]
fn calls_of_hosts_and_of_the_service_are_told_apart() {
    let mut lab = lab(b());
    let (own, router) = (SocketAddr::new(a().v4, 6000), lab.router_mac());
    let hosts = [own_vtep(), member()].map(|host| SocketAddr::new(host, 8080));
    let places = [(vip(), router), (hosts[0], router), (hosts[1], router), (backend_at(b()), b().mac)];
    let mut shown = Vec::new();
    for (to, mac) in places {
        let mut syn = segment(own, to, (a().mac, mac), flag::SYN);
        assert_eq!(lab.port(A, &mut syn), FrameVerdict::To(ForwardTarget::Port(B)));
        let (from, to) = ends(&syn);
        assert_eq!((from.ip(), to), (own.ip(), backend_at(b())));
        assert!(!shown.contains(&from), "{from} is another connection");
        shown.push(from);
    }
    for ((to, _), from) in places.into_iter().zip(shown) {
        let macs = (b().mac, a().mac);
        let mut answer = segment(backend_at(b()), from, macs, flag::SYN | flag::ACK);
        assert_eq!(lab.port(B, &mut answer), FrameVerdict::To(ForwardTarget::Port(A)));
        assert_eq!(ends(&answer), (to, own));
    }
}

#[test]
fn a_container_of_another_network_keeps_its_address_too() {
    let (own, called) = (SocketAddr::new(caller().v4, 6000), SocketAddr::new(own_vtep(), 8080));
    for backend in [b(), remote()] {
        let mut lab = beside_blue(backend);
        let blue = lab.plan.network(vni(BLUE)).unwrap().router_mac;
        let mut syn = segment(own, called, (caller().mac, blue), flag::SYN);
        let there = lab.port(CALLER, &mut syn);
        assert_eq!(ends(&syn), (own, backend_at(backend)));

        let macs = (backend.mac, lab.router_mac());
        let answer = segment(backend_at(backend), own, macs, flag::SYN | flag::ACK);
        let stray = segment(backend_at(backend), SocketAddr::new(own.ip(), 6001), macs, flag::ACK);
        let (mut answer, mut stray) = (answer, stray);
        if backend.mac == b().mac {
            assert_eq!(there, FrameVerdict::To(ForwardTarget::Port(B)));
            assert_eq!(lab.port(B, &mut stray), FrameVerdict::Reply(Some(DropReason::NoRoute)));
            assert_eq!(lab.port(B, &mut answer), FrameVerdict::To(ForwardTarget::Port(CALLER)));
        } else {
            assert_eq!((there, lab.switch.outside.entered()), (FrameVerdict::Tunnel(member()), Some(vni(VNI))));
            assert_eq!(lab.vtep(member(), &mut stray), FrameVerdict::Drop(DropReason::NotHere));
            assert_eq!(lab.vtep(member(), &mut answer), FrameVerdict::To(ForwardTarget::Port(CALLER)));
        }
        assert_eq!(ends(&answer), (called, own));
        assert_eq!(View::parse(&answer).unwrap().dst, caller().mac);

        // If the backend goes, the container hears of it.
        lab.switch.reset_flows(vni(VNI), &[backend.v4]);
        lab.switch.tick(&lab.plan, lab.now);
        let notices = lab.switch.notices(&lab.plan);
        let reset = notices.iter().find(|notice| notice.target == ForwardTarget::Port(CALLER)).unwrap();
        assert_eq!(ends(&reset.frame), (called, own));
    }
}

#[test]
fn hosts_lead_their_own_containers_only_to_other_networks() {
    let at_home = |mut lab: SwitchLab, homes: &[(IpAddr, IpAddr)]| {
        lab.plan = lab.plan.with_hairpin_clients(homes.iter().copied());
        lab
    };
    let own = SocketAddr::new(caller().v4, 6000);
    let spoofed = FrameVerdict::Drop(DropReason::SpoofedIp);
    let home = (caller().v4, member());
    let mut lab = at_home(lab(a()), &[home]);
    let macs = (lab.router_mac(), a().mac);
    let mut syn = segment(own, backend_at(a()), macs, flag::SYN);
    assert_eq!(lab.vtep(member2(), &mut syn), spoofed, "of another host");
    assert_eq!(lab.vtep(member(), &mut syn), FrameVerdict::To(ForwardTarget::Port(A)));
    let mut closed = segment(own, SocketAddr::new(a().v4, 81), macs, flag::SYN);
    assert_eq!(lab.vtep(member(), &mut closed), spoofed, "not published");

    let mut lab = at_home(self::lab(a()), &[home, (caller().v4, member2())]);
    for host in [member(), member2()] {
        assert_eq!(lab.vtep(host, &mut syn), spoofed, "two hosts claim the address");
    }
}

/// The service's only container gets no more connections, and those that it has go on.
#[test]
fn connections_to_a_drained_container_go_on() {
    let mut lab = lab(b());
    let (own, host) = (SocketAddr::new(a().v4, 6000), SocketAddr::new(own_vtep(), 8080));
    let macs = (a().mac, lab.router_mac());
    lab.port(A, &mut segment(own, host, macs, flag::SYN));
    let answer = segment(backend_at(b()), own, (b().mac, a().mac), flag::SYN | flag::ACK);
    lab.port(B, &mut answer.clone());
    let backends = vec![VipBackend { ip: b().v4, weight: 0, standing: BackendHealth::Ready }];
    let (scheduler, affinity) = (Scheduler::RoundRobin, None);
    let drained = VipSpec { ip: vip().ip(), version: 2, scheduler, affinity, backends };
    let vips = vec![Arc::new(Vip::new(drained))];
    lab.plan = plan(NetworkPlanSpec { vips, ..publishing(b(), protocol::TCP) });
    lab.switch.replan(&lab.plan, lab.now);
    lab.switch.tick(&lab.plan, lab.now);
    assert_eq!(lab.switch.notices(&lab.plan), []);
    let mut data = segment(own, host, macs, flag::ACK);
    assert_eq!(lab.port(A, &mut data), FrameVerdict::To(ForwardTarget::Port(B)));
    let mut back = answer;
    assert_eq!(lab.port(B, &mut back), FrameVerdict::To(ForwardTarget::Port(A)));
    assert_eq!(ends(&back), (host, own));
    let mut new = segment(SocketAddr::new(own.ip(), 6001), host, macs, flag::SYN);
    assert_eq!(lab.port(A, &mut new), FrameVerdict::Reply(Some(DropReason::NoBackend)));
    assert_eq!(ends(lab.switch.reply()).0, host);
}

#[test]
fn programs_of_the_host_ask_gateways_for_names() {
    let mut lab = lab(b());
    let (program, gateway) = (at("192.0.0.10:7000"), at("10.0.1.1:53"));
    let mut frame = datagram(program, gateway, (HOST_MAC, lab.router_mac()));
    assert_eq!(lab.port(PROGRAMS, &mut frame), FrameVerdict::Question);
    // TCP is refused, and the program gets a reset at once.
    let mut syn = segment(program, gateway, (HOST_MAC, lab.router_mac()), flag::SYN);
    assert_eq!(lab.port(PROGRAMS, &mut syn), FrameVerdict::Reply(Some(DropReason::GatewayClosed)));
    assert_eq!((lab.reply().kind, lab.reply().view.source), ((3, 3), gateway.ip()));
}

#[test]
fn programs_of_the_host_are_the_gateway_to_containers() {
    let mut lab = lab(b());
    let (program, gateway) = (at("192.0.0.10:7000"), at("10.0.1.1:7000"));
    for to in [backend_at(b()), vip()] {
        let mut syn = segment(program, to, (HOST_MAC, lab.router_mac()), flag::SYN);
        assert_eq!(lab.port(PROGRAMS, &mut syn), FrameVerdict::To(ForwardTarget::Port(B)));
        assert_eq!(ends(&syn), (gateway, backend_at(b())));
        let macs = (b().mac, lab.router_mac());
        let mut answer = segment(backend_at(b()), gateway, macs, flag::SYN | flag::ACK);
        assert_eq!(lab.port(B, &mut answer), FrameVerdict::To(ForwardTarget::Port(PROGRAMS)));
        assert_eq!(ends(&answer), (to, program));
        let mut reset = segment(program, to, (HOST_MAC, lab.router_mac()), flag::RST);
        lab.port(PROGRAMS, &mut reset);
    }
    // A packet that answers no program goes to the router itself.
    let stray = at("10.0.1.1:7001");
    let mut frame = segment(backend_at(b()), stray, (b().mac, lab.router_mac()), flag::SYN);
    assert_eq!(lab.port(B, &mut frame), FrameVerdict::Reply(Some(DropReason::GatewayClosed)));
}

#[test]
fn packets_that_the_host_has_forwarded_reach_nothing() {
    let mut lab = lab(b());
    let mut verdict = |from, to, ttl| {
        let packet = Packet { ttl, ..Packet::udp(b"x") };
        lab.port(PROGRAMS, &mut addressed(packet, at(from), to, (HOST_MAC, HOST_MAC)))
    };
    for to in [backend_at(b()), vip(), at("10.0.1.1:53")] {
        // A machine of the LAN, and one behind a masquerading rule.
        for from in ["192.168.1.7:7000", "192.0.0.10:7000"] {
            for ttl in [1, 63, HOST_TTL - 1] {
                assert_eq!(verdict(from, to, ttl), FrameVerdict::Drop(DropReason::HostForwarded));
            }
        }
    }
    let own = verdict("192.0.0.10:7000", backend_at(b()), HOST_TTL);
    assert_eq!(own, FrameVerdict::To(ForwardTarget::Port(B)));
}

/// Programs of all hosts are the gateway, and each may give its pings any identifier.
#[test]
fn the_latest_ping_with_an_identifier_gets_the_answer() {
    let mut lab = lab(b());
    let (container, gateway) = ((b().mac, b().v4), (lab.router_mac(), ip("10.0.1.1")));
    for _ in 0..2 {
        let mut there = ping(gateway, container);
        assert_eq!(lab.vtep(member(), &mut there), FrameVerdict::To(ForwardTarget::Port(B)));
        let mut answer = icmp(container, gateway, 64, (0, 0), [1, 2, 0, 3], b"payload");
        assert_eq!(lab.port(B, &mut answer), FrameVerdict::To(ForwardTarget::Vtep(member())));

        let program = (HOST_MAC, ip("192.0.0.10"));
        let mut here = ping(program, (HOST_NEXT_HOP_MAC, b().v4));
        assert_eq!(lab.port(PROGRAMS, &mut here), FrameVerdict::To(ForwardTarget::Port(B)));
        let mut answer = icmp(container, gateway, 64, (0, 0), [1, 2, 0, 3], b"payload");
        assert_eq!(lab.port(B, &mut answer), FrameVerdict::To(ForwardTarget::Port(PROGRAMS)));
    }
}

/// The host has just started, and a container answers a request of before.
#[test]
fn an_answer_finds_its_client_after_a_restart() {
    let mut lab = lab(a());
    lab.now = Now::from_secs(1);
    let macs = (a().mac, lab.router_mac());
    let mut answer = segment(backend_at(a()), client(), macs, flag::ACK);
    assert_eq!(lab.port(A, &mut answer), FrameVerdict::Flood);
    assert_eq!(lab.switch.targets(), [ForwardTarget::Vtep(member()), ForwardTarget::Vtep(member2())]);
    // The client's next packet shows the path.
    let mut next = segment(client(), backend_at(a()), (lab.router_mac(), a().mac), flag::ACK);
    assert_eq!(lab.vtep(member2(), &mut next), FrameVerdict::To(ForwardTarget::Port(A)));
    assert_eq!(lab.port(A, &mut answer), FrameVerdict::To(ForwardTarget::Vtep(member2())));
    // Answers from ports that are not published go nowhere.
    let mut other = segment(SocketAddr::new(a().v4, 81), client(), macs, flag::ACK);
    assert_ne!(lab.port(A, &mut other), FrameVerdict::Flood);
}

/// The daemon restarts. The client has ended its connection meanwhile, or not.
#[test]
fn after_a_restart_the_edge_tells_which_clients_are_still_there() {
    for still_there in [false, true] {
        let mut lab = lab(a());
        let mut syn = called(&mut lab);
        assert_eq!(lab.port(EDGE, &mut syn), FrameVerdict::To(ForwardTarget::Port(A)));
        let orders = lab.switch.outside.take_orders();
        let [EdgeOrder::Placed { at, .. }] = orders[..] else { panic!("{orders:?}") };
        let saved = lab.switch.save_flows(lab.now);

        lab.switch = Switch::new(7);
        assert_eq!(lab.switch.restore_flows(&saved, Duration::ZERO, lab.now), (1, true));
        lab.switch.replan(&lab.plan, lab.now);
        let placed = still_there.then_some(at);
        let origin = EdgeFlowOrigin::Client { listener: LISTENER, client: client(), udp: false, placed };
        let known = placed.map(|_| EdgeReport::Known { flow: FLOW, origin });
        for report in known.into_iter().chain([EdgeReport::Complete]) {
            lab.switch.hear(&lab.plan, lab.now, report);
        }
        assert_eq!(lab.switch.flows(vni(VNI), &[a().v4]), u64::from(still_there));

        // The client calls another host from the same port, and that host leads it here.
        let macs = (lab.router_mac(), a().mac);
        let mut other = segment(client(), backend_at(a()), macs, flag::SYN);
        if still_there {
            // No packet shows the end: one FIN passed before the restart.
            lab.switch.hear(&lab.plan, lab.now, EdgeReport::Ended { flow: FLOW });
            assert_eq!(lab.switch.flows(vni(VNI), &[a().v4]), 0);
        }
        assert_eq!(lab.vtep(member(), &mut other), FrameVerdict::To(ForwardTarget::Port(A)));
        assert_eq!(ends(&other).0, client());
    }
}

/// A client may use one port for connections to two hosts, and both may lead to one container. The host
/// that the client calls later chooses another port.
#[test]
fn one_port_of_a_client_can_be_in_use_by_way_of_two_hosts() {
    let later = SocketAddr::new(client().ip(), client().port() + 1);
    let macs = |lab: &SwitchLab| (lab.router_mac(), a().mac);
    // The client of this host has called last.
    let mut lab = lab(a());
    let mut there = segment(client(), backend_at(a()), macs(&lab), flag::SYN);
    assert_eq!(lab.vtep(member(), &mut there), FrameVerdict::To(ForwardTarget::Port(A)));
    let mut here = called(&mut lab);
    assert_eq!(lab.port(EDGE, &mut here), FrameVerdict::To(ForwardTarget::Port(A)));
    assert_eq!([ends(&here).0, ends(&there).0], [later, client()]);
    // Each answer goes back by the host of its client.
    let back = (a().mac, lab.router_mac());
    let answer = |to| segment(backend_at(a()), to, back, flag::SYN | flag::ACK);
    assert_eq!(lab.port(A, &mut answer(later)), FrameVerdict::To(ForwardTarget::Port(EDGE)));
    assert_eq!(lab.port(A, &mut answer(client())), FrameVerdict::To(ForwardTarget::Vtep(member())));

    // The client of this host has called first, and its SYN has passed first or not.
    for passed_first in [true, false] {
        let mut lab = self::lab(a());
        let mut here = called(&mut lab);
        if passed_first {
            assert_eq!(lab.port(EDGE, &mut here), FrameVerdict::To(ForwardTarget::Port(A)));
        }
        let mut there = segment(client(), backend_at(a()), macs(&lab), flag::SYN);
        let clash = FrameVerdict::Reply(Some(DropReason::PortInUse));
        assert_eq!(lab.vtep(member(), &mut there), clash);
        // The other host hears that the port is taken: see the last test.
        let reply = lab.switch.reply().to_vec();
        assert_eq!(ends(&reply), (backend_at(a()), client()));
        let mut again = segment(later, backend_at(a()), macs(&lab), flag::SYN);
        assert_eq!(lab.vtep(member(), &mut again), FrameVerdict::To(ForwardTarget::Port(A)));
    }
}

/// A client calls two hosts from one port, and both calls lead to one container. The container's
/// host has restarted between the two, and does not know the first connection.
#[test]
fn a_connection_of_before_a_restart_does_not_meet_a_later_one() {
    let later = SocketAddr::new(client().ip(), client().port() + 1);
    // Whether the second client calls this host, or a third one.
    for calls_here in [true, false] {
        let mut lab = lab(a());
        lab.now = Now::from_secs(300);
        let (there, back) = ((lab.router_mac(), a().mac), (a().mac, lab.router_mac()));
        let mut calls = if calls_here { called(&mut lab) } else { Vec::new() };
        let call = |lab: &mut SwitchLab, syn: &mut Vec<u8>| {
            if calls_here {
                return lab.port(EDGE, syn);
            }
            *syn = segment(client(), backend_at(a()), there, flag::SYN);
            lab.vtep(member2(), syn)
        };
        let mut syn = calls.clone();
        assert_eq!(call(&mut lab, &mut syn), FrameVerdict::To(ForwardTarget::Port(A)));
        assert_eq!(ends(&syn).0, client());

        // The container takes the SYN for a segment of the first connection.
        let old = |flags| {
            let packet = Packet { flags, ack: 5, ..Packet::tcp(b"") };
            addressed(packet, backend_at(a()), client(), back)
        };
        for flags in [flag::ACK, flag::SYN | flag::ACK] {
            assert_eq!(lab.port(A, &mut old(flags)), FrameVerdict::Flood);
            assert_eq!(lab.switch.targets(), [ForwardTarget::Vtep(member()), ForwardTarget::Vtep(member2())]);
        }
        // The next packet of the first client shows the path.
        let mut data = segment(client(), backend_at(a()), there, flag::ACK);
        assert_eq!(lab.vtep(member(), &mut data), FrameVerdict::To(ForwardTarget::Port(A)));
        assert_eq!(ends(&data).0, client());
        assert_eq!(lab.port(A, &mut old(flag::ACK)), FrameVerdict::To(ForwardTarget::Vtep(member())));

        // The second client's SYN comes from another port.
        let home = if calls_here {
            assert_eq!(call(&mut lab, &mut calls), FrameVerdict::To(ForwardTarget::Port(A)));
            assert_eq!(ends(&calls).0, later);
            ForwardTarget::Port(EDGE)
        } else {
            let clash = FrameVerdict::Reply(Some(DropReason::PortInUse));
            assert_eq!(call(&mut lab, &mut calls), clash);
            let mut again = segment(later, backend_at(a()), there, flag::SYN);
            assert_eq!(lab.vtep(member2(), &mut again), FrameVerdict::To(ForwardTarget::Port(A)));
            ForwardTarget::Vtep(member2())
        };
        let mut answer = segment(backend_at(a()), later, back, flag::SYN | flag::ACK);
        assert_eq!(lab.port(A, &mut answer), FrameVerdict::To(home));
    }
}

/// A container on another host has a connection with the port of a client that calls now. That host
/// reports this, or the container's kernel does. The client gets another port.
#[test]
fn a_client_whose_port_is_taken_on_another_host_gets_another() {
    let later = SocketAddr::new(client().ip(), client().port() + 1);
    let mut lab = lab(remote());
    let syn = called(&mut lab);
    assert_eq!(lab.port(EDGE, &mut syn.clone()), FrameVerdict::Tunnel(member()));
    let macs = (remote().mac, lab.router_mac());
    let packet = Packet { ack: 5, ..Packet::tcp(b"") };
    let mut taken = addressed(packet, backend_at(remote()), client(), macs);
    assert_eq!(lab.vtep(member(), &mut taken), FrameVerdict::Drop(DropReason::NotHere));
    // The edge's kernel hears it too, and sends the next SYN at once.
    let notices = lab.switch.notices(&lab.plan);
    assert_eq!((notices.len(), notices[0].target), (1, ForwardTarget::Port(EDGE)));
    let there = SocketAddr::new(FLOW.address(false), EDGE_FLOW_PORT);
    assert_eq!(ends(&notices[0].frame), (there, FLOW.edge(false, true)));
    let mut again = syn;
    assert_eq!(lab.port(EDGE, &mut again), FrameVerdict::Tunnel(member()));
    assert_eq!(ends(&again).0, later);
    let mut answer = segment(backend_at(remote()), later, macs, flag::SYN | flag::ACK);
    assert_eq!(lab.vtep(member(), &mut answer), FrameVerdict::To(ForwardTarget::Port(EDGE)));
}
