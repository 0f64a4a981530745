//! Forwarding targets: local TAPs and remote VTEPs.

use std::net::IpAddr;

use crate::wire::mac::Mac;

/// The number of a TAP in the data plane. The daemon assigns it, and reuses it after a
/// detach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortId(pub u32);

impl PortId {
    /// The TAP of the edge process.
    pub const EDGE: PortId = PortId(0);
    /// The TAP `vxmesh0`, between the host and its containers.
    pub const HOST: PortId = PortId(1);
    /// The lowest number of a container's TAP.
    pub const FIRST: PortId = PortId(2);
}

/// The receiver of a unicast frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ForwardTarget {
    /// A TAP of this host.
    Port(PortId),
    /// Another VTEP. The frame is encapsulated.
    Vtep(IpAddr),
}

/// An entry of the neighbor table: the endpoint behind an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbor {
    pub target: ForwardTarget,
    pub mac: Mac,
}
