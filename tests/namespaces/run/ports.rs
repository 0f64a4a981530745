//! `vxmesh run` between the host's localhost and the command's, and the bad input of these options.

use std::net::TcpListener;

use crate::run::basics::{SandboxLab, USER, can_run, finish, serve_http};
use support::netns::Output;
use support::tool;

/// Serves `hello` at 127.0.0.1:5173 and [::1]:5174, until its input ends.
const DEV_SERVER: &str = r#"python3 -c '
import socket, sys, threading
def serve(listener):
    while True:
        with listener.accept()[0] as client:
            client.recv(9999)
            client.sendall(b"HTTP/1.0 200 OK\r\n\r\nhello\n")
for address, family in [(("127.0.0.1", 5173), socket.AF_INET), (("::1", 5174), socket.AF_INET6)]:
    threading.Thread(target=serve, args=[socket.create_server(address, family=family)], daemon=True).start()
print(flush=True)
sys.stdin.read()'"#;

#[test]
fn only_the_hosts_localhost_reaches_a_published_port() {
    need!(can_run().and_then(|()| tool("/usr/bin/python3")));
    let lab = SandboxLab::new();
    let child = lab.spawn("--publish 5173-5175", DEV_SERVER);

    for server in ["127.0.0.1:5173", "[::1]:5173", "127.0.0.1:5174"] {
        assert_eq!(lab.host.run(&format!("curl -sS --noproxy * {server}")).trim(), "hello", "{server}");
    }
    assert!(!lab.host.try_run("curl -sS --noproxy * 127.0.0.1:5175").ok());
    assert!(!lab.outside.try_run("curl -sS --noproxy * 198.51.100.1:5173").ok());
    finish(child);
}

#[test]
fn a_range_of_host_ports_may_be_longer_than_the_limit_of_open_files() {
    need!(can_run());
    let lab = SandboxLab::new();
    for port in [8000, 9000, 9001] {
        serve_http(lab.host.bind(|| TcpListener::bind(("127.0.0.1", port))));
    }

    let line =
        "ulimit -Sn 1024; vxmesh run --host-port 8000-9000 -- curl -s localhost:8000 localhost:9000 localhost:9001";
    let output = lab.host.enter(|| Output::of(&mut lab.program(USER, &["bash", "-c", line])));
    assert_eq!(output.out, "hello\nhello\n", "{output:?}");
    assert_eq!(output.err, "vxmesh: refused: localhost:9001 (TCP, once). To allow it, add: --host-port 9001\n");
}

#[test]
fn a_bad_port_log_or_proxy_is_one_sentence_and_starts_nothing() {
    need!(can_run());
    let lab = SandboxLab::new();
    let _taken = ["127.0.0.1:5173", "[::1]:5180"].map(|address| lab.host.bind(|| TcpListener::bind(address)));

    let cases = [
        ("vxmesh run --publish 5170-5175", "port 5173 for --publish is in use"),
        ("vxmesh run --publish 5180", "port 5180 for --publish is in use"),
        ("vxmesh run --publish 80", "needs root"),
        ("vxmesh run --publish 9-8", "the lower port first"),
        ("vxmesh run --host-port 1-65535", "cannot forward 65535 localhost ports"),
        ("vxmesh run --publish 8000 --allow localhost:8000", "would create a loop"),
        ("vxmesh run --allow localhost", "needs a TCP port"),
        ("vxmesh run --learn --name job", "--network"),
        ("vxmesh run --learn --log /etc/refused", "cannot write to /etc/refused"),
        ("vxmesh run --learn --log /dev/full", "cannot write to /dev/full"),
        ("https_proxy=socks5://proxy.test:1080 vxmesh run --learn", "$https_proxy is set to a socks5:// proxy"),
    ];
    for (start, part) in cases {
        let line = format!("{start} -- touch ran");
        let output = lab.host.enter(|| Output::of(&mut lab.program(USER, &["sh", "-c", &line])));
        assert!(output.code == Some(125) && output.err.contains(part), "{line}: {output:?}");
        assert!(output.err.lines().count() == 1 && !lab.path("home/ran").exists(), "{line}: {output:?}");
    }
}
