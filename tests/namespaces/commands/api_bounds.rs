//! What clients of the API can make the daemon hold, and how much of their input errors repeat.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::thread;

use serde_json::json;

use support::cluster::memory;
use support::fabric::Fabric;
use support::http::{answer, connect};
use support::netns::Netns;
use support::{root, wait_until};

#[test]
fn unfinished_bodies_take_bounded_memory_and_time() {
    need!(root());
    let fabric = Fabric::new();
    let host = fabric.host(1);
    let (before, body, socket) = (memory(&host, "VmRSS:"), vec![b' '; 4_000_000], host.socket());
    let send = || {
        let mut stream = connect(&socket);
        let head = "POST /v1/networks HTTP/1.1\r\nHost: x\r\nContent-Length: 4000001\r\n\r\n";
        stream.write_all(head.as_bytes()).unwrap();
        // Fails if the daemon gives up before it has room for this body.
        let _ = stream.write_all(&body);
        answer(stream).map(|answer| answer.status)
    };
    thread::scope(|scope| {
        let clients: Vec<_> = (0..50).map(|_| scope.spawn(send)).collect();
        wait_until("bodies are read", || memory(&host, "VmRSS:") > before + 16_000);
        host.ok("network create red");
        clients.into_iter().for_each(|client| assert_eq!(client.join().unwrap(), Some(408)));
    });
    let grown = memory(&host, "VmHWM:") - before;
    assert!(grown < 100_000, "{grown} KiB more");
}

#[test]
fn silent_clients_make_room_for_others() {
    need!(root());
    vxmesh::host::os::descriptors::raise();
    let fabric = Fabric::new();
    let host = fabric.host(1);
    let silent: Vec<UnixStream> = (0..600).map(|_| connect(&host.socket())).collect();
    host.ok("status");
    let closed = silent.into_iter().filter_map(|mut stream| stream.write_all(b"G").err()).count();
    assert!(closed >= 600 - 512, "{closed} are closed");
}

#[test]
fn errors_name_the_limit_and_repeat_little_of_the_input() {
    need!(root());
    let fabric = Fabric::new();
    let (host, container) = (fabric.host(1), Netns::new("box"));
    host.ok("network create red --subnet 10.1.0.0/24");
    let long = "x".repeat(100_000);
    let attach = |origin| json!({ "network": "red", "sandbox": { "netns": container.name() }, "origin": origin });
    for (path, request, words) in [
        ("/v1/endpoints", attach(json!({ "engine": long })), "the maximum is 1024"),
        ("/v1/endpoints", attach(json!({ "engine": "e", "domain": long })), "the maximum is 253"),
        ("/v1/networks", json!({ "name": long }), "xxx…xxx"),
        ("/v1/networks", json!({ "name": "blue", long.as_str(): 1 }), "unknown field"),
    ] {
        let answer = host.api("POST", path, &request);
        assert_eq!(answer.status, 400, "{words}");
        assert!(answer.message().contains(words) && answer.message().len() < 1000, "{answer:?}");
    }
    let attach = format!("attach red --netns {}", container.name());
    for (line, words) in [
        (format!("{attach} --ip {long}"), "xxx…xxx"),
        (format!("{attach} --publish 1-65535:1-65535"), "the maximum is 20000"),
        ("service create web --network red --publish 1-65535:1-65535".to_owned(), "the maximum is 20000"),
    ] {
        let refused = host.try_line(&line);
        assert!(refused.err.contains(words) && refused.err.len() < 1000, "{refused:?}");
    }
    assert!(host.endpoints().is_empty());
}
