//! Containers behind a service that answer with their names, and callers that count the answers.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::{Duration, Instant};

use vxmesh::api::Endpoint;

use crate::host::Host;
use crate::netns::Netns;
use crate::{CONVERGENCE_WAIT, SHORT_WAIT, resumed, wait_until};

/// The port of all pages.
pub const PORT: u16 = 80;
/// The time after which a call without an answer counts as failed.
const PAGE_REQUEST_TIMEOUT: Duration = SHORT_WAIT;

/// A container with a server. Over TCP, the server sends its name, and then echoes until the caller
/// ends. Over UDP, the server answers with its name and the question's length.
#[derive(Debug)]
pub struct Page {
    pub ns: Netns,
    pub endpoint: Endpoint,
    server: Server,
}

impl Page {
    /// Starts a container behind a service, with its server.
    pub fn start(host: &Host, network: &str, service: &str) -> Page {
        Page::start_with(host, network, &format!("--service {service}"))
    }

    /// As [`Page::start`], with these arguments for `attach`.
    pub fn start_with(host: &Host, network: &str, more: &str) -> Page {
        let ns = Netns::new("page");
        // The server must run before the first call.
        let server = Server::start(&ns);
        let endpoint = host.attach(network, &ns, more);
        Page { ns, endpoint, server }
    }

    pub fn name(&self) -> &str {
        self.ns.name()
    }

    /// Returns the container's address.
    pub fn ip(&self) -> IpAddr {
        self.endpoint.addresses[0].addr()
    }

    /// Ends the server. New connections are refused.
    pub fn close(&mut self) {
        self.server.stop();
    }

    /// Starts the server again.
    pub fn open(&mut self) {
        self.server = Server::start(&self.ns);
    }
}

/// A page's server. Ends when dropped.
#[derive(Debug)]
pub struct Server {
    end: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Server {
    pub fn start(ns: &Netns) -> Server {
        let end = Arc::new(AtomicBool::new(false));
        let mut bound = None;
        // The previous server's sockets stay open while a process that is just starting has copies
        // of them.
        wait_until("the port is free", || {
            bound = ns.enter(bind).ok();
            bound.is_some()
        });
        let (tcp, udp) = bound.expect("it was waited for");
        tcp.set_nonblocking(true).unwrap();
        udp.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
        let (name, ended) = (ns.name().to_owned(), end.clone());
        let streams = spawn(move || accept(&tcp, &name, &ended));
        let (name, ended) = (ns.name().to_owned(), end.clone());
        let datagrams = spawn(move || reply(&udp, &name, &ended));
        Server { end, threads: vec![streams, datagrams] }
    }

    fn stop(&mut self) {
        self.end.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Opens the sockets in the namespace of the calling thread.
fn bind() -> io::Result<(TcpListener, UdpSocket)> {
    Ok((TcpListener::bind(("::", PORT))?, UdpSocket::bind(("::", PORT))?))
}

fn accept(listener: &TcpListener, name: &str, end: &Arc<AtomicBool>) {
    let mut talks = Vec::new();
    while !end.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((stream, _)) => {
                let (name, end) = (format!("{name}\n"), end.clone());
                talks.push(spawn(move || talk(stream, &name, &end)));
            }
            Err(_) => sleep(Duration::from_millis(1)),
        }
    }
    talks.into_iter().for_each(|talk| talk.join().unwrap());
}

/// Echoes until the caller ends the connection, or the page closes.
fn talk(mut stream: TcpStream, name: &str, end: &AtomicBool) {
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    let mut buffer = [0; 4096];
    let mut wrote = stream.write_all(name.as_bytes());
    while wrote.is_ok() && !end.load(Ordering::Relaxed) {
        match stream.read(&mut buffer) {
            Ok(0) => return,
            Ok(n) => wrote = stream.write_all(&buffer[..n]),
            Err(e) if matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {}
            Err(_) => return,
        }
    }
}

fn reply(socket: &UdpSocket, name: &str, end: &AtomicBool) {
    let mut buffer = vec![0; 65_536];
    while !end.load(Ordering::Relaxed) {
        if let Ok((len, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(format!("{name} {len}").as_bytes(), from);
        }
    }
}

/// A connection to a page.
#[derive(Debug)]
pub struct Call {
    /// The name of the page that has answered.
    pub name: String,
    stream: BufReader<TcpStream>,
}

impl Call {
    /// Connects, and reads the page's name.
    pub fn new(from: &Netns, to: IpAddr) -> io::Result<Call> {
        from.enter(|| Call::here(to))
    }

    /// Connects from the namespace of the calling thread.
    fn here(to: IpAddr) -> io::Result<Call> {
        let stream = TcpStream::connect_timeout(&SocketAddr::new(to, PORT), PAGE_REQUEST_TIMEOUT)?;
        stream.set_read_timeout(Some(PAGE_REQUEST_TIMEOUT))?;
        let mut stream = BufReader::new(stream);
        let mut name = String::new();
        stream.read_line(&mut name)?;
        match name.strip_suffix('\n') {
            Some(whole) => Ok(Call { name: whole.to_owned(), stream }),
            None => Err(io::Error::other(format!("only {name:?} was said"))),
        }
    }

    /// Sends a line, and waits for the echo.
    pub fn echo(&mut self) -> io::Result<()> {
        self.say()?;
        self.wait()
    }

    /// Sends a line, without waiting for the echo.
    pub fn say(&mut self) -> io::Result<()> {
        self.stream.get_mut().write_all(b"hello\n")
    }

    /// Waits for the echo. After a pause, TCP may retransmit only when as much time again has
    /// passed.
    pub fn wait(&mut self) -> io::Result<()> {
        self.stream.get_ref().set_read_timeout(Some(CONVERGENCE_WAIT))?;
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        if line == "hello\n" { Ok(()) } else { Err(io::Error::other(format!("{line:?} came"))) }
    }
}

/// Sends a datagram. Returns the name of the page that answers, and how many bytes the page has
/// received.
pub fn ask_udp(from: &Netns, to: IpAddr, len: usize) -> io::Result<(String, usize)> {
    from.enter(|| {
        let any: IpAddr = if to.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect((to, PORT))?;
        socket.set_read_timeout(Some(PAGE_REQUEST_TIMEOUT))?;
        socket.send(&vec![7; len])?;
        let mut buffer = [0; 200];
        let read = resumed(|| socket.recv(&mut buffer))?;
        let text = String::from_utf8_lossy(&buffer[..read]).into_owned();
        let (name, len) = text.split_once(' ').unwrap();
        Ok((name.to_owned(), len.parse().unwrap()))
    })
}

/// The number of answers by each page, and the failures.
#[derive(Clone, Debug, Default)]
pub struct Answers {
    pub by: BTreeMap<String, usize>,
    pub failures: Vec<String>,
}

impl Answers {
    fn count(&mut self, call: io::Result<Call>, since: Instant) {
        match call {
            Ok(call) => *self.by.entry(call.name).or_default() += 1,
            Err(e) => self.failures.push(format!("{e} after {:?}", since.elapsed())),
        }
    }
}

/// Makes `count` calls, one after the other.
pub fn calls(from: &Netns, to: IpAddr, count: usize) -> Answers {
    from.enter(|| {
        let mut answers = Answers::default();
        for _ in 0..count {
            let since = Instant::now();
            answers.count(Call::here(to), since);
        }
        answers
    })
}

/// A hundred calls a second, by several callers in parallel.
#[derive(Debug)]
pub struct Load {
    answers: Arc<Mutex<Answers>>,
    end: Arc<AtomicBool>,
    callers: Vec<JoinHandle<()>>,
}

const CALLERS: u32 = 4;
const RATE: u32 = 100;

impl Load {
    pub fn start(from: &Netns, to: IpAddr) -> Load {
        let (answers, end) = (Arc::new(Mutex::new(Answers::default())), Arc::default());
        let callers = (0..CALLERS).map(|_| {
            let (path, answers, end) = (from.path(), Arc::clone(&answers), Arc::clone(&end));
            spawn(move || {
                let namespace = std::fs::File::open(path).unwrap();
                nix::sched::setns(namespace, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
                call_on(to, &answers, &end);
            })
        });
        let callers = callers.collect();
        Load { answers, end, callers }
    }

    /// Returns the results so far.
    pub fn so_far(&self) -> Answers {
        self.answers.lock().unwrap().clone()
    }

    /// Returns the number of calls so far.
    pub fn made(&self) -> usize {
        let answers = self.so_far();
        answers.by.values().sum::<usize>() + answers.failures.len()
    }

    /// Ends the calls, and returns the results.
    pub fn stop(mut self) -> Answers {
        self.end.store(true, Ordering::Relaxed);
        self.callers.drain(..).for_each(|caller| caller.join().unwrap());
        self.so_far()
    }
}

fn call_on(to: IpAddr, answers: &Mutex<Answers>, end: &AtomicBool) {
    let pace = Duration::from_secs(1) * CALLERS / RATE;
    let mut next = Instant::now();
    while !end.load(Ordering::Relaxed) {
        let since = Instant::now();
        let call = Call::here(to);
        answers.lock().unwrap().count(call, since);
        next += pace;
        sleep(next.saturating_duration_since(Instant::now()));
    }
}
