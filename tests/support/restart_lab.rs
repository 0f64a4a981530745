//! Three hosts that are restarted in turn, while clients resolve names and connect.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use nix::sched::{CloneFlags, setns};

use crate::cluster::{Container, container, wait_backends, wait_settled};
use crate::dns::{self, ELSEWHERE, Manner, Upstream};
use crate::fabric::Fabric;
use crate::host::Host;
use crate::lab::{UNDERLAY, wait_network};
use crate::netns::Netns;
use crate::pages::{PORT, Page, Server};
use crate::{SHORT_WAIT, resumed, wait_until};

const OUTSIDE: u8 = 99;
/// On each of the three paths. A request begins on time, also while others wait.
const REQUESTS_PER_SECOND: u32 = 50;
/// Two seconds of a client's requests. Without a bound, a machine that falls behind would never catch up.
const MAX_OPEN_REQUESTS: usize = 32;
/// On each path, between two restarts.
const REQUESTS_BETWEEN_RESTARTS: usize = 25;
/// glibc's defaults: resolv.conf(5).
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const LOOKUP_ATTEMPTS: usize = 2;
const FIRST_PUBLISHED_PORT: u16 = 8080;

/// Each host has a client. Outside are a server, the hosts' resolver, and the client of the published ports.
pub struct RestartLab {
    pub hosts: [Host; 3],
    paths: [ClientPath; 3],
    clients: [Container; 3],
    backends: Vec<Page>,
    _servers: (Server, Upstream),
    _outside: Netns,
    _fabric: Fabric,
}

/// One way to reach a server.
struct ClientPath {
    name: &'static str,
    /// Each client's namespace, and what it calls in turn.
    clients: Vec<(PathBuf, Vec<Target>)>,
}

#[derive(Clone, Debug)]
enum Target {
    Name(String),
    Address(SocketAddr),
}

/// What the clients of one path have seen.
#[derive(Debug, Default)]
pub struct PathCounts {
    pub name: &'static str,
    pub requests: usize,
    pub failed_lookups: Vec<String>,
    pub failed_connections: Vec<String>,
    /// Requests that took a second, as after a lost SYN.
    pub slow: usize,
    pub longest: Duration,
}

impl fmt::Display for PathCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PathCounts { name, requests, slow, longest, .. } = self;
        let (lookups, connections) = (self.failed_lookups.len(), self.failed_connections.len());
        write!(f, "{name}: of {requests} requests, {lookups} lookups and {connections} connections failed; ")?;
        write!(f, "{slow} took a second or more, and the longest {longest:.2?}")
    }
}

impl RestartLab {
    /// Starts a cluster of three hosts that run `program`, and waits until clients get through on three paths: to
    /// virtual IPs, to published ports, and to the outside. `network` has options for `network create`. Each number in
    /// `backends` adds a published service with that many backends, on different hosts.
    pub fn start(program: &Path, network: &str, backends: &[usize]) -> RestartLab {
        let fabric = Fabric::new();
        let (outside, resolver) = (fabric.plug(OUTSIDE), Fabric::vtep(OUTSIDE).to_string());
        outside.address(&format!("{ELSEWHERE}/32"), UNDERLAY);
        let servers = (Server::start(&outside), Upstream::start(&outside, resolver.parse().unwrap(), Manner::Honest));

        let hosts = [1, 2, 3].map(|number| {
            let ns = fabric.plug(number);
            ns.ip(&format!("route add {ELSEWHERE} via {resolver}"));
            Host::start_program(program, ns, Fabric::vtep(number), &["--dns", &resolver], None)
        });
        for host in &hosts[1..] {
            host.join(&hosts[0]);
        }
        wait_settled(&hosts.each_ref());
        hosts[0].ok(&format!("network create red --subnet 10.1.0.0/24 {network}"));
        wait_network("red", &hosts.each_ref());

        let clients = hosts.each_ref().map(|host| container(host, "red", ""));
        let (mut pages, mut services, mut ports) = (Vec::new(), Vec::new(), Vec::new());
        for (port, count) in (FIRST_PUBLISHED_PORT..).zip(backends) {
            let name = format!("shop{port}");
            pages.extend(start_service(&hosts, &name, port, *count));
            services.push(Target::Name(name));
            ports.extend(hosts.iter().map(|host| Target::Address(SocketAddr::new(host.vtep, port))));
        }

        let from_containers = |targets: &[Target]| clients.iter().map(|it| (it.ns.path(), targets.to_vec())).collect();
        let paths = [
            ClientPath { name: "virtual IP", clients: from_containers(&services) },
            ClientPath { name: "published port", clients: vec![(outside.path(), ports); 3] },
            ClientPath { name: "egress", clients: from_containers(&[Target::Name("outside.test".to_owned())]) },
        ];
        for path in &paths {
            path.wait_open();
        }

        RestartLab { hosts, paths, clients, backends: pages, _servers: servers, _outside: outside, _fabric: fabric }
    }

    /// Returns the number of clients and backends.
    pub fn containers(&self) -> usize {
        self.clients.len() + self.backends.len()
    }

    /// Lets the clients of each path make at least `count` requests, and returns what they have seen.
    pub fn make_requests(&self, count: usize) -> [PathCounts; 3] {
        under_load(&self.paths, |counts| {
            // In steps, because each wait has a time limit.
            for wanted in (0..count).step_by(REQUESTS_BETWEEN_RESTARTS).chain([count]) {
                wait_until("requests go on", || requests_made(counts).iter().all(|made| *made >= wanted));
            }
        })
    }

    /// Restarts each host once with each of these programs, under load. Prints and returns what the clients have seen.
    pub fn restart_in_turn(&mut self, programs: &[&Path]) -> [PathCounts; 3] {
        let counts = under_load(&self.paths, |counts| {
            await_more_requests(counts);
            for program in programs {
                for host in &mut self.hosts {
                    assert!(host.terminate().success(), "{}", host.log());
                    host.program = program.to_path_buf();
                    host.restart();
                    await_more_requests(counts);
                }
            }
        });

        for path in &counts {
            println!("{} restarts, {path}", programs.len() * self.hosts.len());
        }
        counts
    }
}

/// Runs the clients until `action` returns, and returns what they have seen.
fn under_load(paths: &[ClientPath; 3], action: impl FnOnce(&[Mutex<PathCounts>; 3])) -> [PathCounts; 3] {
    let counts = paths.each_ref().map(|path| Mutex::new(PathCounts { name: path.name, ..Default::default() }));

    let is_over = &AtomicBool::new(false);
    thread::scope(|scope| {
        // Stops the clients after a panic too. Otherwise the scope would wait for them for ever.
        let _stop = StopOnDrop(is_over);
        for (path, counts) in paths.iter().zip(&counts) {
            let interval = Duration::from_secs(1) * path.clients.len() as u32 / REQUESTS_PER_SECOND;
            for (namespace, targets) in &path.clients {
                scope.spawn(move || call_until(is_over, namespace, targets, interval, counts));
            }
        }

        action(&counts);
    });

    counts.map(|counts| counts.into_inner().unwrap())
}

fn requests_made(counts: &[Mutex<PathCounts>; 3]) -> [usize; 3] {
    counts.each_ref().map(|counts| counts.lock().unwrap().requests)
}

/// Waits until the clients of each path have made some more requests.
fn await_more_requests(counts: &[Mutex<PathCounts>; 3]) {
    let wanted = requests_made(counts).map(|before| before + REQUESTS_BETWEEN_RESTARTS);
    wait_until("requests go on", || requests_made(counts).iter().zip(&wanted).all(|(made, wanted)| made >= wanted));
}

pub fn assert_no_failure(counts: &[PathCounts]) {
    for path in counts {
        assert!(path.failed_lookups.is_empty() && path.failed_connections.is_empty(), "{path:#?}");
    }
}

fn start_service(hosts: &[Host; 3], name: &str, published: u16, backends: usize) -> Vec<Page> {
    hosts[0].ok(&format!("service create {name} --network red --publish {published}:{PORT}"));
    wait_backends(hosts, name, 0);

    let pages = hosts[..backends].iter().map(|host| Page::start(host, "red", name)).collect();
    wait_backends(hosts, name, backends);
    pages
}

impl ClientPath {
    fn wait_open(&self) {
        for (namespace, targets) in &self.clients {
            let await_targets = || {
                enter(namespace);
                for target in targets {
                    wait_until(&format!("{target:?} answers"), || target.resolve().and_then(connect).is_ok());
                }
            };
            thread::scope(|scope| scope.spawn(await_targets).join().unwrap());
        }
    }
}

/// Ends the clients, also when the test has failed.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn enter(namespace: &Path) {
    setns(File::open(namespace).unwrap(), CloneFlags::CLONE_NEWNET).unwrap();
}

/// Starts a thread for each request. They inherit the namespace.
fn call_until(
    is_over: &AtomicBool,
    namespace: &Path,
    targets: &[Target],
    interval: Duration,
    counts: &Mutex<PathCounts>,
) {
    enter(namespace);
    let mut next = Instant::now();
    thread::scope(|scope| {
        let mut open: Vec<thread::ScopedJoinHandle<'_, ()>> = Vec::new();
        for target in targets.iter().cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
            open.retain(|request| !request.is_finished());
            if open.len() < MAX_OPEN_REQUESTS {
                open.push(scope.spawn(move || request(target, counts)));
            }

            // Requests that are late are not made up for.
            next = Instant::now().max(next + interval);
            thread::sleep(next.saturating_duration_since(Instant::now()));
        }
    });
}

fn request(target: &Target, counts: &Mutex<PathCounts>) {
    let since = Instant::now();
    let resolved = target.resolve();
    let connected = resolved.as_ref().map_or(Ok(()), |at| connect(*at));
    let took = since.elapsed();

    let describe = |e: io::Error| format!("{target:?}: {e} after {took:.2?}");
    let mut counts = counts.lock().unwrap();
    counts.requests += 1;
    counts.failed_lookups.extend(resolved.err().map(describe));
    counts.failed_connections.extend(connected.err().map(describe));
    counts.slow += usize::from(took >= Duration::from_secs(1));
    counts.longest = counts.longest.max(took);
}

impl Target {
    fn resolve(&self) -> io::Result<SocketAddr> {
        match self {
            Target::Name(name) => Ok(SocketAddr::new(look_up(name)?, PORT)),
            Target::Address(at) => Ok(*at),
        }
    }
}

/// Asks as getaddrinfo(3) does, which cannot be given a resolv.conf for one thread.
fn look_up(name: &str) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(dns::RESOLVER)?;
    socket.set_read_timeout(Some(LOOKUP_TIMEOUT))?;

    let mut answer = [0; 512];
    for _ in 0..LOOKUP_ATTEMPTS {
        socket.send(&dns::query(name))?;
        match resumed(|| socket.recv(&mut answer)) {
            Err(e) if e.kind() == ErrorKind::WouldBlock => {}
            received => return dns::last_address(&answer[..received?]),
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// Connects to a page, and reads its name.
fn connect(to: SocketAddr) -> io::Result<()> {
    let stream = TcpStream::connect_timeout(&to, SHORT_WAIT)?;
    stream.set_read_timeout(Some(SHORT_WAIT))?;
    let mut name = String::new();
    BufReader::new(stream).read_line(&mut name)?;
    if name.ends_with('\n') { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
}
