//! The holder process, and the requests that its own daemon sends.
//!
//! | since the daemon's end | the holder has |
//! | --- | --- |
//! | up to 1 s | everything |
//! | up to 10 s | the TAPs and the DNS sockets |

use std::collections::BTreeMap;
use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::poll::PollTimeout;
use socket2::SockRef;

use super::channel::{MAX_FDS_PER_MESSAGE, accept_own, is_readable, receive, send};
use super::key::{FD_KEY_LEN, FdKey};
use crate::host::os::socket_file::SocketFile;

/// The process's name in /proc.
pub(crate) const HOLDER_NAME: &CStr = c"vxmesh-hold";

/// Below the time for which a daemon with another data directory waits for the VXLAN port.
const UNDERLAY_LINGER: Duration = Duration::from_secs(1);
/// glibc gives a query up after two attempts of five seconds. From then on, a refusal serves containers better.
const CONTAINER_LINGER: Duration = Duration::from_secs(10);
/// How often a holder without a daemon looks at the data directory.
const DATA_DIR_POLL_INTERVAL_MS: u16 = 20;

/// Follows the keys of a request to close descriptors, and is the reply.
const RELEASE_MARK: u8 = 0;
/// A liveness probe. It has no reply: if the daemon ended without having read that, the holder would get ECONNRESET in
/// place of the daemon's last messages.
const PROBE_MESSAGE: [u8; 1] = [1];

type HeldDescriptors = BTreeMap<FdKey, OwnedFd>;

/// Sends one message of up to [`MAX_FDS_PER_MESSAGE`] descriptors.
pub(super) fn send_descriptors(peer: impl AsFd, descriptors: &[(FdKey, BorrowedFd<'_>)]) -> io::Result<()> {
    let keys: Vec<u8> = descriptors.iter().flat_map(|(key, _)| key.0).collect();
    let descriptors: Vec<_> = descriptors.iter().map(|(_, descriptor)| *descriptor).collect();
    send(peer, &keys, &descriptors)
}

/// Sends any number of descriptors.
pub(super) fn send_all(peer: impl AsFd, held: &BTreeMap<FdKey, impl AsFd>) -> io::Result<()> {
    let descriptors: Vec<_> = held.iter().map(|(key, descriptor)| (*key, descriptor.as_fd())).collect();
    descriptors.chunks(MAX_FDS_PER_MESSAGE).try_for_each(|part| send_descriptors(&peer, part))
}

/// Returns when the holder has closed the descriptors with these keys.
pub(super) fn request_release(holder: impl AsFd, keys: &[FdKey]) -> io::Result<()> {
    let request: Vec<u8> = keys.iter().flat_map(|key| key.0).chain([RELEASE_MARK]).collect();
    send(&holder, &request, &[])?;
    receive(&holder)?.map(drop).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// Sends a descriptor that the holder closes at once.
pub(super) fn send_probe(holder: impl AsFd, probe: BorrowedFd<'_>) -> io::Result<()> {
    send(holder, &PROBE_MESSAGE, &[probe])
}

/// The holder's main function. `listener` is the socket to which its own daemon connects first, and later the next.
pub(crate) fn hold(listener: BorrowedFd<'_>) -> io::Result<()> {
    let address = SockRef::from(&listener).local_addr()?;
    let path = address.as_pathname().ok_or(io::ErrorKind::InvalidInput)?;
    let file = SocketFile::adopt(path);

    let mut held = serve_daemon(&accept_own(listener)?);
    let Some(next) = await_next_daemon(listener, &file, &mut held) else {
        return Ok(());
    };
    drop(file);

    let sent = send_all(&next, &held);
    // Before the connection ends: the next daemon may then close a socket, and bind its port anew.
    drop(held);
    sent
}

/// Serves a daemon's requests until it ends, and returns what it has left.
fn serve_daemon(daemon: &OwnedFd) -> HeldDescriptors {
    let mut held = HeldDescriptors::new();
    while let Ok(Some((message, descriptors))) = receive(daemon) {
        for key in FdKey::parse(&message) {
            held.remove(&key);
        }

        if message.len().is_multiple_of(FD_KEY_LEN) {
            held.extend(FdKey::parse(&message).zip(descriptors));
        } else if message != PROBE_MESSAGE {
            // If the daemon has ended, the next `receive` says so.
            let _ = send(daemon, &[RELEASE_MARK], &[]);
        }
    }
    held
}

/// Holds the descriptors after a daemon has ended, and returns the connection of the next daemon, or `None` if none
/// comes in time. The VXLAN sockets are held for `UNDERLAY_LINGER`, and all others for `CONTAINER_LINGER`.
fn await_next_daemon(listener: BorrowedFd<'_>, file: &SocketFile, held: &mut HeldDescriptors) -> Option<OwnedFd> {
    let ended = Instant::now();

    // Without the socket's file, as after `rm -r` of the data directory, no daemon can find this process.
    while !held.is_empty() && ended.elapsed() < CONTAINER_LINGER && file.is_in_place() {
        // This blocks for a moment, so the loop does not spin.
        if let Some(next) = accept_live(listener) {
            return Some(next);
        }
        if ended.elapsed() >= UNDERLAY_LINGER {
            held.retain(|key, _| !key.is_underlay());
        }
    }
    None
}

/// Waits a moment for a daemon. One that was refused the data directory has closed its connection by now.
fn accept_live(listener: BorrowedFd<'_>) -> Option<OwnedFd> {
    if !is_readable(listener, DATA_DIR_POLL_INTERVAL_MS.into()) {
        return None;
    }
    // The next daemon sends nothing, so only the end of the connection can be read.
    accept_own(listener).ok().filter(|daemon| !is_readable(daemon, PollTimeout::ZERO))
}
