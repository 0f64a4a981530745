//! Which backend a client outside gets, and at which port.

use super::*;
use crate::core::balance::FormerPort;

fn service(scheduler: Scheduler, affinity: Option<Duration>, hosts: &[Host]) -> Vip {
    let backend = |host: &Host| VipBackend { ip: host.v4, weight: 1, standing: BackendHealth::Ready };
    let backends = hosts.iter().map(backend).collect();
    Vip::new(VipSpec { ip: vip().ip(), version: hosts.len() as u64, scheduler, affinity, backends })
}

fn serve(lab: &mut SwitchLab, service: Vip) {
    lab.plan = plan(NetworkPlanSpec { vips: vec![Arc::new(service)], ..publishing(b(), protocol::TCP) });
    lab.switch.replan(&lab.plan, lab.now);
}

/// The backend of a new connection of client `n`.
fn connect(lab: &mut SwitchLab, n: u8, port: u16) -> IpAddr {
    let client = SocketAddr::from(([198, 51, 100, n], port));
    let report = EdgeReport::Incoming { flow: FLOW, listener: LISTENER, client, called: own_vtep() };
    lab.switch.hear(&lab.plan, lab.now, report);

    let there = SocketAddr::new(FLOW.address(false), EDGE_FLOW_PORT);
    let mut syn = segment(FLOW.edge(false, true), there, (Mac([2; 6]), lab.router_mac()), flag::SYN);
    let verdict = lab.port(EDGE, &mut syn);
    assert!(matches!(verdict, FrameVerdict::To(_) | FrameVerdict::Tunnel(_)), "{verdict:?}");
    assert_eq!(ends(&syn).0.ip(), client.ip());
    ends(&syn).1.ip()
}

#[test]
fn clients_with_affinity_have_one_backend_at_all_hosts_and_move_only_with_it() {
    let all = [b(), c(), remote(), remote2()];
    let affinity = Some(Duration::from_secs(600));
    let backends = |lab: &mut SwitchLab, port| (1..=100).map(|n| connect(lab, n, port)).collect::<Vec<IpAddr>>();

    for scheduler in [Scheduler::RoundRobin, Scheduler::Maglev, Scheduler::LeastConn] {
        let start = |seed, hosts: &[Host]| {
            let mut lab = SwitchLab { switch: Switch::new(seed), ..lab(b()) };
            serve(&mut lab, service(scheduler, affinity, hosts));
            lab
        };
        let first = backends(&mut start(0, &all), 5000);
        assert!(all.iter().all(|host| first.iter().filter(|ip| **ip == host.v4).count() > 10), "{first:?}");

        for seed in 1..=3 {
            let mut lab = start(seed, &all);
            // Each host meets the clients in another order.
            connect(&mut lab, 10 * seed as u8, 4000);
            assert_eq!(backends(&mut lab, 5001), first, "{scheduler:?}");

            let mut restarted = start(seed + 10, &all[1..]);
            restarted.switch.restore_flows(&lab.switch.save_flows(lab.now), Duration::from_secs(1), restarted.now);
            for (before, after) in first.iter().zip(backends(&mut restarted, 5002)) {
                assert_eq!(*before == after, *before != all[0].v4, "{scheduler:?}");
            }
        }
    }
}

#[test]
fn a_backend_from_before_an_update_gets_clients_outside_at_its_former_port() {
    let mut lab = lab(b());
    let mut updated = service(Scheduler::RoundRobin, None, &[b(), c()]);
    let former = |host: Host, former| FormerPort { backend: host.v4, protocol: protocol::TCP, target: 80, former };
    updated.former_ports = vec![former(b(), 78), former(c(), 79)];
    serve(&mut lab, updated);
    let [at_b, at_c] = [SocketAddr::new(b().v4, 78), SocketAddr::new(c().v4, 79)];

    let mut syn = called(&mut lab);
    let FrameVerdict::To(ForwardTarget::Port(port)) = lab.port(EDGE, &mut syn) else { panic!("no backend") };
    let (refusing, first, second) = if port == B { (b(), at_b, at_c) } else { (c(), at_c, at_b) };
    assert_eq!(ends(&syn), (client(), first));

    let mut reset = segment(first, client(), (refusing.mac, lab.router_mac()), flag::RST | flag::ACK);
    assert_eq!(lab.port(port, &mut reset), FrameVerdict::Consumed);
    assert_eq!(ends(&lab.switch.notices(&lab.plan)[0].frame), (client(), second));

    let mut inside = segment(SocketAddr::new(a().v4, 5000), vip(), (a().mac, lab.router_mac()), flag::SYN);
    lab.port(A, &mut inside);
    assert_ne!(ends(&inside).1, vip());
    assert_eq!(ends(&inside).1.port(), 80);
}

/// A service's port changes its target if the remaining backends are on another network.
#[test]
fn a_udp_session_follows_its_port_away_from_a_virtual_ip_whose_backends_have_failed() {
    use crate::core::plan::HostOutage;

    let mut lab = published(remote(), protocol::UDP);
    called(&mut lab);
    let there = SocketAddr::new(FLOW.address(false), EDGE_FLOW_PORT);
    let request = datagram(FLOW.edge(false, false), there, (Mac([2; 6]), lab.router_mac()));
    assert_eq!(lab.port(EDGE, &mut request.clone()), FrameVerdict::Tunnel(member()));
    let mut reply = datagram(backend_at(remote()), client(), (remote().mac, lab.router_mac()));
    assert_eq!(lab.vtep(member(), &mut reply), FrameVerdict::To(ForwardTarget::Port(EDGE)));

    for (outage, ends) in [(HostOutage::Stalled, false), (HostOutage::Failed, true)] {
        let mut spec = NetworkPlanSpec { outages: [(member(), outage)].into(), ..publishing(remote(), protocol::UDP) };
        let target = IngressTarget { vni: vni(BLUE), to: at("10.0.9.100:80"), udp: true };
        Arc::make_mut(spec.exit.as_mut().unwrap()).entrances.insert(LISTENER, target);
        lab.plan = plan(spec);

        lab.port(EDGE, &mut request.clone());
        assert_eq!(lab.switch.outside.take_orders().contains(&EdgeOrder::End { flow: FLOW }), ends, "{outage:?}");
    }
}
