//! The system calls of a confined daemon. It has no execve(2): the root helper starts all programs.
//!
//! This list is what tames CAP_SYS_ADMIN. It has no bpf(2), mount(2), ptrace(2) or keyctl(2), and no namespace but the
//! network's. Without io_uring_setup(2), there are only the rings that were restricted before. Without symlink(2) and
//! link(2), the daemon cannot mislead root in the data directory.
//!
//! The process behind Docker's context has a much shorter list.

use std::collections::BTreeMap;
use std::env::consts::ARCH;

use libc::*;
use seccompiler::SeccompCmpOp::{Eq, MaskedEq, Ne};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// Allowed with any arguments.
#[rustfmt::skip]
const ALLOWED_SYSCALLS: &[c_long] = &[
    // Sockets.
    SYS_accept, SYS_accept4, SYS_bind, SYS_connect, SYS_getpeername, SYS_getsockname, SYS_getsockopt, SYS_listen,
    SYS_recvfrom, SYS_recvmmsg, SYS_recvmsg, SYS_sendmmsg, SYS_sendmsg, SYS_sendto, SYS_setsockopt, SYS_shutdown,
    SYS_socketpair,
    // Descriptors that are open.
    SYS_close, SYS_dup, SYS_dup3, SYS_epoll_create1, SYS_epoll_ctl, SYS_epoll_pwait, SYS_eventfd2, SYS_fchmod,
    SYS_fcntl, SYS_fdatasync, SYS_flock, SYS_fstat, SYS_fstatfs, SYS_fsync, SYS_ftruncate, SYS_getdents64,
    SYS_io_uring_enter, SYS_lseek, SYS_pipe2, SYS_ppoll, SYS_pread64, SYS_pselect6, SYS_pwrite64, SYS_read, SYS_readv,
    SYS_timerfd_create, SYS_timerfd_settime, SYS_write, SYS_writev,
    // Paths.
    SYS_faccessat, SYS_faccessat2, SYS_fchmodat, SYS_getcwd, SYS_mkdirat, SYS_newfstatat, SYS_openat, SYS_readlinkat,
    SYS_renameat2, SYS_statfs, SYS_statx, SYS_unlinkat,
    // Memory and time.
    SYS_brk, SYS_clock_getres, SYS_clock_gettime, SYS_clock_nanosleep, SYS_getrandom, SYS_gettimeofday, SYS_mmap,
    SYS_mprotect, SYS_mremap, SYS_munmap, SYS_nanosleep,
    // Threads, processes and signals.
    SYS_capget, SYS_exit, SYS_exit_group, SYS_futex, SYS_getegid, SYS_geteuid, SYS_getgid, SYS_getpid,
    SYS_getrusage, SYS_gettid, SYS_getuid, SYS_kill, SYS_prlimit64, SYS_restart_syscall, SYS_rseq, SYS_rt_sigaction,
    SYS_rt_sigprocmask, SYS_rt_sigreturn, SYS_sched_getaffinity, SYS_sched_yield, SYS_set_robust_list,
    SYS_set_tid_address, SYS_setpgid, SYS_sigaltstack, SYS_sysinfo, SYS_tgkill, SYS_tkill, SYS_uname, SYS_wait4,
    SYS_waitid,
];

/// The older forms of these calls, which C libraries prefer where the architecture has them.
#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
const LEGACY_SYSCALLS: &[c_long] = &[
    SYS_access, SYS_arch_prctl, SYS_chmod, SYS_dup2, SYS_epoll_wait, SYS_lstat, SYS_mkdir, SYS_open, SYS_pipe, SYS_poll,
    SYS_readlink, SYS_rename, SYS_renameat, SYS_select, SYS_stat, SYS_time, SYS_unlink, SYS_vfork,
];
/// renameat(2), whose number the libc crate lacks here.
#[cfg(not(target_arch = "x86_64"))]
const LEGACY_SYSCALLS: &[c_long] = &[38];

/// Allowed to the context process with any arguments.
#[rustfmt::skip]
const CONTEXT_SYSCALLS: &[c_long] = &[
    // Sockets, and whether their files are there.
    SYS_accept, SYS_accept4, SYS_connect, SYS_getsockname, SYS_getsockopt, SYS_recvfrom, SYS_recvmsg, SYS_sendmsg,
    SYS_sendto, SYS_shutdown, SYS_newfstatat, SYS_statx,
    // Descriptors that are open.
    SYS_close, SYS_epoll_ctl, SYS_epoll_pwait, SYS_fcntl, SYS_ppoll, SYS_read, SYS_write, SYS_writev,
    // Memory, time, and the end.
    SYS_brk, SYS_clock_gettime, SYS_exit, SYS_exit_group, SYS_futex, SYS_getrandom, SYS_gettid, SYS_getuid, SYS_madvise,
    SYS_mmap, SYS_mprotect, SYS_mremap, SYS_munmap, SYS_restart_syscall, SYS_rt_sigaction, SYS_rt_sigprocmask,
    SYS_rt_sigreturn, SYS_sigaltstack,
];
#[cfg(target_arch = "x86_64")]
const LEGACY_CONTEXT_SYSCALLS: &[c_long] = &[SYS_epoll_wait, SYS_lstat, SYS_poll];
#[cfg(not(target_arch = "x86_64"))]
const LEGACY_CONTEXT_SYSCALLS: &[c_long] = &[];

/// SIOCGSTAMPNS is 0x8907.
#[rustfmt::skip]
const ALLOWED_IOCTLS: &[Ioctl] = &[
    FIOCLEX, FIONBIO, FIONREAD, TCGETS, TIOCOUTQ, NS_GET_NSTYPE, NS_GET_USERNS,
    SIOCGIFINDEX as Ioctl, SIOCGIFNAME as Ioctl, 0x8907,
    TUNGETIFF, TUNSETFILTEREBPF, TUNSETIFF, TUNSETOFFLOAD, TUNSETOWNER, TUNSETPERSIST, TUNSETSNDBUF, TUNSETVNETHDRSZ,
];

const NEW_NAMESPACE_FLAGS: c_int =
    CLONE_NEWCGROUP | CLONE_NEWIPC | CLONE_NEWNET | CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWUSER | CLONE_NEWUTS;

/// Restricts the calling thread. Other calls fail with ENOSYS, at which C libraries try an older one: the filter cannot
/// read the flags of clone3(2), but those of clone(2).
pub(super) fn apply() -> Result<(), seccompiler::Error> {
    seccompiler::apply_filter(&program()?)
}

/// Compiles the seccomp filter of the confined daemon: an allowlist of system calls, some only with certain arguments.
/// All other calls fail with ENOSYS.
///
/// Each `allow` adds an alternative whose conditions must all hold. A condition is an argument's index, a comparison,
/// and the value to compare with.
fn program() -> Result<BpfProgram, BackendError> {
    let mut rules = SyscallRules::unrestricted(&[ALLOWED_SYSCALLS, LEGACY_SYSCALLS]);

    // Only network namespaces may be entered or unshared, and clone(2) may create no namespace.
    rules.allow(SYS_setns, &[(1, Eq, CLONE_NEWNET)])?;
    rules.allow(SYS_unshare, &[(0, Eq, CLONE_NEWNET)])?;
    rules.allow(SYS_clone, &[(0, MaskedEq(NEW_NAMESPACE_FLAGS as u64), 0)])?;

    // Any advice but these two, which with CAP_SYS_ADMIN take pages of memory out of service.
    rules.allow(SYS_madvise, &[(2, Ne, MADV_HWPOISON), (2, Ne, MADV_SOFT_OFFLINE)])?;

    // The workers start under this filter, and each asks for its own priority. Without CAP_SYS_NICE, the kernel grants
    // no more than the unit's limits.
    for call in [SYS_sched_getattr, SYS_sched_setattr] {
        rules.allow(call, &[(0, Eq, 0)])?;
    }

    for option in [PR_GET_NAME, PR_SET_DUMPABLE, PR_SET_NAME, PR_SET_TIMERSLACK] {
        rules.allow(SYS_prctl, &[(0, Eq, option)])?;
    }
    for request in ALLOWED_IOCTLS {
        rules.allow(SYS_ioctl, &[(1, Eq, *request as c_int)])?;
    }

    for family in [AF_INET, AF_INET6, AF_PACKET, AF_UNIX] {
        rules.allow(SYS_socket, &[(0, Eq, family)])?;
    }
    for protocol in [NETLINK_NETFILTER, NETLINK_ROUTE, NETLINK_SOCK_DIAG] {
        rules.allow(SYS_socket, &[(0, Eq, AF_NETLINK), (2, Eq, protocol)])?;
    }

    rules.compile()
}

/// Restricts the calling thread to what the context process needs. It can open no file, and start no program.
pub(super) fn apply_for_context_process() -> Result<(), seccompiler::Error> {
    let mut rules = SyscallRules::unrestricted(&[CONTEXT_SYSCALLS, LEGACY_CONTEXT_SYSCALLS]);
    rules.allow(SYS_socket, &[(0, Eq, AF_UNIX)])?;
    rules.allow(SYS_socketpair, &[(0, Eq, AF_UNIX)])?;
    rules.allow(SYS_ioctl, &[(1, Eq, FIONBIO as c_int)])?;
    seccompiler::apply_filter(&rules.compile()?)
}

/// The rules by system call. A call is allowed if all conditions of one of its rules hold.
struct SyscallRules(BTreeMap<c_long, Vec<SeccompRule>>);

impl SyscallRules {
    /// Allows the calls of these lists with any arguments.
    fn unrestricted(lists: &[&[c_long]]) -> SyscallRules {
        SyscallRules(lists.concat().into_iter().map(|call| (call, vec![])).collect())
    }

    fn compile(self) -> Result<BpfProgram, BackendError> {
        let on_mismatch = SeccompAction::Errno(ENOSYS as u32);
        SeccompFilter::new(self.0, on_mismatch, SeccompAction::Allow, ARCH.try_into()?)?.try_into()
    }

    /// Adds a rule. Each condition is an argument's index, a comparison, and the value to compare with.
    fn allow(&mut self, call: c_long, conditions: &[(u8, SeccompCmpOp, c_int)]) -> Result<(), BackendError> {
        let mut compiled = Vec::new();
        for (argument, operator, value) in conditions {
            let value = value.cast_unsigned().into();
            compiled.push(SeccompCondition::new(*argument, SeccompCmpArgLen::Dword, operator.clone(), value)?);
        }

        self.0.entry(call).or_default().push(SeccompRule::new(compiled)?);
        Ok(())
    }
}
