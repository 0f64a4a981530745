//! Which members are [hidden](crate::core::hidden), and which public members relay requests to them.

use std::net::IpAddr;

use super::ClusterState;
use crate::core::Now;
use crate::core::cluster::entry::NodeId;
use crate::core::compact::OrderBy;
use crate::core::hidden::{is_hidden, rank_relays};

impl ClusterState {
    /// Whether a member is behind NAT. Of this node, the running daemon's description counts.
    pub fn is_hidden(&self, id: &NodeId) -> bool {
        let node = if *id == self.me() { Some(self.own()) } else { self.local.replica.node(id) };
        node.is_some_and(|node| is_hidden(id, node.vtep))
    }

    /// The members that accept connections, with this one if it does.
    pub fn public_members(&self) -> impl Iterator<Item = NodeId> {
        let replica = &self.local.replica;
        replica.members().filter(move |id| replica.node(id).is_some() && !self.is_hidden(id))
    }

    /// All public members, in the order in which they relay for the host with this name. Those that are down come last.
    pub fn relays_for(&self, now: Now, name: IpAddr) -> Vec<NodeId> {
        let mut relays = rank_relays(name, self.public_members());
        relays.order_by_key(|id| !self.is_visible(now, id));
        relays
    }
}
