//! The addresses that the resolver has given to one container, each with the names that the container asked for.
//!
//! The table knows no rules. Whether a name opens its address is decided for each connection, so a rule that is removed
//! leaves nothing behind here.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::judgement::{SERVER_NAME_AWAITED, SERVER_NAME_UNREAD};
use crate::core::Now;
use crate::core::collections::map::{self, SeededMap};
use crate::core::limits::bounds::MAX_OPENED_ADDRESSES;

/// How long an address outlives its TTL, and its last connection. Programs cache answers for longer than they may.
pub(super) const OPENED_ADDRESS_GRACE: Duration = Duration::from_secs(60);
/// Resolvers such as unbound cut TTLs to this too.
const MAX_OPENED_TTL: Duration = Duration::from_secs(24 * 3600);
/// Below the number of tags.
const MAX_NAMES_PER_ADDRESS: usize = 250;

#[derive(Clone, Copy, Debug)]
pub(super) struct NameLease {
    /// Stands for the name in the records of TLS connections.
    pub(super) tag: u8,
    pub(super) until: Now,
}

/// `names` and `leases` have the same order: the latest answer last.
#[derive(Default)]
struct OpenedAddress {
    names: Vec<Arc<str>>,
    leases: Vec<NameLease>,
    last_tag: u8,
    /// The time of the last answer or connection.
    used: Now,
}

impl OpenedAddress {
    fn remove(&mut self, at: usize) -> NameLease {
        self.names.remove(at);
        self.leases.remove(at)
    }

    /// Returns the number of names that have gone.
    fn expire(&mut self, now: Now) -> usize {
        let before = self.names.len();
        while let Some(at) = self.leases.iter().position(|lease| lease.until <= now) {
            self.remove(at);
        }
        before - self.names.len()
    }

    /// Tags go round, so that a record does not mistake a new name for one that has just gone.
    fn free_tag(&mut self) -> u8 {
        loop {
            self.last_tag = self.last_tag.wrapping_add(1);
            let is_reserved = matches!(self.last_tag, SERVER_NAME_UNREAD | SERVER_NAME_AWAITED);
            if !is_reserved && self.leases.iter().all(|lease| lease.tag != self.last_tag) {
                return self.last_tag;
            }
        }
    }
}

pub(super) struct OpenedAddresses {
    addresses: SeededMap<IpAddr, OpenedAddress>,
    /// Pairs of address and name.
    len: usize,
    next_purge: Now,
}

impl OpenedAddresses {
    pub(super) fn new(seed: u64) -> OpenedAddresses {
        OpenedAddresses { addresses: map::map(seed), len: 0, next_purge: Now::ZERO }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Notes an answer. Returns how many pairs of address and name had to go before their time.
    pub(super) fn open(&mut self, name: &Arc<str>, ip: IpAddr, ttl: Duration, now: Now) -> usize {
        let evicted = self.make_room(now);
        let address = self.addresses.entry(ip).or_default();
        let before = address.names.len();
        let known = address.names.iter().position(|known| known == name).map(|at| address.remove(at));
        address.expire(now);
        let is_crowded = address.names.len() >= MAX_NAMES_PER_ADDRESS;
        if is_crowded {
            address.remove(0);
        }
        let until = now + ttl.min(MAX_OPENED_TTL) + OPENED_ADDRESS_GRACE;
        let lease = match known {
            Some(lease) => NameLease { until: until.max(lease.until), ..lease },
            None => NameLease { tag: address.free_tag(), until },
        };
        address.names.push(name.clone());
        address.leases.push(lease);
        address.used = now;
        self.len = self.len + address.names.len() - before;
        evicted + usize::from(is_crowded)
    }

    /// Removes expired names now and then. If the table is full, an eighth of it goes: what was used longest ago.
    fn make_room(&mut self, now: Now) -> usize {
        if self.len < MAX_OPENED_ADDRESSES && now < self.next_purge {
            return 0;
        }
        self.next_purge = now + OPENED_ADDRESS_GRACE;
        self.addresses.retain(|_, address| {
            self.len -= address.expire(now);
            !address.names.is_empty()
        });
        let (before, wanted) = (self.len, MAX_OPENED_ADDRESSES / 8 * 7);
        if before < MAX_OPENED_ADDRESSES {
            return 0;
        }
        let mut by_age: Vec<_> = self.addresses.iter().map(|(ip, address)| (address.used, *ip)).collect();
        by_age.sort_unstable();
        for (_, ip) in by_age {
            if self.len > wanted {
                self.len -= self.addresses.remove(&ip).map_or(0, |address| address.names.len());
            }
        }
        before - self.len
    }

    /// Forgets the names of an address whose time is over. Call this before a new connection is judged.
    pub(super) fn expire(&mut self, ip: IpAddr, now: Now) {
        self.len -= self.addresses.get_mut(&ip).map_or(0, |address| address.expire(now));
    }

    /// Keeps an address for a connection that lives, at least until this time.
    pub(super) fn keep(&mut self, ip: IpAddr, now: Now, until: Now) {
        if let Some(address) = self.addresses.get_mut(&ip) {
            address.used = now;
            address.leases.iter_mut().for_each(|lease| lease.until = lease.until.max(until));
        }
    }

    pub(super) fn names(&self, ip: IpAddr) -> &[Arc<str>] {
        self.addresses.get(&ip).map_or(&[], |address| &address.names)
    }

    /// The one name with this tag, or none.
    pub(super) fn tagged(&self, ip: IpAddr, tag: u8) -> &[Arc<str>] {
        let Some(address) = self.addresses.get(&ip) else { return &[] };
        address.leases.iter().position(|lease| lease.tag == tag).map_or(&[], |at| &address.names[at..=at])
    }

    pub(super) fn tag_of(&self, ip: IpAddr, name: &str) -> Option<u8> {
        let address = self.addresses.get(&ip)?;
        Some(address.leases[address.names.iter().position(|known| known.eq_ignore_ascii_case(name))?].tag)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (IpAddr, &Arc<str>, NameLease)> {
        self.addresses.iter().flat_map(|(ip, address)| {
            address.names.iter().zip(&address.leases).map(|(name, lease)| (*ip, name, *lease))
        })
    }

    /// Adds what [`OpenedAddresses::iter`] gave in an earlier daemon.
    pub(super) fn restore(&mut self, ip: IpAddr, name: Arc<str>, lease: NameLease) {
        let address = self.addresses.entry(ip).or_default();
        if self.len < MAX_OPENED_ADDRESSES && address.names.len() < MAX_NAMES_PER_ADDRESS {
            address.names.push(name);
            address.leases.push(lease);
            address.last_tag = lease.tag;
            self.len += 1;
        }
    }
}
