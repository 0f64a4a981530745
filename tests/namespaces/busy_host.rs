//! A host whose cores are taken: what the daemon asks of the scheduler, and what it says when that is not enough.

use std::collections::BTreeMap;
use std::fs;

use support::host::{Host, daemon_user};
use support::{root, wait_until};

use crate::edges::EgressLab;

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
