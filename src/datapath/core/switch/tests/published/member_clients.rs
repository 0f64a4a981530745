//! Clients that have a member's address and a published source port, as a container on Docker's bridge may have. A
//! reply to such a client looks like a call to that port.

use super::*;
use crate::core::balance::SharedFlowState;
use crate::core::conntrack::NAT_UDP_TIMEOUT;
use crate::core::shard::ShardId;

/// It leads to port 9000 of the remote container.
const CLIENT_PORT: u16 = 50_001;

/// A host whose container A is a server at a published port.
struct ServerLab {
    common: SwitchLab,
    /// The shard of A, if there are several workers.
    own: Option<SwitchLab>,
    protocol: u8,
    client: SocketAddr,
    server: SocketAddr,
}

impl ServerLab {
    /// `is_service` says whether the published port leads to A by way of a virtual IP.
    fn new(protocol: u8, v6: bool, is_sharded: bool, is_service: bool) -> ServerLab {
        let of_family = |host: Host| if v6 { host.v6 } else { host.v4 };
        let client = SocketAddr::new(if v6 { member2() } else { member() }, CLIENT_PORT);
        let server = SocketAddr::new(of_family(a()), 80);
        let vip = if v6 { at("[fd00:1::100]:80") } else { vip() };
        let target = |to| IngressTarget { vni: vni(VNI), to, udp: protocol == protocol::UDP };
        let other = SocketAddr::new(of_family(remote()), 9000);

        let shared = SharedFlowState::default();
        let shard = |shard_id| {
            let mut spec = publishing(a(), protocol);
            let mut egress = Arc::into_inner(spec.exit.take().unwrap()).unwrap();
            egress.entrances.insert(LISTENER, target(if is_service { vip } else { server }));
            egress.bindings.insert((client, protocol), target(other));
            spec.exit = Some(Arc::new(egress));
            spec.published.add(server.ip(), Arc::new([(protocol, server.port())].into()));
            spec.published.add(other.ip(), Arc::new([(protocol, other.port())].into()));
            let backends = vec![VipBackend { ip: server.ip(), weight: 1, standing: BackendHealth::Ready }];
            let scheduler = Scheduler::RoundRobin;
            let service = VipSpec { ip: vip.ip(), version: 1, scheduler, affinity: None, backends };
            spec.vips = vec![Arc::new(Vip::new(service))];

            let mut lab = SwitchLab::new(spec);
            if is_sharded {
                lab.switch = Switch::of_shard(3, shard_id, shared.clone());
            }
            lab.switch.replan(&lab.plan, lab.now);
            lab.switch.hear(&lab.plan, lab.now, EdgeReport::Complete);
            lab
        };
        let own = is_sharded.then(|| shard(ShardId::of(a().mac)));
        ServerLab { common: shard(ShardId::COMMON), own, protocol, client, server }
    }

    fn packet(&self, from: SocketAddr, to: SocketAddr, macs: (Mac, Mac), flags: u8) -> Vec<u8> {
        let packet = if self.protocol == protocol::TCP { Packet::tcp(b"") } else { Packet::udp(b"data") };
        addressed(Packet { v6: from.is_ipv6(), flags, ack: packet.sequence + 1, ttl: 64, ..packet }, from, to, macs)
    }

    fn enter_at_other_host(&mut self, flags: u8) {
        let mut frame = self.packet(self.client, self.server, (self.common.router_mac(), a().mac), flags);
        assert_eq!(self.common.vtep(member2(), &mut frame), FrameVerdict::To(ForwardTarget::Port(A)));
    }

    fn enter_here(&mut self) {
        let report = EdgeReport::Incoming { flow: FLOW, listener: LISTENER, client: self.client, called: own_vtep() };
        self.hear(report);

        let v6 = self.client.is_ipv6();
        let placeholder = SocketAddr::new(FLOW.address(v6), EDGE_FLOW_PORT);
        let macs = (Mac([2; 6]), self.common.router_mac());
        let mut frame = self.packet(FLOW.edge(v6, self.protocol == protocol::TCP), placeholder, macs, flag::SYN);
        assert_eq!(self.common.port(EDGE, &mut frame), FrameVerdict::To(ForwardTarget::Port(A)));
    }

    fn hear(&mut self, report: EdgeReport) {
        self.common.switch.hear(&self.common.plan, self.common.now, report);
    }

    /// Sends a packet from the server's port to the client's, and returns the last shard's verdict.
    fn send(&mut self, flags: u8) -> FrameVerdict {
        let mut frame = self.packet(self.server, self.client, (a().mac, self.common.router_mac()), flags);
        match self.own.as_mut().map(|own| own.port(A, &mut frame)) {
            None | Some(FrameVerdict::Common) => self.common.port(A, &mut frame),
            Some(verdict) => verdict,
        }
    }

    /// Checks that a new flow from the server's port reaches the container behind the client's port, in A's own shard.
    fn assert_calls_pass(&mut self, case: &str) {
        for flags in [flag::SYN, flag::ACK] {
            assert_eq!(self.send(flags), FrameVerdict::To(ForwardTarget::Vtep(member())), "{case}");
        }
        let own = self.own.as_ref().unwrap_or(&self.common);
        let backend = own.switch.inside.balancer.backend_of(vni(VNI), self.protocol, (self.server, self.client));
        assert!(backend.is_some(), "{case}");
    }
}

/// Runs a test with TCP and UDP, both address families, and one or several workers.
fn for_each_lab(is_service: bool, test: impl Fn(ServerLab, &str)) {
    for protocol in [protocol::TCP, protocol::UDP] {
        for (v6, is_sharded) in [(false, false), (false, true), (true, false), (true, true)] {
            let case = format!("protocol {protocol}, IPv6: {v6}, sharded: {is_sharded}, service: {is_service}");
            test(ServerLab::new(protocol, v6, is_sharded, is_service), &case);
        }
    }
}

#[test]
fn replies_go_back_to_the_host_at_which_the_client_has_entered() {
    for_each_lab(false, |mut lab, case| {
        let back = FrameVerdict::To(ForwardTarget::Vtep(member2()));
        lab.enter_at_other_host(flag::SYN);
        assert_eq!(lab.send(flag::SYN | flag::ACK), back, "{case}");

        lab.enter_at_other_host(flag::FIN | flag::ACK);
        assert_eq!(lab.send(flag::FIN | flag::ACK), back, "{case}");
        assert_eq!(lab.send(flag::FIN | flag::ACK), back, "a retransmission after the close; {case}");
    });
}

#[test]
fn replies_go_to_the_edge_process_if_the_client_has_entered_here() {
    for is_service in [false, true] {
        for_each_lab(is_service, |mut lab, case| {
            lab.enter_here();
            for flags in [flag::SYN | flag::ACK, flag::ACK] {
                assert_eq!(lab.send(flags), FrameVerdict::To(ForwardTarget::Port(EDGE)), "{case}");
            }
        });
    }
}

#[test]
fn replies_reach_a_udp_client_of_a_service_after_a_restart() {
    let mut before = ServerLab::new(protocol::UDP, false, true, true);
    before.enter_here();
    let orders = before.common.switch.outside.take_orders();
    let [EdgeOrder::Placed { at, .. }] = orders[..] else { panic!("{orders:?}") };

    let mut lab = ServerLab::new(protocol::UDP, false, true, true);
    let origin = EdgeFlowOrigin::Client { listener: LISTENER, client: lab.client, udp: true, placed: Some(at) };
    lab.hear(EdgeReport::Known { flow: FLOW, origin });
    assert_eq!(lab.send(0), FrameVerdict::To(ForwardTarget::Port(EDGE)));

    lab.hear(EdgeReport::Ended { flow: FLOW });
    lab.assert_calls_pass("the client has gone");
}

#[test]
fn a_container_can_call_from_its_published_port_unless_a_client_has_these_ends() {
    for_each_lab(false, |mut lab, case| lab.assert_calls_pass(case));

    for_each_lab(false, |mut lab, case| {
        lab.enter_at_other_host(flag::SYN);
        lab.enter_at_other_host(flag::RST);
        lab.common.now += NAT_UDP_TIMEOUT + Duration::from_secs(1);
        lab.assert_calls_pass(case);
    });
}
