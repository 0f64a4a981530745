//! The endpoints of members to which this host carries no frames any more, as after five minutes of silence.
//!
//! They are in no plan and in no listing. But they keep their names and published ports until they are detached or
//! their host is removed. Otherwise, their clients would reach a namesake on another network.

use super::lookups::LookupChange;
use super::{EndpointRecord, Id, Tables};

impl Tables {
    /// Replaces an endpoint's record by a reservation of its names and ports. Returns whether that is a change.
    pub(crate) fn put_absent_endpoint(&mut self, endpoint: EndpointRecord) -> bool {
        let endpoint = EndpointRecord { silent: true, ..endpoint };
        let id = endpoint.id;
        if self.absent.get(&id) == Some(&endpoint) {
            return false;
        }

        self.remove_endpoint(&id);
        self.absent.insert(endpoint);
        self.change_reservation(&id, LookupChange::Add);
        true
    }

    /// Releases the names and ports of the absent endpoints that `is_gone`. Returns whether there were any.
    pub(crate) fn release_absent_endpoints(&mut self, is_gone: impl Fn(&Id) -> bool) -> bool {
        let gone: Vec<Id> = self.absent.values().map(|endpoint| endpoint.id).filter(is_gone).collect();
        for id in &gone {
            self.remove_endpoint(id);
        }
        !gone.is_empty()
    }
}
