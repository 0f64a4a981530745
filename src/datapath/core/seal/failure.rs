//! Handshake failures, and their messages for users.

use std::net::{IpAddr, SocketAddr};

use super::cipher::CipherSuite;

/// Why the last handshake failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HandshakeFailure {
    /// The two hosts have no cipher in common. Has the peer's ciphers.
    Cipher(Vec<CipherSuite>),
    /// The peer uses a ring key with this number, which this host does not have.
    UnknownKey(u32),
    /// This host does not have the primary ring key, which has this number.
    NoKey(u32),
    /// A message from the peer's address shows another identity, or is not authentic.
    Identity,
    /// The peer's public key is invalid.
    BadKey,
}

impl HandshakeFailure {
    /// Tells the user in one sentence why the handshake has failed, and what to do. `home` is the peer's VTEP and port,
    /// and `ours` are this host's ciphers.
    pub(super) fn sentence(&self, home: SocketAddr, ours: &[CipherSuite]) -> String {
        let vtep = home.ip();
        match self {
            HandshakeFailure::Cipher(theirs) => format!(
                "{vtep} supports {} and this host supports {}, so they have no cipher in common: run the same version \
                 and enable {} on both hosts",
                names(theirs),
                names(ours),
                CipherSuite::ChaCha20Poly1305.name()
            ),
            HandshakeFailure::UnknownKey(number) => format!(
                "{vtep} uses key {number} of the cluster's key ring, which this host does not have: check that the two \
                 hosts can reach each other's gossip port and are in the same cluster"
            ),
            HandshakeFailure::NoKey(number) => {
                format!(
                    "this host does not have key {number} of the cluster's key ring: check that this host can reach \
                     the other members' gossip port"
                )
            }
            HandshakeFailure::Identity => format!(
                "the host at {vtep} does not have the identity that the cluster expects: if it was reinstalled, remove \
                 the old member"
            ),
            HandshakeFailure::BadKey => {
                format!(
                    "the public key of the host at {vtep} cannot be used: remove that host from the cluster, then add \
                     it again"
                )
            }
        }
    }
}

/// The sentence for a peer whose VTEP or key another member claims too.
pub(super) fn contested(vtep: IpAddr) -> String {
    format!(
        "two members claim the same VTEP ({vtep}) or the same key, so no encrypted traffic is sent to either of them: \
         remove the host that no longer exists"
    )
}

/// The sentence for a peer that has not answered this many initiations.
pub(super) fn silent(to: SocketAddr, attempts: u32) -> String {
    let times = if attempts == 1 { "a handshake".to_owned() } else { format!("{attempts} handshakes") };
    format!(
        "{to} has not answered {times}: check that vxmesh is running there, and that UDP port {} is open in both \
         directions",
        to.port()
    )
}

/// The sentence for a hidden peer that does not answer. `port` is the data port.
pub(super) fn hidden_silent(port: u16) -> String {
    format!(
        "the host is behind NAT and does not answer: check that vxmesh is running there, and that its network allows \
         outbound UDP to port {port}"
    )
}

/// The sentence for a hidden peer of a hidden host that has no relay.
pub(super) fn no_relay(port: u16) -> String {
    format!(
        "both hosts are behind NAT, and no public member is available to relay between them: check that a public \
         member is up, and that this host's network allows outbound UDP to port {port}"
    )
}

/// The sentence for a peer whose first handshake has not started.
pub(super) fn beginning(to: SocketAddr) -> String {
    format!("the first handshake with {to} is about to begin: wait a second")
}

fn names(suites: &[CipherSuite]) -> String {
    let names: Vec<&str> = suites.iter().map(|suite| suite.name()).collect();
    if names.is_empty() { "no cipher known to this host".to_owned() } else { names.join(" and ") }
}
