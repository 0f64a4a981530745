//! Runs `vxmesh bench` as a user does. Checks the output, and that nothing is left afterwards. No
//! test depends on the measured speed.
//!
//! Needs root and /dev/net/tun.

#![allow(clippy::unwrap_used)] // a helper's failed unwrap fails the test, as it should

use std::fs;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use support::{daemons, need, root};
use tempfile::TempDir;

support::ignore_without_root!();

fn bench(directory: &TempDir) -> Command {
    let mut bench = Command::new(env!("CARGO_BIN_EXE_vxmesh"));
    bench.arg("bench").env("TMPDIR", directory.path()).stdin(Stdio::null());
    bench
}

fn is_empty(directory: &TempDir) -> bool {
    fs::read_dir(directory.path()).unwrap().next().is_none()
}

#[test]
fn measures_and_leaves_nothing() {
    need!(root());
    daemons::record_root();
    let (directory, results) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let plot = results.path().join("bench.svg");
    let output = bench(&directory)
        .args(["--quick", "--row", "tcp-1-segmenting", "--row", "local-udp-64", "--row", "rr-udp"])
        .args(["--row", "tcp-1-cpu", "--row", "neighbour-udp-flood"])
        .args(["--row", "relay-tcp-1", "--row", "edges-out-connect", "--row", "edges-in-rr"])
        .args(["--format", "json", "--plot"])
        .arg(&plot)
        .output()
        .unwrap();
    let complaint = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{complaint}");
    assert!(complaint.is_empty(), "progress in a pipe: {complaint}");
    assert!(is_empty(&directory));

    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["rounds"], 2);
    assert!(report["machine"]["cores"].as_u64().unwrap() > 0);
    let rows = report["rows"].as_array().unwrap();
    let ids: Vec<&str> = rows.iter().map(|row| row["id"].as_str().unwrap()).collect();
    let asked = ["tcp-1-cpu", "tcp-1-segmenting", "local-udp-64", "rr-udp", "relay-tcp-1", "neighbour-udp-flood"];
    assert_eq!(ids[..6], asked);
    assert_eq!(ids[6..], ["edges-out-connect", "edges-in-rr"]);
    for row in rows {
        let lanes = row["lanes"].as_array().unwrap();
        let subject = lanes.iter().find(|lane| lane["lane"] == row["subject"]).unwrap();
        assert_eq!(subject["samples"].as_array().unwrap().len(), 2, "{row}");
        assert!(subject["value"]["median"].as_f64().unwrap() > 0.0, "{row}");
        if !row["reference"].is_null() {
            assert!(subject["ratio"]["median"].as_f64().unwrap() > 0.0, "{row}");
        }
    }
    assert!(rows[3]["lanes"][0]["details"]["p99_us"].as_f64().unwrap() > 0.0);
    assert_eq!(report["peer_versions"]["haproxy"].is_string(), rows[7]["lanes"][0]["lane"] == "haproxy");
    let attacked = &rows[5]["lanes"][0]["details"];
    for detail in ["silence_ms", "attack_per_second"] {
        assert!(attacked[detail].as_f64().unwrap() > 0.0, "{attacked}");
    }

    let plot = fs::read_to_string(plot).unwrap();
    assert!(plot.starts_with("<svg "));
    for text in [plot, report["remarks"].to_string()] {
        assert_eq!(text.contains("This build is unoptimized"), cfg!(debug_assertions), "{text}");
    }
}

/// Other tunnels may be missing here: each is either measured, or named in a remark.
#[test]
fn compares_with_a_baseline_and_with_other_tunnels() {
    need!(root());
    daemons::record_root();
    let directory = TempDir::new().unwrap();
    let output = bench(&directory)
        .args(["--quick", "--rounds", "1", "--format", "json"])
        .args(["--row", "tcp-1-window", "--row", "answers-64k", "--row", "ping-under-load"])
        .args(["--row", "encrypted-requests", "--row", "encrypted-100mbit-cpu"])
        .args(["--baseline", env!("CARGO_BIN_EXE_vxmesh")])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(is_empty(&directory));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let rows = report["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 5);
    for row in rows {
        assert!(row["ratio_to_baseline"]["median"].as_f64().unwrap() > 0.0, "{row}");
    }
    let (lanes, remarks) = (rows[3]["lanes"].as_array().unwrap(), report["remarks"].to_string());
    for (id, name) in [
        ("wireguard", "kernel WireGuard"),
        ("wireguard-go", "wireguard-go"),
        ("gotatun", "GotaTun"),
        ("nebula", "Nebula"),
    ] {
        let is_measured = lanes.iter().any(|lane| lane["lane"] == id);
        assert_ne!(is_measured, remarks.contains(name), "{id}: {remarks}");
    }

    for lane in rows[4]["lanes"].as_array().unwrap() {
        let details = &lane["details"];
        for figure in [&lane["value"]["median"], &details["sender_cpu_percent"], &details["goodput_mbit_per_second"]] {
            assert!(figure.as_f64().unwrap() > 0.0, "{lane}");
        }
    }
}

#[test]
fn a_slow_line_carries_no_more_than_its_rate() {
    need!(root());
    daemons::record_root();
    let directory = TempDir::new().unwrap();
    let output = bench(&directory).args(["--quick", "--rounds", "1", "--format", "json", "--row", "uplink"]).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    for lane in 0..2 {
        let [stream, flood, share] = [0, 1, 2].map(|row| &report["rows"][row]["lanes"][lane]);
        assert!(flood["value"]["median"].as_f64().unwrap() > 0.0, "{flood}");
        // A reader that was late catches up, so the bound is loose. Without the line, it would be Gbit/s.
        for (row, mbit) in [(stream, 100.0), (share, 20.0)] {
            assert!((0.1..5.0 * mbit).contains(&row["details"]["goodput_mbit_per_second"].as_f64().unwrap()), "{row}");
        }
    }
}

#[test]
fn the_busy_loops_get_no_more_cores_than_the_machine_has() {
    need!(root());
    daemons::record_root();
    let directory = TempDir::new().unwrap();
    let arguments = ["--quick", "--rounds", "1", "--format", "json", "--row", "busy-trickle"];
    let output = bench(&directory).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let cores = report["rows"][0]["lanes"][0]["value"]["median"].as_f64().unwrap();
    assert!(cores > 0.0 && cores < report["machine"]["cores"].as_f64().unwrap() + 0.5, "{report}");
}

#[test]
fn a_signal_takes_everything_down() {
    need!(root());
    daemons::record_root();
    let directory = TempDir::new().unwrap();
    let mut child = bench(&directory).args(["--row", "tcp-1"]).stdout(Stdio::null()).spawn().unwrap();
    // The lab is up as soon as a daemon's directory is in the lab's directory.
    let start = Instant::now();
    let lab = || fs::read_dir(directory.path()).unwrap().next().map(|entry| entry.unwrap().path());
    while !lab().is_some_and(|lab| fs::read_dir(lab).is_ok_and(|mut e| e.next().is_some())) {
        assert!(start.elapsed() < Duration::from_secs(20), "there is no lab");
        thread::sleep(Duration::from_millis(5));
    }
    kill(Pid::from_raw(child.id() as i32), Signal::SIGINT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(130));
    assert!(is_empty(&directory));
}

#[test]
fn lists_its_rows_and_refuses_others() {
    let directory = TempDir::new().unwrap();
    let output = bench(&directory).args(["--list", "--row", "rr"]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let rows: Vec<&str> = text.lines().filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(
        rows,
        ["ROW", "rr-tcp", "rr-udp", "workers-rr-tcp", "aes-rr-tcp", "chacha-rr-tcp", "vip-rr-tcp", "edges-in-rr"]
    );

    let output = bench(&directory).args(["--row", "sctp"]).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let said = String::from_utf8(output.stderr).unwrap();
    assert_eq!(said, "vxmesh: no row matches \"sctp\": see \"vxmesh bench --list\"\n");
}
