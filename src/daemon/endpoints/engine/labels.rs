//! The labels of an engine's containers, with the rules and rates among them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_controlplane::node::{EngineLabels, Sandbox};
use vxmesh_controlplane::tables::Id;
use vxmesh_datapath::core::policy::{RuleSpec, Subject};

use crate::daemon::Control;
use crate::host::error::Error;
use crate::host::storage::store::ENGINE_STATE;

const LABELLED_NETWORKS_KEY: &str = "labelled_networks";
const OWN_SERVICE_LABELS_KEY: &str = "own_service_labels";
const API_READERS_KEY: &str = "api_readers";
/// These two are followed by a container's id. Each value of the table is read as a set of texts.
const PLAIN_CONTAINER_PREFIX: &str = "plain/";
const IMAGE_LABELS_PREFIX: &str = "image_labels/";

/// What the Docker plug-in has to remember of containers' labels, because dockerd cannot always be asked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredLabels {
    /// The engine's networks on which containers have settings among their labels, or are stopped with rules.
    pub(crate) networks: BTreeSet<String>,
    /// The ids of containers that have no label `vxmesh.service` from their image. A state of 0.8 has this in
    /// place of `image_labels`. No container is added.
    pub(crate) own_service_labels: BTreeSet<String>,
    /// The containers on our networks whose labels and options ask for no settings and no service, by id, each with the
    /// networks that it had when it was last inspected.
    pub(crate) plain_containers: BTreeMap<String, BTreeSet<String>>,
    /// The containers with settings among their labels, by id, each with the keys of those that are its image's.
    pub(crate) image_labels: BTreeMap<String, BTreeSet<String>>,
    /// The ids of containers whose label `vxmesh.docker-api` is not their image's.
    pub(crate) api_readers: BTreeSet<String>,
}

impl StoredLabels {
    fn into_rows(self) -> BTreeMap<String, BTreeSet<String>> {
        let mut rows = BTreeMap::new();
        rows.insert(LABELLED_NETWORKS_KEY.to_owned(), self.networks);
        rows.insert(OWN_SERVICE_LABELS_KEY.to_owned(), self.own_service_labels);
        rows.insert(API_READERS_KEY.to_owned(), self.api_readers);
        for (prefix, by_id) in
            [(PLAIN_CONTAINER_PREFIX, self.plain_containers), (IMAGE_LABELS_PREFIX, self.image_labels)]
        {
            rows.extend(by_id.into_iter().map(|(id, values)| (format!("{prefix}{id}"), values)));
        }
        rows
    }
}

impl Control {
    /// The names of the endpoints whose traffic waits for their labels.
    pub(crate) fn paused_endpoints(&self) -> BTreeMap<Id, String> {
        let node = &self.lock().node;
        let paused = node.attachments.iter().filter(|(_, attachment)| attachment.labels == EngineLabels::Awaited);
        paused.filter_map(|(id, _)| Some((*id, node.tables.get_endpoint(id)?.name.clone()))).into_map()
    }

    /// Whether the engine's bridge has the default route of an endpoint's container.
    pub(crate) fn has_engine_bridge(&self, id: &Id) -> bool {
        self.lock().node.attachments.get(id).is_some_and(|attachment| attachment.engine_bridge)
    }

    /// Whether a running container has rules, a rate or a service's label. `path` is that of its namespace.
    pub(crate) fn must_avoid_engine_bridge(&self, path: &Path) -> bool {
        let node = &self.lock().node;
        let sandbox = Sandbox::Netns(path.to_string_lossy().into_owned());

        let mut attachments = node.attachments.iter().filter(|(_, attachment)| attachment.sandbox == sandbox);
        attachments.any(|(id, attachment)| {
            let has_rules = node.tables.get_endpoint(id).is_some_and(|endpoint| node.tables.has_rules(endpoint));
            has_rules || !attachment.rate.is_unlimited() || attachment.backend.is_some()
        })
    }

    /// Drops the rules of a container that its engine has removed, except for those that its successor inherits.
    pub(crate) fn forget_container(&self, engine_id: &str) {
        let is_known = self.read_node(|node, _| node.has_parked_rules(engine_id) || node.has_compose_row(engine_id));
        if is_known {
            self.change_nowait(|state| {
                state.node.park_rules(self.now(), engine_id, None, &[]);
                state.node.note_container_removal(engine_id);
            });
        }
    }

    /// Notes that the engine no longer lists these containers. They keep their own rules, since they may only be in
    /// its other image store.
    pub(crate) fn note_unlisted_containers(&self, engine_ids: &[String]) {
        if !engine_ids.is_empty() {
            self.change_nowait(|state| engine_ids.iter().for_each(|id| state.node.note_container_removal(id)));
        }
    }

    /// Gives a new network the rules that are kept for the network `name` of a Compose project. Blocks.
    pub(crate) fn return_network_rules(&self, network: Id, project: &str, name: &str) -> Result<(), Error> {
        if !self.lock().node.has_kept_network_rules(project, name) {
            return Ok(());
        }
        self.change(|state| Ok(state.node.return_network_rules(self.now(), network, project, name)?))
    }

    /// The rules that a backend of the service `name` obeys on `network`. Fails if some have not arrived.
    pub(crate) fn rules_of_service(&self, network: &Id, name: &str) -> Result<Vec<RuleSpec>, String> {
        let tables = &self.lock().node.tables;
        let mut rules = Vec::new();
        for service in tables.services_named(name).filter(|service| service.is_on(network)) {
            let subject = Subject::Service(service.id);
            if tables.awaits_rules(&subject) {
                return Err(format!("the rules for service {name} have not reached this host yet"));
            }
            rules.extend(tables.rules_of(&subject).iter().map(RuleSpec::from));
        }
        Ok(rules)
    }

    /// Whether a network has rules, also if they have not arrived yet.
    pub(crate) fn network_has_rules(&self, id: &Id) -> bool {
        self.lock().node.tables.rule_set(&Subject::Network(*id)).is_some()
    }

    /// Whether a local endpoint that is not open yet would get rules from this service, also if they have not arrived.
    pub(crate) fn would_get_service_rules(&self, endpoint: &Id, network: &Id, service: &str) -> bool {
        let node = &self.lock().node;
        let is_open = node.attachments.get(endpoint).is_none_or(|it| it.labels == EngineLabels::Applied);
        let mut services = node.tables.services_named(service).filter(|service| service.is_on(network));
        !is_open && services.any(|service| node.tables.has_enforced_rules(&Subject::Service(service.id)))
    }

    /// Whether a label can give a container rules.
    pub(crate) fn has_label_rules(&self) -> bool {
        self.lock().node.tables.has_label_rules()
    }

    pub(crate) fn stored_labels(&self) -> Result<StoredLabels, Error> {
        let mut stored = StoredLabels::default();
        for (key, values) in self.store.all::<BTreeSet<String>>(ENGINE_STATE)? {
            if key == LABELLED_NETWORKS_KEY {
                stored.networks = values;
            } else if key == OWN_SERVICE_LABELS_KEY {
                stored.own_service_labels = values;
            } else if key == API_READERS_KEY {
                stored.api_readers = values;
            } else if let Some(id) = key.strip_prefix(PLAIN_CONTAINER_PREFIX) {
                stored.plain_containers.insert(id.to_owned(), values);
            } else if let Some(id) = key.strip_prefix(IMAGE_LABELS_PREFIX) {
                stored.image_labels.insert(id.to_owned(), values);
            }
        }
        Ok(stored)
    }

    /// Writes only the rows that differ.
    pub(crate) fn replace_stored_labels(&self, labels: StoredLabels) -> Result<(), Error> {
        let stored = self.stored_labels()?;
        if stored == labels {
            return Ok(());
        }

        let new_networks = (stored.networks != labels.networks).then(|| labels.networks.clone());
        let (old, new) = (stored.into_rows(), labels.into_rows());
        self.store.commit(|changes| {
            for key in old.keys().filter(|key| !new.contains_key(*key)) {
                changes.delete(ENGINE_STATE, key)?;
            }
            let mut changed = new.iter().filter(|(key, values)| old.get(*key) != Some(values));
            changed.try_for_each(|(key, values)| changes.put(ENGINE_STATE, key, values))
        })?;

        if let Some(networks) = new_networks {
            let which = "the Docker networks of containers with settings, and of stopped containers with rules";
            tracing::info!(?networks, "{which}, have changed");
        }
        Ok(())
    }
}
