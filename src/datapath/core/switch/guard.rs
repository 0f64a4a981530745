//! Anti-spoofing: checks the source MAC and IP of each frame (source guard), and what ARP and ND messages claim (ARP
//! inspection).

use std::net::IpAddr;

use super::VtepAdmission;
use super::icmp::{IcmpPeek, peek, v6};
use super::neighbor::{self, NeighborMessage, NeighborMessageKind};
use crate::core::plan::{ForwardTarget, LocalPort, Neighbor, NetworkPlan};
use crate::core::stats::drops::DropReason;
use crate::wire::frame::{Net, View};
use crate::wire::mac::Mac;

/// Refuses a container's frame with a forged source: its MAC, its IP address, or the address that its ARP or ND message
/// claims. Returns that message, if any, so that the caller need not parse it again.
#[inline(always)] // a call would copy the message, and cost more than the checks
pub(super) fn port(
    network: &NetworkPlan,
    port: &LocalPort,
    frame: &[u8],
    view: &View,
) -> Result<Option<NeighborMessage>, DropReason> {
    if view.src != port.mac {
        return Err(DropReason::GuardMac);
    }

    // The source must be the container's own address, a further one that it is allowed to use, or `::` in the IPv6
    // messages that precede an address (duplicate address detection and MLD).
    let ip = matches!(view.net, Net::V4 | Net::V6);
    if ip
        && !owns(port, view.source)
        && !network.may_send(view.source, &port.neighbor())
        && !without_address(frame, view)
    {
        return Err(DropReason::GuardIp);
    }

    let message = neighbor::read(frame, view)?;
    if message.is_some_and(|m| !claims_own_address(network, port, &m)) {
        return Err(not_its_own(view));
    }
    Ok(message)
}

/// Whether an address belongs to the endpoint. Linux makes the link-local address from the MAC.
pub(super) fn owns(port: &LocalPort, ip: IpAddr) -> bool {
    port.addresses.contains(&ip) || ip == IpAddr::from(port.mac.link_local())
}

/// Whether an IPv6 host may send this from `::`, before it has an address: duplicate address
/// detection (RFC 4862) and multicast reports (RFC 3590).
fn without_address(frame: &[u8], view: &View) -> bool {
    let kinds = [v6::NEIGHBOR_SOLICITATION, v6::MLD_REPORT, v6::MLD_DONE, v6::MLD2_REPORT];
    view.net == Net::V6
        && view.source.is_unspecified()
        && view.destination.is_multicast()
        && !view.fragment
        && kinds.iter().any(|kind| peek(frame, view) == IcmpPeek::Type(*kind))
}

/// Whether an ARP or ND message only claims addresses that the endpoint may have.
fn claims_own_address(network: &NetworkPlan, port: &LocalPort, message: &NeighborMessage) -> bool {
    let sender = message.sender;
    let is_probe = message.kind == NeighborMessageKind::Request && sender.is_unspecified();
    message.link.is_none_or(|mac| mac == port.mac)
        && (is_probe || owns(port, sender) || network.may_have(sender, &port.neighbor()))
}

/// Checks the source addresses of a frame from a VTEP. Returns the ARP or ND message in it.
#[inline(always)]
pub(super) fn vtep(admission: VtepAdmission, frame: &[u8], view: &View) -> Result<Option<NeighborMessage>, DropReason> {
    let VtepAdmission { network, vtep, foreign, .. } = admission;
    if !view.src.is_unicast() {
        return Err(DropReason::InnerMalformed);
    }

    let is_allowed = if foreign {
        foreign_source(network, vtep, view)?;
        foreign_claims_free_address
    } else {
        if let Some(question) = request_of_router(network, frame, view) {
            return Ok(Some(question));
        }
        member_source(network, vtep, frame, view)?;
        member_claims_own_address
    };

    let message = neighbor::read(frame, view)?;
    if message.is_some_and(|m| !is_allowed(network, vtep, view.src, &m)) {
        return Err(not_its_own(view));
    }
    Ok(message)
}

/// Another host's ARP request or neighbor solicitation for a shared address, sent by its router. Every member may ask.
fn request_of_router(network: &NetworkPlan, frame: &[u8], view: &View) -> Option<NeighborMessage> {
    if view.src != network.router_mac || !view.dst.is_multicast() {
        return None;
    }
    let message = neighbor::read(frame, view).ok()??;
    let asks = message.kind == NeighborMessageKind::Request
        && message.link == Some(network.router_mac)
        && network.is_gateway(message.sender)
        && network.is_shared(message.target);
    if asks { Some(message) } else { None }
}

fn not_its_own(view: &View) -> DropReason {
    if view.net == Net::Arp { DropReason::GuardArp } else { DropReason::GuardNd }
}

/// Anti-spoofing for a frame from the cluster member at `vtep`: its source addresses must belong to an endpoint (an
/// interface of a container or VM) on that host. The error is the reason for dropping it.
///
/// If the member has routed the packet, the source MAC is the router's, and only the source IP address is checked.
/// `view.src` is the source MAC, and `view.source` the source IP address.
fn member_source(network: &NetworkPlan, vtep: IpAddr, frame: &[u8], view: &View) -> Result<(), DropReason> {
    let sender = ForwardTarget::Vtep(vtep);
    let is_ip = matches!(view.net, Net::V4 | Net::V6);
    let is_routed = is_ip && view.src == network.router_mac;

    // The fast path: the source IP address is the own address of an endpoint on that host.
    if view.net != Net::Other
        && let Some(owner) = network.neighbor(view.source)
        && owner.target == sender
        && (owner.mac == view.src || is_routed)
    {
        return Ok(());
    }

    // An endpoint may also be allowed to send from addresses that are not its own. Routing has removed its MAC, so it
    // suffices that any endpoint of the host may use this one.
    if is_routed {
        let is_allowed = network.may_send_at(view.source, sender);
        return if is_allowed { Ok(()) } else { Err(DropReason::SpoofedIp) };
    }
    bridged_source(network, sender, frame, view)
}

/// Anti-spoofing for a frame that the member `sender` has bridged: the source MAC must be that of an endpoint on that
/// host, and this very endpoint must be allowed to use the source IP address.
#[inline]
fn bridged_source(network: &NetworkPlan, sender: ForwardTarget, frame: &[u8], view: &View) -> Result<(), DropReason> {
    if network.lookup(view.src) != Some(sender) {
        return Err(DropReason::SpoofedMac);
    }
    if network.may_send(view.source, &Neighbor { mac: view.src, target: sender }) {
        return Ok(());
    }

    // The MAC is valid, but the source IP address is not the endpoint's. That leaves frames without IP, and those that
    // are sent from the unspecified address: ARP probes, duplicate address detection and MLD.
    match view.net {
        Net::V4 | Net::V6 if !without_address(frame, view) => Err(DropReason::SpoofedIp),
        Net::Arp if !view.source.is_unspecified() => Err(DropReason::GuardArp),
        _ => Ok(()),
    }
}

/// A foreign VTEP may use every source address, except the router's and those that endpoints
/// elsewhere have or may have.
fn foreign_source(network: &NetworkPlan, vtep: IpAddr, view: &View) -> Result<(), DropReason> {
    if spoofed(network, vtep, view.src) {
        return Err(DropReason::SpoofedMac);
    }
    if !matches!(view.net, Net::V4 | Net::V6) {
        return Ok(());
    }

    let is_taken = match network.neighbor(view.source) {
        Some(owner) => owner.target != ForwardTarget::Vtep(vtep),
        None => network.is_gateway(view.source) || network.is_shared(view.source),
    };
    if is_taken { Err(DropReason::SpoofedIp) } else { Ok(()) }
}

/// Whether a MAC belongs to the router, or to an endpoint elsewhere.
fn spoofed(network: &NetworkPlan, vtep: IpAddr, src: Mac) -> bool {
    match network.lookup(src) {
        Some(home) => home != ForwardTarget::Vtep(vtep),
        None => src == network.router_mac,
    }
}

/// Whether a member's ARP or ND message only claims the sending endpoint's addresses. The member's
/// router never sends such messages, since the plan has all neighbors.
fn member_claims_own_address(network: &NetworkPlan, vtep: IpAddr, src: Mac, message: &NeighborMessage) -> bool {
    let own = Neighbor { mac: src, target: ForwardTarget::Vtep(vtep) };
    let probe = message.kind != NeighborMessageKind::Reply && message.sender.is_unspecified();
    message.link.is_none_or(|mac| mac == src)
        && (probe || network.neighbor(message.sender) == Some(&own) || network.may_have(message.sender, &own))
}

/// Whether a foreign VTEP's ARP or ND message claims no address of the gateway, or of an endpoint
/// elsewhere.
fn foreign_claims_free_address(network: &NetworkPlan, vtep: IpAddr, src: Mac, message: &NeighborMessage) -> bool {
    let mac = message.link.unwrap_or(src);
    !network.is_gateway(message.sender)
        && !network.is_shared(message.sender)
        && network.mac_of(message.sender).is_none_or(|owner| owner == mac)
        && !spoofed(network, vtep, mac)
}
