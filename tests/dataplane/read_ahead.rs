//! Bursts of small frames, with io_uring and without.

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

use super::*;

const DATAGRAMS: u16 = 2000;

/// Lets datagrams of many sizes wait in a TAP, and checks that they arrive in order at a container of the same host.
/// Writing them takes so long that batches end early. Returns how many were read ahead.
fn burst() -> u64 {
    let (host, here) = (Netns::new("host"), IpAddr::from([127, 0, 0, 1]));
    let [a, b] = [2, 17].map(Container::new);
    let spec = NetworkPlanSpec { mtu: 1450, ports: vec![a.port(2), b.port(3)], ..NetworkPlanSpec::default() };
    let (plane, _events) = start(&host, here, true, CipherSuite::Aes256Gcm, plan(here, spec));
    plane.add_port(PortId(3), ShardId::of(b.mac), b.tap(TapKind::Plain, 1450));
    let tap = a.tap(TapKind::Fast, 1450);
    a.netns.ip("link set eth0 txqueuelen 4000");
    a.netns.ip(&format!("neigh add {} lladdr {} dev eth0", b.v4, b.mac));
    let [sender, receiver] = [&a, &b].map(|at| at.netns.enter(|| UdpSocket::bind("0.0.0.0:7").unwrap()));
    nix::sys::socket::setsockopt(&receiver, nix::sys::socket::sockopt::RcvBufForce, &(16 << 20)).unwrap();
    receiver.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    let datagram = |n: u16| n.to_be_bytes().repeat(1 + usize::from(n % 700));
    for n in 0..DATAGRAMS {
        sender.send_to(&datagram(n), (b.v4, 7)).unwrap();
    }
    plane.add_port(PortId(2), ShardId::of(a.mac), tap);
    let mut got = [0; 1500];
    for n in 0..DATAGRAMS {
        let len = until(SHORT_WAIT, || receiver.recv(&mut got).ok()).unwrap();
        assert_eq!(got[..len], datagram(n));
    }
    plane.counters().get("tap_reads_ahead")
}

#[test]
fn a_burst_is_read_ahead_and_keeps_its_order() {
    need!(support::root());
    let release = nix::sys::utsname::uname().unwrap().release().to_string_lossy().into_owned();
    let version: Vec<u32> = release.split('.').map_while(|part| part.parse().ok()).collect();
    let can = io_uring::IoUring::new(1).is_ok() && version >= vec![6, 4];
    let ahead = burst();
    assert!(ahead > 1000 || !can, "{ahead} frames were read ahead");
}

#[test]
fn a_burst_arrives_where_io_uring_is_forbidden() {
    need!(support::root());
    let (calls, refusal) = ([(libc::SYS_io_uring_setup, Vec::new())], SeccompAction::Errno(libc::EPERM as u32));
    let machine = std::env::consts::ARCH.try_into().unwrap();
    let filter = SeccompFilter::new(calls.into(), SeccompAction::Allow, refusal, machine).unwrap();
    let sandboxed = thread::spawn(|| {
        seccompiler::apply_filter(&BpfProgram::try_from(filter).unwrap()).unwrap();
        burst()
    });
    assert_eq!(sandboxed.join().unwrap(), 0);
}
