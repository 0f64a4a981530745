//! Where a published port leads.

use std::net::SocketAddr;

use crate::core::conntrack::FlowKey;
use crate::wire::frame::protocol;
use crate::wire::vxlan::Vni;

/// Where connections to a published port are forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IngressTarget {
    pub vni: Vni,
    /// A virtual IP or a container, and its port.
    pub to: SocketAddr,
    /// UDP rather than TCP.
    pub udp: bool,
}

impl IngressTarget {
    /// Where an ingress flow leads.
    pub(crate) fn of_flow(flow_key: &FlowKey) -> IngressTarget {
        IngressTarget { vni: flow_key.vni, to: flow_key.inside, udp: flow_key.protocol == protocol::UDP }
    }
}
