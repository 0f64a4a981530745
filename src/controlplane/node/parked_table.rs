//! The table of the rules that this host keeps for containers that have left a network. `parked_rules` fills it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::tables::Id;

/// The most entries of one node on one network. Nearly every container needs only one.
pub(super) const MAX_PARKED_PER_NETWORK: usize = 1024;
/// The most containers of all removed networks together, since a CI runner may create a network for each job.
const MAX_PARKED_WITHOUT_NETWORK: usize = 4 * MAX_PARKED_PER_NETWORK;

/// The rules of one container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedContainer {
    pub(super) rules: BTreeSet<String>,
    /// The network against whose limit the container counts.
    pub(super) left: Id,
    /// Rises with each container that is parked.
    pub(super) number: u64,
    /// The networks whose entries have a copy of the rules.
    #[serde(skip)]
    pub(super) copies: BTreeSet<Id>,
}

/// The parked containers, by a hash of the engine's id.
#[derive(Debug, Default)]
pub struct ParkedTable {
    pub(super) rows: BTreeMap<Id, ParkedContainer>,
}

impl ParkedTable {
    /// Takes the stored rows, at the daemon's start.
    pub fn restore(&mut self, rows: impl IntoIterator<Item = (Id, ParkedContainer)>) {
        self.rows.extend(rows);
    }

    /// A row that belongs on the disk. One with copies is imported from them at each start instead, so that an
    /// outdated row cannot bring back rules that have been removed from the copies.
    pub fn stored(&self, container: &Id) -> Option<&ParkedContainer> {
        self.rows.get(container).filter(|row| row.copies.is_empty())
    }

    pub(super) fn next_number(&self) -> u64 {
        self.rows.values().map(|row| row.number + 1).max().unwrap_or_default()
    }

    /// The containers of removed networks that exceed a limit. The network with the most containers loses its oldest
    /// first, so that CI jobs on one network cannot evict a stopped database on another.
    pub(super) fn excess(&self) -> Vec<Id> {
        let mut by_network = BTreeMap::<Id, BTreeSet<(u64, Id)>>::new();
        for (id, row) in self.rows.iter().filter(|(_, row)| row.copies.is_empty()) {
            by_network.entry(row.left).or_default().insert((row.number, *id));
        }
        let total: usize = by_network.values().map(BTreeSet::len).sum();

        let mut excess = Vec::new();
        while let Some(fullest) = by_network.values_mut().max_by_key(|it| (it.len(), Reverse(it.first().copied())))
            && (fullest.len() > MAX_PARKED_PER_NETWORK || total - excess.len() > MAX_PARKED_WITHOUT_NETWORK)
        {
            excess.extend(fullest.pop_first().map(|(_, id)| id));
        }
        excess
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: usize) -> Id {
        let mut id = Id::FIRST;
        id.0[..8].copy_from_slice(&(number as u64).to_be_bytes());
        id
    }

    /// The containers that give way if container `n` has left the `n`th of these removed networks.
    fn evicted(networks: impl Iterator<Item = usize>) -> Vec<Id> {
        let mut table = ParkedTable::default();
        table.restore(networks.enumerate().map(|(n, network)| {
            (id(n), ParkedContainer { rules: [].into(), left: id(network), number: n as u64, copies: [].into() })
        }));
        table.excess()
    }

    #[test]
    fn jobs_on_other_networks_do_not_evict_the_oldest_container() {
        let on_one_network = std::iter::repeat_n(1, MAX_PARKED_PER_NETWORK + 1);
        assert_eq!(evicted([0].into_iter().chain(on_one_network)), [id(1)]);

        let on_eight_networks = (0..MAX_PARKED_WITHOUT_NETWORK).map(|job| 1 + job % 8);
        assert_eq!(evicted([0].into_iter().chain(on_eight_networks)), [id(1)]);
    }

    #[test]
    fn a_network_for_each_job_does_not_fill_the_host() {
        assert_eq!(evicted(0..MAX_PARKED_WITHOUT_NETWORK + 2), [id(0), id(1)]);
    }
}
