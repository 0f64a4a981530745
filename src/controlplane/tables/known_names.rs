//! DNS names that networks have or had. Queries for them are never forwarded upstream. Otherwise, `db.blue` could
//! resolve to a foreign host while the host of `db` is down.

use std::sync::Arc;

use vxmesh_datapath::core::collections::cow_map::CowMap;

use super::{Id, Tables};
use crate::compact::CollectBTree;
use crate::dns::{KnownNameSets, KnownNames};

/// Per network.
const MAX_KNOWN_NAMES: usize = 10_000;

impl Tables {
    /// Remembers the names of an endpoint or a service. Returns whether one is new.
    pub(crate) fn note_names<'a>(&mut self, network: &Id, names: impl IntoIterator<Item = &'a String>) -> bool {
        let known = self.known.entry(*network).or_insert_with(|| CowMap::new(self.seed));
        let mut new = false;
        for name in names {
            let name = name.to_ascii_lowercase();
            if known.contains_key(name.as_str()) {
                continue;
            }
            new = true;
            if known.len() >= MAX_KNOWN_NAMES {
                known.evict_for(name.as_str());
            }
            known.insert(name.into(), ());
        }
        new
    }

    /// A copy of the remembered names of all networks.
    pub fn known_names(&self) -> KnownNames {
        self.remembered().map(|(network, names)| (network, Arc::new(names.keys().cloned().into_set()))).collect()
    }

    /// A snapshot of the remembered names of all networks, which copies no name.
    pub fn known_name_sets(&self) -> KnownNameSets {
        self.remembered().map(|(network, names)| (network, names.clone())).collect()
    }

    fn remembered(&self) -> impl Iterator<Item = (String, &CowMap<Arc<str>, ()>)> {
        self.known
            .iter()
            .filter_map(|(id, names)| Some((self.networks.get(id)?.zone_name().to_ascii_lowercase(), names)))
    }
}
