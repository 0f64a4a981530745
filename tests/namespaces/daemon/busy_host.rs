//! A host whose cores are taken: what the daemon asks of the scheduler, and what it says when that is not enough.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use support::host::{Host, daemon_user, with_mount};
use support::lab::{Family, one_host, underlay};
use support::{root, wait_until};

use crate::edge::basics::EgressLab;

/// The name and the attributes of each thread of the host's processes.
fn threads(host: &Host) -> Vec<(String, libc::sched_attr)> {
    let tasks = host.ns.processes().into_iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task")));
    let mut threads = Vec::new();
    for task in tasks.flatten().flatten() {
        let id: i32 = task.file_name().to_str().unwrap().parse().unwrap();
        // SAFETY: sched_attr has only integers.
        let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
        let size = size_of_val(&attributes);
        // SAFETY: the kernel writes at most `size` bytes.
        let is_there = unsafe { libc::syscall(libc::SYS_sched_getattr, id, &raw mut attributes, size, 0) } == 0;
        if is_there && let Ok(name) = fs::read_to_string(task.path().join("comm")) {
            threads.push((name.trim().to_owned(), attributes));
        }
    }
    threads
}

#[test]
fn only_the_threads_that_carry_frames_ask_for_priority() {
    need!(root());
    let lab = EgressLab::<1>::new();
    lab.network("");
    let _container = lab.container(0, "");
    let host = &lab.hosts[0];

    let mut raised = BTreeMap::new();
    wait_until("the workers and the edge have asked", || {
        let resets_on_fork = libc::SCHED_FLAG_RESET_ON_FORK as u64;
        raised = threads(host).into_iter().filter(|(_, it)| it.sched_flags == resets_on_fork).collect();
        raised.contains_key("vxmesh-edge") && raised.len() == host.status().workers.len() + 1
    });

    let may_lower_nice = daemon_user().is_none() && host.ns.run("nice -n -5 nice").trim() == "-5";
    for (name, attributes) in raised {
        assert_eq!(attributes.sched_policy, libc::SCHED_OTHER as u32, "{name}");
        // Kernels before 6.12 report no slice.
        assert!([0, 100_000].contains(&attributes.sched_runtime), "{name}: {}", attributes.sched_runtime);
        assert!(attributes.sched_nice == -5 || !may_lower_nice, "{name}: {}", attributes.sched_nice);
    }
}

#[test]
fn the_workers_wait_for_a_core_is_a_metric() {
    need!(root());
    need!(fs::metadata("/proc/self/schedstat").map(drop).map_err(|_| "the kernel has no schedstat".to_owned()));
    let host = one_host();
    let waited = || -> f64 {
        let page = host.metrics();
        let value = page.lines().find_map(|line| line.strip_prefix("vxmesh_worker_cpu_wait_seconds_total "));
        value.unwrap().parse().unwrap()
    };

    // Each scrape wakes a worker.
    let before = waited();
    wait_until("the wait grows", || waited() > before);
}

#[test]
fn a_quota_that_throttles_the_daemon_is_a_note_while_it_does() {
    need!(root());
    let cgroup = tempfile::tempdir().unwrap();
    fs::set_permissions(cgroup.path(), fs::Permissions::from_mode(0o755)).unwrap();
    // Version 1 of cgroups has a directory for the controller.
    std::os::unix::fs::symlink(".", cgroup.path().join("cpu")).unwrap();
    let mount = format!("--bind {} /sys/fs/cgroup", cgroup.path().display());
    let (_files, program) = with_mount(tempfile::tempdir().unwrap(), &mount);
    let (ns, _other) = underlay(Family::V4);
    let host = Host::start_program(&program, ns, Family::V4.vtep(1), &[], None);

    let mut periods = 0;
    wait_until("status has the note", || {
        periods += 10;
        fs::write(cgroup.path().join("cpu.stat"), format!("nr_periods 9999\nnr_throttled {periods}\n")).unwrap();
        host.ok("status").contains("CPUQuota")
    });
    wait_until("the note is gone", || !host.ok("status").contains("CPUQuota"));
}
