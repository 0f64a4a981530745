//! The switch's state for traffic within overlay networks, and the last step of each unicast frame.

use std::net::IpAddr;

use super::arrival::{FrameContext, FrameVerdict};
use super::fdb::Fdb;
use super::flood::Flooder;
use super::gratuitous_arp::AdvertisedMacs;
use super::icmp::IcmpError;
use super::pending_neighbors::PendingNeighbors;
use super::reassembly::PingReassembly;
use super::refusals::RefusalReports;
use super::replies::ReplyWriter;
use crate::core::Now;
use crate::core::balance::{Balancer, GeneratedFrame};
use crate::core::limits::bounds;
use crate::core::limits::token_bucket::{KeyedRateLimiter, TokenRate};
use crate::core::plan::{ForwardTarget, NetworkPlan, PortId};
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::wire::fragment::cannot_shrink;
use crate::wire::frame::{Net, SMALLEST_MTU_V6, protocol};
use crate::wire::mac::Mac;
use crate::wire::mss;
use crate::wire::nat::is_partial;

/// DNS queries to the gateway from one container. No resolver sends as many, and a single
/// container cannot keep the daemon busy.
const GATEWAY_DNS_RATE: TokenRate = TokenRate::per_second(bounds::GATEWAY_QUERY_RATE, 1000);

/// Bridge, router and load balancer of all networks. Knows nothing of NAT to the outside.
pub(super) struct OverlayState {
    pub(super) shard: ShardId,
    pub(super) fdb: Fdb,
    pub(super) replies: ReplyWriter,
    pub(super) flood: Flooder,
    pub(super) dns_limiter: KeyedRateLimiter<PortId>,
    pub(super) pending_neighbors: PendingNeighbors,
    pub(super) advertised_macs: AdvertisedMacs,
    pub(super) balancer: Balancer,
    pub(super) pings: PingReassembly,
    pub(super) refusals: RefusalReports,
    /// Frames that the switch sends on its own, or as late answers.
    pub(super) notices: Vec<GeneratedFrame>,
}

impl OverlayState {
    pub(super) fn new(seed: u64) -> OverlayState {
        OverlayState {
            shard: ShardId::COMMON,
            fdb: Fdb::new(seed),
            replies: ReplyWriter::new(seed),
            flood: Flooder::new(seed),
            dns_limiter: KeyedRateLimiter::new(seed, GATEWAY_DNS_RATE),
            pending_neighbors: PendingNeighbors::new(seed),
            advertised_macs: AdvertisedMacs::default(),
            balancer: Balancer::new(seed),
            pings: PingReassembly::new(seed),
            refusals: RefusalReports::new(seed),
            notices: Vec::new(),
        }
    }

    /// Whether this is a container shard, which leaves NAT, the gateways and flooding to the common shard.
    #[inline]
    pub(super) fn defers_to_common(&self) -> bool {
        self.shard != ShardId::COMMON
    }

    /// The FDB lookup: the port or VTEP of a MAC, from the plan, or else from the learned entries.
    #[inline]
    pub(super) fn fdb_lookup(&self, network: &NetworkPlan, mac: Mac, now: Now) -> Option<ForwardTarget> {
        network.lookup(mac).or_else(|| self.fdb.vtep_of(network, mac, now).map(ForwardTarget::Vtep))
    }

    /// Forwards a frame. Refuses a frame that would return to its sender, go from one tunnel into another (split
    /// horizon), or exceed the path MTU.
    #[inline(always)] // a call would copy all of `FrameContext`
    pub(super) fn forward(&mut self, arrival: FrameContext, frame: &mut [u8], to: ForwardTarget) -> FrameVerdict {
        match (arrival.from, to) {
            (ForwardTarget::Vtep(_), ForwardTarget::Vtep(_)) => FrameVerdict::Drop(DropReason::NotHere),
            (from, _) if from == to => FrameVerdict::Drop(DropReason::UnknownUnicast),
            (_, ForwardTarget::Vtep(vtep)) => self.tunnel(arrival, frame, vtep),
            (_, ForwardTarget::Port(_)) => FrameVerdict::To(to),
        }
    }

    /// Forwards a container's frame to a VTEP, if it fits the path MTU or the outbox will fragment it. If the path MTU
    /// is below the network's, clamps the MSS in SYNs, so that new connections fit from the start.
    #[inline]
    fn tunnel(&mut self, arrival: FrameContext, frame: &mut [u8], vtep: IpAddr) -> FrameVerdict {
        let FrameContext { network, view, offload, .. } = arrival;
        let mtu = network.mtu_to(vtep);
        let len = arrival.packet_len();
        if len > usize::from(mtu) && !cannot_shrink(frame, view, len) && !is_edge_datagram(arrival, mtu) {
            let largest = if view.net == Net::V6 { mtu.max(SMALLEST_MTU_V6) } else { mtu };
            return self.replies.error(arrival, frame, IcmpError::TooBig(largest));
        }
        if mtu < network.mtu {
            mss::clamp(frame, view, mtu, is_partial(offload, view));
        }
        FrameVerdict::To(ForwardTarget::Vtep(vtep))
    }
}

/// Whether a packet may exceed its network's MTU on the way to a VTEP with this path MTU. The edge process has one MTU
/// for all networks, which fits the underlay, and cannot send a client's datagram again after an ICMP error.
#[cold]
fn is_edge_datagram(arrival: FrameContext, path_mtu: u16) -> bool {
    let from_edge = matches!(arrival.from, ForwardTarget::Port(port) if arrival.plan.is_edge(port));
    from_edge && arrival.view.protocol != protocol::TCP && path_mtu == arrival.network.mtu
}
