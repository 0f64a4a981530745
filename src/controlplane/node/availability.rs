//! `vxmesh node drain`: a node says in an extension that it is drained, and its endpoints get no new clients.
//!
//! The backends' entries stay as they are. Health checks therefore go on, new backends are drained too, and the way
//! back restores nothing.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use vxmesh_datapath::core::Now;

use super::NodeState;
use crate::cluster::entry::{NodeId, Realm};
use crate::cluster::extensions::ExtensionContent;
use crate::tables::{EndpointLocation, Refusal};

/// The extension has the node as its owner and its id. An active node has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DrainedNode {}

impl ExtensionContent for DrainedNode {
    const KIND: u16 = 23;
}

impl NodeState {
    /// Drains this node, or makes it active again.
    pub fn set_drained(&mut self, now: Now, drained: bool) -> Result<(), Refusal> {
        self.check_not_removed()?;

        let me = self.machine.me();
        let content = if drained { Some(DrainedNode {}) } else { None };
        self.machine.write_addition(now, (Some(me), Realm::Cluster, me.id()), content);
        Ok(())
    }

    pub fn is_drained(&self, node: NodeId) -> bool {
        self.machine.addition::<DrainedNode>(Some(node), Realm::Cluster, node.id()).is_some()
    }

    /// Tells the tables which hosts are drained. A node that names another's address drains nobody.
    pub(super) fn apply_drains(&mut self) {
        let machine = &self.machine;
        let mut places = BTreeSet::new();
        for node in machine.replica().members() {
            if !self.is_drained(node) || !machine.holds_its_vtep(&node) {
                continue;
            }
            if node == machine.me() {
                places.insert(EndpointLocation::Here);
            } else if let Some(body) = machine.replica().node(&node) {
                places.insert(EndpointLocation::Vtep(body.vtep));
            }
        }

        self.stale |= self.tables.set_drained(places);
    }
}
