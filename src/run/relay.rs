//! Accepts and copies TCP connections, for `--host-port`, `--publish` and the HTTP proxy.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::SockRef;

use super::background;

pub(super) const LOCALHOST: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
/// A connection takes two threads, and two of the usual 1,024 descriptors.
const MAX_CONNECTIONS_PER_LISTENER: usize = 400;
/// After accept(2) has found no free descriptor.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Serves a client. After an error, the client gets a reset.
pub(super) type ConnectionHandler = Arc<dyn Fn(&TcpStream) -> io::Result<()> + Send + Sync>;

/// All listeners that are served.
#[derive(Debug, Default)]
pub(super) struct Relays {
    /// For each listener, a count that this list, its thread and each of its connections hold.
    connections: Vec<Arc<()>>,
}

struct Listener {
    socket: TcpListener,
    connections: Arc<()>,
}

impl Relays {
    /// Starts a thread. The handler runs in the caller's network namespace, whichever the listeners are in.
    pub(super) fn serve(&mut self, sockets: Vec<TcpListener>, handler: ConnectionHandler) -> io::Result<()> {
        if sockets.is_empty() {
            return Ok(());
        }

        let mut listeners = Vec::new();
        for socket in sockets {
            socket.set_nonblocking(true)?;
            let connections = Arc::new(());
            self.connections.push(connections.clone());
            listeners.push(Listener { socket, connections });
        }
        background::spawn(move || accept_forever(&listeners, &handler))?;
        Ok(())
    }

    /// Whether a connection has not ended yet.
    pub(super) fn is_sending(&self) -> bool {
        self.connections.iter().any(|count| open_connections(count) > 0)
    }
}

fn open_connections(count: &Arc<()>) -> usize {
    Arc::strong_count(count).saturating_sub(2)
}

fn accept_forever(listeners: &[Listener], handler: &ConnectionHandler) {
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
        if open_connections(&self.connections) >= MAX_CONNECTIONS_PER_LISTENER {
            return reset(&client);
        }

        let connection = self.connections.clone();
        let handler = handler.clone();
        _ = thread::Builder::new().spawn(move || {
            if client.set_nodelay(true).and_then(|()| handler(&client)).is_err() {
                reset(&client);
            }
            drop(connection);
        });
    }
}

/// Runs both directions of a connection, and passes the end of each on. `send` writes to the server, and `receive` to
/// the client.
pub(super) fn both_ways(
    client: &TcpStream,
    server: &TcpStream,
    send: impl FnOnce() -> io::Result<()>,
    receive: impl FnOnce() -> io::Result<()> + Send,
) -> io::Result<()> {
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, || pass_end(receive(), client))?;
        pass_end(send(), server);
        Ok(())
    })
}

/// Passes the end of one direction on. After an error, the other direction must end too.
fn pass_end(copied: io::Result<()>, to: &TcpStream) {
    _ = to.shutdown(if copied.is_ok() { Shutdown::Write } else { Shutdown::Both });
}

pub(super) fn copy(mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
    io::copy(&mut from, &mut to).map(drop)
}

/// Makes the close a reset, so that the client does not take it for an empty answer.
fn reset(client: &TcpStream) {
    _ = SockRef::from(client).set_linger(Some(Duration::ZERO));
}
