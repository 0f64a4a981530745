//! The edge process of the earlier version outlives the upgrade of its daemon.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::Pid;

use crate::{host_of, released};
use support::fabric::Fabric;
use support::host::{Host, binary};
use support::netns::Netns;
use support::{SHORT_WAIT, root, wait_until};

/// A host whose only container has the published ports 9000 and 9001, and a namespace outside.
struct HostWithPublishedPorts {
    host: Host,
    container: Netns,
    outside: Netns,
    _fabric: Fabric,
}

const OUTSIDE: u8 = 99;

/// Both ends of a connection.
type Pair = (TcpStream, TcpStream);

impl HostWithPublishedPorts {
    fn new(program: &Path) -> HostWithPublishedPorts {
        let fabric = Fabric::new();
        let host = host_of(program, &fabric, 1);
        host.ok("network create red --subnet 10.1.0.0/24");
        host.ok("service create web --network red --publish 9000:9000");
        let container = Netns::new("box");
        host.attach("red", &container, "--service web");
        HostWithPublishedPorts { host, container, outside: fabric.plug(OUTSIDE), _fabric: fabric }
    }

    fn upgrade(&mut self, program: &Path) {
        self.host.terminate();
        program.clone_into(&mut self.host.program);
        self.host.restart();
    }

    /// Connects from outside to a published port, or from the container to the outside.
    fn connect(&self, port: u16) -> Pair {
        let from_outside = (&self.outside, Fabric::vtep(1), &self.container);
        let to_outside = (&self.container, Fabric::vtep(OUTSIDE), &self.outside);
        let (from, to, server) = if port == 80 { to_outside } else { from_outside };
        let listener = server.bind(|| TcpListener::bind(("0.0.0.0", port)));
        let mut client = None;
        wait_until("the port is open", || {
            client = from.enter(|| connect(to, port));
            client.is_some()
        });
        (client.unwrap(), listener.accept().unwrap().0)
    }

    /// The processes on the host that do not run this program.
    fn others(&self, program: &str) -> Vec<Pid> {
        let file = |path: &str| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        let own = file(program);
        let mut all = self.host.ns.processes();
        all.retain(|pid| file(&format!("/proc/{pid}/exe")) != own);
        all
    }

    fn problem(&self) -> Option<String> {
        support::problems::find(self.host.problems(), "edge_outdated", &[]).map(|it| it.problem.what)
    }
}

fn connect(to: IpAddr, port: u16) -> Option<TcpStream> {
    TcpStream::connect_timeout(&SocketAddr::new(to, port), SHORT_WAIT).ok()
}

fn talk((client, server): &mut Pair) {
    for (from, to) in [(&*client, &*server), (&*server, &*client)] {
        to.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        (&mut &*from).write_all(b"still there?").unwrap();
        (&mut &*to).read_exact(&mut [0; 12]).unwrap();
    }
}

#[test]
fn an_idle_edge_process_is_renewed_at_once_and_serves_the_earlier_daemon_too() {
    need!(root());
    let released = released!();
    let mut lab = HostWithPublishedPorts::new(&released);
    talk(&mut lab.connect(9000));
    lab.upgrade(binary().as_ref());
    wait_until("the edge process is renewed", || lab.others(binary()).is_empty());
    let mut pairs = [80, 9000].map(|port| lab.connect(port));

    // The way back.
    lab.upgrade(&released);
    pairs.iter_mut().for_each(talk);
    [80, 9000].map(|port| lab.connect(port)).iter_mut().for_each(talk);
    wait_until("the edge process is the release's", || lab.others(released.to_str().unwrap()).is_empty());
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn a_released_edge_process_hands_its_connections_over() {
        let released = released!();
        let mut lab = HostWithPublishedPorts::new(&released);
        let mut pairs = [80, 9000].map(|port| lab.connect(port));
        pairs.iter_mut().for_each(talk);
        lab.upgrade(binary().as_ref());
        wait_until("the edge process is renewed", || lab.others(binary()).is_empty());
        pairs.iter_mut().for_each(talk);
        assert_eq!(lab.problem(), None);
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn udp_flows_outlive_the_upgrade_and_the_way_back() {
        need!(root());
        let released = released!();
        let mut lab = HostWithPublishedPorts::new(&released);
        lab.host.ok("service update web --publish-add 5060:5060/udp");
        let bind = |ns: &Netns, port: u16| {
            let socket = ns.bind(|| UdpSocket::bind(("0.0.0.0", port)));
            socket.set_read_timeout(Some(SHORT_WAIT)).unwrap();
            socket
        };
        // Both ends are connected, so they hear each other only while no port changes.
        let begin = |first: UdpSocket, to: (IpAddr, u16), second: UdpSocket| {
            first.connect(to).unwrap();
            first.send(b"first").unwrap();
            second.connect(second.recv_from(&mut [0; 9]).unwrap().1).unwrap();
            [first, second]
        };
        lab.container.ping(Fabric::vtep(OUTSIDE));
        let mut flows = vec![begin(bind(&lab.container, 0), (Fabric::vtep(OUTSIDE), 7000), bind(&lab.outside, 7000))];
        for program in [binary().as_ref(), released.as_path()] {
            lab.upgrade(program);
            wait_until("the edge process is renewed", || lab.others(program.to_str().unwrap()).is_empty());
            lab.container.ping(Fabric::vtep(OUTSIDE));
            if flows.len() == 1 {
                flows.push(begin(bind(&lab.container, 5060), (Fabric::vtep(OUTSIDE), 7001), bind(&lab.outside, 7001)));
                assert_eq!(flows[1][1].peer_addr().unwrap().port(), 5060);
            }
            for (from, to) in flows.iter().flat_map(|[inside, outside]| [(outside, inside), (inside, outside)]) {
                from.send(b"still?").unwrap();
                to.recv(&mut [0; 9]).unwrap();
            }
        }
    }
}
