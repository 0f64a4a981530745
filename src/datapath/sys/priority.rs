//! Asks the scheduler to run a thread that carries frames soon after it wakes (sched_setattr(2)).
//!
//! The kernel's own overlay forwards at once, while these threads wait for a core among the containers that they serve.
//! Two things shorten the wait, and neither is enough alone. A short slice gives a woken thread the earliest deadline.
//! A high weight keeps it from using up its share: the unit's `CPUWeight`, or without cgroups the nice value.

use std::io;
use std::time::Duration;

/// The shortest that the kernel grants. It needs no privilege, and kernels before 6.12 ignore it.
const FORWARDING_SLICE: Duration = Duration::from_micros(100);
/// Three times the default weight. With much more, a flood would starve gossip and DNS on a host with one core.
const FORWARDING_NICE: i32 = -5;

/// Gives the calling thread a short slice, and a lower nice value if CAP_SYS_NICE or RLIMIT_NICE allows that. Threads
/// and processes that it starts inherit neither. A refusal only costs latency on a busy host, which `status` notes.
pub(crate) fn raise_for_forwarding() {
    if let Err(e) = try_raise() {
        tracing::debug!("cannot request a short time slice from the scheduler: {e}");
    }
}

fn try_raise() -> io::Result<()> {
    let mut attributes = own_attributes()?;
    // A policy or a nice value that the operator has chosen stays.
    if attributes.sched_policy != libc::SCHED_OTHER as u32 {
        return Ok(());
    }
    let nice = if attributes.sched_nice == 0 { FORWARDING_NICE } else { attributes.sched_nice };

    attributes.sched_flags = libc::SCHED_FLAG_RESET_ON_FORK as u64;
    attributes.sched_runtime = FORWARDING_SLICE.as_nanos() as u64;
    set_own_attributes(libc::sched_attr { sched_nice: nice, ..attributes }).or_else(|_| set_own_attributes(attributes))
}

/// The two policies between which a thread that carries frames switches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ForwardingPolicy {
    Preempting = libc::SCHED_OTHER as isize,
    /// A woken thread waits until the running one sleeps, or has used its slice.
    Batching = libc::SCHED_BATCH as isize,
}

/// Changes the calling thread's policy, and keeps its slice and nice value. Returns what to pass as `current` next
/// time. A policy that the operator has set since [`raise_for_forwarding`] stays.
pub(crate) fn change_policy(current: ForwardingPolicy, wanted: ForwardingPolicy) -> io::Result<ForwardingPolicy> {
    let attributes = own_attributes()?;
    // chrt(1) clears the flag, so this also tells the operator's SCHED_BATCH from ours.
    let has_own_flag = attributes.sched_flags & libc::SCHED_FLAG_RESET_ON_FORK as u64 != 0;
    if !has_own_flag || attributes.sched_policy != current as u32 {
        return Ok(ForwardingPolicy::Preempting);
    }

    set_own_attributes(libc::sched_attr { sched_policy: wanted as u32, ..attributes })?;
    Ok(wanted)
}

pub(super) fn own_attributes() -> io::Result<libc::sched_attr> {
    // SAFETY: sched_attr has only integers, for which zero is a value.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    let size = size_of_val(&attributes);
    // SAFETY: the kernel writes at most `size` bytes, within the call. Thread 0 is the caller.
    let result = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, size, 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(attributes) }
}

fn set_own_attributes(mut attributes: libc::sched_attr) -> io::Result<()> {
    attributes.size = size_of_val(&attributes) as u32;
    // SAFETY: the kernel touches at most `attributes.size` bytes, within the call. Thread 0 is the caller.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw mut attributes, 0) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn the_operators_nice_value_stays_and_children_inherit_no_slice() {
        let raised = thread::spawn(|| {
            rustix::process::setpriority_process(None, 19).unwrap();
            try_raise().unwrap();
            (own_attributes().unwrap(), thread::spawn(own_attributes).join().unwrap().unwrap())
        });
        let (own, child) = raised.join().unwrap();

        assert_eq!((own.sched_nice, own.sched_flags), (19, libc::SCHED_FLAG_RESET_ON_FORK as u64));
        assert_ne!(child.sched_runtime, FORWARDING_SLICE.as_nanos() as u64);
    }

    #[test]
    fn a_change_of_policy_keeps_what_the_operator_has_set_meanwhile() {
        use ForwardingPolicy::{Batching, Preempting};

        let thread = thread::spawn(|| {
            try_raise().unwrap();
            rustix::process::setpriority_process(None, 19).unwrap();
            let raised = own_attributes().unwrap();
            assert_eq!(change_policy(Preempting, Batching).unwrap(), Batching);
            let batching = own_attributes().unwrap();
            assert_eq!(batching.sched_policy, libc::SCHED_BATCH as u32);
            assert_eq!((batching.sched_nice, batching.sched_runtime), (19, raised.sched_runtime));

            set_own_attributes(libc::sched_attr { sched_policy: libc::SCHED_IDLE as u32, ..raised }).unwrap();
            for (current, wanted) in [(Batching, Preempting), (Preempting, Batching)] {
                assert_eq!(change_policy(current, wanted).unwrap(), Preempting);
                assert_eq!(own_attributes().unwrap().sched_policy, libc::SCHED_IDLE as u32);
            }
        });
        thread.join().unwrap();
    }
}
