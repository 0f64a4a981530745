//! Which endpoints take new clients, and the drained hosts (`vxmesh node drain`), whose endpoints do not.

use std::collections::BTreeSet;

use super::lookups::LookupChange;
use super::{EndpointLocation, EndpointRecord, Id, Tables};
use crate::rotation::Rotation;

impl Tables {
    pub fn rotation(&self, endpoint: &EndpointRecord) -> Rotation {
        endpoint.rotation(&self.drained)
    }

    /// Whether an endpoint is in the rotation. A backend of a service must be healthy too, and have a weight.
    pub fn takes_new_clients(&self, endpoint: &EndpointRecord) -> bool {
        self.rotation(endpoint) == Rotation::Active
    }

    pub fn is_on_drained_host(&self, endpoint: &EndpointRecord) -> bool {
        self.drained.contains(&endpoint.holder)
    }

    /// Sets the drained hosts. Returns whether they have changed.
    pub(crate) fn set_drained(&mut self, hosts: BTreeSet<EndpointLocation>) -> bool {
        if self.drained == hosts {
            return false;
        }

        let changed = self.endpoints.values().filter(|it| self.is_on_drained_host(it) != hosts.contains(&it.holder));
        let changed: Vec<Id> = changed.map(|endpoint| endpoint.id).collect();
        for id in &changed {
            self.change_lookups(id, LookupChange::Remove);
        }
        self.drained = hosts;
        for id in &changed {
            self.change_lookups(id, LookupChange::Add);
        }
        true
    }
}
