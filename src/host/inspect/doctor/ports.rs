//! Whether the daemon's ports are free, and who has them.

use std::net::Ipv4Addr;

use nix::unistd::geteuid;
use serde::Serialize;
use vxmesh_controlplane::tables::{ListenSocket, Protocol};

use crate::host::process::bindings;

const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// A port that the daemon needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct PortFinding {
    pub port: u16,
    pub protocol: Protocol,
    /// The traffic that uses the port.
    pub purpose: &'static str,
    /// Whether the port could be bound.
    pub free: bool,
    /// Why the bind failed, with the owning process if it is known.
    pub why: Option<String>,
    /// Whether the daemon of this host has it.
    pub ours: bool,
    /// The process that has the port, if it is known.
    #[serde(skip)]
    pub holder_pid: Option<u32>,
}

impl PortFinding {
    /// Whether the bind may have failed only because this user cannot bind low ports.
    pub(crate) fn needs_privilege(&self) -> bool {
        self.port < FIRST_UNPRIVILEGED_PORT && !geteuid().is_root()
    }
}

/// Tries the VXLAN and gossip ports. `daemon` is the PID of this host's daemon.
pub(crate) fn examine((data, gossip): (u16, u16), daemon: Option<u32>) -> Vec<PortFinding> {
    let wanted =
        [(data, Protocol::Udp, "containers"), (gossip, Protocol::Udp, "cluster"), (gossip, Protocol::Tcp, "cluster")];

    let mut findings = Vec::new();
    for (port, protocol, purpose) in wanted {
        let binding = ListenSocket { at: (Ipv4Addr::UNSPECIFIED, port).into(), udp: protocol == Protocol::Udp };
        let failure = bindings::open_or_explain(binding, true).err();
        let holder_pid = failure.as_ref().and_then(|failure| Some(failure.holder.as_ref()?.pid));
        let ours = holder_pid.is_some() && holder_pid == daemon;
        let why = failure.map(|failure| failure.why);
        findings.push(PortFinding { port, protocol, purpose, free: why.is_none(), why, ours, holder_pid });
    }
    findings
}
