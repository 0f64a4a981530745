//! Tests of the data plane alone, between network namespaces of this machine, with real TAPs, real
//! sockets and hand-made plans. Without root and /dev/net/tun, the tests are skipped.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[macro_use]
extern crate support;

mod gso_batches;
mod local;
mod read_ahead;
mod sealed;
mod services;
mod workers;

use std::cell::Cell;
use std::io::{IoSlice, Read, Write};
use std::net::{IpAddr, SocketAddr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use arc_swap::ArcSwap;
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrIn, sendmsg};
use support::netns::Netns;
use support::transfer::pattern;
use support::{SHORT_WAIT, wait_until};
use tokio::sync::mpsc::Receiver;
use vxmesh::lab::cleanup::until;
use vxmesh::wire::mac::Mac;
use vxmesh::wire::vxlan::Vni;
use vxmesh_controlplane::node::TapKind;
use vxmesh_datapath::core::plan::{
    LocalPort, NetworkPlan, NetworkPlanSpec, Plan, PortId, RemoteEndpoint, RoutedSubnet,
};
use vxmesh_datapath::core::seal::CipherOffer;
use vxmesh_datapath::core::seal::cipher::{CipherBackend, CipherSuite};
use vxmesh_datapath::core::shard::ShardId;
use vxmesh_datapath::core::stats::drops::DropReason;
use vxmesh_datapath::core::stats::encryption::EncryptionCounters;
use vxmesh_datapath::workers::tap::Tap;
use vxmesh_datapath::workers::{Dataplane, DataplaneConfig, DataplaneEvent};

support::ignore_without_root!();

const SEED: u64 = 42;
const BULK: usize = 48 << 20;

thread_local! {
    /// The workers of the data planes that a test starts.
    static WORKERS: Cell<usize> = std::env::var("VXMESH_WORKERS").map_or(1, |n| n.parse().unwrap()).into();
}

/// Waits until there is no such interface. Another test may be starting a process, which has a
/// copy of the TAP's descriptor until it runs its program. The interface exists until then.
fn wait_gone(netns: &Netns, ifname: &str) {
    wait_until(&format!("{ifname} is gone"), || !netns.has_interface(ifname));
}

/// Unlike [`Netns::ping`], this does not wait for the path: a plan is in force once it is stored.
fn ping_at_once(from: &Netns, to: IpAddr) {
    from.run(&format!("ping -c 3 -i 0.05 -W 2 {to}"));
}

/// A container: a namespace with a TAP in it, and the addresses it may use.
struct Container {
    netns: Netns,
    mac: Mac,
    v4: IpAddr,
    v6: IpAddr,
}

impl Container {
    fn new(number: u8) -> Container {
        let v4 = IpAddr::from([10, 50, 0, number]);
        let v6 = format!("fd50::{number}").parse().unwrap();
        Container { netns: Netns::new("container"), mac: Mac::for_ip(v4), v4, v6 }
    }

    /// Opens the container's TAP, and configures it as the daemon does.
    fn tap(&self, kind: TapKind, mtu: u16) -> Tap {
        let (tap, lack) = self.netns.enter(move || Tap::open("eth0", kind).unwrap());
        assert_eq!(lack, None);
        assert_eq!(tap.kind(), kind);
        self.netns.ip(&format!("link set eth0 address {} mtu {mtu} up", self.mac));
        self.netns.ip(&format!("addr add {}/24 dev eth0", self.v4));
        self.netns.ip(&format!("addr add {}/64 dev eth0 nodad", self.v6));
        tap
    }

    fn port(&self, id: u32) -> LocalPort {
        LocalPort { id: PortId(id), mac: self.mac, addresses: vec![self.v4, self.v6], machine: false }
    }

    fn remote(&self, vtep: IpAddr) -> RemoteEndpoint {
        RemoteEndpoint { mac: self.mac, addresses: vec![self.v4, self.v6], vtep }
    }
}

fn plan(vtep: IpAddr, spec: NetworkPlanSpec) -> Arc<ArcSwap<Plan>> {
    Arc::new(ArcSwap::from_pointee(Plan::new(SEED, vtep, [network(5000, spec)])))
}

fn network(vni: u32, spec: NetworkPlanSpec) -> Arc<NetworkPlan> {
    let subnet = |net: &str, ip: &str| RoutedSubnet { net: net.parse().unwrap(), gateway: ip.parse().unwrap() };
    let subnets = vec![subnet("10.50.0.0/24", "10.50.0.1"), subnet("fd50::/64", "fd50::1")];
    let spec = NetworkPlanSpec { subnets, ..spec };
    Arc::new(NetworkPlan::new(SEED, Vni::new(vni).unwrap(), spec))
}

fn start(
    netns: &Netns,
    vtep: IpAddr,
    gso: bool,
    suite: CipherSuite,
    plan: Arc<ArcSwap<Plan>>,
) -> (Dataplane, Receiver<DataplaneEvent>) {
    let no_udp_gso = (!gso).then(|| "switched off".into());
    let offer = CipherOffer { suites: vec![suite], backend: CipherBackend::Ring };
    // The only source of randomness for the sessions.
    static STARTS: AtomicU32 = AtomicU32::new(0);
    let mut secret = [7; 32];
    secret[..4].copy_from_slice(&STARTS.fetch_add(1, Ordering::Relaxed).to_ne_bytes());
    let (seed, secret) = (SEED, secret.into());
    let (port, generation, workers) = (4789, 1, WORKERS.get());
    let config = DataplaneConfig { vtep, port, no_udp_gso, seed, offer, generation, secret, workers, busy_poll: true };
    netns.enter(move || Dataplane::start(config, plan).unwrap())
}

/// Two hosts with a container each.
struct DataplanePair {
    // The first field, because the data planes must be dropped before their namespaces.
    planes: [Dataplane; 2],
    plans: [Arc<ArcSwap<Plan>>; 2],
    events: [Receiver<DataplaneEvent>; 2],
    containers: [Container; 2],
    hosts: [Netns; 2],
}

impl DataplanePair {
    fn new(vteps: [&str; 2], kinds: [TapKind; 2], gso: bool, mtu: u16) -> DataplanePair {
        DataplanePair::of(vteps, kinds, gso, mtu, None)
    }

    /// Creates the lab. With `sealed`, the network is encrypted, and both hosts share the ledger.
    fn of(
        vteps: [&str; 2],
        kinds: [TapKind; 2],
        gso: bool,
        mtu: u16,
        sealed: Option<(CipherSuite, Arc<EncryptionCounters>)>,
    ) -> DataplanePair {
        let hosts = [Netns::new("host"), Netns::new("host")];
        hosts[0].ip(&format!("link add veth0 type veth peer veth0 netns {}", hosts[1].name()));
        let vteps: [IpAddr; 2] = vteps.map(|vtep| vtep.parse().unwrap());
        for (host, vtep) in hosts.iter().zip(vteps) {
            let (len, nodad) = if vtep.is_ipv4() { (24, "") } else { (64, "nodad") };
            host.ip(&format!("addr add {vtep}/{len} dev veth0 {nodad}"));
            host.ip("link set veth0 up");
        }
        let containers = [Container::new(2), Container::new(3)];
        let side = |me: usize| {
            let ports = vec![containers[me].port(7)];
            let remotes = vec![containers[1 - me].remote(vteps[1 - me])];
            let encrypted = sealed.as_ref().map(|(_, ledger)| ledger.clone());
            let spec = NetworkPlanSpec { mtu, ports, remotes, encrypted, ..NetworkPlanSpec::default() };
            let plan = plan(vteps[me], spec);
            let suite = sealed.as_ref().map_or(CipherSuite::ChaCha20Poly1305, |(suite, _)| *suite);
            let (plane, events) = start(&hosts[me], vteps[me], gso, suite, plan.clone());
            plane.add_port(PortId(7), ShardId::of(containers[me].mac), containers[me].tap(kinds[me], mtu));
            (plane, plan, events)
        };
        let ((a, plan_a, heard_a), (b, plan_b, heard_b)) = (side(0), side(1));
        let (plans, events) = ([plan_a, plan_b], [heard_a, heard_b]);
        DataplanePair { planes: [a, b], plans, events, containers, hosts }
    }

    fn fast(vteps: [&str; 2]) -> DataplanePair {
        DataplanePair::new(vteps, [TapKind::Fast, TapKind::Fast], true, 1430)
    }

    /// Creates an underlay whose MTU is 100 bytes too small for the containers' MTU.
    fn narrow() -> DataplanePair {
        let lab = DataplanePair::new(["192.0.2.1", "192.0.2.2"], [TapKind::Fast, TapKind::Fast], true, 1450);
        for host in &lab.hosts {
            host.ip("link set veth0 mtu 1400");
        }
        lab
    }

    /// Pings and a checked transfer each way, over IPv4 and IPv6.
    fn exercise(&self) {
        let [a, b] = &self.containers;
        ping_at_once(&a.netns, b.v4);
        ping_at_once(&b.netns, a.v6);
        transfer(&a.netns, &b.netns, b.v4, BULK);
        transfer(&b.netns, &a.netns, a.v6, BULK);
    }

    fn count(&self, side: usize, name: &str) -> u64 {
        self.planes[side].counters().get(name)
    }

    /// Returns the mean number of bytes for each call, from two counters.
    fn mean(&self, side: usize, bytes: &str, calls: &str) -> u64 {
        self.count(side, bytes) / self.count(side, calls).max(1)
    }
}

/// Writes `len` bytes that show if data was moved, lost or duplicated.
fn write_pattern(stream: &mut TcpStream, len: usize) {
    let mut chunk = [0; 1 << 16];
    for at in (0..len).step_by(chunk.len()) {
        pattern(at as u64, &mut chunk);
        stream.write_all(&chunk).unwrap();
    }
}

/// Reads and checks what [`write_pattern`] has written.
fn check_pattern(stream: &mut TcpStream, len: usize) {
    let (mut chunk, mut expected) = ([0; 1 << 16], [0; 1 << 16]);
    for at in (0..len).step_by(chunk.len()) {
        stream.read_exact(&mut chunk).unwrap();
        pattern(at as u64, &mut expected);
        assert!(chunk == expected, "wrong bytes after {at}");
    }
}

/// Sends `len` bytes over TCP and checks every one of them.
fn transfer(from: &Netns, to: &Netns, at: IpAddr, len: usize) {
    let timeout = SHORT_WAIT;
    let listener = to.enter(move || TcpListener::bind(SocketAddr::new(at, 0)).unwrap());
    let at = listener.local_addr().unwrap();
    let received = thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.set_read_timeout(Some(timeout)).unwrap();
        check_pattern(&mut stream, len);
        stream.write_all(b"ok").unwrap();
    });
    from.enter(move || {
        let mut stream = TcpStream::connect_timeout(&at, timeout).unwrap();
        stream.set_read_timeout(Some(timeout)).unwrap();
        stream.set_write_timeout(Some(timeout)).unwrap();
        write_pattern(&mut stream, len);
        let mut answer = [0; 2];
        stream.read_exact(&mut answer).unwrap();
    });
    received.join().unwrap();
}

/// Sends a message that the kernel splits into datagrams of `size` bytes.
fn send_segmented(socket: &UdpSocket, bytes: &[u8], size: u16, to: SocketAddrV4) -> nix::Result<usize> {
    let segments = [ControlMessage::UdpGsoSegments(&size)];
    let bytes = [IoSlice::new(bytes)];
    sendmsg(socket.as_raw_fd(), &bytes, &segments, MsgFlags::empty(), Some(&SockaddrIn::from(to)))
}

#[test]
fn super_frames_pass_between_fast_taps() {
    need!(support::root());
    let lab = DataplanePair::fast(["192.0.2.1", "192.0.2.2"]);
    lab.exercise();
    for side in [0, 1] {
        let read = lab.mean(side, "tap_super_read_bytes", "tap_super_reads");
        let sent = lab.mean(side, "udp_gso_send_bytes", "udp_gso_sends");
        let written = lab.mean(side, "tap_super_write_bytes", "tap_super_writes");
        assert!(read > 20_000, "bytes per super-frame read: {read}");
        assert!(sent > 20_000, "bytes per segmented send: {sent}");
        assert!(written > 10_000, "bytes per super-frame written: {written}");
        assert_eq!(lab.count(side, "udp_gso_refused"), 0);
        assert_eq!(lab.count(side, "tap_gso_refused"), 0);
    }
}

#[test]
fn an_ipv6_underlay_carries_the_same() {
    need!(support::root());
    let lab = DataplanePair::fast(["fd99::1", "fd99::2"]);
    lab.exercise();
    assert!(lab.count(0, "udp_gso_sends") > 100);
}

#[test]
fn plain_and_fast_taps_understand_each_other() {
    need!(support::root());
    let lab = DataplanePair::new(["192.0.2.1", "192.0.2.2"], [TapKind::Plain, TapKind::Fast], true, 1450);
    lab.exercise();
    assert_eq!(lab.count(0, "tap_super_reads"), 0);
    assert!(lab.count(1, "tap_super_writes") > 100, "frames of the plain side are joined");
}

#[test]
fn plain_taps_do_without_offloads() {
    need!(support::root());
    let lab = DataplanePair::new(["192.0.2.1", "192.0.2.2"], [TapKind::Plain, TapKind::Plain], true, 1450);
    lab.exercise();
    assert_eq!(lab.count(0, "tap_super_reads") + lab.count(0, "tap_super_writes"), 0);
}

#[test]
fn datagrams_leave_one_by_one_where_segmentation_is_off() {
    need!(support::root());
    let lab = DataplanePair::new(["192.0.2.1", "192.0.2.2"], [TapKind::Fast, TapKind::Fast], false, 1450);
    lab.exercise();
    for side in [0, 1] {
        assert_eq!(lab.count(side, "udp_gso_sends"), 0);
        // A late acknowledgement may leave between reading the two counters. Only a message with
        // several datagrams would keep them different for ever.
        let counts = || ["udp_sends", "udp_datagrams_out"].map(|name| lab.count(side, name));
        wait_until("every send is one datagram", || {
            let [sends, datagrams] = counts();
            sends == datagrams
        });
        let gso = &lab.planes[side].offload()[0];
        assert_eq!((gso.name, gso.active, &*gso.reason), ("udp-gso", false, "switched off"));
    }
}

#[test]
fn a_path_narrower_than_the_container_believes_is_reported_to_it() {
    need!(support::root());
    let lab = DataplanePair::narrow();
    let [a, b] = &lab.containers;
    transfer(&a.netns, &b.netns, b.v4, 4 << 20);
    transfer(&b.netns, &a.netns, a.v6, 4 << 20);
    assert!(lab.planes[0].counters().drops(DropReason::TooBig) > 0);
    let routes = a.netns.run(&format!("ip route get {}", b.v4));
    assert!(routes.contains("mtu 1350"), "{routes}");
    // The path MTU was the cause, and not segmentation, which stays in use.
    assert!(lab.count(0, "udp_gso_sends") > 0);
    assert_eq!(lab.planes[0].offload()[0].reason, "");
}

/// Uses UDP, because TCP would send a single segment again, which would be reported too.
#[test]
fn a_super_frame_too_big_for_the_path_is_reported_to_its_container() {
    need!(support::root());
    let lab = DataplanePair::narrow();
    let [a, b] = &lab.containers;
    let IpAddr::V4(to) = b.v4 else { unreachable!() };
    let socket = a.netns.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    wait_until("the container knows", || {
        // The kernel refuses the datagrams once it knows the MTU.
        let _ = send_segmented(&socket, &[7; 4200], 1400, SocketAddrV4::new(to, 9000));
        a.netns.try_run(&format!("ip route get {}", b.v4)).out.contains("mtu 1350")
    });
    let counters = lab.planes[0].counters();
    assert!(counters.get("tap_super_reads") > 0);
    assert!(counters.drops(DropReason::TooBig) >= 3);
}

/// The container asks only once, so only the new plan can cause the answer.
#[test]
fn a_question_is_answered_when_a_plan_comes_that_knows_the_neighbour() {
    need!(support::root());
    let lab = DataplanePair::fast(["192.0.2.1", "192.0.2.2"]);
    let [a, b] = &lab.containers;
    let (knowing, to) = (lab.plans[0].load_full(), SocketAddr::new(b.v4, 9000));
    let spec = NetworkPlanSpec { mtu: 1430, ports: vec![a.port(7)], ..NetworkPlanSpec::default() };
    let ignorant = Arc::new(Plan::new(SEED, "192.0.2.1".parse().unwrap(), [network(5000, spec)]));
    a.netns.run("sysctl -w net.ipv4.neigh.eth0.retrans_time_ms=600000");
    let socket = a.netns.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    let unanswered = || lab.planes[0].counters().drops(DropReason::UnknownNeighbour);
    let publish = |plan: &Arc<Plan>| {
        lab.plans[0].store(plan.clone());
        lab.planes[0].replan();
    };
    // On a busy machine, the plan may come too late for the request. Then the test tries again.
    wait_until("the container knows its neighbour", || {
        publish(&ignorant);
        a.netns.ip("neigh flush dev eth0");
        let before = unanswered();
        socket.send_to(b"hello", to).unwrap();
        wait_until("the container has asked", || unanswered() > before);
        publish(&knowing);
        let neighbour = format!("ip neigh show {}", b.v4);
        let known = || a.netns.try_run(&neighbour).out.contains(&b.mac.to_string()).then_some(());
        until(Duration::from_secs(1), known).is_some()
    });
}

#[test]
fn a_deleted_interface_is_reported_once() {
    need!(support::root());
    let mut lab = DataplanePair::fast(["192.0.2.1", "192.0.2.2"]);
    lab.containers[0].netns.ip("link del eth0");
    assert_eq!(lab.events[0].blocking_recv(), Some(DataplaneEvent::PortGone(PortId(7))));
    assert!(lab.planes[0].remove_port(PortId(7)).is_none());
    assert!(lab.events[0].try_recv().is_err());
}

#[test]
fn a_removed_port_is_closed_and_its_number_free() {
    need!(support::root());
    let lab = DataplanePair::fast(["192.0.2.1", "192.0.2.2"]);
    let [a, b] = &lab.containers;
    // Closing the last descriptor removes the device.
    drop(lab.planes[0].remove_port(PortId(7)));
    wait_gone(&a.netns, "eth0");
    lab.planes[0].add_port(PortId(7), ShardId::of(a.mac), a.tap(TapKind::Plain, 1430));
    ping_at_once(&a.netns, b.v4);
}

#[test]
fn a_persistent_tap_is_taken_up_again() {
    need!(support::root());
    for kind in [TapKind::Fast, TapKind::Threaded, TapKind::Plain] {
        let netns = Netns::new("container");
        let open = move || Tap::open("eth0", kind).map(|(tap, _)| tap);
        let tap = netns.enter(open).unwrap();
        tap.persist(true).unwrap();
        drop(tap);
        netns.ip("link show eth0");
        let mut again = None;
        wait_until("nobody else holds it", || {
            again = netns.enter(open).ok();
            again.is_some()
        });
        let tap = again.unwrap();
        tap.persist(false).unwrap();
        drop(tap);
        wait_gone(&netns, "eth0");
    }
}

#[test]
fn names_that_no_interface_can_have_are_refused() {
    for name in ["", "a-name-of-16-byt", "zero\0inside"] {
        for kind in [TapKind::Fast, TapKind::Plain] {
            let error = Tap::open(name, kind).unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput, "{error}");
        }
    }
}
