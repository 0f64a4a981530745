//! What an idle daemon costs dockerd and containerd. `tests/long costs` runs it.

use std::thread::sleep;
use std::time::Duration;

use support::engines::{self, Docker, Host};

use crate::neighbours::{docker_host, runs};

/// The daemon polls for half a minute after dockerd's start, and for a round or two after the last event.
const SETTLING_TIME: Duration = Duration::from_secs(40);
/// Two of the daemon's minutes.
const IDLE_TIME: Duration = Duration::from_secs(120);
const TIME_WITHOUT_DAEMON: Duration = Duration::from_secs(20);
/// The running and the exited containers, once a minute, and once more for a minute that has begun.
const MAX_LISTS: usize = 6;

fn cpu_time_of_docker(host: &Host) -> Duration {
    let nanoseconds =
        host.run("for pid in $(pidof dockerd containerd); do cut -d ' ' -f 1 /proc/$pid/task/*/schedstat; done");
    nanoseconds.lines().map(|line| Duration::from_nanos(line.parse().unwrap())).sum()
}

/// The share of one core that dockerd and containerd take during the next `time`, in percent.
fn cpu_percent(host: &Host, time: Duration) -> f64 {
    let before = cpu_time_of_docker(host);
    sleep(time);
    100.0 * (cpu_time_of_docker(host) - before).div_duration_f64(time)
}

fn lists_so_far(host: &Host) -> usize {
    host.run("grep -c containers/json /var/log/dockerd.log || true").trim().parse().unwrap()
}

#[test]
#[ignore = "tests/long runs it"]
fn an_idle_daemon_lists_dockers_containers_once_a_minute() {
    need!(engines::can_run());
    need!(engines::has_current_docker());
    let host = &docker_host(Docker::Current);
    need!(runs(host, Docker::Current));
    // dockerd then logs each request.
    host.run(r#"sed -i '1s/{/{"debug": true, /' /etc/docker/daemon.json; kill -HUP $(cat /run/docker.pid)"#);
    host.run("for _ in $(seq 20); do docker run --detach --network none busybox sleep 9999; done");
    host.run(
        "for _ in $(seq 20); do docker run --detach --network shop --label vxmesh.allow=any busybox sleep 9999; done",
    );
    host.run("for _ in $(seq 30); do docker run --network none busybox true; done");
    sleep(SETTLING_TIME);

    let lists_before = lists_so_far(host);
    let beside_daemon = cpu_percent(host, IDLE_TIME);
    let lists = lists_so_far(host) - lists_before;
    host.stop_vxmesh();
    let alone = cpu_percent(host, TIME_WITHOUT_DAEMON);

    println!("40 running and 30 exited containers: {lists} lists in {} s", IDLE_TIME.as_secs());
    println!("dockerd and containerd [% of a core]: {beside_daemon:.2} beside the idle daemon, {alone:.2} alone");
    assert!((1..=MAX_LISTS).contains(&lists), "{lists} lists of containers");
}
