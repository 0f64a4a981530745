//! A container's records and next report.

use std::net::IpAddr;
use std::time::Duration;

use hashbrown::HashTable;

use super::key::{Hasher, Key, Sign, Way};
use super::record::Record;
use super::report::{Connection, Link, Outcome, Owner, Report, Share, Stage};
use crate::core::Now;
use crate::core::map::{self, Map};
use crate::core::traffic::{Traffic, Volume};
use crate::wire::frame::View;

/// The number of a container's hash tables. Rehashing or sweeping a single large one would stall the worker.
pub(super) const SHARDS: usize = 16;
/// The maximum number of ended connections in a report.
const ENDED: usize = 10_000;
/// Open connections are only named in a report with fewer connections than this.
const ANNOUNCED: usize = 1000;

/// Finds the backend of a container's connection to a service.
pub type Backends<'a> = &'a dyn Fn(Owner, &Key) -> Option<IpAddr>;

/// The connections of one container.
pub(super) struct Account {
    shards: [HashTable<Record>; SHARDS],
    len: usize,
    /// For each direction, the IP identification and the key of the last fragmented packet.
    fragments: [Option<(u32, Key)>; 2],
    draft: Draft,
    /// Whether the last report had traffic, and its number of records.
    said: (bool, usize),
}

/// The next report.
struct Draft {
    owner: Owner,
    links: Map<Link, Share>,
    connections: Vec<Connection>,
    left_out: u64,
    unrecorded: u64,
}

impl Account {
    pub(super) fn new(owner: Owner, seed: u64) -> Account {
        let (links, connections) = (map::map(seed), Vec::new());
        let draft = Draft { owner, links, connections, left_out: 0, unrecorded: 0 };
        Account { shards: Default::default(), len: 0, fragments: [None; 2], draft, said: (false, 0) }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline(always)]
    pub(super) fn find(&mut self, hash: u64, key: Key) -> Option<&mut Record> {
        self.shards[shard_of(hash)].find_mut(hash, move |record| key.is(&record.key))
    }

    /// The key and the meaning of a packet. Later fragments get the key of the first.
    pub(super) fn read(&mut self, way: Way, frame: &[u8], view: &View) -> Option<(Key, Sign)> {
        let last = &mut self.fragments[way as usize];
        match view.piece(frame) {
            None => Key::read(way, frame, view),
            Some(piece) if piece.is_first() => {
                Key::read(way, frame, view).inspect(|(key, _)| *last = Some((piece.id, *key)))
            }
            Some(piece) => match *last {
                Some((id, key)) if id == piece.id => Some((key, Sign::Segment)),
                _ => Some((Key::without_ports(way, frame, view), Sign::Datagram)),
            },
        }
    }

    /// Inserts a record. Ends a closed connection with the same key, and returns whether there was none.
    pub(super) fn insert(&mut self, hasher: &Hasher, record: Record, now: Now) -> bool {
        let hash = hasher.of(&record.key);
        if let Some(closed) = self.find(hash, record.key) {
            let mut closed = std::mem::replace(closed, record);
            self.draft.end(&mut closed, now, &|_, _| None);
            return false;
        }
        self.shards[shard_of(hash)].insert_unique(hash, record, |record| hasher.of(&record.key));
        self.len += 1;
        true
    }

    /// Counts a packet that gets no record.
    pub(super) fn count_unrecorded(&mut self, way: Way, volume: Volume) {
        let (sent, received) = (volume, Volume::default());
        let traffic = Traffic { sent, received };
        let traffic = if way == Way::Sent { traffic } else { traffic.reversed() };
        let link = Link::of_others(way == Way::Sent, Outcome::Forwarded);
        *self.draft.links.entry(link).or_default() += Share { traffic, connections: 0 };
        self.draft.unrecorded += volume.packets;
    }

    /// Collects a table's new traffic, and removes ended connections. Returns the number of records seen.
    pub(super) fn sweep(&mut self, shard: usize, hasher: &Hasher, now: Now, backends: Backends) -> usize {
        let (records, draft) = (&mut self.shards[shard], &mut self.draft);
        let seen = records.len();
        records.retain(|record| {
            if record.is_over(now) {
                draft.end(record, now, backends);
                return false;
            }
            draft.collect(record, now, backends);
            if record.take_announcement(now) && draft.connections.len() < ANNOUNCED {
                draft.connections.push(record.show(draft.owner, Stage::Open, now));
            }
            true
        });
        if records.len() * 8 < records.capacity() {
            records.shrink_to(records.len() * 2, |record| hasher.of(&record.key));
        }
        self.len -= seen - records.len();
        seen
    }

    /// The report about the last `span`, unless it would say nothing new.
    pub(super) fn take_report(&mut self, span: Duration) -> Option<Report> {
        let Draft { owner, links, connections, left_out, unrecorded } = &mut self.draft;
        let before = std::mem::replace(&mut self.said, (!links.is_empty(), self.len));
        if links.is_empty() && connections.is_empty() && before == (false, self.len) {
            return None;
        }
        Some(Report {
            owner: *owner,
            span,
            links: links.drain().collect(),
            connections: std::mem::take(connections),
            left_out: std::mem::take(left_out),
            unrecorded: std::mem::take(unrecorded),
            open: self.len,
        })
    }

    /// Whether a sweep would find nothing.
    pub(super) fn is_idle(&self) -> bool {
        self.len == 0 && self.said == (false, 0) && self.draft.links.is_empty()
    }

    /// Ends all connections. Returns the last report.
    pub(super) fn close(mut self, now: Now, backends: Backends) -> Option<Report> {
        for record in self.shards.iter_mut().flatten() {
            self.draft.end(record, now, backends);
        }
        self.len = 0;
        self.take_report(Duration::ZERO)
    }

    /// The connections in one table.
    pub(super) fn list(&self, shard: usize, now: Now, backends: Backends) -> impl Iterator<Item = Connection> {
        let owner = self.draft.owner;
        self.shards[shard].iter().map(move |record| {
            let stage = if record.is_closed() { Stage::Ended } else { Stage::Open };
            let shown = record.show(owner, stage, now);
            let latest = record.may_have_moved().then(|| backends(owner, &record.key)).flatten();
            Connection { backend: latest.or(shown.backend), ..shown }
        })
    }
}

impl Draft {
    /// Adds a record's new traffic to its link.
    fn collect(&mut self, record: &mut Record, now: Now, backends: Backends) {
        if !record.has_news(now) {
            return;
        }
        if record.may_have_moved()
            && let Some(backend) = backends(self.owner, &record.key)
        {
            record.set_backend(backend);
        }
        let (link, share) = (record.show(self.owner, Stage::Open, now).link(), record.take_share());
        let has_room = share.deserves_link(link.outcome, self.links.len());
        let link = match has_room || self.links.contains_key(&link) {
            true => link,
            false => Link::of_others(link.outgoing, link.outcome),
        };
        *self.links.entry(link).or_default() += share;
    }

    /// Reports the end of a connection.
    fn end(&mut self, record: &mut Record, now: Now, backends: Backends) {
        let stage = record.last_stage(now);
        record.give_up();
        self.collect(record, now, backends);
        match self.connections.len() < ENDED {
            true => self.connections.push(record.show(self.owner, stage, now)),
            false => self.left_out += 1,
        }
    }
}

/// hashbrown uses the lowest and the highest bits.
#[inline(always)]
fn shard_of(hash: u64) -> usize {
    (hash >> 32) as usize % SHARDS
}
