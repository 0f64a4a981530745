//! Tells the edge process which addresses the host has. The kernel keeps the connections of a deleted address until
//! they time out, so the edge resets them.
//!
//! Network managers delete an address while its link has no carrier, and when they restart. Connections outlast that
//! like any other stall, so a missing address stays in the list for [`STALL_LIMIT`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use socket2::Socket;
use vxmesh_controlplane::tables::InterfaceAddress;
use vxmesh_datapath::core::edge::message::EdgeOrder;
use vxmesh_datapath::core::plan::STALL_LIMIT;

use super::orders::order;

/// How long a missing address stays in the list if another one has replaced it. The host has probably moved to another
/// network, and the sooner its programs are told, the sooner they reconnect.
const REPLACED_ADDRESS_GRACE: Duration = Duration::from_millis(1500);
/// 17 bytes each at most, which fits `MAX_EDGE_MESSAGE_LEN`.
const ADDRESSES_PER_ORDER: usize = 1024;

/// An address of an interface that is up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostAddress {
    pub(super) ip: IpAddr,
    pub(super) interface: String,
    /// Whether it is an IPv6 privacy address (RFC 8981).
    pub(super) is_temporary: bool,
}

impl HostAddress {
    /// Link-local and temporary addresses cannot: an interface also gets new ones on returning to the same network.
    fn can_replace(&self, old: &HostAddress) -> bool {
        let is_alike = self.interface == old.interface && self.ip.is_ipv6() == old.ip.is_ipv6();
        is_alike && !is_link_local(self.ip) && !self.is_temporary
    }
}

pub(super) fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

#[derive(Debug)]
struct ListedAddress {
    address: HostAddress,
    first_seen: Instant,
    missing_since: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct HostAddressAnnouncer {
    addresses: BTreeMap<IpAddr, ListedAddress>,
    /// The list that the edge has.
    announced: Vec<IpAddr>,
}

impl HostAddressAnnouncer {
    /// Sends the list if it has changed.
    pub(super) fn announce(&mut self, control: &Socket, present: &[HostAddress], now: Instant) {
        let addresses = self.update(present, now);
        if addresses == self.announced {
            return;
        }

        // An empty list is sent too, as one order.
        let parts = addresses.len().div_ceil(ADDRESSES_PER_ORDER).max(1);
        for part in 0..parts {
            let chunk = addresses.chunks(ADDRESSES_PER_ORDER).nth(part).unwrap_or_default().to_vec();
            let message = EdgeOrder::HostAddresses { addresses: chunk, first: part == 0, last: part + 1 == parts };
            if !order(control, &message, None) {
                return;
            }
        }
        self.announced = addresses;
    }

    /// The addresses that the host lacks at present, but that may still come back.
    pub(super) fn missing(&self) -> Vec<InterfaceAddress> {
        let missing = self.addresses.values().filter(|listed| listed.missing_since.is_some());
        missing.map(|listed| (listed.address.interface.clone(), listed.address.ip)).collect()
    }

    /// Returns the list for the edge: the `present` addresses, and those that may still come back.
    fn update(&mut self, present: &[HostAddress], now: Instant) -> Vec<IpAddr> {
        for listed in self.addresses.values_mut() {
            listed.missing_since.get_or_insert(now);
        }
        for address in present.iter().cloned() {
            let first_seen = self.addresses.get(&address.ip).map_or(now, |listed| listed.first_seen);
            self.addresses.insert(address.ip, ListedAddress { address, first_seen, missing_since: None });
        }

        let kept = self.addresses.values().filter(|listed| !self.is_lost(listed, now));
        let kept: Vec<IpAddr> = kept.map(|listed| listed.address.ip).collect();
        self.addresses.retain(|ip, _| kept.binary_search(ip).is_ok());
        kept
    }

    /// Whether an address has been missing for so long that its connections should be reset.
    fn is_lost(&self, old: &ListedAddress, now: Instant) -> bool {
        let Some(missing_since) = old.missing_since else { return false };
        let is_replaced = self.addresses.values().any(|new| {
            // A DHCP client may add the new address just before it deletes the old one.
            let is_gained = new.first_seen > old.first_seen && new.first_seen + REPLACED_ADDRESS_GRACE >= missing_since;
            is_gained && new.missing_since.is_none() && new.address.can_replace(&old.address)
        });
        let grace = if is_replaced { REPLACED_ADDRESS_GRACE } else { STALL_LIMIT };
        now - missing_since >= grace
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V4: &str = "192.0.2.1";
    const V6: &str = "2001:db8::1";
    /// The second at which [`seconds_until_reset`] deletes the address.
    const DELETED_AT: u64 = 10;

    fn on_eth0(ip: &str) -> HostAddress {
        HostAddress { ip: ip.parse().unwrap(), interface: "eth0".to_owned(), is_temporary: false }
    }

    /// Updates the list once a second, and returns how long `old` stays in it after its deletion. `has_other` says in
    /// which seconds the host has the address `other`.
    fn seconds_until_reset(old: &str, other: &HostAddress, has_other: fn(u64) -> bool) -> Option<u64> {
        let (mut announcer, start) = (HostAddressAnnouncer::default(), Instant::now());
        let old = on_eth0(old);
        for second in 0..60 {
            let mut present = Vec::new();
            if second < DELETED_AT {
                present.push(old.clone());
            }
            if has_other(second) {
                present.push(other.clone());
            }
            if !announcer.update(&present, start + Duration::from_secs(second)).contains(&old.ip) {
                return Some(second - DELETED_AT);
            }
        }
        None
    }

    #[test]
    fn an_address_outlasts_each_stall_but_no_longer_outage() {
        assert_eq!(seconds_until_reset(V4, &on_eth0(V4), |second| second % 8 == 0), None);
        assert_eq!(seconds_until_reset(V4, &on_eth0(V4), |_| false), Some(8));
    }

    #[test]
    fn a_replaced_address_is_given_up_early() {
        for (old, new) in [(V4, on_eth0("198.51.100.1")), (V6, on_eth0("2001:db8:1::1"))] {
            assert_eq!(seconds_until_reset(old, &new, |second| second >= DELETED_AT - 1), Some(2));
            assert_eq!(seconds_until_reset(old, &new, |second| second >= DELETED_AT), Some(2));
            assert_eq!(seconds_until_reset(old, &new, |second| second >= DELETED_AT + 4), Some(4));
        }
    }

    #[test]
    fn only_a_stable_address_of_the_same_interface_and_family_is_a_replacement() {
        for (old, new) in [
            (V4, on_eth0(V6)),
            (V4, on_eth0("169.254.7.7")),
            (V4, HostAddress { interface: "docker0".to_owned(), ..on_eth0("172.17.0.1") }),
            (V6, on_eth0("fe80::1")),
            (V6, HostAddress { is_temporary: true, ..on_eth0("2001:db8::2") }),
        ] {
            assert_eq!(seconds_until_reset(old, &new, |second| second >= DELETED_AT), Some(8), "{new:?}");
        }
    }

    #[test]
    fn a_second_address_that_stays_or_comes_back_first_is_not_a_replacement() {
        let other = on_eth0("192.0.2.2");
        assert_eq!(seconds_until_reset(V4, &other, |second| second >= 3), Some(8));
        assert_eq!(seconds_until_reset(V4, &other, |second| !(DELETED_AT..DELETED_AT + 3).contains(&second)), Some(8));
    }
}
