//! What `vxmesh run` says of refusals, and whether its advice is good.

use std::fs;
use std::io::Write;
use std::net::{IpAddr, TcpListener};
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::run::basics::{SandboxLab, USER, can_run, serve_http};
use support::host::{Host, binary};
use support::netns::Output;
use support::wait_until;

const HOSTS_FILE: &str = "\
127.0.0.1 localhost app.test
198.51.100.1 laptop.test
203.0.113.20 staging.test
192.168.77.20 git.corp.test git
192.168.77.21 db
";
/// The name, then its address and its port, and then a subnet for a private address.
const MAX_ADVICE_ROUNDS: usize = 3;

/// Web servers at ports 80 and 8080 of all sites, and at 5432, 5433 and 8001 of the host.
fn lab_with_servers() -> SandboxLab {
    let lab = SandboxLab::new();
    fs::write(lab.path("etc/hosts"), HOSTS_FILE).unwrap();
    fs::write(lab.path("etc/resolv.conf"), "nameserver 127.0.0.1\nsearch home.test\n").unwrap();
    lab.zone.set("lan.test", &["192.168.77.5"]);
    lab.zone.set("wiki.home.test", &["203.0.113.7"]);

    for port in [80, 8080] {
        serve_http(lab.outside.bind(|| TcpListener::bind(("::", port))));
    }
    for address in ["127.0.0.1:5432", "127.0.0.1:5433", "[::]:8001"] {
        serve_http(lab.host.bind(|| TcpListener::bind(address)));
    }
    lab
}

/// The options that a summary advises, without the shell's quotes.
pub(crate) fn advice(output: &Output) -> Vec<String> {
    let options = output.err.lines().filter_map(|line| line.split_once("To allow it, add: "));
    options.map(|(_, option)| option.replace('\'', "")).collect()
}

pub(crate) fn learned(output: &Output) -> String {
    let (_, list) = output.err.trim().rsplit_once("has reached: ").expect(&output.err);
    list.replace('\'', "")
}

/// Calls the closed sites at the addresses of the open ones, and other ports of the host.
fn assert_others_are_closed(lab: &SandboxLab, options: &str) {
    let script = "curl -s other.test localhost:5433 203.0.113.66
        for address in 203.0.113.5 203.0.113.20 192.168.77.5 192.168.77.20 '[2001:db8:113::5]'; do
            curl -s -H Host:other.test $address
        done; echo done";
    assert_eq!(lab.run(USER, options, script).out, "done\n", "{options}");
}

#[test]
fn each_advice_lets_its_command_pass_and_opens_no_other_site() {
    need!(can_run());
    let lab = lab_with_servers();
    let calls = [
        ("good.test", "--allow good.test:80"),
        ("six.test:8080", "--allow six.test:8080"),
        ("lan.test", "--allow lan.test@192.168.77.5:80"),
        ("wiki:8080", "--allow wiki.home.test:8080"),
        ("staging.test", "--allow staging.test:80"),
        ("git.corp.test", "--allow git.corp.test:80"),
        ("db:8080", "--allow db:8080"),
        ("[2001:db8:113::9]:8080", "--allow [2001:db8:113::9]:8080"),
        ("198.51.100.1:8001", "--allow host:8001"),
        ("localhost:5432", "--host-port 5432"),
    ];
    let script = calls.map(|(url, _)| format!("curl -gs {url}; ")).concat();

    let mut options = vec!["--allow unused.test:1".to_owned()];
    for _ in 0..MAX_ADVICE_ROUNDS {
        options.extend(advice(&lab.run(USER, &options.join(" "), &script)));
    }
    for (url, option) in calls {
        assert!(options.iter().any(|advised| advised == option), "{url}: {options:?}");
    }

    let passed = lab.run(USER, &options.join(" "), &script);
    assert_eq!((passed.out, &*passed.err), ("hello\n".repeat(calls.len()), ""), "{options:?}");
    assert_others_are_closed(&lab, &options.join(" "));

    let list = learned(&lab.run(USER, "--learn", &script));
    let passed = lab.run(USER, &list, &script);
    assert_eq!((passed.out, &*passed.err), ("hello\n".repeat(calls.len()), ""), "{list}");
    assert_others_are_closed(&lab, &list);
}

#[test]
fn an_allowed_name_holds_for_its_address_in_the_hosts_file() {
    need!(can_run());
    let lab = lab_with_servers();

    let options = "--allow staging.test:80,*.corp.test:80,app.test:5432,laptop.test:8001";
    let passed = lab.run(USER, options, "curl -sS staging.test git.corp.test app.test:5432 laptop.test:8001");
    assert_eq!((passed.out, &*passed.err), ("hello\n".repeat(4), ""));
    assert_others_are_closed(&lab, options);

    let denied = lab.run(USER, "--deny staging.test", "curl -s staging.test git.corp.test");
    assert!(denied.out == "hello\n" && denied.err.contains("\"deny staging.test\" blocks it"), "{denied:?}");
}

#[test]
fn a_short_name_of_the_hosts_resolver_is_learned_advised_allowed_and_denied() {
    need!(can_run());
    let lab = lab_with_servers();
    lab.zone.set("cache", &["192.168.77.30"]);

    assert_eq!(learned(&lab.run(USER, "--learn", "curl -s cache")), "--allow cache:80");
    assert_eq!(advice(&lab.run(USER, "--allow cache.home.test:443", "curl -s cache")), ["--allow cache:443"]);

    // getent asks for IPv6 first, which neither name has.
    let script = "curl -s cache wiki cache:8080; getent hosts cache wiki >/dev/null";
    let passed = lab.run(USER, "--allow cache:80,wiki:80", script);
    assert_eq!(passed.out, "hello\nhello\n");
    assert_eq!(passed.err, "vxmesh: refused: cache:8080 (TCP, once). To allow it, add: --allow cache:8080\n");
    assert_eq!(lab.run(USER, "--deny cache", "curl -s cache good.test").out, "hello\n");
}

#[test]
fn a_short_name_without_a_usable_address_opens_nothing_and_stops_no_run() {
    need!(can_run());
    let lab = lab_with_servers();
    lab.zone.set("linklocal", &["169.254.7.7"]);
    lab.zone.set("loop", &["127.0.0.1"]);

    let script = "getent hosts typo linklocal loop; curl -s localhost:5432 good.test; echo ran";
    let output = lab.run(USER, "--allow typo,linklocal,loop:5432", script);
    assert_eq!((&*output.out, output.err.matches("has no effect").count()), ("ran\n", 3), "{output:?}");
    assert_eq!(advice(&output), ["--allow good.test:443", "--host-port 5432"]);
}

#[test]
fn learning_names_each_server_that_it_leaves_out() {
    need!(can_run());
    let lab = lab_with_servers();
    lab.zone.set("host", &["203.0.113.31"]);

    let output = lab.run(USER, "--learn", "curl -s wiki host gone.test; getent hosts six.test");
    assert_eq!(learned(&output), "--allow wiki.home.test:80");
    let left_out: Vec<&str> = output.err.lines().filter_map(|line| Some(line.split_once(" is left out")?.0)).collect();
    assert_eq!(left_out, ["vxmesh: \"host\"", "vxmesh: gone.test", "vxmesh: host", "vxmesh: six.test"]);
}

#[test]
fn nothing_is_advised_that_nobody_wants_or_that_would_not_help() {
    need!(can_run());
    let lab = lab_with_servers();

    // Only other.test is wanted. getent asks for IPv6 first, and good.test has no such address.
    let script =
        "curl -s other.test localhost:9; getent hosts 203.0.113.5 good.test; curl -s -H Host:wrong.test good.test
        echo >/dev/udp/good.test/443";
    let output = lab.run(USER, "--allow good.test:80", script);
    assert_eq!(advice(&output), ["--allow other.test:443"], "{output:?}");
    for part in ["reverse DNS lookups", "wrong.test:80", "QUIC"] {
        assert!(output.err.contains(part), "{part}: {output:?}");
    }
    assert_eq!(output.err.lines().count(), 4, "{output:?}");
}

#[test]
fn a_get_with_a_body_passes_unless_a_request_can_hide_in_it() {
    need!(can_run());
    let lab = lab_with_servers();

    let script = r#"curl -s -X GET -d '{"size": 1}' good.test; curl -s -X GET -d 'GET / HTTP/1.1' good.test"#;
    let output = lab.run(USER, "--allow good.test:80", script);
    assert_eq!(output.out, "hello\n", "{output:?}");
    assert!(output.err.starts_with("vxmesh: refused: good.test:80 ") && output.err.contains("body"), "{output:?}");
    assert!(advice(&output).is_empty(), "{output:?}");
}

#[test]
fn a_long_list_of_learned_targets_is_not_abridged() {
    need!(can_run());
    let lab = lab_with_servers();

    let list = learned(&lab.run(USER, "--learn", "curl -s '203.0.113.[100-129]'"));
    let addresses: Vec<String> = (100..130).map(|last| format!("203.0.113.{last}:80")).collect();
    assert_eq!(list, format!("--allow {}", addresses.join(",")));
}

#[test]
fn the_log_has_each_new_refusal_while_the_command_runs_and_the_summary_counts_all() {
    need!(can_run());
    let lab = lab_with_servers();
    let log = lab.path("home/log");
    let logged = || {
        let lines = fs::read_to_string(&log).unwrap();
        let mut entries: Vec<Value> = lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        entries.sort_by_key(|entry| entry["server"].to_string());
        entries
    };

    let calls = "curl -s other.test 203.0.113.9 localhost:5432";
    let mut command = lab.command(USER, "--allow good.test:80 --log log", &format!("{calls}; read; {calls}"));
    command.stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = lab.host.enter(|| command.spawn().unwrap());
    wait_until("the log has the refusals", || log.exists() && logged().len() == 3);

    child.stdin.take().unwrap().write_all(b"\n").unwrap();
    let summary = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    for server in ["203.0.113.9:80 (TCP", "localhost:5432 (TCP"] {
        assert!(summary.contains(&format!("{server}, 2 times)")), "{summary}");
    }

    let to_stderr = lab.run(USER, "--allow good.test:80 --log -", "curl -s other.test");
    let first: Value = serde_json::from_str(to_stderr.err.lines().next().unwrap()).unwrap();
    assert_eq!([&first["server"], &first["protocol"]], ["other.test", "DNS"]);

    let advised: Vec<Value> = logged().iter().map(|entry| entry["advice"].clone()).collect();
    assert_eq!(advised, ["--allow 203.0.113.9:80", "--host-port 5432", "--allow other.test:443"]);
}

#[test]
fn a_command_on_a_network_has_the_given_name() {
    need!(can_run());
    let SandboxLab { host, outside: _outside, zone: _zone, .. } = SandboxLab::new();
    let host = Host::start(host, "198.51.100.1".parse::<IpAddr>().unwrap(), &[]);
    host.ok("network create blue --subnet 10.1.0.0/24");

    let mut command = Command::new(binary());
    command.env_clear().env("PATH", "/usr/bin:/bin").arg("--socket").arg(host.socket());
    command.args(["run", "--network", "blue", "--name", "job", "getent", "hosts", "job.blue"]);
    let output = host.ns.enter(|| Output::of(&mut command));
    assert!(output.out.starts_with("10.1.0."), "{output:?}");
}
