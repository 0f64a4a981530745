//! Clients of the address family that the container lacks, if its rules do not admit them all.

use super::*;
use crate::core::edge::message::{ContainerSocket, IngressMapping};
use crate::core::plan::OtherFamilyLimits;
use crate::core::policy::OtherFamilyClients;

const CLIENTS: [&str; 4] = ["[2001:db8::9]:5000", "[fd99::9]:5001", "[::1]:5002", "198.51.100.9:5003"];

fn limit_to(lab: &mut SwitchLab, clients: OtherFamilyClients) {
    let spec = publishing(a(), protocol::TCP);
    let mut limits = OtherFamilyLimits::default();
    limits.add(IngressTarget { vni: vni(VNI), to: vip(), udp: false }, clients);
    let exit = Some(Arc::new(Egress { other_family: Arc::new(limits), ..Egress::clone(spec.exit.as_ref().unwrap()) }));
    let network = NetworkPlan::new(1, vni(VNI), NetworkPlanSpec { exit, ..spec });
    lab.plan = Plan::new(1, own_vtep(), [Arc::new(network)]);
    lab.switch.replan(&lab.plan, lab.now);
}

/// Has the edge process report each of the clients.
fn report_all(lab: &mut SwitchLab, report: fn(EdgeFlowId, SocketAddr) -> EdgeReport) {
    for (number, client) in (FIRST_INGRESS_FLOW..).zip(CLIENTS) {
        lab.switch.hear(&lab.plan, lab.now, report(EdgeFlowId(number), at(client)));
    }
}

fn new_client(flow: EdgeFlowId, client: SocketAddr) -> EdgeReport {
    EdgeReport::Incoming { flow, listener: LISTENER, client, called: own_vtep() }
}

fn client_of_earlier_daemon(flow: EdgeFlowId, client: SocketAddr) -> EdgeReport {
    let seen = SocketAddr::new(ip("10.0.1.1"), client.port());
    let service = ContainerSocket { vni: VNI, at: vip() };
    let placed = Some(IngressMapping { client: seen, service, backend: a().v4 });
    EdgeReport::Known { flow, origin: EdgeFlowOrigin::Client { client, listener: LISTENER, placed, udp: false } }
}

fn ended(lab: &mut SwitchLab) -> Vec<&'static str> {
    let orders = lab.switch.outside.take_orders();
    let numbered = (FIRST_INGRESS_FLOW..).zip(CLIENTS);
    let ended = numbered.filter(|(number, _)| orders.contains(&EdgeOrder::End { flow: EdgeFlowId(*number) }));
    ended.map(|(_, client)| client).collect()
}

#[test]
fn a_limit_ends_the_same_clients_whether_they_come_before_or_after_it() {
    for (limit, expected) in
        [(OtherFamilyClients::Private, &CLIENTS[..1]), (OtherFamilyClients::Loopback, &CLIENTS[..2])]
    {
        for report in [new_client, client_of_earlier_daemon] {
            let mut before = lab(a());
            report_all(&mut before, report);
            assert!(ended(&mut before).is_empty());
            limit_to(&mut before, limit);
            assert_eq!(ended(&mut before), expected);

            let mut after = lab(a());
            limit_to(&mut after, limit);
            report_all(&mut after, report);
            assert_eq!(ended(&mut after), expected);
        }
    }
}

/// Publishes `target` at the listener, with a service of `b()` and `c()`. The rules of `b()` have not arrived.
fn await_rules(lab: &mut SwitchLab, target: SocketAddr) {
    let spec = publishing(b(), protocol::TCP);
    let mut limits = OtherFamilyLimits::default();
    limits.await_rules(vni(VNI), b().v4);
    let entrances = [(LISTENER, IngressTarget { vni: vni(VNI), to: target, udp: false })].into();
    let egress = Egress { other_family: Arc::new(limits), entrances, ..Egress::clone(spec.exit.as_ref().unwrap()) };

    let backends = [b(), c()].map(|host| VipBackend { ip: host.v4, weight: 1, standing: BackendHealth::Ready }).into();
    let service = VipSpec { ip: vip().ip(), version: 2, scheduler: Scheduler::RoundRobin, affinity: None, backends };
    lab.plan = plan(NetworkPlanSpec { exit: Some(Arc::new(egress)), vips: vec![Arc::new(Vip::new(service))], ..spec });
    lab.switch.replan(&lab.plan, lab.now);
}

#[test]
fn a_backend_whose_rules_are_awaited_gets_only_clients_of_its_own_family() {
    for (client, gets_awaited_backend) in [("2001:db8::9", false), ("fd99::9", false), ("198.51.100.9", true)] {
        let mut lab = lab(b());
        await_rules(&mut lab, vip());

        let mut backends = Vec::new();
        for port in 5000..5004 {
            lab.switch.hear(&lab.plan, lab.now, new_client(FLOW, SocketAddr::new(ip(client), port)));
            let there = SocketAddr::new(FLOW.address(false), EDGE_FLOW_PORT);
            let mut syn = segment(FLOW.edge(false, true), there, (Mac([2; 6]), lab.router_mac()), flag::SYN);
            lab.port(EDGE, &mut syn);
            backends.push(ends(&syn).1.ip());
        }

        assert!(backends.contains(&c().v4), "{client}: {backends:?}");
        assert_eq!(backends.contains(&b().v4), gets_awaited_backend, "{client}: {backends:?}");
    }
}

#[test]
fn awaited_rules_end_no_connection() {
    let mut lab = lab(b());
    report_all(&mut lab, new_client);

    await_rules(&mut lab, vip());

    assert!(ended(&mut lab).is_empty());
}

#[test]
fn a_container_whose_rules_are_awaited_gets_no_client_of_the_other_family_at_its_own_port() {
    let mut lab = lab(b());
    await_rules(&mut lab, SocketAddr::new(b().v4, 80));

    report_all(&mut lab, new_client);

    assert_eq!(ended(&mut lab), CLIENTS[..2]);
}
