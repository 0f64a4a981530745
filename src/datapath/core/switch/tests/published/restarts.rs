//! Containers speak first after a restart, to clients that only listen.

use super::*;
use crate::core::balance::{join_saved, split_saved_by_shard};
use crate::core::shard::ShardId;

/// Replaces the switch as a restart does, by way of a daemon with several workers.
fn restart(lab: &mut SwitchLab, elapsed: Duration) -> (usize, bool) {
    let saved = join_saved(vec![lab.switch.save_flows(lab.now), vec![1]]);
    let (parts, _) = split_saved_by_shard(&saved, &|_, _| ShardId::COMMON);
    (lab.switch, lab.now) = (Switch::new(7), Now::ZERO);
    let restored = lab.switch.restore_flows(&parts[ShardId::COMMON.index()], elapsed, lab.now);
    lab.switch.replan(&lab.plan, lab.now);
    lab.switch.hear(&lab.plan, lab.now, EdgeReport::Complete);
    restored
}

fn program() -> SocketAddr {
    at("192.0.0.10:7000")
}

fn gateway() -> SocketAddr {
    at("10.0.1.1:7000")
}

fn packet(protocol: u8, from: SocketAddr, to: SocketAddr, macs: (Mac, Mac), flags: u8) -> Vec<u8> {
    if protocol == protocol::TCP { segment(from, to, macs, flags) } else { datagram(from, to, macs) }
}

#[test]
fn programs_of_the_host_go_on() {
    for protocol in [protocol::TCP, protocol::UDP] {
        for to in [backend_at(b()), vip()] {
            let mut lab = published(b(), protocol);
            let router = lab.router_mac();
            lab.port(PROGRAMS, &mut packet(protocol, program(), to, (HOST_MAC, router), flag::SYN));
            assert!(restart(&mut lab, Duration::ZERO).1);
            let mut news = packet(protocol, backend_at(b()), gateway(), (b().mac, router), flag::ACK);
            assert_eq!(lab.port(B, &mut news), FrameVerdict::To(ForwardTarget::Port(PROGRAMS)));
            assert_eq!(ends(&news), (to, program()));
        }
    }
}

/// Two clients with one port: the container knows the second by the next port.
#[test]
fn clients_of_other_hosts_keep_their_hosts_and_ports() {
    for (protocol, client) in [(protocol::UDP, client()), (protocol::TCP, gateway())] {
        let mut lab = published(a(), protocol);
        let router = lab.router_mac();
        let call = |flags| packet(protocol, client, backend_at(a()), (router, a().mac), flags);
        let shown = [client, SocketAddr::new(client.ip(), client.port() + 1)];
        for host in [member(), member2()] {
            lab.vtep(host, &mut call(flag::SYN));
        }
        assert_eq!(restart(&mut lab, Duration::ZERO), (2, true));
        for (host, shown) in [member(), member2()].into_iter().zip(shown).rev() {
            let flags = flag::ACK;
            let mut news = packet(protocol, backend_at(a()), shown, (a().mac, router), flags);
            assert_eq!(lab.port(A, &mut news), FrameVerdict::To(ForwardTarget::Vtep(host)));
            assert_eq!(ends(&news).1, client);
            let mut next = call(flags);
            assert_eq!(lab.vtep(host, &mut next), FrameVerdict::To(ForwardTarget::Port(A)));
            assert_eq!(ends(&next).0, shown);
        }
    }
}

#[test]
fn a_container_of_another_network_goes_on() {
    let mut lab = beside_blue(b());
    let (own, called) = (SocketAddr::new(caller().v4, 6000), SocketAddr::new(own_vtep(), 8080));
    let blue = lab.plan.network(vni(BLUE)).unwrap().router_mac;
    lab.port(CALLER, &mut segment(own, called, (caller().mac, blue), flag::SYN));
    assert_eq!(restart(&mut lab, Duration::ZERO), (1, true));
    let mut news = segment(backend_at(b()), own, (b().mac, lab.router_mac()), flag::ACK);
    assert_eq!(lab.port(B, &mut news), FrameVerdict::To(ForwardTarget::Port(CALLER)));
    assert_eq!(ends(&news), (called, own));
}

#[test]
fn only_live_paths_are_restored() {
    let saved = |flags: &[u8], elapsed| {
        let mut lab = lab(b());
        for flags in flags {
            let macs = (HOST_MAC, lab.router_mac());
            lab.port(PROGRAMS, &mut segment(program(), backend_at(b()), macs, *flags));
        }
        restart(&mut lab, Duration::from_secs(elapsed))
    };
    assert_eq!(saved(&[flag::SYN], 7440), (1, true));
    assert_eq!(saved(&[flag::SYN], 7441), (0, true));
    assert_eq!(saved(&[flag::SYN], u64::MAX), (0, true));
    assert_eq!(saved(&[flag::SYN, flag::RST], 0), (0, true));
}

#[test]
fn a_checkpoint_has_a_limit_for_flows_and_one_for_return_paths() {
    let mut lab = lab(b());
    let before = lab.switch.flow_tally();
    lab.port(PROGRAMS, &mut segment(program(), vip(), (HOST_MAC, lab.router_mac()), flag::SYN));
    assert_ne!(lab.switch.flow_tally().return_path_serial, before.return_path_serial);
    let restore = |bytes: &[u8]| Switch::new(7).restore_flows(bytes, Duration::ZERO, Now::ZERO);
    let saved = lab.switch.save_flows(lab.now);
    assert_eq!(restore(&saved), (2, true));
    assert_eq!(restore(&saved[..saved.len() - 1]), (1, false));
    assert_eq!(restore(&lab.switch.checkpoint_flows(1, lab.now)), (2, true));
    assert_eq!(restore(&lab.switch.checkpoint_flows(0, lab.now)), (0, true));
}

#[test]
fn return_paths_are_saved_behind_the_second_separator() {
    let mut lab = lab(b());
    lab.port(PROGRAMS, &mut segment(program(), vip(), (HOST_MAC, lab.router_mac()), flag::SYN));
    let flows = lab.switch.inside.balancer.save(lab.switch.outside.port(), lab.now);
    // Table, VNI, protocol, container's end, client's end, program, FINs, SYN seen, age.
    let record = (0_u8, VNI, protocol::TCP, vip(), gateway(), program(), 0_u8, true, 0_u32);
    let expected = [flows, vec![0xff; 10], postcard::to_vec(&record).unwrap()].concat();
    assert_eq!(lab.switch.save_flows(lab.now), expected);
}

#[test]
fn an_answer_before_the_hosts_interface_is_open_gets_no_error() {
    let mut lab = published(b(), protocol::UDP);
    let router = lab.router_mac();
    lab.port(PROGRAMS, &mut datagram(program(), backend_at(b()), (HOST_MAC, router)));
    lab.plan = plan(NetworkPlanSpec { exit: None, awaits_exit: true, ..publishing(b(), protocol::UDP) });
    restart(&mut lab, Duration::ZERO);
    let mut news = datagram(backend_at(b()), gateway(), (b().mac, router));
    assert_eq!(lab.port(B, &mut news), FrameVerdict::Drop(DropReason::NoEdge));
}

/// The connection began after the last checkpoint before `kill -9`.
#[test]
fn a_lost_path_is_asked_for() {
    let mut lab = lab(b());
    let router = lab.router_mac();
    let news = segment(backend_at(b()), gateway(), (b().mac, router), flag::ACK);
    assert_eq!(lab.port(B, &mut news.clone()), FrameVerdict::Flood);
    assert_eq!(lab.switch.targets(), [ForwardTarget::Vtep(member()), ForwardTarget::Vtep(member2())]);
    let notices = lab.switch.notices(&lab.plan);
    assert_eq!((notices.len(), notices[0].target), (1, ForwardTarget::Port(PROGRAMS)));
    assert_eq!(ends(&notices[0].frame), (backend_at(b()), program()));

    // A kernel without the connection says so, and one with it shows the path.
    let answer = |flags| segment(program(), backend_at(b()), (HOST_MAC, router), flags);
    assert_eq!(lab.port(PROGRAMS, &mut answer(flag::RST)), FrameVerdict::Consumed);
    assert_eq!(lab.port(B, &mut news.clone()), FrameVerdict::Flood);
    lab.port(PROGRAMS, &mut answer(flag::ACK));
    assert_eq!(lab.port(B, &mut news.clone()), FrameVerdict::To(ForwardTarget::Port(PROGRAMS)));
}

#[test]
fn an_ended_connection_of_this_host_does_not_get_the_answers_for_another() {
    let mut lab = lab(b());
    let router = lab.router_mac();
    for flags in [flag::SYN, flag::RST] {
        lab.port(PROGRAMS, &mut segment(program(), backend_at(b()), (HOST_MAC, router), flags));
    }
    lab.vtep(member(), &mut segment(gateway(), backend_at(b()), (router, b().mac), flag::SYN));
    let mut answer = segment(backend_at(b()), gateway(), (b().mac, router), flag::SYN | flag::ACK);
    assert_eq!(lab.port(B, &mut answer), FrameVerdict::To(ForwardTarget::Vtep(member())));
}
