//! A virtual IP and its backends. Immutable, since it is part of the plan.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::backend::{Scheduler, VipBackend};
use super::schedule;

/// The daemon's description of a virtual IP.
#[derive(Clone, Debug)]
pub struct VipSpec {
    pub ip: IpAddr,
    /// See [`Vip::version`]; never 0.
    pub version: u64,
    pub scheduler: Scheduler,
    /// The timeout of client affinity, counted from the client's last new flow.
    pub affinity: Option<Duration>,
    /// All backends, in any order.
    pub backends: Vec<VipBackend>,
}

/// A backend that still listens where a published port has led before an update of its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormerPort {
    pub backend: IpAddr,
    pub protocol: u8,
    /// The published port's present target.
    pub target: u16,
    pub former: u16,
}

/// A virtual IP of a service on one network, with the scheduler's table.
#[derive(Debug)]
pub struct Vip {
    pub ip: IpAddr,
    /// Changes with every change of the virtual IP, and is unique within this daemon. A flow checks
    /// its backend again when the version has changed.
    pub version: u64,
    pub scheduler: Scheduler,
    /// The timeout of client affinity, counted from the client's last new flow.
    pub affinity: Option<Duration>,
    /// All backends, in the order of their addresses, each once.
    pub backends: Vec<VipBackend>,
    /// Empty but during an update.
    pub former_ports: Vec<FormerPort>,
    /// Indexes in `backends` of backends that take new flows, in the scheduler's order.
    table: Box<[u16]>,
    /// Indexes in `backends` of backends that get only the flows which all of `table` refuse.
    fallback: Box<[u16]>,
}

impl VipBackend {
    /// Whether the backend takes new flows.
    pub fn is_usable(&self) -> bool {
        self.standing.is_usable(self.weight)
    }
}

impl Vip {
    /// Sorts the backends, and makes the scheduler's table. If several backends have one address,
    /// the first counts. Only the first 65,536 backends take new flows.
    pub fn new(spec: VipSpec) -> Vip {
        Vip::preferring(spec, &BTreeSet::new())
    }

    /// As [`Vip::new`]. While one of the `preferred` backends takes new flows, the others are only a fallback.
    pub fn preferring(spec: VipSpec, preferred: &BTreeSet<IpAddr>) -> Vip {
        let VipSpec { ip, version, scheduler, affinity, mut backends } = spec;
        backends.sort_by_key(|b| b.ip);
        backends.dedup_by_key(|b| b.ip);

        let usable = (0..=u16::MAX).zip(&backends).filter(|(_, b)| b.is_usable()).map(|(at, _)| at);
        let (first, others): (Vec<u16>, _) = usable.partition(|at| preferred.contains(&backends[usize::from(*at)].ip));
        let tiers = if first.is_empty() { [others, first] } else { [first, others] };

        let [table, fallback] = tiers.map(|usable| match scheduler {
            _ if usable.is_empty() => Box::default(),
            Scheduler::RoundRobin => schedule::round_robin_table(&backends, &usable),
            Scheduler::Maglev => schedule::maglev(ip, &backends, &usable),
            Scheduler::LeastConn => usable.into(),
        });
        Vip { ip, version, scheduler, affinity, backends, former_ports: Vec::new(), table, fallback }
    }

    /// Whether no backend takes new flows.
    pub fn is_down(&self) -> bool {
        self.table.is_empty()
    }

    pub fn backend(&self, ip: IpAddr) -> Option<&VipBackend> {
        self.backends.binary_search_by_key(&ip, |b| b.ip).ok().map(|at| &self.backends[at])
    }

    /// The port at which a backend serves the clients of a published port with this target.
    pub(in crate::core) fn target_port_of(&self, backend: IpAddr, protocol: u8, target: u16) -> u16 {
        let mut ports = self.former_ports.iter();
        let found = ports.find(|port| port.backend == backend && port.protocol == protocol && port.target == target);
        found.map_or(target, |port| port.former)
    }

    /// The backend of a client with affinity. Hosts with the same backends agree.
    pub(in crate::core) fn backend_by_hash(&self, client_hash: u64) -> Option<IpAddr> {
        let mut backends = self.around(client_hash);
        let chosen = match self.scheduler {
            Scheduler::Maglev => backends.next(),
            Scheduler::RoundRobin | Scheduler::LeastConn => schedule::rendezvous(client_hash, backends),
        };
        chosen.map(|backend| backend.ip)
    }

    /// Iterates once over the scheduler's table, from a position and wrapping around. A backend may come several times.
    pub(in crate::core) fn around(&self, place: u64) -> impl Iterator<Item = &VipBackend> {
        self.walk(&self.table, place)
    }

    /// Iterates once over the fallback's table, from a position and wrapping around.
    pub(in crate::core) fn around_fallback(&self, place: u64) -> impl Iterator<Item = &VipBackend> {
        self.walk(&self.fallback, place)
    }

    fn walk<'a>(&'a self, table: &'a [u16], place: u64) -> impl Iterator<Item = &'a VipBackend> {
        let start = place.checked_rem(table.len() as u64).unwrap_or(0) as usize;
        let (before, from) = table.split_at(start);
        from.iter().chain(before).map(|at| &self.backends[usize::from(*at)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::plan::BackendHealth;

    fn vip(scheduler: Scheduler, backends: &[(u8, u16, BackendHealth)]) -> Vip {
        let backend = |&(n, weight, standing): &(u8, u16, BackendHealth)| VipBackend {
            ip: IpAddr::from([10, 0, 0, n]),
            weight,
            standing,
        };
        let backends = backends.iter().map(backend).collect();
        let ip = IpAddr::from([10, 0, 0, 99]);
        Vip::new(VipSpec { ip, version: 1, scheduler, affinity: None, backends })
    }

    #[test]
    fn other_backends_are_a_fallback_while_a_preferred_one_is_ready() {
        use BackendHealth::{Draining, Ready};
        let ip = |n| IpAddr::from([10, 0, 0, n]);
        for scheduler in [Scheduler::RoundRobin, Scheduler::Maglev, Scheduler::LeastConn] {
            for (standing, first, fallback) in [(Ready, &[2][..], &[1, 3][..]), (Draining, &[1, 3], &[])] {
                let backends = vip(scheduler, &[(1, 1, Ready), (2, 1, standing), (3, 1, Ready)]).backends;
                let spec = VipSpec { ip: ip(99), version: 1, scheduler, affinity: None, backends };
                let vip = Vip::preferring(spec, &[ip(2)].into());
                let set = |all: &[u8]| BTreeSet::from_iter(all.iter().copied().map(ip));
                assert_eq!(BTreeSet::from_iter(vip.around(5).map(|b| b.ip)), set(first));
                assert_eq!(BTreeSet::from_iter(vip.around_fallback(5).map(|b| b.ip)), set(fallback));
            }
        }
    }

    #[test]
    fn only_ready_backends_with_a_weight_are_chosen() {
        use BackendHealth::{Draining, Ready, Silent, Starting, Unhealthy};
        let all = [
            (7, 1, Ready),
            (1, 1, Starting),
            (2, 0, Ready),
            (5, 3, Ready),
            (3, 1, Unhealthy),
            (4, 1, Draining),
            (6, 1, Silent),
            (7, 9, Unhealthy),
        ];
        for scheduler in [Scheduler::RoundRobin, Scheduler::Maglev, Scheduler::LeastConn] {
            let some = vip(scheduler, &all);
            assert!(!some.is_down() && some.backends.is_sorted_by_key(|b| b.ip));
            let mut chosen: Vec<IpAddr> = some.around(u64::MAX).map(|b| b.ip).collect();
            chosen.sort();
            chosen.dedup();
            assert_eq!(chosen, [5, 7].map(|n| IpAddr::from([10, 0, 0, n])), "{scheduler:?}");
            assert_eq!(some.backend([10, 0, 0, 7].into()).map(|b| b.weight), Some(1));
            assert_eq!(some.backend([10, 0, 0, 8].into()), None);
            let none = vip(scheduler, &all[1..3]);
            assert!(none.is_down() && none.around(3).next().is_none());
        }
    }
}
