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

/// Makes the kernel deliver each underlay datagram to the socket of its shard, by a classic BPF program for the
/// SO_REUSEPORT group of `first`. The program returns a socket's index, so the sockets must have been bound in the
/// order of their shards.
pub(super) fn attach(first: &Socket, vtep: IpAddr) -> io::Result<()> {
    let ip_header_len = if vtep.is_ipv4() { 20 } else { 40 };
    let source_port = libc::SKF_NET_OFF + ip_header_len;

    let mut program = [
        // The first byte tells the three kinds of datagrams apart.
        load_byte(0),
        jump(BPF_JMP | BPF_JEQ, sealed::DATA.into(), 5, 0),
        jump(BPF_JMP | BPF_JGT, sealed::PROBE.into(), 1, 0),
        // A handshake or a probe: the common shard.
        statement(BPF_RET, 0),
        // VXLAN: the lowest four bits of the source port.
        load_byte((source_port + 1).cast_unsigned()),
        statement(BPF_ALU | BPF_AND, 0xf),
        statement(BPF_RET | BPF_A, 0),
        // A sealed frame: the high four bits of its lane, XOR the low four of its key index. This must agree with
        // `seal::opener`, which names the shard that can decrypt it.
        load_byte(1),
        statement(BPF_ALU | BPF_RSH, 4),
        statement(BPF_MISC | BPF_TAX, 0),
        load_byte(5),
        statement(BPF_ALU | BPF_XOR | BPF_X, 0),
        statement(BPF_ALU | BPF_AND, 0xf),
        statement(BPF_RET | BPF_A, 0),
    ];

    let program = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    Ok(setsockopt(first, sockopt::AttachReusePortCbpf, &program)?)
}

/// BPF_JUMP: compares with `k`, and skips so many instructions.
fn jump(code: u32, k: u32, skip_if_true: u8, skip_if_false: u8) -> sock_filter {
    sock_filter { code: code as u16, jt: skip_if_true, jf: skip_if_false, k }
}

/// BPF_STMT.
fn statement(code: u32, k: u32) -> sock_filter {
    jump(code, k, 0, 0)
}

/// Offsets count from the UDP payload. A byte beyond its end makes the program's result 0.
fn load_byte(offset: u32) -> sock_filter {
    statement(BPF_LD | BPF_B | BPF_ABS, offset)
}
