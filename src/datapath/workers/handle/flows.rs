//! The flows of all shards together: counts and resets them, and saves and restores them over a restart.
//!
//! Saved flows begin with the wall-clock time, because the next daemon cannot read this daemon's monotonic clock.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use super::Dataplane;
use crate::core::balance::{DirectClient, join_saved, split_saved_by_shard};
use crate::core::connections::{AcceptedConnections, TABLES_PER_ACCOUNT};
use crate::core::plan::PortId;
use crate::core::shard::ShardId;
use crate::core::stand_in::StandInUse;
use crate::core::switch::FlowTally;
use crate::wire::vxlan::Vni;
use crate::workers::command::{FlowsAndTaps, ShardCommand};

impl Dataplane {
    /// The number of open flows through virtual IPs to these backends. Waits for the workers.
    pub fn flows(&self, vni: Vni, backends: &[IpAddr]) -> u64 {
        self.ask_all(|tell| ShardCommand::Flows(vni, backends.to_vec(), tell)).iter().sum()
    }

    /// Ends all flows to these backends. Both ends of each TCP connection get a reset. Does not
    /// wait: a worker needs about a second for a million flows, beside its other work.
    pub fn reset_flows(&self, vni: Vni, backends: &[IpAddr]) {
        for shard in self.shared.shards() {
            self.tell(shard, ShardCommand::ResetFlows(vni, backends.to_vec()));
        }
    }

    /// This host's clients that have lately connected to a server's own address. Waits for the workers.
    pub fn direct_clients(&self) -> Vec<DirectClient> {
        self.ask_all(ShardCommand::DirectClients).concat()
    }

    /// The latest clients that have entered at this host with a stand-in. Waits for the workers.
    pub fn stand_in_uses(&self) -> Vec<StandInUse> {
        self.ask_all(ShardCommand::StandInUses).concat()
    }

    /// The TCP connections that the container at a TAP has accepted. Waits for its worker.
    pub fn accepted_connections(&self, port: PortId) -> AcceptedConnections {
        let mut all = AcceptedConnections::default();
        let Some(shard) = self.ports().get(&port).copied() else { return all };
        for table in 0..TABLES_PER_ACCOUNT {
            let part = self.ask(shard, |reply| ShardCommand::Accepted(port, table, reply)).wait();
            all.open.extend(part.open);
            all.has_recent |= part.has_recent;
        }
        all
    }

    /// Resets the TCP connections that the container at a TAP has accepted. That takes a round trip, so call this
    /// again until it returns `true`. Waits for the container's worker.
    pub fn reset_accepted_connections(&self, port: PortId) -> bool {
        let Some(shard) = self.ports().get(&port).copied() else { return true };
        let mut is_under_way = false;
        for table in 0..TABLES_PER_ACCOUNT {
            is_under_way |= self.ask(shard, |reply| ShardCommand::ResetAccepted(port, table, reply)).wait();
        }
        !is_under_way
    }

    /// Serializes all flows and return paths, for the next daemon. Waits for the workers. The flows go on here too.
    pub fn save_flows(&self) -> Vec<u8> {
        self.checkpoint_flows(usize::MAX)
    }

    /// As [`Dataplane::save_flows`], but at most `limit` of each table of each shard.
    pub fn checkpoint_flows(&self, limit: usize) -> Vec<u8> {
        let parts = self.ask_all(|tell| ShardCommand::SaveFlows(limit, tell));
        dated(&join_saved(parts), SystemTime::now())
    }

    /// Numbers that change with the flows to save. Does not wait for the workers.
    pub fn flow_tally(&self) -> FlowTally {
        self.shards.iter().fold(FlowTally::default(), |sum, handle| handle.counters.add_flow_tally(sum))
    }

    /// Restores the flows that the previous daemon has saved. Call this before the first TAP is added. `shard_of` finds
    /// a client's shard. Returns the number of flows, and whether all could be read.
    pub fn restore_flows(&self, saved: &[u8], shard_of: &dyn Fn(Vni, IpAddr) -> ShardId) -> (usize, bool) {
        let Some((saved, elapsed)) = undated(saved, SystemTime::now()) else {
            return (0, saved.is_empty());
        };
        if !self.shared.is_sharded() {
            let flows = saved.to_vec();
            return self.ask(ShardId::COMMON, |reply| ShardCommand::RestoreFlows(flows, elapsed, reply)).wait();
        }

        // All shards are asked before the first is waited for, so that they work in parallel.
        let (parts, mut is_complete) = split_saved_by_shard(saved, shard_of);
        let mut replies = Vec::new();
        for (shard, flows) in ShardId::all().zip(parts) {
            replies.push(self.ask(shard, |reply| ShardCommand::RestoreFlows(flows, elapsed, reply)));
        }

        let mut restored = 0;
        for reply in replies {
            let (count, is_part_complete) = reply.wait();
            restored += count;
            is_complete &= is_part_complete;
        }
        (restored, is_complete)
    }

    /// Ends all forwarding. Returns the flows as [`Dataplane::save_flows`] does, and all TAPs. If the workers went on,
    /// the next daemon would not know the connections that begin meanwhile.
    pub fn end(&self) -> FlowsAndTaps {
        self.ask_all(ShardCommand::Halt);
        // The common shard ends first, because its last frames go to the others.
        let left = self.shared.shards().map(|shard| self.ask(shard, ShardCommand::End).wait());
        let (flows, taps): (Vec<_>, Vec<_>) = left.unzip();
        (dated(&join_saved(flows), SystemTime::now()), taps.into_iter().flatten().collect())
    }
}

/// Puts the current time before the flows, in seconds since 1970.
pub(super) fn dated(flows: &[u8], now: SystemTime) -> Vec<u8> {
    if flows.is_empty() {
        return Vec::new();
    }
    [&seconds(now).to_be_bytes(), flows].concat()
}

/// The flows, and how long ago they were saved. `None` if there are none. If the clock was set
/// back, the age is zero.
pub(super) fn undated(bytes: &[u8], now: SystemTime) -> Option<(&[u8], Duration)> {
    let (then, flows) = bytes.split_first_chunk()?;
    let elapsed = seconds(now).saturating_sub(u64::from_be_bytes(*then));
    Some((flows, Duration::from_secs(elapsed)))
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_grow_older_between_daemons() {
        let then = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        let saved = dated(&[1, 2, 3], then);
        let minute = Duration::from_secs(60);
        assert_eq!(undated(&saved, then + minute), Some((&[1, 2, 3][..], minute)));
        assert_eq!(undated(&saved, then - minute), Some((&[1, 2, 3][..], Duration::ZERO)));
        assert!(dated(&[], then).is_empty());
        assert_eq!(undated(&[1, 2], then), None);
    }
}
