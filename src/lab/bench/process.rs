//! CPU time and memory, of the daemons and of the whole machine, from /proc.

use std::fs;
use std::io;
use std::time::Duration;

use nix::time::clock_getcpuclockid;
use nix::unistd::{Pid, SysconfVar, sysconf};

use crate::lab::host::LabHost;

/// CPU seconds, user and system, of all daemons and edge processes together.
pub(super) fn cpu_seconds(daemons: &[LabHost]) -> io::Result<f64> {
    with_edges(daemons).into_iter().map(cpu_seconds_of).sum()
}

/// The daemons and their edge processes.
fn with_edges(daemons: &[LabHost]) -> Vec<u32> {
    daemons.iter().filter_map(LabHost::pid).flat_map(|pid| children(pid).chain([pid])).collect()
}

/// A process's children; none if the kernel has no /proc/PID/task/TID/children.
fn children(pid: u32) -> impl Iterator<Item = u32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lists = threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
    lists.flat_map(|list| list.split_whitespace().flat_map(str::parse).collect::<Vec<_>>())
}

/// The process's CPU clock also counts threads that have ended, and is finer than the ticks of /proc/PID/stat.
pub(super) fn cpu_seconds_of(pid: u32) -> io::Result<f64> {
    Ok(Duration::from(clock_getcpuclockid(Pid::from_raw(pid.cast_signed()))?.now()?).as_secs_f64())
}

/// Seconds that all cores together have been busy.
pub(super) fn busy_seconds() -> io::Result<f64> {
    let text = fs::read_to_string("/proc/stat")?;
    let ticks = busy_ticks(&text).ok_or(io::ErrorKind::InvalidData)?;
    Ok(ticks as f64 / sysconf(SysconfVar::CLK_TCK)?.unwrap_or(100) as f64)
}

/// The first line of /proc/stat, without idle, iowait and steal. Guest time is part of user and nice.
fn busy_ticks(stat: &str) -> Option<u64> {
    let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
    let ticks = fields.map(|field| field.parse().ok()).collect::<Option<Vec<u64>>>()?;
    let [user, nice, system, _idle, _disk, interrupts, soft_interrupts, ..] = ticks[..] else {
        return None;
    };
    Some(user + nice + system + interrupts + soft_interrupts)
}

/// RSS of the daemons, in 10⁶ bytes each (their mean).
pub(super) fn resident_mb(daemons: &[LabHost]) -> io::Result<f64> {
    let sum = resident(daemons.iter().filter_map(LabHost::pid))?;
    Ok(sum as f64 * 1024.0 / 1e6 / daemons.len().max(1) as f64)
}

/// RSS of all daemons and edge processes together, in KiB.
pub(super) fn resident_with_edges(daemons: &[LabHost]) -> io::Result<u64> {
    resident(with_edges(daemons).into_iter())
}

fn resident(pids: impl Iterator<Item = u32>) -> io::Result<u64> {
    pids.map(|pid| {
        let text = fs::read_to_string(format!("/proc/{pid}/status"))?;
        kib(&text, "VmRSS:").ok_or_else(|| io::ErrorKind::InvalidData.into())
    })
    .sum()
}

/// The kernel's slab memory, which holds sockets, in KiB.
pub(super) fn slab_kib() -> io::Result<u64> {
    if let Ok(caches) = fs::read_to_string("/proc/slabinfo") {
        return Ok(caches.lines().filter_map(used).sum::<u64>() / 1024);
    }
    // /proc/slabinfo needs root. `Slab:` also counts free objects that the caches keep.
    let text = fs::read_to_string("/proc/meminfo")?;
    kib(&text, "Slab:").ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Bytes of the objects in use, of a line in /proc/slabinfo: name, objects in use, all objects,
/// the size of one.
fn used(cache: &str) -> Option<u64> {
    let mut fields = cache.split_whitespace().skip(1);
    let count: u64 = fields.next()?.parse().ok()?;
    Some(count * fields.nth(1)?.parse::<u64>().ok()?)
}

/// A line's number in a /proc/PID/status or /proc/meminfo.
fn kib(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_what_proc_says() {
        assert_eq!(kib("Name:\tx\nVmRSS:\t    1234 kB\n", "VmRSS:"), Some(1234));
        assert_eq!(kib("Name:\tx\n", "VmRSS:"), None);
        assert_eq!(used("TCP   100  130  2432  13  8 : tunables 0 0 0 : slabdata 10 10 0"), Some(243_200));
        assert_eq!(used("# name  <active_objs> <num_objs> <objsize>"), None);
        assert!(slab_kib().unwrap() > 0);
        let stat = "cpu  100 20 3 9999 777 4 5 888 50 6\ncpu0 1 1 1 1 1 1 1 0 0 0\n";
        assert_eq!(busy_ticks(stat), Some(132));
        assert_eq!(busy_ticks("cpu  1 2 3\n"), None);
        assert!(busy_seconds().unwrap() > 0.0);
    }

    #[test]
    fn the_time_of_an_ended_thread_counts() {
        let own = || cpu_seconds_of(std::process::id()).unwrap();
        let thread_time = || Duration::from(nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap());
        let before = own();
        std::thread::spawn(move || while thread_time() < Duration::from_millis(30) {}).join().unwrap();
        assert!(own() >= before + 0.02);
    }
}
