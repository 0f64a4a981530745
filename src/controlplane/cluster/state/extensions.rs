//! Reads and writes typed extensions: see [`extensions`].

use ipnet::IpNet;
use vxmesh_datapath::core::Now;

use super::ClusterState;
use crate::cluster::entry::{NodeId, Realm};
use crate::cluster::extensions::{self, AllowedAddresses, ExtensionContent};
use crate::tables::{Id, MAX_ALLOWED_PREFIXES};

impl ClusterState {
    pub(crate) fn addition<T: ExtensionContent>(&self, owner: Option<NodeId>, realm: Realm, id: Id) -> Option<T> {
        let bytes: &Vec<u8> = self.local.replica.content(&extensions::key::<T>(owner, realm, id))?;
        extensions::read(bytes)
    }

    /// Writes an extension, if its content has changed. `None` deletes it.
    pub(crate) fn write_addition<T: ExtensionContent + PartialEq>(
        &mut self,
        now: Now,
        (owner, realm, id): (Option<NodeId>, Realm, Id),
        content: Option<T>,
    ) {
        if self.addition::<T>(owner, realm, id) != content {
            let body = content.as_ref().map(extensions::body);
            self.write(now, extensions::key::<T>(owner, realm, id), body);
        }
    }

    /// The addresses that an endpoint may use besides its own.
    pub fn allowed(&self, node: NodeId, network: Id, endpoint: Id) -> Vec<IpNet> {
        let found = self.addition(Some(node), Realm::Network(network), endpoint);
        let mut allowed = found.map(|AllowedAddresses { prefixes }| prefixes).unwrap_or_default();
        allowed.truncate(MAX_ALLOWED_PREFIXES);
        allowed
    }
}
