//! Hosts whose clocks are wrong.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use vxmesh::api::Event;

use support::cluster::{container, wait_settled};
use support::fabric::Fabric;
use support::host::Host;
use support::lab::wait_network;
use support::netns::Output;
use support::{root, tool, wait_until};

/// Starts a daemon whose clock differs from the machine's by the time in a file, such as `+1d`.
fn host_with_clock(fabric: &Fabric, number: u8, file: &Path) -> Host {
    let library = Output::of(Command::new("faketime").args(["-f", "+1d", "printenv", "LD_PRELOAD"]));
    assert!(library.ok(), "{}", library.err);
    let environment = [
        format!("LD_PRELOAD={}", library.out.trim()),
        format!("FAKETIME_TIMESTAMP_FILE={}", file.display()),
        "FAKETIME_NO_CACHE=1".to_owned(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
        "DONT_FAKE_MONOTONIC=1".to_owned(),
    ];
    let environment: Vec<&str> = environment.iter().map(String::as_str).collect();
    Host::start(fabric.plug(number), Fabric::vtep(number), &environment)
}

/// Returns the time of a host's last event, by the host's own clock.
fn clock(host: &Host) -> SystemTime {
    let events = host.ok("events --here --format json");
    let last: Event = serde_json::from_str(events.lines().last().unwrap()).unwrap();
    humantime::parse_rfc3339(&last.time).unwrap()
}

#[test]
fn clocks_that_are_a_day_off_break_nothing() {
    need!(root());
    need!(tool("faketime"));
    let clocks = ["+1d", "-1d"].map(|offset| {
        // A daemon with --user reads it too, and Landlock leaves it few directories.
        let file = tempfile::Builder::new().permissions(Permissions::from_mode(0o644)).tempfile_in("/run").unwrap();
        fs::write(file.path(), offset).unwrap();
        file
    });
    let fabric = Fabric::new();
    let mut late = host_with_clock(&fabric, 1, clocks[0].path());
    let early = host_with_clock(&fabric, 2, clocks[1].path());
    let right = fabric.host(3);
    [&early, &right].into_iter().for_each(|host| host.join(&late));
    wait_settled(&[&late, &early, &right]);

    late.ok("network create plain");
    early.ok("network create sealed --opt encrypted");
    wait_network("plain", &[&early, &right]);
    wait_network("sealed", &[&late, &right]);
    let attach = |network| [&late, &early, &right].map(|host| container(host, network, ""));
    let containers = [attach("plain"), attach("sealed")];
    let ping = || {
        for network in &containers {
            (0..3).for_each(|i| network[i].ns.ping(network[(i + 1) % 3].ip));
        }
    };
    ping();

    let day = Duration::from_secs(23 * 3600);
    assert!(clock(&late) > clock(&right) + day && clock(&right) > clock(&early) + day);

    // Both clocks jump by two days.
    let before = clock(&early);
    fs::write(clocks[0].path(), "-1d").unwrap();
    fs::write(clocks[1].path(), "+1d").unwrap();
    wait_until("the daemon sees the other time", || {
        early.ok("cluster rotate-key");
        clock(&early) > before + day
    });
    ping();
    // The clock of a virtual machine jumps too, after a restore from a snapshot.
    wait_until("the host makes new keys", || early.log().contains("this host is generating new keys"));
    assert!(!right.log().contains("this host is generating new keys"));
    late.terminate();
    late.restart();
    ping();
    for host in [&late, &early, &right] {
        wait_until("status is ok", || host.vx(&["status", "--check"]).ok());
    }
}
