//! Creates a network and attaches a network namespace to it, through the daemon's API. As root:
//!
//! ```text
//! ip netns add box
//! cargo run --example attach -- web box
//! ip netns exec box ip address
//! ```
//!
//! `VXMESH_SOCKET` names another daemon's socket.

use std::env;

use anyhow::bail;
use vxmesh::api::{Attach, NetworkCreate, Sandbox};
use vxmesh::client::Client;

fn main() -> anyhow::Result<()> {
    let mut arguments = env::args().skip(1);
    let (Some(name), Some(netns), None) = (arguments.next(), arguments.next(), arguments.next()) else {
        bail!("usage: attach NETWORK NETNS");
    };
    let client = Client::from_env()?;

    // Requests gain fields in later versions, so `..Default::default()` keeps this program compiling.
    let network = client.create_network(&NetworkCreate { name, ..Default::default() })?;
    let request = Attach { network: network.id, sandbox: Sandbox::Netns(netns), ..Default::default() };
    let endpoint = client.attach(&request)?;
    println!("{} has {:?} on {}", endpoint.name, endpoint.addresses, endpoint.network);
    Ok(())
}
