//! Allowed address pairs: addresses that containers may use besides their own (`attach --allow-address`).
//!
//! If several containers may use an address, as with VRRP, one holds it at a time. The workers learn which from ARP
//! and ND. A former holder may have kept the address, so the answer to a probe counts for less than an announcement.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use arc_swap::ArcSwap;
use ipnet::IpNet;

use super::backend::STALL_LIMIT;
use super::target::{ForwardTarget, Neighbor};
use crate::core::Now;
use crate::core::collections::cow_map::CowMap;
use crate::core::limits::bounds::MAX_SHARED_ADDRESSES;
use crate::wire::mac::Mac;

/// How long a holder's word counts before it is asked again (RFC 4861 section 10, REACHABLE_TIME).
const HOLDER_REACHABLE_TIME: Duration = Duration::from_secs(30);
/// How long the holder has to answer a probe, before it gets the next one (RETRANS_TIMER).
const HOLDER_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A longest-prefix-match table of a network's allowed addresses.
#[derive(Clone, Debug)]
pub struct AllowedAddressTable {
    /// The containers that may use each prefix, in order.
    prefixes: CowMap<IpNet, Vec<Neighbor>>,
    /// The family and the length of the prefixes, each once, the longest first, with the number of their uses.
    lengths: Vec<((bool, u8), u32)>,
    holders: Arc<AddressHolders>,
}

impl AllowedAddressTable {
    pub(super) fn new(seed: u64, allowed: Vec<(IpNet, Neighbor)>, holders: Arc<AddressHolders>) -> AllowedAddressTable {
        let mut table = AllowedAddressTable { prefixes: CowMap::new(seed), lengths: Vec::new(), holders };
        let allowed: BTreeSet<(IpNet, Neighbor)> = allowed.into_iter().map(|(net, by)| (net.trunc(), by)).collect();
        for (prefix, by) in allowed {
            table.add(prefix, by);
        }
        table
    }

    /// `prefix` has no host bits.
    pub(super) fn add(&mut self, prefix: IpNet, by: Neighbor) {
        let mut neighbors = self.prefixes.remove(&prefix).unwrap_or_default();
        neighbors.insert(neighbors.partition_point(|other| *other < by), by);
        self.prefixes.insert(prefix, neighbors);
        let length = (prefix.addr().is_ipv4(), prefix.prefix_len());
        match self.lengths.binary_search_by(|(other, _)| length.cmp(other)) {
            Ok(at) => self.lengths[at].1 += 1,
            Err(at) => self.lengths.insert(at, (length, 1)),
        }
    }

    pub(super) fn remove(&mut self, prefix: IpNet, by: Neighbor) {
        let mut neighbors = self.prefixes.remove(&prefix).unwrap_or_default();
        if let Ok(at) = neighbors.binary_search(&by) {
            neighbors.remove(at);
            self.lengths.retain_mut(|(length, uses)| {
                *uses -= u32::from(*length == (prefix.addr().is_ipv4(), prefix.prefix_len()));
                *uses > 0
            });
        }
        if !neighbors.is_empty() {
            self.prefixes.insert(prefix, neighbors);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// The containers that may use an address, by prefix, the longest first.
    fn by_prefix(&self, ip: IpAddr) -> impl Iterator<Item = (u8, &[Neighbor])> {
        let lengths = self.lengths.iter().filter(move |((ipv4, _), _)| *ipv4 == ip.is_ipv4());
        lengths.filter_map(move |((_, length), _)| {
            let prefix = IpNet::new(ip, *length).ok()?.trunc();
            Some((*length, self.prefixes.get(&prefix)?.as_slice()))
        })
    }

    /// The containers that may hold an address. A container that may use *all* addresses is a router: it forwards
    /// packets of others, and holds no address.
    fn candidates(&self, ip: IpAddr) -> impl Iterator<Item = &[Neighbor]> {
        self.by_prefix(ip).filter(|(length, _)| *length > 0).map(|(_, neighbors)| neighbors)
    }

    /// The TAPs and VTEPs of the containers that may hold an address, each once.
    pub(super) fn places(&self, ip: IpAddr) -> Vec<ForwardTarget> {
        let mut places: Vec<ForwardTarget> = self.candidates(ip).flatten().map(|n| n.target).collect();
        places.sort_unstable();
        places.dedup();
        places
    }

    pub(super) fn candidate_macs(&self, ip: IpAddr) -> impl Iterator<Item = Mac> {
        self.candidates(ip).flatten().map(|neighbor| neighbor.mac)
    }

    pub(super) fn has_candidates(&self, ip: IpAddr) -> bool {
        self.candidates(ip).next().is_some()
    }

    pub(super) fn may_have(&self, ip: IpAddr, by: &Neighbor) -> bool {
        self.candidates(ip).any(|neighbors| neighbors.binary_search(by).is_ok())
    }

    pub(super) fn may_send(&self, ip: IpAddr, by: &Neighbor) -> bool {
        self.by_prefix(ip).any(|(_, neighbors)| neighbors.binary_search(by).is_ok())
    }

    /// Whether a container at this TAP or VTEP may send from an address.
    pub(super) fn may_send_at(&self, ip: IpAddr, place: ForwardTarget) -> bool {
        self.by_prefix(ip).any(|(_, neighbors)| {
            let first = neighbors.partition_point(|n| n.target < place);
            neighbors.get(first).is_some_and(|n| n.target == place)
        })
    }

    /// The container that holds an address: the last one to announce it, or the only candidate.
    pub(super) fn holder(&self, ip: IpAddr) -> Option<&Neighbor> {
        if let Some(announced) = self.holders.by_address.load().get(&ip) {
            for neighbors in self.candidates(ip) {
                if let Ok(at) = neighbors.binary_search(&announced.by) {
                    return Some(&neighbors[at]);
                }
            }
        }

        match self.candidates(ip).next() {
            Some([only]) => Some(only),
            _ => None,
        }
    }

    /// Where to ask now who holds an address, if a probe is due. Of several workers, only one gets it.
    ///
    /// The other candidates are asked only when the holder has been silent for [`STALL_LIMIT`]. A former holder that
    /// still has the address would answer, and then reset the connections that must outlast a stall.
    pub(super) fn take_due_probe(&self, ip: IpAddr, now: Now) -> Option<Vec<ForwardTarget>> {
        let holders = self.holders.by_address.load();
        let entry = holders.get(&ip)?;
        let due = entry.probe_due_ms.load(Relaxed);
        if millis(now) < due || self.candidate_macs(ip).all(|mac| mac == entry.by.mac) {
            return None;
        }

        // Only packets cause probes, so a client's pause is no silence of the holder. It must miss a probe that was
        // sent after any stall would have ended.
        let state_before = entry.state.load(Relaxed);
        let is_overdue = millis(now + HOLDER_PROBE_TIMEOUT) >= entry.first_probe_ms.load(Relaxed) + millis(STALL_LIMIT);
        let asks_all = state_before == HOLDER_OVERDUE || !self.may_have(ip, &entry.by);
        let (state, pause) = match state_before {
            _ if asks_all => (HOLDER_SILENT, HOLDER_REACHABLE_TIME),
            HOLDER_ASKED if is_overdue => (HOLDER_OVERDUE, HOLDER_PROBE_TIMEOUT),
            _ => (HOLDER_ASKED, HOLDER_PROBE_TIMEOUT),
        };

        entry.probe_due_ms.compare_exchange(due, millis(now + pause), Relaxed, Relaxed).ok()?;
        entry.state.store(state, Relaxed);
        if state_before != HOLDER_ASKED {
            entry.first_probe_ms.store(millis(now), Relaxed);
        }

        let mut places = self.places(ip);
        places.retain(|place| asks_all || [entry.by.target, entry.announcer.target].contains(place));
        Some(places)
    }

    /// Learns from ARP or ND that `claimant` has an address, and postpones the next probe.
    ///
    /// A container that speaks up unasked, as keepalived does at a failover, always becomes the holder. An answer to a
    /// probe counts for less, because a former holder may still have the address, and then answers too.
    pub(super) fn confirm_holder(&self, ip: IpAddr, claimant: Neighbor, is_answer_to_probe: bool, now: Now) {
        let last_announcer = match self.holders.by_address.load().get(&ip) {
            Some(entry) if is_answer_to_probe => {
                if !self.accepts_probe_answer(ip, entry, claimant) {
                    return;
                }
                // An answer is no announcement. The last announcer gets the address back if it answers again.
                entry.announcer
            }
            _ => claimant,
        };
        self.store_holder(ip, claimant, last_announcer);

        // The entry is missing if the table had no room for it.
        if let Some(entry) = self.holders.by_address.load().get(&ip) {
            entry.probe_due_ms.store(millis(now + HOLDER_REACHABLE_TIME), Relaxed);
            entry.state.store(HOLDER_CONFIRMED, Relaxed);
        }
    }

    /// Whether a container keeps or gets an address by answering a probe. The holder and the last announcer always do.
    /// Another candidate does only if the holder has fallen silent, or may no longer have the address.
    fn accepts_probe_answer(&self, ip: IpAddr, entry: &HolderEntry, claimant: Neighbor) -> bool {
        let is_holder_gone = entry.state.load(Relaxed) == HOLDER_SILENT || !self.may_have(ip, &entry.by);
        is_holder_gone || claimant == entry.by || claimant == entry.announcer
    }

    /// Learns that a container holds an address.
    pub(super) fn record_holder(&self, ip: IpAddr, by: Neighbor) {
        self.store_holder(ip, by, by);
    }

    fn store_holder(&self, ip: IpAddr, by: Neighbor, announcer: Neighbor) {
        if self.holders.by_address.load().get(&ip).is_some_and(|known| (known.by, known.announcer) == (by, announcer)) {
            return;
        }
        let entry = HolderEntry::new(by, announcer);
        self.holders.by_address.rcu(|known| {
            let mut holders = BTreeMap::clone(known);
            holders.insert(ip, entry.clone());
            if holders.len() > MAX_SHARED_ADDRESSES {
                holders.retain(|ip, entry| self.may_have(*ip, &entry.by));
            }
            if holders.len() > MAX_SHARED_ADDRESSES {
                holders.remove(&ip);
                let (lost, holder) = make_room(&mut holders, by.target).unwrap_or((ip, by));
                if lost != ip {
                    holders.insert(ip, entry.clone());
                }
                // The only candidate for an address needs no entry.
                if self.candidates(lost).next() != Some(&[holder]) {
                    self.holders.overflows.fetch_add(1, Relaxed);
                }
            }
            holders
        });
    }

    pub(super) fn overflows(&self) -> u64 {
        self.holders.overflows.load(Relaxed)
    }
}

/// Evicts an address of the TAP or VTEP that holds most. `None` if that is the newcomer's own.
fn make_room(holders: &mut HolderEntries, newcomer: ForwardTarget) -> Option<(IpAddr, Neighbor)> {
    let mut held: BTreeMap<ForwardTarget, (usize, IpAddr)> = BTreeMap::new();
    for (ip, entry) in holders.iter() {
        let (count, last) = held.entry(entry.by.target).or_insert((0, *ip));
        *count += 1;
        *last = *ip;
    }
    let (most, (_, ip)) = held.into_iter().max_by_key(|(_, (count, _))| *count)?;
    if most == newcomer { None } else { holders.remove(&ip).map(|entry| (ip, entry.by)) }
}

fn millis(time: Now) -> u64 {
    time.as_millis() as u64
}

type HolderEntries = BTreeMap<IpAddr, Arc<HolderEntry>>;

/// The values of [`HolderEntry::state`].
const HOLDER_CONFIRMED: u8 = 0;
const HOLDER_ASKED: u8 = 1;
/// The holder has got its last probe.
const HOLDER_OVERDUE: u8 = 2;
const HOLDER_SILENT: u8 = 3;

/// Its timer and its state change in place, so that a probe or an answer does not copy the table.
#[derive(Debug)]
struct HolderEntry {
    by: Neighbor,
    /// Who has announced the address last. It differs from `by` if it was silent, and another candidate has answered.
    announcer: Neighbor,
    probe_due_ms: AtomicU64,
    /// In [`HOLDER_ASKED`], when the first unanswered probe was sent.
    first_probe_ms: AtomicU64,
    state: AtomicU8,
}

impl HolderEntry {
    fn new(by: Neighbor, announcer: Neighbor) -> Arc<HolderEntry> {
        Arc::new(HolderEntry {
            by,
            announcer,
            probe_due_ms: AtomicU64::new(0),
            first_probe_ms: AtomicU64::new(0),
            state: AtomicU8::new(HOLDER_CONFIRMED),
        })
    }
}

/// The current holder of each shared address. Only workers write it. All plans of one network share it.
#[derive(Debug, Default)]
pub struct AddressHolders {
    by_address: ArcSwap<HolderEntries>,
    /// How often an address became unreachable by routed traffic, because the table was full.
    overflows: AtomicU64,
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::core::plan::PortId;

    fn container(n: u8) -> Neighbor {
        Neighbor { mac: Mac([2, 0, 0, 0, 0, n]), target: ForwardTarget::Port(PortId(n.into())) }
    }

    fn ip(n: usize) -> IpAddr {
        Ipv4Addr::from_bits(0xac10_0000 + n as u32).into()
    }

    /// The first container has all addresses that fit.
    fn full(candidates: &[Neighbor]) -> AllowedAddressTable {
        let known: BTreeMap<_, _> =
            (0..MAX_SHARED_ADDRESSES).map(|n| (ip(n), HolderEntry::new(candidates[0], candidates[0]))).collect();
        let holders = AddressHolders { by_address: ArcSwap::from_pointee(known), ..AddressHolders::default() };
        let prefix = "172.16.0.0/16".parse().unwrap();
        AllowedAddressTable::new(1, candidates.iter().map(|by| (prefix, *by)).collect(), Arc::new(holders))
    }

    #[test]
    fn a_full_table_counts_the_addresses_that_it_loses() {
        let (one, two, new) = (container(1), container(2), ip(MAX_SHARED_ADDRESSES));
        let allowed = full(&[one, two]);
        allowed.record_holder(new, one);
        assert_eq!((allowed.holder(new), allowed.overflows()), (None, 1), "refused");
        allowed.record_holder(new, two);
        assert_eq!((allowed.holder(new), allowed.overflows()), (Some(&two), 2), "another one is evicted");
        allowed.record_holder(new, one);
        assert_eq!((allowed.holder(new), allowed.overflows()), (Some(&one), 2), "a move needs no room");

        let router = full(&[one]);
        router.record_holder(new, one);
        assert_eq!((router.holder(new), router.overflows()), (Some(&one), 0));
    }
}
