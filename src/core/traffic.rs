//! Packet and byte counters for networks and peers.

use std::ops::AddAssign;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::group::{ByGroup, Group};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// A GSO super-frame counts as its segments.
    pub packets: u64,
    pub bytes: u64,
}

impl Volume {
    pub fn new(packets: usize, bytes: usize) -> Volume {
        Volume { packets: packets as u64, bytes: bytes as u64 }
    }
}

impl AddAssign for Volume {
    fn add_assign(&mut self, more: Volume) {
        self.packets = self.packets.wrapping_add(more.packets);
        self.bytes = self.bytes.wrapping_add(more.bytes);
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Sent by this host, or by its containers.
    pub sent: Volume,
    /// Received by this host, or by its containers.
    pub received: Volume,
}

impl Traffic {
    /// The bytes of both directions.
    pub fn bytes(&self) -> u64 {
        self.sent.bytes.saturating_add(self.received.bytes)
    }

    /// The traffic as the other end sees it.
    pub fn reversed(self) -> Traffic {
        Traffic { sent: self.received, received: self.sent }
    }
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, more: Traffic) {
        self.sent += more.sent;
        self.received += more.received;
    }
}

/// Counts the traffic of local containers on a network. Each shard writes its own counters, and readers get the sums.
#[derive(Debug, Default)]
pub struct Meter(ByGroup<Counts>);

/// One shard's counters, on their own cache line to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Counts {
    sent: Count,
    received: Count,
}

#[derive(Debug, Default)]
struct Count {
    packets: AtomicU64,
    bytes: AtomicU64,
}

impl Meter {
    /// Only the worker that serves `by` may call this.
    pub fn count_sent(&self, by: Group, volume: Volume) {
        self.0[by.index()].sent.add(volume);
    }

    /// Only the worker that serves `by` may call this.
    pub fn count_received(&self, by: Group, volume: Volume) {
        self.0[by.index()].received.add(volume);
    }

    /// Sums the shards' counters.
    pub fn read(&self) -> Traffic {
        let mut sum = Traffic::default();
        for Counts { sent, received } in &self.0 {
            sum += Traffic { sent: sent.read(), received: received.read() };
        }
        sum
    }
}

impl Count {
    /// Single writer: a load and a store avoid the cost of an atomic read-modify-write.
    fn add(&self, more: Volume) {
        let mut sum = self.read();
        sum += more;
        self.packets.store(sum.packets, Relaxed);
        self.bytes.store(sum.bytes, Relaxed);
    }

    fn read(&self) -> Volume {
        Volume { packets: self.packets.load(Relaxed), bytes: self.bytes.load(Relaxed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_direction_has_its_sum() {
        let meter = Meter::default();
        meter.count_sent(Group::numbered(2), Volume::new(2, 300));
        meter.count_sent(Group::numbered(1), Volume::new(1, 60));
        meter.count_received(Group::numbered(5), Volume::new(5, 7000));
        let traffic = Traffic { sent: Volume::new(3, 360), received: Volume::new(5, 7000) };
        assert_eq!(meter.read(), traffic);
    }
}
