//! Receive steering: SO_ATTACH_REUSEPORT_CBPF makes the kernel deliver each datagram to the socket of its shard.
//!
//! | datagram | shard |
//! | --- | --- |
//! | VXLAN | the lowest four bits of the source port |
//! | a sealed frame | [`opener`](crate::core::seal::opener) |
//! | a handshake or a probe | the common one |
//!
//! The inner MAC would name the right shard more often, but the kernel steers a whole GRO message by its first
//! datagram. If a sender mixed receivers in a message, frames of one flow would take two paths, and be reordered. The
//! source port is the same for a message, and for a flow.
//!
//! The program is classic BPF, which needs no privilege. It never changes: a shard takes its socket to another worker.

use std::io;
use std::net::IpAddr;

use libc::{
    BPF_A, BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_JEQ, BPF_JGT, BPF_JMP, BPF_LD, BPF_MISC, BPF_RET, BPF_RSH, BPF_TAX,
    BPF_X, BPF_XOR, sock_filter,
};
use nix::sys::socket::{setsockopt, sockopt};
use socket2::Socket;

use crate::wire::sealed;

/// Attaches the program to the SO_REUSEPORT sockets that share the port of `first`. The program returns a socket's
/// index, so they must have been bound in the order of their shards.
pub(super) fn attach(first: &Socket, vtep: IpAddr) -> io::Result<()> {
    let jump = |code: u32, k: u32, jt, jf| sock_filter { code: code as u16, jt, jf, k };
    let op = |code, k| jump(code, k, 0, 0);
    // Offsets count from the UDP payload. A byte beyond its end makes the result 0.
    let byte = |at| op(BPF_LD | BPF_B | BPF_ABS, at);
    let source_port = libc::SKF_NET_OFF + if vtep.is_ipv4() { 20 } else { 40 };
    let mut program = [
        byte(0),
        jump(BPF_JMP | BPF_JEQ, sealed::DATA.into(), 5, 0),
        jump(BPF_JMP | BPF_JGT, sealed::PROBE.into(), 1, 0),
        op(BPF_RET, 0),
        // VXLAN
        byte((source_port + 1).cast_unsigned()),
        op(BPF_ALU | BPF_AND, 0xf),
        op(BPF_RET | BPF_A, 0),
        // A sealed frame: the lane, and the last byte of the key index.
        byte(1),
        op(BPF_ALU | BPF_RSH, 4),
        op(BPF_MISC | BPF_TAX, 0),
        byte(5),
        op(BPF_ALU | BPF_XOR | BPF_X, 0),
        op(BPF_ALU | BPF_AND, 0xf),
        op(BPF_RET | BPF_A, 0),
    ];
    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    Ok(setsockopt(first, sockopt::AttachReusePortCbpf, &program)?)
}
