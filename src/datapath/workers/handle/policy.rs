//! Policy: tells the shards what the resolver has done, and saves and restores what they know over a restart.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use super::Dataplane;
use super::flows::{dated, undated};
use crate::core::connections::{EstablishedSocket, ResolverOutcome, SavedContainer};
use crate::core::plan::PortId;
use crate::core::policy::RefusalCause;
use crate::core::shard::ShardId;
use crate::workers::command::ShardCommand;

/// Queries that may wait for a shard. It takes them all in each turn, so only a stalled one has so many.
const MAX_QUEUED_QUERIES: usize = 16_384;

impl Dataplane {
    /// Tells a container's shard that the resolver gives it these addresses for a name. Call this before the answer
    /// leaves: the shard then knows them before it judges the first packet. Never waits. `false` if the shard is
    /// stalled.
    pub fn open_addresses(&self, port: PortId, name: Arc<str>, addresses: Vec<IpAddr>, ttl: Duration) -> bool {
        self.tell_of_query(port, name, ResolverOutcome::Answered { addresses, ttl })
    }

    /// Lets a container send `alias` as the server name to the addresses that it has got for `name`. Never waits.
    /// `false` if the shard is stalled.
    pub fn alias_name(&self, port: PortId, name: Arc<str>, alias: Box<str>) -> bool {
        self.tell_of_query(port, name, ResolverOutcome::Aliased(alias))
    }

    /// Reports that the resolver has refused a name to a container, or would have. Never waits.
    pub fn refuse_name(&self, port: PortId, name: Arc<str>, cause: RefusalCause, dry_run: bool) {
        self.tell_of_query(port, name, ResolverOutcome::Refused { cause, dry_run });
    }

    fn tell_of_query(&self, port: PortId, name: Arc<str>, outcome: ResolverOutcome) -> bool {
        let Some(shard) = self.ports().get(&port).copied() else { return false };
        let queue = &self.shared.queries[shard.index()];
        let has_room = queue.len() < MAX_QUEUED_QUERIES;
        if has_room {
            queue.push((port, name, outcome));
            self.shared.mailbox(shard).wake();
        }
        has_room
    }

    /// Whether [`Dataplane::save_connections`] would give something new since the last call.
    pub fn take_unsaved_connections(&self) -> bool {
        self.shared.has_unsaved_connections.swap(false, Relaxed)
    }

    /// Serializes the connections and opened addresses of containers with rules, `budget` of each shard at most. Waits
    /// for the workers.
    pub fn save_connections(&self, budget: usize) -> Vec<u8> {
        self.ask_to_save(Some(budget))
    }

    fn ask_to_save(&self, budget: Option<usize>) -> Vec<u8> {
        dated(&self.ask_all(|tell| ShardCommand::SaveConnections(budget, tell)).concat(), SystemTime::now())
    }

    /// Stops reading TAPs and sockets, and saves the connections of all containers. [`Dataplane::end`] must follow.
    pub fn halt_and_save_connections(&self) -> Vec<u8> {
        self.ask_all(ShardCommand::Halt);
        self.ask_to_save(None)
    }

    /// Restores what the previous daemon has saved. Call this before the first TAP is added. Returns the ids of the
    /// saved endpoints, and whether all could be read.
    pub fn restore_connections(&self, saved: &[u8]) -> (Vec<[u8; 32]>, bool) {
        let Some((saved, elapsed)) = undated(saved, SystemTime::now()) else { return (Vec::new(), saved.is_empty()) };
        let (mut containers, is_whole) = SavedContainer::read_all(saved);
        let endpoints = containers.iter().map(|saved| saved.endpoint).collect();
        for shard in self.shared.shards() {
            let shard_of =
                |saved: &SavedContainer| if self.shared.is_sharded() { saved.shard() } else { ShardId::COMMON };
            let own = containers.extract_if(.., |saved| shard_of(saved) == shard).collect();
            self.tell(shard, ShardCommand::RestoreConnections(own, elapsed));
        }
        (endpoints, is_whole)
    }

    /// Restores the connections of a container without rules from its sockets. The plan must have its port.
    pub fn restore_sockets(&self, port: PortId, sockets: &[EstablishedSocket]) {
        let shard = self.ports().get(&port).copied();
        if let Some((shard, saved)) = shard.zip(SavedContainer::of_sockets(&self.shared.plan.load(), port, sockets)) {
            self.tell(shard, ShardCommand::RestoreConnections(vec![saved], Duration::ZERO));
        }
    }
}
