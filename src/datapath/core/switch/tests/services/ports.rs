//! A client reaches one backend by several addresses, and uses one source port for all.

use super::flows::fin;
use super::*;

const PORT: u16 = 40_000;

/// Two services before one backend, which the client also calls directly.
struct Places {
    lab: SwitchLab,
    family: Family,
    backend: Host,
}

impl Places {
    fn new(family: Family, backend: Host) -> Places {
        let mut vips = Service::of(&[backend]).vips();
        let backends = vec![VipBackend { ip: family.of(backend), weight: 1, standing: BackendHealth::Ready }];
        let (scheduler, affinity) = (Scheduler::RoundRobin, None);
        let ip = family.of(host(1, 101));
        vips.push(Arc::new(Vip::new(VipSpec { ip, version: 9, scheduler, affinity, backends })));
        Places { lab: SwitchLab::new(NetworkPlanSpec { vips, ..spec() }), family, backend }
    }

    fn all(&self) -> [(Mac, IpAddr); 3] {
        let second = (self.lab.router_mac(), self.family.of(host(1, 101)));
        [vip(&self.lab, self.family), second, self.server()]
    }

    fn server(&self) -> (Mac, IpAddr) {
        (self.backend.mac, self.family.of(self.backend))
    }

    /// Sends a segment to one of the places. Returns the client's port as the backend sees it.
    fn send(&mut self, to: (Mac, IpAddr), seg: Seg) -> u16 {
        let sent = tcp(client(self.family), to, (PORT, 80), seg);
        let mut frame = summed(sent, Sum::Complete).0;
        assert_eq!(self.lab.port(A, &mut frame), FrameVerdict::To(home(self.backend)));
        assert_eq!(addressed(&frame).1, self.server());
        read(&frame).ports.0
    }

    /// The backend answers to a port. Returns who the client takes for the sender.
    fn answer(&mut self, port: u16, seg: Seg) -> (Mac, IpAddr) {
        let (verdict, frame) = answer(&mut self.lab, self.family, port, self.backend, seg);
        assert_eq!(verdict, FrameVerdict::To(ForwardTarget::Port(A)));
        assert_eq!(read(&frame).ports, (80, PORT));
        addressed(&frame).0
    }
}

fn places() -> impl Iterator<Item = Places> {
    let pairs = FAMILIES.into_iter().flat_map(|family| [b(), remote()].map(|host| (family, host)));
    pairs.map(|(family, backend)| Places::new(family, backend))
}

#[test]
fn connections_to_one_backend_by_several_addresses_live_side_by_side() {
    for mut at in places() {
        for first in 0..3 {
            at = Places::new(at.family, at.backend);
            let mut order = at.all();
            order.rotate_left(first);
            let shown = order.map(|to| at.send(to, SYN));
            assert_eq!(shown[0], PORT, "the first one keeps its port");
            assert!(shown[1] != shown[0] && shown[2] != shown[0] && shown[1] != shown[2]);
            for (to, port) in order.into_iter().zip(shown) {
                assert_eq!(at.answer(port, SYN_ACK), to);
                assert_eq!(at.send(to, DATA), port);
                assert_eq!(at.answer(port, ANSWER), to);
            }
        }
    }
}

/// The backend's kernel remembers the connection that has ended, and may hold up another one with the
/// same ports. The client's kernel goes on with its numbers only for the same address.
#[test]
fn an_ended_connection_holds_up_no_other() {
    for mut at in places() {
        let [service, second, server] = at.all();
        for (ended, next) in [(service, server), (server, second)] {
            at.lab.now += Duration::from_secs(1000);
            assert_eq!(at.send(ended, SYN), PORT);
            assert_eq!(at.answer(PORT, SYN_ACK), ended);
            at.send(ended, DATA);
            at.answer(PORT, fin(ANSWER));
            at.send(ended, fin(DATA));
            let other = at.send(next, SYN);
            assert_ne!(other, PORT);
            assert_eq!(at.answer(other, SYN_ACK), next);
            assert_eq!(at.send(ended, SYN), PORT, "the same address may use it again at once");
            at.send(next, Seg { flags: RST, ..DATA });
            at.send(ended, Seg { flags: RST, ..DATA });
            assert_eq!(at.send(next, SYN), PORT, "after a reset nothing is remembered");
        }
    }
}

#[test]
fn datagrams_are_told_apart_too() {
    for family in FAMILIES {
        let mut lab = Service::of(&[remote()]).lab();
        let server = (remote().mac, family.of(remote()));
        let direct = datagram(client(family), server, (PORT, 53), b"question");
        let mut alone = direct.clone();
        lab.port(A, &mut alone);
        assert_eq!(alone, direct);
        assert!(lab.switch.save_flows(lab.now).is_empty(), "no service is called");

        ask(&mut lab, family, PORT);
        let mut frame = direct.clone();
        assert_eq!(lab.port(A, &mut frame), FrameVerdict::To(home(remote())));
        let other = View::parse(&frame).unwrap().ports.0;
        assert_ne!(other, PORT);
        for (port, from) in [(PORT, vip(&lab, family)), (other, server)] {
            let reply = datagram(server, client(family), (53, port), b"reply");
            let (_, frame) = from_home(&mut lab, remote(), reply);
            assert_eq!(addressed(&frame).0, from);
            assert_eq!(View::parse(&frame).unwrap().ports, (53, PORT));
        }
    }
}

/// The next daemon must not take one connection for the other.
#[test]
fn other_ports_outlive_the_daemon() {
    for mut at in places() {
        let all = at.all();
        let shown = all.map(|to| at.send(to, SYN));
        for (to, port) in all.into_iter().zip(shown) {
            at.answer(port, SYN_ACK);
            at.send(to, DATA);
        }
        let saved = at.lab.switch.save_flows(at.lab.now);
        at.lab.switch = Switch::new(7);
        let restored = at.lab.switch.restore_flows(&saved, Duration::ZERO, at.lab.now);
        assert_eq!(restored, (3, true));
        for (to, port) in all.into_iter().zip(shown) {
            assert_eq!(at.answer(port, ANSWER), to);
            assert_eq!(at.send(to, DATA), port);
        }
    }
}

/// The direct connection is older than the daemon, which has not got it from the one before.
#[test]
fn any_segment_marks_its_port_as_used() {
    for mut at in places() {
        let [service, _, server] = at.all();
        assert_eq!(at.send(server, DATA), PORT);
        let other = at.send(service, SYN);
        assert_ne!(other, PORT);
        assert_eq!(at.answer(other, SYN_ACK), service);
        assert_eq!(at.answer(PORT, ANSWER), server);
        assert_eq!(at.send(server, DATA), PORT);
    }
}

/// The same, but the direct connection has been silent since the start.
#[test]
fn a_challenge_ack_marks_its_port_as_used() {
    for mut at in places() {
        let [service, _, server] = at.all();
        assert_eq!(at.send(service, SYN), PORT);
        // If this came from the virtual IP, the client would answer with a reset.
        assert_eq!(at.answer(PORT, Seg { ack: 1 << 30, ..ANSWER }), server);
        let other = at.send(service, SYN);
        assert_ne!(other, PORT);
        assert_eq!(at.answer(other, SYN_ACK), service);
        assert_eq!(at.send(server, DATA), PORT);
    }
}

#[test]
fn errors_quote_the_ports_that_were_sent() {
    for family in FAMILIES {
        let mut lab = Service::of(&[remote()]).lab();
        let (server, vip) = ((remote().mac, family.of(remote())), vip(&lab, family));
        let kind = if family == Family::V4 { (3, 3) } else { (1, 4) };
        // The second one gets another port at the backend.
        for to in [vip, server] {
            let sent = summed(datagram(client(family), to, (PORT, 53), b"text"), Sum::Complete).0;
            let mut got = sent.clone();
            lab.port(A, &mut got);
            let error = icmp(server, client(family), 64, kind, [0; 4], &got[View::L3..]);
            let (_, frame) = from_home(&mut lab, remote(), error);
            assert_eq!(addressed(&frame).0, to);
            assert_eq!(Reply::read(&frame).body, sent[View::L3..]);

            // The client complains about the reply.
            let port = View::parse(&got).unwrap().ports.0;
            let reply = datagram(server, client(family), (53, port), b"text");
            let reply = summed(reply, Sum::Complete).0;
            let (_, got) = from_home(&mut lab, remote(), reply.clone());
            let mut error = icmp(client(family), to, 64, kind, [0; 4], &got[View::L3..]);
            assert_eq!(lab.port(A, &mut error), FrameVerdict::To(home(remote())));
            assert_eq!(addressed(&error), (client(family), server));
            assert_eq!(Reply::read(&error).body, reply[View::L3..]);
        }
    }
}

/// Servers may trust clients with privileged ports, and others must not get one.
#[test]
fn other_ports_are_as_privileged_as_the_own() {
    for (own, range) in [(700, 1..1024), (PORT, 1024..u16::MAX)] {
        let mut lab = Service::of(&[remote()]).lab();
        let server = (remote().mac, remote().v4);
        let to = [vip(&lab, Family::V4), server];
        let shown = to.map(|to| {
            let mut frame = tcp(client(Family::V4), to, (own, 2049), SYN);
            lab.port(A, &mut frame);
            View::parse(&frame).unwrap().ports.0
        });
        assert!(shown[0] == own && shown[1] != own && range.contains(&shown[1]), "{shown:?}");
    }
}
