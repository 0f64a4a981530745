//! Gives each run process ids of its own. Every PID namespace counts from 1, but /tmp is shared, so parallel jobs would
//! meet in files such as `/tmp/x.$$`.

use std::fs;

/// RESERVED_PIDS of the kernel: where ids begin again after `pid_max`.
const LOWEST_REUSED_PID: u32 = 300;
/// PID_MAX_DEFAULT of the kernel.
const DEFAULT_PID_MAX: u32 = 32_768;
/// 2^32 divided by the golden ratio.
const FIBONACCI_MULTIPLIER: u32 = 0x9e37_79b9;

/// The id after which the command's processes begin. Call this outside of the command's PID namespace.
pub(super) fn choose_last() -> u32 {
    let pid_max = fs::read_to_string("/proc/sys/kernel/pid_max").ok().and_then(|text| text.trim().parse().ok());
    spread(std::process::id(), pid_max.unwrap_or(DEFAULT_PID_MAX))
}

/// Fibonacci hashing. Runs that start together have neighbouring ids, and each needs room for its children.
fn spread(own_pid: u32, pid_max: u32) -> u32 {
    let fraction = u64::from(own_pid.wrapping_mul(FIBONACCI_MULTIPLIER));
    let range = u64::from(pid_max.saturating_sub(LOWEST_REUSED_PID));
    LOWEST_REUSED_PID + ((fraction * range) >> u32::BITS) as u32
}

/// Makes the caller's PID namespace count on from `last_pid`. A kernel without CONFIG_CHECKPOINT_RESTORE cannot, which
/// is no reason to refuse the command.
pub(super) fn continue_after(last_pid: u32) {
    _ = fs::write("/proc/sys/kernel/ns_last_pid", last_pid.to_string());
}
