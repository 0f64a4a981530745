//! The edge process dies or stands still, with the daemon or without.

use std::fs;
use std::io::{ErrorKind, Read};
use std::net::{SocketAddr, TcpListener, TcpStream};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::edge::basics::{AddressMirror, EgressLab, OUTSIDE, PORT, call_in, see, talk};
use support::fabric::Fabric;
use support::host::Host;
use support::problems::{wait_named, wait_over};
use support::{SHORT_WAIT, holds_within, root, wait_until, wait_until_no_backoff};

/// The host's edge process, or `None` if there is not exactly one.
fn edge_of(host: &Host) -> Option<Pid> {
    let mut others = host.ns.processes();
    others.retain(|pid| *pid != host.pid() && comm(*pid) == "vxmesh-edge");
    others.pop().filter(|_| others.is_empty())
}

fn comm(pid: Pid) -> String {
    let comm = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    comm.trim_end().to_owned()
}

/// Sends a signal to the host's edge process, as soon as there is one.
fn strike(host: &Host, signal: Signal) -> Pid {
    let mut edge = None;
    wait_until("there is one edge process", || {
        edge = edge_of(host).filter(|pid| kill(*pid, signal).is_ok());
        edge.is_some()
    });
    edge.unwrap()
}

#[test]
fn one_edge_process_is_left_whatever_dies() {
    need!(root());
    let mut lab = EgressLab::<1>::new();
    lab.network("");
    let container = lab.container(0, "--publish 8080:80");
    let _mirrors = [AddressMirror::start(&container), AddressMirror::start(&lab.outside)];
    type EdgeFault = fn(&mut Host);
    let faults: [(&str, EdgeFault); 6] = [
        ("it is killed twice", |host| {
            let first = strike(host, Signal::SIGKILL);
            wait_until_no_backoff("the next one starts", || edge_of(host).is_some_and(|pid| pid != first));
            strike(host, Signal::SIGKILL);
        }),
        ("it is killed, then the daemon", |host| {
            strike(host, Signal::SIGKILL);
            host.kill_9();
            host.restart();
        }),
        ("the daemon is killed, then it", |host| {
            let edge = edge_of(host).unwrap();
            host.kill_9();
            kill(edge, Signal::SIGKILL).unwrap();
            host.restart();
        }),
        ("it is killed while the next daemon starts", |host| {
            let edge = edge_of(host).unwrap();
            host.kill_9();
            host.start_again();
            kill(edge, Signal::SIGKILL).unwrap();
            host.wait_ready();
        }),
        ("its socket is lost", |host| {
            host.kill_9();
            std::fs::remove_file(host.data_dir().join("edge.sock")).unwrap();
            host.restart();
        }),
        ("it stands still", |host| {
            let edge = strike(host, Signal::SIGSTOP);
            wait_until("status says so", || host.has_problem("edge_stopped", &[&format!("kill -CONT {edge}")]));
            host.kill_9();
            host.restart();
        }),
    ];
    let is_open = |from, to| see(from, SocketAddr::new(to, PORT)).is_ok();
    for (what, fault) in faults {
        let host = &mut lab.hosts[0];
        wait_until("there is one edge process", || edge_of(host).is_some());
        fault(host);
        let host = &lab.hosts[0];
        let published = SocketAddr::new(Fabric::vtep(1), 8080);
        let works = || {
            edge_of(host).is_some()
                && see(&lab.outside, published).is_ok()
                && is_open(&container, Fabric::vtep(OUTSIDE))
        };
        let problems = || host.status().problems;
        assert!(holds_within(SHORT_WAIT, works), "{what}: {:?}", problems());
        let healed = holds_within(SHORT_WAIT, || problems().is_empty());
        assert!(healed, "{what}: {:?}", problems());
        assert_eq!(host.processes().len(), 2, "{what}");
    }
}

#[test]
fn an_edge_process_that_hangs_without_traffic_is_named() {
    need!(root());
    let lab = EgressLab::<1>::new();
    lab.network("");
    let (host, _container) = (&lab.hosts[0], lab.container(0, ""));
    wait_until("there is one edge process", || edge_of(host).is_some());
    let edge = edge_of(host).unwrap().as_raw();
    // Unlike SIGSTOP, a tracer does not put the process into state T. The process goes on when this thread ends.
    let trace = || {
        for request in [libc::PTRACE_SEIZE, libc::PTRACE_INTERRUPT] {
            // SAFETY: these requests take no pointers.
            assert_eq!(unsafe { libc::ptrace(request, edge, 0usize, 0usize) }, 0);
        }
        wait_named(host, "edge_hangs", &[])
    };
    let problem = std::thread::scope(|scope| scope.spawn(trace).join().unwrap());
    wait_over(host, &problem);
}

#[test]
fn connections_are_reset_when_the_edge_process_dies() {
    need!(root());
    let lab = EgressLab::<2>::new();
    lab.network("");
    lab.hosts[0].ok("service create sink --network red --publish 9000:9000");
    let container = lab.container(0, "--service sink");
    let server = lab.outside.enter(|| TcpListener::bind(("0.0.0.0", PORT)).unwrap());
    for host in [0, 1] {
        let to = SocketAddr::new(Fabric::vtep(OUTSIDE), PORT);
        let inside = container.enter(|| TcpStream::connect_timeout(&to, SHORT_WAIT).unwrap());
        let mut pairs = vec![(inside, server.accept().unwrap().0)];
        pairs.extend([1, 2].map(|host| call_in(&lab, &container, host)));
        pairs.iter_mut().for_each(talk);
        strike(&lab.hosts[host], Signal::SIGKILL);
        // Egress goes through the container's host, and each client has called one host.
        let lost = [host == 0, host == 0, host == 1];
        for (i, (mut pair, lost)) in pairs.into_iter().zip(lost).enumerate() {
            if !lost {
                talk(&mut pair);
                continue;
            }
            for end in [&mut pair.0, &mut pair.1] {
                let heard = end.read(&mut [0; 9]);
                let is_reset = heard.as_ref().is_err_and(|e| e.kind() == ErrorKind::ConnectionReset);
                assert!(is_reset, "connection {i} by host {host}: {heard:?}");
            }
        }
    }
}

/// Runs `tc` in the namespace of the edge's TAP, which only some of the edge's threads are in.
fn tc_at_edge_tap(host: &Host, arguments: &str) -> String {
    let mut tap_thread = None;
    wait_until("the edge has its TAP", || {
        let Some(edge) = edge_of(host) else { return false };
        let threads = fs::read_dir(format!("/proc/{edge}/task")).unwrap();

        tap_thread = threads.map(|thread| thread.unwrap().path()).find(|thread| {
            let interfaces = fs::read_to_string(thread.join("net/dev")).unwrap_or_default();
            interfaces.contains("vxmesh:")
        });
        tap_thread.is_some()
    });

    let namespace = tap_thread.unwrap().join("ns/net");
    host.ns.run(&format!("nsenter --net={} tc {arguments}", namespace.display()))
}

/// Without a FIFO, the edge's kernel forgets a handshake whose SYN-ACK it repeats just after the daemon's end. The test
/// reads the qdisc, because that moment lasts at most a second, and cannot be awaited.
#[test]
fn the_edges_tap_gets_a_fifo_also_if_an_older_daemon_has_made_it() {
    need!(root());
    let mut lab = EgressLab::<1>::new();
    lab.network("");
    let container = lab.container(0, "");
    let host = &mut lab.hosts[0];
    let has_fifo = |host: &Host| tc_at_edge_tap(host, "qdisc show dev vxmesh").starts_with("qdisc pfifo ");

    wait_until("a new TAP has a FIFO", || has_fifo(host));

    // An edge process with a connection outlives the daemon, and keeps its TAP.
    let server = lab.outside.enter(|| TcpListener::bind(("0.0.0.0", PORT)).unwrap());
    let to = SocketAddr::new(Fabric::vtep(OUTSIDE), PORT);
    let inside = container.enter(|| TcpStream::connect_timeout(&to, SHORT_WAIT).unwrap());
    let mut connection = (inside, server.accept().unwrap().0);
    talk(&mut connection);

    tc_at_edge_tap(host, "qdisc replace dev vxmesh root noqueue");
    host.terminate();
    host.restart();

    wait_until("the old TAP has a FIFO", || has_fifo(host));
    talk(&mut connection);
}
