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
use vxmesh::api::{self, Attach, Endpoint, Network, NetworkCreate, Sandbox};
use vxmesh::client::{Client, path};

fn main() -> anyhow::Result<()> {
    let Ok([network, netns]) = <[String; 2]>::try_from(Vec::from_iter(env::args().skip(1))) else {
        bail!("usage: attach NETWORK NETNS");
    };
    let socket = env::var_os("VXMESH_SOCKET").unwrap_or(api::DEFAULT_SOCKET.into());
    let endpoint = create_and_attach(&Client::new(socket.into())?, network, netns)?;
    println!("{} has {:?} on {}", endpoint.name, endpoint.addresses, endpoint.network);
    Ok(())
}

fn create_and_attach(client: &Client, name: String, netns: String) -> anyhow::Result<Endpoint> {
    // Requests gain fields in later versions, so `..Default::default()` keeps this program compiling.
    let request = NetworkCreate { name, ..Default::default() };
    let network: Network = client.post(&path(&["networks"]), &request)?;

    let request = Attach { network: network.id, sandbox: Sandbox::Netns(netns), ..Default::default() };
    client.post(&path(&["endpoints"]), &request)
}
