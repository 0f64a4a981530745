//! IPv6 router advertisements for VMs (RFC 4861, section 4.2): the default router, the prefixes and the MTU. There is
//! no SLAAC: addresses come by DHCPv6, because they must be those in the plan.

use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;

use super::arrival::{FrameContext, FrameVerdict};
use super::icmp::{self, v6};
use super::overlay::OverlayState;
use crate::core::frames::envelope::FrameEnvelope;
use crate::core::plan::NetworkPlan;
use crate::wire::frame::View;

/// In seconds: the most that RFC 4861 allows.
const RA_ROUTER_LIFETIME: u16 = 9000;
/// The M and O flags: addresses and other settings come by DHCPv6.
const RA_MANAGED_AND_OTHER: u8 = 0xc0;
/// The L flag of a prefix. The A flag stays clear, so there is no SLAAC.
const PREFIX_ON_LINK: u8 = 0x80;
const INFINITE_PREFIX_LIFETIME: [u8; 4] = [0xff; 4];

impl OverlayState {
    /// Answers a router solicitation.
    pub(super) fn advertise(&mut self, arrival: FrameContext) -> FrameVerdict {
        let FrameContext { network, view, .. } = arrival;
        let has_ipv6 = network.subnets.iter().any(|subnet| subnet.net.addr().is_ipv6());
        if !has_ipv6 || !self.replies.allow(arrival) {
            return FrameVerdict::Consumed;
        }
        write(&mut self.replies.frame, network, view);
        FrameVerdict::Reply(None)
    }
}

/// Writes an advertisement for the sender of a frame.
pub(super) fn write(out: &mut Vec<u8>, network: &NetworkPlan, view: &View) {
    let to = match view.source.is_unspecified() {
        true => Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).into(),
        false => view.source,
    };
    let router: IpAddr = network.router_mac.link_local().into();
    let from = (network.router_mac, router);
    let envelope = FrameEnvelope { from, to: (view.src, to), hop_limit: 255 };
    // A lifetime of 0 says that this is no default router.
    let [high, low] = if network.has_egress() { RA_ROUTER_LIFETIME.to_be_bytes() } else { [0; 2] };
    let rest = [64, RA_MANAGED_AND_OTHER, high, low];
    icmp::write(out, &envelope, (v6::ROUTER_ADVERTISEMENT, 0), rest, &options(network));
}

/// The rest of an advertisement: Reachable Time and Retrans Timer, both unspecified, and the options.
fn options(network: &NetworkPlan) -> Vec<u8> {
    let mut out = vec![0; 8];
    // Options begin with their type, and their length in units of 8 bytes. 1: Source Link-Layer Address.
    out.extend([1, 1]);
    out.extend(network.router_mac.0);
    // 5: MTU.
    out.extend([5, 1, 0, 0]);
    out.extend(u32::from(network.interface_mtu).to_be_bytes());
    for subnet in &network.subnets {
        if let IpNet::V6(net) = subnet.net {
            // 3: Prefix Information, with valid and preferred lifetime.
            out.extend([3, 4, net.prefix_len(), PREFIX_ON_LINK]);
            out.extend([INFINITE_PREFIX_LIFETIME, INFINITE_PREFIX_LIFETIME, [0; 4]].concat());
            out.extend(net.network().octets());
        }
    }
    out
}
