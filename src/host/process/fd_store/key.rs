//! The names of descriptors in the store. Other versions read them, so they are frozen.

use vxmesh_controlplane::node::NamespaceId;
use vxmesh_controlplane::tables::Id;

pub(super) const FD_KEY_LEN: usize = size_of::<Id>();

/// Where the kind stands in a key that is no endpoint's id. Only zeros come before it.
const KIND_OFFSET: usize = 14;
// Kind 0 is taken: a holder of 0.10 has the data directory's lock under it, and never passes that on.
const UNDERLAY_KIND: u8 = 1;
const DNS_KIND: u8 = 2;

/// A TAP's key is its endpoint's id, which is random. Any other key has 14 zeros, a kind, an index, and a network
/// namespace's device and inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FdKey(pub(super) [u8; FD_KEY_LEN]);

/// The descriptors that serve DNS in a sandbox.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DnsFd {
    Udp = 0,
    Tcp = 1,
    SkLookupLink = 2,
    /// The sockets in front of Docker's own resolver.
    EngineUdp = 3,
    EngineTcp = 4,
}

impl DnsFd {
    pub(crate) const ALL: [DnsFd; 5] =
        [DnsFd::Udp, DnsFd::Tcp, DnsFd::SkLookupLink, DnsFd::EngineUdp, DnsFd::EngineTcp];
}

impl FdKey {
    pub(crate) fn tap(endpoint: &Id) -> FdKey {
        FdKey(endpoint.0)
    }

    /// The socket that receives VXLAN for a shard. The next daemon may run in another namespace than `host`.
    pub(crate) fn underlay(host: NamespaceId, shard: usize) -> FdKey {
        FdKey::of(UNDERLAY_KIND, shard as u8, host)
    }

    /// An open socket keeps its namespace alive, so no other sandbox can have got the id meanwhile.
    pub(crate) fn dns(sandbox: NamespaceId, descriptor: DnsFd) -> FdKey {
        FdKey::of(DNS_KIND, descriptor as u8, sandbox)
    }

    fn of(kind: u8, index: u8, namespace: NamespaceId) -> FdKey {
        let mut key = [0; FD_KEY_LEN];
        key[KIND_OFFSET] = kind;
        key[KIND_OFFSET + 1] = index;

        let (dev, ino) = key.split_at_mut(KIND_OFFSET + 2).1.split_at_mut(size_of::<u64>());
        dev.copy_from_slice(&namespace.dev.to_be_bytes());
        ino.copy_from_slice(&namespace.ino.to_be_bytes());
        FdKey(key)
    }

    pub(super) fn is_underlay(&self) -> bool {
        self.0[..KIND_OFFSET] == [0; KIND_OFFSET] && self.0[KIND_OFFSET] == UNDERLAY_KIND
    }

    /// The whole keys in a message.
    pub(super) fn parse(message: &[u8]) -> impl Iterator<Item = FdKey> {
        message.as_chunks().0.iter().copied().map(FdKey)
    }
}
