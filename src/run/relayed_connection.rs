//! The two sockets of a connection that `vxmesh run` relays, and what they have yet to deliver for the command.

use std::net::{SocketAddr, TcpStream};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use vxmesh_datapath::sys::tcp_state::{TCP_CLOSE, TCP_CLOSE_WAIT, TCP_ESTABLISHED, tcp_info, unacknowledged_bytes};

use crate::api::ConnectionBacklog;

/// Which end of a connection the command is.
#[derive(Clone, Copy, Debug)]
pub(super) enum CommandRole {
    Client,
    /// With `--publish`.
    Server,
}

#[derive(Debug)]
pub(super) struct RelayedConnection {
    pub(super) client: TcpStream,
    server: OnceLock<TcpStream>,
    role: CommandRole,
    is_in_handshake: AtomicBool,
}

impl RelayedConnection {
    pub(super) fn new(client: TcpStream, role: CommandRole) -> RelayedConnection {
        RelayedConnection { client, server: OnceLock::new(), role, is_in_handshake: AtomicBool::new(false) }
    }

    /// Takes the socket to the server, and lends it back.
    pub(super) fn set_server(&self, server: TcpStream) -> &TcpStream {
        self.server.get_or_init(|| server)
    }

    /// Says whether the relay only waits for the server to accept a tunnel. It does not notice the command's FIN
    /// meanwhile, and a command that has given up must not wait for that server again.
    pub(super) fn set_in_handshake(&self, is_in_handshake: bool) {
        self.is_in_handshake.store(is_in_handshake, Ordering::SeqCst);
    }

    /// The client's address, while the relay has no server for it. A tunnel is left out, since it has no
    /// [`RelayedConnection::backlog`] that would stand for its client's bytes.
    pub(super) fn client_without_server(&self) -> Option<SocketAddr> {
        let is_waiting = self.server.get().is_none() && !self.is_in_handshake.load(Ordering::SeqCst);
        if is_waiting { self.client.peer_addr().ok() } else { None }
    }

    /// The sockets to the command, and to its peer on the host's side. `None` until both are connected.
    fn inner_and_outer(&self) -> Option<(&TcpStream, &TcpStream)> {
        let server = self.server.get()?;
        Some(match self.role {
            CommandRole::Client => (&self.client, server),
            CommandRole::Server => (server, &self.client),
        })
    }

    /// The socket on the host's side, unless it has been given the command's whole stream, up to the FIN.
    pub(super) fn unfinished_outer(&self) -> Option<&TcpStream> {
        let (_, outer) = self.inner_and_outer()?;
        if matches!(tcp_info(outer)?.tcpi_state, TCP_ESTABLISHED | TCP_CLOSE_WAIT) { Some(outer) } else { None }
    }

    /// What the socket on the host's side has yet to deliver. `None` if there is nothing to wait for.
    pub(super) fn backlog(&self) -> Option<ConnectionBacklog> {
        if self.is_in_handshake.load(Ordering::SeqCst) {
            return None;
        }
        let Some((inner, outer)) = self.inner_and_outer() else {
            // The proxy may hold a whole request while it judges the server.
            return Some(ConnectionBacklog { peer: self.client.local_addr().ok()?, bytes: 0 });
        };
        let peer = outer.peer_addr().ok()?;

        // A closed inner socket has been reset, unless the peer outside has sent its FIN. The relay passes on what
        // came before the reset, but as in the kernel, bytes that would have to queue are not waited for.
        let inner_state = tcp_info(inner)?.tcpi_state;
        let outer_info = tcp_info(outer)?;
        if inner_state == TCP_CLOSE && outer_info.tcpi_state == TCP_ESTABLISHED {
            return if outer_info.tcpi_notsent_bytes > 0 { None } else { Some(ConnectionBacklog { peer, bytes: 0 }) };
        }

        let is_finished = self.unfinished_outer().is_none();
        let bytes = unacknowledged_bytes(outer);
        if is_finished && bytes == 0 { None } else { Some(ConnectionBacklog { peer, bytes }) }
    }
}
