//! The daemon finds an edge process of another version that does not hand over. The test plays that process.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::thread;

use socket2::{Domain, SockAddr, Socket, Type};
use vxmesh_datapath::core::edge::EdgeFlowId;
use vxmesh_datapath::core::edge::message::{
    ContainerSocket, EdgeFlowOrigin, EdgeOrder, EdgeReport, MAX_EDGE_MESSAGE_LEN, decode, encode,
};
use vxmesh_datapath::core::release::Release;
use vxmesh_datapath::sys::fd_passing;

use support::fabric::Fabric;
use support::host::Host;
use support::netns::Netns;
use support::{SHORT_WAIT, root, wait_until};

const OUTSIDE: u8 = 99;

/// Listens at a host's edge socket, and has one connection of a container.
struct FakeEdge {
    listener: Socket,
    namespace: Netns,
    version: String,
}

impl FakeEdge {
    fn new(host: &Host, version: String) -> FakeEdge {
        let listener = Socket::new(Domain::UNIX, Type::SEQPACKET, None).unwrap();
        listener.bind(&SockAddr::unix(host.data_dir().join("edge.sock")).unwrap()).unwrap();
        listener.listen(4).unwrap();
        listener.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        FakeEdge { listener, namespace: Netns::new("edge"), version }
    }

    /// Greets the daemon, and returns its connection and its first order.
    fn accept(&self) -> (Socket, EdgeOrder) {
        let (daemon, _) = self.listener.accept().unwrap();
        daemon.set_read_timeout(Some(SHORT_WAIT)).unwrap();

        let mut greeting = Vec::new();
        encode(&EdgeReport::Hello, &mut greeting);
        encode(&EdgeReport::Program { version: self.version.clone() }, &mut greeting);
        fd_passing::send(&daemon, &greeting, &[File::open(self.namespace.path()).unwrap().as_fd()]).unwrap();

        let from = ContainerSocket { vni: 4096, at: "10.1.0.2:40000".parse().unwrap() };
        let origin = EdgeFlowOrigin::Container { from, to: (Fabric::vtep(OUTSIDE), 80).into(), udp: false };
        let mut known = Vec::new();
        encode(&EdgeReport::Known { flow: EdgeFlowId(1), origin }, &mut known);
        encode(&EdgeReport::Complete, &mut known);
        daemon.send(&known).unwrap();

        let mut message = vec![0; MAX_EDGE_MESSAGE_LEN];
        let (len, _) = fd_passing::receive(&daemon, &mut message, 1).unwrap();
        let order = decode(&message[..len]).next().unwrap();
        (daemon, order)
    }

    /// Lets the handover fail. Returns the daemon's next connection, and the first order there.
    fn fail_handover(&self) -> (Socket, EdgeOrder) {
        let (_, order) = self.accept();
        assert_eq!(order, EdgeOrder::HandOver);
        self.accept()
    }
}

/// Makes the daemon need an edge process.
fn attach(host: &Host, container: &Netns) {
    host.ok("network create red --subnet 10.1.0.0/24");
    host.attach("red", container, "");
}

#[test]
fn an_edge_process_that_is_too_old_is_stopped_and_replaced() {
    need!(root());
    let (fabric, container) = (Fabric::new(), Netns::new("box"));
    let (host, _outside) = (fabric.host(1), fabric.plug(OUTSIDE));
    let edge = FakeEdge::new(&host, "0.9.0".to_owned());

    thread::scope(|scope| {
        scope.spawn(|| attach(&host, &container));
        let (_, order) = edge.fail_handover();
        assert_eq!(order, EdgeOrder::Stop);
    });

    container.ping(Fabric::vtep(OUTSIDE));
    assert!(!host.has_problem("edge_*", &[]), "{:?}", host.problems());
    assert!(host.log().contains("the edge process (version 0.9.0) is too old to keep"), "{}", host.log());
}

#[test]
fn a_supported_edge_process_keeps_its_connections_and_status_says_so() {
    need!(root());
    let (fabric, container) = (Fabric::new(), Netns::new("box"));
    let (host, _outside) = (fabric.host(1), fabric.plug(OUTSIDE));
    let edge = FakeEdge::new(&host, format!("{}.0", Release::OLDEST_SUPPORTED));

    let (daemon, order) = thread::scope(|scope| {
        scope.spawn(|| attach(&host, &container));
        edge.fail_handover()
    });
    assert!(matches!(order, EdgeOrder::UdpGso { .. }), "{order:?}");
    wait_until("status reports the process", || host.has_problem("edge_outdated", &[&edge.version, "its 1 external"]));

    // The process exits.
    fs::remove_file(host.data_dir().join("edge.sock")).unwrap();
    drop((daemon, edge));
    wait_until("a new process has replaced it", || !host.has_problem("edge_*", &[]));
    container.ping(Fabric::vtep(OUTSIDE));
}
