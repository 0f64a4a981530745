//! What the switch gives the balancer, and what it gets back.

use std::net::{IpAddr, SocketAddr};

use super::flow::Opening;
use super::fragments::Key;
use crate::core::Now;
use crate::core::conntrack::Tuple;
use crate::core::plan::{Neighbor, Network, PortId, Target, Vip};
use crate::wire::frame::Piece;
use crate::wire::vxlan::Vni;

/// What a client has called.
#[derive(Clone, Copy)]
pub struct Called<'a> {
    /// The service, and the version of its virtual IP. `None` if an endpoint was called.
    pub service: Option<(u64, &'a Vip)>,
    /// If the client has called a host's published port: the virtual IP or endpoint that the port
    /// leads to.
    pub behind: Option<SocketAddr>,
}

/// The new source and destination of a packet. Later fragments have no ports.
pub type Ends = (SocketAddr, SocketAddr);

/// The next hop of a client's packet, and its new ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// To this backend.
    Backend(Neighbor, Ends),
    /// Back to the container that sent the packet, which is its own backend.
    Back(Ends),
}

/// The packet's network, addresses and time.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The packet's network.
    pub network: &'a Network,
    /// The current time.
    pub now: Now,
    /// Source and destination address.
    pub addresses: (IpAddr, IpAddr),
    /// The transport protocol.
    pub protocol: u8,
}

impl Context<'_> {
    /// Identifies the packet's direction of its flow.
    #[inline]
    pub(super) fn tuple(&self, ports: (u16, u16)) -> Tuple {
        Tuple::new(self.network.vni, self.protocol, self.addresses, ports)
    }

    /// The client's side of a flow that the container at `port` begins with the packet.
    pub(super) fn opening(&self, port: PortId, ports: (u16, u16)) -> Opening {
        let Context { network, addresses: (client, called), protocol, .. } = *self;
        Opening { vni: network.vni, port: Some(port), protocol, client, called, ports }
    }

    /// Identifies the packet's fragments.
    pub fn key(&self, piece: Piece) -> Key {
        let Context { network, addresses: (source, destination), protocol, .. } = *self;
        Key { vni: network.vni, source, destination, protocol, id: piece.id }
    }
}

/// A frame that the switch sends on its own, not as the answer to a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// The network.
    pub vni: Vni,
    /// The receiver.
    pub target: Target,
    /// The frame, with all checksums.
    pub frame: Vec<u8>,
}
