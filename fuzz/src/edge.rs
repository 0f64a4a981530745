//! Sends packets between containers, the edge process, the host and other hosts, and any reports of
//! the edge process.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use vxmesh_datapath::core::balance::{BackendHealth, Scheduler, Vip, VipBackend, VipSpec};
use vxmesh_datapath::core::edge::message::{EdgeOrder, EdgeReport, decode};
use vxmesh_datapath::core::edge::{
    EDGE_FLOW_PORT, EDGE_V4, EdgeFlowId, FIRST_INGRESS_FLOW, HOST_NEXT_HOP_MAC, HOST_V4,
};
use vxmesh_datapath::core::plan::EgressDenyList;
use vxmesh_datapath::core::plan::{
    Egress, ForwardTarget, IngressTarget, LocalPort, NetworkPlan, NetworkPlanSpec, Plan, PortId, RemoteEndpoint,
    RoutedSubnet,
};
use vxmesh_datapath::core::switch::{Encap, FrameVerdict, Switch};

use crate::wire::frame::{View, protocol};
use crate::wire::mac::Mac;
use crate::wire::nat::{Side, translate};
use crate::wire::vnet::Offload;
use crate::wire::vxlan::Vni;

use crate::testing::{Packet, Sum};

const CONTAINER: PortId = PortId(0);
const EDGE: PortId = PortId(1);
const HOST: PortId = PortId(2);
const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
const MEMBER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

/// Returns an address that packets can have.
fn everybody(number: u8) -> IpAddr {
    let [here, there, vip, gateway] = [[10, 0, 0, 2], [10, 0, 0, 3], [10, 0, 0, 9], [10, 0, 0, 1]];
    let outside = [[198, 51, 100, 1], [169, 254, 169, 254], [127, 0, 0, 1], [10, 9, 0, 1]];
    match number % 12 {
        0 => here.into(),
        1 => there.into(),
        2 => vip.into(),
        3 => gateway.into(),
        4 => OWN,
        5 => MEMBER,
        6 => HOST_V4.into(),
        7 => EDGE_V4.into(),
        other => outside[usize::from(other) - 8].into(),
    }
}

pub(crate) fn exit() -> Egress {
    let vni = Vni::new(7).expect("it fits");
    let entrance = IngressTarget { vni, to: SocketAddr::new(everybody(2), 80), udp: false };
    let subnets = ["10.0.0.0/24", "10.9.0.0/24"].map(|net| net.parse().expect("a subnet"));
    let underlay = [4789, 7946].map(|port| SocketAddr::new(MEMBER, port)).to_vec();
    let metrics = vec![SocketAddr::new(MEMBER, 9105)];
    let (subnets, own) = (subnets.to_vec(), vec![OWN]);
    let rules = EgressDenyList { subnets, underlay, own, metrics, ..EgressDenyList::default() };
    Egress {
        port: EDGE,
        host: Some(HOST),
        mac: Mac([2; 6]),
        rules,
        entrances: [(0, entrance)].into(),
        bindings: [(("0.0.0.0:8080".parse().unwrap(), protocol::TCP), entrance)].into(),
        hosts: vec![OWN, MEMBER],
        node_ids: vec![[1; 32], [2; 32]],
        udp_sources: Arc::default(),
        other_family: Arc::default(),
        lan: Default::default(),
    }
}

fn plan(exit: Arc<Egress>) -> Plan {
    let (here, there) = (everybody(0), everybody(1));
    let backend = |ip| VipBackend { ip, weight: 1, standing: BackendHealth::Ready };
    let (ip, backends) = (everybody(2), vec![backend(here), backend(there)]);
    let vip = VipSpec { ip, version: 1, scheduler: Scheduler::RoundRobin, affinity: None, backends };
    let net = "10.0.0.0/24".parse().expect("a subnet");
    let mac = |ip| Mac::for_ip(ip);
    let spec = NetworkPlanSpec {
        mtu: 1450,
        subnets: vec![RoutedSubnet { net, gateway: everybody(3) }],
        ports: vec![LocalPort { id: CONTAINER, mac: mac(here), addresses: vec![here], machine: false }],
        remotes: vec![RemoteEndpoint { mac: mac(there), addresses: vec![there], vtep: MEMBER }],
        vips: vec![Arc::new(Vip::new(vip))],
        published: [(here, Arc::new([(protocol::TCP, 80)].into()))].into_iter().collect(),
        exit: Some(exit),
        ..NetworkPlanSpec::default()
    };
    let network = NetworkPlan::new(1, Vni::new(7).expect("it fits"), spec);
    Plan::new(1, OWN, [Arc::new(network)])
}

/// Builds a packet from five bytes.
fn packet([from, to, ports, flags, flow]: [u8; 5], sender: u8) -> Vec<u8> {
    let (udp, flags) = (flags & 0x80 != 0, flags & 0x3f);
    let mut frame = Packet { udp, flags, ttl: flow, ..Packet::tcp(b"x") }.build(Sum::Complete);
    let view = View::parse(&frame).expect("it is well formed");
    let number = EdgeFlowId(u32::from(flow) + if ports & 1 == 0 { 0 } else { FIRST_INGRESS_FLOW });
    let port = |n: u8| [80, 8080, 4789, 7946, 5000, 5001, EDGE_FLOW_PORT, 53][usize::from(n % 8)];
    let (source, destination) = match sender {
        0 => (everybody(0), everybody(to)),
        1 => (EDGE_V4.into(), number.address(false)),
        2 => (HOST_V4.into(), everybody(to)),
        _ => (everybody(from), everybody(to)),
    };
    let source = SocketAddr::new(source, port(ports >> 4));
    translate(&mut frame, &view, false, Side::Source, source);
    let destination = SocketAddr::new(destination, port(ports >> 1));
    translate(&mut frame, &view, false, Side::Destination, destination);
    let (router, container) = (Mac::for_ip(everybody(3)), Mac::for_ip(everybody(0)));
    let next_hop = match sender {
        2 if from & 1 == 0 => HOST_NEXT_HOP_MAC,
        3 => container,
        _ => router,
    };
    frame[..6].copy_from_slice(&next_hop.0);
    frame[6..12].copy_from_slice(&if sender == 0 { container } else { router }.0);
    frame
}

/// Runs the steps in `input`. A step is the sender (1 byte) and five bytes for [`packet`], or 4, a
/// length and that many bytes of reports, or 5 and a number of seconds that pass.
pub fn run(mut input: &[u8]) {
    let exit = Arc::new(exit());
    let plan = plan(exit.clone());
    let mut switch = Switch::new(1);
    switch.replan(&plan, Duration::ZERO);
    let mut now = Duration::from_secs(100);
    while let Some((what, rest)) = input.split_first() {
        input = rest;
        match what % 6 {
            4 => {
                let Some((len, rest)) = input.split_first() else { return };
                let (reports, rest) = rest.split_at(rest.len().min(usize::from(*len)));
                decode::<EdgeReport>(reports).for_each(|report| switch.hear(&plan, now, report));
                input = rest;
            }
            5 => {
                let Some((seconds, rest)) = input.split_first() else { return };
                now += Duration::from_secs((*seconds).into());
                switch.tick(&plan, now);
                input = rest;
            }
            sender => {
                let Some((bytes, rest)) = input.split_first_chunk() else { return };
                send(&mut switch, &plan, now, sender, packet(*bytes, sender));
                input = rest;
            }
        }
        for notice in switch.notices(&plan) {
            check(&notice.frame, notice.target);
        }
        switch.outside.take_orders().iter().for_each(|order| check_order(&exit, order));
    }
}

fn send(switch: &mut Switch, plan: &Plan, now: Duration, sender: u8, mut frame: Vec<u8>) {
    let view = View::parse(&frame).expect("it is well formed");
    let verdict = match sender {
        3 => match Switch::admit(plan, MEMBER, Vni::new(7).expect("it fits"), Encap::Plain) {
            Ok(admission) => switch.from_vtep(plan, now, admission, &mut frame, &view),
            Err(_) => return,
        },
        _ => {
            let port = [CONTAINER, EDGE, HOST][usize::from(sender)];
            switch.from_port(plan, now, port, &mut frame, &view, &Offload::NONE)
        }
    };
    match verdict {
        FrameVerdict::To(target) => check(&frame, target),
        FrameVerdict::Tunnel(to) => assert_eq!(to, MEMBER),
        FrameVerdict::Reply(_) => assert!(View::parse(switch.reply()).is_ok()),
        _ => {}
    }
}

/// A packet to the edge's namespace has a flow's address as its source, and the edge's own as its
/// destination.
fn check(frame: &[u8], target: ForwardTarget) {
    let view = View::parse(frame).expect("the switch writes whole frames");
    if target == ForwardTarget::Port(EDGE) {
        assert!(EdgeFlowId::at(view.source).is_some(), "from {}", view.source);
        assert_eq!(view.destination, IpAddr::from(EDGE_V4));
    }
}

/// Checks that no order connects a container to a forbidden destination.
fn check_order(exit: &Egress, order: &EdgeOrder) {
    let (to, protocol) = match order {
        EdgeOrder::Connect { to, .. } | EdgeOrder::ConnectPrivileged { to, .. } => (*to, protocol::TCP),
        EdgeOrder::ConnectTls { to, .. } | EdgeOrder::ConnectHttp { to, .. } => (*to, protocol::TCP),
        EdgeOrder::Relay { to, .. } | EdgeOrder::RelayFrom { to, .. } => (*to, protocol::UDP),
        EdgeOrder::Echo { to, .. } => (SocketAddr::new(*to, 0), protocol::ICMP),
        _ => return,
    };
    assert!(exit.rules.allow(to) || exit.binding(to, protocol).is_some(), "{to}");
}
