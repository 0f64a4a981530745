//! What waits while a daemon restarts: queries, frames and datagrams from other hosts.

use std::fs;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};

use crate::edge::basics::EgressLab;
use support::cluster::{Container, container};
use support::dns::{self, RESOLVER};
use support::host::{Host, binary};
use support::lab::one_host;
use support::netns::Netns;
use support::problems::{wait_named, wait_over};
use support::restart_lab::{RestartLab, assert_no_failure};
use support::{SHORT_WAIT, resumed, root, wait_until, wait_until_no_backoff};

/// Ends the daemon, runs `meanwhile`, and starts the next one. The holder is stopped until that has connected, so its
/// time does not run out on a busy machine.
fn restart_around<T>(host: &mut Host, signal: Signal, meanwhile: impl FnOnce() -> T) -> T {
    // Otherwise the daemon's end would orphan the holder's process group, which the kernel then continues (_exit(2)).
    prctl::set_child_subreaper(true).unwrap();
    let holder = host.holder();
    kill(holder, Signal::SIGSTOP).unwrap();
    host.end(signal);
    let result = meanwhile();

    // A connection in the backlog has the listener's path.
    let path = host.data_dir().join("interfaces.sock");
    let sockets = || fs::read_to_string(format!("/proc/{holder}/net/unix")).unwrap();
    let connections = || sockets().matches(path.to_str().unwrap()).count();
    let before = connections();
    host.start_again();
    wait_until_no_backoff("the next daemon asks the holder", || connections() > before);
    kill(holder, Signal::SIGCONT).unwrap();
    host.wait_ready();
    result
}

fn udp_socket(ns: &Netns, ip: IpAddr) -> UdpSocket {
    let socket = ns.enter(|| UdpSocket::bind((ip, 0)).unwrap());
    socket.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    socket
}

/// Sends one query, and does not repeat it.
fn ask_once(ns: &Netns, name: &str) -> UdpSocket {
    let socket = udp_socket(ns, [127, 0, 0, 1].into());
    socket.connect(RESOLVER).unwrap();
    socket.send(&dns::query(name)).unwrap();
    socket
}

fn answer_at(socket: &UdpSocket) -> std::io::Result<IpAddr> {
    let mut answer = [0; 512];
    let length = resumed(|| socket.recv(&mut answer))?;
    dns::last_address(&answer[..length])
}

/// What the holder has open, without the pipe of a liveness probe.
fn held_files(host: &Host) -> Vec<PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{}/fd", host.holder())).unwrap();
    let files = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    files.filter(|file| !file.to_string_lossy().starts_with("pipe:")).collect()
}

fn host_with_two_containers(network: &str) -> (Host, [Container; 2]) {
    let host = one_host();
    host.ok(&format!("network create red --subnet 10.1.0.0/24 {network}"));
    let containers = [0; 2].map(|_| container(&host, "red", ""));
    (host, containers)
}

#[test]
fn queries_wait_for_the_next_daemon() {
    need!(root());
    let (mut host, [app, db]) = host_with_two_containers("");

    for signal in [Signal::SIGTERM, Signal::SIGKILL, Signal::SIGTERM] {
        let (udp, mut tcp) = restart_around(&mut host, signal, || {
            let mut tcp = app.ns.enter(|| TcpStream::connect(RESOLVER)).unwrap();
            let query = dns::query(db.name());
            tcp.write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat()).unwrap();
            (ask_once(&app.ns, db.name()), tcp)
        });
        assert_eq!(answer_at(&udp).unwrap(), db.ip, "after {signal}");

        tcp.set_read_timeout(Some(SHORT_WAIT)).unwrap();
        let mut length = [0; 2];
        tcp.read_exact(&mut length).unwrap();
        let mut answer = vec![0; u16::from_be_bytes(length).into()];
        tcp.read_exact(&mut answer).unwrap();
        assert_eq!(dns::last_address(&answer).unwrap(), db.ip, "after {signal}");
    }
}

#[test]
fn a_query_that_is_upstream_at_sigterm_gets_its_answer() {
    need!(root());
    let mut host = dns::host(&["127.0.0.3"]);
    let upstream = host.ns.enter(|| UdpSocket::bind("127.0.0.3:53").unwrap());
    upstream.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    host.ok("network create red");
    let app = container(&host, "red", "");

    // On a busy machine, this thread may answer too late.
    wait_until("the daemon waits for the answer", || {
        let client = ask_once(&app.ns, "outside.test");
        let mut query = [0; 512];
        let (length, daemon) = resumed(|| upstream.recv_from(&mut query)).unwrap();
        let endings = || host.log().matches("shutting down; endpoints are kept").count();
        let before = endings();
        kill(host.pid(), Signal::SIGTERM).unwrap();
        wait_until_no_backoff("the daemon begins to end", || endings() > before);
        // The resolver's round trip.
        thread::sleep(Duration::from_millis(50));
        upstream.send_to(&dns::answer(&query[..length]), daemon).unwrap();

        host.restart();
        client.set_nonblocking(true).unwrap();
        answer_at(&client).is_ok()
    });
}

/// Without a carrier, a container forgets its neighbours, and asks for them only once a second.
#[test]
fn frames_of_both_families_wait_over_kill_9() {
    need!(root());
    let mut lab = EgressLab::<2>::new();
    lab.network("");
    let [local, neighbour, remote] = [0, 0, 1].map(|host| container(&lab.hosts[host], "red", ""));

    let mut flows = Vec::new();
    for (from, to) in [(&local, &neighbour), (&local, &remote), (&remote, &local)] {
        for (source, destination) in from.endpoint.addresses.iter().zip(&to.endpoint.addresses) {
            let once = format!("ping -c 1 -W 1 {}", destination.addr());
            wait_until("the neighbour is known", || from.ns.try_run(&once).ok());
            flows.push((udp_socket(&from.ns, source.addr()), udp_socket(&to.ns, destination.addr())));
        }
    }
    assert_eq!(flows.len(), 6);

    // The orderly end comes first: it stores the other host's endpoint, which a crash within a second could lose.
    for signal in [Signal::SIGTERM, Signal::SIGKILL, Signal::SIGKILL] {
        restart_around(&mut lab.hosts[0], signal, || {
            assert!(local.ns.ip("link show eth0").contains("LOWER_UP"), "after {signal}");
            for (sender, receiver) in &flows {
                sender.send_to(b"once", receiver.local_addr().unwrap()).unwrap();
            }
        });
        for (sender, receiver) in &flows {
            let received = resumed(|| receiver.recv(&mut [0; 9]));
            assert!(received.is_ok(), "{sender:?} to {receiver:?} after {signal}: {:?}", lab.hosts[0].status().drops);
        }
    }
}

#[test]
fn the_next_daemon_may_have_other_workers_ports_addresses_and_users() {
    need!(root());
    let (mut host, [app, db]) = host_with_two_containers("--internal");
    host.ns.address("10.99.0.7/24", support::lab::UNDERLAY);

    for (arguments, bound, sockets) in [
        ("--workers 3 --user root", "10.99.0.1:4789", 16),
        ("--workers 1 --user nobody", "10.99.0.1:4789", 1),
        ("--workers 1 --user root --data-port 4790", "10.99.0.1:4790", 1),
        ("--workers 1 --user nobody --data-port 4790 --advertise 10.99.0.7", "10.99.0.7:4790", 1),
    ] {
        host.arguments = arguments.split(' ').map(str::to_owned).collect();
        let query = restart_around(&mut host, Signal::SIGKILL, || ask_once(&app.ns, db.name()));
        assert_eq!(answer_at(&query).unwrap(), db.ip, "{arguments}");

        let listed = host.ns.run("ss -Huan");
        let local = listed.lines().filter_map(|line| line.split_whitespace().nth(3)?.parse::<SocketAddr>().ok());
        let vxlan: Vec<_> = local.filter(|at| [4789, 4790].contains(&at.port())).map(|at| at.to_string()).collect();
        assert_eq!(vxlan, vec![bound; sockets], "{arguments}");
    }
    app.ns.ping(db.ip);
}

/// A descriptor would keep the container's namespace alive.
#[test]
fn nothing_is_held_of_containers_that_have_gone() {
    need!(root());
    let mut host = one_host();
    host.ok("network create red");
    // A detach waits for the holder, so that has read all earlier messages.
    let attach_and_detach = |host: &Host| {
        let passing = container(host, "red", "");
        host.ok(&format!("detach {}", passing.name()));
        assert!(!passing.ns.has_interface("eth0"));
        held_files(host).len()
    };
    let without_containers = attach_and_detach(&host);

    let [ends_early, ends_late] = [0; 2].map(|_| container(&host, "red", ""));
    wait_until("their descriptors are held", || held_files(&host).len() > without_containers);
    restart_around(&mut host, Signal::SIGKILL, || drop(ends_early));
    drop(ends_late);
    wait_until("the endpoints are released", || host.endpoints().is_empty());
    assert_eq!(attach_and_detach(&host), without_containers);
}

/// A daemon in a container often may open 1,024 files, and cannot raise that.
#[test]
fn a_container_takes_six_open_files_also_after_a_restart() {
    need!(root());
    // The first containers also start the edge process.
    let (mut host, [_app, db]) = host_with_two_containers("");
    let open_files = |host: &Host| fs::read_dir(format!("/proc/{}/fd", host.pid())).unwrap().count();
    let before = open_files(&host);

    let more: Vec<Container> = (0..20).map(|_| container(&host, "red", "")).collect();
    // Jobs may not yet have opened their files for the first containers.
    let limit = before + 6 * more.len() + 10;
    wait_until("each container takes six files", || open_files(&host) <= limit);

    restart_around(&mut host, Signal::SIGTERM, || ());
    for client in &more {
        assert_eq!(answer_at(&ask_once(&client.ns, db.name())).unwrap(), db.ip);
    }
    wait_until("each restored container takes six files", || open_files(&host) <= limit);
}

#[test]
fn a_holder_that_ends_or_hangs_is_replaced() {
    need!(root());
    let (mut host, [app, db]) = host_with_two_containers("");
    // A detach waits for the holder, so that has read all earlier messages.
    host.ok(&format!("detach {}", db.name()));
    let held = held_files(&host).len();

    for signal in [Signal::SIGKILL, Signal::SIGSTOP] {
        let earlier = host.holder();
        kill(earlier, signal).unwrap();
        wait_until("the earlier holder is reaped", || kill(earlier, None).is_err());
        wait_until("the new holder has as many descriptors", || held_files(&host).len() == held);
    }

    let query = restart_around(&mut host, Signal::SIGKILL, || {
        assert!(app.ns.ip("link show eth0").contains("LOWER_UP"));
        ask_once(&app.ns, app.name())
    });
    assert_eq!(answer_at(&query).unwrap(), app.ip);
}

#[test]
fn a_daemon_that_cannot_replace_its_holder_works_and_says_so() {
    need!(root());
    let (mut host, [_app, db]) = host_with_two_containers("");
    let socket = host.data_dir().join("interfaces.sock");
    fs::remove_file(&socket).unwrap();
    fs::create_dir(&socket).unwrap();
    kill(host.holder(), Signal::SIGKILL).unwrap();

    host.ok(&format!("detach {}", db.name()));
    let late = container(&host, "red", "");
    let problem = wait_named(&host, "job_fails", &["holder job", "cannot start `vxmesh hold`"]);

    fs::remove_dir(&socket).unwrap();
    wait_over(&host, &problem);
    let query = restart_around(&mut host, Signal::SIGTERM, || ask_once(&late.ns, late.name()));
    assert_eq!(answer_at(&query).unwrap(), late.ip);
}

#[test]
fn a_daemon_with_another_data_directory_gets_the_vxlan_port() {
    need!(root());
    let (mut host, _containers) = host_with_two_containers("--internal");
    host.kill_9();
    fs::rename(host.data_dir(), host.data_dir().with_extension("old")).unwrap();
    host.restart();
    assert_eq!(host.endpoints(), []);
}

mod long {
    use super::*;

    /// The second service has its only backend on a host that restarts.
    const BACKENDS: &[usize] = &[3, 1];

    /// Another file is another build to the daemon, which then replaces the edge process.
    fn copy_of_binary(directory: &Path, name: &str) -> PathBuf {
        let copy = directory.join(name);
        // A file that this process has open for writing may still be open in another test's child: ETXTBSY.
        assert!(std::process::Command::new("cp").arg(binary()).arg(&copy).status().unwrap().success());
        copy
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn no_lookup_and_no_connection_fails_over_ten_restarts_of_each_host() {
        need!(root());
        let today = Path::new(binary());
        let mut lab = RestartLab::start(today, "", BACKENDS);
        assert_no_failure(&lab.restart_in_turn(&[today; 10]));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn no_lookup_and_no_connection_fails_over_ten_restarts_on_an_encrypted_network() {
        need!(root());
        let today = Path::new(binary());
        let mut lab = RestartLab::start(today, "--opt encrypted", BACKENDS);
        assert_no_failure(&lab.restart_in_turn(&[today; 10]));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn no_lookup_and_no_connection_fails_over_ten_upgrades_of_each_host() {
        need!(root());
        let (today, directory) = (Path::new(binary()), tempfile::tempdir().unwrap());
        let later = copy_of_binary(directory.path(), "vxmesh");
        let mut lab = RestartLab::start(today, "", BACKENDS);
        assert_no_failure(&lab.restart_in_turn(&[later.as_path(), today].repeat(5)));
    }

    #[test]
    #[ignore = "tests/long runs it"]
    fn queries_are_refused_again_if_no_daemon_comes() {
        need!(root());
        let (mut host, [app, db]) = host_with_two_containers("--internal");
        host.kill_9();
        wait_until("no process is left", || host.ns.processes().is_empty());

        let refused = answer_at(&ask_once(&app.ns, db.name())).unwrap_err();
        assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
        assert!(!host.data_dir().join("interfaces.sock").exists());
    }
}
