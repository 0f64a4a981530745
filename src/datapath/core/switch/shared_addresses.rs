//! Floating addresses, which several containers may hold (`attach --allow-address`).
//!
//! The hosts do not proxy ARP or ND for such an address. The messages pass between containers as on a real LAN, also to
//! other hosts, and each switch snoops them to learn which container holds the address.

use std::net::IpAddr;

use super::arrival::{FrameContext, FrameVerdict};
use super::bridge::deliver;
use super::neighbor::{self, NeighborMessage, NeighborMessageKind};
use super::overlay::OverlayState;
use crate::core::Now;
use crate::core::balance::GeneratedFrame;
use crate::core::plan::{ForwardTarget, LocalPort, Neighbor, NetworkPlan};
use crate::wire::frame::View;

impl OverlayState {
    /// Handles a container's ARP or ND message about a shared address: notes who holds the address, floods
    /// announcements, and passes requests to those that may hold it. `None` leaves the message to the ARP proxy.
    ///
    /// A shared address is a floating one, which any of several containers may hold (`attach --allow-address`).
    pub(super) fn share_from_port(
        &mut self,
        arrival: FrameContext,
        port: &LocalPort,
        frame: &mut [u8],
        message: &NeighborMessage,
    ) -> Option<FrameVerdict> {
        let network = arrival.network;
        let view = arrival.view;

        // A container that may have the address, and names it as the sender's, counts as its holder.
        let has_it = network.may_have(message.sender, &port.neighbor());
        let to_router = is_reply_to_router(arrival, message);
        if has_it {
            network.confirm_holder(message.sender, port.neighbor(), to_router, arrival.now);
        }

        // Each host learns the holder by snooping, so all must see its announcement, and also its reply to this host's
        // router. `within_rate` floods the frame unless the container is over its rate limit.
        if has_it && (is_announcement(view, message) || to_router) {
            self.flood.choose_everybody(arrival);
            return Some(self.flood.within_rate(arrival));
        }

        if message.kind != NeighborMessageKind::Request || !network.is_shared(message.target) {
            return None;
        }

        // A unicast request names its receiver. Any other goes to all that may hold the address, except the asker.
        if !view.dst.is_multicast() {
            return Some(self.bridge(arrival, frame));
        }
        self.flood.targets = network.places_of(message.target);
        self.flood.targets.retain(|target| *target != arrival.from);
        match self.flood.targets.is_empty() {
            true => None,
            false => Some(self.flood.within_rate(arrival)),
        }
    }

    /// As [`OverlayState::share_from_port`], for a message of another host.
    pub(super) fn share_from_vtep(&mut self, arrival: FrameContext, message: &NeighborMessage) -> Option<FrameVerdict> {
        let network = arrival.network;
        let view = arrival.view;
        let sender = Neighbor { mac: view.src, target: arrival.from };
        if network.may_have(message.sender, &sender) {
            network.confirm_holder(message.sender, sender, is_reply_to_router(arrival, message), arrival.now);
            if is_announcement(view, message) {
                return Some(self.flood.here(arrival));
            }
        }

        if message.kind != NeighborMessageKind::Request || !network.is_shared(message.target) {
            return None;
        }
        if !view.dst.is_multicast() {
            return Some(deliver(network, view));
        }
        self.flood.targets = network.places_of(message.target);
        self.flood.targets.retain(|target| matches!(target, ForwardTarget::Port(_)));
        Some(FrameVerdict::Flood)
    }

    /// Sends an ARP request or neighbor solicitation, as notices, to the containers that may hold the destination. The
    /// sender's next packet then arrives. `false` if nobody may hold the address.
    pub(super) fn ask_for_holder(&mut self, arrival: FrameContext) -> bool {
        let network = arrival.network;
        let ip = arrival.view.destination;
        let is_shared = network.is_shared(ip);
        if is_shared && self.replies.allow(arrival) {
            self.send_holder_probe(network, ip, network.places_of(ip));
        }
        is_shared
    }

    /// Asks again who holds an address that a packet uses, if its entry is old. Packets go to the known holder
    /// meanwhile. An address can move unannounced: after a partition, VRRP's backup resigns, and the master has noticed
    /// nothing.
    #[inline]
    pub(super) fn recheck_holder(&mut self, network: &NetworkPlan, ip: IpAddr, now: Now) {
        if network.shares_addresses()
            && let Some(places) = network.take_holder_probe(ip, now)
        {
            self.send_holder_probe(network, ip, places);
        }
    }

    /// The frame is a multicast even for a single place: other hosts drop a router's unicast request as spoofed.
    #[cold]
    fn send_holder_probe(&mut self, network: &NetworkPlan, ip: IpAddr, places: Vec<ForwardTarget>) {
        let Some(frame) = neighbor::router_request(network, ip) else { return };
        for target in places {
            self.notices.push(GeneratedFrame { vni: network.vni, target, frame: frame.clone() });
        }
    }
}

fn is_reply_to_router(arrival: FrameContext, message: &NeighborMessage) -> bool {
    message.kind == NeighborMessageKind::Reply && arrival.view.dst == arrival.network.router_mac
}

/// Whether a message is a gratuitous ARP or an unsolicited neighbor advertisement.
fn is_announcement(view: &View, message: &NeighborMessage) -> bool {
    view.dst.is_multicast() && (message.kind == NeighborMessageKind::Reply || message.sender == message.target)
}
