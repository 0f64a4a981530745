//! Virtual machines that leave long datagrams to their network card (UFO). Today's Linux never does, so the test writes
//! into the TAP what the monitor of an old machine writes.

use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsRawFd;

use vxmesh::api::Endpoint;

use support::frames::{IPV4, IPV6, UDP, ethernet, ipv4, ipv6, udp};
use support::lab::{Family, Pair};
use support::netns::Netns;
use support::{root, wait_until};

/// Opens `vm0` as a monitor does.
pub(crate) fn open_tap() -> File {
    let tap = File::options().read(true).write(true).open("/dev/net/tun").unwrap();
    let flags = (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as u16;
    let mut request = [0u8; size_of::<libc::ifreq>()];
    request[..3].copy_from_slice(b"vm0");
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: TUNSETIFF reads and writes one ifreq, which outlives the call.
    assert_eq!(unsafe { libc::ioctl(tap.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) }, 0);
    tap
}

/// A datagram to port 9 behind its virtio header. `family` is the index of the endpoints' addresses.
fn uncut(from: &Endpoint, to: &Endpoint, family: usize, payload: &[u8]) -> Vec<u8> {
    const NEEDS_CSUM: u8 = 1;
    const GSO_UDP: u8 = 3;
    let datagram = udp(9, 9, payload);
    let (kind, l4, packet) = match [from, to].map(|end| end.addresses[family].addr()) {
        [IpAddr::V4(from), IpAddr::V4(to)] => (IPV4, 34, ipv4(from, to, UDP, &datagram)),
        [IpAddr::V6(from), IpAddr::V6(to)] => (IPV6, 54, ipv6(from, to, UDP, &datagram)),
        mixed => panic!("{mixed:?}"),
    };
    let fields = [l4 + 8, 1400, l4, 6].map(u16::to_ne_bytes).concat();
    [vec![NEEDS_CSUM, GSO_UDP], fields, ethernet(to.mac.0, from.mac.0, kind, &packet)].concat()
}

#[test]
fn datagrams_above_the_mtu_reach_containers_of_both_hosts() {
    need!(root());
    let pair = Pair::start(Family::V4, &[], &[]);
    pair.create("red", 7, "--subnet 10.1.0.0/24 --subnet fd01::/64");
    pair.a.ok("attach red --tap vm0");
    let machine = pair.a.endpoint("vm0");
    wait_until("the other host knows the machine", || pair.b.knows(&machine));
    let mut tap = pair.a.ns.enter(open_tap);
    let (near, far) = (Netns::new("near"), Netns::new("far"));
    let endpoints = [pair.on_a("red", &near, ""), pair.on_b("red", &far, "")];
    for (container, endpoint) in [&near, &far].into_iter().zip(&endpoints) {
        let socket = container.enter(|| UdpSocket::bind("[::]:9").unwrap());
        socket.set_nonblocking(true).unwrap();
        for (family, length) in [(0, 1500), (0, 65_507), (1, 1500), (1, 65_487)] {
            let sent: Vec<u8> = (0..length).map(|n| (n % 251) as u8).collect();
            tap.write_all(&uncut(&machine, endpoint, family, &sent)).unwrap();
            let mut received = vec![0; 1 << 16];
            wait_until(&format!("{length} bytes reach {}", endpoint.addresses[family]), || {
                socket.recv(&mut received).is_ok_and(|length| received[..length] == sent)
            });
        }
    }
}
