//! Cluster events for the log: membership changes, key rotations and new tokens.

use std::collections::{BTreeMap, BTreeSet};

use vxmesh_controlplane::cluster::entry::{EntryKey, NodeId};
use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_controlplane::cluster::voting::RemovalReason;
use vxmesh_controlplane::compact::CollectBTree;

/// The state of the cluster that was logged last.
#[derive(Debug)]
pub(in crate::daemon) struct LoggedCluster {
    members: BTreeMap<NodeId, LoggedMember>,
    /// The newest key of the control traffic.
    key: Option<u32>,
    /// The fingerprint of the token's entry.
    token: Option<u64>,
    /// Whether the cluster may have changed since.
    stale: bool,
    /// Changed entries by author and kind, for `-v`.
    entries: BTreeMap<(NodeId, &'static str), usize>,
}

#[derive(Clone, Debug)]
struct LoggedMember {
    name: String,
    failed: bool,
}

/// A line for the log.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::daemon) enum ClusterLogEvent {
    Joined { node: String },
    Failed { node: String },
    Back { node: String },
    Left { node: String },
    Removed { node: String, by: String },
    Key { number: u32, by: String },
    Token { by: String },
    Entries { node: String, changed: String },
}

impl ClusterLogEvent {
    pub(in crate::daemon) fn log(&self) {
        match self {
            ClusterLogEvent::Joined { node } => tracing::info!(node, "node joined"),
            ClusterLogEvent::Failed { node } => tracing::info!(node, "node failed"),
            ClusterLogEvent::Back { node } => tracing::info!(node, "node came back"),
            ClusterLogEvent::Left { node } => tracing::info!(node, "node left"),
            ClusterLogEvent::Removed { node, by } => tracing::info!(node, by, "node removed"),
            ClusterLogEvent::Key { number, by } => tracing::info!(number, by, "new key for control traffic"),
            ClusterLogEvent::Token { by } => tracing::info!(by, "new join token"),
            ClusterLogEvent::Entries { node, changed } => tracing::debug!(node, "changed entries: {changed}"),
        }
    }
}

impl LoggedCluster {
    /// Starts with the present state, so nothing of it is logged.
    pub(in crate::daemon) fn new(machine: &ClusterState) -> LoggedCluster {
        LoggedCluster {
            members: members(machine),
            key: machine.newest_key(),
            token: fingerprint(machine, &EntryKey::Token),
            stale: false,
            entries: BTreeMap::new(),
        }
    }

    /// Records that members may have come, gone, failed or come back.
    pub(in crate::daemon) fn mark_members_changed(&mut self) {
        self.stale = true;
    }

    /// Records changed entries, for the next [`LoggedCluster::news`].
    pub(in crate::daemon) fn record_entries(&mut self, machine: &ClusterState, changed: &BTreeSet<EntryKey>) {
        self.stale |= changed
            .iter()
            .any(|key| matches!(key, EntryKey::Member(_) | EntryKey::Node(_) | EntryKey::Secret(_) | EntryKey::Token));

        if !tracing::enabled!(tracing::Level::DEBUG) {
            return;
        }
        for key in changed {
            let Some(entry) = machine.replica().entry(key) else { continue };
            *self.entries.entry((entry.author, key.kind())).or_default() += 1;
        }
    }

    pub(in crate::daemon) fn news(&mut self, machine: &ClusterState) -> Vec<ClusterLogEvent> {
        let mut news = self.changed_entries(machine);
        // A removed host gets no more updates about the others; `status` says so.
        if std::mem::take(&mut self.stale) && machine.removed_by().is_none() {
            news.extend(self.member_events(machine));
            news.extend(self.secret_events(machine));
        }
        news
    }

    fn member_events(&mut self, machine: &ClusterState) -> Vec<ClusterLogEvent> {
        let now = members(machine);
        let before = std::mem::replace(&mut self.members, now.clone());
        let mut news = Vec::new();
        for (id, LoggedMember { name, failed }) in &now {
            let node = name.clone();
            match before.get(id).map(|known| known.failed) {
                None => news.push(ClusterLogEvent::Joined { node }),
                Some(false) if *failed => news.push(ClusterLogEvent::Failed { node }),
                Some(true) if !failed => news.push(ClusterLogEvent::Back { node }),
                Some(_) => {}
            }
        }

        for (id, known) in before {
            if !now.contains_key(&id) {
                news.push(departure(machine, &id, known.name));
            }
        }
        news
    }

    fn secret_events(&mut self, machine: &ClusterState) -> Vec<ClusterLogEvent> {
        let mut news = Vec::new();
        let key = machine.newest_key();
        if let Some(number) = key
            && key > self.key
        {
            news.push(ClusterLogEvent::Key { number, by: author_name(machine, &EntryKey::Secret(number)) });
        }

        let token = fingerprint(machine, &EntryKey::Token);
        if token != self.token {
            news.push(ClusterLogEvent::Token { by: author_name(machine, &EntryKey::Token) });
        }

        self.key = key;
        self.token = token;
        news
    }

    /// One line for each author.
    fn changed_entries(&mut self, machine: &ClusterState) -> Vec<ClusterLogEvent> {
        let mut lines: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
        for ((author, kind), count) in std::mem::take(&mut self.entries) {
            lines.entry(author).or_default().push(format!("{kind} {count}"));
        }

        let events = lines.into_iter().map(|(author, counts)| ClusterLogEvent::Entries {
            node: machine.name_of(&author),
            changed: counts.join(", "),
        });
        events.collect()
    }
}

/// The other members whose names are known.
fn members(machine: &ClusterState) -> BTreeMap<NodeId, LoggedMember> {
    let known = machine.replica().others().filter_map(|id| {
        let name = machine.replica().node(&id)?.name.clone();
        Some((id, LoggedMember { name, failed: machine.down_since(&id).is_some() }))
    });
    known.into_map()
}

fn departure(machine: &ClusterState, id: &NodeId, node: String) -> ClusterLogEvent {
    let decisions = machine.replica().decisions().map(|(_, decision)| &decision.change);
    match decisions.into_iter().find(|change| change.removed.contains(id)) {
        Some(change) if change.reason == RemovalReason::Left => ClusterLogEvent::Left { node },
        change => {
            let by = change.map(|change| machine.name_of(&change.successor));
            ClusterLogEvent::Removed { node, by: by.unwrap_or_default() }
        }
    }
}

fn author_name(machine: &ClusterState, key: &EntryKey) -> String {
    machine.replica().entry(key).map(|entry| machine.name_of(&entry.author)).unwrap_or_default()
}

fn fingerprint(machine: &ClusterState, key: &EntryKey) -> Option<u64> {
    machine.replica().entry(key).map(|entry| entry.fingerprint())
}
