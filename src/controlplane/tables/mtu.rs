//! The MTU of networks: the requested size, limited by the underlay's MTU and by the path MTUs to other hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use vxmesh_datapath::core::collections::map::map;
use vxmesh_datapath::core::hidden::{HiddenHosts, relay_overhead};
use vxmesh_datapath::core::peer_guard::{GuardMode, PeerGuard};

use super::network::smallest_mtu;
use super::{Id, NetworkRecord, Tables};
use crate::compact::CollectBTree;

impl Tables {
    /// Sets the path MTU to another VTEP, in bytes of underlay packet; `None` if it is unknown. The
    /// next [`Tables::plan`] follows on all networks with this VTEP.
    pub(crate) fn set_path_mtu(&mut self, vtep: IpAddr, mtu: Option<u16>) {
        let before = match mtu {
            Some(mtu) => self.path_mtus.insert(vtep, mtu),
            None => self.path_mtus.remove(&vtep),
        };
        if before == mtu {
            return;
        }
        if self.seals_all_to(vtep) {
            return self.cache.networks.clear();
        }
        let holding = self.endpoints.networks_at(vtep);
        let foreign = self.foreign.iter().filter(|(_, vteps)| vteps.contains(&vtep));
        for network in holding.chain(foreign.map(|(id, _)| id)) {
            self.cache.networks.remove(network);
        }
    }

    /// As `Tables::set_path_mtu`. Returns the networks whose MTU has risen because the path has grown. A path that is
    /// only forgotten does not count, since its host may soon have a container again.
    pub fn update_path_mtu(&mut self, vtep: IpAddr, mtu: Option<u16>) -> Vec<Id> {
        let has_grown = self.path_mtus.get(&vtep).is_some_and(|before| mtu > Some(*before));
        let before: Vec<u16> = if has_grown { self.networks().map(|it| self.mtu(it)).collect() } else { Vec::new() };
        self.set_path_mtu(vtep, mtu);

        let grown = self.networks().zip(before).filter(|(network, before)| self.mtu(network) > *before);
        grown.map(|(network, _)| network.id).collect()
    }

    /// Sets which hosts are behind NAT. Returns whether that has changed.
    pub(crate) fn set_hidden(&mut self, hidden: HiddenHosts) -> bool {
        let is_changed = *self.hidden != hidden;
        if is_changed {
            self.hidden = Arc::new(hidden);
            self.cache.networks.clear();
        }
        is_changed
    }

    /// Sets how frames travel to each member. Returns whether that has changed.
    pub(crate) fn set_guards(&mut self, guards: BTreeMap<IpAddr, PeerGuard>) -> bool {
        let mut by_vtep = map(self.seed);
        by_vtep.extend(guards);
        if self.guards.as_deref() == Some(&by_vtep) {
            return false;
        }

        let sealed = by_vtep.iter().filter(|(_, guard)| guard.mode == GuardMode::Sealed);
        let sealed_peers = sealed.map(|(vtep, _)| *vtep).into_set();
        if sealed_peers != self.sealed_peers {
            self.sealed_peers = sealed_peers;
            self.cache.networks.clear();
        }
        self.guards = Some(Arc::new(by_vtep));
        true
    }

    /// The members to which all frames are sealed, although neither host is behind NAT.
    pub fn sealed_peers(&self) -> &BTreeSet<IpAddr> {
        &self.sealed_peers
    }

    fn seals_all_to(&self, vtep: IpAddr) -> bool {
        self.hidden.has_nat_towards(vtep) || self.sealed_peers.contains(&vtep)
    }

    /// Which hosts are behind NAT.
    pub fn hidden(&self) -> &HiddenHosts {
        &self.hidden
    }

    /// Forgets all path MTUs, for example because this host has joined another cluster.
    pub fn forget_paths(&mut self) {
        let known: Vec<IpAddr> = self.path_mtus.keys().copied().collect();
        for vtep in known {
            self.set_path_mtu(vtep, None);
        }
    }

    /// The largest IP packet that reaches all hosts of a network: the requested MTU, or else the largest that fits
    /// the underlay. A lower path MTU to one of the network's VTEPs, a member's or a foreign one, reduces it. New
    /// containers get this MTU.
    ///
    /// The result is never below the minimum of IP: 1280 with an IPv6 subnet (RFC 8200 section 5),
    /// else 576.
    pub fn mtu(&self, network: &NetworkRecord) -> u16 {
        let widest = self.underlay.configured_mtu(network);
        let mut narrow = self.low_path_mtus(network);
        if !narrow.is_empty() {
            let here = self.vteps_of(&network.id);
            // On a hidden host, the first container must fit the hosts that get one later.
            narrow.retain(|(vtep, _)| self.hidden.is_own || here.contains(vtep));
        }
        // The first container leaves room for the seal too, or its first large datagram to a later one would be lost.
        let with_seal = self.sealed_peers.first().map(|_| self.underlay.inner_mtu(self.underlay.mtu, true));
        let narrowest = narrow.into_iter().map(|(_, inside)| inside).chain(with_seal).min();
        narrowest.map_or(widest, |mtu| mtu.max(smallest_mtu(network.has_ipv6())).min(widest))
    }

    /// Whether a user who asks for this MTU means the one that a network has, before or after paths have lowered it.
    pub fn has_mtu(&self, network: &NetworkRecord, mtu: u16) -> bool {
        mtu == self.underlay.configured_mtu(network) || mtu == self.mtu(network)
    }

    /// The VTEPs of a network whose path MTU is too low for the network's largest packets, each with its inner MTU.
    /// Sealed links count without an endpoint too: clients of published ports enter at any host.
    pub(super) fn low_path_mtus(&self, network: &NetworkRecord) -> Vec<(IpAddr, u16)> {
        let widest = self.underlay.configured_mtu(network);

        let paths = self.path_mtus.iter().filter(|(vtep, _)| !self.seals_all_to(**vtep));
        let paths = paths.map(|(vtep, mtu)| (*vtep, self.underlay.inner_mtu(*mtu, network.encrypted())));
        let mut narrow: Vec<_> = paths.filter(|(_, inside)| *inside < widest).collect();
        if !narrow.is_empty() {
            let vteps = self.vteps_of(&network.id);
            narrow.retain(|(vtep, _)| vteps.contains(vtep));
        }

        let links = self
            .hidden
            .names
            .iter()
            .chain(&self.hidden.public)
            .chain(&self.sealed_peers)
            .map(|vtep| (*vtep, self.link_mtu(*vtep)));
        narrow.extend(links.filter(|(_, inside)| *inside < widest));
        narrow
    }

    /// The inner MTU of a link that seals all frames. Two hidden hosts always leave room for a relay, so that a change
    /// of path changes no MTU.
    fn link_mtu(&self, vtep: IpAddr) -> u16 {
        let packet = self.path_mtus.get(&vtep).copied().unwrap_or(self.underlay.mtu);
        let relay = if self.hidden.may_relay_to(vtep) { relay_overhead(vtep) as u16 } else { 0 };
        self.underlay.inner_mtu(packet, true).saturating_sub(relay)
    }

    /// All VTEPs with endpoints of a network, and the foreign VTEPs.
    fn vteps_of(&self, network: &Id) -> BTreeSet<IpAddr> {
        self.endpoints.vteps(*network).map(|(vtep, _)| vtep).chain(self.foreign(network)).into_set()
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::tables::{EndpointLocation, EndpointRecord, LocalUnderlay, NewEndpoint, NewNetwork};
    use vxmesh_datapath::core::peer_guard::TagLock;
    use vxmesh_datapath::core::plan::PortId;
    use vxmesh_datapath::wire::pair_tag::PairTag;
    use vxmesh_datapath::wire::vxlan::Vni;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn id(n: u8) -> Id {
        Id([n; 32])
    }

    /// Network 1 (IPv4) and network 2 (IPv4 and IPv6). Both have an endpoint here and one at
    /// 192.0.2.2, and network 1 has another at 192.0.2.3.
    fn tables() -> Tables {
        let mut tables = Tables::new(7, LocalUnderlay { vtep: ip("192.0.2.1"), mtu: 1500 });
        for (n, subnets) in [(1, &["10.1.0.0/24"][..]), (2, &["10.2.0.0/24", "fd00::/64"])] {
            let subnets = subnets.iter().map(|s| s.parse().unwrap()).collect();
            let new = NewNetwork { name: format!("n{n}"), subnets, ..NewNetwork::default() };
            let vni = Vni::new(4095 + u32::from(n)).unwrap();
            tables.create_network(new, vni, [n; 32], SystemTime::UNIX_EPOCH, &[]).unwrap();
            add(&mut tables, n, 10 + n, None);
            tables.bind(&id(10 + n), PortId(n.into()));
            add(&mut tables, n, 20 + n, Some("192.0.2.2"));
        }
        add(&mut tables, 1, 31, Some("192.0.2.3"));
        tables
    }

    fn add(tables: &mut Tables, network: u8, n: u8, vtep: Option<&str>) {
        let new = NewEndpoint {
            name: Some(format!("c{n}")),
            ips: vec![ip(&format!("10.{network}.0.{n}"))],
            ..Default::default()
        };
        let made = tables.add_endpoint(&id(network), new, id(n), SystemTime::UNIX_EPOCH).unwrap();
        if let Some(vtep) = vtep {
            tables.put_endpoint(EndpointRecord { holder: EndpointLocation::Vtep(ip(vtep)), ..made });
        }
    }

    fn mtus(tables: &Tables) -> [u16; 2] {
        [1, 2].map(|n| tables.mtu(&tables.networks[&id(n)]))
    }

    /// The MTU of network 1 in the plan, and those to 192.0.2.2 and 192.0.2.3.
    fn planned(tables: &mut Tables) -> (u16, u16, u16) {
        let plan = tables.plan();
        let network = plan.port(PortId(1)).unwrap().0;
        (network.mtu, network.mtu_to(ip("192.0.2.2")), network.mtu_to(ip("192.0.2.3")))
    }

    #[test]
    fn only_a_path_that_grows_lets_its_networks_grow() {
        let mut tables = tables();
        for (mtu, grown) in [(Some(1400), vec![]), (Some(1280), vec![]), (Some(1420), vec![id(1)]), (None, vec![])] {
            assert_eq!(tables.update_path_mtu(ip("192.0.2.3"), mtu), grown, "{mtu:?}");
        }
    }

    #[test]
    fn the_narrowest_path_of_a_network_counts() {
        let mut tables = tables();
        assert_eq!((mtus(&tables), planned(&mut tables)), ([1450; 2], (1450, 1450, 1450)));
        tables.set_path_mtu(ip("192.0.2.3"), Some(1400));
        assert_eq!(mtus(&tables), [1350, 1450], "no endpoint of network 2 is there");
        // Earlier containers keep their MTU, and may use it to the other hosts.
        assert_eq!(planned(&mut tables), (1450, 1450, 1350));
        tables.set_path_mtu(ip("192.0.2.2"), Some(1380));
        assert_eq!((mtus(&tables), planned(&mut tables)), ([1330; 2], (1450, 1330, 1350)));
        tables.set_path_mtu(ip("192.0.2.2"), Some(9000));
        tables.set_path_mtu(ip("192.0.2.3"), None);
        assert_eq!((mtus(&tables), planned(&mut tables)), ([1450; 2], (1450, 1450, 1450)));
        tables.set_path_mtu(ip("192.0.2.2"), Some(1380));
        tables.forget_paths();
        assert_eq!((mtus(&tables), planned(&mut tables)), ([1450; 2], (1450, 1450, 1450)));
    }

    #[test]
    fn links_with_hidden_hosts_leave_room_for_the_seal_and_the_relay() {
        let mut tables = tables();
        let (names, public) = ([ip("240.0.0.9")].into(), [ip("192.0.2.2"), ip("192.0.2.3")].into());
        let to_hidden = |tables: &mut Tables| tables.plan().port(PortId(1)).unwrap().0.mtu_to(ip("240.0.0.9"));
        let hidden = HiddenHosts { is_own: false, names, public: BTreeSet::new() };
        assert!(tables.set_hidden(hidden.clone()));
        assert_eq!((mtus(&tables), planned(&mut tables)), ([1450; 2], (1450, 1450, 1450)));
        assert_eq!(to_hidden(&mut tables), 1424, "clients may enter there");
        assert_eq!(tables.plan().port(PortId(1)).unwrap().0.interface_mtu, 1450, "no endpoint is there");
        add(&mut tables, 1, 41, Some("240.0.0.9"));
        assert_eq!(mtus(&tables), [1424, 1450]);

        tables.set_hidden(HiddenHosts { is_own: true, public, ..hidden });
        assert_eq!((mtus(&tables), planned(&mut tables)), ([1385; 2], (1450, 1424, 1424)));
        tables.set_path_mtu(ip("240.0.0.9"), Some(1492));
        assert_eq!(to_hidden(&mut tables), 1377);
    }

    #[test]
    fn a_sealed_peer_lowers_the_mtu_of_new_containers_and_vms() {
        let mut tables = tables();
        let lock = Arc::new(TagLock::new(PairTag::from_secret(&[1; 32])));
        let guard = PeerGuard { mode: GuardMode::Sealed, is_away: false, lock };
        assert!(tables.set_guards([(ip("192.0.2.3"), guard.clone())].into()));
        assert!(!tables.set_guards([(ip("192.0.2.3"), guard)].into()));

        assert_eq!((mtus(&tables), planned(&mut tables)), ([1424; 2], (1450, 1450, 1424)));
        assert_eq!(tables.plan().port(PortId(1)).unwrap().0.interface_mtu, 1424);
        let network = &tables.networks[&id(1)];
        assert_eq!([1450, 1424, 1400].map(|mtu| tables.has_mtu(network, mtu)), [true, true, false]);
    }

    #[test]
    fn foreign_vteps_count_too() {
        let mut tables = tables();
        tables.set_path_mtu(ip("192.0.2.9"), Some(1300));
        assert_eq!(mtus(&tables), [1450; 2]);
        tables.add_foreign(&id(2), ip("192.0.2.9")).unwrap();
        assert_eq!(mtus(&tables), [1450, 1280], "IPv6 needs as much");
        tables.set_path_mtu(ip("192.0.2.9"), Some(300));
        tables.add_foreign(&id(1), ip("192.0.2.9")).unwrap();
        assert_eq!(mtus(&tables), [576, 1280]);
    }

    #[test]
    fn what_was_asked_for_is_lowered_and_never_raised() {
        let mut tables = tables();
        tables.networks.get_mut(&id(1)).unwrap().mtu = Some(1300);
        tables.set_path_mtu(ip("192.0.2.2"), Some(1400));
        assert_eq!((mtus(&tables), planned(&mut tables)), ([1300, 1350], (1300, 1300, 1300)));
        tables.set_path_mtu(ip("192.0.2.2"), Some(1200));
        assert_eq!((mtus(&tables), planned(&mut tables)), ([1150, 1280], (1300, 1150, 1300)));
    }

    #[test]
    fn only_networks_that_a_path_concerns_are_built_anew() {
        let mut tables = tables();
        let before = tables.plan();
        tables.set_path_mtu(ip("192.0.2.3"), Some(1400));
        let after = tables.plan();
        let same = |port| std::ptr::eq(before.port(PortId(port)).unwrap().0, after.port(PortId(port)).unwrap().0);
        assert_eq!((same(1), same(2)), (false, true));
        tables.set_path_mtu(ip("192.0.2.3"), Some(1400));
        let again = tables.plan();
        let shared = [1, 2].map(PortId).map(|p| std::ptr::eq(after.port(p).unwrap().0, again.port(p).unwrap().0));
        assert_eq!(shared, [true; 2], "nothing has changed");
    }
}
