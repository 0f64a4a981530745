//! A node that leaves transfers its ranges to an heir first. Reclaiming them afterwards would wait for every member.
//!
//! These are ordinary transfers. Ranges with numbers in use, such as the VNIs of networks, go only to an heir that
//! provably knows of the use, and has stored it.

use vxmesh_datapath::core::Now;

use super::{ClusterState, reclaim};
use crate::cluster::allocate;
use crate::cluster::entry::{EntryBody, EntryKey, IpamResource, NodeId};
use crate::cluster::owned::{OwnedRanges, RangeSet};
use crate::cluster::replica::MAX_ENTRY_LEN;
use crate::cluster::rpc::RpcRequest;

/// Room for the key, version, author and signature of an entry.
const ENTRY_HEADER_LEN: usize = 256;

impl ClusterState {
    /// Asks an heir for its digest of ranges and their uses. No removal has the number 0.
    pub(crate) const ASK_HEIR: RpcRequest = RpcRequest::Ranges(0);

    /// The members that are up, the best heir first: one that stays, and has served longest.
    pub(crate) fn heirs(&self) -> Vec<NodeId> {
        let replica = &self.local.replica;
        let mut heirs = self.up();
        heirs.sort_by_cached_key(|id| {
            let leaves = replica.node(id).is_none_or(|node| node.leaving);
            (leaves, replica.entry(&EntryKey::Member(*id)).map(|admission| admission.version))
        });
        heirs
    }

    /// Whether an answer to [`ClusterState::ASK_HEIR`] shows that the heir knows all networks and virtual IPs.
    pub(crate) fn is_informed(&self, digest: u64) -> bool {
        digest == reclaim::digest_of_ranges(&self.local)
    }

    /// Transfers this node's free ranges, and those in use too if the heir [`ClusterState::is_informed`].
    pub(crate) fn hand_over(&mut self, now: Now, heir: NodeId, is_informed: bool) {
        if self.check_not_cloned().is_err() || self.local.store_failed || !self.local.replica.is_member(&heir) {
            return;
        }
        for (resource, owned) in reclaim::own_ranges(&self.local) {
            let mut kept = self.used(resource);
            if is_informed {
                kept = kept.subtract(&self.uses_in_digest(resource));
            }
            self.give_all(resource, owned, heir, &kept);
        }
        self.after_changes(now);
    }

    /// Transfers all of `owned` but `kept`, unless the entry would be too long.
    pub(super) fn give_all(&mut self, resource: IpamResource, mut owned: OwnedRanges, to: NodeId, kept: &RangeSet) {
        let fits = owned.grant_all(to, kept)
            && postcard::serialized_size(&owned).is_ok_and(|n| n + ENTRY_HEADER_LEN <= MAX_ENTRY_LEN);
        if fits {
            let key = EntryKey::OwnedRanges(self.me(), resource);
            self.local.replica.write(key, Some(EntryBody::OwnedRanges(owned)));
        }
    }

    /// The numbers that networks and virtual IPs use. The digest does not cover endpoints.
    fn uses_in_digest(&self, resource: IpamResource) -> RangeSet {
        let IpamResource::Pool(network, index) = resource else { return self.used(resource) };
        let pool = self.networks().find(|n| n.id == network).and_then(|n| n.pools.get(usize::from(index)));
        let vips = self.local.replica.vips().filter(|(_, of, ..)| *of == network);
        let vips = vips.flat_map(|(.., vips)| vips.iter().copied());
        pool.map(|pool| allocate::used_of_pool(pool, vips)).unwrap_or_default()
    }
}
