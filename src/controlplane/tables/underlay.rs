//! This host's underlay, and the MTUs and VTEPs that it allows.

use std::net::{IpAddr, Ipv4Addr};

use vxmesh_datapath::wire::{frame, sealed, vxlan};

use super::network::smallest_mtu;
use super::network_option::{NetworkOption, parse_mtu};
use super::{AddressAllocator, NetworkRecord, NewNetwork, Refusal, STAND_IN_LABEL};

/// This host's VTEP address and underlay MTU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalUnderlay {
    pub vtep: IpAddr,
    /// The MTU of the VTEP's interface, in bytes.
    pub mtu: u16,
}

impl LocalUnderlay {
    /// The largest inner MTU of a network. IPv6 always gets its minimum of 1280, because the outer datagrams may be
    /// fragmented.
    pub fn largest_mtu(&self, encrypted: bool, ipv6: bool) -> u16 {
        let fits = self.inner_mtu(self.mtu, encrypted);
        if ipv6 { fits.max(frame::SMALLEST_MTU_V6) } else { fits }
    }

    /// The default MTU of a new encrypted network: whole AES blocks. No other default is lower.
    pub fn block_mtu(&self, ipv6: bool) -> u16 {
        let largest = self.largest_mtu(true, ipv6);
        sealed::block_mtu(largest).max(smallest_mtu(ipv6)).min(largest)
    }

    /// The largest inner IP packet that fits an underlay packet of this many bytes.
    pub(super) fn inner_mtu(&self, packet: u16, encrypted: bool) -> u16 {
        let tunnel = match self.vtep {
            IpAddr::V4(_) => vxlan::OVERHEAD_V4,
            IpAddr::V6(_) => vxlan::OVERHEAD_V6,
        };
        let seal = if encrypted { sealed::OVERHEAD } else { 0 };
        packet.saturating_sub(tunnel + seal)
    }

    /// The MTU before path MTUs are applied. Containers that were attached earlier may still send packets of this size.
    pub(super) fn configured_mtu(&self, network: &NetworkRecord) -> u16 {
        network.mtu.unwrap_or_else(|| match network.id.has_block_mtu() {
            true => self.block_mtu(network.has_ipv6()),
            false => self.largest_mtu(network.encrypted(), network.has_ipv6()),
        })
    }

    /// Returns the MTU that the request for a new network specifies, after checking it against the minimum of its IP
    /// version and against what the underlay leaves beside the tunnel's headers. `Ok(None)` means that the network uses
    /// the default, the largest MTU that fits.
    pub(super) fn requested_mtu(&self, new: &NewNetwork) -> Result<Option<u16>, Refusal> {
        let ipv6 = new.subnets.iter().any(|subnet| subnet.addr().is_ipv6());
        let smallest = smallest_mtu(ipv6);
        let largest = self.largest_mtu(new.encrypted(), ipv6);

        // If the container engine (Docker) manages the network, it has already told its user that the network exists.
        // So an MTU that is too large falls back to the default instead of failing. So does that of a stand-in: a file
        // that was written for a bridge often has the underlay's own MTU.
        let may_fall_back = new.allocator == AddressAllocator::Engine || new.labels.contains_key(STAND_IN_LABEL);
        let mtu = given_mtu(new)?.filter(|mtu| *mtu <= largest || !may_fall_back);

        let family = if ipv6 { "IPv6" } else { "IPv4" };
        let tunnel = if new.encrypted() { "the encrypted tunnel" } else { "the tunnel" };
        match mtu {
            Some(mtu) if mtu < smallest => {
                Err(Refusal::Invalid(format!("MTU {mtu} is too small: {family} needs at least {smallest}")))
            }
            Some(mtu) if mtu > largest => Err(Refusal::Invalid(format!(
                "MTU {mtu} does not fit the underlay: the maximum is {largest}, because {} has an MTU of {} and \
                 {tunnel} adds {}",
                self.vtep,
                self.mtu,
                self.mtu.saturating_sub(largest)
            ))),
            None if largest < smallest => Err(Refusal::Conflict(format!(
                "the underlay's MTU of {} leaves only {largest} bytes, but {family} needs at least {smallest}: raise \
                 the underlay's MTU",
                self.mtu
            ))),
            mtu => Ok(mtu),
        }
    }

    /// Checks that a VTEP belongs to another host, and that this host's socket can send to it.
    pub(super) fn check_vtep(&self, vtep: IpAddr) -> Result<(), Refusal> {
        let own = self.vtep;
        let problem = if vtep == own {
            "this host's own VTEP; specify the other host's address".to_owned()
        } else if vtep.is_multicast() || vtep.is_unspecified() || vtep == Ipv4Addr::BROADCAST {
            "not a unicast address; specify the other host's underlay address".to_owned()
        } else if vtep.is_ipv4() != own.is_ipv4() {
            format!(
                "not in the same address family as this host's VTEP {own}; both ends of a tunnel must use the same \
                 family"
            )
        } else {
            return Ok(());
        };
        Err(Refusal::Invalid(format!("VTEP {vtep} is {problem}")))
    }
}

/// The MTU that a request names, in its own field or as Docker's option. Fails if the two differ.
fn given_mtu(new: &NewNetwork) -> Result<Option<u16>, Refusal> {
    let key = NetworkOption::Mtu.key();
    let option = new.options.get(key).map(|text| parse_mtu(text)).transpose()?;
    if let (Some(field), Some(option)) = (new.mtu, option)
        && field != option
    {
        return Err(Refusal::Invalid(format!(
            "the MTU is set twice, as {field} and as {key}={option}: specify only one"
        )));
    }
    Ok(new.mtu.or(option))
}
