//! Hosts behind real NAT routers.

mod forwarded;
mod hidden;
mod household;
mod long;
mod moves;
mod relayed;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use vxmesh::api::NatPath;

use support::cluster::Container;
use support::host::Host;
use support::netns::{Netns, Output};
use support::{CONVERGENCE_WAIT, SHORT_WAIT, holds_within, root, tool, wait_until};

fn can_run() -> Result<(), String> {
    root().and_then(|()| tool("nft"))
}

fn try_join(host: &Host, member: &Host) -> Output {
    host.try_line(&format!("cluster join --token {} {}", member.token(), member.vtep))
}

fn restart_with(host: &mut Host, arguments: &[&str]) {
    host.terminate();
    host.arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    host.restart();
}

/// The way of the frames from one host to another.
fn path(from: &Host, to: &Host) -> NatPath {
    let node = from.nodes().into_iter().find(|node| node.name == to.ns.name());
    node.and_then(|node| node.path).unwrap_or_default()
}

fn wait_ok(hosts: &[&Host]) {
    for host in hosts {
        let is_ok = holds_within(CONVERGENCE_WAIT, || host.status().problems.is_empty());
        assert!(is_ok, "{:#?}", host.status().problems);
    }
}

/// Checks that a client's bytes to `at` arrive at port 80 of the container.
fn assert_leads_to(client: &Netns, at: SocketAddr, server: &Container) {
    let listener = server.ns.bind(|| TcpListener::bind((server.ip, 80)));
    listener.set_nonblocking(true).unwrap();
    let mut clients = Vec::new();
    let mut accepted = None;
    wait_until(&format!("{at} leads to the container"), || {
        if let Ok(mut stream) = client.enter(|| TcpStream::connect_timeout(&at, Duration::from_secs(1))) {
            let _ = stream.write_all(b"hello");
            clients.push(stream);
        }
        accepted = listener.accept().ok();
        accepted.is_some()
    });
    let (mut stream, mut greeting) = (accepted.unwrap().0, [0; 5]);
    stream.set_read_timeout(Some(SHORT_WAIT)).unwrap();
    stream.read_exact(&mut greeting).unwrap();
    assert_eq!(&greeting, b"hello");
}

/// Whether the host's log reports that UDP to or from the data port is blocked.
fn blames_data_port(host: &Host) -> bool {
    let log = host.log();
    ["UDP 4789", "UDP port 4789", "reaching port 4789"].iter().any(|words| log.contains(words))
}
