//! The [edits] of a network: its labels, and added subnets.

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;
use vxmesh_datapath::core::ipam::{IpamPool, overlap};

use super::edits::{self, RecordEdit};
use crate::cluster::entry::{EntryBody, EntryKey, IpamResource, Realm};
use crate::cluster::extensions::ExtensionContent;
use crate::cluster::owned::{NumberRange, OwnedRanges, RangeSet};
use crate::cluster::replica::MAX_ENTRY_LEN;
use crate::cluster::state::ClusterState;
use crate::tables::{AddressAllocator, Id, MAX_NETWORK_SUBNETS, NetworkBody};

/// The bytes of an entry besides its body: key, version, author and signature, rounded up.
const ENTRY_FRAME_LEN: usize = 256;

/// A label's new value. `None` removes the label.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LabelEdit {
    key: String,
    value: Option<String>,
}

impl ExtensionContent for LabelEdit {
    const KIND: u16 = 20;
}

impl RecordEdit for LabelEdit {
    fn realm(network: Id) -> Realm {
        Realm::Network(network)
    }

    fn thing(&self) -> String {
        self.key.clone()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddedSubnet {
    pool: IpamPool,
}

impl ExtensionContent for AddedSubnet {
    const KIND: u16 = 21;
}

impl RecordEdit for AddedSubnet {
    fn realm(network: Id) -> Realm {
        Realm::Network(network)
    }

    fn thing(&self) -> String {
        self.pool.net.to_string()
    }
}

/// A network's entry with its edits. Subnets that the entry lacks come last.
pub(super) fn merged(machine: &ClusterState, id: Id) -> Option<NetworkBody> {
    let mut network = machine.replica().content::<NetworkBody>(&EntryKey::Network(id))?.clone();
    for AddedSubnet { pool } in edits::read(machine, id) {
        let is_valid = pool.net == pool.net.trunc() && pool.net.contains(&pool.gateway) && pool.range.is_none();
        let is_new = !network.pools.iter().any(|other| overlap(other.net, pool.net));
        if is_valid && is_new && network.pools.len() < MAX_NETWORK_SUBNETS {
            network.pools.push(pool);
        }
    }

    // The labels that edits add may together take as many bytes as one entry.
    let mut room = MAX_ENTRY_LEN;
    for LabelEdit { key, value } in edits::read(machine, id).into_iter().rev() {
        match value {
            None => _ = network.labels.remove(&key),
            Some(value) if key.len() + value.len() <= room => {
                room -= key.len() + value.len();
                network.labels.insert(key, value);
            }
            Some(_) => {}
        }
    }
    Some(network)
}

/// Writes the edits that lead to `new`. The caller then publishes `new`.
pub(super) fn write(machine: &mut ClusterState, now: Now, new: &NetworkBody) {
    let Some(old) = merged(machine, new.id) else { return };

    edits::write(machine, now, new.id, &label_edits(&old, new));

    // Subnets are only ever appended.
    let added_pools = new.pools.iter().skip(old.pools.len());
    let subnets: Vec<_> = added_pools.map(|pool| AddedSubnet { pool: *pool }).collect();
    edits::write(machine, now, new.id, &subnets);

    // This node would take all addresses of a subnet that it publishes first, also of one that another has added.
    let written = machine.replica().content::<NetworkBody>(&EntryKey::Network(new.id));
    if written.is_some_and(|written| written.pools != old.pools) {
        let whole = NetworkBody { pools: old.pools, ..new.clone() };
        machine.write(now, EntryKey::Network(new.id), Some(EntryBody::Network(whole)));
    }
}

/// The labels that are new or changed, then those that are removed.
fn label_edits(old: &NetworkBody, new: &NetworkBody) -> Vec<LabelEdit> {
    let mut edits = Vec::new();
    for (key, value) in &new.labels {
        if old.labels.get(key) != Some(value) {
            edits.push(LabelEdit { key: key.clone(), value: Some(value.clone()) });
        }
    }
    for key in old.labels.keys() {
        if !new.labels.contains_key(key) {
            edits.push(LabelEdit { key: key.clone(), value: None });
        }
    }
    edits
}

/// Keeps this node's owned ranges in step with a network's subnets. Ranges name a subnet by its index in the network's
/// entry. If two hosts add a subnet concurrently, the merge gives one of the two another index than it had.
///
/// With `drop_lost`, ranges of subnets that the network no longer has are given up, since somebody may add such a
/// subnet again. A subnet gets lost if an update without edits overwrites a concurrent one.
pub(super) fn settle_ranges(machine: &mut ClusterState, now: Now, id: Id, drop_lost: bool) {
    let Some(network) = merged(machine, id) else { return };
    if network.allocator != AddressAllocator::Vxmesh {
        return;
    }
    let added: Vec<AddedSubnet> = edits::read(machine, id);

    // The first subnet never moves.
    for index in 1..MAX_NETWORK_SUBNETS {
        let Some(mut owned) = own_ranges(machine, id, index) else { continue };
        let subnet_at_index = network.pools.get(index).map(addresses_of).unwrap_or_default();
        let misplaced = owned.ranges.subtract(&subnet_at_index);

        let moves = range_moves(&misplaced, &network.pools, &added);
        for (_, part) in &moves {
            owned.ranges = owned.ranges.subtract(part);
        }
        if drop_lost {
            owned.ranges = owned.ranges.subtract(&misplaced);
        }
        write_own_ranges(machine, now, id, index, owned);

        // File each misplaced range under the index that its subnet has now.
        for (new_index, part) in moves {
            let mut owned = own_ranges(machine, id, new_index).unwrap_or_default();
            owned.ranges = owned.ranges.union(&part);
            write_own_ranges(machine, now, id, new_index, owned);
        }
    }

    // IPAM reads the subnets from the network's entry, so add those that only edits have so far.
    complete_subnets_in_entry(machine, now, id, network.pools);
}

/// The parts of `misplaced` that lie in an added subnet, each with that subnet's index among `pools`.
fn range_moves(misplaced: &RangeSet, pools: &[IpamPool], added: &[AddedSubnet]) -> Vec<(usize, RangeSet)> {
    let mut moves = Vec::new();
    for (index, pool) in pools.iter().enumerate() {
        let part = misplaced.intersect(&addresses_of(pool));
        if !part.is_empty() && added.iter().any(|added| added.pool.net == pool.net) {
            moves.push((index, part));
        }
    }
    moves
}

/// Writes the merged `pools` into a network's entry, because IPAM reads the subnets from there. Only the owners of
/// addresses in a missing subnet do it, or all nodes would at once.
fn complete_subnets_in_entry(machine: &mut ClusterState, now: Now, id: Id, pools: Vec<IpamPool>) {
    let Some(written) = machine.replica().content::<NetworkBody>(&EntryKey::Network(id)) else { return };
    let mut missing = written.pools.len()..pools.len();
    if !missing.any(|index| own_ranges(machine, id, index).is_some_and(|owned| !owned.ranges.is_empty())) {
        return;
    }

    let whole = NetworkBody { pools, ..written.clone() };
    let fits = postcard::to_vec(&whole).is_ok_and(|bytes| bytes.len() + ENTRY_FRAME_LEN <= MAX_ENTRY_LEN);
    if fits {
        machine.write(now, EntryKey::Network(id), Some(EntryBody::Network(whole)));
    }
}

fn addresses_of(pool: &IpamPool) -> RangeSet {
    RangeSet::from(NumberRange::from(pool.net))
}

fn own_ranges_key(machine: &ClusterState, network: Id, index: usize) -> EntryKey {
    EntryKey::OwnedRanges(machine.me(), IpamResource::Pool(network, index as u8))
}

fn own_ranges(machine: &ClusterState, network: Id, index: usize) -> Option<OwnedRanges> {
    machine.replica().content::<OwnedRanges>(&own_ranges_key(machine, network, index)).cloned()
}

fn write_own_ranges(machine: &mut ClusterState, now: Now, network: Id, index: usize, owned: OwnedRanges) {
    let key = own_ranges_key(machine, network, index);
    machine.write(now, key, Some(EntryBody::OwnedRanges(owned)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::extensions::body;

    #[test]
    fn the_bytes_of_each_type_stay() {
        let label = LabelEdit { key: "a".into(), value: Some("b".into()) };
        assert_eq!(body(&label), EntryBody::Extension(vec![1, b'a', 1, 1, b'b']));
        let pool = IpamPool { net: "10.2.0.0/24".parse().unwrap(), gateway: [10, 2, 0, 1].into(), range: None };
        assert_eq!(body(&AddedSubnet { pool }), EntryBody::Extension(vec![0, 10, 2, 0, 0, 24, 0, 10, 2, 0, 1, 0]));
    }
}
