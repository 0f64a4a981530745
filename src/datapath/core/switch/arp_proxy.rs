//! ARP and ND suppression: answers ARP (RFC 826) and neighbor discovery (RFC 4861) from the plan, as a proxy. The
//! cluster's hosts never flood such messages to each other.

use std::net::IpAddr;

use super::arrival::{FrameContext, FrameVerdict};
use super::bridge::deliver;
use super::gratuitous_arp;
use super::guard;
use super::neighbor::{self, NeighborMessage, NeighborMessageKind, owner};
use super::overlay::OverlayState;
use crate::core::plan::{ForwardTarget, LocalPort, NetworkPlan};
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::wire::mac::Mac;

impl OverlayState {
    /// Proxy ARP and ND: answers a container's request from the plan where it can, so that it need not be flooded. Also
    /// decides what becomes of replies, announcements and router solicitations. The guard has passed `message`.
    pub(super) fn neighbor_from_port(
        &mut self,
        arrival: FrameContext,
        port: &LocalPort,
        frame: &mut [u8],
        message: &NeighborMessage,
    ) -> FrameVerdict {
        let network = arrival.network;
        // A floating address, which several containers may hold, is not proxied: its holder answers.
        if let Some(verdict) = self.share_from_port(arrival, port, frame, message) {
            return verdict;
        }

        // A probe is duplicate address detection. `announce` passes a message only to foreign VTEPs, since the members
        // know all endpoints from their plans.
        let is_probe = message.sender.is_unspecified();
        match message.kind {
            // Only a VM needs a router advertisement: the daemon configures the routes of containers.
            NeighborMessageKind::RouterSolicitation if port.machine => self.advertise(arrival),
            NeighborMessageKind::RouterSolicitation => FrameVerdict::Consumed,

            NeighborMessageKind::Reply if arrival.view.dst == network.router_mac => FrameVerdict::Consumed,
            NeighborMessageKind::Reply if !arrival.view.dst.is_multicast() => self.bridge(arrival, frame),
            NeighborMessageKind::Reply => self.announce(network),

            // A request for the sender's own address is a gratuitous ARP or a probe, and must get no answer.
            NeighborMessageKind::Request if guard::owns(port, message.target) => self.announce(network),
            NeighborMessageKind::Request => match owner(network, message.target) {
                Some(owner) => self.answer(arrival, message, owner),
                None if is_probe => self.announce(network),
                None => {
                    // The next plan may know the address, or a host behind a foreign VTEP may have it.
                    self.pending_neighbors.keep(arrival, port, message);
                    self.ask_foreign(arrival)
                }
            },
        }
    }

    /// Learns from a foreign VTEP's frame, and tells this host's containers if the sender's address has a new MAC.
    ///
    /// On a real LAN, they would see the new MAC in the sender's request or announcement. Here the switch consumes
    /// both. An unknown address counts as changed: containers keep their ARP entries over a restart of the daemon.
    pub(super) fn learn_foreign(&mut self, arrival: FrameContext, vtep: IpAddr, message: Option<&NeighborMessage>) {
        let FrameContext { plan, network, now, view, .. } = arrival;
        let Some(ip) = self.fdb.record(plan, network, now, (vtep, view.src), message) else {
            return;
        };
        let is_foreign = owner(network, ip).is_none() && !network.is_shared(ip);
        if is_foreign && self.flood.allow(arrival) {
            gratuitous_arp::announce_mac(&mut self.notices, network, ShardId::COMMON, ip, view.src, false);
        }
    }

    /// Handles an ARP or ND message from a VTEP. Members answer their containers' requests
    /// themselves, so only requests from foreign VTEPs need an answer.
    pub(super) fn neighbor_from_vtep(
        &mut self,
        arrival: FrameContext,
        message: &NeighborMessage,
        foreign: bool,
    ) -> FrameVerdict {
        let network = arrival.network;
        let view = arrival.view;
        if let Some(verdict) = self.share_from_vtep(arrival, message) {
            return verdict;
        }
        match message.kind {
            NeighborMessageKind::Reply if view.dst != network.router_mac && !view.dst.is_multicast() => {
                deliver(network, view)
            }
            NeighborMessageKind::Request if foreign => match owner(network, message.target) {
                Some((mac, router)) if router || matches!(network.lookup(mac), Some(ForwardTarget::Port(_))) => {
                    self.answer(arrival, message, (mac, router))
                }
                _ => FrameVerdict::Consumed,
            },
            _ => FrameVerdict::Consumed,
        }
    }

    fn answer(&mut self, arrival: FrameContext, message: &NeighborMessage, owner: (Mac, bool)) -> FrameVerdict {
        self.advertised_macs.record(arrival.network.vni, message.target, owner.0);
        neighbor::write_answer(&mut self.replies.frame, arrival.view, message, owner);
        FrameVerdict::Reply(None)
    }

    /// Forwards a container's gratuitous ARP or ND to foreign VTEPs. The cluster already knows the address.
    fn announce(&mut self, network: &NetworkPlan) -> FrameVerdict {
        if network.foreign.is_empty() { FrameVerdict::Consumed } else { self.flood.foreign(network) }
    }

    /// Forwards a request that the plan cannot answer to foreign VTEPs. A unicast request checks
    /// whether a known neighbor is still there, and goes to that neighbor's VTEP only.
    fn ask_foreign(&mut self, arrival: FrameContext) -> FrameVerdict {
        if arrival.network.foreign.is_empty() {
            return FrameVerdict::Drop(DropReason::UnknownNeighbour);
        }
        match self.fdb.vtep_of(arrival.network, arrival.view.dst, arrival.now) {
            Some(vtep) => FrameVerdict::To(ForwardTarget::Vtep(vtep)),
            None => self.flood.foreign(arrival.network),
        }
    }
}
