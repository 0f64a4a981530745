//! The seccomp filter: an allowlist of the system calls that the edge process may make.

use std::env::consts::ARCH;

use seccompiler::{
    BpfProgram, Error, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    apply_filter,
};

use super::relay::SIOCATMARK;

/// System calls that are allowed with any arguments.
const ALLOWED_SYSCALLS: &[libc::c_long] = &[
    // Sockets.
    libc::SYS_accept4,
    libc::SYS_bind,
    libc::SYS_connect,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_recvfrom,
    libc::SYS_recvmmsg,
    libc::SYS_recvmsg,
    libc::SYS_sendmmsg,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
    libc::SYS_shutdown,
    // Descriptors that are open.
    libc::SYS_close,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_fcntl,
    libc::SYS_pipe2,
    libc::SYS_pread64,
    libc::SYS_read,
    libc::SYS_splice,
    libc::SYS_write,
    libc::SYS_writev,
    // Memory, time, and the end.
    libc::SYS_brk,
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getrandom,
    libc::SYS_gettid,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    libc::SYS_restart_syscall,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_yield,
    libc::SYS_sigaltstack,
    // The check that no capability is left.
    libc::SYS_capget,
];

/// Restricts the calling thread to these calls. Others fail with EPERM.
pub(super) fn apply() -> Result<(), Error> {
    apply_filter(&program()?)
}

fn program() -> Result<BpfProgram, Error> {
    let compare = |argument, operator, value: libc::c_int| {
        SeccompCondition::new(argument, SeccompCmpArgLen::Dword, operator, value as u64)
    };
    let family = |family| SeccompRule::new(vec![compare(0, SeccompCmpOp::Eq, family)?]);
    let sockets = vec![family(libc::AF_INET)?, family(libc::AF_INET6)?];
    // With IP_HDRINCL, a raw ICMP socket could send any packet from any source address.
    let headers = [libc::IP_HDRINCL, libc::IPV6_HDRINCL];
    let headers = headers.map(|option| compare(2, SeccompCmpOp::Ne, option));
    let options = SeccompRule::new(headers.into_iter().collect::<Result<_, _>>()?)?;
    let mark = SeccompRule::new(vec![compare(1, SeccompCmpOp::Eq, SIOCATMARK)?])?;
    let calls = ALLOWED_SYSCALLS.iter().map(|call| (*call, Vec::new()));
    let some = [(libc::SYS_socket, sockets), (libc::SYS_setsockopt, vec![options]), (libc::SYS_ioctl, vec![mark])];
    let rules = calls.chain(some).collect();
    let refusal = SeccompAction::Errno(libc::EPERM as u32);
    let filter = SeccompFilter::new(rules, refusal, SeccompAction::Allow, ARCH.try_into()?)?;
    Ok(filter.try_into()?)
}
