//! Addresses that containers may use besides their own (`attach --allow-address`).
//!
//! If several containers may use an address, one container has the address at a time. ARP and ND tell
//! the workers which container.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use ipnet::IpNet;

use super::target::{Neighbor, Target};
use crate::core::map::{self, Map};

/// Remembered addresses of one network.
const MOST: usize = 4096;

/// The containers that may use further addresses of a network.
#[derive(Debug)]
pub struct Allowed {
    /// The containers that may use each prefix, in order.
    prefixes: Map<IpNet, Vec<Neighbor>>,
    /// The family and the length of the prefixes, each once, the longest first.
    lengths: Vec<(bool, u8)>,
    holders: Arc<Holders>,
}

impl Allowed {
    pub(super) fn new(seed: u64, allowed: Vec<(IpNet, Neighbor)>, holders: Arc<Holders>) -> Allowed {
        let mut prefixes: Map<IpNet, Vec<Neighbor>> = map::map(seed);
        for (prefix, neighbor) in allowed {
            prefixes.entry(prefix.trunc()).or_default().push(neighbor);
        }
        for neighbors in prefixes.values_mut() {
            neighbors.sort_unstable();
            neighbors.dedup();
        }
        let lengths: BTreeSet<(bool, u8)> =
            prefixes.keys().map(|net| (net.addr().is_ipv4(), net.prefix_len())).collect();
        Allowed { prefixes, lengths: lengths.into_iter().rev().collect(), holders }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// The containers that may use an address, by prefix, the longest first.
    fn by_prefix(&self, ip: IpAddr) -> impl Iterator<Item = (u8, &[Neighbor])> {
        let lengths = self.lengths.iter().filter(move |(ipv4, _)| *ipv4 == ip.is_ipv4());
        lengths.filter_map(move |(_, length)| {
            let prefix = IpNet::new(ip, *length).ok()?.trunc();
            Some((*length, self.prefixes.get(&prefix)?.as_slice()))
        })
    }

    /// The containers that may have an address. A container that may use *all* addresses is a router,
    /// and passes on packets of others.
    fn candidates(&self, ip: IpAddr) -> impl Iterator<Item = &[Neighbor]> {
        self.by_prefix(ip).filter(|(length, _)| *length > 0).map(|(_, neighbors)| neighbors)
    }

    /// The places of the containers that may have an address, each once.
    pub(super) fn places(&self, ip: IpAddr) -> Vec<Target> {
        let mut places: Vec<Target> = self.candidates(ip).flatten().map(|n| n.target).collect();
        places.sort_unstable();
        places.dedup();
        places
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

    /// Whether a container at this place may send from an address.
    pub(super) fn may_send_at(&self, ip: IpAddr, place: Target) -> bool {
        self.by_prefix(ip).any(|(_, neighbors)| {
            let first = neighbors.partition_point(|n| n.target < place);
            neighbors.get(first).is_some_and(|n| n.target == place)
        })
    }

    /// The container that has an address: the last one to announce the address, or the only candidate.
    pub(super) fn holder(&self, ip: IpAddr) -> Option<&Neighbor> {
        let heard = self.holders.0.load().get(&ip).copied();
        let find = |by: Neighbor| self.candidates(ip).find_map(|n| Some(&n[n.binary_search(&by).ok()?]));
        heard.and_then(find).or_else(|| match self.candidates(ip).next() {
            Some([only]) => Some(only),
            _ => None,
        })
    }

    /// Notes that a container has an address.
    pub(super) fn note(&self, ip: IpAddr, by: Neighbor) {
        if self.holders.0.load().get(&ip) == Some(&by) {
            return;
        }
        self.holders.0.rcu(|known| {
            let mut holders = BTreeMap::clone(known);
            holders.retain(|ip, by| self.may_have(*ip, by));
            if holders.len() < MOST || make_room(&mut holders, by.target) {
                holders.insert(ip, by);
            }
            holders
        });
    }
}

/// Removes an address of the place that has most. Returns `false` if that is the place of the newcomer.
fn make_room(holders: &mut BTreeMap<IpAddr, Neighbor>, newcomer: Target) -> bool {
    let mut held: BTreeMap<Target, (usize, IpAddr)> = BTreeMap::new();
    for (ip, by) in holders.iter() {
        let (count, last) = held.entry(by.target).or_insert((0, *ip));
        (*count, *last) = (*count + 1, *ip);
    }
    let Some((most, (_, ip))) = held.into_iter().max_by_key(|(_, (count, _))| *count) else {
        return true;
    };
    most != newcomer && holders.remove(&ip).is_some()
}

/// The container that has each address, as far as several may have it. Only workers write. The
/// plans of one network share it.
#[derive(Debug, Default)]
pub struct Holders(ArcSwap<BTreeMap<IpAddr, Neighbor>>);
