//! Reattaches a container when it restarts (`attach --follow`).
//!
//! When the container stops, its endpoint is released like any other. This module stores the attach request, and the
//! sweep replays it once the container is back. Meanwhile its addresses stay reserved on this node.

mod record;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use self::record::ReattachRecord;
use super::state::{ActiveProblem, DaemonShared, DaemonState, locked};
use crate::api;
use crate::core::Now;
use crate::core::compact::CollectBTree;
use crate::core::tables::{EndpointRecord, Id};
use crate::host::error::Error;
use crate::host::restarted;
use crate::host::store;

/// The containers that were attached with `--follow`.
#[derive(Debug)]
pub(super) struct Reattacher {
    shared: Arc<DaemonShared>,
    /// By the id of the container's latest endpoint.
    all: Mutex<BTreeMap<Id, ReattachRecord>>,
}

impl Reattacher {
    pub(super) fn open(shared: Arc<DaemonShared>) -> Result<Reattacher, Error> {
        let all = shared.store.all(store::FOLLOWED)?.into_iter().map(|(_, record)| record);
        Ok(Reattacher { all: Mutex::new(all.into_map()), shared })
    }

    /// Stores the request, pinned to the endpoint's name, addresses and MAC.
    pub(super) fn add(
        &self,
        endpoint: &EndpointRecord,
        whole: api::AttachWithPolicy,
        cgroup: Option<PathBuf>,
    ) -> Result<(), Error> {
        let request = api::Attach {
            network: endpoint.network.to_string(),
            name: Some(endpoint.name.clone()),
            ips: endpoint.addresses.clone(),
            mac: Some(endpoint.mac),
            descriptor: None,
            ..whole.endpoint
        };
        let (labels, rules) = (whole.labels, whole.rules);
        let followed = ReattachRecord { request, labels, rules, rate: whole.rate, cgroup, refused: None };
        self.store(&endpoint.id, &followed)?;
        locked(&self.all).insert(endpoint.id, followed);
        Ok(())
    }

    fn store(&self, id: &Id, followed: &ReattachRecord) -> Result<(), Error> {
        self.shared.store.commit(|changes| changes.put(store::FOLLOWED, &id.to_string(), &(id, followed)))
    }

    /// Keeps the present rules of an endpoint that is about to go, so that a restart does not open its container.
    pub(super) fn keep_policy(&self, id: &Id) {
        let (labels, rules) = self.shared.lock().host.policy_of(id);
        let rules: Vec<api::RuleSpec> = rules.iter().map(api::RuleSpec::from).collect();
        let mut all = locked(&self.all);
        let Some(followed) = all.get_mut(id).filter(|known| (&known.labels, &known.rules) != (&labels, &rules)) else {
            return;
        };
        (followed.labels, followed.rules) = (labels, rules);
        let followed = followed.clone();
        drop(all);
        if let Err(e) = self.store(id, &followed) {
            tracing::warn!(endpoint = followed.request.name, "cannot store the rules for the container's return: {e}");
        }
    }

    /// Forgets a container, if it was followed.
    pub(super) fn forget(&self, id: &Id) -> Result<(), Error> {
        if !locked(&self.all).contains_key(id) {
            return Ok(());
        }
        self.shared.store.commit(|changes| changes.delete(store::FOLLOWED, &id.to_string()))?;
        let followed = locked(&self.all).remove(id);
        if let Some(followed) = followed {
            self.set_reserved(&followed, false);
        }
        Ok(())
    }

    /// The former endpoints of a stopped container, looked up by name or id prefix.
    pub(super) fn awaited(&self, reference: &str) -> Vec<Id> {
        let mut meant = self.away();
        meant.retain(|(id, followed)| followed.request.name.as_deref() == Some(reference) || id.begins_with(reference));
        let Some((_, first)) = meant.first() else { return Vec::new() };
        let is_same = |other: &ReattachRecord| match &first.cgroup {
            Some(_) => other.cgroup == first.cgroup,
            None => other.request.sandbox == first.request.sandbox,
        };
        meant.iter().filter(|(_, other)| is_same(other)).map(|(id, _)| *id).collect()
    }

    /// A problem for each container that has restarted but could not be reattached.
    pub(super) fn problems(&self) -> Vec<ActiveProblem> {
        let all = locked(&self.all);
        let refused = all.values().filter_map(|followed| {
            let name = followed.request.name.as_deref().unwrap_or_default();
            let why = followed.refused.as_ref()?;
            let what = format!("endpoint {name} cannot come back to its container: {why}");
            Some(ActiveProblem::of("endpoint", name, what))
        });
        refused.collect()
    }

    /// The containers that have no endpoint at present.
    pub(super) fn away(&self) -> Vec<(Id, ReattachRecord)> {
        let (state, all) = (self.shared.lock(), locked(&self.all));
        let is_away = |(id, _): &(&Id, &ReattachRecord)| state.host.tables.get_endpoint(id).is_none();
        all.iter().filter(is_away).map(|(id, followed)| (*id, followed.clone())).collect()
    }

    /// Records the result of an attempt to reattach.
    pub(super) fn set_refused(&self, id: &Id, why: Option<Error>) {
        if let Some(followed) = locked(&self.all).get_mut(id) {
            followed.refused = why.map(|why| why.to_string());
        }
    }

    /// The request to replay, if the container is running again. Forgets a container whose network is gone.
    pub(super) fn find(&self, id: &Id, followed: &ReattachRecord) -> Result<Option<api::AttachWithPolicy>, Error> {
        if self.shared.lock().host.tables.network(&followed.request.network).is_err() {
            return self.forget(id).map(|()| None);
        }
        self.set_reserved(followed, true);
        let cgroup = followed.cgroup.as_deref();
        let found = restarted::find(&followed.request.sandbox, cgroup, self.shared.own.id());
        let Some(sandbox) = found else { return Ok(None) };
        self.set_reserved(followed, false);
        let ReattachRecord { request, labels, rules, rate, .. } = followed.clone();
        Ok(Some(api::AttachWithPolicy { labels, rules, rate, ..api::Attach { sandbox, ..request }.into() }))
    }

    /// Reserves the container's addresses, or releases them.
    fn set_reserved(&self, followed: &ReattachRecord, yes: bool) {
        let state: &mut DaemonState = &mut self.shared.lock();
        let network = state.host.tables.network(&followed.request.network).map(|n| n.id);
        let Ok(network) = network else { return };
        for ip in &followed.request.ips {
            match yes {
                true => state.host.machine.reserve(network, *ip, Now::MAX),
                false => state.host.machine.release(network, *ip),
            }
        }
    }
}
