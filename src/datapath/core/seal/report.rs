//! The status of each peer's session, for users.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::cipher::CipherSuite;
use super::failure;
use super::path::{LinkKind, LinkPath, NatPath};
use super::peer::PeerSessions;
use super::punch::RelayReason;
use crate::core::Now;
use crate::core::node_id::NodeId;

/// How long a failure is reported. Handshakes are repeated more often.
const FAILURE_REPORT_TIME: Duration = Duration::from_secs(40);

/// The status of the session with one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionReport {
    pub node: NodeId,
    /// The current session.
    pub session: Option<EstablishedSession>,
    /// Why there is no session, or why the last handshake failed: one sentence.
    pub trouble: Option<String>,
    /// Datagrams sealed for the peer, over all sessions.
    pub sealed: u64,
    /// Datagrams of the peer that were opened.
    pub opened: u64,
    /// Dropped datagrams, by reason. Some may only claim to come from the peer.
    pub drops: BTreeMap<&'static str, u64>,
    /// `None` between two public hosts.
    pub path: Option<PeerPath>,
}

/// The way of this host's frames to a peer, if either host is hidden.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerPath {
    Direct(SocketAddr),
    Relayed {
        relay: NodeId,
        why: RelayReason,
    },
    /// There is no session, or no path answers.
    Unreachable,
}

/// A session in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EstablishedSession {
    pub suite: CipherSuite,
    /// How long there has been a session without interruption.
    pub age: Now,
    /// Time since the last handshake.
    pub handshake: Now,
    /// Handshakes during `age`.
    pub handshakes: u64,
}

impl PeerSessions {
    /// The status of this peer's session and path. `ours` are the ciphers of this host, `is_symmetric` is about its
    /// NAT, and `node_at` finds a relay's node by its VTEP.
    pub(super) fn report(
        &self,
        now: Now,
        ours: &[CipherSuite],
        is_symmetric: bool,
        node_at: impl Fn(IpAddr) -> Option<NodeId>,
    ) -> SessionReport {
        // Only a link with a hidden end has a path to report.
        let path = self.nat.as_ref().map(|path| {
            // Why the path is relayed, if it is. A symmetric NAT at either end explains why hole punching got no
            // answer.
            let why = match path.punch.reason {
                _ if path.avoids_direct() => RelayReason::Lossy,
                RelayReason::NoAnswer if is_symmetric => RelayReason::SymmetricHere,
                RelayReason::NoAnswer if path.punch.is_peer_symmetric => RelayReason::SymmetricThere,
                reason => reason,
            };

            match path.current().filter(|_| !path.is_silent && self.established(now).is_some()) {
                Some(LinkPath::Direct(address)) => PeerPath::Direct(address),
                Some(LinkPath::Relayed { relay, .. }) => {
                    node_at(relay).map_or(PeerPath::Unreachable, |relay| PeerPath::Relayed { relay, why })
                }
                None => PeerPath::Unreachable,
            }
        });

        SessionReport {
            path,
            node: self.peer.node,
            session: self.established(now),
            trouble: self.why(now, ours),
            sealed: self.sealed,
            opened: self.opened,
            drops: self.drops.clone(),
        }
    }

    fn established(&self, now: Now) -> Option<EstablishedSession> {
        let session = self.current.as_ref().filter(|session| now < session.end())?;
        let row = self.streak?;
        Some(EstablishedSession {
            suite: session.suite,
            age: now.saturating_sub(row.since),
            handshake: session.age(now),
            handshakes: row.handshakes,
        })
    }

    /// Explains to the operator, in one sentence, why the encrypted link to this peer does not work, or why its last
    /// handshake failed. `None` if all is well. `ours` are this host's ciphers.
    ///
    /// `self.home` is the address of the peer's VTEP.
    fn why(&self, now: Now, ours: &[CipherSuite]) -> Option<String> {
        // Another member claims the peer's VTEP or key.
        if self.contested {
            return Some(failure::contested(self.home.ip()));
        }
        if let Some((failure, at)) = &self.failure
            && now < *at + FAILURE_REPORT_TIME
        {
            return Some(failure.sentence(self.home, ours));
        }

        match &self.nat {
            Some(path) => self.why_across_nat(now, path),
            None => self.why_between_public_hosts(now),
        }
    }

    /// If either host is hidden behind a NAT that accepts nothing unasked, a session is not enough: the path through
    /// the NAT must answer too. Two hidden hosts need a public one as their relay.
    fn why_across_nat(&self, now: Now, path: &NatPath) -> Option<String> {
        if !path.is_silent && self.established(now).is_some() {
            return None;
        }
        Some(match path.kind {
            LinkKind::ToPublic if self.attempts == 0 && !path.is_silent => failure::beginning(self.home),
            LinkKind::ToPublic => failure::silent(self.home, self.attempts.max(1)),
            LinkKind::BetweenHidden if !path.has_relay => failure::no_relay(self.home.port()),
            LinkKind::BetweenHidden | LinkKind::ToHidden => failure::hidden_silent(self.home.port()),
        })
    }

    fn why_between_public_hosts(&self, now: Now) -> Option<String> {
        // `attempts` counts the handshake initiations since the last session was established.
        match (self.attempts, self.established(now)) {
            // This host needs no session with the peer.
            _ if !self.peer.wanted => None,
            // One initiation beside a session is a rekey on its way.
            (0 | 1, Some(_)) => None,
            (0, None) => Some(failure::beginning(self.home)),
            (attempts, _) => Some(failure::silent(self.target().map_or(self.home, LinkPath::address), attempts)),
        }
    }
}
