//! Encrypted networks: ciphers, sessions between nodes, and plaintext counters.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Encrypted networks, and the sessions that encrypt their frames.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Encrypted {
    /// The ciphers that this host offers, in order of preference.
    pub ciphers: Vec<Cipher>,
    /// All encrypted networks, by name.
    pub networks: Vec<EncryptedNetwork>,
    /// Sessions with hosts that have, or had, an encrypted network in common with this host, by
    /// name.
    pub sessions: Vec<Session>,
}

/// A cipher that this host offers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Cipher {
    /// `AEGIS-256X2`, `AES-256-GCM` or `ChaCha20-Poly1305`.
    pub name: String,
    /// Nanoseconds to encrypt a full-size packet, measured when the daemon starts.
    pub nanoseconds: u64,
}

/// The traffic of an encrypted network between this host and the underlay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct EncryptedNetwork {
    /// The network's name.
    pub name: String,
    /// The network's id.
    pub id: String,
    /// Encrypted datagrams that this host has sent.
    pub sealed: u64,
    /// Frames that arrived encrypted and went to a container.
    pub opened: u64,
    /// Plaintext frames of this network that arrived from the underlay. All were dropped.
    pub clear_refused: u64,
    /// Plaintext datagrams of this network that the last check before sending dropped. Always 0, barring a bug.
    pub clear_sent: u64,
    /// Plaintext frames of this network that the last check before a TAP dropped. Always 0, barring a bug.
    pub clear_accepted: u64,
    /// Hosts that have endpoints on this network but no session with this host, so no frames pass.
    pub unreachable: Vec<Unreachable>,
}

/// A host that an encrypted network does not reach.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Unreachable {
    /// The host's name.
    pub node: String,
    /// The reason, and what to do: one sentence.
    pub reason: String,
}

/// The encrypted session with another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Session {
    /// The other host's name.
    pub node: String,
    /// Whether the two hosts need a session, because both have endpoints on one encrypted network.
    pub wanted: bool,
    /// The cipher; `null` if there is no session.
    pub cipher: Option<String>,
    /// The session's age in seconds. Handshakes replace its keys without ending it.
    pub age: Option<u64>,
    /// The same as `age`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_seconds: Option<u64>,
    /// Seconds since the last handshake.
    pub handshake: Option<u64>,
    /// The same as `handshake`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handshake_seconds: Option<u64>,
    /// The number of handshakes in this session.
    pub handshakes: u64,
    /// Datagrams encrypted for the host, over all sessions.
    pub sealed: u64,
    /// Decrypted datagrams from the host.
    pub opened: u64,
    /// Dropped datagrams from the host's address, by reason.
    pub drops: BTreeMap<String, u64>,
    /// Why there is no session, or why it will end soon: one sentence.
    pub trouble: Option<String>,
}
