//! Lists the outside clients whom ingress rules refuse, for a filter that runs in the kernel.
//!
//! A verdict changes only at the edges of the rules' ports and subnets, and of `private`. So the rules judge one client
//! between each two edges, and nothing here repeats how they combine.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use super::endpoint::{EndpointPolicy, Neighborhood, PeerPlace};
use super::lan::LanSubnets;
use super::rule::{Direction, Rule};
use super::tag::PeerTag;
use super::target::Peer;
use super::verdict::Attempt;
use crate::core::family::IpFamily;
use crate::core::ipam::{address, number};
use crate::wire::frame::protocol::{ICMP, TCP, UDP};
use crate::wire::mac::Mac;

/// The most verdicts for one container. Only thousands of subnets together with hundreds of ports need more.
const MAX_VERDICTS: usize = 1_000_000;
/// No rule can name this protocol, which IANA has reserved.
const UNNAMED_PROTOCOL: u8 = 255;

/// The IPv4 subnets at whose edges an address becomes private, or a group address.
const SPECIAL_IPV4: [([u8; 4], u8); 11] = [
    ([0, 0, 0, 0], 8),
    ([10, 0, 0, 0], 8),
    ([100, 64, 0, 0], 10),
    ([127, 0, 0, 0], 8),
    ([169, 254, 0, 0], 16),
    ([172, 16, 0, 0], 12),
    ([192, 0, 0, 0], 24),
    ([192, 168, 0, 0], 16),
    ([198, 18, 0, 0], 15),
    ([224, 0, 0, 0], 4),
    ([255, 255, 255, 255], 32),
];
/// Global unicast and multicast.
const SPECIAL_IPV6: [Ipv6Net; 2] = [ipv6_net(0x2000, 0, 3), ipv6_net(0xff00, 0, 8)];
/// 6to4 and NAT64, where an IPv4 address follows the prefix.
const IPV4_CARRIERS: [Ipv6Net; 2] = [ipv6_net(0x2002, 0, 16), ipv6_net(0x64, 0xff9b, 96)];

/// Packets that ingress rules treat alike, whoever sends them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortClass {
    Tcp(RangeInclusive<u16>),
    Udp(RangeInclusive<u16>),
    Icmp,
    /// All other protocols.
    Other,
}

/// The clients of one address family that may not reach some ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedClients {
    pub ports: PortClass,
    /// Sorted, with gaps between them, and never empty.
    pub addresses: Vec<RangeInclusive<IpAddr>>,
}

impl PortClass {
    /// The protocol and the port of one packet of this class.
    fn sample(&self) -> (u8, u16) {
        match self {
            PortClass::Tcp(ports) => (TCP, *ports.start()),
            PortClass::Udp(ports) => (UDP, *ports.start()),
            PortClass::Icmp => (ICMP, 0),
            PortClass::Other => (UNNAMED_PROTOCOL, 0),
        }
    }
}

/// Whom all of `policies` refuse: a container has one for each of its networks. `None` if that takes too many verdicts.
pub fn refused_clients(policies: &[&EndpointPolicy], lan: &LanSubnets) -> Option<Vec<RefusedClients>> {
    let all_rules = policies.iter().flat_map(|policy| policy.rules());
    let rules: Vec<&Rule> = all_rules.filter(|rule| rule.direction == Direction::Ingress && !rule.dry_run).collect();
    let keyword_subnets = keyword_subnets(lan);

    let mut refused = Vec::new();
    let mut verdict_count = 0;
    for ports in port_classes(&rules) {
        let (protocol, port) = ports.sample();
        let is_refused = |peer| {
            let attempt = Attempt { direction: Direction::Ingress, peer, mac: None, protocol, port, names: &[] };
            policies.iter().all(|policy| !policy.judge_stranger(&attempt, &OutsideClients(lan)).passes())
        };

        let mut subnets = keyword_subnets.clone();
        for rule in rules.iter().filter(|rule| rule.target.ports.contains(protocol, port)) {
            if let Peer::Prefix(net) = rule.target.peer {
                subnets.push(net);
            }
        }
        verdict_count += 2 * subnets.len();
        if verdict_count > MAX_VERDICTS {
            return None;
        }

        for family in IpFamily::BOTH {
            let addresses = addresses_where(family, &subnets, &is_refused);
            if !addresses.is_empty() {
                refused.push(RefusedClients { ports: ports.clone(), addresses });
            }
        }
    }
    Some(refused)
}

/// Splits all packets at the edges of the rules' ports.
fn port_classes(rules: &[&Rule]) -> Vec<PortClass> {
    let mut starts = BTreeSet::from([0]);
    for (first, last) in rules.iter().filter_map(|rule| rule.target.ports.range) {
        starts.insert(first);
        starts.extend(last.checked_add(1));
    }

    let ends = starts.iter().skip(1).map(|next| next - 1).chain([u16::MAX]);
    let mut classes = vec![PortClass::Icmp, PortClass::Other];
    for (first, last) in starts.iter().zip(ends) {
        classes.extend([PortClass::Tcp(*first..=last), PortClass::Udp(*first..=last)]);
    }
    classes
}

/// The addresses of a family for which `holds` is true. It may change only at the edges of `subnets`.
fn addresses_where(family: IpFamily, subnets: &[IpNet], holds: &dyn Fn(IpAddr) -> bool) -> Vec<RangeInclusive<IpAddr>> {
    let all = family.all_addresses();
    let highest = number(all.broadcast());
    let mut starts = BTreeSet::from([0]);
    for net in subnets.iter().filter(|net| all.contains(*net)) {
        starts.insert(number(net.network()));
        starts.extend(Some(number(net.broadcast())).filter(|last| *last < highest).map(|last| last + 1));
    }

    let ends = starts.iter().skip(1).map(|next| next - 1).chain([highest]);
    let mut ranges: Vec<RangeInclusive<IpAddr>> = Vec::new();
    for (first, last) in starts.iter().zip(ends).filter(|(first, _)| holds(address(**first, all))) {
        let adjoining = ranges.pop_if(|previous| number(*previous.end()) + 1 == *first);
        let first = adjoining.map_or(address(*first, all), |previous| *previous.start());
        ranges.push(first..=address(last, all));
    }
    ranges
}

/// The subnets at whose edges `internet` and `private` begin and end.
fn keyword_subnets(lan: &LanSubnets) -> Vec<IpNet> {
    let mut subnets = lan.0.clone();
    subnets.extend(SPECIAL_IPV6.into_iter().chain(IPV4_CARRIERS).map(IpNet::V6));

    for (octets, length) in SPECIAL_IPV4 {
        let first = Ipv4Addr::from(octets);
        subnets.push(Ipv4Net::new_assert(first, length).into());
        for carrier in IPV4_CARRIERS {
            let carried =
                u128::from(first.to_bits()) << (Ipv6Addr::BITS - Ipv4Addr::BITS - u32::from(carrier.prefix_len()));
            let start = Ipv6Addr::from_bits(carrier.network().to_bits() | carried);
            subnets.push(Ipv6Net::new_assert(start, carrier.prefix_len() + length).into());
        }
    }
    subnets
}

const fn ipv6_net(first: u16, second: u16, length: u8) -> Ipv6Net {
    Ipv6Net::new_assert(Ipv6Addr::new(first, second, 0, 0, 0, 0, 0, 0), length)
}

/// Knows no address as a container's.
struct OutsideClients<'a>(&'a LanSubnets);

impl Neighborhood for OutsideClients<'_> {
    fn place(&self, _: IpAddr, _: Option<Mac>) -> PeerPlace {
        PeerPlace::Outside
    }

    fn is_internet(&self, ip: IpAddr) -> bool {
        self.0.is_internet(ip)
    }

    fn visit_tags(&self, _: IpAddr, _: Option<Mac>, _: impl FnMut(PeerTag)) {}

    fn backends(&self, _: IpAddr) -> impl Iterator<Item = IpAddr> {
        std::iter::empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_listed(refused: &[RefusedClients], client: IpAddr, protocol: u8, port: u16) -> bool {
        let has_packet = |class: &PortClass| match class {
            PortClass::Tcp(ports) => protocol == TCP && ports.contains(&port),
            PortClass::Udp(ports) => protocol == UDP && ports.contains(&port),
            PortClass::Icmp => protocol == ICMP,
            PortClass::Other => ![TCP, UDP, ICMP].contains(&protocol),
        };
        refused.iter().any(|it| has_packet(&it.ports) && it.addresses.iter().any(|range| range.contains(&client)))
    }

    #[test]
    fn the_list_has_exactly_the_clients_that_the_rules_refuse() {
        let lan = LanSubnets(vec!["2001:db8:1::/64".parse().unwrap()]);
        let clients = "0.0.0.0 9.255.255.255 10.0.0.0 192.168.1.7 192.168.2.0 203.0.113.6 203.0.113.7 203.0.113.8 \
            255.255.255.255 ::1 2001:db8::7 2001:db8:1::7 2001:db8:2::7 fd00::7 ffff::";

        for rules in [
            &["deny ingress internet"][..],
            &["deny ingress 203.0.113.7", "deny ingress 2001:db8::7", "deny any"],
            &["allow ingress api:5432"],
            &["allow ingress private:80-90/tcp", "allow ingress any:53/udp", "deny ingress 192.168.1.0/24"],
            &["allow ingress 0.0.0.0/0:65535", "allow ingress ::/0/icmp", "deny ingress any dry-run"],
            &["allow ingress 203.0.113.7 dry-run"],
        ] {
            let policy = EndpointPolicy::of(rules);
            let refused = refused_clients(&[&policy], &lan).unwrap();
            let ports = [1, 53, 79, 80, 90, 91, 5432, 65535].into_iter().flat_map(|port| [(TCP, port), (UDP, port)]);

            for (protocol, port) in ports.chain([(ICMP, 0), (47, 0)]) {
                for peer in clients.split_whitespace().map(|text| text.parse().unwrap()) {
                    let attempt =
                        Attempt { direction: Direction::Ingress, peer, mac: None, protocol, port, names: &[] };
                    let passes = policy.judge_stranger(&attempt, &OutsideClients(&lan)).passes();
                    assert_ne!(is_listed(&refused, peer, protocol, port), passes, "{rules:?}: {attempt:?}");
                }
            }
        }
    }

    #[test]
    fn the_edges_of_internet_are_all_known() {
        let lan = LanSubnets::default();
        let refused = refused_clients(&[&EndpointPolicy::of(&["deny ingress internet"])], &lan).unwrap();
        let refused = Vec::from_iter(refused.into_iter().filter(|it| it.ports == PortClass::Icmp));

        // Only 192.0.0.0/24 is smaller than a /16.
        for ipv4 in (0..=0xffff).map(|high| high << 16).chain([0xc000_0100_u32]) {
            let (bits, first) = (u128::from(ipv4), u128::from(ipv4 >> 16) << 112);
            let ipv6 = [first, 0x2002 << 112 | bits << 80, 0x0064_ff9b << 96 | bits].map(Ipv6Addr::from_bits);
            for client in ipv6.map(IpAddr::V6).into_iter().chain([Ipv4Addr::from_bits(ipv4).into()]) {
                assert_eq!(is_listed(&refused, client, ICMP, 0), lan.is_internet(client), "{client}");
            }
        }
    }

    #[test]
    fn a_client_is_refused_only_if_no_network_admits_it() {
        let policies =
            [&["allow ingress 203.0.113.7"], &["allow ingress 203.0.113.8"]].map(|it| EndpointPolicy::of(it));
        let refused = refused_clients(&[&policies[0], &policies[1]], &LanSubnets::default()).unwrap();

        let are_listed = [6, 7, 8, 9].map(|last| is_listed(&refused, [203, 0, 113, last].into(), TCP, 80));
        assert_eq!(are_listed, [true, false, false, true]);
    }
}
