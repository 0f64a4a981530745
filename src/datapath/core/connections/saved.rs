//! The form in which connections and opened addresses of containers reach the next daemon.
//!
//! The bytes are a sequence of containers, each with a format number, so those of several shards can be joined. They
//! hold no verdict: the next daemon asks its own rules. A stale or damaged file can therefore open nothing that the
//! rules would not allow with an earlier DNS answer.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::core::conntrack::TcpPhase;
use crate::core::shard::ShardId;
use crate::wire::mac::Mac;

const SAVED_CONTAINER_FORMAT: u8 = 1;

/// Frozen, as are the types in it. A later format gets another number.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedContainer {
    /// The endpoint's id. Its address, its MAC and its port's number may be another container's by now.
    pub(crate) endpoint: [u8; 32],
    pub(super) mac: [u8; 6],
    pub(super) addresses: Vec<SavedAddress>,
    pub(super) connections: Vec<SavedConnection>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SavedAddress {
    pub(super) address: IpAddr,
    pub(super) name: String,
    pub(super) tag: u8,
    pub(super) seconds_left: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SavedConnection {
    pub(super) protocol: u8,
    pub(super) own: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) next_hop: [u8; 6],
    pub(super) marks: u8,
    pub(super) server_name: u8,
    pub(super) phase: TcpPhase,
    pub(super) fins: u8,
}

impl SavedContainer {
    /// The container's shard, on a host with several workers.
    pub(crate) fn shard(&self) -> ShardId {
        ShardId::of(Mac(self.mac))
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        // Writing numbers and addresses to memory cannot fail.
        out.extend(postcard::to_vec(&(SAVED_CONTAINER_FORMAT, self)).unwrap_or_default());
    }

    /// All containers up to the first unreadable one, and whether there was none.
    pub(crate) fn read_all(mut bytes: &[u8]) -> (Vec<SavedContainer>, bool) {
        let mut all = Vec::new();
        while let [SAVED_CONTAINER_FORMAT, rest @ ..] = bytes
            && let Ok((container, rest)) = postcard::take_from_bytes(rest)
        {
            all.push(container);
            bytes = rest;
        }
        (all, bytes.is_empty())
    }
}
