//! A file descriptor store: keeps the TAPs open while the daemon restarts.
//!
//! The kernel takes a second to close and reopen a thousand TAPs, and containers get no traffic meanwhile. An exiting
//! daemon therefore passes its TAPs (SCM_RIGHTS) to a `vxmesh hold` process, which keeps them until the next daemon
//! takes them, or a short timeout expires.
//!
//! Both daemons connect to the same socket in the data directory. Later versions read these messages, so the format is
//! frozen: the endpoints' ids, 32 bytes each, with a descriptor for each id.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::sockopt::{Timeout, set_socket_timeout, socket_peercred};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, accept,
    recvmsg, sendmsg,
};
use rustix::process::getuid;
use socket2::{Domain, SockAddr, Socket, Type};

use super::helper::{self, HelperRequest};
use super::{data_path, socket_file};
use crate::core::tables::Id;

/// The socket in the data directory.
pub(crate) const FD_STORE_SOCKET: &str = "interfaces.sock";
/// How long the holder waits for the next daemon. It is short, because version 0.1 deletes interfaces that are open
/// elsewhere for a second.
const FD_STORE_LINGER: Duration = Duration::from_millis(500);
/// How long each side waits for the other.
const FD_STORE_IO_TIMEOUT: Duration = Duration::from_secs(2);
/// The kernel's limit, SCM_MAX_FD, is 253 (unix(7)).
const MAX_FDS_PER_MESSAGE: usize = 200;
const ENDPOINT_ID_LEN: usize = size_of::<Id>();

/// A connection to the holder process. Its timeout for the next daemon starts when this connection is closed.
#[derive(Debug)]
pub(crate) struct FdStoreClient(Socket);

impl FdStoreClient {
    /// Starts the holder, and connects to it.
    pub(crate) fn start(dir: &Path) -> io::Result<FdStoreClient> {
        let connection = match helper::client() {
            Some(helper) => helper.open(&HelperRequest::StartFdStore)?.into(),
            None => spawn(dir)?.1,
        };
        Ok(FdStoreClient(connection))
    }

    /// Gives interfaces to the process. The caller can close its own descriptors afterwards.
    pub(crate) fn give(&self, interfaces: &[(Id, BorrowedFd<'_>)]) -> io::Result<()> {
        interfaces.chunks(MAX_FDS_PER_MESSAGE).try_for_each(|part| {
            let ids: Vec<u8> = part.iter().flat_map(|(id, _)| id.0).collect();
            let descriptors: Vec<_> = part.iter().map(|(_, descriptor)| *descriptor).collect();
            send(&self.0, &ids, &descriptors)
        })
    }
}

/// Spawns the holder, with the listener as its stdin. Returns it with the first connection.
pub(crate) fn spawn(dir: &Path) -> io::Result<(Child, Socket)> {
    let path = dir.join(FD_STORE_SOCKET);
    // A killed process leaves its socket.
    socket_file::remove(&path);
    let address = SockAddr::unix(&path)?;
    let listener = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    listener.bind(&address)?;
    listener.listen(2)?;

    let connection = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    connection.set_write_timeout(Some(FD_STORE_IO_TIMEOUT))?;
    connection.connect(&address)?;

    let mut command = Command::new("/proc/self/exe");
    command.arg0("vxmesh").arg("hold").stdin(OwnedFd::from(listener));
    let holder = command.stdout(Stdio::null()).process_group(0).spawn()?;
    Ok((holder, connection))
}

/// Takes the TAPs that the previous daemon has left open. The caller must reopen those that are missing.
pub(crate) fn take(dir: &Path) -> Vec<(Id, OwnedFd)> {
    let path = data_path::resolve(dir).join(FD_STORE_SOCKET);
    let mut taken = Vec::new();
    // The holder admits only root.
    let line = match helper::client() {
        Some(helper) => helper.open(&HelperRequest::ConnectFdStore).map(Socket::from),
        None => connect(&path),
    };
    let received = line.and_then(|line| {
        while let Some((ids, descriptors)) = receive(&line)? {
            let ids = ids.as_chunks().0.iter().copied().map(Id);
            taken.extend(ids.zip(descriptors));
        }
        Ok(())
    });
    match received {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => tracing::debug!("cannot take over the previous daemon's TAPs, reopening them: {e}"),
        Ok(()) => tracing::debug!(interfaces = taken.len(), "interfaces have stayed open"),
    }
    socket_file::remove(&path);
    taken
}

/// The holder's main function. `listener` is the socket to which both daemons connect.
pub(crate) fn hold(listener: impl AsFd) -> io::Result<()> {
    let before = accept_own(&listener)?;
    let mut held = Vec::new();
    while let Some(message) = receive(&before)? {
        held.push(message);
    }
    set_socket_timeout(&listener, Timeout::Recv, Some(FD_STORE_LINGER))?;
    let next = match accept_own(&listener) {
        Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(()),
        next => next?,
    };
    set_socket_timeout(&next, Timeout::Send, Some(FD_STORE_IO_TIMEOUT))?;
    held.iter().try_for_each(|(ids, descriptors)| {
        let descriptors: Vec<_> = descriptors.iter().map(AsFd::as_fd).collect();
        send(&next, ids, &descriptors)
    })
}

/// Accepts a connection, and checks by SO_PEERCRED that the peer is root or has our UID.
pub(super) fn accept_own(listener: impl AsFd) -> io::Result<OwnedFd> {
    let daemon = retry_on_intr(|| accept(&listener))?;
    match is_own_or_root(&daemon)? {
        true => Ok(daemon),
        false => Err(io::Error::other("another user wants this host's interfaces")),
    }
}

pub(super) fn is_own_or_root(peer: impl AsFd) -> io::Result<bool> {
    let uid = socket_peercred(peer)?.uid;
    Ok(uid == getuid() || uid.is_root())
}

pub(crate) fn connect(path: &Path) -> io::Result<Socket> {
    let line = Socket::new(Domain::UNIX, Type::SEQPACKET, None)?;
    line.set_read_timeout(Some(FD_STORE_IO_TIMEOUT))?;
    line.connect(&SockAddr::unix(path)?)?;
    Ok(line)
}

pub(super) fn send(line: impl AsFd, ids: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS_PER_MESSAGE))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(descriptors));
    let iov = [IoSlice::new(ids)];
    retry_on_intr(|| sendmsg(&line, &iov, &mut control, SendFlags::NOSIGNAL))?;
    Ok(())
}

/// The next message, or `None` after the last one.
pub(super) fn receive(line: impl AsFd) -> io::Result<Option<(Vec<u8>, Vec<OwnedFd>)>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FDS_PER_MESSAGE))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut ids = vec![0; MAX_FDS_PER_MESSAGE * ENDPOINT_ID_LEN];
    let mut iov = [IoSliceMut::new(&mut ids)];
    let flags = RecvFlags::CMSG_CLOEXEC;
    let length = retry_on_intr(|| recvmsg(&line, &mut iov, &mut control, flags))?.bytes;
    let descriptors = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    let descriptors = descriptors.flatten().collect();
    ids.truncate(length);
    Ok((length > 0).then_some((ids, descriptors)))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::MetadataExt;
    use std::thread;

    use super::*;

    /// As [`FdStoreClient::start`], with a thread for the process.
    fn holder(dir: &Path) -> (FdStoreClient, thread::JoinHandle<io::Result<()>>) {
        let address = SockAddr::unix(dir.join(FD_STORE_SOCKET)).unwrap();
        let listener = Socket::new(Domain::UNIX, Type::SEQPACKET, None).unwrap();
        listener.bind(&address).unwrap();
        listener.listen(2).unwrap();
        let line = Socket::new(Domain::UNIX, Type::SEQPACKET, None).unwrap();
        line.connect(&address).unwrap();
        (FdStoreClient(line), thread::spawn(move || hold(listener)))
    }

    #[test]
    fn the_next_daemon_gets_each_descriptor_with_its_id() {
        let dir = tempfile::tempdir().unwrap();
        let files: Vec<_> =
            (0..2 * MAX_FDS_PER_MESSAGE + 1).map(|_| tempfile::tempfile_in(dir.path()).unwrap()).collect();
        let id = |n: usize| Id([n as u8; ENDPOINT_ID_LEN]);
        let inode = |file: &File| file.metadata().unwrap().ino();
        let inodes: Vec<_> = files.iter().map(inode).collect();
        let (before, process) = holder(dir.path());
        let given: Vec<_> = files.iter().enumerate().map(|(n, f)| (id(n), f.as_fd())).collect();
        before.give(&given).unwrap();
        drop((before, files));
        let taken = take(dir.path());
        process.join().unwrap().unwrap();
        let taken: Vec<_> = taken.into_iter().map(|(id, fd)| (id, inode(&fd.into()))).collect();
        let all: Vec<_> = inodes.into_iter().enumerate().map(|(n, i)| (id(n), i)).collect();
        assert_eq!(taken, all);
        assert!(!dir.path().join(FD_STORE_SOCKET).exists());
    }

    #[test]
    fn interfaces_are_let_go_if_no_daemon_comes() {
        let dir = tempfile::tempdir().unwrap();
        let (before, process) = holder(dir.path());
        drop(before);
        process.join().unwrap().unwrap();
        assert!(take(dir.path()).is_empty());
    }
}
