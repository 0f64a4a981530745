//! The pools that dockerd has requested, and whose networks do not exist yet.

use std::sync::{Mutex, MutexGuard, PoisonError};

use ipnet::IpNet;

/// Beyond this, the oldest pool is forgotten: a dockerd that crashes releases none.
const MAX_PENDING_POOLS: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingPool {
    pub(crate) net: IpNet,
    /// `--ip-range`.
    pub(crate) range: Option<IpNet>,
    /// Whether the user has chosen the subnet.
    pub(crate) is_named: bool,
}

/// It has a lock of its own, because it is used under the lock of the daemon's state.
#[derive(Debug, Default)]
pub(crate) struct PendingPools(Mutex<Vec<PendingPool>>);

impl PendingPools {
    pub(crate) fn add(&self, pool: PendingPool) {
        let mut pools = self.lock();
        if pools.len() >= MAX_PENDING_POOLS {
            pools.remove(0);
        }
        pools.push(pool);
    }

    pub(crate) fn remove(&self, net: IpNet) {
        self.lock().retain(|pool| pool.net != net);
    }

    /// The latest request for a subnet.
    pub(crate) fn get(&self, net: IpNet) -> Option<PendingPool> {
        self.lock().iter().rfind(|pool| pool.net == net).copied()
    }

    pub(crate) fn subnets(&self) -> Vec<IpNet> {
        self.lock().iter().map(|pool| pool.net).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<PendingPool>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
