//! Packet and byte counters for networks and peers.

use std::ops::AddAssign;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::core::shard::{PerShard, ShardId};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficVolume {
    /// A GSO super-frame counts as its segments.
    pub packets: u64,
    pub bytes: u64,
}

impl TrafficVolume {
    pub fn new(packets: usize, bytes: usize) -> TrafficVolume {
        TrafficVolume { packets: packets as u64, bytes: bytes as u64 }
    }
}

impl AddAssign for TrafficVolume {
    fn add_assign(&mut self, more: TrafficVolume) {
        self.packets = self.packets.wrapping_add(more.packets);
        self.bytes = self.bytes.wrapping_add(more.bytes);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficTotals {
    /// Sent by this host, or by its containers.
    pub sent: TrafficVolume,
    /// Received by this host, or by its containers.
    pub received: TrafficVolume,
}

impl TrafficTotals {
    /// The bytes of both directions.
    pub fn bytes(&self) -> u64 {
        self.sent.bytes.saturating_add(self.received.bytes)
    }

    /// The traffic as the other end sees it.
    pub fn reversed(self) -> TrafficTotals {
        TrafficTotals { sent: self.received, received: self.sent }
    }
}

impl AddAssign for TrafficTotals {
    fn add_assign(&mut self, more: TrafficTotals) {
        self.sent += more.sent;
        self.received += more.received;
    }
}

/// Counts the traffic of local containers on a network. Each shard writes its own counters, and readers get the sums.
#[derive(Debug, Default)]
pub struct TrafficMeter(PerShard<ShardTrafficCounters>);

/// One shard's counters, on their own cache line to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(64))]
struct ShardTrafficCounters {
    sent: AtomicVolume,
    received: AtomicVolume,
}

#[derive(Debug, Default)]
struct AtomicVolume {
    packets: AtomicU64,
    bytes: AtomicU64,
}

impl TrafficMeter {
    /// Only the worker that serves `by` may call this.
    pub(crate) fn count_sent(&self, by: ShardId, volume: TrafficVolume) {
        self.0[by.index()].sent.add(volume);
    }

    /// Only the worker that serves `by` may call this.
    pub fn count_received(&self, by: ShardId, volume: TrafficVolume) {
        self.0[by.index()].received.add(volume);
    }

    /// Sums the shards' counters.
    pub fn read(&self) -> TrafficTotals {
        let mut sum = TrafficTotals::default();
        for ShardTrafficCounters { sent, received } in &self.0 {
            sum += TrafficTotals { sent: sent.read(), received: received.read() };
        }
        sum
    }
}

impl AtomicVolume {
    /// Single writer: a load and a store avoid the cost of an atomic read-modify-write.
    fn add(&self, more: TrafficVolume) {
        let mut sum = self.read();
        sum += more;
        self.packets.store(sum.packets, Relaxed);
        self.bytes.store(sum.bytes, Relaxed);
    }

    fn read(&self) -> TrafficVolume {
        TrafficVolume { packets: self.packets.load(Relaxed), bytes: self.bytes.load(Relaxed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_direction_has_its_sum() {
        let meter = TrafficMeter::default();
        meter.count_sent(ShardId::numbered(2), TrafficVolume::new(2, 300));
        meter.count_sent(ShardId::numbered(1), TrafficVolume::new(1, 60));
        meter.count_received(ShardId::numbered(5), TrafficVolume::new(5, 7000));
        let traffic = TrafficTotals { sent: TrafficVolume::new(3, 360), received: TrafficVolume::new(5, 7000) };
        assert_eq!(meter.read(), traffic);
    }
}
