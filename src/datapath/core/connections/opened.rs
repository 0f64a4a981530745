//! The addresses that the resolver has given to one container, each with the names that the container asked for.
//!
//! The table knows no rules. Whether a name opens its address is decided for each connection, so a rule that is removed
//! leaves nothing behind here. A running connection has its name in its own record, and needs nothing from here.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::core::Now;
use crate::core::collections::map::{self, SeededMap};
use crate::core::limits::bounds::{MAX_NAMES_PER_OPENED_ADDRESS, MAX_OPENED_ADDRESSES};

/// How long an address outlives its TTL, and its last connection. nginx and many Java programs resolve a name once.
/// It is not forever, because clouds give addresses to other customers.
const OPENED_ADDRESS_GRACE: Duration = Duration::from_secs(6 * 3600);
/// Resolvers such as unbound cut TTLs to this too.
const MAX_OPENED_TTL: Duration = Duration::from_secs(24 * 3600);
/// To evict a name is a problem only this soon after its TTL or its last connection. Stale ones fill every table.
const OPENED_ADDRESS_IN_USE: Duration = Duration::from_secs(60);

/// A name behind a thin pointer, which takes only eight bytes of a record.
pub(super) type SharedName = Arc<Arc<str>>;

pub(super) struct OpenedName {
    pub(super) name: SharedName,
    /// From then on, it opens only TCP port 443, where a client verifies its server.
    pub(super) until: Now,
}

impl OpenedName {
    fn is_in_use(&self, now: Now) -> bool {
        self.until + OPENED_ADDRESS_IN_USE > now + OPENED_ADDRESS_GRACE
    }
}

#[derive(Default)]
struct OpenedAddress {
    /// The latest answer last.
    names: Vec<OpenedName>,
    /// The time of the last answer or connection.
    used: Now,
}

pub(super) struct OpenedAddresses {
    addresses: SeededMap<IpAddr, OpenedAddress>,
    /// Pairs of address and name.
    len: usize,
}

impl OpenedAddresses {
    pub(super) fn new(seed: u64) -> OpenedAddresses {
        OpenedAddresses { addresses: map::map(seed), len: 0 }
    }

    /// Notes an answer. Returns how many pairs of address and name had to go while they were in use.
    pub(super) fn open(&mut self, name: &SharedName, ip: IpAddr, ttl: Duration, now: Now) -> usize {
        self.insert(name, ip, now + ttl.min(MAX_OPENED_TTL) + OPENED_ADDRESS_GRACE, now)
    }

    /// As [`OpenedAddresses::open`], with the end of the name's time.
    pub(super) fn insert(&mut self, name: &SharedName, ip: IpAddr, mut until: Now, now: Now) -> usize {
        let mut evicted = self.make_room(now);
        let OpenedAddress { names, used } = self.addresses.entry(ip).or_default();
        match names.iter().position(|known| known.name == *name) {
            Some(at) => until = until.max(names.remove(at).until),
            None if names.len() < MAX_NAMES_PER_OPENED_ADDRESS => self.len += 1,
            None => evicted += usize::from(names.remove(0).is_in_use(now)),
        }
        names.push(OpenedName { name: name.clone(), until });
        *used = now;
        evicted
    }

    /// If the table is full, an eighth of it goes: what was used longest ago.
    fn make_room(&mut self, now: Now) -> usize {
        if self.len < MAX_OPENED_ADDRESSES {
            return 0;
        }
        let mut by_age: Vec<_> = self.addresses.iter().map(|(ip, address)| (address.used, *ip)).collect();
        by_age.sort_unstable();
        let mut evicted = 0;
        for (_, ip) in by_age {
            if self.len > MAX_OPENED_ADDRESSES / 8 * 7
                && let Some(OpenedAddress { names, .. }) = self.addresses.remove(&ip)
            {
                self.len -= names.len();
                evicted += names.iter().filter(|name| name.is_in_use(now)).count();
            }
        }
        evicted
    }

    /// Keeps an address open for the name of a connection that lives.
    pub(super) fn keep(&mut self, ip: IpAddr, name: &SharedName, now: Now) {
        let Some(address) = self.addresses.get_mut(&ip) else { return };
        address.used = now;
        if let Some(known) = address.names.iter_mut().rfind(|known| known.name == *name) {
            known.until = known.until.max(now + OPENED_ADDRESS_GRACE);
        }
    }

    /// The names of an address, the latest answer first.
    pub(super) fn names(&self, ip: IpAddr) -> impl Iterator<Item = &OpenedName> {
        self.addresses.get(&ip).into_iter().flat_map(|address| address.names.iter().rev())
    }

    /// All pairs, or the `max` that stay open longest.
    pub(super) fn latest(&self, max: usize) -> Vec<(IpAddr, &OpenedName)> {
        let all = self.addresses.iter().flat_map(|(ip, address)| address.names.iter().map(|name| (*ip, name)));
        let mut all: Vec<_> = all.collect();
        if all.len() > max {
            all.select_nth_unstable_by_key(max, |(_, name)| Reverse(name.until));
            all.truncate(max);
        }
        all
    }
}
