//! The example program of the Rust library, at a real daemon.

#[path = "../../examples/attach.rs"]
#[expect(dead_code, reason = "its `main` only reads the arguments")]
mod example;

use vxmesh::client::Client;

use crate::common::lab::one_host;
use crate::common::netns::Netns;
use crate::common::root;

#[test]
fn the_example_creates_a_network_and_attaches_a_namespace() {
    need!(root());
    let (host, container) = (one_host(), Netns::new("box"));
    let client = Client::new(host.socket()).unwrap();
    let endpoint = example::create_and_attach(&client, "web".into(), container.name().into()).unwrap();
    assert_eq!(endpoint.network, "web");
    container.ping(endpoint.gateways[0]);
}
