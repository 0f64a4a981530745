//! Flows through virtual IPs, as a daemon leaves them to the next one.

use std::net::IpAddr;
use std::time::Duration;

use vxmesh_datapath::core::balance::Balancer;

use super::{Sample, v4, v6};

/// A saved flow: VNI, client, virtual IP, backend, protocol, ports, phase, marks, sequence numbers, age in seconds.
type Saved = (u32, IpAddr, IpAddr, IpAddr, u8, (u16, u16), u8, u8, (u32, u32, u32), u32);

const NOW: Duration = Duration::from_secs(1000);

/// Restores flows in a new balancer, and saves them again.
fn again(bytes: &[u8]) -> (usize, Vec<u8>) {
    let mut balancer = Balancer::new(1);
    let (flows, is_whole) = balancer.restore(bytes, Duration::ZERO, NOW);
    assert!(is_whole, "{bytes:?}");
    (flows, balancer.save(None, NOW))
}

pub(super) fn samples() -> Vec<Sample> {
    let (tcp, udp) = (6, 17);
    let numbers = (1 << 20, 1 << 21, 1 << 30);
    let flow =
        |port, protocol, phase| -> Saved { (4096, v4(9), v4(2), v4(7), protocol, (port, 80), phase, 0, numbers, 1) };
    // In the phases: opening, answered, open, closed.
    let mut flows: Vec<Saved> = (0..4).map(|phase| flow(5000 + u16::from(phase), tcp, phase)).collect();
    flows.push(flow(6000, udp, 2));
    flows.push((4096, v6(9), v6(2), v6(7), tcp, (7000, 80), 2, 0, numbers, 1));
    let format = 1;
    let records = flows.iter().flat_map(|flow| postcard::to_vec(flow).unwrap());
    let bytes: Vec<u8> = [format].into_iter().chain(records).collect();
    let (restored, saved) = again(&bytes);
    assert_eq!(restored, flows.len());
    let sample = |name, saved| Sample::new(name, saved, |bytes| again(bytes).1 == bytes);
    vec![sample("flows", saved), sample("flows with ports", with_ports(&bytes))]
}

/// Appends the second section: flows that have other ports after NAT.
fn with_ports(plain: &[u8]) -> Vec<u8> {
    let mark = [0xff; 5];
    // Of a client that has called a virtual IP, the backend itself, and a host.
    let called = [(v4(2), 0, 8000), (v4(7), 16, 80), (v4(99), 32, 8080)];
    let later = (0..).zip(called).map(|(n, (called, marks, port))| {
        let (ports, numbers) = ((9000, port), (1 << 20, 1 << 21, 1 << 30));
        let flow: Saved = (4096, v4(9), called, v4(7), 6, ports, 2, marks, numbers, 1);
        postcard::to_vec(&(flow, (1024_u16 + n, 80_u16))).unwrap()
    });
    let bytes: Vec<u8> = plain.iter().copied().chain(mark).chain(later.flatten()).collect();
    let (restored, saved) = again(&bytes);
    assert_eq!((restored, &saved), (again(plain).0 + 3, &bytes));
    saved
}
