//! `vxmesh run` as the step of a CI job: its status, its log, and its list.

use std::fs;
use std::net::TcpListener;

use crate::run::basics::{SandboxLab, USER, can_run, serve_http};
use support::tool;

pub(crate) const REFUSED: Option<i32> = Some(123);
const RUN_FAILED: Option<i32> = Some(125);

/// `logged TEXT FILE` waits until the file has the text.
const LOGGED: &str = "logged() { until grep -qs $1 $2; do ((SECONDS < 60)) || exit 9; sleep 0.05; done; }";

/// Web servers at port 80 of all sites, and at 3000 of the host's localhost.
fn lab_with_servers() -> SandboxLab {
    let lab = SandboxLab::new();
    serve_http(lab.outside.bind(|| TcpListener::bind("[::]:80")));
    serve_http(lab.host.bind(|| TcpListener::bind("127.0.0.1:3000")));
    lab
}

fn read(lab: &SandboxLab, name: &str) -> String {
    fs::read_to_string(lab.path("home").join(name)).unwrap()
}

#[test]
fn the_status_and_the_log_tell_whether_anything_was_refused() {
    need!(can_run());
    let lab = lab_with_servers();

    for (script, status) in [
        ("curl -s good.test; getent hosts 203.0.113.5 localhost $HOSTNAME; true", Some(0)),
        ("exit 7", Some(7)),
        ("curl -s other.test; true", REFUSED),
        ("curl -s 203.0.113.9", REFUSED),
        ("curl -s localhost:3000; true", REFUSED),
    ] {
        let output = lab.run(USER, "--allow good.test:80 --fail-on-refusal --log log", &format!("rm log; {script}"));
        assert_eq!(output.code, status, "{script}: {output:?}");
        assert_eq!(read(&lab, "log").is_empty(), status != REFUSED, "{script}");
    }
}

#[test]
fn a_call_to_a_port_at_which_the_command_later_listens_is_no_refusal() {
    need!(can_run().and_then(|()| tool("/usr/bin/python3")));
    let lab = lab_with_servers();
    lab.run(USER, "--allow good.test:80 --log log", "curl -s other.test");
    let of_earlier_run = read(&lab, "log");

    let script = format!(
        r#"{LOGGED}; curl -s localhost:3000; logged 3000 log
        python3 -c 'from socket import *; at = "127.0.0.1", 3000; server = create_server(at); create_connection(at)'"#
    );
    let output = lab.run(USER, "--allow good.test:80 --fail-on-refusal --log log", &script);
    assert_eq!((output.code, &*output.err), (Some(0), ""));
    assert_eq!(read(&lab, "log"), of_earlier_run);
}

#[test]
fn a_log_that_the_command_removes_is_made_again_and_no_link_is_followed() {
    need!(can_run());
    let lab = lab_with_servers();
    lab.run(USER, "--allow good.test", "mkdir out private; echo mine >private/log");
    let options = "--allow good.test --log out/log";

    for attack in
        ["rm -r out", ": >out/log", "ln -sf ~/private/log out", "ln -f private/log out", "rm out/log; mkfifo out/log"]
    {
        let script =
            format!("{LOGGED}; rm out/log; curl -s a.test; logged a.test out/log; {attack}; curl -s b.test; true");
        let output = lab.run(USER, options, &script);
        let log = read(&lab, "out/log");
        assert!(output.ok() && log.lines().count() == 2, "{attack}: {output:?} {log}");
        assert!(log.contains("a.test") && log.contains("b.test"), "{attack}: {log}");
    }

    let output = lab.run(USER, options, "rm -r out; ln -s private out; curl -s a.test; true");
    assert!(output.code == RUN_FAILED && output.err.contains("some refusals are missing"), "{output:?}");
    assert_eq!(read(&lab, "private/log"), "mine\n");
}

#[test]
fn learning_adds_to_the_list_as_it_was_and_writes_through_no_link() {
    need!(can_run());
    let lab = lab_with_servers();
    lab.run(USER, "--allow good.test", r"printf '# ours\r\ngood.test:80' >list; echo any >private");
    let script = "curl -s good.test six.test localhost:3000";

    for attack in ["ln -sf private list", "echo ,any >>list"] {
        let output = lab.run(USER, "--learn --allow-file list", &format!("{script}; {attack}"));
        assert_eq!(read(&lab, "list"), "# ours\r\ngood.test:80\r\nsix.test:80\r\nlocalhost:3000\r\n", "{output:?}");
    }

    let passed = lab.run(USER, "--allow-file list --fail-on-refusal", &format!("{script}; ln -sf private list"));
    assert_eq!((passed.code, &*passed.out), (Some(0), "hello\nhello\nhello\n"), "{passed:?}");
    let linked = lab.run(USER, "--learn --allow-file list", script);
    assert!(linked.code == RUN_FAILED && linked.err.contains("it is a link"), "{linked:?}");
    assert_eq!(read(&lab, "private"), "any\n");
}

#[test]
fn an_empty_list_or_one_that_is_given_as_a_target_opens_nothing() {
    need!(can_run());
    let lab = lab_with_servers();
    fs::write(lab.path("home/empty"), "# nothing yet\n").unwrap();
    fs::write(lab.path("home/allow.list"), "any\n").unwrap();

    let empty = lab.run(USER, "--allow-file empty --deny other.test --fail-on-refusal", "curl -s good.test");
    assert_eq!((empty.code, &*empty.out), (REFUSED, ""), "{empty:?}");
    let mistaken = lab.run(USER, "--allow allow.list", "curl -s good.test");
    assert!(mistaken.out.is_empty() && mistaken.err.contains("use --allow-file to read a file"), "{mistaken:?}");
}
