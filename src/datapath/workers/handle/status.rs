//! What `status`, the metrics and the watchdog read of the data plane. Nothing here waits for a stalled worker.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use crossbeam::channel;

use super::Dataplane;
use crate::core::limits::bandwidth::Bandwidth;
use crate::core::plan::PortId;
use crate::core::seal;
use crate::core::shard::ShardId;
use crate::core::stats::drops::DropReason;
use crate::core::stats::traffic::TrafficTotals;
use crate::workers::command::ShardCommand;
use crate::workers::counters::{CounterSnapshot, Counters};
use crate::workers::shared::WorkerThread;
use crate::workers::worker_pool::WorkerPool;
use crate::workers::{fallback, udp};

/// A worker thread, for `status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerState {
    /// The worker's number, from 1 on. `None` for the thread of the common shard, beside several workers.
    pub number: Option<usize>,
    /// For how long the thread has worked in the last second.
    pub busy: Duration,
    /// The TAPs of containers that the thread serves.
    pub containers: usize,
}

/// An offload of the underlay, and whether it is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffloadStatus {
    /// `udp-gso`, `udp-gro`, or the name of something else that is missing.
    pub name: &'static str,
    pub active: bool,
    /// Why not; empty if the offload works.
    pub reason: String,
}

impl Dataplane {
    pub fn workers(&self) -> Vec<WorkerState> {
        let loads = self.shared.last_loads();
        let ports = self.ports();
        let state = |number, shards: &[ShardId]| WorkerState {
            number,
            busy: shards.iter().map(|shard| loads[shard.index()]).sum(),
            containers: ports.range(PortId::FIRST..).filter(|(_, shard)| shards.contains(shard)).count(),
        };

        // A single worker runs the common shard. Beside several, that shard has a thread without a number.
        let Some(pool) = &self.worker_pool else { return vec![state(Some(1), &[ShardId::COMMON])] };
        let workers = (1..).zip(pool.shards_by_worker()).map(|(number, shards)| state(Some(number), &shards));
        workers.chain([state(None, &[ShardId::COMMON])]).collect()
    }

    /// The threads that carry frames. The order never changes.
    pub fn threads(&self) -> Arc<Vec<WorkerThread>> {
        self.shared.threads.load_full()
    }

    /// Checks that each shard has had a turn since the last call, and wakes it. Call this once a second.
    pub fn check_workers(&self) {
        for shard in self.shared.shards() {
            self.shared.heartbeats[shard.index()].check();
        }
        self.shared.wake_all();
    }

    /// The stalled threads, numbered as in [`WorkerState::number`].
    pub fn stalled_workers(&self) -> Vec<Option<usize>> {
        let mut workers = BTreeSet::new();
        for shard in self.shared.shards().filter(|shard| self.shared.is_stalled(*shard)) {
            let number = match &self.worker_pool {
                None => Some(1),
                Some(_) if shard == ShardId::COMMON => None,
                Some(pool) => Some(pool.worker_of(shard) + 1),
            };
            workers.insert(number);
        }
        workers.into_iter().collect()
    }

    /// The state of all sessions with other hosts. Waits for the common shard, unless it is stalled. The other
    /// shards' numbers may be a tenth of a second old.
    pub fn sessions(&self) -> Vec<seal::SessionReport> {
        self.query(ShardId::COMMON, ShardCommand::Sessions, &self.last_sessions)().to_vec()
    }

    /// The datagrams exchanged with each VTEP. Waits for the workers that are not stalled.
    pub fn peer_traffic(&self) -> BTreeMap<IpAddr, TrafficTotals> {
        let mut sums: BTreeMap<IpAddr, TrafficTotals> = BTreeMap::new();
        let query =
            |shard: ShardId| self.query(shard, ShardCommand::PeerTraffic, &self.shards[shard.index()].last_traffic);
        for wait in self.shared.shards().map(query).collect::<Vec<_>>() {
            for (vtep, traffic) in wait().iter() {
                *sums.entry(*vtep).or_default() += *traffic;
            }
        }
        sums
    }

    /// Waits until the workers that are not stalled have carried out all earlier commands.
    pub fn wait_for_commands(&self) {
        // A shard takes its commands in order.
        self.peer_traffic();
    }

    /// The sums over all shards.
    pub fn counters(&self) -> CounterSnapshot {
        let pool_counters = Counters::default();
        pool_counters.groups_moved.set(self.worker_pool.as_deref().map_or(0, WorkerPool::moves));

        let mut sums = pool_counters.snapshot(0);
        for shard in &self.shards {
            let socket_drops = udp::overflow(&shard.receiver.load());
            sums = sums.plus(shard.counters.snapshot(socket_drops));
        }
        sums
    }

    /// TAPs that had more frames than a batch takes, since the last call. Of the containers', one for each shard.
    pub fn take_backlogged_ports(&self) -> Vec<PortId> {
        self.shards.iter().flat_map(|handle| handle.counters.take_backlogged()).collect()
    }

    /// Frames of a VM that its packet socket has queued and dropped since the last call. Waits for the worker.
    pub fn take_vm_stats(&self, id: PortId) -> Option<(u64, u64)> {
        let shard = *self.ports().get(&id)?;
        self.ask(shard, |tell| ShardCommand::VmStats(id, tell)).wait_unless(|| self.shared.is_stalled(shard))?
    }

    /// For each of these TAPs, the bandwidth limits for which its frames wait. Waits for their workers.
    pub fn reached_rates(&self, ids: &[PortId]) -> Vec<Bandwidth> {
        let ask = |id: &PortId| {
            let shard = self.ports().get(id).copied().filter(|shard| !self.shared.is_stalled(*shard))?;
            Some((shard, self.ask(shard, |tell| ShardCommand::ReachedRates(*id, tell))))
        };

        // All questions go out first, so that a busy worker answers them in one turn.
        let mut rates = Vec::new();
        for pending in Vec::from_iter(ids.iter().map(ask)) {
            let answer = pending.and_then(|(shard, reply)| reply.wait_unless(|| self.shared.is_stalled(shard)));
            rates.push(answer.unwrap_or_default());
        }
        rates
    }

    /// A TAP at which a frame was dropped for this reason since the last call.
    pub fn take_dropping_port(&self, reason: DropReason) -> Option<PortId> {
        // Takes from every shard, so that none names an old port later.
        self.shards.iter().filter_map(|handle| handle.counters.take_dropping_port(reason)).max()
    }

    /// Lists for `status` whether UDP GSO and GRO are active on the underlay, and then each other feature that the data
    /// plane does without, with the reason.
    pub fn offload(&self) -> Vec<OffloadStatus> {
        // GSO stays active if only some paths refuse it. The last refusal is then shown as the reason.
        let gso_refused = self.gso_refused.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let gso_reason = gso_refused.or_else(|| self.no_gso.clone()).unwrap_or_default();
        let gro_reason = self.no_gro.clone().unwrap_or_default();
        let mut all = vec![
            OffloadStatus { name: "udp-gso", active: self.no_gso.is_none(), reason: gso_reason },
            OffloadStatus { name: "udp-gro", active: self.no_gro.is_none(), reason: gro_reason },
        ];
        if let Some(reason) = self.source_ports.load().shortage() {
            all.push(OffloadStatus { name: "source-ports", active: false, reason });
        }

        for (feature, error) in fallback::missing() {
            if all.iter().any(|status| status.name == feature.name()) {
                continue;
            }
            let since = feature.since();
            let needs =
                if fallback::is_kernel_before(since) { format!(" (needs Linux {since})") } else { String::new() };
            let reason = format!("{}{needs}: {error}", feature.fallback());
            all.push(OffloadStatus { name: feature.name(), active: false, reason });
        }
        all
    }

    /// Why UDP_SEGMENT is never used on this host. `None` if it is.
    pub fn why_no_udp_gso(&self) -> Option<&str> {
        self.no_gso.as_deref()
    }

    /// Requests numbers for `status` and the metrics. The returned closure waits for the reply. If the shard is
    /// stalled, it returns the `last` reply, so that no counter seems to fall to 0.
    fn query<'a, T>(
        &'a self,
        shard: ShardId,
        question: fn(channel::Sender<T>) -> ShardCommand,
        last: &'a ArcSwap<T>,
    ) -> impl FnOnce() -> Arc<T> {
        let pending = if self.shared.is_stalled(shard) { None } else { Some(self.ask(shard, question)) };
        move || {
            if let Some(pending) = pending
                && let Some(answer) = pending.wait_unless(|| self.shared.is_stalled(shard))
            {
                last.store(Arc::new(answer));
            }
            last.load_full()
        }
    }
}

impl fmt::Debug for Dataplane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dataplane").field("workers", &self.workers()).finish_non_exhaustive()
    }
}
