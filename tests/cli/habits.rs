//! What people type because other tools take it.

use std::fs::File;
use std::io::Write;
use std::process::Command;

use nix::pty::{Winsize, openpty};
use nix::sys::termios::{LocalFlags, tcgetattr};
use serde_json::{Value, json};

use crate::fake::FakeDaemon;
use crate::{err, ok, run, run_at};
use support::wait_until;

#[test]
fn json_is_short_for_format_json() {
    for verb in [&["service", "ls"][..], &["vtep", "ls", "web"]] {
        let output = run_at(&FakeDaemon::start([(200, json!([]))]), &[verb, &["--json"]].concat());
        assert_eq!(ok(&output), "[]\n", "{verb:?}");
    }
    for line in ["node inspect a --json --format table", "capture web --json -w -"] {
        assert!(err(&run(&Vec::from_iter(line.split(' '))), 2).contains("cannot be used with"), "{line}");
    }
}

#[test]
fn each_duration_takes_a_unit() {
    for (line, field) in [
        ("service create s --network web --drain 1m30s", "drain"),
        ("service update s --drain 90s", "drain"),
        ("service update s --affinity client-ip:90s", "affinity"),
    ] {
        let daemon = FakeDaemon::start([(409, json!({"message": "no"}))]);
        run_at(&daemon, &Vec::from_iter(line.split(' ')));
        assert_eq!(daemon.requests()[0].body[field], Value::from(90), "{line}");
    }
    for line in ["detach web --drain 25h", "node drain --drain 25h"] {
        assert!(err(&run(&Vec::from_iter(line.split(' '))), 2).contains("maximum is 86400 seconds"), "{line}");
    }
    ok(&run(&["bench", "--list", "--seconds", "500ms"]));
}

#[test]
fn q_and_ctrl_c_end_top_and_leave_the_terminal_as_it_was() {
    const CTRL_C: u8 = 3;
    for (key, code) in [(b'q', Some(0)), (CTRL_C, None)] {
        let daemon = FakeDaemon::start(vec![(200, json!({"containers": [], "links": [], "missing": []})); 60]);
        let pty = openpty(&Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 }, None).unwrap();
        let mut keyboard = File::from(pty.master);
        let echoes = |terminal: &File| tcgetattr(terminal).unwrap().local_flags.contains(LocalFlags::ECHO);

        // A shell that runs the tests in the background lets them ignore SIGINT.
        let mut top = Command::new("env");
        top.args(["--default-signal=INT", "setsid", "--ctty", env!("CARGO_BIN_EXE_vxmesh"), "top"]);
        top.env("VXMESH_SOCKET", daemon.socket()).stdin(pty.slave.try_clone().unwrap()).stdout(pty.slave);
        let mut top = top.spawn().unwrap();
        wait_until("top waits for a key", || !echoes(&keyboard));

        keyboard.write_all(&[b'x', key]).unwrap();
        assert_eq!(top.wait().unwrap().code(), code);
        assert!(echoes(&keyboard));
    }
}
