//! Each verb's request to the daemon, and its output.

use std::os::unix::net::UnixListener;
use std::process::Stdio;

use serde_json::{Value, json};

use crate::fake::FakeDaemon;
use crate::{err, ok, run, run_at, text, vxmesh};

pub(crate) fn network(name: &str) -> Value {
    json!({
        "Name": name, "Id": "0123456789abcdef".repeat(4), "Created": "2026-01-02T03:04:05Z",
        "Scope": "swarm", "Driver": "vxmesh", "EnableIPv6": true,
        "IPAM": {"Driver": "default", "Allocator": "vxmesh", "Config": [
            {"Subnet": "10.1.0.0/24", "Gateway": "10.1.0.1"},
            {"Subnet": "fd00:1::/64", "Gateway": "fd00:1::1"},
        ]},
        "Internal": false, "VNI": 4096, "MTU": 1450,
        "Containers": {"fe".repeat(32): {
            "Name": "box1", "EndpointID": "fe".repeat(32), "MacAddress": "02:42:0a:01:00:02",
            "IPv4Address": "10.1.0.2/24", "IPv6Address": "",
        }},
        "Options": {"multicast": "true"}, "Labels": {},
        "Peers": [{"Name": "192.0.2.9", "IP": "192.0.2.9"}],
    })
}

pub(crate) fn endpoint(name: &str, holder: Value) -> Value {
    json!({
        "id": "fe".repeat(32), "name": name, "network": "web",
        "network_id": "0123456789abcdef".repeat(4), "mac": "02:42:0a:01:00:02",
        "addresses": ["10.1.0.2/24"], "gateways": ["10.1.0.1"], "aliases": [],
        "default_route": true, "created": "2026-01-02T03:04:05Z", "holder": holder,
    })
}

pub(crate) fn status() -> Value {
    json!({
        "version": "0.1.0", "name": "host-a", "pid": 77, "uptime": 3723,
        "data_dir": "/var/lib/vxmesh", "docker": "/run/docker.sock",
        "underlay": {"vtep": "192.0.2.1", "interface": "eth9", "mtu": 1500, "port": 4789},
        "offload": [
            {"name": "tap", "active": true, "reason": ""},
            {"name": "udp-gso", "active": false, "reason": "turned off by --udp-gso off"},
        ],
        "cluster": {
            "id": "fedcba9876543210", "nodes": 3, "up": 2, "control": "192.0.2.1:7946",
            "health": 2, "key": 5, "level": "0.1", "older": ["host-c"], "differing": ["host-b"],
            "refused": [
                {"node": "host-c", "reason": "future-version", "count": 7},
                {"node": "", "reason": "bad-seal", "count": 9},
            ],
            "capacity": [
                {"resource": "vni", "total": 16773120, "used": 2, "shares": [
                    {"node": "host-a", "owned": 9000, "free": 8998},
                    {"node": "host-b", "owned": 16764120, "free": 16764120},
                ]},
            ],
        },
        "encrypted": {
            "ciphers": [
                {"name": "AES-256-GCM", "nanoseconds": 285},
                {"name": "ChaCha20-Poly1305", "nanoseconds": 750},
            ],
            "networks": [{
                "name": "red", "id": "ab".repeat(32), "sealed": 12, "opened": 11,
                "clear_refused": 3, "clear_sent": 0, "clear_accepted": 0,
                "unreachable": [{"node": "host-c", "reason": "host-c sleeps"}],
            }],
            "sessions": [
                {
                    "node": "host-b", "wanted": true, "cipher": "AES-256-GCM", "age": 3723,
                    "handshake": 61, "handshakes": 32, "sealed": 12, "opened": 11,
                    "drops": {"replayed": 4}, "trouble": null,
                },
                {
                    "node": "host-c", "wanted": true, "cipher": null, "age": null,
                    "handshake": null, "handshakes": 0, "sealed": 0, "opened": 0,
                    "drops": {}, "trouble": "host-c sleeps",
                },
            ],
        },
        "networks": 2, "services": 1, "endpoints": 3, "remote_endpoints": 4,
        "counters": {
            "local_frames": 2, "local_bytes": 100, "socket_overflow": 3, "tap_writes": 0,
            "tap_write_bytes": 0, "tap_reads": 4, "tap_read_bytes": 200000, "udp_sends": 2, "udp_send_bytes": 98304,
        },
        "drops": [{"reason": "guard-mac", "frames": 12, "explanation": " A source MAC that is not the endpoint's."}],
        "problems": [{"what": "the underlay's MTU shrank", "seconds": 3723}],
    })
}

#[test]
fn says_where_the_daemon_was_looked_for() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("vxmesh.sock");
    let expected = format!(
        "vxmesh: the daemon does not answer at {}: start it with \"vxmesh daemon\" \
         or specify its socket with --socket\n",
        socket.display()
    );
    let output = run(&["status", "--socket", socket.to_str().unwrap()]);
    assert_eq!(err(&output, 1), expected);
    let output = vxmesh(&["network", "ls"]).env("VXMESH_SOCKET", &socket).output().unwrap();
    assert_eq!(err(&output, 1), expected);
    // A killed daemon leaves its socket behind.
    let left = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None).unwrap();
    left.bind(&socket2::SockAddr::unix(&socket).unwrap()).unwrap();
    let output = run(&["status", "--socket", socket.to_str().unwrap()]);
    assert_eq!(err(&output, 1), expected);
}

#[test]
fn a_users_stopped_daemon_is_started_by_its_unit() {
    let home = tempfile::tempdir().unwrap();
    let advice = || {
        let mut status = vxmesh(&["status"]);
        status.env("VXMESH_SOCKET", home.path().join("run/vxmesh/vxmesh.sock"));
        status.env("HOME", home.path()).env_remove("XDG_CONFIG_HOME");
        err(&status.output().unwrap(), 1).to_owned()
    };
    let units = home.path().join(".config/systemd/user");
    std::fs::create_dir_all(&units).unwrap();
    std::fs::write(units.join("vxmesh.service"), "").unwrap();
    assert!(advice().contains("\"vxmesh daemon\""), "the user's systemd does not run");

    std::fs::create_dir_all(home.path().join("run/systemd")).unwrap();
    assert!(advice().contains("\"systemctl --user start vxmesh\""));
}

#[test]
fn a_daemon_that_hangs_up_is_an_error() {
    let daemon = FakeDaemon::start([]);
    let output = run_at(&daemon, &["status"]);
    assert!(err(&output, 1).contains("closed the connection"), "{}", text(&output.stderr));
}

#[test]
fn the_daemons_sentence_is_the_users_sentence() {
    let daemon = FakeDaemon::start([(409, json!({"message": "network web has 2 endpoints"}))]);
    let output = run_at(&daemon, &["network", "rm", "web"]);
    assert_eq!(err(&output, 1), "vxmesh: network web has 2 endpoints\n");
    let daemon = FakeDaemon::start([(404, json!("nothing like it"))]);
    let output = run_at(&daemon, &["status"]);
    assert!(err(&output, 1).starts_with("vxmesh: the daemon answered GET /v1/status with 404"));
}

#[test]
fn an_error_is_judged_by_its_code_and_without_one_by_its_status() {
    use vxmesh::api::ErrorCode;
    use vxmesh::client::{Client, Rejected};

    for (status, body, code) in [
        (404, json!({"message": "there is nothing at all", "code": "not_found"}), ErrorCode::NotFound),
        (404, json!({"message": "other words", "code": "unknown_request"}), ErrorCode::UnknownRequest),
        (409, json!({"message": "no", "code": "of_a_later_version"}), ErrorCode::Later),
        (409, json!({"message": "no"}), ErrorCode::Conflict),
    ] {
        let daemon = FakeDaemon::start([(status, body.clone())]);
        let error = Client::new(daemon.socket()).unwrap().get::<Value>("/v1/x").unwrap_err();
        assert_eq!(error.downcast_ref::<Rejected>().map(|error| error.code), Some(code), "{body}");
    }
}

#[test]
fn ping_passes_on_an_ambiguous_name_whatever_the_words() {
    let ambiguous = json!({"message": "choose one", "code": "conflict"});
    let daemon = FakeDaemon::start([(200, json!([])), (409, ambiguous)]);
    assert_eq!(err(&run_at(&daemon, &["ping", "db"]), 1), "vxmesh: choose one\n");
}

#[test]
fn network_create_posts_all_options_and_prints_the_id() {
    let daemon = FakeDaemon::start([(201, network("web"))]);
    let output = run_at(
        &daemon,
        &[
            "network",
            "create",
            "web",
            "--subnet",
            "10.1.0.0/24",
            "--subnet",
            "fd00:1::/64",
            "--gateway",
            "10.1.0.1",
            "--ip-range",
            "10.1.0.128/25",
            "--vni",
            "4096",
            "--mtu",
            "1400",
            "--internal",
            "-o",
            "multicast=true",
            "--label",
            "team=a=b",
            "--label",
            "x",
        ],
    );
    assert_eq!(ok(&output), "0123456789abcdef".repeat(4) + "\n");
    let [request] = &daemon.requests()[..] else { panic!("one request") };
    assert_eq!(request.line, "POST /v1/networks");
    assert_eq!(
        request.body,
        json!({
            "name": "web", "subnets": ["10.1.0.0/24", "fd00:1::/64"], "gateways": ["10.1.0.1"],
            "ip_range": "10.1.0.128/25", "vni": 4096, "mtu": 1400, "internal": true,
            "options": {"multicast": "true"}, "labels": {"team": "a=b", "x": ""},
        })
    );
}

#[test]
fn network_ls_draws_a_table_or_json() {
    let networks = || (200, json!([network("web")]));
    let remote = json!({"remote": {"vtep": "192.0.2.2", "node": "host-b"}});
    let endpoints = (200, json!([endpoint("a", remote.clone()), endpoint("b", remote)]));
    let daemon = FakeDaemon::start([networks(), endpoints, networks(), networks(), networks()]);
    let output = run_at(&daemon, &["network", "ls"]);
    let lines: Vec<Vec<&str>> = ok(&output).lines().map(|l| l.split("   ").map(str::trim).collect()).collect();
    let mut header = lines[0].clone();
    header.retain(|cell| !cell.is_empty());
    assert_eq!(header, ["NETWORK ID", "NAME", "VNI", "SUBNETS", "MTU", "ENDPOINTS"]);
    let mut row = lines[1].clone();
    row.retain(|cell| !cell.is_empty());
    let subnets = "10.1.0.0/24,fd00:1::/64";
    assert_eq!(row, ["0123456789ab", "web", "4096", subnets, "1450", "2"]);

    let output = run_at(&daemon, &["network", "ls", "--format", "json"]);
    assert_eq!(serde_json::from_str::<Value>(ok(&output)).unwrap(), json!([network("web")]));
    assert_eq!(ok(&run_at(&daemon, &["network", "ls", "-q"])), "0123456789ab\n");
    let output = run_at(&daemon, &["network", "ls", "-q", "--no-trunc"]);
    assert_eq!(ok(&output), "0123456789abcdef".repeat(4) + "\n");
}

#[test]
fn network_inspect_prints_dockers_json_and_goes_on_past_a_missing_one() {
    let missing = json!({"message": "no network db: see vxmesh network ls"});
    let daemon = FakeDaemon::start([(404, missing), (200, network("web"))]);
    let output = run_at(&daemon, &["network", "inspect", "db", "web"]);
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(text(&output.stderr), "vxmesh: no network db: see vxmesh network ls\n");
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(printed, json!([network("web")]));
    let lines: Vec<String> = daemon.requests().into_iter().map(|r| r.line).collect();
    assert_eq!(lines, ["GET /v1/networks/db", "GET /v1/networks/web"]);
}

#[test]
fn network_inspect_has_a_short_form() {
    let daemon = FakeDaemon::start([(200, network("web"))]);
    let output = run_at(&daemon, &["network", "inspect", "web", "--format", "table"]);
    let words: Vec<&str> = ok(&output).split_whitespace().collect();
    for expected in ["web", "4096", "10.1.0.1,fd00:1::1", "multicast=true", "box1", "192.0.2.9"] {
        assert!(words.contains(&expected), "{expected} in {words:?}");
    }
}

#[test]
fn rm_prints_what_it_removed() {
    let daemon = FakeDaemon::start([(204, Value::Null), (204, Value::Null)]);
    assert_eq!(ok(&run_at(&daemon, &["network", "rm", "web", "a/b"])), "web\na/b\n");
    let lines: Vec<String> = daemon.requests().into_iter().map(|r| r.line).collect();
    assert_eq!(lines, ["DELETE /v1/networks/web", "DELETE /v1/networks/a%2Fb"]);
}

#[test]
fn prune_asks_nobody_where_there_is_no_terminal() {
    let daemon = FakeDaemon::start([(200, json!({"networks": ["old", "older"]}))]);
    assert_eq!(ok(&run_at(&daemon, &["network", "prune"])), "old\nolder\n");
    let [request] = &daemon.requests()[..] else { panic!("one request") };
    assert_eq!((request.line.as_str(), &request.body), ("POST /v1/networks/prune", &Value::Null));
}

#[test]
fn attach_posts_all_options_and_prints_the_id() {
    let holder = json!({"local": {"sandbox": {"netns": "box1"}, "ifname": "eth0", "tap": "fast"}});
    let daemon = FakeDaemon::start((0..3).map(|_| (201, endpoint("box1", holder.clone()))));
    let output = run_at(
        &daemon,
        &[
            "attach",
            "web",
            "--netns",
            "ns/box1",
            "--name",
            "box1",
            "--ifname",
            "eth1",
            "--ip",
            "10.1.0.2",
            "--ip",
            "fd00:1::2",
            "--mac",
            "02:42:0a:01:00:02",
            "--alias",
            "db",
            "--publish",
            "mode=host,published=8080,target=80,bind=eth0",
            "--resolv-conf",
            "ns/resolv.conf",
        ],
    );
    assert_eq!(ok(&output), "fe".repeat(32) + "\n");
    ok(&run_at(&daemon, &["attach", "web", "--pid", "42"]));
    let output = run_at(&daemon, &["attach", "web", "--tap", "vm0", "--format", "json"]);
    let printed: Value = serde_json::from_str(ok(&output)).unwrap();
    assert_eq!(printed, endpoint("box1", holder));

    let [netns, pid, tap] = &daemon.requests()[..] else { panic!("three requests") };
    assert_eq!(netns.line, "POST /v1/endpoints");
    let here = std::env::current_dir().unwrap().join("ns/box1");
    let resolv_conf = here.with_file_name("resolv.conf");
    assert_eq!(
        netns.body,
        json!({
            "network": "web", "sandbox": {"netns": here}, "name": "box1", "ifname": "eth1",
            "ips": ["10.1.0.2", "fd00:1::2"], "mac": "02:42:0a:01:00:02", "aliases": ["db"],
            "published": [{
                "published": 8080, "target": 80, "protocol": "tcp", "mode": "host", "bind": "eth0",
            }],
            "resolv_conf": resolv_conf,
        })
    );
    assert_eq!(pid.body["sandbox"], json!({"pid": 42}));
    assert_eq!(tap.body["sandbox"], json!({"tap": "vm0"}));
}

#[test]
fn endpoints_are_listed_and_detached() {
    let holder = json!({"remote": {"vtep": "192.0.2.2", "node": "host-b"}});
    let daemon = FakeDaemon::start([
        (
            200,
            json!([
                endpoint("box2", holder),
                endpoint("box3", json!({"remote": {"vtep": "192.0.2.3", "node": "host-c"}})),
            ]),
        ),
        (204, Value::Null),
    ]);
    let output = run_at(&daemon, &["endpoint", "ls", "--network", "a b"]);
    let row = ok(&output).lines().nth(1).unwrap();
    assert!(row.starts_with("fefefefefefe   box2   web"), "{row}");
    assert!(row.ends_with("10.1.0.2    host-b"), "{row}");
    let row = ok(&output).lines().nth(2).unwrap();
    assert!(row.ends_with("10.1.0.2    host-c"), "{row}");
    assert_eq!(ok(&run_at(&daemon, &["detach", "box2"])), "box2\n");

    let lines: Vec<String> = daemon.requests().into_iter().map(|r| r.line).collect();
    assert_eq!(lines, ["GET /v1/endpoints?network=a%20b", "DELETE /v1/endpoints/box2"]);
}

#[test]
fn detach_selects_endpoints_of_this_host() {
    let holder = json!({"local": {"sandbox": {"netns": "box1"}, "ifname": "eth0", "tap": "fast"}});
    let daemon = FakeDaemon::start([(200, json!([endpoint("box1", holder)])), (204, Value::Null)]);
    let detach = ["detach", "--network", "web", "--netns", "box1", "--drain", "5"];
    assert_eq!(ok(&run_at(&daemon, &detach)), "box1\n");
    let lines: Vec<String> = daemon.requests().into_iter().map(|r| r.line).collect();
    let delete = format!("DELETE /v1/endpoints/{}?drain=5", "fe".repeat(32));
    assert_eq!(lines, ["GET /v1/endpoints?network=web&netns=box1&here=true".to_owned(), delete]);
}

#[test]
fn vteps_are_added_listed_and_removed() {
    let daemon = FakeDaemon::start([(204, Value::Null), (200, json!(["192.0.2.9", "fd00::9"])), (204, Value::Null)]);
    assert_eq!(ok(&run_at(&daemon, &["vtep", "add", "web", "fd00::9"])), "fd00::9\n");
    assert_eq!(ok(&run_at(&daemon, &["vtep", "ls", "web"])), "192.0.2.9\nfd00::9\n");
    assert_eq!(ok(&run_at(&daemon, &["vtep", "rm", "web", "192.0.2.9"])), "192.0.2.9\n");
    let lines: Vec<String> = daemon.requests().into_iter().map(|r| r.line).collect();
    assert_eq!(
        lines,
        [
            "PUT /v1/networks/web/vteps/fd00%3A%3A9",
            "GET /v1/networks/web/vteps",
            "DELETE /v1/networks/web/vteps/192.0.2.9",
        ]
    );
}

#[test]
fn a_healthy_status_is_short_and_grows_by_what_a_person_can_act_on() {
    let page = |cluster: Value| {
        let mut status = status();
        status["problems"] = json!([]);
        status["cluster"].as_object_mut().unwrap().extend(cluster.as_object().unwrap().clone());
        ok(&run_at(&FakeDaemon::start([(200, status)]), &["status"])).to_owned()
    };
    let healthy = "\
ok

  name        host-a
  version     0.1.0
  up          1h 2m 3s
  VTEP        192.0.2.1
  hosts       2 of 3 up
  networks    2
  services    1
  endpoints   3 here, 4 on other hosts
";
    assert_eq!(page(json!({ "older": [], "differing": [] })), healthy);
    let page = page(json!({ "health": 4 }));
    let more = page.strip_prefix(healthy).unwrap().lines().filter_map(|line| line.split_whitespace().next());
    assert_eq!(more.collect::<Vec<_>>(), ["health", "level", "tables"]);
}

#[test]
fn a_problems_code_is_in_the_json_and_among_all_details() {
    let mut status = status();
    status["problems"][0]["code"] = json!("disk_full");
    let shown = |arguments: &[&str]| ok(&run_at(&FakeDaemon::start([(200, status.clone())]), arguments)).to_owned();

    assert!(!shown(&["status"]).contains("disk_full"));
    assert!(shown(&["status", "--all"]).contains(" shrank (for 1h 2m 3s) [disk_full]\n"));
    let printed: Value = serde_json::from_str(&shown(&["status", "--format", "json"])).unwrap();
    assert_eq!(printed["problems"], status["problems"]);
}

#[test]
fn a_problem_has_a_line_for_each_part() {
    let mut status = status();
    status["problems"] = json!([{
        "what": "all in one line", "seconds": 5, "summary": "port 80 is closed", "effect": "clients fail",
        "cause": "nginx\n has it",
        "remedies": [{"action": "stop it"}, {"when": "if it is needed", "action": "move it"}],
    }]);

    let output = run_at(&FakeDaemon::start([(200, status)]), &["status"]);
    let page = "\
1 problem
  port 80 is closed (for 5s)
    Clients fail.
    Cause: nginx\\u000a has it
    To do: stop it
    If it is needed: move it
";
    assert!(ok(&output).starts_with(page), "{}", ok(&output));
}

#[test]
fn the_status_of_the_cluster_has_problems_by_host_and_no_control_characters() {
    let hostile = "x\u{1b}[2J\nok";
    let problems = json!([
        {"what": "", "seconds": u64::MAX, "code": hostile, "summary": hostile, "effect": hostile, "cause": hostile,
         "remedies": [{"when": hostile, "action": hostile}], "hosts": [hostile], "host_ids": ["4"]},
        {"what": "node c does not answer", "seconds": 0, "hosts": ["a", "b"], "host_ids": ["1", "2"]},
    ]);
    let status = json!({
        "checked": ["a", "b"], "checked_ids": ["1", "2"], "unchecked": ["c"], "unchecked_ids": ["3"],
        "problems": problems, "notes": [hostile],
    });

    let output = run_at(&FakeDaemon::start([(200, status)]), &["status", "--cluster", "--all", "--check"]);
    let page = text(&output.stdout);
    assert_eq!(output.status.code(), Some(1));
    assert!(page.starts_with("2 problems\n\nReported by a, b\n  node c does not answer\n"), "{page}");
    assert!(page.contains("\n2 of 3 hosts checked\n"), "{page}");
    assert_eq!(page.matches(r"\u001b[2J\u000aok").count(), 8, "{page}");
}

#[test]
fn the_status_of_the_cluster_says_which_of_two_hosts_with_one_name_has_a_problem() {
    let ids = ["1".repeat(64), "2".repeat(64)];
    let problem = |port: u16, id: &str| {
        let what = format!("port {port} is closed on this host");
        json!({"what": what, "seconds": 0, "hosts": ["nuc"], "host_ids": [id]})
    };
    let problems = [problem(80, &ids[0]), problem(443, &ids[1])];
    let status =
        json!({"checked": ["nuc", "nuc"], "checked_ids": ids, "unchecked": [], "problems": problems, "notes": []});
    let daemon = FakeDaemon::start([(200, status.clone()), (200, status.clone())]);

    let page = "\
2 problems

Reported by nuc (111111111111)
  port 80 is closed on host nuc (111111111111)

Reported by nuc (222222222222)
  port 443 is closed on host nuc (222222222222)

2 of 2 hosts checked
";
    assert_eq!(ok(&run_at(&daemon, &["status", "--cluster"])), page);
    let output = run_at(&daemon, &["status", "--cluster", "--format", "json"]);
    assert_eq!(serde_json::from_str::<serde_json::Value>(ok(&output)).unwrap(), status);
}

#[test]
fn status_reads_well_and_as_json() {
    let daemon = FakeDaemon::start((0..4).map(|_| (200, status())));
    let short = run_at(&daemon, &["status"]);
    let verdict = "1 problem\n  the underlay's MTU shrank (for 1h 2m 3s)\n\n  name ";
    assert!(ok(&short).starts_with(verdict) && !ok(&short).contains("Drops"), "{}", ok(&short));
    let check = run_at(&daemon, &["status", "--check"]);
    assert_eq!(check.status.code(), Some(1));
    assert_eq!(text(&check.stderr), "vxmesh: found 1 problem\n");
    let output = run_at(&daemon, &["status", "--all"]);
    let page = ok(&output);
    for line in [
        "Host\n  name        host-a\n",
        "  up          1h 2m 3s\n",
        "  endpoints   3 here, 4 on other hosts\n  Docker      /run/docker.sock\n",
        "Cluster\n  id        fedcba9876543210\n  hosts     2 of 3 up\n",
        "  health    2 (sometimes slow, so it waits longer for other hosts)\n  key       5\n",
        "  level     0.1 until these hosts are upgraded or removed with `vxmesh node rm NODE`: host-c\n",
        "  tables    out of sync with host-b\n",
        "Capacity\n  RESOURCE   TOTAL      USED   SHARES\n",
        "  vni        16773120   2      host-b 16764120 (16764120 free), host-a 9000 (8998 free)\n",
        "Refused\n  host-c      future-version   7\n  (unknown)   bad-seal         9\n",
        "Underlay\n  VTEP        192.0.2.1\n",
        "Ciphers\n  AES-256-GCM         285 ns per full-size packet\n",
        "  NETWORK   SEALED   OPENED   CLEAR REFUSED   CLEAR SENT   CLEAR TAKEN   STATE\n",
        "  red       12       11       3               0            0             no traffic to host-c: \
         host-c sleeps\n",
        "  host-b   AES-256-GCM   1h 2m 3s   1m 1s ago   12       11       replayed=4\n",
        "  host-c   none          -          -           0        0        -            host-c sleeps\n",
        "  udp-gso   off   turned off by --udp-gso off\n",
        "Traffic\n  local frames      2   100 B       50 B each\n  socket overflow   3\n",
        "  tap reads         4   195.3 KiB   48.8 KiB each\n",
        "  tap writes        0   0 B         -\n",
        "Drops\n  guard-mac   12   A source MAC that is not the endpoint's.\n",
    ] {
        assert!(page.contains(line), "{line:?} in\n{page}");
    }
    assert!(!page.contains('\x1b'), "colours in a pipe");
    let output = run_at(&daemon, &["status", "--format", "json"]);
    assert_eq!(serde_json::from_str::<Value>(ok(&output)).unwrap(), status());
}

#[test]
fn events_are_lines_without_control_characters() {
    let event = json!({
        "id": 7, "node": "n1", "time": "2026-01-02T03:04:05Z", "level": "warn",
        "message": "port\u{1b}[2J taken", "fields": {"by": "a\nb\u{9b}", "at": "80"},
    });
    let node = json!({
        "id": "1f", "name": "n1", "this": true, "state": "up", "vtep": "192.0.2.1",
        "control": "192.0.2.1:7946", "version": "1", "start": "0", "votes": true, "endpoints": 0,
        "path_mtu": null, "seal": null,
    });
    let both = [(200, json!([node])), (200, json!([event]))];
    let daemon = FakeDaemon::start([both.clone(), both.clone(), both.clone(), both].concat());
    let output = run_at(&daemon, &["events"]);
    let line = "2026-01-02T03:04:05Z   n1   warn    port\\u001b[2J taken   at=80   by=a\\u000ab\\u009b\n";
    assert_eq!(ok(&output), line);
    let output = run_at(&daemon, &["events", "--format", "json"]);
    assert!(!ok(&output).trim_end().contains(char::is_control));
    assert_eq!(serde_json::from_str::<Value>(ok(&output)).unwrap(), event);
    run_at(&daemon, &["events", "--follow"]);
    let asked: Vec<String> = daemon.requests().into_iter().skip(4).map(|r| r.line).collect();
    // The last answer is no list of events, so the program asks for the daemon's version too.
    let expected = ["GET /v1/nodes", "GET /v1/events", "GET /v1/events?after=7", "GET /v1/status"];
    assert_eq!(asked, expected);
}

#[test]
fn a_frozen_daemon_is_given_up() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("vxmesh.sock");
    // Clients connect, and nobody accepts.
    let _frozen = UnixListener::bind(&socket).unwrap();
    let output = run(&["status", "--socket", socket.to_str().unwrap()]);
    assert!(err(&output, 1).contains("is not responding: restart it"), "{}", text(&output.stderr));
}

/// Labels and refusals of other hosts can have any characters.
#[test]
fn control_characters_do_not_reach_the_terminal() {
    let mut network = network("web");
    network["Labels"] = json!({"a": "\u{1b}[2J\u{9b}", "b": "1\n2\u{7f}"});
    let refusal = json!({"message": "host-b says: \u{1b}[2J\nvxmesh: all is well"});
    let daemon = FakeDaemon::start([
        (200, network.clone()),
        (200, network.clone()),
        (409, refusal),
        (200, json!({"networks": ["\u{1b}[2J"]})),
    ]);
    let output = run_at(&daemon, &["network", "inspect", "web", "--format", "table"]);
    let row = "LABELS     a=\\u001b[2J\\u009b,b=1\\u000a2\\u007f\n";
    assert!(ok(&output).contains(row), "{}", ok(&output));
    let output = run_at(&daemon, &["network", "inspect", "web"]);
    assert!(!ok(&output).contains(|c: char| c.is_control() && c != '\n'));
    assert_eq!(serde_json::from_str::<Value>(ok(&output)).unwrap(), json!([network]));
    let output = run_at(&daemon, &["network", "rm", "web"]);
    let expected = "vxmesh: host-b says: \\u001b[2J vxmesh: all is well\n";
    assert_eq!(err(&output, 1), expected);
    assert_eq!(ok(&run_at(&daemon, &["network", "prune", "--force"])), "\\u001b[2J\n");
}

#[test]
fn a_reader_that_goes_away_is_no_failure() {
    let many: Vec<Value> = (0..2000).map(|_| network("web")).collect();
    let daemon = FakeDaemon::start([(200, json!(many))]);
    let mut child = vxmesh(&["network", "ls", "--format", "json"])
        .env("VXMESH_SOCKET", daemon.socket())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), ""));
}
