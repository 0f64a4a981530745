//! The part of the records that is stored, because a dockerd that is starting runs its containers before it answers any
//! question about them. Networks are listed as the user has typed them: by name, or by the start of their id.

use std::collections::{BTreeMap, BTreeSet};

use crate::daemon::endpoints::engine::labels::StoredLabels;
use crate::engine::docker::ids::ContainerId;

#[derive(Clone, Debug, Default)]
pub(crate) struct StoredFacts {
    pub(crate) kind: ContainerKind,
    /// Whether it is stopped or not described yet, and the cluster keeps rules for it or for its predecessor.
    pub(super) is_stopped_with_rules: bool,
    /// The networks that it joins at its next start, once they are known.
    next_networks: Option<BTreeSet<String>>,
    /// The keys of the settings and the service among its labels that are its image's, once the image has been read.
    pub(super) image_labels: Option<BTreeSet<String>>,
    /// Whether [`StoredLabels::own_service_labels`] lists it.
    pub(super) has_own_service_label: bool,
    pub(crate) reader_label: ReaderLabel,
}

/// Whether a container asks for rules, a rate or a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum ContainerKind {
    /// Not by its labels. It is not inspected yet, or not on our networks, or has settings in a `driver-opt`.
    #[default]
    Unknown,
    /// Neither by its labels nor by the options of the `networks` that it had when it was last inspected.
    Plain { networks: BTreeSet<String> },
    /// By its labels.
    Labelled,
}

/// Who has given a container the label `vxmesh.docker-api=read-only`. Only its own makes it a reader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReaderLabel {
    /// Also for a container without the label.
    #[default]
    Unchecked,
    Own,
    OfImage,
    /// The label may be the image's.
    ImageRemoved,
}

impl StoredFacts {
    /// Whether the container must start without Docker's bridge.
    pub(super) fn is_restricted(&self) -> bool {
        self.kind == ContainerKind::Labelled || self.is_stopped_with_rules
    }

    pub(super) fn next_networks(&self) -> Option<&BTreeSet<String>> {
        self.next_networks.as_ref()
    }

    pub(super) fn set_networks(&mut self, networks: BTreeSet<String>) {
        self.next_networks = Some(networks);
    }

    pub(super) fn add_networks(&mut self, networks: BTreeSet<String>) {
        self.next_networks.get_or_insert_default().extend(networks);
    }

    /// Adds these facts to `stored`, as those of the container `id`.
    pub(super) fn add_to(&self, id: &ContainerId, stored: &mut StoredLabels) {
        if self.is_restricted() {
            stored.networks.extend(self.next_networks.iter().flatten().cloned());
        }
        // After a boot, nothing else would tell Join that a container is about to inherit rules.
        if let ContainerKind::Plain { networks } = &self.kind
            && !self.is_stopped_with_rules
        {
            stored.plain_containers.insert(id.to_string(), networks.clone());
        }

        if let Some(keys) = &self.image_labels {
            stored.image_labels.insert(id.to_string(), keys.clone());
        }
        if self.reader_label == ReaderLabel::Own {
            stored.api_readers.insert(id.to_string());
        }
        // For a container from 0.8 whose image is gone, nothing else tells that the label is its own.
        if self.has_own_service_label {
            stored.own_service_labels.insert(id.to_string());
        }
    }

    /// These facts as they would be stored for the container `id`, without any other container's.
    pub(super) fn to_stored(&self, id: &ContainerId) -> StoredLabels {
        let mut stored = StoredLabels::default();
        self.add_to(id, &mut stored);
        stored
    }
}

/// Regroups `stored` by container. Ignores `stored.networks`, which names no containers.
pub(super) fn facts_by_container(stored: StoredLabels) -> BTreeMap<ContainerId, StoredFacts> {
    let mut facts: BTreeMap<ContainerId, StoredFacts> = BTreeMap::new();
    for id in stored.own_service_labels {
        facts.entry(ContainerId::new(id)).or_default().has_own_service_label = true;
    }
    for (id, networks) in stored.plain_containers {
        facts.entry(ContainerId::new(id)).or_default().kind = ContainerKind::Plain { networks };
    }
    for (id, keys) in stored.image_labels {
        facts.entry(ContainerId::new(id)).or_default().image_labels = Some(keys);
    }
    for id in stored.api_readers {
        facts.entry(ContainerId::new(id)).or_default().reader_label = ReaderLabel::Own;
    }
    facts
}
