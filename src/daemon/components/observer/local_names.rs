//! The names of this host's endpoints and containers. A new snapshot renews only those that it changes.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use vxmesh_controlplane::compact::{CollectBTree, OrderBy};
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::collections::differences::differences;
use vxmesh_datapath::core::connections::LocalEndpointKey;

use super::named::NamedParty;
use super::snapshot::{LocalEndpoint, NameSnapshot, PartyKey};

/// When an endpoint was created, its name, and its id.
type EndpointAge = (String, String, Id);

#[derive(Debug, Default)]
pub(super) struct LocalNames {
    pub(super) places: HashMap<PartyKey, Arc<NamedParty>>,
    oldest_first: BTreeSet<EndpointAge>,
}

impl LocalNames {
    /// This host's endpoints, the oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<NamedParty>> {
        self.oldest_first.iter().filter_map(|(.., id)| self.places.get(&PartyKey::Endpoint(*id)))
    }

    /// Goes from the names of one snapshot to those of the `next`. Returns the parties that have left their keys.
    pub(super) fn follow(&mut self, last: &NameSnapshot, next: &NameSnapshot) -> HashMap<PartyKey, Arc<NamedParty>> {
        let changed = differences(&last.local, &next.local, |endpoint| &endpoint.id);
        let ids = changed.iter().map(|endpoint| endpoint.id).into_set();
        let sandboxes = changed.iter().filter_map(|endpoint| endpoint.sandbox).into_set();
        // Each party has the names of its network and its service.
        let is_renamed = last.networks != next.networks || last.services != next.services;
        let is_affected = |endpoint: &LocalEndpoint| {
            is_renamed || ids.contains(&endpoint.id) || endpoint.sandbox.is_some_and(|it| sandboxes.contains(&it))
        };

        let old = LocalNames::of(last, &is_affected);
        let mut left: HashMap<_, _> = old.places.keys().filter_map(|key| self.places.remove_entry(key)).collect();
        for age in &old.oldest_first {
            self.oldest_first.remove(age);
        }

        let new = LocalNames::of(next, &is_affected);
        self.oldest_first.extend(new.oldest_first);
        for (key, named) in new.places {
            // Each retained connection keeps its parties alive, so one that has not changed must not be copied.
            let unchanged = left.get(&key).filter(|before| **before == named).cloned();
            if left.get(&key).is_some_and(|before| before.party.id == named.party.id) {
                left.remove(&key);
            }
            self.places.insert(key, unchanged.unwrap_or(named));
        }
        left
    }

    /// Names some of a snapshot's local endpoints, which must be all or none of each container.
    fn of(snapshot: &NameSnapshot, is_wanted: &dyn Fn(&LocalEndpoint) -> bool) -> LocalNames {
        let wanted = snapshot.local.iter().filter(|endpoint| is_wanted(endpoint));
        let mut wanted = Vec::from_iter(wanted.map(|endpoint| (age_of(endpoint), endpoint)));
        wanted.order_by(|(a, _), (b, _)| a.cmp(b));

        let mut names = LocalNames::default();
        for (age, endpoint) in wanted {
            names.add(snapshot, endpoint);
            names.oldest_first.insert(age);
        }
        names
    }

    /// Call this for the oldest endpoint first: endpoints that share a sandbox are one container, which has the id of
    /// the oldest and the names of all.
    fn add(&mut self, snapshot: &NameSnapshot, LocalEndpoint { id, record, sandbox, .. }: &LocalEndpoint) {
        let Some((vni, network)) = snapshot.networks.get(&record.network) else { return };
        let owner = LocalEndpointKey { vni: *vni, mac: record.mac };
        let mut named =
            NamedParty { container_id: Some(id.to_string()), tap: Some(owner), ..snapshot.container(record, network) };

        if let Some(sandbox) = sandbox {
            let container = self
                .places
                .entry(PartyKey::Sandbox(*sandbox))
                .and_modify(|oldest| Arc::make_mut(oldest).join(&named))
                .or_insert_with(|| Arc::new(named.clone()));
            named.container_id = container.container_id.clone();
        }

        let named = Arc::new(named);
        self.places.insert(PartyKey::Container(owner), named.clone());
        self.places.insert(PartyKey::Endpoint(*id), named);
    }
}

fn age_of(endpoint: &LocalEndpoint) -> EndpointAge {
    (endpoint.record.created.clone(), endpoint.record.name.clone(), endpoint.id)
}

#[cfg(test)]
mod tests {
    use vxmesh_controlplane::node::NamespaceId;
    use vxmesh_controlplane::tables::{EndpointLocation, EndpointRecord};
    use vxmesh_datapath::core::plan::schedule::mix;
    use vxmesh_datapath::wire::mac::Mac;
    use vxmesh_datapath::wire::vxlan::Vni;

    use super::*;

    const NETWORK: Id = Id([9; 32]);

    /// Some of six endpoints, in few containers. Most stay as they are from one step to the next.
    fn random_snapshot(step: u64) -> NameSnapshot {
        let mut snapshot = NameSnapshot::default();
        snapshot.networks.insert(NETWORK, (Vni::new(7).unwrap(), format!("net{}", step / 50)));
        for n in 0..6 {
            let pick = |what: u64, count: u64| mix((step + n) / 6 * 64 + n * 8 + what) % count;
            let record = EndpointRecord {
                id: Id([n as u8; 32]),
                network: NETWORK,
                name: format!("c{}", pick(0, 2)),
                mac: Mac([2, 0, 0, 0, 0, n as u8]),
                addresses: vec![[10, 0, 0, n as u8].into()],
                aliases: Vec::new(),
                created: pick(1, 3).to_string(),
                service: None,
                default_route: false,
                container: None,
                published: Vec::new(),
                allowed: Vec::new(),
                marks: Default::default(),
                holder: EndpointLocation::Here,
                silent: false,
            };
            let sandbox = Some(NamespaceId { dev: 1, ino: pick(2, 4) }).filter(|it| it.ino > 0);
            if pick(3, 4) > 0 {
                snapshot.local.push(LocalEndpoint { id: record.id, record: Arc::new(record), labels: None, sandbox });
            }
        }
        snapshot
    }

    #[test]
    fn names_that_follow_changes_equal_those_that_are_built_anew() {
        let (mut names, mut last) = (LocalNames::default(), NameSnapshot::default());
        for step in 0..200 {
            let next = random_snapshot(step);
            let before = names.places.clone();
            let left = names.follow(&last, &next);

            let anew = LocalNames::of(&next, &|_| true);
            assert_eq!((&names.places, &names.oldest_first), (&anew.places, &anew.oldest_first), "step {step}");
            for (key, earlier) in &before {
                let present = names.places.get(key);
                assert_eq!(left.contains_key(key), present.is_none_or(|it| it.party.id != earlier.party.id));
                assert!(present.is_none_or(|it| it != earlier || Arc::ptr_eq(it, earlier)), "step {step}");
            }
            last = next;
        }
    }
}
