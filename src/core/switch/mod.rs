//! The virtual switch and router: decides where each frame goes.
//!
//! The data plane asks a [`Switch`] about each frame. The switch decides from the [`Plan`]. Its own state is the FDB of
//! foreign VTEPs, rate limits, and the conntrack tables of load balancing and NAT.
//!
//! # Contracts
//!
//! * Call [`Switch::replan`] with each new plan, and [`Switch::tick`] when [`Switch::due`] says so.
//! * A `view` must be the result of [`View::parse`] for the same frame, and an `offload` must have
//!   passed the checks of [`vnet`](crate::wire::vnet). Otherwise the switch may panic. No content of a
//!   frame or of a report makes it panic.
//! * [`Switch::reply`], [`Switch::targets`] and [`Outside::entered`] belong to the last [`Verdict`].
//!   Read them before the next call that changes the switch.
//! * Frames, reports, plans and ticks leave [`Switch::notices`] and [`Outside::take_orders`]. Both grow
//!   until they are taken. Send the orders before the frames.
//!
//! # Shards
//!
//! With one worker, one switch decides everything. Otherwise each [`Group`] has a switch, with the flows and the limits
//! of its own containers. Two shards work together as two hosts do:
//!
//! * The sender's switch decides where a frame goes. If the receiver belongs to another shard, that shard's switch must
//!   see the frame too ([`Switch::from_group`]). Any switch can decide about a frame from a VTEP.
//! * After [`Verdict::Common`], give the same frame to the common shard's switch.
//! * Give [`Switch::take_lessons`] to all other switches.
//!
//! # Parts
//!
//! The switch has two halves. `Inside` forwards frames within networks, and knows nothing of the other half.
//! [`Outside`] does NAT for egress and ingress. This file chooses between them.
//!
//! | file | what is in it |
//! | --- | --- |
//! | arrival | a frame's context, and the verdict |
//! | admission | the proof that a VTEP may send frames of a VNI |
//! | guard | anti-spoofing |
//! | overlay, bridge | the state of `Inside`; L2 forwarding |
//! | fdb | the FDB: MACs and addresses learned from foreign VTEPs |
//! | flood | broadcast, unknown unicast and multicast, and their rate limits |
//! | neighbor, arp_proxy | ARP and ND: the messages, and replies from the plan |
//! | pending_neighbors | ARP and ND requests that the next plan may answer |
//! | gratuitous_arp | announces an address's new MAC |
//! | shared_addresses | floating addresses, and which container holds them |
//! | router, gateway | routing between subnets; ping and DNS at the gateway |
//! | dhcp, dhcpv6, router_advert | address configuration for VMs |
//! | services, flows | load balancing: DNAT for virtual IPs; the flows' timers |
//! | nat | egress, ingress, and programs of this host |
//! | replies, icmp | ICMP errors and TCP resets, and their rate limits |
//! | reassembly | reassembles fragmented pings |
//! | refusals | reports containers whose packets are dropped because of an address |
//! | verify | answers `vxmesh network verify` |
//!
//! A frame from a container passes these steps: guard, ARP and ND, broadcast and multicast, router,
//! FDB. A frame from another host passes the same steps, with two differences: the frame never goes
//! to another host again (split horizon), and only a foreign VTEP gets answers.

mod admission;
mod advertise;
mod arrival;
mod bridge;
mod dhcp;
mod dhcpv6;
mod flood;
mod flows;
mod gateway;
mod guard;
mod icmp;
mod inside;
mod learn;
mod moved;
mod neighbor;
mod outside;
mod pieces;
mod refusals;
mod replies;
mod resolve;
mod router;
mod services;
mod shared;
#[cfg(test)]
mod tests;
mod verify;
mod waiting;

use std::net::IpAddr;

use super::Now;
use super::balance::{BackendRefusal, GeneratedFrame, RetriedFlow, SharedFlowState};
use super::conntrack::Ends;
use super::drops::Reason;
use super::edge::message::Report;
use super::group::Group;
use super::plan::{Plan, PortId, Target};
use crate::wire::frame::tcp::{FLAGS, RST};
use crate::wire::frame::{Net, View, protocol};
use crate::wire::vnet::Offload;
use crate::wire::vxlan::Vni;
use crate::wire::{mss, partial};
pub use admission::{Admission, Encap};
use arrival::Arrival;
pub use arrival::Verdict;
use bridge::deliver;
pub use flows::FlowTally;
use icmp::IcmpError;
use inside::Inside;
pub use learn::Lesson;
pub use outside::Outside;
use outside::Translator;
pub use refusals::RefusedPacket;

/// The forwarding state of one shard.
pub struct Switch {
    inside: Inside,
    /// The NAT state of connections between containers and the outside.
    pub outside: Outside,
}

impl Switch {
    /// A switch without state. `seed` keys the hash tables.
    pub fn new(seed: u64) -> Switch {
        Switch { inside: Inside::new(seed), outside: Outside::new(seed) }
    }

    /// The switch of one among several shards. All of them count their flows in `flows`.
    pub fn of_group(seed: u64, group: Group, flows: SharedFlowState) -> Switch {
        // With one seed, all shards would begin with the same backend.
        let mut switch = Switch::new(seed ^ group.index() as u64);
        switch.inside.group = group;
        switch.outside.share(&flows.udp_egress, seed);
        switch.inside.balancer.share_limit(flows);
        switch.inside.learned.lessons = Some(Vec::new());
        switch
    }

    /// Applies a new plan. [`Switch::notices`] may then have frames to send.
    pub fn replan(&mut self, plan: &Plan, now: Now) {
        let Inside { balancer, waiting, heard, notices, group, .. } = &mut self.inside;
        balancer.replan(plan);
        self.outside.replan(plan, now);
        notices.extend(waiting.answer(plan, now, heard));
        heard.correct(plan, *group, notices);
    }

    /// Whether [`Switch::notices`] may have any.
    #[inline]
    pub fn has_notices(&self) -> bool {
        self.inside.balancer.has_notices() || !self.inside.notices.is_empty()
    }

    /// Takes the frames that the switch sends on its own, or as late answers.
    pub fn notices(&mut self, plan: &Plan) -> Vec<GeneratedFrame> {
        let mut notices = self.inside.balancer.notices();
        self.outside.translate_notices(plan, &mut notices);
        notices.append(&mut self.inside.notices);
        // A frame is empty if it could not be written, for example because it exceeds 64 KiB.
        notices.retain(|notice| !notice.frame.is_empty());
        notices
    }

    /// Handles a frame from a container's TAP. `view` and `offload` describe `frame`, which may be
    /// a super-frame.
    pub fn from_port(
        &mut self,
        plan: &Plan,
        now: Now,
        port: PortId,
        frame: &mut [u8],
        view: &View,
        offload: &Offload,
    ) -> Verdict {
        let Some((network, port)) = plan.port(port) else {
            return self.translator(plan, now).take(port, frame, view, offload);
        };
        let arrival = Arrival { plan, network, now, from: Target::Port(port.id), view, offload };
        let message = match guard::port(network, port, frame, view) {
            Ok(message) => message,
            // A DHCP client has no address yet.
            Err(Reason::GuardIp) if dhcp::is_question(view) => {
                let leased = self.inside.lease(arrival, port, frame);
                return leased.unwrap_or(Verdict::Drop(Reason::GuardIp));
            }
            Err(reason) => return self.inside.refusals.forged(arrival, frame, reason),
        };
        if let Some(verdict) = self.heed_refusal(arrival, frame) {
            return verdict;
        }
        match message {
            Some(message) => self.inside.neighbor_from_port(arrival, port, frame, &message),
            None if view.dst.is_multicast() => {
                let leased = self.inside.lease(arrival, port, frame);
                let leased = leased.or_else(|| self.inside.lease_v6(arrival, port, frame));
                match leased.unwrap_or_else(|| self.inside.flood.multicast_from_port(arrival, frame)) {
                    // The common shard has the rate limit of the whole network.
                    Verdict::Flood if self.inside.defers() => Verdict::Common,
                    verdict => verdict,
                }
            }
            None if view.dst == network.router_mac => self.route(arrival, frame),
            None => self.inside.bridge(arrival, frame),
        }
    }

    /// Handles a frame that another shard's switch has sent to `port`. Returns whether to deliver the frame.
    pub fn from_group(
        &mut self,
        plan: &Plan,
        now: Now,
        port: PortId,
        frame: &mut [u8],
        view: &View,
        offload: &Offload,
    ) -> bool {
        let Some((network, _)) = plan.port(port) else { return false };
        // The checksum's state is in `offload`, as for all frames from ports.
        let arrival = Arrival { plan, network, now, from: Target::Port(port), view, offload };
        let passes = self.heed_refusal(arrival, frame).is_none();
        if passes {
            self.inside.restore(arrival, frame);
        }
        passes
    }

    /// Takes the FDB updates for the other shards since the last call.
    pub fn take_lessons(&mut self) -> Vec<Lesson> {
        self.inside.learned.lessons.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Applies another shard's FDB update.
    pub fn learn(&mut self, plan: &Plan, now: Now, lesson: Lesson) {
        if let Some(network) = plan.network(lesson.vni) {
            self.inside.learned.learn(plan, network, now, lesson);
        }
    }

    /// Checks whether `vtep` may send frames of `vni` in this encapsulation, before the inner frame
    /// is parsed.
    pub fn admit(plan: &Plan, vtep: IpAddr, vni: Vni, encap: Encap) -> Result<Admission<'_>, Reason> {
        if vtep == plan.vtep {
            return Err(Reason::OwnAddress);
        }
        let network = plan.network(vni).ok_or(Reason::UnknownVni)?;
        match (encap, network.encap()) {
            (Encap::Plain, Encap::Sealed) => return Err(Reason::ClearOnEncrypted),
            (Encap::Sealed, Encap::Plain) => return Err(Reason::SealedOnPlain),
            _ => {}
        }
        let foreign = network.is_foreign(vtep);
        if !foreign && !network.is_member(vtep) && !network.is_entrance(vtep) {
            return Err(Reason::Stranger);
        }
        Ok(Admission { network, vtep, foreign, mtu: network.mtu_to(vtep) })
    }

    /// Handles a frame from a VTEP that [`Switch::admit`] has admitted. `plan` must be the same in
    /// both calls.
    pub fn from_vtep(&mut self, plan: &Plan, now: Now, admission: Admission, frame: &mut [u8], view: &View) -> Verdict {
        let Admission { network, vtep, foreign, mtu } = admission;
        let from = Target::Vtep(vtep);
        let arrival = Arrival { plan, network, now, from, view, offload: &Offload::NONE };
        if self.inside.defers() && network.group_for(view.dst) == Group::COMMON {
            return Verdict::Common;
        }
        if let Some(verdict) = self.inside.verify(arrival, frame) {
            return verdict;
        }
        let message = match guard::vtep(admission, frame, view) {
            Ok(message) => message,
            Err(Reason::SpoofedIp) if self.inside.defers() => return Verdict::Common,
            Err(Reason::SpoofedIp) => match self.translator(plan, now).visits(arrival, frame) {
                Ok(()) => None,
                Err(verdict) => return verdict,
            },
            Err(reason) => return Verdict::Drop(reason),
        };
        if let Some(verdict) = self.heed_refusal(arrival, frame) {
            return verdict;
        }
        if mtu < network.mtu {
            let partial = partial::looks_partial(frame, view);
            mss::clamp(frame, view, mtu, partial);
        }
        if foreign {
            self.inside.learn_foreign(arrival, vtep, message.as_ref());
        }
        match message {
            Some(message) => self.inside.neighbor_from_vtep(arrival, &message, foreign),
            None if view.dst.is_multicast() => self.inside.flood.multicast_from_vtep(arrival),
            None if foreign && view.dst == network.router_mac => self.route(arrival, frame),
            None if view.dst == network.router_mac => {
                let answer = self.translator(plan, now).answer(arrival, frame);
                answer.unwrap_or(Verdict::Drop(Reason::NotHere))
            }
            None => {
                let verdict = deliver(network, view);
                if matches!(verdict, Verdict::To(_)) && self.inside.balancer.is_busy(network) {
                    self.inside.restore(arrival, frame);
                }
                verdict
            }
        }
    }

    /// Routes a frame that was sent to the router's MAC.
    fn route(&mut self, arrival: Arrival, frame: &mut [u8]) -> Verdict {
        let Arrival { plan, network, now, view, .. } = arrival;
        let destination = view.destination;
        if !matches!(view.net, Net::V4 | Net::V6) {
            return Verdict::Drop(Reason::GatewayClosed);
        }
        if martian(view.source) {
            return Verdict::Drop(arrival.malformed());
        }
        if network.is_gateway(destination) {
            if self.inside.defers() {
                return Verdict::Common;
            }
            let answer = self.translator(plan, now).answer(arrival, frame);
            return answer.unwrap_or_else(|| self.inside.at_router(arrival, frame));
        }
        let vip = network.versioned_vip(destination);
        let inside = network.subnet_of(destination).is_some() || network.is_shared(destination);
        if vip.is_none() && !inside {
            return self.translator(plan, now).leave(arrival, frame);
        }
        self.inside.route(arrival, frame, vip)
    }

    /// Handles a backend's refusal: a TCP RST or an ICMP error. `None` for other frames, and if the refusal must reach
    /// the client.
    #[inline]
    fn heed_refusal(&mut self, arrival: Arrival, frame: &mut [u8]) -> Option<Verdict> {
        let Arrival { network, view, .. } = arrival;
        let known = match view.protocol {
            protocol::TCP => {
                let reset = frame.get(view.l4 + FLAGS).is_some_and(|flags| flags & RST != 0);
                reset && self.inside.balancer.is_busy(network)
            }
            protocol::ICMP | protocol::ICMPV6 => self.inside.balancer.is_busy(network) || self.outside.has_visitors(),
            _ => false,
        };
        if known { self.try_another(arrival, frame) } else { None }
    }

    /// Retries the refused packet at another backend. The client's host chooses it.
    #[cold]
    #[inline(never)]
    fn try_another(&mut self, arrival: Arrival, frame: &mut [u8]) -> Option<Verdict> {
        let Arrival { plan, network, now, view, .. } = arrival;
        let refused = BackendRefusal::read(frame, view)?;
        let (vni, protocol) = (network.vni, refused.protocol);
        let between = |(inside, outside)| Ends { vni, protocol, inside, outside };
        let Some(moved) = self.inside.balancer.move_on(network, &refused, now) else {
            let ends = between(refused.ends);
            return self.translator(plan, now).tell_other_host(arrival, frame, &ends);
        };
        if let RetriedFlow { ends, notice: Some(notice) } = moved {
            self.translator(plan, now).note_move(&between(ends), &notice.frame);
            self.inside.notices.push(notice);
        }
        Some(Verdict::Consumed)
    }

    /// Borrows both halves for one call into NAT.
    #[inline]
    fn translator<'a>(&'a mut self, plan: &'a Plan, now: Now) -> Translator<'a> {
        Translator { outside: &mut self.outside, inside: &mut self.inside, plan, now }
    }

    /// Handles a report of the edge process. [`Switch::notices`] may then have frames to send.
    pub fn hear(&mut self, plan: &Plan, now: Now, report: Report) {
        self.translator(plan, now).hear(report);
    }

    /// Takes the dropped packets to the outside since the last call. Each container and reason
    /// appears at most once every ten seconds.
    pub fn take_refusals(&mut self) -> Vec<RefusedPacket> {
        self.inside.refusals.take()
    }

    /// The reply to the last frame, after [`Verdict::Reply`].
    pub fn reply(&self) -> &[u8] {
        &self.inside.replies.frame
    }

    /// Writes an ICMP "packet too big" for a frame of `port` that the underlay refused. `mtu` is
    /// the largest inner IP packet that fits. `true` if the error is in [`Switch::reply`], and
    /// `false` if the rate limit forbids it.
    pub fn too_big(&mut self, plan: &Plan, now: Now, port: PortId, frame: &[u8], view: &View, mtu: u16) -> bool {
        let Some((network, port)) = plan.port(port) else { return false };
        let sent = self.inside.as_sent(network.vni, frame, view);
        let frame = sent.as_deref().unwrap_or(frame);
        // Routing has replaced the sender's MAC.
        let view = &View { src: port.mac, ..*view };
        let from = Target::Port(port.id);
        let arrival = Arrival { plan, network, now, from, view, offload: &Offload::NONE };
        let verdict = self.inside.replies.error(arrival, frame, IcmpError::TooBig(mtu));
        matches!(verdict, Verdict::Reply(_))
    }

    /// The targets of the last frame, after [`Verdict::Flood`].
    pub fn targets(&self) -> &[Target] {
        &self.inside.flood.targets
    }
}

/// Whether no packet may have this source address (RFC 1812 section 5.3.7).
fn martian(source: IpAddr) -> bool {
    source.is_unspecified() || source.is_multicast() || source.is_loopback()
}
