//! Accepts and copies TCP connections, for `--host-port`, `--publish` and the HTTP proxy.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::SockRef;

use super::background;
use super::relayed_connection::{CommandRole, RelayedConnection};
use crate::api::ConnectionBacklog;

pub(super) const LOCALHOST: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
/// A connection takes two threads, and two of the usual 1,024 descriptors.
const MAX_CONNECTIONS_PER_LISTENER: usize = 400;
/// After accept(2) has found no free descriptor.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long a reset waits for a peer to take the bytes that came before it.
const FLUSH_TIMEOUT_MS: u16 = 5000;

/// Serves a client. After an error, the client gets a reset.
pub(super) type ConnectionHandler = Arc<dyn Fn(&RelayedConnection) -> io::Result<()> + Send + Sync>;

/// All listeners that are served.
#[derive(Debug, Default)]
pub(super) struct Relays {
    listeners: Vec<Arc<Listener>>,
}

#[derive(Debug)]
struct Listener {
    socket: TcpListener,
    role: CommandRole,
    /// Each connection belongs to its thread.
    connections: Mutex<Vec<Weak<RelayedConnection>>>,
}

impl Relays {
    /// Starts a thread. The handler runs in the caller's network namespace, whichever the listeners are in.
    pub(super) fn serve(
        &mut self,
        sockets: Vec<TcpListener>,
        role: CommandRole,
        handler: ConnectionHandler,
    ) -> io::Result<()> {
        if sockets.is_empty() {
            return Ok(());
        }

        let mut listeners = Vec::new();
        for socket in sockets {
            socket.set_nonblocking(true)?;
            listeners.push(Arc::new(Listener { socket, role, connections: Mutex::default() }));
        }
        self.listeners.extend_from_slice(&listeners);
        background::spawn(move || accept_forever(&listeners, &handler))?;
        Ok(())
    }

    /// What the connections have taken from the command, and have yet to deliver.
    pub(super) fn backlogs(&self) -> Vec<ConnectionBacklog> {
        self.open_connections().iter().filter_map(|connection| connection.backlog()).collect()
    }

    /// The addresses of the clients whose connections have not reached a server yet.
    pub(super) fn clients_without_server(&self) -> Vec<SocketAddr> {
        self.open_connections().iter().filter_map(|connection| connection.client_without_server()).collect()
    }

    /// Makes this process's exit a reset for the peers that lack a part of the command's stream.
    pub(super) fn reset_unfinished(&self) {
        for outer in self.open_connections().iter().filter_map(|connection| connection.unfinished_outer()) {
            reset(outer);
        }
    }

    fn open_connections(&self) -> Vec<Arc<RelayedConnection>> {
        let mut open = Vec::new();
        for listener in &self.listeners {
            open.extend(listener.connections().iter().filter_map(Weak::upgrade));
        }
        open
    }
}

fn accept_forever(listeners: &[Arc<Listener>], handler: &ConnectionHandler) {
    let mut polled: Vec<_> = listeners.iter().map(|it| PollFd::new(it.socket.as_fd(), PollFlags::POLLIN)).collect();
    loop {
        if poll(&mut polled, PollTimeout::NONE).is_err() {
            thread::sleep(ACCEPT_RETRY_INTERVAL);
            continue;
        }
        for (listener, _) in listeners.iter().zip(&polled).filter(|(_, fd)| fd.any() == Some(true)) {
            listener.accept(handler);
        }
    }
}

impl Listener {
    fn accept(&self, handler: &ConnectionHandler) {
        let Ok((client, _)) = self.socket.accept() else { return thread::sleep(ACCEPT_RETRY_INTERVAL) };
        let mut connections = self.connections();
        connections.retain(|connection| connection.strong_count() > 0);
        if connections.len() >= MAX_CONNECTIONS_PER_LISTENER {
            return reset(&client);
        }

        let connection = Arc::new(RelayedConnection::new(client, self.role));
        connections.push(Arc::downgrade(&connection));
        let handler = handler.clone();
        _ = thread::Builder::new().spawn(move || {
            if connection.client.set_nodelay(true).and_then(|()| handler(&connection)).is_err() {
                reset(&connection.client);
            }
        });
    }

    fn connections(&self) -> MutexGuard<'_, Vec<Weak<RelayedConnection>>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs both directions of a connection, and passes the end of each on: a FIN as a FIN, and a failure as a reset once
/// the caller closes the sockets. `send` writes to the server, and `receive` to the client.
pub(super) fn both_ways(
    client: &TcpStream,
    server: &TcpStream,
    send: impl FnOnce() -> io::Result<()>,
    receive: impl FnOnce() -> io::Result<()> + Send,
) -> io::Result<()> {
    let [client, server] = [client, server].map(RelayedSocket::new);
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, || client.pass_end(receive(), &server))?;
        server.pass_end(send(), &client);
        io::Result::Ok(())
    })?;

    for side in [client, server] {
        if side.is_aborted.into_inner() {
            flush(side.socket);
            reset(side.socket);
        }
    }
    Ok(())
}

/// One side of a relayed connection, and how the direction towards it has ended.
struct RelayedSocket<'a> {
    socket: &'a TcpStream,
    has_sent_fin: AtomicBool,
    is_aborted: AtomicBool,
}

impl<'a> RelayedSocket<'a> {
    fn new(socket: &'a TcpStream) -> RelayedSocket<'a> {
        RelayedSocket { socket, has_sent_fin: AtomicBool::new(false), is_aborted: AtomicBool::new(false) }
    }

    /// Ends the direction from `source` to this socket.
    fn pass_end(&self, copied: io::Result<()>, source: &RelayedSocket) {
        if copied.is_ok() && source.has_ended_cleanly() {
            self.has_sent_fin.store(true, Ordering::SeqCst);
            _ = self.socket.shutdown(Shutdown::Write);
        } else {
            self.is_aborted.store(true, Ordering::SeqCst);
            // This wakes the other direction, and sends nothing.
            _ = self.socket.shutdown(Shutdown::Read);
        }
    }

    /// Whether the end of file that was read here is the peer's FIN. The kernel reports a reset only once, so after a
    /// write has got the error, a read gets an end of file too.
    fn has_ended_cleanly(&self) -> bool {
        let is_reset = self.socket.peer_addr().is_err() && !self.has_sent_fin.load(Ordering::SeqCst);
        !is_reset && !self.is_aborted.load(Ordering::SeqCst)
    }
}

/// Waits until the kernel has sent all that was written. A reset would discard it, such as a server's error message.
fn flush(socket: &TcpStream) {
    if SockRef::from(socket).set_tcp_notsent_lowat(1).is_ok() {
        _ = poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLOUT)], FLUSH_TIMEOUT_MS);
    }
}

pub(super) fn copy(mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
    io::copy(&mut from, &mut to).map(drop)
}

/// Makes the close a reset, so that the peer does not take what it has got for the whole.
fn reset(socket: &TcpStream) {
    _ = SockRef::from(socket).set_linger(Some(Duration::ZERO));
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read, Write};

    use super::*;

    fn connected_pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind((LOCALHOST[0], 0)).unwrap();
        (TcpStream::connect(listener.local_addr().unwrap()).unwrap(), listener.accept().unwrap().0)
    }

    fn relay(client: TcpStream, server: TcpStream) {
        thread::spawn(move || both_ways(&client, &server, || copy(&client, &server), || copy(&server, &client)));
    }

    #[test]
    fn a_reset_of_either_side_follows_its_bytes_also_if_a_write_has_taken_the_error() {
        for (is_server, is_error_taken) in [(true, false), (true, true), (false, false), (false, true)] {
            let (mut aborting, broken) = connected_pair();
            let (mut reader, intact) = connected_pair();
            aborting.write_all(b"half").unwrap();
            reset(&aborting);
            drop(aborting);
            while is_error_taken && (&broken).write(b"x").is_ok() {}

            if is_server {
                relay(intact, broken)
            } else {
                relay(broken, intact)
            }
            let mut received = Vec::new();
            assert_eq!(reader.read_to_end(&mut received).unwrap_err().kind(), ErrorKind::ConnectionReset);
            assert_eq!(received, b"half");
        }
    }

    #[test]
    fn a_client_that_has_closed_its_half_gets_the_answer_and_a_clean_end() {
        let (client, front) = connected_pair();
        let (mut server, back) = connected_pair();
        relay(front, back);

        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(io::read_to_string(&server).unwrap(), "");
        server.write_all(b"whole").unwrap();
        drop(server);
        assert_eq!(io::read_to_string(&client).unwrap(), "whole");
    }
}
