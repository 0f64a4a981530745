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
//! * [`Switch::reply`], [`Switch::targets`] and [`NatState::entered`] belong to the last [`FrameVerdict`].
//!   Read them before the next call that changes the switch.
//! * Frames, reports, plans and ticks leave [`Switch::notices`] and [`NatState::take_orders`]. Both grow
//!   until they are taken. Send the orders before the frames.
//!
//! # Shards
//!
//! With one worker, one switch decides everything. Otherwise each [`ShardId`] has a switch, with the flows and the
//! limits of its own containers. Two shards work together as two hosts do:
//!
//! * The sender's switch decides where a frame goes. If the receiver belongs to another shard, that shard's switch must
//!   see the frame too (`Switch::on_shard_frame`). Any switch can decide about a frame from a VTEP.
//! * After [`FrameVerdict::Common`], give the same frame to the common shard's switch.
//! * Give `Switch::take_fdb_updates` to all other switches.
//!
//! # Parts
//!
//! The switch has two halves. `OverlayState` forwards frames within networks, and knows nothing of the other half.
//! [`NatState`] does NAT for egress and ingress. This file chooses between them.
//!
//! | file | what is in it |
//! | --- | --- |
//! | arrival | a frame's context, and the verdict |
//! | admission | the proof that a VTEP may send frames of a VNI |
//! | guard | anti-spoofing |
//! | overlay, bridge | the state of `OverlayState`; L2 forwarding |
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
mod arp_proxy;
mod arrival;
mod bridge;
mod dhcp;
mod dhcpv6;
mod fdb;
mod flood;
mod flows;
mod gateway;
mod gratuitous_arp;
mod guard;
mod icmp;
mod nat;
mod neighbor;
mod overlay;
mod pending_neighbors;
mod reassembly;
mod refusals;
mod replies;
mod router;
mod router_advert;
mod services;
mod shared_addresses;
#[cfg(test)]
mod tests;
mod verify;

use std::net::IpAddr;

use super::Now;
use super::balance::{BackendRefusal, GeneratedFrame, RetriedFlow, SharedFlowState};
use super::conntrack::FlowKey;
use super::edge::message::EdgeReport;
use super::plan::{ForwardTarget, LocalPort, Plan, PortId};
use super::shard::ShardId;
use super::stats::drops::DropReason;
use crate::wire::frame::tcp::{FLAGS, RST};
use crate::wire::frame::{Net, View, protocol};
use crate::wire::vnet::Offload;
use crate::wire::vxlan::Vni;
use crate::wire::{mss, partial};
pub use admission::{Encap, VtepAdmission};
use arrival::FrameContext;
pub use arrival::FrameVerdict;
use bridge::deliver;
pub use fdb::FdbUpdate;
pub use flows::FlowTally;
use icmp::IcmpError;
use nat::Nat;
pub use nat::NatState;
use overlay::OverlayState;
pub use refusals::RefusedPacket;

/// The forwarding state of one shard.
pub struct Switch {
    inside: OverlayState,
    /// The NAT state of connections between containers and the outside.
    pub outside: NatState,
}

impl Switch {
    /// A switch without state. `seed` keys the hash tables.
    pub fn new(seed: u64) -> Switch {
        Switch { inside: OverlayState::new(seed), outside: NatState::new(seed) }
    }

    /// The switch of one among several shards. All of them count their flows in `flows`.
    pub(crate) fn of_shard(seed: u64, shard: ShardId, flows: SharedFlowState) -> Switch {
        // With one seed, all shards would begin with the same backend.
        let mut switch = Switch::new(seed ^ shard.index() as u64);
        switch.inside.shard = shard;
        switch.outside.share(flows.udp_nat_flows.clone(), seed);
        switch.inside.balancer.share_limit(flows);
        switch.inside.fdb.updates = Some(Vec::new());
        switch
    }

    /// Applies a new plan. [`Switch::notices`] may then have frames to send.
    pub fn replan(&mut self, plan: &Plan, now: Now) {
        let OverlayState { balancer, pending_neighbors, advertised_macs, notices, shard, .. } = &mut self.inside;
        balancer.replan(plan);
        self.outside.replan(plan, now);
        notices.extend(pending_neighbors.answer(plan, now, advertised_macs));
        advertised_macs.correct(plan, *shard, notices);
    }

    /// Whether [`Switch::notices`] may have any.
    #[inline]
    pub(crate) fn has_notices(&self) -> bool {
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

    /// Decides what becomes of a frame that was read from a local TAP: checks its source addresses, then answers,
    /// routes or bridges it. The frame may be rewritten in place. `view` and `offload` describe `frame`, which may be a
    /// GSO super-frame.
    pub fn from_port(
        &mut self,
        plan: &Plan,
        now: Now,
        port: PortId,
        frame: &mut [u8],
        view: &View,
        offload: &Offload,
    ) -> FrameVerdict {
        let Some((network, port)) = plan.port(port) else {
            // Two TAPs belong to no network, and their packets enter one through NAT: that of the edge process, which
            // proxies traffic with the outside, and that of the host's own processes.
            return self.nat(plan, now).take_from_edge_or_host(port, frame, view, offload);
        };
        let arrival = FrameContext { plan, network, now, from: ForwardTarget::Port(port.id), view, offload };

        // The guard rejects spoofed sources, and returns the parsed message if the frame is ARP or ND.
        let message = match guard::port(network, port, frame, view) {
            Ok(message) => message,
            // A DHCP client has no valid source address yet, but gets its answer.
            Err(DropReason::GuardIp) if dhcp::is_request(view) => {
                let dhcp_reply = self.inside.lease(arrival, port, frame);
                return dhcp_reply.unwrap_or(FrameVerdict::Drop(DropReason::GuardIp));
            }
            Err(reason) => return self.inside.refusals.drop_spoofed(arrival, frame, reason),
        };

        // If a service's backend refuses a client with an RST or an ICMP error, the load balancer may try another one.
        if let Some(verdict) = self.handle_backend_refusal(arrival, frame) {
            return verdict;
        }

        // An ARP or ND message is answered from the plan. Other frames go by their destination MAC.
        match message {
            Some(message) => self.inside.neighbor_from_port(arrival, port, frame, &message),
            None if view.dst.is_multicast() => self.multicast_from_port(arrival, port, frame),
            None if view.dst == network.router_mac => self.route(arrival, frame),
            // The containers of an isolated network may reach only the router, and not each other.
            None if network.isolated => FrameVerdict::Drop(DropReason::Isolated),
            None => self.inside.bridge(arrival, frame),
        }
    }

    /// Answers a container's DHCP or DHCPv6 request, and floods its other broadcasts and multicasts.
    #[inline(always)]
    fn multicast_from_port(&mut self, arrival: FrameContext, port: &LocalPort, frame: &[u8]) -> FrameVerdict {
        let leased = self.inside.lease(arrival, port, frame);
        let leased = leased.or_else(|| self.inside.lease_v6(arrival, port, frame));

        match leased.unwrap_or_else(|| self.inside.flood.multicast_from_port(arrival, frame)) {
            // The common shard has the rate limit of the whole network.
            FrameVerdict::Flood if self.inside.defers_to_common() => FrameVerdict::Common,
            verdict => verdict,
        }
    }

    /// Handles a frame that another shard's switch has sent to `port`. Returns whether to deliver the frame.
    pub(crate) fn on_shard_frame(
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
        let arrival = FrameContext { plan, network, now, from: ForwardTarget::Port(port), view, offload };
        let passes = self.handle_backend_refusal(arrival, frame).is_none();
        if passes {
            self.inside.reverse_nat(arrival, frame);
        }
        passes
    }

    /// Takes the FDB updates for the other shards since the last call.
    pub(crate) fn take_fdb_updates(&mut self) -> Vec<FdbUpdate> {
        self.inside.fdb.updates.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Applies another shard's FDB update.
    pub fn learn(&mut self, plan: &Plan, now: Now, update: FdbUpdate) {
        if let Some(network) = plan.network(update.vni) {
            self.inside.fdb.learn(plan, network, now, update);
        }
    }

    /// Checks whether `vtep` may send frames of `vni` in this encapsulation, before the inner frame
    /// is parsed.
    pub fn admit(plan: &Plan, vtep: IpAddr, vni: Vni, encap: Encap) -> Result<VtepAdmission<'_>, DropReason> {
        if vtep == plan.vtep {
            return Err(DropReason::OwnAddress);
        }
        let network = plan.network(vni).ok_or(DropReason::UnknownVni)?;
        encap.check(plan, network, vtep)?;
        let foreign = network.is_foreign(vtep);
        if !foreign && !network.is_member(vtep) && !network.is_ingress_vtep(vtep) {
            return Err(DropReason::Stranger);
        }
        Ok(VtepAdmission { network, vtep, foreign, mtu: network.mtu_to(vtep), encap })
    }

    /// Decides what becomes of a decapsulated frame from another VTEP: checks its source addresses, then answers,
    /// routes or delivers it. `admission` is the result of `Switch::admit` for the same `plan` (the forwarding tables).
    ///
    /// The VTEP is either a cluster member, or `foreign`: added by hand, such as a Linux vxlan device. Each shard has
    /// its own switch, and leaves NAT, the gateways and flooding to the common shard. The verdict `Common` hands the
    /// frame to that one.
    pub fn from_vtep(
        &mut self,
        plan: &Plan,
        now: Now,
        admission: VtepAdmission,
        frame: &mut [u8],
        view: &View,
    ) -> FrameVerdict {
        let VtepAdmission { network, vtep, foreign, mtu, encap } = admission;
        let from = ForwardTarget::Vtep(vtep);
        let arrival = FrameContext { plan, network, now, from, view, offload: &Offload::NONE };

        // Multicasts and frames to the router's MAC belong to the common shard.
        if self.inside.defers_to_common() && network.shard_for(view.dst) == ShardId::COMMON {
            return FrameVerdict::Common;
        }
        // The probes of `network verify` are for the switch itself, not for a container.
        if encap == Encap::Sealed
            && let Some(verdict) = self.inside.verify(arrival, frame)
        {
            return verdict;
        }

        // The guard rejects spoofed sources, and returns the parsed message if the frame is ARP or ND.
        let arp_or_nd = match guard::vtep(admission, frame, view) {
            Ok(arp_or_nd) => arp_or_nd,
            Err(DropReason::SpoofedIp) => match self.admit_if_external_client(arrival, frame) {
                Ok(()) => None,
                Err(verdict) => return verdict,
            },
            Err(reason) => return FrameVerdict::Drop(reason),
        };

        // If a service's backend refuses a client with an RST or an ICMP error, the load balancer may try another one.
        if let Some(verdict) = self.handle_backend_refusal(arrival, frame) {
            return verdict;
        }

        // The path to this VTEP has a lower MTU than the network, so TCP must agree on smaller segments.
        if mtu < network.mtu {
            let has_partial_checksum = partial::looks_partial(frame, view);
            mss::clamp(frame, view, mtu, has_partial_checksum);
        }

        // The plan lists the endpoints of members. Those behind a foreign VTEP are learned from their frames.
        if foreign {
            self.inside.learn_foreign(arrival, vtep, arp_or_nd.as_ref());
        }

        match arp_or_nd {
            Some(message) => self.inside.neighbor_from_vtep(arrival, &message, foreign),
            None => self.forward_from_vtep(arrival, frame, foreign),
        }
    }

    /// Lets in a frame whose source address looks spoofed, if it is that of an external client which has reached a
    /// published port through the other host. Only NAT can tell. `Err` is the verdict for a frame that goes no further.
    #[inline]
    fn admit_if_external_client(&mut self, arrival: FrameContext, frame: &mut [u8]) -> Result<(), FrameVerdict> {
        if self.inside.defers_to_common() {
            return Err(FrameVerdict::Common);
        }
        self.nat(arrival.plan, arrival.now).admit_remote_client(arrival, frame)
    }

    /// Floods, routes or delivers a checked frame from a VTEP, by its destination MAC.
    #[inline]
    fn forward_from_vtep(&mut self, arrival: FrameContext, frame: &mut [u8], is_foreign: bool) -> FrameVerdict {
        let FrameContext { plan, network, now, view, .. } = arrival;
        if view.dst.is_multicast() {
            return self.inside.flood.multicast_from_vtep(arrival);
        }

        if view.dst == network.router_mac {
            if is_foreign {
                return self.route(arrival, frame);
            }
            // A member routes for its own containers, so this can only be a reply to a client of this host.
            let answer = self.nat(plan, now).answer(arrival, frame);
            return answer.unwrap_or(FrameVerdict::Drop(DropReason::NotHere));
        }

        let verdict = deliver(network, view);
        if matches!(verdict, FrameVerdict::To(_)) && self.inside.balancer.is_busy(network) {
            // The frame may be a backend's reply, whose source must become the virtual IP again.
            self.inside.reverse_nat(arrival, frame);
        }
        verdict
    }

    /// Routes a frame that was sent to the router's MAC: to the gateway itself, by NAT to the outside, or to a service
    /// or container of the network.
    fn route(&mut self, arrival: FrameContext, frame: &mut [u8]) -> FrameVerdict {
        let FrameContext { plan, network, now, view, .. } = arrival;
        let destination = view.destination;
        if !matches!(view.net, Net::V4 | Net::V6) {
            return FrameVerdict::Drop(DropReason::GatewayClosed);
        }
        if martian(view.source) {
            return FrameVerdict::Drop(arrival.malformed());
        }

        if network.is_gateway(destination) {
            // Only the common shard serves the gateway, so any other shard hands the frame to it.
            if self.inside.defers_to_common() {
                return FrameVerdict::Common;
            }

            // It may be a reply to a client that NAT has hidden behind the gateway's address. Otherwise it is for the
            // router itself.
            let answer = self.nat(plan, now).answer(arrival, frame);
            return answer.unwrap_or_else(|| self.inside.at_router(arrival, frame));
        }

        // A destination is outside unless it is a virtual IP, in one of the subnets, or a floating ("shared") address.
        let vip = network.versioned_vip(destination);
        let inside = network.subnet_of(destination).is_some() || network.is_shared(destination);
        if vip.is_none() && !inside {
            return self.nat(plan, now).egress(arrival, frame);
        }

        if network.isolated {
            return FrameVerdict::Drop(DropReason::Isolated);
        }
        self.inside.route(arrival, frame, vip)
    }

    /// Handles a backend's refusal: a TCP RST or an ICMP error. `None` for other frames, and if the refusal must reach
    /// the client.
    #[inline]
    fn handle_backend_refusal(&mut self, arrival: FrameContext, frame: &mut [u8]) -> Option<FrameVerdict> {
        let FrameContext { network, view, .. } = arrival;
        let known = match view.protocol {
            protocol::TCP => {
                let reset = frame.get(view.l4 + FLAGS).is_some_and(|flags| flags & RST != 0);
                reset && self.inside.balancer.is_busy(network)
            }
            protocol::ICMP | protocol::ICMPV6 => {
                self.inside.balancer.is_busy(network) || self.outside.has_remote_clients()
            }
            _ => false,
        };
        if known { self.retry_other_backend(arrival, frame) } else { None }
    }

    /// Retries the refused packet at another backend. The client's host chooses it.
    #[cold]
    #[inline(never)]
    fn retry_other_backend(&mut self, arrival: FrameContext, frame: &mut [u8]) -> Option<FrameVerdict> {
        let FrameContext { plan, network, now, view, .. } = arrival;
        let refused = BackendRefusal::read(frame, view)?;
        let vni = network.vni;
        let protocol = refused.protocol;

        let Some(moved) = self.inside.balancer.move_on(network, &refused, now) else {
            let (inside, outside) = refused.ends;
            return self.nat(plan, now).tell_other_host(arrival, frame, &FlowKey { vni, protocol, inside, outside });
        };

        if let RetriedFlow { ends: (inside, outside), notice: Some(notice) } = moved {
            self.nat(plan, now).on_backend_retry(&FlowKey { vni, protocol, inside, outside }, &notice.frame);
            self.inside.notices.push(notice);
        }
        Some(FrameVerdict::Consumed)
    }

    /// Borrows both halves for one call into NAT.
    #[inline]
    fn nat<'a>(&'a mut self, plan: &'a Plan, now: Now) -> Nat<'a> {
        Nat { outside: &mut self.outside, inside: &mut self.inside, plan, now }
    }

    /// Handles a report of the edge process. [`Switch::notices`] may then have frames to send.
    pub fn hear(&mut self, plan: &Plan, now: Now, report: EdgeReport) {
        self.nat(plan, now).on_edge_report(report);
    }

    /// Takes the dropped packets to the outside since the last call. Each container and reason
    /// appears at most once every ten seconds.
    pub fn take_refusals(&mut self) -> Vec<RefusedPacket> {
        self.inside.refusals.take()
    }

    /// The reply to the last frame, after [`FrameVerdict::Reply`].
    pub fn reply(&self) -> &[u8] {
        &self.inside.replies.frame
    }

    /// Writes an ICMP "packet too big" for a frame of `port` that the underlay refused. `mtu` is
    /// the largest inner IP packet that fits. `true` if the error is in [`Switch::reply`], and
    /// `false` if the rate limit forbids it.
    pub(crate) fn too_big(&mut self, plan: &Plan, now: Now, port: PortId, frame: &[u8], view: &View, mtu: u16) -> bool {
        let Some((network, port)) = plan.port(port) else { return false };
        let sent = self.inside.as_sent(network.vni, frame, view);
        let frame = sent.as_deref().unwrap_or(frame);
        // Routing has replaced the sender's MAC.
        let view = &View { src: port.mac, ..*view };
        let from = ForwardTarget::Port(port.id);
        let arrival = FrameContext { plan, network, now, from, view, offload: &Offload::NONE };
        let verdict = self.inside.replies.error(arrival, frame, IcmpError::TooBig(mtu));
        matches!(verdict, FrameVerdict::Reply(_))
    }

    /// The targets of the last frame, after [`FrameVerdict::Flood`].
    pub fn targets(&self) -> &[ForwardTarget] {
        &self.inside.flood.targets
    }
}

/// Whether no packet may have this source address (RFC 1812 section 5.3.7).
fn martian(source: IpAddr) -> bool {
    source.is_unspecified() || source.is_multicast() || source.is_loopback()
}
