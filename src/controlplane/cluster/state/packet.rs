//! The plaintext of the UDP datagrams between members.

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::balance::BackendHealth;

use crate::cluster::entry::{EntryVersion, SignedEntry};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GossipPacket {
    /// A SWIM message.
    Swim(Vec<u8>),
    /// Gossiped entries.
    News(Vec<SignedEntry>),
    /// A padded datagram that tests reachability and the path MTU.
    Probe {
        /// Echoed in the answer.
        nonce: u64,
        /// Whether to send the answer to the data port.
        back: bool,
        /// Zeros that give the datagram its length.
        padding: Vec<u8>,
    },
    /// The answer to a probe.
    ProbeSeen {
        /// The probe's nonce.
        nonce: u64,
        /// Whether the sender's own probes to the receiver get no answers.
        unanswered: bool,
    },
    /// The sender's syncs with the receiver fail, so the receiver is to begin one.
    SyncWanted,
    /// What the sender cannot tell by entries, since these wait for its disk.
    DiskReport(DiskReport),
    /// The sender measures lasting loss on its path to the receiver.
    LossReport {
        /// 0 says that the loss has ended.
        percent: u8,
    },
}

/// Replaces the sender's last report. The default one says that all is well again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskReport {
    /// Whether the disk refuses writes or hangs, and is not only slow.
    pub has_failed: bool,
    /// The sender's entries up to this version are on its disk. A later entry is newer than this report.
    pub stored: EntryVersion,
    pub backends: Vec<ReportedBackend>,
}

/// The health of a backend whose entry waits for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedBackend {
    /// The first bytes of the endpoint's id.
    pub id_prefix: [u8; 8],
    pub health: BackendHealth,
}

impl GossipPacket {
    /// Returns a probe of `len` encoded bytes (at most one less), or the shortest possible one.
    pub(super) fn probe(nonce: u64, back: bool, len: usize) -> GossipPacket {
        // postcard writes the padding's length as a varint. Measured with `len` bytes of padding, that may be one byte
        // too long, which makes the probe one byte too short.
        let sample = GossipPacket::Probe { nonce, back, padding: vec![0; len] };
        let overhead = sample.encode().len() - len;
        GossipPacket::Probe { nonce, back, padding: vec![0; len.saturating_sub(overhead)] }
    }

    /// Returns the bytes for [`GossipPacket::decode`].
    pub fn encode(&self) -> Vec<u8> {
        // postcard fails only on types that it does not support, and there are none here.
        postcard::to_vec(self).unwrap_or_default()
    }

    /// Returns `None` if the bytes are not exactly one packet.
    pub fn decode(bytes: &[u8]) -> Option<GossipPacket> {
        match postcard::take_from_bytes(bytes).ok()? {
            (packet, []) => Some(packet),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_are_as_long_as_asked() {
        for nonce in [0, 1, u64::MAX] {
            for len in [60, 140, 141, 142, 143, 144, 1200, 1423, 8900, 16_500, 65_000] {
                let packet = GossipPacket::probe(nonce, false, len);
                let encoded = packet.encode();
                assert!(len - encoded.len() <= 1, "{len}: {}", encoded.len());
                assert_eq!(GossipPacket::decode(&encoded), Some(packet));
            }
        }
        assert!(GossipPacket::decode(&[]).is_none());
    }
}
