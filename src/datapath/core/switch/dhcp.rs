//! A DHCP server (RFC 2131), by which an unmodified VM image gets its address.
//!
//! The server is stateless: it offers the address in the plan, and keeps no leases.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use smoltcp::wire::{DhcpMessageType, DhcpOption, DhcpPacket, DhcpRepr};

use super::arrival::{FrameContext, FrameVerdict};
use super::overlay::OverlayState;
use crate::core::frames::envelope::{DEFAULT_HOP_LIMIT, FrameEnvelope};
use crate::core::frames::gateway_dns::{self, CLUSTER_DOMAIN};
use crate::core::plan::{LocalPort, NetworkPlan};
use crate::wire::frame::{View, protocol};

/// The ports of client and server.
const DHCP_PORTS: (u16, u16) = (68, 67);
/// Lease time, in seconds.
const DHCP_LEASE_SECS: u32 = 3600;
/// The option with the client's domain (RFC 2132, section 3.17). systemd-resolved looks up single-label names only
/// there.
const DHCP_OPT_DOMAIN_NAME: u8 = 15;
/// RFC 2132, section 5.1.
const DHCP_OPT_MTU: u8 = 26;
/// RFC 3442.
const DHCP_OPT_CLASSLESS_ROUTES: u8 = 121;

/// Whether a frame goes from the DHCP client port to the server port.
pub(super) fn is_request(view: &View) -> bool {
    view.protocol == protocol::UDP && !view.fragment && view.ports == DHCP_PORTS
}

impl OverlayState {
    /// Answers a DHCPDISCOVER or DHCPREQUEST. `None` for other frames, and if there is no address to offer.
    pub(super) fn lease(&mut self, arrival: FrameContext, port: &LocalPort, frame: &[u8]) -> Option<FrameVerdict> {
        let FrameContext { network, view, offload, .. } = arrival;
        if !is_request(view) || view.src != port.mac || offload.gso.is_some() {
            return None;
        }
        if !arrival.udp_checksum_ok(frame) {
            return None;
        }

        let (envelope, message) = answer(network, port, gateway_dns::message(frame, view))?;
        if !self.replies.allow(arrival) {
            return None;
        }

        envelope.write_datagram(&mut self.replies.frame, (DHCP_PORTS.1, DHCP_PORTS.0), &message);
        Some(FrameVerdict::Reply(None))
    }
}

/// Answers a DHCPDISCOVER or DHCPREQUEST in `message`. There is no pool: the client always gets the IPv4 address that
/// is assigned to its switch port. Returns the reply's Ethernet and IP addresses and its DHCP message, or `None` for
/// other messages and for a port without such an address.
fn answer(network: &NetworkPlan, port: &LocalPort, message: &[u8]) -> Option<(FrameEnvelope, Vec<u8>)> {
    let packet = DhcpPacket::new_checked(message).ok()?;
    let request = DhcpRepr::parse(&packet).ok()?;

    let address = port.addresses.iter().find_map(|ip| match ip {
        IpAddr::V4(ip) => Some(*ip),
        IpAddr::V6(_) => None,
    })?;
    let subnet = network.subnet_of(address.into())?;
    let (IpAddr::V4(gateway), IpNet::V4(net)) = (subnet.gateway, subnet.net) else {
        return None;
    };

    let wanted = request.requested_ip.unwrap_or(request.client_ip);
    let message_type = match request.message_type {
        DhcpMessageType::Discover => DhcpMessageType::Offer,
        DhcpMessageType::Request if wanted == address => DhcpMessageType::Ack,
        // The client has a lease from another network.
        DhcpMessageType::Request => DhcpMessageType::Nak,
        _ => return None,
    };

    let mtu = network.interface_mtu.to_be_bytes();
    // A network without egress (access to the outside) offers no default route, so the client needs a static route to
    // each of the network's other subnets.
    let routes = if network.has_egress() { Vec::new() } else { subnet_routes(network, gateway) };
    let options = lease_options(&mtu, &routes);

    let mut reply = empty_reply(&request, message_type, gateway);
    if message_type != DhcpMessageType::Nak {
        reply.client_ip = request.client_ip;
        reply.your_ip = address;
        reply.subnet_mask = Some(net.netmask());
        reply.router = if network.has_egress() { Some(gateway) } else { None };
        reply.dns_servers = Some([gateway].into_iter().collect());
        reply.lease_duration = Some(DHCP_LEASE_SECS);
        reply.additional_options = &options;
    }
    let mut bytes = vec![0; reply.buffer_len()];
    reply.emit(&mut DhcpPacket::new_unchecked(&mut bytes)).ok()?;

    // Only a client that renews its lease has an address to send to.
    let destination = if reply.client_ip.is_unspecified() { Ipv4Addr::BROADCAST } else { reply.client_ip };
    let from = (network.router_mac, gateway.into());
    let to = (port.mac, destination.into());
    Some((FrameEnvelope { from, to, hop_limit: DEFAULT_HOP_LIMIT }, bytes))
}

/// Builds the fields that all DHCP replies to `request` share. The caller adds the lease, if there is one.
fn empty_reply<'a>(request: &DhcpRepr<'_>, message_type: DhcpMessageType, server: Ipv4Addr) -> DhcpRepr<'a> {
    DhcpRepr {
        message_type,
        transaction_id: request.transaction_id,
        secs: 0,
        client_hardware_address: request.client_hardware_address,
        client_ip: Ipv4Addr::UNSPECIFIED,
        your_ip: Ipv4Addr::UNSPECIFIED,
        server_ip: Ipv4Addr::UNSPECIFIED,
        router: None,
        subnet_mask: None,
        relay_agent_ip: Ipv4Addr::UNSPECIFIED,
        broadcast: request.broadcast,
        requested_ip: None,
        client_identifier: None,
        server_identifier: Some(server),
        parameter_request_list: None,
        dns_servers: None,
        max_size: None,
        lease_duration: None,
        renew_duration: None,
        rebind_duration: None,
        additional_options: &[],
    }
}

/// The options of a lease for which [`DhcpRepr`] has no field.
fn lease_options<'a>(mtu: &'a [u8], routes: &'a [u8]) -> Vec<DhcpOption<'a>> {
    let mut options = vec![
        DhcpOption { kind: DHCP_OPT_DOMAIN_NAME, data: CLUSTER_DOMAIN.as_bytes() },
        DhcpOption { kind: DHCP_OPT_MTU, data: mtu },
    ];

    // Clients concatenate the parts of a long option (RFC 3396).
    for data in routes.chunks(u8::MAX.into()) {
        options.push(DhcpOption { kind: DHCP_OPT_CLASSLESS_ROUTES, data });
    }
    options
}

/// Encodes a route through `gateway` to each other IPv4 subnet.
fn subnet_routes(network: &NetworkPlan, gateway: Ipv4Addr) -> Vec<u8> {
    let mut routes = Vec::new();
    for subnet in network.subnets.iter().filter(|subnet| subnet.gateway != gateway) {
        if let IpNet::V4(net) = subnet.net {
            routes.push(net.prefix_len());
            routes.extend(&net.network().octets()[..net.prefix_len().div_ceil(8).into()]);
            routes.extend(gateway.octets());
        }
    }
    routes
}
