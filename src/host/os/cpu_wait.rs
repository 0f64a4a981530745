//! Reads how long this process's threads have waited for a core, and whether a cgroup's quota has held them back.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The time for which a thread was runnable and had no core. `None` without CONFIG_SCHED_INFO.
pub(crate) fn run_delay(thread_in_proc: &Path) -> Option<Duration> {
    let schedstat = fs::read_to_string(thread_in_proc.join("schedstat")).ok()?;
    schedstat.split(' ').nth(1)?.parse().ok().map(Duration::from_nanos)
}

/// The periods in which this process's cgroup, or one above it, has used up its CPU quota.
pub(crate) fn throttled_periods() -> u64 {
    let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cpu_cgroups(&memberships).iter().filter_map(|cgroup| throttled_periods_of(cgroup)).sum()
}

fn throttled_periods_of(cgroup: &Path) -> Option<u64> {
    let statistics = fs::read_to_string(cgroup.join("cpu.stat")).ok()?;
    statistics.lines().find_map(|line| line.strip_prefix("nr_throttled "))?.parse().ok()
}

/// The directories of the cgroups whose quota may count for a process, by its /proc/PID/cgroup.
fn cpu_cgroups(memberships: &str) -> Vec<PathBuf> {
    let mut directories = Vec::new();
    for line in memberships.lines() {
        let [_, controllers, path] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        let mount_point = match controllers {
            "" => Path::new("/sys/fs/cgroup"),
            version_1 if version_1.split(',').any(|name| name == "cpu") => Path::new("/sys/fs/cgroup/cpu"),
            _ => continue,
        };
        directories.extend(Path::new(path.trim_start_matches('/')).ancestors().map(|path| mount_point.join(path)));
    }
    directories
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_is_sought_in_both_versions_of_cgroups_and_in_all_ancestors() {
        let version_2 = ["/sys/fs/cgroup/a/b:c", "/sys/fs/cgroup/a", "/sys/fs/cgroup"];
        assert_eq!(cpu_cgroups("0::/a/b:c\n"), version_2.map(Path::new));

        let version_1 = ["/sys/fs/cgroup/cpu/a", "/sys/fs/cgroup/cpu"];
        assert_eq!(cpu_cgroups("3:cpuset:/b\n2:cpu,cpuacct:/a\n"), version_1.map(Path::new));
    }
}
