//! The seccomp filter: an allowlist of the system calls that the edge process may make.

use std::collections::BTreeMap;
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

/// Compiles the allowlist. A call passes if it has no rules, or if all conditions of one of its rules hold.
fn program() -> Result<BpfProgram, Error> {
    use SeccompCmpOp::{Eq, Ne};
    let mut rules: BTreeMap<_, _> = ALLOWED_SYSCALLS.iter().map(|call| (*call, Vec::new())).collect();

    // socket(2) for IPv4 and IPv6 only.
    let ipv4 = SeccompRule::new(vec![argument(0, Eq, libc::AF_INET)?])?;
    let ipv6 = SeccompRule::new(vec![argument(0, Eq, libc::AF_INET6)?])?;
    rules.insert(libc::SYS_socket, vec![ipv4, ipv6]);

    // With IP_HDRINCL, a raw ICMP socket could send any packet from any source address.
    let other_options = vec![argument(2, Ne, libc::IP_HDRINCL)?, argument(2, Ne, libc::IPV6_HDRINCL)?];
    rules.insert(libc::SYS_setsockopt, vec![SeccompRule::new(other_options)?]);

    // These ioctls find the mark of TCP urgent data, and read the lengths of a socket's queues.
    let mut ioctls = Vec::new();
    for request in [SIOCATMARK, libc::FIONREAD as _, libc::TIOCOUTQ as _] {
        ioctls.push(SeccompRule::new(vec![argument(1, Eq, request)?])?);
    }
    rules.insert(libc::SYS_ioctl, ioctls);

    // A thread may change only its own scheduling policy.
    for call in [libc::SYS_sched_getattr, libc::SYS_sched_setattr] {
        rules.insert(call, vec![SeccompRule::new(vec![argument(0, Eq, 0)?])?]);
    }

    let refusal = SeccompAction::Errno(libc::EPERM as u32);
    let filter = SeccompFilter::new(rules, refusal, SeccompAction::Allow, ARCH.try_into()?)?;
    Ok(filter.try_into()?)
}

/// A condition on a system call's argument of 32 bits, counted from 0.
fn argument(index: u8, operator: SeccompCmpOp, value: libc::c_int) -> Result<SeccompCondition, Error> {
    Ok(SeccompCondition::new(index, SeccompCmpArgLen::Dword, operator, value as u64)?)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use crate::sys::priority::ForwardingPolicy::{Batching, Preempting};
    use crate::sys::priority::{change_policy, raise_for_forwarding};

    #[test]
    fn a_thread_can_batch_under_the_filter() {
        let thread = thread::spawn(|| {
            raise_for_forwarding();
            super::apply().unwrap();
            change_policy(Preempting, Batching)
        });
        assert_eq!(thread.join().unwrap().unwrap(), Batching);
    }
}
