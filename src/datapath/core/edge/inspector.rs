//! Follows what a container sends to a server, and finds each name by which it calls that server: in the ClientHellos
//! of TLS, and in each request of plain HTTP. No byte passes that belongs to a name which has not been allowed.

use serde::{Deserialize, Serialize};

use crate::wire::host_name::Unparsed;
use crate::wire::http::{self, RequestHead};
use crate::wire::tls;

/// So many bytes always decide. It is the longest head of a request, and fits into a socket's first receive window.
pub(crate) const MAX_INSPECTED_LEN: usize = 32 << 10;

const _: () = assert!(MAX_INSPECTED_LEN >= tls::MAX_CLIENT_HELLO_STREAM_LEN);

/// The state of one connection. It is part of the handover, so variants of `Expected` are only appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameInspector {
    expected: Expected,
    /// The name that was allowed last.
    allowed: Option<String>,
}

/// What comes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Expected {
    Anything,
    ClientHello,
    ServerHello,
    /// After a HelloRetryRequest. OpenSSL goes by this hello's name.
    SecondHello,
    FirstRequest,
    /// Only the answer to the first request can be found without parsing responses, so no later request can upgrade.
    UpgradeResponse,
    Request,
    ChunkSize,
    ChunkEnd,
    Trailers,
}

/// One unit of a client's stream: a TLS record or hello, an HTTP request, a chunk, or trailers.
struct ClientMessage {
    /// With a body that may not have arrived yet.
    len: u64,
    /// The name by which it calls the server, if it has one.
    name: Option<String>,
    next: Expected,
}

impl ClientMessage {
    fn unnamed(len: usize, next: Expected) -> ClientMessage {
        ClientMessage { len: len as u64, name: None, next }
    }
}

/// What becomes of a client's next bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Inspection {
    /// So many pass, also if they have not all arrived. With none, more bytes must come first.
    Passes(u64),
    /// They wait for [`NameInspector::allow`]. `None` if they have no name that can be trusted.
    Asks(Option<String>),
}

impl NameInspector {
    pub fn tls() -> NameInspector {
        NameInspector { expected: Expected::ClientHello, allowed: None }
    }

    pub fn http() -> NameInspector {
        NameInspector { expected: Expected::FirstRequest, allowed: None }
    }

    /// Whether the client has yet to say anything that passes.
    pub(crate) fn awaits_client(&self) -> bool {
        matches!(self.expected, Expected::ClientHello | Expected::FirstRequest)
    }

    /// Whether the server's first bytes must go to [`NameInspector::read_server`] before they are relayed.
    pub fn awaits_server(&self) -> bool {
        matches!(self.expected, Expected::ServerHello | Expected::UpgradeResponse)
    }

    /// Whether all further bytes pass.
    pub fn is_done(&self) -> bool {
        self.expected == Expected::Anything
    }

    /// Answers [`Inspection::Asks`]. A connection that may go on without a name is not read any further.
    pub fn allow(&mut self, name: Option<String>) {
        self.expected = if name.is_some() { self.expected } else { Expected::Anything };
        self.allowed = name;
    }

    /// Reads the client's bytes behind those that have passed. `is_last` says that no more will come.
    pub fn read_client(&mut self, stream: &[u8], is_last: bool) -> Inspection {
        let stream = &stream[..stream.len().min(MAX_INSPECTED_LEN)];
        let is_stuck = is_last || stream.len() == MAX_INSPECTED_LEN;

        let mut passed = 0;
        while let Some(rest) = usize::try_from(passed).ok().and_then(|at| stream.get(at..))
            && !rest.is_empty()
        {
            match self.next_message(rest) {
                Ok(message) if message.name.is_none() || message.name == self.allowed => {
                    passed += message.len;
                    self.expected = message.next;
                }
                // What has passed goes on first. The next call begins with this message.
                _ if passed > 0 => break,
                Ok(message) => return Inspection::Asks(message.name),
                Err(Unparsed::Incomplete) if !is_stuck || self.awaits_server() => break,
                Err(_) => return Inspection::Asks(None),
            }
        }
        Inspection::Passes(passed)
    }

    /// Reads the message that begins a stream, as what is expected now.
    fn next_message(&self, stream: &[u8]) -> Result<ClientMessage, Unparsed> {
        match self.expected {
            Expected::Anything => Ok(ClientMessage::unnamed(stream.len(), Expected::Anything)),

            // TLS.
            Expected::ClientHello => {
                let (name, len) = tls::read_hello(stream)?;
                Ok(ClientMessage { len: len as u64, name: Some(name), next: Expected::ServerHello })
            }
            Expected::ServerHello | Expected::SecondHello => self.record_after_hello(stream),

            // HTTP. After a request to upgrade, the client's bytes wait for the server's answer.
            Expected::FirstRequest | Expected::Request => self.request(stream),
            Expected::UpgradeResponse => Err(Unparsed::Incomplete),
            Expected::ChunkSize => match http::read_chunk_size(stream)? {
                (len, 0) => Ok(ClientMessage::unnamed(len, Expected::Trailers)),
                (len, size) => Ok(ClientMessage { len: len as u64 + size, name: None, next: Expected::ChunkEnd }),
            },
            Expected::ChunkEnd => Ok(ClientMessage::unnamed(http::read_chunk_end(stream)?, Expected::ChunkSize)),
            Expected::Trailers => Ok(ClientMessage::unnamed(http::read_trailers(stream)?, Expected::Request)),
        }
    }

    /// Reads a TLS record behind the first ClientHello. Another hello passes only if the server has asked for it.
    fn record_after_hello(&self, stream: &[u8]) -> Result<ClientMessage, Unparsed> {
        if let Some(len) = tls::other_record_len(stream) {
            return Ok(ClientMessage::unnamed(len, self.expected));
        }
        if self.expected == Expected::ServerHello || stream.len() < tls::TLS_RECORD_HEADER_LEN {
            return Err(Unparsed::Incomplete);
        }

        // The name must not change (RFC 8446 section 4.1.2), and there is no third hello.
        let (name, len) = tls::read_hello(stream)?;
        if Some(&name) != self.allowed.as_ref() {
            return Err(Unparsed::Invalid);
        }
        Ok(ClientMessage::unnamed(len, Expected::Anything))
    }

    /// Reads the head of an HTTP request. A body of known length counts as a part of it.
    fn request(&self, stream: &[u8]) -> Result<ClientMessage, Unparsed> {
        let RequestHead { len, host, body_len, is_websocket } = RequestHead::read(stream)?;
        let next = match body_len {
            None => Expected::ChunkSize,
            // After an upgrade to h2c, each stream could name a host of its own.
            Some(_) if is_websocket && self.expected == Expected::FirstRequest => Expected::UpgradeResponse,
            Some(_) => Expected::Request,
        };
        Ok(ClientMessage { len: len as u64 + body_len.unwrap_or(0), name: Some(host), next })
    }

    /// Reads the server's first bytes. `is_last` says that no more will come.
    pub fn read_server(&mut self, stream: &[u8], is_last: bool) {
        let (is_done, otherwise) = match self.expected {
            Expected::ServerHello => (tls::is_hello_retry(stream).map(|is_retry| !is_retry), Expected::SecondHello),
            Expected::UpgradeResponse => (http::is_switching_protocols(stream), Expected::Request),
            _ => return,
        };

        match is_done {
            Some(true) => self.expected = Expected::Anything,
            Some(false) => self.expected = otherwise,
            None if is_last => self.expected = otherwise,
            None => {}
        }
    }
}

#[cfg(test)]
mod tests;
