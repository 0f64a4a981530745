//! What the data plane and the log know of encrypted sessions.

use std::collections::BTreeMap;
use std::fmt;

use vxmesh_controlplane::cluster::entry::NodeId;
use vxmesh_controlplane::cluster::state::ClusterState;
use vxmesh_datapath::core::seal::{SealConfig, SessionReport};

/// The configuration that the data plane has.
#[derive(Default)]
pub(in crate::daemon) struct LastPeerConfig(pub(in crate::daemon) Option<SealConfig>);

/// The keys are not printed.
impl fmt::Debug for LastPeerConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peers = self.0.as_ref().map(|config| &config.peers);
        f.debug_struct("LastPeerConfig").field("peers", &peers).finish_non_exhaustive()
    }
}

impl LastPeerConfig {
    pub(in crate::daemon) fn is(&self, new: &SealConfig) -> bool {
        // Name each field, so that a new one cannot be forgotten here.
        let SealConfig { private, peers, keys, primary, port, name } = new;
        self.0.as_ref().is_some_and(|old| {
            (&old.private, &old.peers, &old.keys) == (private, peers, keys)
                && (old.primary, old.port, old.name) == (*primary, *port, *name)
        })
    }

    pub(in crate::daemon) fn wants(&self, node: &NodeId) -> bool {
        let peers = self.0.iter().flat_map(|config| &config.peers);
        peers.into_iter().any(|peer| peer.node == *node && peer.wanted)
    }

    pub(in crate::daemon) fn has_keys_of(&self, machine: &ClusterState) -> bool {
        let ring = machine.ring();
        self.0.as_ref().is_some_and(|config| config.primary == ring.primary && config.keys == ring.keys)
    }
}

/// The state of each session that was logged last: the number of handshakes, and the reason if
/// there is no session.
#[derive(Debug, Default)]
pub(in crate::daemon) struct LoggedSessions(BTreeMap<NodeId, (u64, Option<String>)>);

impl LoggedSessions {
    /// Lines about what has changed, each with its host.
    pub(in crate::daemon) fn update(&mut self, reports: &[SessionReport]) -> Vec<(NodeId, String)> {
        let mut before = std::mem::take(&mut self.0);
        let mut lines = Vec::new();
        for SessionReport { node, session, trouble, .. } in reports {
            let (logged_handshakes, logged_trouble) = before.remove(node).unwrap_or_default();
            let handshakes = session.map_or(0, |session| session.handshakes);
            match session {
                Some(session) if handshakes != logged_handshakes => {
                    let cipher = session.suite.name();
                    lines.push((*node, format!("handshake {handshakes} completed, using {cipher}")));
                }
                None if logged_handshakes > 0 => lines.push((*node, "encrypted session ended".to_owned())),
                _ => {}
            }

            if let Some(why) = trouble
                && *trouble != logged_trouble
            {
                lines.push((*node, format!("no handshake: {why}")));
            }
            self.0.insert(*node, (handshakes, trouble.clone()));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use vxmesh_datapath::core::seal::EstablishedSession;
    use vxmesh_datapath::core::seal::cipher::CipherSuite;

    #[test]
    fn each_change_of_a_session_is_one_line() {
        let node = NodeId([1; 32]);
        let report = |handshakes: u64, trouble: Option<&str>| {
            let time = std::time::Duration::ZERO;
            let suite = CipherSuite::Aes256Gcm;
            let session = EstablishedSession { suite, age: time, handshake: time, handshakes };
            SessionReport {
                node,
                session: (handshakes > 0).then_some(session),
                trouble: trouble.map(str::to_owned),
                sealed: 0,
                opened: 0,
                drops: BTreeMap::new(),
                path: None,
            }
        };
        let mut logged = LoggedSessions::default();
        let mut lines = |handshakes, trouble| -> Vec<String> {
            let lines = logged.update(&[report(handshakes, trouble)]);
            lines.into_iter().map(|(_, line)| line).collect()
        };
        assert_eq!(lines(0, None), [""; 0]);
        assert_eq!(lines(0, Some("silence")), ["no handshake: silence"]);
        assert_eq!(lines(0, Some("silence")), [""; 0]);
        assert_eq!(lines(1, None), ["handshake 1 completed, using AES-256-GCM"]);
        assert_eq!(lines(1, None), [""; 0]);
        assert_eq!(lines(2, None), ["handshake 2 completed, using AES-256-GCM"]);
        assert_eq!(lines(0, None), ["encrypted session ended"]);
    }
}
