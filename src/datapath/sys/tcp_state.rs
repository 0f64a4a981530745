//! The state and the send queue of a TCP socket.

use std::os::fd::{AsFd, AsRawFd};

// From include/net/tcp_states.h.
pub const TCP_ESTABLISHED: u8 = 1;
const TCP_FIN_WAIT1: u8 = 4;
/// After both FINs, or a reset.
pub const TCP_CLOSE: u8 = 7;
pub const TCP_CLOSE_WAIT: u8 = 8;
pub(crate) const TCP_LAST_ACK: u8 = 9;
pub const TCP_LISTEN: u8 = 10;
const TCP_CLOSING: u8 = 11;

/// TCP_INFO. Fields that the kernel does not have are 0: `tcpi_notsent_bytes` came with Linux 4.6.
pub fn tcp_info(socket: &impl AsFd) -> Option<libc::tcp_info> {
    let socket = socket.as_fd().as_raw_fd();
    // SAFETY: tcp_info is integers, for which 0 is a value.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes to `info`, which is that long.
    let result =
        unsafe { libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &raw mut length) };
    if result == 0 { Some(info) } else { None }
}

/// The bytes that were written to a socket, and that its peer has yet to acknowledge.
pub fn unacknowledged_bytes(socket: &impl AsFd) -> u64 {
    let mut queued: libc::c_int = 0;
    // SAFETY: the kernel writes one integer to `queued`.
    unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut queued) };
    tcp_info(socket).and_then(|info| queued_data(info.tcpi_state, queued.cast_unsigned())).unwrap_or(0)
}

/// The data in a send queue of this length, in which the kernel counts a FIN as one byte. `None` if a socket in this
/// state sends nothing: it is not connected, or its FIN has been acknowledged.
pub fn queued_data(state: u8, queue_len: u32) -> Option<u64> {
    match state {
        TCP_ESTABLISHED | TCP_CLOSE_WAIT => Some(queue_len.into()),
        TCP_FIN_WAIT1 | TCP_LAST_ACK | TCP_CLOSING => Some(queue_len.saturating_sub(1).into()),
        _ => None,
    }
}
