//! A container's records and next report.

use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use hashbrown::HashTable;
use ipnet::IpNet;

use super::deny_reason::Denial;
use super::key::{ConnectionEvent, ConnectionHasher, ConnectionKey, TapDirection};
use super::links::PendingLinks;
use super::neighbors::UnresolvedNeighbors;
use super::pending_resets::PendingResets;
use super::record::ConnectionRecord;
use super::report::{
    ConnectionOutcome, ConnectionReport, ConnectionSnapshot, ConnectionStage, LinkTraffic, LocalEndpointKey,
    TrafficLink,
};
use crate::core::Now;
use crate::core::conntrack::{EvictionOrder, EvictionVictim, FlowKind, RoomRequest};
use crate::core::stats::traffic::{TrafficTotals, TrafficVolume};
use crate::wire::frame::View;

/// The number of a container's hash tables. Rehashing or sweeping a single large one would stall the worker.
pub(crate) const TABLES_PER_ACCOUNT: usize = 16;
/// An eighth of the host's table. A sweep takes quiet UDP sessions, which may well be alive, only from a container with
/// more records.
pub(super) const LARGE_CONTAINER_RECORDS: usize = 31_250;
/// The maximum number of ended connections in a report.
const MAX_REPORTED_ENDED: usize = 10_000;
/// Open connections are only named in a report with fewer connections than this.
const MAX_REPORTED_OPEN: usize = 1000;

/// Finds the backend of a container's connection to a service.
pub type BackendLookup<'a> = &'a dyn Fn(LocalEndpointKey, &ConnectionKey) -> Option<IpAddr>;

/// The connections of one container.
pub(super) struct ContainerAccount {
    tables: [HashTable<ConnectionRecord>; TABLES_PER_ACCOUNT],
    len: usize,
    pub(super) eviction: EvictionOrder<ConnectionKey, ()>,
    /// The epoch in which verdicts hold, if the container has rules.
    pub(super) epoch: u8,
    /// For each direction, the IP identification and the key of the last fragmented packet.
    fragments: [Option<(u32, ConnectionKey)>; 2],
    pub(super) neighbors: UnresolvedNeighbors,
    /// When the latest incoming TCP connection began.
    pub(super) last_accepted: Option<Now>,
    pub(super) resets: PendingResets,
    draft: PendingReport,
    /// Whether the last report had traffic, and its number of records.
    last_report: (bool, usize),
}

/// The next report.
struct PendingReport {
    owner: LocalEndpointKey,
    links: PendingLinks,
    connections: Vec<ConnectionSnapshot>,
    left_out: u64,
    unrecorded: u64,
    /// Records of connections that have failed, have closed, or wait for their handshake.
    not_open: usize,
}

impl ContainerAccount {
    pub(super) fn new(owner: LocalEndpointKey, subnets: Vec<IpNet>, seed: u64, epoch: u8) -> ContainerAccount {
        let links = PendingLinks::new(seed, subnets);
        let connections = Vec::new();
        let draft = PendingReport { owner, links, connections, left_out: 0, unrecorded: 0, not_open: 0 };
        ContainerAccount {
            tables: Default::default(),
            len: 0,
            eviction: EvictionOrder::default(),
            epoch,
            fragments: [None; 2],
            neighbors: Default::default(),
            last_accepted: None,
            resets: PendingResets::default(),
            draft,
            last_report: (false, 0),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline(always)]
    pub(super) fn find(&mut self, hash: u64, key: ConnectionKey) -> Option<&mut ConnectionRecord> {
        self.tables[table_of(hash)].find_mut(hash, move |record| key.is(&record.key))
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &ConnectionRecord> {
        self.tables.iter().flatten()
    }

    pub(super) fn records_in(&self, table: usize) -> impl Iterator<Item = &ConnectionRecord> {
        self.tables[table].iter()
    }

    /// The records in some of the tables.
    pub(super) fn records_mut(&mut self, tables: Range<usize>) -> impl Iterator<Item = &mut ConnectionRecord> {
        self.tables[tables].iter_mut().flatten()
    }

    /// Counts a refused connection that gets no record.
    pub(super) fn count_denied(&mut self, key: &ConnectionKey, direction: TapDirection, denial: Denial) {
        let outcome = ConnectionOutcome::Dropped(denial.drop_reason());
        let link = TrafficLink::of_others(direction == TapDirection::Sent, outcome);
        let link = TrafficLink { peer: Some(key.ends().1.ip()), denial: Some(denial), ..link };
        self.draft.links.add_without_port(link, LinkTraffic { connections: 1, ..LinkTraffic::default() });
    }

    /// The key and the meaning of a packet. Later fragments get the key of the first.
    pub(super) fn read(
        &mut self,
        direction: TapDirection,
        frame: &[u8],
        view: &View,
    ) -> Option<(ConnectionKey, ConnectionEvent)> {
        let last = &mut self.fragments[direction as usize];
        match view.piece(frame) {
            None => ConnectionKey::read(direction, frame, view),
            Some(piece) if piece.is_first() => {
                ConnectionKey::read(direction, frame, view).inspect(|(key, _)| *last = Some((piece.id, *key)))
            }
            Some(piece) => match *last {
                Some((id, key)) if id == piece.id => Some((key, ConnectionEvent::Segment)),
                _ => Some((ConnectionKey::without_ports(direction, frame, view), ConnectionEvent::Datagram)),
            },
        }
    }

    /// Inserts a record. Ends a closed connection with the same key, and returns whether there was none.
    pub(super) fn insert(&mut self, hasher: &ConnectionHasher, record: ConnectionRecord, now: Now) -> bool {
        if record.is_incoming_tcp() {
            self.last_accepted = Some(now);
        }

        let hash = hasher.of(&record.key);
        self.eviction.on_added(record.key, record.eviction_rank());
        if let Some(closed) = self.find(hash, record.key) {
            let mut closed = std::mem::replace(closed, record);
            self.eviction.on_removed(closed.eviction_rank());
            self.draft.end(&mut closed, now, &|_, _| None);
            return false;
        }
        self.tables[table_of(hash)].insert_unique(hash, record, |record| hasher.of(&record.key));
        self.len += 1;
        true
    }

    /// The record that goes first if the table is full. `None` if all must stay.
    pub(super) fn victim(&mut self, hasher: &ConnectionHasher, now: Now) -> Option<EvictionVictim<ConnectionKey, ()>> {
        let keys = self.tables.iter().flatten().map(|record| record.key);
        let rank_of = |key: ConnectionKey| {
            let hash = hasher.of(&key);
            self.tables[table_of(hash)].find(hash, |record| key.is(&record.key)).map(ConnectionRecord::eviction_rank)
        };
        self.eviction.victim(RoomRequest { user: (), flows: self.len, now }, keys, &rank_of)
    }

    /// Ends a connection before its timeout.
    pub(super) fn evict(&mut self, hasher: &ConnectionHasher, key: ConnectionKey, now: Now) {
        let hash = hasher.of(&key);
        let Ok(entry) = self.tables[table_of(hash)].find_entry(hash, |record| key.is(&record.key)) else { return };
        let (mut record, _) = entry.remove();
        self.len -= 1;
        self.eviction.on_removed(record.eviction_rank());
        self.draft.end(&mut record, now, &|_, _| None);
    }

    /// Evicts up to `count` records that are no longer in use. A small container keeps its sessions.
    pub(super) fn evict_finished(&mut self, hasher: &ConnectionHasher, count: usize, now: Now) {
        for _ in 0..count {
            let Some(victim) = self.victim(hasher, now).filter(|victim| !victim.rank.is_in_use(now)) else { return };
            if victim.rank.kind == FlowKind::Session && self.len <= LARGE_CONTAINER_RECORDS {
                return;
            }
            self.evict(hasher, victim.key, now);
        }
    }

    /// Counts a packet that gets no record.
    pub(super) fn count_unrecorded(&mut self, key: &ConnectionKey, direction: TapDirection, volume: TrafficVolume) {
        let sent = volume;
        let received = TrafficVolume::default();
        let traffic = TrafficTotals { sent, received };
        let traffic = if direction == TapDirection::Sent { traffic } else { traffic.reversed() };
        let link = TrafficLink::of_others(direction == TapDirection::Sent, ConnectionOutcome::Forwarded);
        let link = TrafficLink { peer: Some(key.ends().1.ip()), ..link };
        self.draft.links.add_without_port(link, LinkTraffic { traffic, connections: 0 });
        self.draft.unrecorded += volume.packets;
    }

    /// Reports the calls to addresses that nobody has.
    pub(super) fn fail_unresolved(&mut self, now: Now) {
        for failed in self.neighbors.take_failed(self.draft.owner, now) {
            self.draft.links.add(failed.link(), LinkTraffic { connections: 1, ..LinkTraffic::default() });
            self.draft.connections.push(failed);
        }
    }

    /// Sweeps one of a container's connection tables: adds each record's new traffic to the next report (`draft`), and
    /// removes ended connections. `shard` is the table's index. Returns the number of records seen.
    pub(super) fn sweep(
        &mut self,
        shard: usize,
        hasher: &ConnectionHasher,
        now: Now,
        backends: BackendLookup,
    ) -> usize {
        let records = &mut self.tables[shard];
        let draft = &mut self.draft;
        let seen = records.len();
        records.retain(|record| {
            if record.is_over(now) {
                self.eviction.on_removed(record.eviction_rank());
                draft.end(record, now, backends);
                return false;
            }

            draft.collect(record, now, backends);
            draft.not_open += usize::from(!record.is_open(now));
            // A running connection is listed only once, when it turns out to be long-lived.
            if record.take_announcement(now) && draft.connections.len() < MAX_REPORTED_OPEN {
                draft.connections.push(record.show(draft.owner, ConnectionStage::Open, now));
            }
            true
        });

        // A table gives its memory back after a burst of connections.
        if records.len() * 8 < records.capacity() {
            records.shrink_to(records.len() * 2, |record| hasher.of(&record.key));
        }
        self.len -= seen - records.len();
        seen
    }

    /// The report about the last `span`, unless it would say nothing new.
    pub(super) fn take_report(&mut self, span: Duration) -> Option<ConnectionReport> {
        let PendingReport { owner, links, connections, left_out, unrecorded, not_open } = &mut self.draft;
        let open = self.len.saturating_sub(std::mem::take(not_open));
        let before = std::mem::replace(&mut self.last_report, (!links.is_empty(), self.len));
        if links.is_empty() && connections.is_empty() && before == (false, self.len) {
            return None;
        }
        Some(ConnectionReport {
            owner: *owner,
            span,
            links: links.take(),
            connections: std::mem::take(connections),
            left_out: std::mem::take(left_out),
            unrecorded: std::mem::take(unrecorded),
            open,
        })
    }

    /// Whether a sweep would find nothing.
    pub(super) fn is_idle(&self) -> bool {
        self.len == 0 && self.last_report == (false, 0) && self.draft.links.is_empty() && self.neighbors.is_empty()
    }

    /// Ends all connections. Returns the last report.
    pub(super) fn close(mut self, now: Now, backends: BackendLookup) -> Option<ConnectionReport> {
        for record in self.tables.iter_mut().flatten() {
            self.draft.end(record, now, backends);
        }
        self.len = 0;
        self.take_report(Duration::ZERO)
    }

    /// The connections in one table.
    pub(super) fn list(
        &self,
        shard: usize,
        now: Now,
        backends: BackendLookup,
    ) -> impl Iterator<Item = ConnectionSnapshot> {
        let owner = self.draft.owner;
        self.tables[shard].iter().map(move |record| {
            let stage = if record.is_closed() { ConnectionStage::Ended } else { ConnectionStage::Open };
            let shown = record.show(owner, stage, now);
            let latest = if record.may_have_moved() { backends(owner, &record.key) } else { None };
            ConnectionSnapshot { backend: latest.or(shown.backend), ..shown }
        })
    }
}

impl PendingReport {
    /// Adds a record's new traffic to its link.
    fn collect(&mut self, record: &mut ConnectionRecord, now: Now, backends: BackendLookup) {
        if !record.has_news(now) {
            return;
        }
        if record.may_have_moved()
            && let Some(backend) = backends(self.owner, &record.key)
        {
            record.set_backend(backend);
        }
        self.links.add(record.show(self.owner, ConnectionStage::Open, now).link(), record.take_share());
    }

    /// Reports the end of a connection.
    fn end(&mut self, record: &mut ConnectionRecord, now: Now, backends: BackendLookup) {
        let stage = record.last_stage(now);
        record.give_up();
        self.collect(record, now, backends);
        match self.connections.len() < MAX_REPORTED_ENDED {
            true => self.connections.push(record.show(self.owner, stage, now)),
            false => self.left_out += 1,
        }
    }
}

/// hashbrown uses the lowest and the highest bits.
#[inline(always)]
fn table_of(hash: u64) -> usize {
    (hash >> 32) as usize % TABLES_PER_ACCOUNT
}
