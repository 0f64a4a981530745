//! Sharding: a host divides its containers into shards, and the shards among its worker threads.
//!
//! A container's shard follows from its MAC, so other hosts know it too. Senders encode the shard in a VXLAN
//! datagram's source port, or in a sealed datagram's lane, and the kernel steers the datagram to that shard's
//! socket. A frame that names the wrong shard still arrives, after a hand-off between shards.

use std::time::Duration;

use crate::wire::mac::Mac;

/// Identifies one of the 15 container shards, or the common shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(u8);

/// A value for each shard.
pub type PerShard<T> = [T; ShardId::COUNT];

/// More workers would have no shard.
pub const MAX_WORKERS: usize = ShardId::COUNT - 1;

impl ShardId {
    /// Handles egress and ingress, the gateways, broadcasts and handshakes. With one worker, this shard handles
    /// everything.
    pub const COMMON: ShardId = ShardId(0);
    /// Including the common shard.
    pub const COUNT: usize = 16;

    /// The shard of a container. Adjacent addresses land in different shards, and so do the first containers of
    /// adjacent subnets.
    #[inline]
    pub fn of(Mac([.., a, b, c]): Mac) -> ShardId {
        let sum = usize::from(a) + usize::from(b) + usize::from(c);
        ShardId::numbered(1 + sum % (ShardId::COUNT - 1))
    }

    /// The shard that the lowest four bits name.
    #[inline]
    pub const fn numbered(number: usize) -> ShardId {
        ShardId((number % ShardId::COUNT) as u8)
    }

    /// Below [`ShardId::COUNT`].
    #[inline]
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// All shards, the common one first.
    pub fn all() -> impl Iterator<Item = ShardId> {
        (0..ShardId::COUNT).map(ShardId::numbered)
    }

    /// All shards but the common one.
    pub fn of_containers() -> impl Iterator<Item = ShardId> {
        ShardId::all().skip(1)
    }
}

/// The default number of workers. Most cores are left to the containers.
pub fn workers_for(cores: usize) -> usize {
    match cores {
        0..=3 => 1,
        _ => (cores / 4).clamp(2, 8),
    }
}

/// A worker with more busy time per second gives a shard away.
const REBALANCE_BUSY_THRESHOLD: Duration = Duration::from_millis(900);
/// A worker with less busy time per second accepts a shard.
const REBALANCE_IDLE_THRESHOLD: Duration = Duration::from_millis(500);
/// The smallest drop in peak load that justifies moving a shard.
const REBALANCE_MIN_GAIN: Duration = Duration::from_millis(50);

/// Maps container shards to workers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardMap {
    workers: usize,
    home_workers: PerShard<usize>,
}

impl ShardMap {
    /// Assigns the shards round-robin. `workers` must not be 0.
    pub fn new(workers: usize) -> ShardMap {
        ShardMap { workers, home_workers: std::array::from_fn(|group| group.saturating_sub(1) % workers) }
    }

    pub fn assign(&mut self, shard: ShardId, worker: usize) {
        self.home_workers[shard.index()] = worker % self.workers;
    }

    /// The worker that serves a shard. `stuck` has, for each worker, the shard that stalls it. Free workers serve a
    /// stalled worker's other shards meanwhile.
    pub fn worker(&self, shard: ShardId, stuck: &[Option<ShardId>]) -> usize {
        let home = self.home_workers[shard.index()];
        let holder = stuck.iter().position(|held| *held == Some(shard));
        let free: Vec<usize> = (0..self.workers).filter(|w| stuck[*w].is_none()).collect();
        match holder {
            Some(holder) => holder,
            None if stuck[home].is_none() || free.is_empty() => home,
            None => free[shard.index() % free.len()],
        }
    }

    /// Rebalances: moves at most one shard from a busy worker to the idlest. `loads` are the shards' busy times in
    /// the last second.
    pub fn rebalance(&mut self, loads: &PerShard<Duration>) {
        let idlest = (0..self.workers).map(|worker| (self.load_of(worker, loads), worker)).min();
        let Some((idle_load, idle_worker)) = idlest.filter(|(load, _)| *load < REBALANCE_IDLE_THRESHOLD) else {
            return;
        };

        let reliefs = ShardId::of_containers().filter_map(|shard| {
            let home_load = self.load_of(self.home_workers[shard.index()], loads);
            let shard_load = loads[shard.index()];

            // How much the larger of the two workers' loads would fall.
            let peak_after = (home_load - shard_load).max(idle_load + shard_load);
            let relief = home_load.checked_sub(peak_after)?;
            let is_worth_it = home_load > REBALANCE_BUSY_THRESHOLD && relief >= REBALANCE_MIN_GAIN;
            if is_worth_it { Some((relief, shard)) } else { None }
        });
        if let Some((_, shard)) = reliefs.max() {
            self.assign(shard, idle_worker);
        }
    }

    /// The busy time of a worker's container shards.
    fn load_of(&self, worker: usize, loads: &PerShard<Duration>) -> Duration {
        let shards = ShardId::of_containers().filter(|shard| self.home_workers[shard.index()] == worker);
        shards.map(|shard| loads[shard.index()]).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn neighbours_fill_all_groups_of_containers() {
        let shard = |ip: [u8; 4]| ShardId::of(Mac::for_ip(ip.into()));
        let all: BTreeSet<ShardId> = ShardId::of_containers().collect();
        assert_eq!(all, (2..17).map(|n| shard([10, 1, 0, n])).collect());
        assert_eq!(all, (0..15).map(|n| shard([10, 0, n, 2])).collect());
        assert_eq!(shard([10, 1, 0, 2]).index(), 4, "other hosts count on this rule");
    }

    #[test]
    fn workers_follow_the_cores() {
        assert_eq!([1, 3, 4, 7, 8, 12, 16, 32, 256].map(workers_for), [1, 1, 2, 2, 2, 3, 4, 8, 8]);
    }

    /// The shards that move under these loads in milliseconds, which begin with shard 1.
    fn moved(workers: usize, millis: &[u64]) -> Vec<(usize, usize)> {
        let mut loads = [Duration::ZERO; ShardId::COUNT];
        loads[1..].iter_mut().zip(millis).for_each(|(to, n)| *to = Duration::from_millis(*n));
        let (before, mut after) = (ShardMap::new(workers), ShardMap::new(workers));
        after.rebalance(&loads);
        after.home_workers.into_iter().enumerate().filter(|(g, home)| before.home_workers[*g] != *home).collect()
    }

    #[test]
    fn a_busy_worker_gives_away_the_group_that_evens_best() {
        assert_eq!(moved(2, &[100, 200, 350, 0, 500]), [(3, 1)]);
        assert_eq!(moved(3, &[1000, 600, 100, 0, 350]), [(5, 2)], "beside one that nobody can help");
    }

    #[test]
    fn no_group_moves_in_vain() {
        assert_eq!(moved(2, &[990, 0, 5]), [], "one group fills any worker");
        assert_eq!(moved(2, &[400, 0, 400]), [], "the worker keeps up");
        assert_eq!(moved(2, &[800, 600, 150]), [], "no worker is idle");
    }

    #[test]
    fn others_stand_in_for_a_worker_that_is_held_up() {
        let (shard_map, [one, two, three]) = (ShardMap::new(2), [1, 2, 3].map(ShardId::numbered));
        let workers = |stuck: [_; 2]| [one, two, three].map(|shard| shard_map.worker(shard, &stuck));
        assert_eq!(workers([None, None]), [0, 1, 0]);
        assert_eq!(workers([Some(one), None]), [0, 1, 1]);
        assert_eq!(workers([None, Some(three)]), [0, 0, 1]);
        assert_eq!(workers([Some(one), Some(two)]), [0, 1, 0]);
    }
}
