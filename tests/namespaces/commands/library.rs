//! The example program of the Rust library, at a real daemon.

use std::process::Command;

use support::lab::one_host;
use support::netns::{Netns, Output};
use support::root;

#[test]
fn the_example_creates_a_network_and_attaches_a_namespace() {
    need!(root());
    let (host, container) = (one_host(), Netns::new("box"));
    let mut example = Command::new(env!("CARGO_BIN_EXE_attach-example"));
    let output = Output::of(example.args(["web", container.name()]).env("VXMESH_SOCKET", host.socket()));
    assert!(output.ok(), "{}", output.err);
    let [endpoint] = &host.endpoints()[..] else { panic!("{:?}", host.endpoints()) };
    assert_eq!(endpoint.network, "web");
    assert_eq!(output.out, format!("{} has {:?} on web\n", endpoint.name, endpoint.addresses));
    container.ping(endpoint.gateways[0]);
}
