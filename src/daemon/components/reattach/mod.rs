//! Reattaches a container when it restarts (`attach --follow`).
//!
//! When the container stops, its endpoint is released like any other. This module stores the attach request, and a
//! job replays it once the container is back. Meanwhile its addresses stay reserved on this node.

mod migration;
mod policy;
mod record;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use vxmesh_controlplane::compact::{CollectBTree, OrderBy};
use vxmesh_controlplane::tables::{EndpointRecord, Id};
use vxmesh_datapath::core::Now;

use self::record::ReattachRecord;
use crate::api;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::{DaemonShared, DaemonState, locked};
use crate::host::error::Error;
use crate::host::sandbox::restarted;
use crate::host::storage::store;

/// How long after the daemon's start a container waits for any peer to answer. All of them may be down.
const FIRST_PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it waits for the entries of a peer that answers.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

/// The containers that were attached with `--follow`.
#[derive(Debug)]
pub(in crate::daemon) struct Reattacher {
    shared: Arc<DaemonShared>,
    /// By the id of the container's latest endpoint.
    all: Mutex<BTreeMap<Id, ReattachRecord>>,
    /// Held over the disk, so that an update cannot bring back a record that was deleted meanwhile.
    writing: Mutex<()>,
}

impl Reattacher {
    /// Loads the stored records of the containers that are reattached when they restart (`attach --follow`).
    pub(in crate::daemon) fn open(shared: Arc<DaemonShared>) -> Result<Reattacher, Error> {
        let all = records_by_id(shared.store.all(store::FOLLOWED)?);
        Ok(Reattacher { all: Mutex::new(all), writing: Mutex::default(), shared })
    }

    /// Whether any container is followed, or rules have arrived for a former endpoint. Does not block.
    pub(in crate::daemon) fn has_work(&self) -> bool {
        let follows_any = !locked(&self.all).is_empty();
        follows_any || !self.shared.lock().node.late_rules().is_empty()
    }

    pub(in crate::daemon) fn is_followed(&self, id: &Id) -> bool {
        locked(&self.all).contains_key(id)
    }

    /// Stores the request, pinned to the endpoint's name, addresses and MAC. After a restart of the container, it
    /// replaces the record of `predecessor`, and fails if a detach has deleted that meanwhile.
    pub(in crate::daemon) fn add(
        &self,
        endpoint: &EndpointRecord,
        whole: api::AttachWithPolicy,
        cgroup: Option<PathBuf>,
        predecessor: Option<Id>,
    ) -> Result<(), Error> {
        let request = api::Attach {
            network: endpoint.network.to_string(),
            name: Some(endpoint.name.clone()),
            ips: endpoint.addresses.clone(),
            mac: Some(endpoint.mac),
            descriptor: None,
            ..whole.endpoint.clone()
        };
        let followed = ReattachRecord::new(api::AttachWithPolicy { endpoint: request, ..whole }, cgroup);

        let _turn = locked(&self.writing);
        if predecessor.is_some_and(|id| !self.is_followed(&id)) {
            return Err(Error::conflict(format!("{} was detached while it was restarting", endpoint.name)));
        }

        self.shared.store.commit(|changes| {
            if let Some(id) = predecessor {
                changes.delete(store::FOLLOWED, &id.to_string())?;
            }
            changes.set(store::FOLLOWED, &endpoint.id, Some(&followed))
        })?;

        let mut all = locked(&self.all);
        if let Some(id) = predecessor {
            all.remove(&id);
        }
        all.insert(endpoint.id, followed);
        Ok(())
    }

    /// Changes a record, if it exists. The new labels and rules count even if the disk refuses them.
    fn update(&self, id: &Id, change: impl FnOnce(&mut ReattachRecord)) -> Result<(), Error> {
        let _turn = locked(&self.writing);
        let followed = {
            let mut all = locked(&self.all);
            let Some(known) = all.get_mut(id) else { return Ok(()) };
            let before = known.clone();
            change(known);

            let is_same = before.labels == known.labels && before.rules == known.rules;
            if is_same && !before.is_unsaved {
                return Ok(());
            }

            // Once the container has ended, only this record has its rules. If the deletion of its endpoint reached the
            // disk without the record, the next daemon would reattach the container open.
            self.shared.store.stage(store::FOLLOWED, id, &*known)?;
            known.clone()
        };

        let stored = self.shared.store.commit(|changes| changes.set(store::FOLLOWED, id, Some(&followed)));
        locked(&self.all).entry(*id).and_modify(|known| known.is_unsaved = stored.is_err());
        stored
    }

    /// Forgets a container, if it was followed.
    pub(in crate::daemon) fn forget(&self, id: &Id) -> Result<(), Error> {
        if !self.is_followed(id) {
            return Ok(());
        }

        let _turn = locked(&self.writing);
        self.shared.store.commit(|changes| changes.delete(store::FOLLOWED, &id.to_string()))?;
        let followed = locked(&self.all).remove(id);
        if let Some(followed) = followed {
            self.set_reserved(&followed, false);
        }
        Ok(())
    }

    /// The former endpoints of a stopped container, looked up by name, or by id prefix if `reference` may be one.
    pub(in crate::daemon) fn awaited(&self, reference: &str, may_be_id: bool) -> Vec<Id> {
        let mut meant = self.away();
        meant.retain(|(id, followed)| {
            followed.request.name.as_deref() == Some(reference) || (may_be_id && id.begins_with(reference))
        });
        let Some((_, first)) = meant.first() else { return Vec::new() };

        // Several containers may match. Take all endpoints of the first one.
        let of_first = meant.iter().filter(|(_, other)| match &first.cgroup {
            Some(_) => other.cgroup == first.cgroup,
            None => other.request.sandbox == first.request.sandbox,
        });
        of_first.map(|(id, _)| *id).collect()
    }

    /// A problem for each container that has restarted but could not be reattached.
    pub(in crate::daemon) fn problems(&self) -> Vec<ActiveProblem> {
        let all = locked(&self.all);
        let refused = all.values().filter_map(|followed| {
            let name = followed.request.name.as_deref().unwrap_or_default();
            let why = followed.refused.as_ref()?;
            Some(codes::reattach_refused(name, why))
        });
        refused.collect()
    }

    /// The containers that have no endpoint at present. `eth0` comes first, so that it gets the default route again.
    pub(in crate::daemon) fn away(&self) -> Vec<(Id, ReattachRecord)> {
        let state = self.shared.lock();
        let all = locked(&self.all);
        let away = all.iter().filter(|(id, _)| state.node.tables.get_endpoint(id).is_none());
        let mut away: Vec<(Id, ReattachRecord)> = away.map(|(id, followed)| (*id, followed.clone())).collect();
        away.order_by(|(_, a), (_, b)| a.request.ifname.cmp(&b.request.ifname));
        away
    }

    /// Records the result of an attempt to reattach.
    pub(in crate::daemon) fn set_refused(&self, id: &Id, why: Option<Error>) {
        if let Some(followed) = locked(&self.all).get_mut(id) {
            followed.refused = why.map(|why| why.to_string());
        }
    }

    /// The request to replay, if the container is running again. Forgets a container whose network is gone.
    pub(in crate::daemon) fn find(
        &self,
        id: &Id,
        followed: &ReattachRecord,
    ) -> Result<Option<api::AttachWithPolicy>, Error> {
        if self.shared.lock().node.tables.network(&followed.request.network).is_err() {
            return self.forget(id).map(|()| None);
        }

        self.set_reserved(followed, true);
        if self.awaits_rules_of_peers() {
            return Ok(None);
        }

        let cgroup = followed.cgroup.as_deref();
        let found = restarted::find(&followed.request.sandbox, cgroup, self.shared.own.id());
        let Some(sandbox) = found else { return Ok(None) };

        self.set_reserved(followed, false);
        let ReattachRecord { request, labels, rules, rate, .. } = followed.clone();
        Ok(Some(api::AttachWithPolicy { labels, rules, rate, ..api::Attach { sandbox, ..request }.into() }))
    }

    /// Whether peers may yet bring rules that the last daemon has missed, or could not store.
    fn awaits_rules_of_peers(&self) -> bool {
        let node = &self.shared.lock().node;
        let has_live_peer = node.machine.replica().others().any(|id| node.machine.is_up(&id));
        let timeout = if has_live_peer { FIRST_SYNC_TIMEOUT } else { FIRST_PEER_TIMEOUT };
        node.awaits_first_sync() && self.shared.now() < timeout
    }

    /// Reserves the container's addresses, or releases them.
    fn set_reserved(&self, followed: &ReattachRecord, is_reserved: bool) {
        let state: &mut DaemonState = &mut self.shared.lock();
        let network = state.node.tables.network(&followed.request.network).map(|network| network.id);
        let Ok(network) = network else { return };
        for ip in &followed.request.ips {
            match is_reserved {
                true => state.node.machine.reserve(network, *ip, Now::MAX),
                false => state.node.machine.release(network, *ip),
            }
        }
    }
}

fn records_by_id(rows: Vec<(String, (Id, ReattachRecord))>) -> BTreeMap<Id, ReattachRecord> {
    rows.into_iter().map(|(_, record)| record).into_map()
}
