//! Bridges a TAP to a VMM that uses a unix stream socket, as QEMU's `-netdev stream` and libkrun do.
//!
//! To the TAP, this process is the VMM. On the socket, each frame follows its length: four bytes, big endian.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::thread;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::tap::open_as_vmm;
use crate::wire::vnet;

/// The largest frame, with its Ethernet header.
const MAX_VM_FRAME_LEN: usize = 65_535 + 18;
/// Frames to the VM are written together until they have this many bytes.
const VM_WRITE_BATCH_BYTES: usize = 64 << 10;

#[derive(PartialEq, Eq)]
enum VmSocketEvent {
    /// The TAP has frames.
    Frames,
    /// A VMM connects, or has closed its connection.
    Socket,
    /// The TAP was deleted.
    TapGone,
}

/// The VMM's end of a TAP.
#[derive(Debug)]
pub struct VmSocketBridge(File);

impl VmSocketBridge {
    /// Opens an existing TAP.
    pub fn open(name: &str) -> io::Result<VmSocketBridge> {
        Ok(VmSocketBridge(open_as_vmm(name)?))
    }

    /// Serves one VMM after the other, until the TAP is deleted.
    pub fn serve(&self, listener: &UnixListener) -> io::Result<()> {
        let VmSocketBridge(tap) = self;
        let mut unread = vec![0; vnet::LEN + MAX_VM_FRAME_LEN];
        loop {
            match wait(tap, listener.as_fd(), PollFlags::POLLIN)? {
                VmSocketEvent::TapGone => return Ok(()),
                // The VM is off, so its frames are dropped.
                VmSocketEvent::Frames => while (&*tap).read(&mut unread).is_ok() {},
                VmSocketEvent::Socket => connect(tap, &listener.accept()?.0),
            }
        }
    }
}

/// Relays frames until the VMM or the TAP is gone.
fn connect(tap: &File, machine: &UnixStream) {
    thread::scope(|scope| {
        scope.spawn(|| end(machine, from_vm(machine, tap)));
        end(machine, to_vm(tap, machine));
    });
}

/// Closes the connection, which also ends the thread of the other direction.
fn end(machine: &UnixStream, result: io::Result<()>) {
    let _ = machine.shutdown(Shutdown::Both);
    match result {
        Err(e) if !is_over(&e) => tracing::warn!("the virtual machine's connection has closed: {e}"),
        _ => {}
    }
}

/// Whether an error only says that the VMM has closed the connection.
fn is_over(error: &io::Error) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

fn from_vm(machine: &UnixStream, mut tap: &File) -> io::Result<()> {
    let mut stream = BufReader::with_capacity(4 * VM_WRITE_BATCH_BYTES, machine);
    let mut frame = vec![0; MAX_VM_FRAME_LEN];
    loop {
        let mut length = [0; 4];
        stream.read_exact(&mut length)?;
        let length = u32::from_be_bytes(length) as usize;
        let Some(frame) = frame.get_mut(..length) else {
            let what = format!("it announced a frame of {length} bytes");
            return Err(io::Error::other(what));
        };
        stream.read_exact(frame)?;
        // An interface that is down or full loses frames, as every link does.
        let _ = tap.write_vectored(&[IoSlice::new(&[0; vnet::LEN]), IoSlice::new(frame)]);
    }
}

fn to_vm(mut tap: &File, mut machine: &UnixStream) -> io::Result<()> {
    let mut frame = vec![0; vnet::LEN + MAX_VM_FRAME_LEN];
    let mut batch = Vec::with_capacity(VM_WRITE_BATCH_BYTES + MAX_VM_FRAME_LEN);
    // poll(2) reports POLLHUP even if no events are requested.
    while wait(tap, machine.as_fd(), PollFlags::empty())? == VmSocketEvent::Frames {
        batch.clear();
        while batch.len() < VM_WRITE_BATCH_BYTES
            && let Ok(length) = tap.read(&mut frame)
        {
            let frame = &frame[vnet::LEN..length.max(vnet::LEN)];
            batch.extend((frame.len() as u32).to_be_bytes());
            batch.extend(frame);
        }
        machine.write_all(&batch)?;
    }
    Ok(())
}

/// Waits for frames from the TAP, or for `events` at a socket.
fn wait(tap: &File, socket: BorrowedFd<'_>, events: PollFlags) -> io::Result<VmSocketEvent> {
    let mut both = [PollFd::new(tap.as_fd(), PollFlags::POLLIN), PollFd::new(socket, events)];
    while let Err(e) = poll(&mut both, PollTimeout::NONE) {
        if e != nix::Error::EINTR {
            return Err(e.into());
        }
    }
    let [tap, socket] = both.map(|fd| fd.revents().unwrap_or(PollFlags::empty()));
    Ok(if tap.contains(PollFlags::POLLERR) {
        VmSocketEvent::TapGone
    } else if !socket.is_empty() {
        VmSocketEvent::Socket
    } else {
        VmSocketEvent::Frames
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A socket pair in place of a TAP: frames have a header on the one side, and a length on the other.
    #[test]
    fn frames_change_their_headers() {
        let (tap, far) = UnixStream::pair().unwrap();
        let (machine, end) = UnixStream::pair().unwrap();
        let tap = File::from(std::os::fd::OwnedFd::from(tap));
        (&end).write_all(&[0, 0, 0, 3, 7, 8, 9, 0, 2, 0, 0]).unwrap();
        assert_eq!(from_vm(&machine, &tap).unwrap_err().to_string(), "it announced a frame of 131072 bytes");
        let mut frame = [1; vnet::LEN + 3];
        (&far).read_exact(&mut frame).unwrap();
        assert_eq!(frame, [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 7, 8, 9]);
    }
}
