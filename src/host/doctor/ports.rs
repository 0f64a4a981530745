//! Whether the daemon's ports are free, and who has them.

use std::net::Ipv4Addr;

use serde::Serialize;

use crate::core::tables::{Binding, Protocol};
use crate::host::bindings;

/// A port that the daemon needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Port {
    /// Its number.
    pub port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The traffic that uses the port.
    pub purpose: &'static str,
    /// Whether the daemon could have the port.
    pub free: bool,
    /// Who has it.
    pub why: Option<String>,
    /// Whether the daemon of this host has it.
    pub ours: bool,
}

/// Tries the ports of containers and of the cluster. `daemon` is the process id of this host's daemon.
pub fn examine((data, gossip): (u16, u16), daemon: Option<u32>) -> Vec<Port> {
    let wanted =
        [(data, Protocol::Udp, "containers"), (gossip, Protocol::Udp, "cluster"), (gossip, Protocol::Tcp, "cluster")];
    let own = daemon.map(|pid| format!("(process {pid}) "));
    let port = |(port, protocol, purpose)| {
        let binding = Binding { at: (Ipv4Addr::UNSPECIFIED, port).into(), udp: protocol == Protocol::Udp };
        let why = bindings::open(binding, true).err();
        let ours = own.as_ref().zip(why.as_ref()).is_some_and(|(own, why)| why.contains(own));
        Port { port, protocol, purpose, free: why.is_none(), why, ours }
    };
    wanted.map(port).into()
}
