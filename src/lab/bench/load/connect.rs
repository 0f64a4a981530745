//! TCP connection rate: several threads open and close connections back to back.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt};

use super::{LOAD_TIMEOUT, LoadEndpoint, LoadStopFlag};
use crate::host::netns::Namespace;
use crate::lab::cleanup::until;
use crate::lab::join_or_panic;

/// Number of client threads, and of server threads.
const CONNECT_THREADS: usize = 4;

/// The traffic between a connection's handshake and its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lab::bench) enum ConnectionPayload {
    /// No data.
    Silent,
    /// A request and an answer, one byte each. Without it, a proxy's handshake would count as a
    /// connection before the server behind the proxy knows of it.
    Answered,
}

/// Returns connections per second. Each is closed with RST, so that no TIME_WAIT holds its port.
pub(in crate::lab::bench) fn rate(
    from: &Namespace,
    to: &LoadEndpoint,
    visit: ConnectionPayload,
    time: Duration,
) -> io::Result<f64> {
    let server = AcceptServer::start(to, visit)?;
    let (stop, made) = (LoadStopFlag::default(), Arc::new(AtomicU64::new(0)));
    let clients = (0..CONNECT_THREADS).map(|_| {
        let (at, stop, made) = (server.called, stop.flag(), made.clone());
        let from = from.try_clone()?;
        Ok(thread::spawn(move || {
            from.enter()?;
            while !stop.load(Ordering::Relaxed) {
                call(at, visit)?;
                made.fetch_add(1, Ordering::Relaxed);
            }
            io::Result::Ok(())
        }))
    });
    let clients = clients.collect::<io::Result<Vec<_>>>()?;
    thread::sleep(time / 4);
    let (first, start) = (made.load(Ordering::Relaxed), Instant::now());
    thread::sleep(time);
    let (last, elapsed) = (made.load(Ordering::Relaxed), start.elapsed());
    stop.raise();
    clients.into_iter().try_for_each(join_or_panic)?;
    server.finish(to)?;
    Ok((last - first) as f64 / elapsed.as_secs_f64())
}

/// Waits until a request is answered: a proxy on the path may still be starting.
pub(in crate::lab::bench) fn await_answer(from: &Namespace, to: &LoadEndpoint) -> io::Result<()> {
    let server = AcceptServer::start(to, ConnectionPayload::Answered)?;
    let mut last = Ok(());
    let answered = until(LOAD_TIMEOUT, || {
        last = from.run_io(|| call(server.called, ConnectionPayload::Answered));
        last.is_ok().then_some(())
    });
    server.finish(to)?;
    answered.map_or(last, Ok)
}

/// Makes a connection, and resets it.
fn call(at: SocketAddr, visit: ConnectionPayload) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&at, LOAD_TIMEOUT)?;
    if visit == ConnectionPayload::Answered {
        stream.set_read_timeout(Some(LOAD_TIMEOUT))?;
        stream.write_all(&[1])?;
        stream.read_exact(&mut [0])?;
    }
    reset(&stream)
}

/// Sets SO_LINGER to zero, so that close(2) sends RST and leaves no TIME_WAIT.
pub(in crate::lab::bench) fn reset(stream: &TcpStream) -> io::Result<()> {
    Ok(setsockopt(stream, sockopt::Linger, &linger { l_onoff: 1, l_linger: 0 })?)
}

/// Threads that accept connections.
struct AcceptServer {
    listener: TcpListener,
    /// The address that clients connect to.
    called: SocketAddr,
    stop: LoadStopFlag,
    threads: Vec<JoinHandle<io::Result<()>>>,
}

impl AcceptServer {
    fn start(to: &LoadEndpoint, visit: ConnectionPayload) -> io::Result<AcceptServer> {
        let listener = to.namespace.run_io(|| TcpListener::bind(to.at()))?;
        let (called, stop) = (to.called_at(listener.local_addr()?), LoadStopFlag::default());
        let threads = (0..CONNECT_THREADS).map(|_| {
            let (listener, stop) = (listener.try_clone()?, stop.flag());
            Ok(thread::spawn(move || accept(&listener, visit, &stop)))
        });
        let threads = threads.collect::<io::Result<Vec<_>>>()?;
        Ok(AcceptServer { listener, called, stop, threads })
    }

    fn finish(self, to: &LoadEndpoint) -> io::Result<()> {
        self.stop.raise();
        let local = self.listener.local_addr()?;
        // Wakes the threads that block in accept(2).
        for _ in 0..CONNECT_THREADS {
            to.namespace.run_io(|| TcpStream::connect_timeout(&local, LOAD_TIMEOUT)).map(drop)?;
        }
        self.threads.into_iter().try_for_each(join_or_panic)
    }
}

fn accept(listener: &TcpListener, visit: ConnectionPayload, stop: &AtomicBool) -> io::Result<()> {
    while !stop.load(Ordering::Relaxed) {
        match listener.accept() {
            // If this fails, the client misses its answer and fails too.
            Ok((stream, _)) if visit == ConnectionPayload::Answered => drop(answer(stream)),
            Ok(_) => {}
            // The client was faster, and has reset the connection.
            Err(e) if e.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}

/// Answers a request, and waits for the client to end the connection.
fn answer(mut stream: TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(LOAD_TIMEOUT))?;
    stream.read_exact(&mut [0])?;
    stream.write_all(&[1])?;
    stream.read(&mut [0]).map(drop)
}
