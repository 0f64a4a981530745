//! One connection of the command to its proxy: a tunnel, or plain requests. Nothing of a refused one leaves the host.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use vxmesh_datapath::core::edge::inspector::{Inspection, NameInspector};
use vxmesh_datapath::wire::http_proxy::{
    Authority, InvalidMessage, ProxyMessage, ProxyRequest, RequestReader, TunnelResponse,
};

use super::judge::ProxyJudge;
use super::outer::OuterProxy;
use super::stream::HeldStream;
use crate::run::relay;
use crate::run::relayed_connection::RelayedConnection;

const INVALID_REQUEST: &str = "the proxy received an invalid or ambiguous HTTP request";
/// A close with unread bytes is a reset, which may overtake the answer. So this much of a refused upload is read.
const MAX_DISCARDED_LEN: u64 = 1 << 20;

struct Session<'a> {
    connection: &'a RelayedConnection,
    client: HeldStream<'a>,
    reader: RequestReader,
    outer: &'a OuterProxy,
    judge: &'a ProxyJudge,
}

/// Serves one connection to the HTTP proxy that `run` offers to its sandboxed command. If the firewall rules allow the
/// server of the first request, the connection is relayed to `outer`, the real proxy that the user's environment names,
/// as in `$https_proxy`. `judge` applies the rules, and records failures for the final summary.
pub(in crate::run) fn serve(connection: &RelayedConnection, outer: &OuterProxy, judge: &ProxyJudge) -> io::Result<()> {
    let client = &connection.client;
    let reader = RequestReader::new(outer.authorization.clone());
    let mut session = Session { connection, client: HeldStream::new(client), reader, outer, judge };

    let Some(request) = session.next_allowed_request()? else { return Ok(()) };
    connection.set_in_handshake(request.is_tunnel && session.client.held().len() == request.len);

    let upstream = match outer.connect() {
        Ok(upstream) => connection.set_server(upstream),
        Err(e) => {
            let reason = format!("cannot connect to the proxy {} from ${}: {e}", outer.server, outer.variables[0]);
            judge.report_closed(&request.server, reason.clone());
            return answer(client, "502 Bad Gateway", &reason);
        }
    };
    // A CONNECT request turns the connection into a tunnel to its server.
    if request.is_tunnel {
        return session.tunnel(request, upstream);
    }
    // With plain HTTP, `pass_requests` checks each further request too. Responses are copied unparsed.
    relay::both_ways(
        client,
        upstream,
        || session.pass_requests(request, upstream),
        || pass_responses(upstream, client, outer),
    )
}

impl Session<'_> {
    /// Reads and judges a request while no response is under way. `None` if the connection is over: the client has
    /// left, or has got our refusal.
    fn next_allowed_request(&mut self) -> io::Result<Option<ProxyRequest>> {
        let client = self.client.socket;
        match self.next_message() {
            Ok(Some(ProxyMessage::Request(request))) if self.judge.admit(&request.server) => return Ok(Some(request)),
            Ok(Some(ProxyMessage::Request(request))) => {
                answer(client, "403 Forbidden", &format!("the rules do not allow {}", request.server))?;
            }
            Ok(_) => {}
            Err(e) if e.kind() == ErrorKind::InvalidData => answer(client, "400 Bad Request", INVALID_REQUEST)?,
            Err(e) => return Err(e),
        }
        Ok(None)
    }

    /// `None` at the end of the stream.
    fn next_message(&mut self) -> io::Result<Option<ProxyMessage>> {
        loop {
            match self.reader.read(self.client.held()) {
                Ok(Some(message)) => return Ok(Some(message)),
                Ok(None) if self.client.fill()? => {}
                Ok(None) => return Ok(None),
                Err(InvalidMessage) => {
                    self.judge.report_closed(&self.outer.server, INVALID_REQUEST.to_owned());
                    return Err(ErrorKind::InvalidData.into());
                }
            }
        }
    }

    fn pass_request(&mut self, request: &ProxyRequest, mut upstream: &TcpStream) -> io::Result<()> {
        upstream.write_all(&request.forwarded)?;
        self.client.discard(request.len);
        self.client.pass(request.body_len, upstream)
    }

    /// Responses are not parsed, so there is no place for one of our own. A later request that cannot pass ends the
    /// connection, and clients repeat it on a new one (RFC 9112 section 9.3.1).
    fn pass_requests(&mut self, first: ProxyRequest, upstream: &TcpStream) -> io::Result<()> {
        self.pass_request(&first, upstream)?;
        while let Some(message) = self.next_message()? {
            match message {
                ProxyMessage::Chunk(len) => self.client.pass(len, upstream)?,
                ProxyMessage::Request(next) if next.is_tunnel || !self.judge.admit(&next.server) => {
                    return Err(ErrorKind::PermissionDenied.into());
                }
                ProxyMessage::Request(next) => self.pass_request(&next, upstream)?,
            }
        }
        Ok(())
    }

    /// Passes CONNECT on, and again with each answer to a 407. Returns the server to which a tunnel is open then.
    fn open_tunnel(&mut self, mut request: ProxyRequest, server: &mut HeldStream) -> io::Result<Option<Authority>> {
        let client = self.client.socket;
        loop {
            self.pass_request(&request, server.socket)?;
            let response = read_response(server)?;
            self.outer.record_response(response.is_challenge);
            if response.is_open {
                self.connection.set_in_handshake(false);
                server.pass(response.len as u64, client)?;
                return Ok(Some(request.server));
            }
            let Some(body_len) = response.body_len.filter(|_| response.is_challenge) else {
                return pass_last_response(server, client).map(|()| None);
            };

            server.pass(response.len as u64 + body_len, client)?;
            if !self.await_client(server)? {
                return Ok(None);
            }
            match self.next_allowed_request()? {
                Some(next) if next.is_tunnel => request = next,
                _ => return Ok(None),
            }
        }
    }

    /// Waits for the client's next bytes. `false` if the outer proxy closes first, or sends what nobody has asked for:
    /// that must not count as its answer to the next CONNECT.
    fn await_client(&self, server: &HeldStream) -> io::Result<bool> {
        let timeout = if self.client.held().is_empty() { PollTimeout::NONE } else { PollTimeout::ZERO };
        let mut ready = [server.socket, self.client.socket].map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN));
        poll(&mut ready, timeout)?;
        Ok(server.held().is_empty() && ready[0].any() == Some(false))
    }

    fn tunnel(&mut self, request: ProxyRequest, upstream: &TcpStream) -> io::Result<()> {
        let client = self.client.socket;
        let mut server = HeldStream::new(upstream);
        let Some(to) = self.open_tunnel(request, &mut server)? else { return Ok(()) };

        // As in the edge: on other ports, the server may speak first.
        let inspector = match to.port {
            443 => Some(NameInspector::tls()),
            80 => Some(NameInspector::http()),
            _ => None,
        };
        match inspector.filter(|_| self.judge.needs_name(&to)) {
            Some(inspector) => self.relay_checked(inspector, &to, server),
            None => relay::both_ways(client, upstream, || self.client.pass_rest(upstream), || server.pass_rest(client)),
        }
    }

    /// Relays an open CONNECT tunnel to `to`, but holds the client's bytes back until the rules have allowed the TLS
    /// server name or HTTP host in them. Otherwise a tunnel to an allowed name could reach another site on the same
    /// server.
    fn relay_checked(
        &mut self,
        mut inspector: NameInspector,
        to: &Authority,
        mut server: HeldStream,
    ) -> io::Result<()> {
        let client = self.client.socket;
        let upstream = server.socket;

        // How many of the client's bytes may pass next. `None` at the end of its stream.
        let mut allowance = self.inspect(&mut inspector, to)?;

        // The server's answer decides whether a second ClientHello or a further request may follow.
        if inspector.awaits_server() {
            self.client.pass(allowance.unwrap_or(0), upstream)?;
            allowance = Some(0);
        }
        while inspector.awaits_server() {
            self.connection.set_in_handshake(self.client.held().is_empty());
            let is_last = !server.fill()?;
            self.connection.set_in_handshake(false);
            inspector.read_server(server.held(), is_last);
        }

        // Alternate between passing and inspecting, until the inspector has no more names to expect.
        let send = || {
            while let Some(len) = allowance {
                self.client.pass(len, upstream)?;
                if inspector.is_done() {
                    return self.client.pass_rest(upstream);
                }
                allowance = self.inspect(&mut inspector, to)?;
            }
            Ok(())
        };
        relay::both_ways(client, upstream, send, || server.pass_rest(client))
    }

    /// Waits until some of the client's bytes may pass, and returns their number. `None` at the end of the stream.
    fn inspect(&mut self, inspector: &mut NameInspector, to: &Authority) -> io::Result<Option<u64>> {
        let mut is_last = false;
        loop {
            match inspector.read_client(self.client.held(), is_last) {
                Inspection::Passes(0) if is_last => return Ok(None),
                Inspection::Passes(0) => is_last = !self.client.fill()?,
                Inspection::Passes(len) => return Ok(Some(len)),
                Inspection::Asks(Some(name)) => {
                    if name != to.host && !self.judge.admit(&Authority { host: name.clone(), port: to.port }) {
                        return Err(ErrorKind::PermissionDenied.into());
                    }
                    inspector.allow(Some(name));
                }
                Inspection::Asks(None) => {
                    let reason = "the tunnel has no TLS server name or HTTP host that can be checked";
                    self.judge.report_closed(to, reason.to_owned());
                    return Err(ErrorKind::PermissionDenied.into());
                }
            }
        }
    }
}

/// Copies the responses to plain requests, and notes whether the first one asks for a password.
fn pass_responses(upstream: &TcpStream, client: &TcpStream, outer: &OuterProxy) -> io::Result<()> {
    let mut server = HeldStream::new(upstream);
    if server.fill()? {
        let status = server.held().split(u8::is_ascii_whitespace).nth(1);
        outer.record_response(matches!(status, Some(b"407")));
    }
    server.pass_rest(client)
}

/// Passes on the response to a CONNECT that has failed, as the connection's last. The outer proxy would take the
/// client's next bytes for a request, with nobody to judge it.
fn pass_last_response(server: &mut HeldStream, mut client: &TcpStream) -> io::Result<()> {
    // Without this field, a client would send its credentials on this connection, and not on a new one.
    let status_line_len = server.held().iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    server.pass(status_line_len as u64, client)?;
    client.write_all(b"Connection: close\r\n")?;

    server.socket.shutdown(Shutdown::Write)?;
    server.pass_rest(client)
}

fn read_response(server: &mut HeldStream) -> io::Result<TunnelResponse> {
    loop {
        match TunnelResponse::read(server.held()) {
            Ok(Some(response)) => return Ok(response),
            Ok(None) if server.fill()? => {}
            Ok(None) | Err(InvalidMessage) => return Err(ErrorKind::InvalidData.into()),
        }
    }
}

/// Sends a response of our own, and ends the connection.
fn answer(mut client: &TcpStream, status: &str, reason: &str) -> io::Result<()> {
    let body = format!("vxmesh run: {reason}\n");
    let fields = format!("Content-Type: text/plain\r\nContent-Length: {}\r\nConnection: close", body.len());
    client.write_all(format!("HTTP/1.1 {status}\r\n{fields}\r\n\r\n{body}").as_bytes())?;
    client.shutdown(Shutdown::Write)?;
    io::copy(&mut client.take(MAX_DISCARDED_LEN), &mut io::sink()).map(drop)
}
