//! Many daemons on one machine.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use support::cluster::{container, memory, wait_agreement};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::{wait_members, wait_network};
use support::root;

/// The acceptance list asks for fifty. Debug builds start fewer.
const DAEMONS: u8 = if cfg!(debug_assertions) { 12 } else { 50 };
/// The most memory that an idle daemon may have, in KiB. Some 24 MB of it are clean pages of the program file.
const IDLE_MEMORY: u64 = 36 << 10;
/// The field of proc(5) for the memory. The program file of a debug build has 250 MB. The kernel
/// decides how much of the file is mapped, so debug builds do not count the file.
const MEMORY: &str = if cfg!(debug_assertions) { "RssAnon:" } else { "VmRSS:" };
/// The time for which the CPU time is measured.
const IDLE: Duration = Duration::from_secs(5);

/// CPU time of a process so far, in clock ticks of 10 ms (proc(5), fields 14 and 15).
fn ticks(host: &Host) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{}/stat", host.pid())).unwrap();
    let after_name = stat.rsplit_once(") ").unwrap().1;
    let fields: Vec<&str> = after_name.split(' ').collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}

#[test]
fn many_daemons_converge_and_idle() {
    need!(root());
    let fabric = Fabric::new();
    let hosts: Vec<Host> = (1..=DAEMONS).map(|n| fabric.host(n)).collect();
    Fabric::introduce(&hosts, DAEMONS);
    let all: Vec<&Host> = hosts.iter().collect();
    let start = Instant::now();
    // All hosts join at once, through one member.
    std::thread::scope(|scope| {
        for host in &hosts[1..] {
            scope.spawn(|| host.join(&hosts[0]));
        }
    });
    wait_members(&all);
    let joined = start.elapsed();
    hosts[0].ok("network create red --subnet 10.1.0.0/24");
    wait_network("red", &all);
    let start = Instant::now();
    let boxes: Vec<_> = hosts.iter().map(|host| container(host, "red", "")).collect();
    wait_agreement(&all);
    let agreed = start.elapsed();
    boxes[0].ns.ping(boxes.last().expect("there are some").ip);

    let before: Vec<u64> = hosts.iter().map(ticks).collect();
    // Measures idle daemons, so there is no event to wait for.
    sleep(IDLE);
    let used: Vec<u64> = hosts.iter().zip(before).map(|(h, b)| ticks(h) - b).collect();
    let percent = |ticks: u64| ticks as f64 / IDLE.as_secs_f64();
    let mean = percent(used.iter().sum()) / f64::from(DAEMONS);
    let most = percent(used.iter().copied().max().unwrap_or_default());
    let resident: Vec<u64> = hosts.iter().map(|h| memory(h, MEMORY)).collect();
    let largest = resident.iter().copied().max().unwrap_or_default();
    println!(
        "{DAEMONS} daemons: all joined after {joined:.1?}, {DAEMONS} endpoints known by all after \
         {agreed:.1?}; idle: CPU {mean:.2} % of a core each, {most:.2} % at most; {largest} KiB at most"
    );
    assert!(largest < IDLE_MEMORY, "resident KiB: {resident:?}");
}

mod long {
    use support::problems::cluster_status;
    use support::{CONVERGENCE_WAIT, holds_within};

    use super::*;

    /// The daemon gives all hosts together 6 s.
    const ANSWER_TIME: Duration = Duration::from_secs(7);

    #[test]
    #[ignore = "tests/long runs it"]
    fn the_status_of_many_daemons_names_a_dead_one_once() {
        need!(root());
        let fabric = Fabric::new();
        let mut hosts: Vec<Host> = (1..=DAEMONS).map(|n| fabric.host(n)).collect();
        Fabric::introduce(&hosts, DAEMONS);
        hosts[1..].iter().for_each(|host| host.join(&hosts[0]));
        wait_members(&Vec::from_iter(&hosts));

        // Without its cable, its kernel refuses no call, so the first question waits for it.
        let mut dead = hosts.pop().unwrap();
        dead.ns.ip(&format!("link set {} down", support::lab::UNDERLAY));
        dead.kill_9();

        let is_named_once_by_all = holds_within(CONVERGENCE_WAIT, || {
            let start = Instant::now();
            let mut problems = cluster_status(&hosts[0]).problems;
            let took = start.elapsed();
            problems.retain(|it| it.details.problem.object.as_deref() == Some(dead.ns.name()));

            assert!(took < ANSWER_TIME && problems.len() == 1, "after {took:?}: {problems:?}");
            println!("{took:.1?}: reported by {} of {}", problems[0].hosts.len(), hosts.len());
            problems[0].hosts.len() == hosts.len()
        });
        assert!(is_named_once_by_all);
    }
}
