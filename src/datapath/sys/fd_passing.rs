//! Messages with descriptors over unix sockets (SCM_RIGHTS).

use std::fmt::Debug;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;

use nix::sys::socket::{ControlMessageOwned, MsgFlags, UnixCredentials};
use nix::unistd::{Pid, close};
use rustix::io::{Errno, Result, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};

/// A descriptor with several owners, which closes when the last one drops it. Unlike a duplicate, a clone does not
/// count against RLIMIT_NOFILE.
pub type SharedFd = Arc<dyn Descriptor>;

/// A file or a socket of any type.
pub trait Descriptor: AsFd + Debug + Send + Sync {}

impl<T: AsFd + Debug + Send + Sync> Descriptor for T {}

/// Room for the kernel's limit, SCM_MAX_FD (unix(7)).
const ANCILLARY_SPACE: usize = rustix::cmsg_space!(ScmRights(253));

/// Returns how many bytes were sent, which only on a stream may be fewer than all.
pub fn send(socket: impl AsFd, bytes: &[u8], descriptors: &[BorrowedFd<'_>]) -> Result<usize> {
    let mut space = [MaybeUninit::uninit(); ANCILLARY_SPACE];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() && !control.push(SendAncillaryMessage::ScmRights(descriptors)) {
        return Err(Errno::TOOMANYREFS);
    }
    retry_on_intr(|| sendmsg(&socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL))
}

/// Returns the message's length, which is 0 at the peer's end, and its descriptors. The kernel closes those that a peer
/// sends far beyond `max_fds`.
pub fn receive(socket: impl AsFd, buffer: &mut [u8], max_fds: usize) -> Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); ANCILLARY_SPACE];
    let mut control = RecvAncillaryBuffer::new(&mut space[..rustix::cmsg_space!(ScmRights(max_fds))]);
    let mut iov = [IoSliceMut::new(buffer)];
    let length = retry_on_intr(|| recvmsg(&socket, &mut iov, &mut control, RecvFlags::CMSG_CLOEXEC))?.bytes;

    let descriptors = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
        _ => None,
    });
    Ok((length, descriptors.flatten().collect()))
}

/// The sender of a message with one descriptor, which stays unread. The socket needs SO_PASSCRED for this call, and
/// must not have it for [`receive`]. SO_PEERCRED would name who has bound the socket, not who has inherited it.
pub fn sender_of_next_message(socket: &impl AsRawFd) -> io::Result<Option<Pid>> {
    let mut byte = [0];
    let mut iov = [IoSliceMut::new(&mut byte)];
    let mut space = nix::cmsg_space!(UnixCredentials, RawFd);
    let flags = MsgFlags::MSG_PEEK | MsgFlags::MSG_CMSG_CLOEXEC;
    let message = nix::sys::socket::recvmsg::<()>(socket.as_raw_fd(), &mut iov, Some(&mut space), flags)?;

    let mut pid = None;
    for control in message.cmsgs()? {
        match control {
            ControlMessageOwned::ScmCredentials(sender) if sender.pid() > 0 => pid = Some(Pid::from_raw(sender.pid())),
            // MSG_PEEK makes copies of the descriptors.
            ControlMessageOwned::ScmRights(copies) => copies.into_iter().try_for_each(close)?,
            _ => {}
        }
    }
    Ok(pid)
}
