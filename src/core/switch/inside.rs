//! The switch's state for traffic within overlay networks, and the last step of each unicast frame.

use std::net::IpAddr;

use super::arrival::{Arrival, Verdict};
use super::flood::Flood;
use super::icmp::IcmpError;
use super::learn::Learned;
use super::moved::Heard;
use super::pieces::Pings;
use super::refusals::Refusals;
use super::replies::Replies;
use super::waiting::Waiting;
use crate::core::Now;
use crate::core::balance::{Balancer, GeneratedFrame};
use crate::core::bounds;
use crate::core::drops::Reason;
use crate::core::group::Group;
use crate::core::limit::{Limiter, Rate};
use crate::core::plan::{Network, PortId, Target};
use crate::wire::frame::{Net, SMALLEST_MTU_V6};
use crate::wire::mac::Mac;
use crate::wire::mss;
use crate::wire::nat::is_partial;

/// DNS queries to the gateway from one container. No resolver sends as many, and a single
/// container cannot keep the daemon busy.
const QUESTIONS: Rate = Rate::per_second(bounds::GATEWAY_QUERY_RATE, 1000);

/// Bridge, router and load balancer of all networks. Knows nothing of NAT to the outside.
pub(super) struct Inside {
    pub(super) group: Group,
    pub(super) learned: Learned,
    pub(super) replies: Replies,
    pub(super) flood: Flood,
    pub(super) questions: Limiter<PortId>,
    pub(super) waiting: Waiting,
    pub(super) heard: Heard,
    pub(super) balancer: Balancer,
    pub(super) pings: Pings,
    pub(super) refusals: Refusals,
    /// Frames that the switch sends on its own, or as late answers.
    pub(super) notices: Vec<GeneratedFrame>,
}

impl Inside {
    pub(super) fn new(seed: u64) -> Inside {
        Inside {
            group: Group::COMMON,
            learned: Learned::new(seed),
            replies: Replies::new(seed),
            flood: Flood::new(seed),
            questions: Limiter::new(seed, QUESTIONS),
            waiting: Waiting::new(seed),
            heard: Heard::default(),
            balancer: Balancer::new(seed),
            pings: Pings::new(seed),
            refusals: Refusals::new(seed),
            notices: Vec::new(),
        }
    }

    /// Whether this is a container shard, which leaves NAT, the gateways and flooding to the common shard.
    #[inline]
    pub(super) fn defers(&self) -> bool {
        self.group != Group::COMMON
    }

    /// The FDB lookup: the port or VTEP of a MAC, from the plan, or else from the learned entries.
    #[inline]
    pub(super) fn locate(&self, network: &Network, mac: Mac, now: Now) -> Option<Target> {
        let learned = || self.learned.vtep_of(network, mac, now).map(Target::Vtep);
        network.lookup(mac).or_else(learned)
    }

    /// Forwards a frame. Refuses a frame that would return to its sender, go from one tunnel into another (split
    /// horizon), or exceed the path MTU.
    #[inline(always)] // a call would copy all of `Arrival`
    pub(super) fn forward(&mut self, arrival: Arrival, frame: &mut [u8], to: Target) -> Verdict {
        match (arrival.from, to) {
            (Target::Vtep(_), Target::Vtep(_)) => Verdict::Drop(Reason::NotHere),
            (from, _) if from == to => Verdict::Drop(Reason::UnknownUnicast),
            (_, Target::Vtep(vtep)) => self.tunnel(arrival, frame, vtep),
            (_, Target::Port(_)) => Verdict::To(to),
        }
    }

    /// Forwards a container's frame to a VTEP, if it fits the path MTU. If the path MTU is below the network's, clamps
    /// the MSS in SYNs, so that new connections fit from the start.
    #[inline]
    fn tunnel(&mut self, arrival: Arrival, frame: &mut [u8], vtep: IpAddr) -> Verdict {
        let Arrival { network, view, offload, .. } = arrival;
        let mtu = network.mtu_to(vtep);
        let largest = if view.net == Net::V6 { mtu.max(SMALLEST_MTU_V6) } else { mtu };
        if arrival.packet_len() > usize::from(largest) {
            return self.replies.error(arrival, frame, IcmpError::TooBig(largest));
        }
        if mtu < network.mtu {
            mss::clamp(frame, view, mtu, is_partial(offload, view));
        }
        Verdict::To(Target::Vtep(vtep))
    }
}
