//! A connection between the daemon and its root helper: messages, with descriptors (SCM_RIGHTS).

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use vxmesh_datapath::sys::fd_passing;

use super::protocol::{self, HelperError};

/// A namespace and two sockets.
const MAX_FDS_PER_HELPER_MESSAGE: usize = 3;

/// The answer to a request that has succeeded.
#[derive(Debug, Default)]
pub(crate) struct HelperReply {
    pub(crate) value: Value,
    pub(crate) fds: Vec<OwnedFd>,
}

impl HelperReply {
    pub(crate) fn of(value: impl Serialize) -> io::Result<HelperReply> {
        Ok(HelperReply { value: serde_json::to_value(value).map_err(io::Error::other)?, fds: Vec::new() })
    }

    pub(crate) fn of_fd(fd: impl Into<OwnedFd>) -> io::Result<HelperReply> {
        Ok(HelperReply { value: Value::Null, fds: vec![fd.into()] })
    }

    /// The kernel discards descriptors for which the receiver has no room.
    pub(crate) fn into_fds<const N: usize>(self) -> io::Result<[OwnedFd; N]> {
        self.fds.try_into().map_err(|_| io::Error::from_raw_os_error(libc::EMFILE))
    }
}

/// Blocks.
#[derive(Debug)]
pub(crate) struct HelperChannel(pub(crate) UnixStream);

impl HelperChannel {
    pub(crate) fn send(&self, message: &impl Serialize, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.send_bytes(&protocol::encode(message)?, fds)
    }

    fn send_bytes(&self, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        let sent = fd_passing::send(&self.0, bytes, fds)?;
        (&self.0).write_all(&bytes[sent..])
    }

    /// Fails as [`protocol::decode`] does.
    pub(crate) fn receive<T: DeserializeOwned>(&self, max_len: usize) -> io::Result<(T, Vec<OwnedFd>)> {
        // Descriptors come with a message's first byte. read(2) closes any that come later.
        let mut first = [0];
        let (1, fds) = fd_passing::receive(&self.0, &mut first, MAX_FDS_PER_HELPER_MESSAGE)? else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        Ok((protocol::decode(&mut first.chain(&self.0), max_len)?, fds))
    }

    /// The helper's side of [`HelperChannel::call`].
    pub(crate) fn reply(&self, reply: io::Result<HelperReply>) -> io::Result<()> {
        let (message, fds) = match reply {
            Ok(HelperReply { value, fds }) => (Ok(value), fds),
            Err(e) => (Err(HelperError::from(e)), Vec::new()),
        };
        self.send(&message, &fds.iter().map(AsFd::as_fd).collect::<Vec<_>>())
    }

    /// Sends an encoded request, and waits. The outer error is the connection's, and the inner one the request's.
    pub(super) fn call(&self, request: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<io::Result<HelperReply>> {
        self.send_bytes(request, fds)?;
        let (reply, fds): (Result<Value, HelperError>, _) = self.receive(usize::MAX)?;
        Ok(reply.map(|value| HelperReply { value, fds }).map_err(Into::into))
    }
}
