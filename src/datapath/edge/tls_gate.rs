//! Holds an egress connection until the daemon has judged its TLS server name.
//!
//! The ClientHello is only peeked at. It stays in its socket, so a held connection takes no memory here, and the next
//! edge process or daemon reads the name anew.

use rustix::io::{Errno, Result, retry_on_intr};
use rustix::net::{RecvFlags, recv};

use super::relay::RelaySocket;
use crate::core::edge::server_name::{MAX_CLIENT_HELLO_STREAM_LEN, ServerName};

/// Whether a connection may relay bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TlsGate {
    /// It may: no rule concerns its name, or the daemon has released it.
    #[default]
    Open,
    /// The hello is not complete yet.
    Reading,
    /// The daemon was told the name.
    Asked,
}

/// What the sockets of a held connection show.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HelloProgress {
    Waiting,
    /// The name, or `None` if the connection will never have one.
    Known(Option<String>),
    /// One side has closed before anything was said, as a test for an open port does.
    Closed,
}

/// Looks at what both sides have sent. An error means that one has been reset.
pub(super) fn peek_hello(inner: &RelaySocket, outer: &RelaySocket) -> Result<HelloProgress> {
    let mut stream = [0; MAX_CLIENT_HELLO_STREAM_LEN];
    let sent = peek(inner, &mut stream)?;
    Ok(match (ServerName::read(&stream[..sent.unwrap_or(0)]), sent) {
        (ServerName::Named(name), _) => HelloProgress::Known(Some(name)),
        (ServerName::Missing, _) => HelloProgress::Known(None),
        (ServerName::Incomplete, Some(0)) => HelloProgress::Closed,
        (ServerName::Incomplete, Some(_)) if inner.finished => HelloProgress::Known(None),
        (ServerName::Incomplete, _) => match peek(outer, &mut [0])? {
            None => HelloProgress::Waiting,
            Some(0) => HelloProgress::Closed,
            // A TLS server never speaks first. Its client may be waiting for this greeting, and would hang.
            Some(_) => HelloProgress::Known(None),
        },
    })
}

/// The number of waiting bytes, and 0 at EOF. `None` if there are none yet.
fn peek(end: &RelaySocket, buffer: &mut [u8]) -> Result<Option<usize>> {
    if !end.readable {
        return Ok(None);
    }
    match retry_on_intr(|| recv(&end.socket, &mut *buffer, RecvFlags::PEEK)) {
        Err(Errno::AGAIN) => Ok(None),
        read => Ok(Some(read?.0)),
    }
}
