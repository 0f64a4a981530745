//! The edge: the socket proxy behind egress (SNAT to the host's address) and ingress (published ports). This module has
//! its protocol and its conntrack tables.
//!
//! Connections between a container and the outside terminate in the edge process (`crate::edge`), which has a network
//! namespace of its own behind a TAP. The switch does NAT between the two sides. Each flow has a number, which gives
//! the address that stands for the flow's other end in the edge's namespace. The edge therefore needs no privilege, and
//! the container sees its peer's real address.
//!
//! | file | what is in it |
//! | --- | --- |
//! | [`message`] | messages between the daemon and the edge |
//! | [`handover`] | messages between an old edge process and a new one |
//! | [`flows`] | the NAT table |
//! | `fragmentation` | a datagram's DF bit on its way to the edge |
//! | [`return_paths`] | where the replies to remote clients and host processes go |
//! | [`handshakes`] | ingress SYNs, to detect source port collisions |
//! | `proxied_tcp` | the segments of a TCP flow that wait for its peer, or end it |
//! | [`inspector`] | finds the server names in a connection: SNI, and `Host` of HTTP |
//! | `server_name` | such a name that waits for its verdict |
//!
//! The NAT itself is in `core::switch::nat`.

pub mod flows;
pub mod fragmentation;
pub mod handover;
pub mod handshakes;
pub mod inspector;
pub mod message;
pub(crate) mod proxied_tcp;
pub mod return_paths;
pub(crate) mod server_name;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::wire::mac::Mac;

/// The id of a flow between a container and the outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EdgeFlowId(pub u32);

/// The first id that the edge process assigns, to ingress flows. The daemon assigns those below, to egress flows.
pub const FIRST_INGRESS_FLOW: u32 = 1 << 21;
/// All ids are below this, so that they fit the host bits of [`FLOWS_V4`].
pub(crate) const FLOW_ID_LIMIT: u32 = 1 << 22;

/// The edge's own address in its namespace.
pub const EDGE_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
pub const EDGE_V6: Ipv6Addr = Ipv6Addr::new(0xfd76, 0x786d, 0x6573, 0x6800, 0, 0, 0, 1);
/// The address of `vxmesh0`, the interface by which host processes reach containers.
pub const HOST_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 10);
pub const HOST_V6: Ipv6Addr = Ipv6Addr::new(0xfd76, 0x786d, 0x6573, 0x6800, 0, 0, 0, 2);
/// The MAC of `vxmesh0`.
pub const HOST_MAC: Mac = Mac([0x02, 0x76, 0x78, 0x6d, 0, 2]);

/// The TTL or hop limit that routes to `vxmesh0` give to the host's own packets. A packet that the host has forwarded
/// cannot have it any more, also after masquerading (GTSM, RFC 5082).
pub const HOST_TTL: u8 = 255;
/// The next hop of the routing table that only the host's own packets use, where the kernel has policy routing. This
/// MAC admits programs that set a TTL of their own, such as traceroute.
pub const HOST_NEXT_HOP_MAC: Mac = Mac([0x02, 0x76, 0x78, 0x6d, 0, 3]);

/// The port of every flow's address. The edge also listens on it, for egress TCP connections and for all datagrams.
pub const EDGE_FLOW_PORT: u16 = 2001;
/// The source port of the edge's ingress TCP connections to a flow's address.
pub const EDGE_INGRESS_SOURCE_PORT: u16 = 2002;

/// SO_RCVBUF and SO_SNDBUF of a UDP socket that may see bursts, in bytes: room for some 3,000 datagrams of 1,500.
pub const UDP_BURST_BUFFER: usize = 4 << 20;

/// Only root can use lower ports, so servers such as NFS trust clients that come from one.
pub(crate) const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// The addresses of all flows.
pub const FLOWS_V4: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);
pub const FLOWS_V6: Ipv6Net = Ipv6Net::new_assert(Ipv6Addr::new(0xfd76, 0x786d, 0x6573, 0x6801, 0, 0, 0, 0), 64);
/// The next hop by which the edge's namespace reaches flows. No interface has this address.
pub const EDGE_GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 9);
pub const EDGE_GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

impl EdgeFlowId {
    /// The address that stands for the flow's other end in the edge's namespace.
    pub fn address(self, v6: bool) -> IpAddr {
        match v6 {
            false => Ipv4Addr::from_bits(FLOWS_V4.addr().to_bits() | self.0).into(),
            true => Ipv6Addr::from_bits(FLOWS_V6.addr().to_bits() | u128::from(self.0)).into(),
        }
    }

    /// The edge's own end of the flow.
    pub fn edge(self, v6: bool, tcp: bool) -> SocketAddr {
        let ip = if v6 { EDGE_V6.into() } else { EDGE_V4.into() };
        let calls = tcp && self.0 >= FIRST_INGRESS_FLOW;
        SocketAddr::new(ip, if calls { EDGE_INGRESS_SOURCE_PORT } else { EDGE_FLOW_PORT })
    }

    /// The inverse of [`EdgeFlowId::address`].
    pub fn at(address: IpAddr) -> Option<EdgeFlowId> {
        let number = match address {
            IpAddr::V4(ip) => ip.to_bits() ^ FLOWS_V4.addr().to_bits(),
            IpAddr::V6(ip) => u32::try_from(ip.to_bits() ^ FLOWS_V6.addr().to_bits()).ok()?,
        };
        if number < FLOW_ID_LIMIT { Some(EdgeFlowId(number)) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::message::{EdgeOrder, EdgeReport, EgressFailure, decode, encode};
    use super::*;

    #[test]
    fn a_flow_has_an_address_in_each_family() {
        for number in [0, 1, 77_777, FIRST_INGRESS_FLOW, FLOW_ID_LIMIT - 1] {
            for v6 in [false, true] {
                let address = EdgeFlowId(number).address(v6);
                assert_eq!(address.is_ipv6(), v6);
                assert_eq!(EdgeFlowId::at(address), Some(EdgeFlowId(number)));
            }
        }
        let others = ["100.128.0.0", "100.63.255.255", "192.0.0.8", "fd76:786d:6573:6800::1"];
        for other in others.iter().chain(&["fd76:786d:6573:6801::40:0", "::1"]) {
            assert_eq!(EdgeFlowId::at(other.parse().unwrap()), None, "{other}");
        }
    }

    #[test]
    fn a_message_has_several_values() {
        let reports = [
            EdgeReport::Hello,
            EdgeReport::Failed { flow: EdgeFlowId(3), failure: EgressFailure::TooBig(1400) },
            EdgeReport::Ended { flow: EdgeFlowId(FLOW_ID_LIMIT - 1) },
        ];
        let mut message = Vec::new();
        reports.iter().for_each(|report| encode(report, &mut message));
        assert!(decode::<EdgeReport>(&message).eq(reports.iter().cloned()));
        message.pop();
        assert!(decode::<EdgeReport>(&message).eq(reports[..2].iter().cloned()));
        assert_eq!(decode::<EdgeOrder>(&[0xff; 9]).next(), None);
    }
}
