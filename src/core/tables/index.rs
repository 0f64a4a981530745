//! The endpoint records, indexed by id and by service.

use std::collections::{BTreeMap, BTreeSet};

use super::{EndpointRecord, Id};

/// All endpoints, also those of silent hosts.
#[derive(Debug, Default)]
pub(super) struct EndpointIndex {
    by_id: BTreeMap<Id, EndpointRecord>,
    /// Service ids, paired with their endpoints' ids. The service may be unknown.
    backends: BTreeSet<(Id, Id)>,
}

impl EndpointIndex {
    pub(super) fn get(&self, id: &Id) -> Option<&EndpointRecord> {
        self.by_id.get(id)
    }

    /// All endpoints, by id.
    pub(super) fn values(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.by_id.values()
    }

    /// The endpoints of a service, by id.
    pub(super) fn of_service(&self, service: &Id) -> impl Iterator<Item = &EndpointRecord> {
        let pairs = self.backends.range((*service, Id::FIRST)..=(*service, Id::LAST));
        pairs.filter_map(|(_, id)| self.get(id))
    }

    /// Adds an endpoint, or replaces its record.
    pub(super) fn insert(&mut self, endpoint: EndpointRecord) {
        self.remove(&endpoint.id);
        self.backends.extend(endpoint.service.as_ref().map(|b| (b.service, endpoint.id)));
        self.by_id.insert(endpoint.id, endpoint);
    }

    pub(super) fn remove(&mut self, id: &Id) -> Option<EndpointRecord> {
        let endpoint = self.by_id.remove(id)?;
        if let Some(backing) = &endpoint.service {
            self.backends.remove(&(backing.service, *id));
        }
        Some(endpoint)
    }
}
