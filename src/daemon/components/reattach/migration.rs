//! Merges the table `followed_policy` into the records of followed containers.
//!
//! A record's *policy* is its labels, rules and rate limit. Versions 0.4 to 0.10 copy each record with a policy into
//! that table. If 0.2 has reattached the container since, only the copy has the policy.
//!
//! The table is emptied at each start that finds rows, because 0.10 fills it again after a downgrade. A copy that
//! stayed would bring back rules that have been removed since.

use std::collections::BTreeMap;

use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::policy::{Labels, RuleSpec};

use super::record::ReattachRecord;
use super::{Reattacher, records_by_id};
use crate::api::Bandwidth;
use crate::daemon::shared::state::locked;
use crate::host::error::Error;
use crate::host::storage::store::{FOLLOWED, FOLLOWED_POLICY};

impl Reattacher {
    /// Gives records their lost policies, and deletes all copies. Call this before anything else changes a record.
    ///
    /// `give_to_endpoint` must store the policy for the record's endpoint too, if that exists, or else remove the
    /// endpoint: a record follows its endpoint, and would lose the policy again.
    pub(in crate::daemon) fn merge_policy_copies(
        &self,
        give_to_endpoint: impl Fn(&Id, Labels, &[RuleSpec], Bandwidth),
    ) -> Result<(), Error> {
        let copies = records_by_id(self.shared.store.all(FOLLOWED_POLICY)?);
        if copies.is_empty() {
            return Ok(());
        }

        // The endpoints come first, so that the next start repeats all of this after a crash.
        let restored = restore_policies(&locked(&self.all), &copies);
        for (id, record) in &restored {
            give_to_endpoint(id, record.labels.clone(), &record.rules, record.rate);
        }

        self.shared.store.commit(|changes| {
            for (id, record) in &restored {
                changes.set(FOLLOWED, id, Some(record))?;
            }
            copies.keys().try_for_each(|id| changes.delete(FOLLOWED_POLICY, &id.to_string()))
        })?;
        locked(&self.all).extend(restored);
        Ok(())
    }
}

/// The records that have lost their policy, each with that of its copy. Such a record has a new endpoint id, but the
/// copy's network and name.
fn restore_policies(
    records: &BTreeMap<Id, ReattachRecord>,
    copies: &BTreeMap<Id, ReattachRecord>,
) -> BTreeMap<Id, ReattachRecord> {
    let mut restored = BTreeMap::new();
    // A record that still has the copy's id is at least as new as the copy.
    for (_, copy) in copies.iter().filter(|(id, _)| !records.contains_key(id)) {
        let Some(container) = copy.identity() else { continue };
        let found = records.iter().find(|(_, record)| record.is_for(container) && !record.has_policy());
        // Without such a record, the container has been detached.
        let Some((id, record)) = found else { continue };

        let ReattachRecord { labels, rules, rate, .. } = copy.clone();
        restored.insert(*id, ReattachRecord { labels, rules, rate, ..record.clone() });
    }
    restored
}
