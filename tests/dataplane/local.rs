//! Frames that never leave their host.

use super::*;

/// A host with two containers.
struct Local {
    // The first field, because the data plane must be dropped before its namespace.
    plane: Dataplane,
    containers: [Container; 2],
    _events: Receiver<DataplaneEvent>,
    _host: Netns,
}

impl Local {
    fn new(kinds: [TapKind; 2]) -> Local {
        let host = Netns::new("host");
        let vtep = IpAddr::from([127, 0, 0, 1]);
        let containers = [Container::new(2), Container::new(3)];
        let ports = vec![containers[0].port(0), containers[1].port(1)];
        let plan = plan(vtep, NetworkPlanSpec { mtu: 1450, ports, ..NetworkPlanSpec::default() });
        let (plane, events) = start(&host, vtep, true, CipherSuite::ChaCha20Poly1305, plan);
        for ((container, kind), id) in containers.iter().zip(kinds).zip(0..) {
            plane.add_port(PortId(id), ShardId::of(container.mac), container.tap(kind, 1450));
        }
        Local { plane, containers, _events: events, _host: host }
    }
}

#[test]
fn two_containers_of_one_host_exchange_whole_super_frames() {
    need!(support::root());
    for kinds in [[TapKind::Fast, TapKind::Fast], [TapKind::Fast, TapKind::Plain]] {
        let Local { plane, containers: [a, b], .. } = &Local::new(kinds);
        ping_at_once(&a.netns, b.v6);
        transfer(&a.netns, &b.netns, b.v4, BULK);
        transfer(&b.netns, &a.netns, a.v6, BULK);
        let counters = plane.counters();
        assert_eq!(counters.get("udp_sends"), 0);
        let supers = counters.get("tap_super_writes");
        if kinds[1] == TapKind::Fast {
            let mean = counters.get("tap_super_write_bytes") / supers.max(1);
            assert!(mean > 20_000, "bytes per super-frame written: {mean}");
        } else {
            assert!(supers > 0, "what a plain TAP sends in pieces is joined for a fast one");
        }
    }
}

/// On a busy machine, more datagrams are joined. All must arrive in any case.
#[test]
fn small_datagrams_between_two_containers_of_one_host_are_joined_on_their_way() {
    need!(support::root());
    let Local { plane, containers: [a, b], .. } = &Local::new([TapKind::Fast, TapKind::Fast]);
    let joined = || plane.counters().get("tap_super_writes");
    for to in [b.v4, b.v6] {
        // While a kernel resolves an address, it may reorder packets itself.
        ping_at_once(&a.netns, to);
        let receiver = b.netns.enter(move || UdpSocket::bind(SocketAddr::new(to, 0)).unwrap());
        receiver.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        let at = receiver.local_addr().unwrap();
        let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let sender = a.netns.enter(move || UdpSocket::bind(any).unwrap());
        sender.connect(at).unwrap();
        let (mut sent, before) = (0, joined());
        wait_until("some are joined", || {
            let numbers = sent..sent + 50;
            for n in numbers.clone() {
                sender.send(&u64::to_be_bytes(n)).unwrap();
            }
            for n in numbers {
                let mut datagram = [0; 9];
                assert_eq!(receiver.recv(&mut datagram).unwrap(), 8);
                assert_eq!(datagram[..8], u64::to_be_bytes(n));
            }
            sent += 50;
            joined() > before
        });
    }
    assert_eq!(plane.counters().get("udp_sends"), 0);
}
