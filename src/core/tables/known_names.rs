//! DNS names that networks have or had. Queries for them are never forwarded upstream. Otherwise, `db.blue` could
//! resolve to a foreign host while the host of `db` is down.

use std::sync::Arc;

use super::{Id, Tables};
use crate::core::dns::KnownNames;

/// Per network.
const MAX_KNOWN_NAMES: usize = 10_000;

impl Tables {
    /// Remembers the names of an endpoint or a service. Returns whether one is new.
    pub fn note_names<'a>(&mut self, network: &Id, names: impl IntoIterator<Item = &'a String>) -> bool {
        let known = self.known.entry(*network).or_default();
        let mut new = false;
        for name in names {
            let name = name.to_ascii_lowercase();
            if known.contains(name.as_str()) {
                continue;
            }
            new = true;
            let known = Arc::make_mut(known);
            known.insert(name.into());
            if known.len() > MAX_KNOWN_NAMES {
                known.pop_first();
            }
        }
        new
    }

    /// The remembered names of all networks.
    pub fn known_names(&self) -> KnownNames {
        let network = |id| self.networks.get(id).map(|network| network.name.to_ascii_lowercase());
        let known = self.known.iter();
        known.filter_map(|(id, names)| Some((network(id)?, names.clone()))).collect()
    }
}
