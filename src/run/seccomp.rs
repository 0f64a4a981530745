//! Refuses the system calls that lead out of the command's namespaces.
//!
//! | call | would |
//! | --- | --- |
//! | ioctl(2) with TIOCSTI or TIOCLINUX | type or paste into the terminal, for the user's shell to run |
//! | socket(2) with AF_VSOCK | reach the hypervisor, from any network namespace |
//! | socketcall(2) with SYS_SOCKET, on i386 | do the same, if vsock may exist; no filter sees its arguments |
//! | io_uring_setup(2) | do the same, by IORING_OP_SOCKET |
//!
//! seccompiler is of no use here. Its filters kill 32-bit programs, and it sets no_new_privs, which would break su(1)
//! and the like for root's command.

use std::env::consts::ARCH;
use std::io;
use std::mem::offset_of;
use std::path::Path;

use libc::{ENOSYS, EPERM, c_int, c_ulong, seccomp_data, sock_filter, sock_fprog};
use socket2::{Domain, Socket, Type};

/// The numbers of the calls in one system call ABI. Any program can use all ABIs of its kernel.
struct Abi {
    /// As in `std::env::consts::ARCH`.
    name: &'static str,
    /// AUDIT_ARCH_… of linux/audit.h.
    audit_arch: u32,
    ioctl: &'static [u32],
    socket: u32,
    socketcall: Option<u32>,
}

const ABIS: [Abi; 6] = [
    // 514 is the ioctl(2) of x32.
    Abi { name: "x86_64", audit_arch: 0xc000_003e, ioctl: &[16, 514], socket: 41, socketcall: None },
    Abi { name: "x86", audit_arch: 0x4000_0003, ioctl: &[54], socket: 359, socketcall: Some(102) },
    Abi { name: "aarch64", audit_arch: 0xc000_00b7, ioctl: &[29], socket: 198, socketcall: None },
    Abi { name: "arm", audit_arch: 0x4000_0028, ioctl: &[54], socket: 281, socketcall: None },
    Abi { name: "riscv64", audit_arch: 0xc000_00f3, ioctl: &[29], socket: 198, socketcall: None },
    Abi { name: "riscv32", audit_arch: 0x4000_00f3, ioctl: &[29], socket: 198, socketcall: None },
];
/// io_uring_setup(2) has this number in all of [`ABIS`].
const IO_URING_SETUP: u32 = 425;
/// x32 has the `audit_arch` of x86_64, and this bit in the call's number.
const X32_SYSCALL_BIT: u32 = 0x4000_0000;
/// linux/net.h.
const SYS_SOCKET: u32 = 1;

/// Holds if a word of `seccomp_data`, masked, has this value.
#[derive(Clone, Copy)]
struct Condition {
    offset: usize,
    mask: u32,
    value: u32,
}

impl Condition {
    fn arch(value: u32) -> Condition {
        Condition { offset: offset_of!(seccomp_data, arch), mask: u32::MAX, value }
    }

    fn call(value: u32) -> Condition {
        Condition { offset: offset_of!(seccomp_data, nr), mask: !X32_SYSCALL_BIT, value }
    }

    /// Compares the lower half, which comes first in all these ABIs. The kernel ignores the other.
    fn argument(index: usize, value: u32) -> Condition {
        Condition { offset: offset_of!(seccomp_data, args) + index * size_of::<u64>(), mask: u32::MAX, value }
    }
}

/// Restricts the calling thread, which needs CAP_SYS_ADMIN, and the programs that it starts.
pub(super) fn apply() -> io::Result<()> {
    if !ABIS.iter().any(|abi| abi.name == ARCH) {
        return Err(io::Error::other(format!("system call filtering is not supported on {ARCH}")));
    }

    let program = program();
    // Before Linux 5.16, a filter without this flag turns on mitigations of Spectre that slow the command down.
    match install(&program, libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW) {
        // The flag came with Linux 4.17.
        Err(e) if e.kind() == io::ErrorKind::InvalidInput => install(&program, 0),
        result => result,
    }
}

/// Compiles the command's seccomp filter. It refuses the system calls that lead out of the sandbox, in each ABI, and
/// allows all others.
fn program() -> Vec<sock_filter> {
    let mut program = Vec::new();
    for abi in &ABIS {
        let arch = Condition::arch(abi.audit_arch);

        // These would type or paste into the terminal, for the user's shell to run.
        for ioctl in abi.ioctl {
            for request in [libc::TIOCSTI, libc::TIOCLINUX] {
                refuse(&mut program, &[arch, Condition::call(*ioctl), Condition::argument(1, request as u32)], EPERM);
            }
        }

        // A vsock reaches the hypervisor from any network namespace.
        let vsock = Condition::argument(0, libc::AF_VSOCK as u32);
        refuse(&mut program, &[arch, Condition::call(abi.socket), vsock], EPERM);

        // A filter cannot see the address family in i386's socketcall(2), so that may create no socket at all if the
        // kernel has vsock, or could load it.
        if let Some(socketcall) = abi.socketcall
            && ARCH.starts_with(abi.name)
            && !lacks_vsock(Path::new("/"), is_vsock_unsupported)
        {
            refuse(&mut program, &[arch, Condition::call(socketcall), Condition::argument(0, SYS_SOCKET)], ENOSYS);
        }
    }

    // io_uring could open a vsock too. At ENOSYS, programs fall back to epoll.
    refuse(&mut program, &[Condition::call(IO_URING_SETUP)], ENOSYS);
    program.push(statement(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ALLOW));
    program
}

/// Whether the kernel has neither vsock nor module support, by the /proc and /sys below `root`. In doubt it has them.
fn lacks_vsock(root: &Path, probe: fn() -> bool) -> bool {
    let lacks = |directory: &str, name: &str| {
        let directory = root.join(directory);
        directory.is_dir() && directory.join(name).try_exists().is_ok_and(|exists| !exists)
    };
    // The probe comes last, since it would make a kernel with modules load vsock. A filter around vxmesh can fake its
    // result and leave socketcall open, as systemd's RestrictAddressFamilies does, so sysfs must agree.
    lacks("proc", "modules") && lacks("sys/class/misc", "vsock") && probe()
}

fn is_vsock_unsupported() -> bool {
    Socket::new(Domain::VSOCK, Type::STREAM, None).is_err_and(|e| e.raw_os_error() == Some(libc::EAFNOSUPPORT))
}

/// Appends instructions that fail the call if all conditions hold, and otherwise go on behind themselves.
fn refuse(program: &mut Vec<sock_filter>, conditions: &[Condition], errno: c_int) {
    const INSTRUCTIONS_PER_CONDITION: usize = 3;

    for (index, condition) in conditions.iter().enumerate() {
        let instructions_left = (conditions.len() - index - 1) * INSTRUCTIONS_PER_CONDITION + 1;
        let compare = statement(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, condition.value);
        program.push(statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, condition.offset as u32));
        program.push(statement(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, condition.mask));
        program.push(sock_filter { jf: instructions_left as u8, ..compare });
    }
    program.push(statement(libc::BPF_RET | libc::BPF_K, libc::SECCOMP_RET_ERRNO | errno.cast_unsigned()));
}

fn statement(code: u32, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

fn install(program: &[sock_filter], flags: c_ulong) -> io::Result<()> {
    let header = sock_fprog { len: program.len() as u16, filter: program.as_ptr().cast_mut() };
    // SAFETY: the kernel copies the header and its `len` instructions within the call, and writes to neither.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const header) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lacks_vsock_with(paths: &[&str], probe: fn() -> bool) -> bool {
        let root = tempfile::tempdir().unwrap();
        for path in paths {
            std::fs::create_dir_all(root.path().join(path)).unwrap();
        }
        lacks_vsock(root.path(), probe)
    }

    #[test]
    fn only_a_kernel_without_modules_is_probed_for_vsock() {
        assert!(lacks_vsock_with(&["proc", "sys/class/misc"], || true));
        assert!(!lacks_vsock_with(&["proc", "sys/class/misc"], || false));

        for paths in [["proc/modules", "sys/class/misc"], ["proc", "sys/class/misc/vsock"], ["proc", "sys"]] {
            assert!(!lacks_vsock_with(&paths, || panic!("the probe could load a module")), "{paths:?}");
        }
    }
}
