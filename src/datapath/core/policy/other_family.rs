//! Clients of an address family that a container does not have.
//!
//! Through a published port, such a client appears as the network's gateway or as a stand-in, so the container's
//! ingress rules cannot judge its address. The host at which they enter may therefore let in only those whom the rules
//! would admit anyway.

use std::net::IpAddr;

use super::action::Action;
use super::endpoint::EndpointPolicy;
use super::rule::Direction;
use super::scope::{AddressScope, ClientClass};
use super::target::is_public;
use crate::core::family::IpFamily;

/// Who may reach a port in the family that its containers lack, from the fewest to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OtherFamilyClients {
    /// The host's own programs. They appear as the gateway in either family, and are judged as that.
    Loopback,
    Private,
    All,
}

impl OtherFamilyClients {
    pub fn includes(self, client: IpAddr) -> bool {
        match self {
            OtherFamilyClients::Loopback => client.is_loopback(),
            OtherFamilyClients::Private => !is_public(client),
            OtherFamilyClients::All => true,
        }
    }
}

impl EndpointPolicy {
    /// The clients of the other family than that of `gateway` whom the enforced rules admit on a port: both at any
    /// address that they may have, and as the gateway. Awaited rules do not count: they close no port, but keep
    /// new clients from the one container.
    pub fn other_family_clients(&self, gateway: IpAddr, protocol: u8, port: u16) -> OtherFamilyClients {
        let admits = |class| self.admits_class(IpFamily::of(gateway).other(), class, protocol, port);
        if !self.admits_gateway(gateway, protocol, port) || !admits(ClientClass::Private) {
            OtherFamilyClients::Loopback
        } else if !admits(ClientClass::Internet) {
            OtherFamilyClients::Private
        } else {
            OtherFamilyClients::All
        }
    }

    /// Whether the enforced rules admit the stand-ins that a container of this family sees.
    pub fn admits_stand_ins(&self, family: IpFamily, protocol: u8, port: u16) -> bool {
        self.admits_class(family, ClientClass::StandIns, protocol, port)
    }

    fn admits_gateway(&self, gateway: IpAddr, protocol: u8, port: u16) -> bool {
        let clauses = self.indexes(Direction::Ingress).flat_map(|index| {
            let by_keyword = index.of_scope(AddressScope::Any).chain(index.of_scope(AddressScope::Private));
            by_keyword.chain(index.of_address(gateway))
        });
        let matching = clauses.filter(|clause| !clause.dry_run && clause.ports.contains(protocol, port));
        self.admits(matching.map(|clause| clause.action == Action::Allow))
    }

    /// Whether the rules admit every address of one family in `class`.
    fn admits_class(&self, family: IpFamily, class: ClientClass, protocol: u8, port: u16) -> bool {
        let effects = self.indexes(Direction::Ingress).flat_map(|index| &index.scope_effects);
        let matching =
            effects.filter(|it| (it.family, it.class) == (family, class) && it.ports.contains(protocol, port));
        self.admits(matching.map(|effect| effect.is_allowed))
    }

    /// Decides by the matching rules, each of which is `true` for an `allow`.
    fn admits(&self, mut are_allowed: impl Iterator<Item = bool>) -> bool {
        match are_allowed.next() {
            Some(first) => first && are_allowed.all(|is_allowed| is_allowed),
            None => !self.kinds(Direction::Ingress).allows.enforced,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::OtherFamilyClients::{All, Loopback, Private};
    use super::*;
    use crate::wire::frame::protocol::TCP;

    #[test]
    fn the_other_family_gets_in_only_as_far_as_the_rules_admit_all_of_it() {
        // The rules, and who may reach port 443: IPv6 clients of an IPv4 container, and the reverse.
        let cases: &[(&[&str], _, _)] = &[
            (&["deny any", "allow db"], All, All),
            (&["deny ingress internet dry-run", "allow ingress 192.168.1.0/24 dry-run"], All, All),
            (&["allow ingress any:443"], All, All),
            (&["allow ingress any:80"], Loopback, Loopback),
            (&["allow ingress any:443/udp"], Loopback, Loopback),
            (&["allow ingress internet", "allow ingress private"], All, All),
            (&["allow ingress 0.0.0.0/0", "allow ingress ::/0"], All, All),
            (&["allow ingress 0.0.0.0/0"], Loopback, Loopback),
            (&["allow ingress internet"], Loopback, Loopback),
            (&["allow ingress private"], Private, Private),
            (&["allow ingress 192.168.1.0/24"], Loopback, Loopback),
            (&["allow ingress api"], Loopback, Loopback),
            (&["allow ingress any", "deny ingress internet"], Private, Private),
            (&["deny ingress internet"], Private, Private),
            (&["deny ingress internet:22"], All, All),
            (&["deny ingress private"], Loopback, Loopback),
            (&["deny ingress any"], Loopback, Loopback),
            (&["deny ingress crawler"], All, All),
            (&["deny ingress 203.0.113.7"], All, Private),
            (&["deny ingress 2001:db8::/32"], Private, All),
            (&["deny ingress 192.168.1.0/24"], All, Loopback),
            (&["deny ingress 192.128.0.0/9"], All, Loopback),
            (&["deny ingress 10.0.0.0/8"], Loopback, Loopback),
            (&["deny ingress fd99::/64"], Loopback, All),
        ];
        for (rules, of_ipv6, of_ipv4) in cases {
            let policy = EndpointPolicy::of(rules);
            let admitted = |gateway: &str| policy.other_family_clients(gateway.parse().unwrap(), TCP, 443);
            assert_eq!((admitted("10.1.0.1"), admitted("fd01::1")), (*of_ipv6, *of_ipv4), "{rules:?}");
        }
    }

    #[test]
    fn only_rules_against_all_stand_ins_bring_back_the_gateway() {
        let cases: &[(&[&str], bool)] = &[
            (&["allow ingress any:443"], true),
            (&["allow ingress private", "allow ingress internet"], true),
            (&["allow ingress 0.0.0.0/0", "allow ingress ::/0"], true),
            (&["deny ingress 203.0.113.7"], true),
            (&["deny ingress 192.88.99.76"], true),
            (&["deny ingress 192.88.99.0/24"], false),
            (&["allow ingress private", "allow ingress ::/0"], false),
        ];
        for (rules, expected) in cases {
            assert_eq!(EndpointPolicy::of(rules).admits_stand_ins(IpFamily::V4, TCP, 443), *expected, "{rules:?}");
        }
    }
}
