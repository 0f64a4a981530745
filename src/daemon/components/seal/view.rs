//! Encrypted networks as the API shows them.

use std::collections::{BTreeMap, BTreeSet};

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::compact::{CollectBTree, OrderBy};
use vxmesh_controlplane::tables::{EndpointLocation, Id, NetworkRecord, Tables};
use vxmesh_datapath::core::seal::{PeerPath, SessionReport};

use crate::api;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::daemon::shared::state::DaemonState;
use crate::host::config::ciphers::CipherRanking;

/// The sessions with other hosts, and their paths if NAT is involved.
pub(in crate::daemon) struct SessionViews {
    sessions: BTreeMap<NodeId, api::Session>,
    paths: BTreeMap<NodeId, api::NatPath>,
}

impl SessionViews {
    /// The sessions that the data plane has reported.
    pub(in crate::daemon) fn new(reports: &[SessionReport], state: &DaemonState) -> SessionViews {
        SessionViews::of(reports, |node| state.node.machine.name_of(node), |node| state.last_peer_config.wants(node))
    }

    pub(super) fn of(
        reports: &[SessionReport],
        name: impl Fn(&NodeId) -> String,
        wanted: impl Fn(&NodeId) -> bool,
    ) -> SessionViews {
        let mut views = SessionViews { sessions: BTreeMap::new(), paths: BTreeMap::new() };
        for report in reports {
            let node = report.node;
            let session = session(report, name(&node), wanted(&node));
            // Omit sessions with nothing to report, of which a large cluster has many.
            if is_of_interest(&session) {
                views.sessions.insert(node, session);
            }
            if let Some(path) = path(report, &name) {
                views.paths.insert(node, path);
            }
        }
        views
    }

    /// The path to a host, if one of the two is hidden.
    pub(in crate::daemon) fn path_to(&self, node: &NodeId) -> Option<&api::NatPath> {
        self.paths.get(node)
    }

    /// The session with a host, if there is something to report.
    pub(in crate::daemon) fn with(&self, node: &NodeId) -> Option<api::Session> {
        self.sessions.get(node).cloned()
    }

    /// Why there is no traffic with a host; `None` if there is a session.
    fn obstacle(&self, node: &NodeId) -> Option<String> {
        match self.sessions.get(node) {
            Some(session) if session.cipher.is_some() => None,
            Some(api::Session { trouble: Some(trouble), .. }) => Some(trouble.clone()),
            _ => Some("its key is not known yet: try again in a moment".to_owned()),
        }
    }
}

fn session(report: &SessionReport, node: String, wanted: bool) -> api::Session {
    let session = report.session.as_ref();
    let age = session.map(|session| session.age.as_secs());
    let handshake = session.map(|session| session.handshake.as_secs());
    api::Session {
        node,
        wanted,
        cipher: session.map(|session| session.suite.name().to_owned()),
        age,
        age_seconds: age,
        handshake,
        handshake_seconds: handshake,
        handshakes: session.map_or(0, |session| session.handshakes),
        sealed: report.sealed,
        opened: report.opened,
        drops: report.drops.iter().map(|(reason, count)| ((*reason).to_owned(), *count)).into_map(),
        trouble: report.trouble.clone(),
    }
}

fn path(report: &SessionReport, name: impl Fn(&NodeId) -> String) -> Option<api::NatPath> {
    let (address, relay, reason, explanation) = match report.path.as_ref()? {
        PeerPath::Direct(address) => (Some(*address), None, None, None),
        PeerPath::Relayed { relay, why } => (None, Some(name(relay)), Some(why.name()), Some(why.explain().to_owned())),
        PeerPath::Unreachable => (None, None, Some("unreachable"), report.trouble.clone()),
    };
    Some(api::NatPath { address, relay, reason: reason.map(str::to_owned), explanation })
}

fn is_of_interest(session: &api::Session) -> bool {
    let has_counts = session.sealed > 0 || session.opened > 0 || !session.drops.is_empty();
    session.wanted || session.cipher.is_some() || session.trouble.is_some() || has_counts
}

/// The `encrypted` section of `status`.
pub(in crate::daemon) fn encrypted(
    cipher_ranking: &CipherRanking,
    state: &DaemonState,
    reports: &[SessionReport],
) -> api::Encrypted {
    let node = &state.node;
    let views = SessionViews::new(reports, state);

    let mut networks = Vec::new();
    for record in node.tables.networks().filter(|network| network.encrypted()) {
        networks.push(network(&node.tables, &node.remote_nodes, &views, record, |id| node.machine.name_of(id)));
    }
    networks.order_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));

    let mut sessions: Vec<api::Session> = views.sessions.into_values().collect();
    sessions.order_by(|a, b| a.node.cmp(&b.node));
    api::Encrypted { ciphers: ciphers(cipher_ranking), networks, sessions }
}

fn ciphers(cipher_ranking: &CipherRanking) -> Vec<api::Cipher> {
    let ciphers = cipher_ranking.ciphers.iter().map(|(suite, time)| api::Cipher {
        name: suite.name().to_owned(),
        nanoseconds: u64::try_from(time.as_nanos()).unwrap_or(u64::MAX),
    });
    ciphers.collect()
}

/// Builds the status of an encrypted network: its counters, and the hosts on it with which there is no session. `nodes`
/// says which node holds each endpoint of another host.
pub(super) fn network(
    tables: &Tables,
    nodes: &BTreeMap<Id, NodeId>,
    sessions: &SessionViews,
    network: &NetworkRecord,
    name: impl Fn(&NodeId) -> String,
) -> api::EncryptedNetwork {
    // A host without an endpoint on the network has no peers there.
    let mut peers = BTreeSet::new();
    if tables.endpoints_of(&network.id).any(|endpoint| endpoint.holder == EndpointLocation::Here) {
        peers = tables.endpoints_of(&network.id).filter_map(|endpoint| nodes.get(&endpoint.id).copied()).into_set();
    }

    let mut unreachable = Vec::new();
    for node in &peers {
        if let Some(reason) = sessions.obstacle(node) {
            unreachable.push(api::Unreachable { node: name(node), reason });
        }
    }
    unreachable.order_by(|a, b| a.node.cmp(&b.node));

    let counters = tables.encryption_counters(&network.id).unwrap_or_default();
    api::EncryptedNetwork {
        name: network.name.clone(),
        id: network.id.to_string(),
        sealed: counters.sealed,
        opened: counters.opened,
        clear_refused: counters.clear_refused,
        clear_sent: counters.clear_sent,
        clear_accepted: counters.clear_accepted,
        unreachable,
    }
}

/// Problems for encrypted networks on which the last-line checks have caught plaintext frames. That is always a bug.
pub(in crate::daemon) fn warnings(tables: &Tables) -> impl Iterator<Item = ActiveProblem> {
    tables.networks().filter_map(|network| {
        let counters = tables.encryption_counters(&network.id)?;
        if counters.clear_sent + counters.clear_accepted == 0 {
            return None;
        }
        Some(codes::plaintext_caught(&network.name, counters.clear_sent, counters.clear_accepted))
    })
}
