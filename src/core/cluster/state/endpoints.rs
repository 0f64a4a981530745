//! Finds endpoints' entries without a walk over all of them. The keys are ordered by node, network and id.

use std::ops::Bound::{Excluded, Included};

use super::ClusterState;
use crate::core::Now;
use crate::core::cluster::entry::{EndpointBody, EntryKey, NodeId};
use crate::core::collections::work;
use crate::core::tables::Id;

/// The node that holds an endpoint, its network, its id, and its entry.
type HeldEndpoint<'a> = (NodeId, Id, Id, &'a EndpointBody);

impl ClusterState {
    /// The endpoints of one node.
    pub fn endpoints_at(&self, node: NodeId) -> impl Iterator<Item = HeldEndpoint<'_>> {
        self.endpoints_between(node, Id::FIRST, Id::LAST)
    }

    /// The endpoints of members that do not answer.
    pub fn endpoints_away(&self, now: Now) -> impl Iterator<Item = HeldEndpoint<'_>> {
        let away = self.nodes_with_endpoints().filter(move |node| !self.is_visible(now, node));
        away.flat_map(|node| self.endpoints_at(node))
    }

    /// The endpoints of one network.
    pub(crate) fn endpoints_on(&self, network: Id) -> impl Iterator<Item = HeldEndpoint<'_>> {
        self.nodes_with_endpoints().flat_map(move |node| self.endpoints_between(node, network, network))
    }

    fn nodes_with_endpoints(&self) -> impl Iterator<Item = NodeId> {
        let end = Included(EntryKey::Endpoint(NodeId([0xff; 32]), Id::LAST, Id::LAST));
        let first_from = move |start| {
            let (key, _) = self.local.replica.contents::<EndpointBody>((start, end)).next()?;
            key.owner()
        };
        let first = first_from(Included(EntryKey::Endpoint(NodeId([0; 32]), Id::FIRST, Id::FIRST)));
        std::iter::successors(first, move |node| first_from(Excluded(EntryKey::Endpoint(*node, Id::LAST, Id::LAST))))
    }

    /// A node's endpoints on the networks from `first` to `last`.
    fn endpoints_between(&self, node: NodeId, first: Id, last: Id) -> impl Iterator<Item = HeldEndpoint<'_>> {
        let keys = EntryKey::Endpoint(node, first, Id::FIRST)..=EntryKey::Endpoint(node, last, Id::LAST);
        self.local.replica.contents(keys).inspect(|_| work::count(1)).filter_map(|(key, body)| match key {
            EntryKey::Endpoint(node, network, id) => Some((node, network, id, body)),
            _ => None,
        })
    }
}
