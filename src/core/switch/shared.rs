//! Floating addresses, which several containers may hold (`attach --allow-address`).
//!
//! The hosts do not proxy ARP or ND for such an address. The messages pass between containers as on a real LAN, also to
//! other hosts, and each switch snoops them to learn which container holds the address.

use super::arrival::{Arrival, Verdict};
use super::bridge::deliver;
use super::inside::Inside;
use super::neighbor::{self, Kind, Message};
use crate::core::balance::GeneratedFrame;
use crate::core::plan::{Neighbor, Port, Target};
use crate::wire::frame::View;

impl Inside {
    /// Handles a container's ARP or ND message about a shared address. `None` if it is about others.
    pub(super) fn share_from_port(
        &mut self,
        arrival: Arrival,
        port: &Port,
        frame: &mut [u8],
        message: &Message,
    ) -> Option<Verdict> {
        let (network, view) = (arrival.network, arrival.view);
        let has_it = network.may_have(message.sender, &port.neighbor());
        if has_it {
            network.note_holder(message.sender, port.neighbor());
        }
        let to_router = message.kind == Kind::Reply && view.dst == network.router_mac;
        if has_it && (is_announcement(view, message) || to_router) {
            self.flood.choose_everybody(arrival);
            return Some(self.flood.within_rate(arrival));
        }
        if message.kind != Kind::Request || !network.is_shared(message.target) {
            return None;
        }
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

    /// As [`Inside::share_from_port`], for a message of another host.
    pub(super) fn share_from_vtep(&mut self, arrival: Arrival, message: &Message) -> Option<Verdict> {
        let (network, view) = (arrival.network, arrival.view);
        let sender = Neighbor { mac: view.src, target: arrival.from };
        if network.may_have(message.sender, &sender) {
            network.note_holder(message.sender, sender);
            if is_announcement(view, message) {
                return Some(self.flood.here(arrival));
            }
        }
        if message.kind != Kind::Request || !network.is_shared(message.target) {
            return None;
        }
        if !view.dst.is_multicast() {
            return Some(deliver(network, view));
        }
        self.flood.targets = network.places_of(message.target);
        self.flood.targets.retain(|target| matches!(target, Target::Port(_)));
        Some(Verdict::Flood)
    }

    /// Sends an ARP request or neighbor solicitation, as notices, to the containers that may hold the destination. The
    /// sender's next packet then arrives. `false` if nobody may hold the address.
    pub(super) fn ask_for_holder(&mut self, arrival: Arrival) -> bool {
        let (network, ip) = (arrival.network, arrival.view.destination);
        let places = network.places_of(ip);
        if places.is_empty() || !self.replies.allow(arrival) {
            return !places.is_empty();
        }
        if let Some(frame) = neighbor::question(network, ip) {
            let ask = |target| GeneratedFrame { vni: network.vni, target, frame: frame.clone() };
            self.notices.extend(places.into_iter().map(ask));
        }
        true
    }
}

/// Whether a message is a gratuitous ARP or an unsolicited neighbor advertisement.
fn is_announcement(view: &View, message: &Message) -> bool {
    view.dst.is_multicast() && (message.kind == Kind::Reply || message.sender == message.target)
}
