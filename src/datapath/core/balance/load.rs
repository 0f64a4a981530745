//! Counts the live flows to each backend: of one shard for drains, and of the whole host for `least-conn`.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use crate::core::collections::map::{self, SeededMap};
use crate::core::ipam;
use crate::core::plan::schedule::mix;
use crate::wire::vxlan::Vni;

type BackendKey = (Vni, IpAddr);

/// The flows of all shards, as a count-min sketch, so that workers need neither a lock nor an allocation. A backend has
/// three of 65,536 counters, and is overcounted only if other backends share all three: one in 10,000 is while 1,000
/// have flows.
#[derive(Clone, Debug, Default)]
pub(super) struct HostBackendLoads(Arc<OnceLock<Box<[AtomicU32]>>>);

impl HostBackendLoads {
    fn counters(&self, (vni, ip): BackendKey) -> [&AtomicU32; 3] {
        // A host with one worker never needs the memory.
        let all = self.0.get_or_init(|| (0..=u16::MAX).map(|_| AtomicU32::new(0)).collect());
        let ip = ipam::number(ip);
        let hash = mix(mix(mix(vni.get().into()) ^ (ip >> 64) as u64) ^ ip as u64);
        [0, 16, 32].map(|shift| &all[usize::from((hash >> shift) as u16)])
    }
}

/// One shard's view of the backends' loads.
pub(super) struct BackendLoads {
    own: SeededMap<BackendKey, u32>,
    /// `None` if this is the only shard.
    pub(super) shared: Option<HostBackendLoads>,
}

impl BackendLoads {
    pub(super) fn new(seed: u64) -> BackendLoads {
        BackendLoads { own: map::map(seed), shared: None }
    }

    pub(super) fn of_shard(&self, backend: BackendKey) -> u32 {
        self.own.get(&backend).copied().unwrap_or(0)
    }

    pub(super) fn of_host(&self, backend: BackendKey) -> u32 {
        let Some(shared) = &self.shared else { return self.of_shard(backend) };
        let [a, b, c] = shared.counters(backend).map(|counter| counter.load(Relaxed));
        a.min(b).min(c)
    }

    pub(super) fn add(&mut self, backend: BackendKey) {
        *self.own.entry(backend).or_default() += 1;
        for counter in self.shared.iter().flat_map(|shared| shared.counters(backend)) {
            counter.fetch_add(1, Relaxed);
        }
    }

    pub(super) fn remove(&mut self, backend: BackendKey) {
        let Some(flows) = self.own.get_mut(&backend) else { return };
        *flows -= 1;
        if *flows == 0 {
            self.own.remove(&backend);
        }
        for counter in self.shared.iter().flat_map(|shared| shared.counters(backend)) {
            counter.fetch_sub(1, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn each_group_sees_the_flows_of_all_to_a_thousand_backends() {
        let backend = |n: u32| (Vni::new(7).unwrap(), Ipv4Addr::from_bits(0x0a00_0000 + n).into());
        let shared = HostBackendLoads::default();
        let [mut first, mut second] =
            [1, 2].map(|seed| BackendLoads { shared: Some(shared.clone()), ..BackendLoads::new(seed) });
        (0..1000).for_each(|n| first.add(backend(n)));
        second.add(backend(0));
        assert_eq!((second.of_host(backend(0)), second.of_shard(backend(0))), (2, 1));
        assert!((1..1000).all(|n| second.of_host(backend(n)) == 1));
        (0..1000).for_each(|n| first.remove(backend(n)));
        assert!((0..1000).all(|n| first.of_host(backend(n)) == u32::from(n == 0)));
    }
}
