//! The gossip queue (rumour mongering): new entries, and how often each was sent.

use std::collections::{BTreeMap, BTreeSet};

use super::super::entry::{EntryKey, SignedEntry};
use super::entry_map::EntryMap;

/// A receiver gossips on only the entries of messages up to this long. A longer message is an anti-entropy repair.
pub(super) const MAX_REGOSSIPED_ENTRIES: usize = 64;
/// If each of N nodes sends an entry K times, some node misses it with a probability of about N / e^K, and waits
/// seconds for anti-entropy. This many times keep that near 0.1 % in the largest cluster.
const MAX_GOSSIP_TRANSMISSIONS: usize = 15;
/// The limit of datagrams to one node in a gossip round. The entries of a command seldom need more, and other nodes
/// wait for the last one, the endpoint.
pub(in crate::cluster) const MAX_DATAGRAMS_PER_ROUND: usize = 4;
/// The most rumours. Beyond that, those that were sent most often are left to anti-entropy.
const MAX_RUMOURS: usize = 8192;

/// Entries that are still to be gossiped.
#[derive(Clone, Debug, Default)]
pub(super) struct GossipQueue {
    pending: BTreeMap<EntryKey, PendingGossip>,
    /// The keys of `pending`, in the order in which they are sent.
    order: BTreeSet<GossipTurn>,
}

/// An entry's place in the queue: the least gossiped come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GossipTurn {
    times: usize,
    /// An endpoint follows its rules and labels, although their keys are greater. They may not fit into one datagram,
    /// and a host that had only the endpoint would send it clients whom the rules refuse.
    is_live_endpoint: bool,
    /// Admissions come before the other entries of their nodes.
    key: EntryKey,
}

/// The state of an entry that is being gossiped.
#[derive(Clone, Copy, Debug)]
struct PendingGossip {
    times: usize,
    /// Bytes on the wire. Measuring many entries each time would take longer than all the rest.
    len: usize,
    is_live_endpoint: bool,
}

impl PendingGossip {
    fn turn(self, key: EntryKey) -> GossipTurn {
        GossipTurn { times: self.times, is_live_endpoint: self.is_live_endpoint, key }
    }
}

/// The entries that are chosen for one round of gossip.
struct GossipRound {
    datagrams: Vec<Vec<SignedEntry>>,
    /// The entries that are too long for a datagram.
    oversize: Vec<SignedEntry>,
    /// The bytes that a datagram has for entries.
    datagram_capacity: usize,
    room_in_last_datagram: usize,
}

impl GossipRound {
    fn new(datagram_len: usize) -> GossipRound {
        // A datagram begins with the number of its entries, a varint of at most 5 bytes.
        let datagram_capacity = datagram_len.saturating_sub(5);
        GossipRound { datagrams: Vec::new(), oversize: Vec::new(), datagram_capacity, room_in_last_datagram: 0 }
    }

    /// Adds an entry of `len` bytes. Returns `false` if the round is full.
    fn try_add(&mut self, entry: &SignedEntry, len: usize) -> bool {
        if len > self.datagram_capacity {
            // A receiver would take a longer list for an anti-entropy repair, and not gossip it further.
            if self.oversize.len() == MAX_REGOSSIPED_ENTRIES {
                return false;
            }
            self.oversize.push(entry.clone());
            return true;
        }

        if len > self.room_in_last_datagram {
            if self.datagrams.len() == MAX_DATAGRAMS_PER_ROUND {
                return false;
            }
            self.datagrams.push(Vec::new());
            self.room_in_last_datagram = self.datagram_capacity;
        }
        self.room_in_last_datagram -= len;
        if let Some(datagram) = self.datagrams.last_mut() {
            datagram.push(entry.clone());
        }
        true
    }
}

impl GossipQueue {
    /// Starts to gossip an entry, or starts anew.
    pub(super) fn add(&mut self, entry: &SignedEntry) {
        let is_live_endpoint = matches!(entry.key, EntryKey::Endpoint(..)) && entry.body.is_some();
        self.put(entry.key, PendingGossip { times: 0, len: encoded_len(entry), is_live_endpoint });
        if self.order.len() > MAX_RUMOURS
            && let Some(GossipTurn { key, .. }) = self.order.pop_last()
        {
            self.pending.remove(&key);
        }
    }

    fn put(&mut self, key: EntryKey, rumour: PendingGossip) {
        self.remove(&key);
        self.pending.insert(key, rumour);
        self.order.insert(rumour.turn(key));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn awaits_gossip(&self, key: &EntryKey) -> bool {
        self.pending.get(key).is_some_and(|rumour| rumour.times == 0)
    }

    pub(super) fn remove(&mut self, key: &EntryKey) {
        if let Some(rumour) = self.pending.remove(key) {
            self.order.remove(&rumour.turn(*key));
        }
    }

    /// Chooses the queued entries for one round of gossip, the least gossiped first. Entries that are not `tellable`
    /// yet stay queued. Returns two lists:
    ///
    /// - the entries for each datagram, up to `budget` bytes in each;
    /// - the entries that are too long for a datagram, which the caller sends over a connection.
    ///
    /// The round goes to `targets` nodes of a cluster of `hosts`. An entry leaves the queue when it has been sent often
    /// enough for a cluster of that size.
    pub(super) fn pack(
        &mut self,
        entries: &EntryMap,
        tellable: impl Fn(&SignedEntry) -> bool,
        budget: usize,
        hosts: usize,
        targets: usize,
    ) -> (Vec<Vec<SignedEntry>>, Vec<SignedEntry>) {
        let mut round = GossipRound::new(budget);
        for GossipTurn { key, .. } in &self.order {
            let Some(entry) = entries.get(key).filter(|entry| tellable(entry)) else { continue };
            let len = self.pending.get(key).map_or(0, |queued| queued.len);
            if !round.try_add(entry, len) {
                break;
            }
        }
        let GossipRound { datagrams, oversize, .. } = round;

        // Oversize entries go over a connection, and only once.
        for entry in &oversize {
            self.remove(&entry.key);
        }
        for entry in datagrams.iter().flatten() {
            self.count_transmissions(entry.key, targets, hosts);
        }
        (datagrams, oversize)
    }

    /// Counts an entry as sent to `targets` of `hosts` nodes, and ends its gossip after about 2 log2(hosts) times.
    fn count_transmissions(&mut self, key: EntryKey, targets: usize, hosts: usize) {
        let limit = MAX_GOSSIP_TRANSMISSIONS.min(2 * (hosts.max(2).ilog2() as usize + 1));
        match self.pending.get(&key).copied() {
            Some(rumour) if rumour.times + targets < limit => {
                self.put(key, PendingGossip { times: rumour.times + targets, ..rumour });
            }
            _ => self.remove(&key),
        }
    }
}

/// Returns an entry's bytes on the wire. 0 if postcard cannot write the entry, which does not happen.
pub(in crate::cluster) fn encoded_len(entry: &SignedEntry) -> usize {
    postcard::serialized_size(entry).unwrap_or(0)
}
