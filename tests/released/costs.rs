//! Runs one scenario with the last release and with this build, and compares what the hosts pay.
//!
//! `tests/long costs` runs it.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;
use serde_json::Value;

use support::cluster::{container, wait_agreement};
use support::host::{Host, binary};
use support::lab::UNDERLAY;
use support::restart_lab::{RestartLab, assert_no_failure};
use support::{LAST_RELEASE, wait_until, wait_until_no_backoff};

const CONTAINERS: usize = 100;
/// Hosts measure their new paths, and containers solicit routers, for some time before a cluster is idle.
const SETTLING_TIME: Duration = Duration::from_secs(40);
/// Long enough for what hosts do only once a minute.
const IDLE_TIME: Duration = Duration::from_secs(120);
/// On each of the lab's three paths, which takes half a minute.
const REQUESTS: usize = 1500;
/// A count may grow by a fifth.
const MAX_RATIO: f64 = 1.2;
/// Writes vary with the moments at which the kernel flushes its cache, so less growth than this says nothing.
const WRITE_NOISE_KIB: f64 = 256.0;

/// One result of the scenario, added up over the three hosts.
struct Cost {
    name: String,
    value: f64,
    /// The most that a later version may have. Times have no limit, because they depend on the machine's load.
    limit: Option<f64>,
}

impl Cost {
    fn count(name: String, value: f64) -> Cost {
        Cost { name, value, limit: Some(value * MAX_RATIO) }
    }

    fn time(name: String, time: Duration) -> Cost {
        Cost { name, value: time.as_secs_f64() * 1000.0, limit: None }
    }
}

/// What /proc says about one process.
#[derive(Default)]
struct Usage {
    is_daemon: bool,
    open_files: u64,
    threads: u64,
    /// Without the program's own pages, which all of its processes share.
    memory_kib: u64,
    /// Without the bytes that were deleted before they reached the disk.
    written_bytes: i64,
    cpu_time: Duration,
}

impl Usage {
    /// Returns `None` if the process has ended.
    fn of(pid: Pid, host: &Host) -> Option<Usage> {
        match Usage::read(pid, host) {
            Ok(usage) => Some(usage),
            Err(_) if kill(pid, None) == Err(Errno::ESRCH) => None,
            // A process that is left out would make its side look cheap.
            Err(e) => panic!("cannot read the usage of process {pid}: {e}"),
        }
    }

    fn read(pid: Pid, host: &Host) -> io::Result<Usage> {
        let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}"));
        let (status, io) = (read("status")?, read("io")?);
        let spent = Usage {
            written_bytes: number(&io, "write_bytes:") as i64 - number(&io, "cancelled_write_bytes:") as i64,
            cpu_time: nix::time::clock_getcpuclockid(pid)?.now()?.into(),
            ..Usage::default()
        };
        // A process that is exiting has no memory, and holds nothing else for long.
        if !status.contains("RssAnon:") {
            return Ok(spent);
        }

        Ok(Usage {
            is_daemon: pid == host.pid(),
            open_files: fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64,
            threads: number(&status, "Threads:"),
            memory_kib: number(&status, "RssAnon:"),
            ..spent
        })
    }
}

fn number(text: &str, name: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok());
    value.unwrap_or_else(|| panic!("no number behind {name} in:\n{text}"))
}

/// Returns the usage of all of vxmesh's processes: daemons, edge processes and holders.
fn usage_by_process(hosts: &[Host]) -> BTreeMap<Pid, Usage> {
    let mut usage = BTreeMap::new();
    for host in hosts {
        usage.extend(host.ns.processes().into_iter().filter_map(|pid| Some((pid, Usage::of(pid, host)?))));
    }
    usage
}

fn sent_bytes(host: &Host) -> u64 {
    let links: Value = serde_json::from_str(&host.ns.ip(&format!("-json -statistics link show {UNDERLAY}"))).unwrap();
    links[0]["stats64"]["tx"]["bytes"].as_u64().unwrap()
}

/// Runs a phase of the scenario. Returns what the processes hold at its end, and what they have spent in it. `run`
/// adds the processes that it ends to its second argument.
fn measure(
    phase: &str,
    lab: &mut RestartLab,
    run: impl FnOnce(&mut RestartLab, &mut BTreeMap<Pid, Usage>),
) -> Vec<Cost> {
    let before = usage_by_process(&lab.hosts);
    let mut after = BTreeMap::new();
    run(lab, &mut after);
    after.extend(usage_by_process(&lab.hosts));

    let (mut written_bytes, mut cpu_time) = (0, Duration::ZERO);
    let not_started = Usage::default();
    for (pid, now) in &after {
        let earlier = before.get(pid).unwrap_or(&not_started);
        written_bytes += now.written_bytes - earlier.written_bytes;
        cpu_time += now.cpu_time - earlier.cpu_time;
    }

    let total = |name: &str, of: fn(&Usage) -> u64| {
        Cost::count(format!("{phase}: {name}"), after.values().map(of).sum::<u64>() as f64)
    };
    let written_kib = written_bytes.max(0) as f64 / 1024.0;
    vec![
        // The limit of open files is per process, and the holders' copies would hide a part of the daemons' growth.
        total("open files of the daemons", |it| if it.is_daemon { it.open_files } else { 0 }),
        total("open files of other processes", |it| if it.is_daemon { 0 } else { it.open_files }),
        total("threads", |it| it.threads),
        total("memory [KiB]", |it| it.memory_kib),
        Cost {
            name: format!("{phase}: written to disk [KiB]"),
            value: written_kib,
            limit: Some((written_kib * MAX_RATIO).max(written_kib + WRITE_NOISE_KIB)),
        },
        Cost::time(format!("{phase}: CPU time [ms]"), cpu_time),
    ]
}

/// Stops a daemon, and returns all that it has spent, also on its way out.
fn stop(host: &mut Host) -> Usage {
    let pid = host.pid();
    kill(pid, Signal::SIGTERM).unwrap();

    // /proc has the counters only until the process is reaped.
    let without_reaping = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    wait_until("the daemon ends", || waitid(Id::Pid(pid), without_reaping).unwrap() != WaitStatus::StillAlive);
    let usage = Usage::read(pid, host).unwrap();

    assert!(host.terminate().success(), "{}", host.log());
    usage
}

/// Starts a daemon again, and returns how long it has taken to its first answer.
fn time_start(host: &mut Host) -> Duration {
    let start = Instant::now();
    host.start_again();
    wait_until_no_backoff("the daemon answers", || host.vx(&["status"]).ok());
    start.elapsed()
}

fn run_scenario(program: &Path) -> Vec<Cost> {
    let mut lab = RestartLab::start(program, "", &[3, 1]);
    let missing = CONTAINERS - lab.containers();
    let _containers = Vec::from_iter(lab.hosts.iter().cycle().take(missing).map(|host| container(host, "red", "")));
    wait_agreement(&lab.hosts.each_ref());
    let counts_writes = usage_by_process(&lab.hosts).values().any(|it| it.written_bytes > 0);
    assert!(counts_writes, "the kernel counts no writes to {:?}: set TMPDIR to a disk", std::env::temp_dir());
    sleep(SETTLING_TIME);

    let sent = |lab: &RestartLab| lab.hosts.iter().map(sent_bytes).sum::<u64>();
    let sent_before = sent(&lab);
    let mut costs = measure("idle", &mut lab, |_, _| sleep(IDLE_TIME));
    costs.push(Cost::count("idle: traffic [KiB]".to_owned(), (sent(&lab) - sent_before) as f64 / 1024.0));

    costs.extend(measure("light traffic", &mut lab, |lab, _| assert_no_failure(&lab.make_requests(REQUESTS))));

    let mut start_times = [Duration::ZERO; 3];
    costs.extend(measure("restart", &mut lab, |lab, ended| {
        start_times = lab.hosts.each_mut().map(|host| {
            ended.insert(host.pid(), stop(host));
            time_start(host)
        });
        wait_agreement(&lab.hosts.each_ref());
        // A daemon that has not taken all of its containers back would look cheap.
        assert_eq!(lab.hosts[0].endpoints().len(), CONTAINERS);
        assert_no_failure(&lab.make_requests(REQUESTS / 3));
    }));
    start_times.sort();
    costs.push(Cost::time("restart: median start-up time [ms]".to_owned(), start_times[1]));
    costs
}

mod long {
    use super::*;

    #[test]
    #[ignore = "tests/long runs it"]
    fn no_count_has_grown_by_more_than_a_fifth() {
        if cfg!(debug_assertions) {
            return support::skip("it measures the release build: run `tests/long costs`");
        }
        let released = match support::optimized_released_program() {
            Ok(program) => program,
            Err(why) => return support::skip(&why),
        };

        let old_costs = run_scenario(&released);
        let new_costs = run_scenario(binary().as_ref());

        let mut grown = Vec::new();
        let title = format!("3 hosts, {CONTAINERS} containers");
        println!("{title:<46}{:>12}{:>12}{:>8}", LAST_RELEASE.to_string(), "this build", "ratio");
        for (old, new) in old_costs.iter().zip(&new_costs) {
            let ratio = if old.value > 0.0 { format!("{:.2}", new.value / old.value) } else { "-".to_owned() };
            println!("{:<46}{:>12.0}{:>12.0}{ratio:>8}", old.name, old.value, new.value);
            if old.limit.is_some_and(|limit| new.value > limit) {
                grown.push(&old.name);
            }
        }
        assert!(grown.is_empty(), "grown by more than a fifth since {LAST_RELEASE}: {grown:?}");
    }
}
