//! A minimal eBPF loader on top of bpf(2): programs, maps and links.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr;
use std::sync::Once;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::fallback::is_kernel_before;

/// BPF opcodes, as in the kernel's Documentation/bpf/standardization/instruction-set.rst.
pub mod opcode {
    pub const MOV_REG: u8 = 0xbf;
    pub const MOV_IMM: u8 = 0xb7;
    pub const ADD_IMM: u8 = 0x07;
    pub(crate) const SUB_REG: u8 = 0x1f;
    pub(crate) const LOAD_U64: u8 = 0x79;
    pub const LOAD_U32: u8 = 0x61;
    pub const STORE_U32: u8 = 0x63;
    pub(crate) const ATOMIC_ADD_U64: u8 = 0xdb;
    pub const LOAD_IMM64: u8 = 0x18;
    pub const JUMP_IF_EQ: u8 = 0x15;
    pub const JUMP_IF_NE: u8 = 0x55;
    pub(crate) const JUMP_IF_SIGNED_GT: u8 = 0x65;
    pub const CALL: u8 = 0x85;
    pub const EXIT: u8 = 0x95;
}

/// `struct bpf_insn` of linux/bpf.h.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct BpfInsn {
    code: u8,
    /// `dst_reg` in the low four bits, `src_reg` in the high four.
    registers: u8,
    offset: i16,
    value: i32,
}

pub const fn op(code: u8, to: u8, from: u8, offset: i16, value: i32) -> BpfInsn {
    // These are C bit-fields, whose order is reversed on big-endian CPUs.
    let registers = if cfg!(target_endian = "big") { to << 4 | from } else { from << 4 | to };
    BpfInsn { code, registers, offset, value }
}

/// The part of `union bpf_attr` for BPF_MAP_CREATE.
#[repr(C)]
pub struct BpfMapAttr {
    /// `enum bpf_map_type`.
    pub kind: u32,
    pub key_size: u32,
    pub value_size: u32,
    /// `max_entries`.
    pub entries: u32,
    /// `BPF_F_…`.
    pub flags: u32,
}

pub fn make_map(map: &BpfMapAttr) -> io::Result<OwnedFd> {
    const BPF_MAP_CREATE: libc::c_int = 0;
    new_descriptor(BPF_MAP_CREATE, map)
}

/// Stores a socket's descriptor in a sockmap.
pub fn put_socket(map: &OwnedFd, key: u32, socket: BorrowedFd<'_>) -> io::Result<()> {
    const BPF_MAP_UPDATE_ELEM: libc::c_int = 2;
    #[repr(C)]
    struct BpfMapUpdateAttr {
        map: u32,
        padding: u32,
        key: u64,
        value: u64,
        flags: u64,
    }
    let value = socket.as_raw_fd();
    let key = ptr::from_ref(&key) as u64;
    let value = ptr::from_ref(&value) as u64;
    let map = map.as_raw_fd() as u32;
    call(BPF_MAP_UPDATE_ELEM, &BpfMapUpdateAttr { map, padding: 0, key, value, flags: 0 }).map(drop)
}

/// An `enum bpf_prog_type`, and its `expected_attach_type`.
#[derive(Clone, Copy)]
pub struct BpfProgType(pub u32, pub u32);

/// Loads an eBPF program into the kernel, and returns the descriptor by which the caller attaches it. Fails if the
/// verifier rejects the program, or if the process may not call bpf(2).
///
/// `kind` is the kernel's `prog_type`, and `place` its `expected_attach_type`.
pub fn load(BpfProgType(kind, place): BpfProgType, program: &[BpfInsn]) -> io::Result<OwnedFd> {
    const BPF_PROG_LOAD: libc::c_int = 5;
    /// The part of `union bpf_attr` for BPF_PROG_LOAD.
    #[repr(C)]
    struct BpfProgAttr {
        kind: u32,
        count: u32,
        instructions: u64,
        license: u64,
        /// From `log_level` to `prog_ifindex`.
        unused: [u32; 11],
        place: u32,
    }

    new_descriptor(
        BPF_PROG_LOAD,
        &BpfProgAttr {
            kind,
            count: program.len() as u32,
            instructions: program.as_ptr() as u64,
            license: c"Dual MIT/GPL".as_ptr() as u64,
            unused: [0; 11],
            place,
        },
    )
}

/// Attaches a program to a network namespace with a BPF link. Closing the returned descriptor detaches it.
pub fn attach(BpfProgType(_, place): BpfProgType, program: &OwnedFd, namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    const BPF_LINK_CREATE: libc::c_int = 28;
    new_descriptor(BPF_LINK_CREATE, &[program.as_raw_fd() as u32, namespace.as_raw_fd() as u32, place, 0])
}

/// Calls bpf(2) with a command that returns a descriptor.
fn new_descriptor<T>(command: libc::c_int, attributes: &T) -> io::Result<OwnedFd> {
    static MEMLOCK_RAISED: Once = Once::new();
    MEMLOCK_RAISED.call_once(raise_memlock_limit);
    let fd = call(command, attributes).map_err(explain)?;
    // SAFETY: a new descriptor that nobody else has. The kernel sets close-on-exec.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Before Linux 5.11, maps and programs count against RLIMIT_MEMLOCK, together with those of the user's other
/// processes. The default of 64 KiB is enough for two containers.
fn raise_memlock_limit() {
    // Only a process with CAP_SYS_RESOURCE may go beyond its hard limit.
    if setrlimit(Resource::Memlock, Rlimit { current: None, maximum: None }).is_err() {
        let maximum = getrlimit(Resource::Memlock).maximum;
        // If the limit stays too low, `explain` names it.
        let _ = setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum });
    }
}

/// EPERM is the kernel's answer both to a missing privilege and to an exceeded RLIMIT_MEMLOCK.
fn explain(error: io::Error) -> io::Error {
    /// PROC_USER_INIT_INO of linux/proc_ns.h. bpf(2) honours only the capabilities of this user namespace.
    const INITIAL_USER_NAMESPACE: u64 = 0xEFFF_FFFD;
    let is_nested = rustix::fs::stat("/proc/self/ns/user").is_ok_and(|it| it.st_ino != INITIAL_USER_NAMESPACE);
    let cause = match getrlimit(Resource::Memlock).current {
        _ if error.raw_os_error() != Some(libc::EPERM) => return error,
        _ if is_nested => "a process in a user namespace is not allowed to load BPF programs".to_owned(),
        Some(bytes) if is_kernel_before("5.11") => {
            format!("raise `ulimit -l`, or LimitMEMLOCK in the daemon's systemd unit, above {} KiB", bytes >> 10)
        }
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{error}; {cause}"))
}

fn call<T>(command: libc::c_int, attributes: &T) -> io::Result<RawFd> {
    // SAFETY: the kernel reads the attributes, and what they point to, within the call, and
    // takes what lies beyond their length for zero.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, ptr::from_ref(attributes), size_of::<T>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as RawFd) }
}
