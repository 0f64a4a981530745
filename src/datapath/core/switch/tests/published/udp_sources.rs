//! UDP that a container begins from its published port, and the DF bit of its datagrams.

use super::*;
use crate::core::edge::fragmentation::Fragmentation;
use crate::core::plan::UdpSourcePorts;

/// Lets the edge process send from the service's published port, and keep ports from 32768 on.
fn open_port(lab: &mut SwitchLab) {
    let spec = publishing(a(), protocol::UDP);
    let published = [((vni(VNI), vip().port()), vec![(vip().ip(), LISTENER)])].into();
    let udp_sources = Arc::new(UdpSourcePorts { ephemeral: Some(32_768..=60_999), published, ..Default::default() });
    let exit = Some(Arc::new(Egress { udp_sources, ..Egress::clone(spec.exit.as_ref().unwrap()) }));
    lab.plan = plan(NetworkPlanSpec { exit, ..spec });
    lab.switch.replan(&lab.plan, lab.now);
}

/// The listeners and `keep_port` of each new order.
fn sources(lab: &mut SwitchLab) -> Vec<(Vec<u32>, bool)> {
    let source = |order: EdgeOrder| match order {
        EdgeOrder::Relay { .. } => (Vec::new(), false),
        EdgeOrder::RelayFrom { listeners, keep_port, .. } => (listeners, keep_port),
        order => panic!("{order:?}"),
    };
    lab.switch.outside.take_orders().into_iter().map(source).collect()
}

fn begin(lab: &mut SwitchLab, (port, host): (PortId, Host), from: u16) -> Vec<(Vec<u32>, bool)> {
    let mut frame = datagram(SocketAddr::new(host.v4, from), client(), (host.mac, lab.router_mac()));
    assert_eq!(lab.port(port, &mut frame), FrameVerdict::To(ForwardTarget::Port(EDGE)));
    sources(lab)
}

/// The client's first datagram, as the edge process sends it on.
fn call(lab: &mut SwitchLab) -> FrameVerdict {
    let report = EdgeReport::Incoming { flow: FLOW, listener: LISTENER, client: client(), called: own_vtep() };
    lab.switch.hear(&lab.plan, lab.now, report);
    let there = SocketAddr::new(FLOW.address(false), EDGE_FLOW_PORT);
    let mut frame = datagram(FLOW.edge(false, false), there, (Mac([2; 6]), lab.router_mac()));
    let verdict = lab.port(EDGE, &mut frame);
    lab.switch.outside.take_orders();
    verdict
}

#[test]
fn only_a_backend_sends_from_its_services_port() {
    let mut lab = published(a(), protocol::UDP);
    open_port(&mut lab);
    assert_eq!(begin(&mut lab, (A, a()), 80), [(vec![LISTENER], false)]);
    assert_eq!(begin(&mut lab, (B, b()), 80), [(vec![], false)]);
    assert_eq!(begin(&mut lab, (A, a()), 81), [(vec![], false)]);
    assert_eq!(begin(&mut lab, (B, b()), 40_000), [(vec![], true)]);
}

#[test]
fn a_flow_moves_to_its_port_when_that_opens() {
    let mut lab = published(a(), protocol::UDP);
    for from in [80, 40_000] {
        assert_eq!(begin(&mut lab, (A, a()), from), [(vec![], false)]);
    }
    open_port(&mut lab);
    assert_eq!(sources(&mut lab), [(vec![LISTENER], false)]);
    open_port(&mut lab);
    assert!(sources(&mut lab).is_empty());
}

#[test]
fn a_container_begins_anew_with_a_client_whose_flow_has_ended() {
    let mut lab = published(a(), protocol::UDP);
    open_port(&mut lab);
    assert_eq!(call(&mut lab), FrameVerdict::To(ForwardTarget::Port(A)));
    assert!(begin(&mut lab, (A, a()), 80).is_empty(), "a reply");
    lab.switch.hear(&lab.plan, lab.now, EdgeReport::Ended { flow: FLOW });
    assert_eq!(begin(&mut lab, (A, a()), 80), [(vec![LISTENER], false)]);
}

#[test]
fn a_backend_on_another_host_is_not_held_to_df() {
    let mut lab = published(remote(), protocol::UDP);
    assert_eq!(call(&mut lab), FrameVerdict::Tunnel(member()));
    let mut reply = datagram(backend_at(remote()), client(), (remote().mac, lab.router_mac()));
    assert_eq!(lab.vtep(member(), &mut reply), FrameVerdict::To(ForwardTarget::Port(EDGE)));
    assert_eq!(Fragmentation::of_source_port(ends(&reply).0.port()), Fragmentation::AsNeeded);
}
