//! The gossip queue (rumour mongering): new entries, and how often each was sent.

use std::collections::BTreeMap;

use super::super::entry::{EntryKey, SignedEntry};

/// A receiver gossips on only the entries of messages up to this long. A longer message is an anti-entropy repair.
pub(super) const MAX_REGOSSIPED_ENTRIES: usize = 64;
/// memberlist's RetransmitMult: each entry is sent this many times the number of decimal digits of the number
/// of nodes.
const GOSSIP_RETRANSMIT_MULT: usize = 4;
/// The limit of datagrams to one node in a gossip round. The entries of a command seldom need more, and other nodes
/// wait for the last one, the endpoint.
const MAX_DATAGRAMS_PER_ROUND: usize = 4;

/// Entries that are still to be gossiped.
#[derive(Debug, Default)]
pub(super) struct GossipQueue {
    told: BTreeMap<EntryKey, Rumour>,
}

/// The state of an entry that is being gossiped.
#[derive(Clone, Copy, Debug)]
struct Rumour {
    times: usize,
    /// Bytes on the wire. Measuring many entries each time would take longer than all the rest.
    len: usize,
}

impl GossipQueue {
    /// Starts to gossip an entry, or starts anew.
    pub(super) fn add(&mut self, entry: &SignedEntry) {
        self.told.insert(entry.key, Rumour { times: 0, len: encoded_len(entry) });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.told.is_empty()
    }

    pub(super) fn is_untold(&self, key: &EntryKey) -> bool {
        self.told.get(key).is_some_and(|rumour| rumour.times == 0)
    }

    pub(super) fn remove(&mut self, key: &EntryKey) {
        self.told.remove(key);
    }

    /// Returns entries for up to [`MAX_DATAGRAMS_PER_ROUND`] datagrams of `budget` bytes, the least gossiped first, and
    /// counts them as sent to `targets` of `hosts` nodes. The second list has all entries that are too long for a
    /// datagram. Entries that are not `tellable` wait.
    pub(super) fn pack(
        &mut self,
        entries: &BTreeMap<EntryKey, Box<SignedEntry>>,
        tellable: impl Fn(&SignedEntry) -> bool,
        budget: usize,
        hosts: usize,
        targets: usize,
    ) -> (Vec<Vec<SignedEntry>>, Vec<SignedEntry>) {
        let limit = GOSSIP_RETRANSMIT_MULT * (hosts.max(1).ilog10() as usize + 1);
        // Leaves room for the count of entries, as postcard writes it.
        let budget = budget.saturating_sub(5);
        // Among equals, admissions come before the other entries of their nodes.
        let mut order: Vec<(usize, EntryKey, usize)> =
            self.told.iter().map(|(key, rumour)| (rumour.times, *key, rumour.len)).collect();
        order.sort_unstable();
        let (mut packed, mut long, mut left) = (Vec::<Vec<SignedEntry>>::new(), Vec::new(), 0);
        for (times, key, len) in order {
            let Some(entry) = entries.get(&key).filter(|entry| tellable(entry)) else { continue };
            if len > budget {
                long.push(SignedEntry::clone(entry));
                self.remove(&key);
                continue;
            }
            if len > left && packed.len() == MAX_DATAGRAMS_PER_ROUND {
                continue;
            }
            if len > left {
                packed.push(Vec::new());
                left = budget;
            }
            left -= len;
            packed.last_mut().into_iter().for_each(|packet| packet.push(SignedEntry::clone(entry)));
            match self.told.get_mut(&key) {
                Some(rumour) if times + targets < limit => rumour.times += targets,
                _ => self.remove(&key),
            }
        }
        (packed, long)
    }
}

/// Returns an entry's bytes on the wire. 0 if postcard cannot write the entry, which does not happen.
pub(in crate::core::cluster) fn encoded_len(entry: &SignedEntry) -> usize {
    postcard::experimental::serialized_size(entry).unwrap_or(0)
}
